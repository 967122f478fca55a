//! Ends dormant sessions at the limit of sessions, so that a client which leaks ids cannot lock new
//! devices out.
//!
//! Every node has all stored sessions, and so finds the same oldest ones. Each node ends those that
//! it keeps. A session counts, and is found again, until its tombstones are applied. So a stalled
//! disk does not make further sessions end.
//!
//! Another node may be below its own limit, and then ends nothing. If the oldest session stays, a
//! full node therefore turns to the oldest of those that it keeps itself.

use std::{collections::BinaryHeap, ops::Bound, sync::Arc, time::Duration};

use mainstem_config::DORMANT_AFTER_MS;
use mainstem_metadata::FeatureLevel;

use super::Keeper;
use crate::{
    limits::ADOPT_INTERVAL,
    session::store::keeping::{KeeperRule, SCAN_STEP},
};

/// The divisor of the limit that gives the room which a round makes. A search visits every session,
/// and must not be needed for each new one.
const ROOM_PART: usize = 100;
/// The most sessions that end in one round.
const ROUND_SESSIONS_MAX: usize = 100_000;
/// The pause after a search for each session, which is about ten times its visit.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(10);
/// The time that other nodes get to end the oldest sessions.
const OTHERS_WAIT: Duration = Duration::from_secs(10);

/// The sessions among which a search looks for the oldest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Among {
    Cluster,
    KeptHere,
}

impl Keeper {
    /// Runs for ever, and makes room whenever the node is at the limit of sessions.
    pub(super) async fn keep_room(self: &Arc<Self>) {
        let env = &self.core.env;
        let limit = &self.sessions.limit;
        let mut first: Option<Arc<str>> = None;
        let mut first_found_at = Duration::ZERO;
        loop {
            env.sleep_until_tick(ADOPT_INTERVAL).await;
            let count = self.sessions.count_held();
            if count < limit.sessions_max || !limit.may_end_dormant {
                limit.set_exhausted(false);
                continue;
            }

            let wanted = count - limit.sessions_max + limit.sessions_max.div_ceil(ROOM_PART);
            let wanted = wanted.min(ROUND_SESSIONS_MAX);
            let from_ms = self.may_end_from_ms(count);

            let mut oldest = self.oldest_dormant(wanted, Among::Cluster, from_ms).await;
            // The same oldest session after a while means that its keeper does not end it.
            if oldest.first() != first.as_ref() {
                first = oldest.first().cloned();
                first_found_at = env.now();
            } else if first.is_some() && env.now() >= first_found_at + OTHERS_WAIT {
                oldest = self.oldest_dormant(wanted, Among::KeptHere, from_ms).await;
            }
            limit.set_exhausted(oldest.is_empty());

            let end = |client: Arc<str>| {
                let keeper = self.clone();
                async move { keeper.end_dormant(&client).await }
            };
            self.run_all(oldest, end).await;

            let count = u32::try_from(count).unwrap_or(u32::MAX);
            env.sleep(PAUSE_PER_SESSION * count).await;
        }
    }

    /// Returns the time from which a session must have gone offline to end, while there are `count`
    /// sessions. An upgrade has lowered the default limit, and that must end no session stored before.
    fn may_end_from_ms(&self, count: usize) -> i64 {
        let image = self.core.image();
        if count >= self.sessions.limit.former_sessions_max {
            i64::MIN
        } else if image.feature_level < FeatureLevel::V9 {
            i64::MAX
        } else {
            image.level_9_since_ms.unwrap_or(i64::MIN)
        }
    }

    /// Returns the client ids of at most `count` dormant sessions that went offline at `from_ms` or
    /// later, beginning with the one that has been offline longest.
    async fn oldest_dormant(&self, count: usize, among: Among, from_ms: i64) -> Vec<Arc<str>> {
        let time = self.core.env.deletion_timeline();
        // The ages are negated, so that the youngest session is on top.
        let mut oldest = BinaryHeap::new();

        for part in self.sessions.owners.parts() {
            let keeping = KeeperRule::of(&self.sessions, part);
            let mut after: Option<Arc<str>> = None;
            loop {
                let last = after.take();
                let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                for (client, stored) in part.known.lock().table.sessions(from).take(SCAN_STEP) {
                    let since_ms = stored.offline_since_ms();
                    let age_ms = since_ms.map_or(0, |since_ms| time.age_ms(since_ms));
                    let is_included = among == Among::Cluster || keeping.keeps(stored);
                    if age_ms > DORMANT_AFTER_MS && is_included && since_ms >= Some(from_ms) {
                        oldest.push((-age_ms, client.clone()));
                    }
                    if oldest.len() > count {
                        oldest.pop();
                    }
                    after = Some(client.clone());
                }
                if after.is_none() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }

        oldest
            .into_sorted_vec()
            .into_iter()
            .map(|(_, client)| client)
            .collect()
    }

    /// Ends a session if this node keeps it, and it is still dormant. Returns false if the session
    /// could not be loaded.
    async fn end_dormant(self: &Arc<Self>, client: &Arc<str>) -> bool {
        if let Err(code) = self.wake(client).await {
            tracing::debug!(%code, "failed to adopt dormant session; will retry");
            return false;
        }
        let Some(entry) = self.sessions.entries.get(client) else {
            return true;
        };

        let _control = entry.control.lock().await;
        let time = self.core.env.deletion_timeline();
        let age_ms = {
            let state = entry.state.lock();
            if state.is_over() || state.is_released() {
                return true;
            }
            let since_ms = state.offline_since_ms();
            since_ms.map_or(0, |since_ms| time.age_ms(since_ms))
        };
        if age_ms <= DORMANT_AFTER_MS {
            return true;
        }

        tracing::warn!(
            client_id = %client,
            reason = "session_limit",
            offline_days = age_ms / 86_400_000,
            limit = self.sessions.limit.sessions_max,
            "ended a dormant session to stay within mqtt.max.sessions"
        );
        self.sessions.metrics.sessions_expired.inc();
        self.lifecycle.end_session(&entry).await;
        true
    }
}
