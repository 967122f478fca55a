//! Keeps the batches of a producer without idempotence in order when its partition moves to another gateway.
//!
//! The producer may send a batch to the new gateway while an earlier one is in flight at the old one, and
//! only the partition's leader sees both. So the leader remembers through which gateway each client id
//! has last written. A batch from another gateway is admitted only if that one is the advertised leader.
//! A client with an old view is thus served until it has moved, and what its move overtakes is rejected.

use std::{collections::HashMap, sync::Arc};

use mainstem_record::{BrokerId, LeaderEpoch, PartitionId, PartitionIndex, murmur2};
use parking_lot::Mutex;

use super::tunnel::Origin;
use crate::{Core, ErrorCode, ProduceError, TopicRef, core::leads_since};

/// Pairs of a partition and a client id that are remembered; beyond it all are forgotten.
const WRITERS_MAX: usize = 100_000;

/// A partition, and the hashes of a listener's name and of a client id.
type Key = (PartitionId, i32, i32);

/// The gateways through which producers write to the partitions that this broker leads.
#[derive(Debug, Default)]
pub struct GatewayFence(Mutex<Writers>);

#[derive(Debug, Default)]
struct Writers {
    /// The gateway of the last batch, and the leader epoch at that time.
    last: HashMap<Key, (BrokerId, LeaderEpoch)>,
    has_forgotten: bool,
}

/// A batch that is admitted and not enqueued yet.
#[derive(Debug, Clone, Copy)]
pub struct Admitted {
    key: Key,
    gateway: BrokerId,
}

// === impl GatewayFence ===

impl GatewayFence {
    /// Admits a batch that `origin` relays. `None` if there is no such partition.
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER if a later batch may be stored.
    pub async fn admit(
        &self,
        core: &Arc<Core>,
        (origin, client_id): (&Origin, &str),
        (topic, index): (&TopicRef<'_>, PartitionIndex),
    ) -> Result<Option<Admitted>, ProduceError> {
        let Some(placement) = core.placement(topic, index) else {
            return Ok(None);
        };
        let listener = murmur2(origin.listener.as_bytes());
        let key = (placement.partition, listener, murmur2(client_id.as_bytes()));
        let mut verdict = self.try_admit(core, origin, key, false);
        // The client may know of a new gateway before this broker does.
        if verdict.is_none() && Box::pin(core.newest_image()).await.is_ok() {
            verdict = self.try_admit(core, origin, key, true);
        }
        let gateway = origin.gateway;
        match verdict {
            Some(true) => Ok(Some(Admitted { key, gateway })),
            Some(false) | None => Err(ProduceError::with_message(
                ErrorCode::NotLeaderOrFollower,
                "the partition has moved to another gateway",
            )),
        }
    }

    /// Whether the batch is admitted. `None` if only the newest metadata can tell.
    fn try_admit(&self, core: &Core, origin: &Origin, key: Key, is_newest: bool) -> Option<bool> {
        let mut writers = self.0.lock();
        let image = core.image();
        let record = image.partition(key.0)?;
        let (last, now) = (writers.last.get(&key), (origin.gateway, record.epoch()));
        if last == Some(&now) {
            return Some(true);
        }
        if !core.is_advertised(origin, key.0) {
            // Another leader may have stored a batch of another gateway.
            let has_led_since = |epoch| leads_since(record, core.me(), epoch);
            let is_in_order = match last {
                Some((gateway, epoch)) => *gateway == origin.gateway && has_led_since(*epoch),
                None => !writers.has_forgotten && has_led_since(record.first_epoch),
            };
            if !is_in_order {
                return Some(false);
            }
            if last.is_none() && !is_newest {
                return None;
            }
        }
        if writers.last.len() >= WRITERS_MAX {
            writers.last.clear();
            writers.has_forgotten = true;
        }
        writers.last.insert(key, now);
        Some(true)
    }

    /// Checks a batch again when it is enqueued.
    ///
    /// # Errors
    /// REQUEST_TIMED_OUT if a batch of another gateway was admitted meanwhile, and may be before it.
    pub fn confirm(&self, admitted: Admitted) -> Result<(), ProduceError> {
        match self.0.lock().last.get(&admitted.key) {
            Some((gateway, _)) if *gateway != admitted.gateway => Err(ProduceError::with_message(
                ErrorCode::RequestTimedOut,
                "the partition moved to another gateway while the batch was appended",
            )),
            _ => Ok(()),
        }
    }
}
