//! Deletes the claims of ended clean sessions in rounds.
//!
//! A clean session without a will is stored only as its claim, and no client waits for the claim's
//! tombstone. An append of its own would still cost a call, a round of replication and a wake-up of
//! every node. So the session's entry stays until the next round, in which all nodes append their
//! tombstones at the same time.
//!
//! Until then the session is over, exactly as while a will is being stored. A new connection at this
//! node starts anew under the same claim, and another node's request for the session deletes the
//! claim at once (`release.rs`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_record::PartitionIndex;
use parking_lot::Mutex;

use super::SessionLifecycle;
use crate::session::state::SessionEntry;

/// The time between two rounds, in milliseconds. The rounds follow the wall clock, which the nodes
/// share.
const PERIOD_MS: u64 = 250;

/// The sessions that wait for the next round, by their partition of `__mqtt_sessions`. A partition
/// has a key while its task waits for the round.
#[derive(Default)]
pub(crate) struct EndedClaims(Mutex<BTreeMap<PartitionIndex, Vec<EndedSession>>>);

struct EndedSession {
    entry: Arc<SessionEntry>,
    /// The session's epoch at its end. A later connection raises the epoch, and so keeps the claim.
    epoch: u32,
}

impl SessionLifecycle {
    /// Deletes a session that ended at `epoch` in the next round. The session must have no record
    /// other than its claim, because a crash may come first.
    pub(super) fn remove_in_next_round(self: &Arc<Self>, entry: Arc<SessionEntry>, epoch: u32) {
        let index = self.sessions.owners.part_of(&entry.client_id).index;
        let is_first = {
            let mut waiting = self.ended_claims.0.lock();
            let ended = waiting.entry(index).or_default();
            ended.push(EndedSession { entry, epoch });
            ended.len() == 1
        };
        if is_first {
            let round = self.clone().run_round(index);
            self.sessions.spawn_ending("mqtt session end", round);
        }
    }

    async fn run_round(self: Arc<Self>, index: PartitionIndex) {
        let env = &self.core.env;
        let left_ms = PERIOD_MS - env.wall_ms().unsigned_abs() % PERIOD_MS;
        env.sleep(Duration::from_millis(left_ms)).await;
        let ended = self.ended_claims.0.lock().remove(&index);
        // One task enqueues all tombstones of the partition, so that they share a call.
        let removals = ended.iter().flatten().map(|ended| async {
            let _control = ended.entry.control.lock().await;
            self.remove_session(&ended.entry, ended.epoch).await;
        });
        join_all(removals).await;
    }
}
