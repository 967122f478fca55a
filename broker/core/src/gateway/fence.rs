//! Keeps the batches of a producer without idempotence in order when a partition moves to another
//! gateway.
//!
//! The producer may send a batch to the new gateway while an earlier batch is in flight at the old
//! one, and only the partition's leader sees both. So the leader records the gateway through which
//! each client id has last written. A batch from another gateway is admitted only if that gateway
//! is the advertised leader. A client with an old view is thus served until the client has moved,
//! and batches that the move overtakes are rejected.
//!
//! That rule is not enough if the partition has moved back since, or if the gateways share an
//! address. So a connection that is older than the last change of gateways is admitted only while
//! no other connection with the same client id has written since the older connection's generation.
//!
//! The gateway closes a connection that is rejected for its age. So producers that share a client
//! id and a partition reconnect once when a gateway joins, leaves or returns.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use mainstem_record::{BrokerId, LeaderEpoch, PartitionId, PartitionIndex, murmur2};
use parking_lot::Mutex;

use super::tunnel::Origin;
use crate::{Caller, Core, ErrorCode, ProduceError, TopicRef, core::leads_since};

/// The maximum number of tracked pairs of a partition and a client id. Beyond this limit, all pairs
/// are dropped.
const WRITERS_MAX: usize = 100_000;

/// A partition, and the hashes of a listener's name and of a client id.
type WriterKey = (PartitionId, i32, i32);

/// A gateway, and the client's address as that gateway sees it.
type Connection = (BrokerId, SocketAddr);

/// The gateways through which producers write to the partitions that this broker leads.
#[derive(Debug, Default)]
pub struct GatewayFence(Mutex<LastWriters>);

#[derive(Debug, Default)]
struct LastWriters {
    last: HashMap<WriterKey, LastWriter>,
    has_forgotten: bool,
}

/// The connection that wrote the last batch, with the leader epoch and the gateway generation of
/// that write.
#[derive(Debug, Clone, Copy)]
struct LastWriter {
    connection: Connection,
    epoch: LeaderEpoch,
    generation: u64,
    /// The last generation in which another connection may have written.
    rival: Option<u64>,
}

/// A batch that is admitted and not enqueued yet.
#[derive(Debug, Clone, Copy)]
pub struct Admitted {
    key: WriterKey,
    connection: Connection,
    /// The gateway generation in which the connection was opened.
    generation: u64,
}

// === impl GatewayFence ===

impl GatewayFence {
    /// Admits a batch that `origin` relays. Returns `None` if there is no such partition.
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER if a later batch may already be stored.
    pub async fn admit(
        &self,
        core: &Arc<Core>,
        (origin, caller): (&Origin, &Caller),
        (topic, index): (&TopicRef<'_>, PartitionIndex),
    ) -> Result<Option<Admitted>, ProduceError> {
        let Some(placement) = core.gateway.placement(topic, index) else {
            return Ok(None);
        };

        let listener = murmur2(origin.listener.as_bytes());
        let client = murmur2(caller.client_id.as_bytes());
        let batch = Admitted {
            key: (placement.partition, listener, client),
            connection: (origin.gateway, caller.address),
            generation: origin.generation,
        };

        let mut verdict = self.try_admit(core, origin, batch, false);
        // The client may know of a new gateway before this broker does.
        if verdict.is_none() && Box::pin(core.cluster_admin.newest_image()).await.is_ok() {
            verdict = self.try_admit(core, origin, batch, true);
        }

        match verdict {
            Some(true) => Ok(Some(batch)),
            Some(false) | None => Err(ProduceError::with_message(
                ErrorCode::NotLeaderOrFollower,
                "the partition has moved to another gateway",
            )),
        }
    }

    /// Returns whether the batch is admitted, or `None` if the decision needs the newest metadata.
    fn try_admit(
        &self,
        core: &Core,
        origin: &Origin,
        batch: Admitted,
        is_newest: bool,
    ) -> Option<bool> {
        let mut writers = self.0.lock();
        let image = core.image();
        let record = image.partition(batch.key.0)?;
        let last = writers.last.get(&batch.key).copied();
        let epoch = record.epoch();

        // Unless this broker has led throughout, another leader may have stored a batch of another
        // connection.
        let has_seen_all = match last {
            Some(last) => last.epoch == epoch || leads_since(record, core.me(), last.epoch),
            None => !writers.has_forgotten && leads_since(record, core.me(), record.first_epoch),
        };

        let seen = last.map_or(0, |last| last.generation);
        let generation = image.gateway_generation.max(batch.generation).max(seen);
        let rival = match last {
            _ if !has_seen_all => Some(generation),
            Some(last) if last.connection == batch.connection => last.rival,
            last => last.map(|last| last.generation),
        };
        if batch.generation < generation && rival >= Some(batch.generation) {
            return Some(false);
        }

        let stays = has_seen_all && last.is_some_and(|last| last.connection.0 == origin.gateway);
        if !stays && !core.gateway.is_advertised(origin, batch.key.0) {
            if last.is_some() || !has_seen_all {
                return Some(false);
            }
            if !is_newest {
                return None;
            }
        }

        if last.is_none() && writers.last.len() >= WRITERS_MAX {
            writers.last.clear();
            writers.has_forgotten = true;
        }

        let writer = LastWriter {
            connection: batch.connection,
            epoch,
            generation,
            rival,
        };
        writers.last.insert(batch.key, writer);
        Some(true)
    }

    /// Checks an admitted batch again when the batch is enqueued.
    ///
    /// # Errors
    /// REQUEST_TIMED_OUT if a batch that may have overtaken this one was admitted meanwhile.
    pub fn confirm(&self, admitted: Admitted) -> Result<(), ProduceError> {
        let overtakes = |last: &LastWriter| {
            last.connection.0 != admitted.connection.0
                || (last.connection != admitted.connection && admitted.generation < last.generation)
        };
        match self.0.lock().last.get(&admitted.key) {
            Some(last) if overtakes(last) => Err(ProduceError::with_message(
                ErrorCode::RequestTimedOut,
                "the partition moved to another gateway while the batch was appended",
            )),
            _ => Ok(()),
        }
    }
}
