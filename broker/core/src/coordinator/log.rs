//! The interface between a coordinator and the rest of the broker. The interface is a trait, so
//! that a coordinator's tests run without a log and without metadata.

use std::time::Duration;

use mainstem_env::{BoxFuture, Env};
use mainstem_log::{Ack, Append, VerificationGuard};
use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionIndex};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{InternalTopic, KeyValue, NotReplayed, Position, ReplayRecord, code_of};
use crate::{ErrorCode, Producer, core::leads_since, leader_of, transaction::TransactionMarker};

/// The timeout for the replication of a batch (Kafka's `offsets.commit.timeout.ms`).
const STORE_LIMIT: Duration = Duration::from_secs(5);

/// A future that completes with the offset of the first record once an enqueued batch is durable.
pub type Enqueued = BoxFuture<'static, Result<Offset, ErrorCode>>;

/// A coordinator's atomic append: either all records survive a crash, or none.
#[derive(Debug)]
pub enum Batch {
    /// Records outside any transaction.
    Plain(Vec<KeyValue>),
    /// Records that are pending until the producer's marker.
    Transactional(Vec<KeyValue>, Producer, Option<VerificationGuard>),
    /// The end of a transaction.
    Marker(TransactionMarker),
}

/// The partitioned log that holds a coordinator's state.
pub trait StateLog: Send + Sync + 'static {
    /// Clocks and randomness.
    fn env(&self) -> &Env;
    /// Spawns a task that the broker waits for at shutdown.
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>);
    /// The token that is cancelled when background work must end.
    fn stop(&self) -> &CancellationToken;
    /// The partition that holds the records of a group or a transactional id.
    fn partition_of(&self, key: &str) -> PartitionIndex;
    /// The partitions that this node leads, with their leader epochs.
    fn led(&self) -> Vec<(PartitionIndex, LeaderEpoch)>;
    /// The state of a backup's restore, which writes to the log without the coordinator's
    /// knowledge. Every term ends when this state changes, and no term begins while a restore is
    /// unfinished.
    fn restore(&self) -> Option<mainstem_metadata::RestoreState> {
        None
    }

    /// Whether a partition that has a replica here is between two leaders.
    fn awaits_leader(&self) -> bool;
    /// Whether this node has led the partition without a break since the epoch `since`.
    fn leads_since(&self, index: PartitionIndex, since: LeaderEpoch) -> bool;
    /// A channel that changes when this node may have gained or lost a leadership.
    fn led_changes(&self) -> watch::Receiver<u64>;
    /// The broker that leads the partition, if one does.
    fn coordinator(&self, index: PartitionIndex) -> Option<BrokerId>;
    /// The partitions of which this node is a replica and not the leader.
    fn followed(&self) -> Vec<PartitionIndex>;

    /// Whether a replay can continue from `position`. The caller must check this before each read.
    fn resumes(&self, index: PartitionIndex, position: &mut Position) -> bool;

    /// Reads the committed records of a followed partition from `position` on, as far as possible.
    fn read_followed<'a>(
        &'a self,
        index: PartitionIndex,
        position: &'a mut Position,
        each: &'a mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> BoxFuture<'a, ()>;

    /// Reads a partition that this node leads, from `position` to the log end.
    fn read<'a>(
        &'a self,
        index: PartitionIndex,
        position: &'a mut Position,
        each: &'a mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> BoxFuture<'a, Result<(), NotReplayed>>;
    /// Enqueues the batch in the partition. The returned future waits until the batch is durable,
    /// and yields the first offset. After [`ErrorCode::RequestTimedOut`], the batch may still
    /// become durable.
    fn enqueue(
        &self,
        index: PartitionIndex,
        batch: Batch,
    ) -> BoxFuture<'_, Result<Enqueued, ErrorCode>>;
}

// === impl InternalTopic ===

impl StateLog for InternalTopic {
    fn env(&self) -> &Env {
        &self.core.env
    }

    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.core.spawn(name, future);
    }

    fn stop(&self) -> &CancellationToken {
        &self.core.stop
    }

    fn partition_of(&self, key: &str) -> PartitionIndex {
        Self::partition_of(self, key.as_bytes())
    }

    fn led(&self) -> Vec<(PartitionIndex, LeaderEpoch)> {
        Self::led(self)
    }

    fn restore(&self) -> Option<mainstem_metadata::RestoreState> {
        self.core.image().restore
    }

    fn awaits_leader(&self) -> bool {
        let image = self.core.image();
        let me = self.core.me().broker;
        let indexes = (0..self.partition_count()).map(PartitionIndex);
        let mut open =
            indexes.filter_map(|index| image.partition(self.partition_id(index))?.active());
        open.any(|open| {
            open.state == mainstem_metadata::SegmentState::Sealing && open.replicas.contains(&me)
        })
    }

    fn leads_since(&self, index: PartitionIndex, since: LeaderEpoch) -> bool {
        let image = self.core.image();
        let record = image.partition(self.partition_id(index));
        record.is_some_and(|record| leads_since(record, self.core.me(), since))
    }

    fn led_changes(&self) -> watch::Receiver<u64> {
        self.core.partitions.led_changes()
    }

    fn coordinator(&self, index: PartitionIndex) -> Option<BrokerId> {
        let image = self.core.image();
        let record = image.partition(self.partition_id(index))?;
        leader_of(&image, record)
    }

    fn followed(&self) -> Vec<PartitionIndex> {
        let image = self.core.image();
        let me = self.core.me();
        let indexes = (0..self.partition_count()).map(PartitionIndex);
        let followed = indexes.filter(|index| {
            let record = image.partition(self.partition_id(*index));
            record.is_some_and(|record| {
                record.is_open_on(me.broker) && !leads_since(record, me, record.epoch())
            })
        });
        followed.collect()
    }

    fn resumes(&self, index: PartitionIndex, position: &mut Position) -> bool {
        let image = self.core.image();
        let record = image.partition(self.partition_id(index));
        record.is_some_and(|record| position.holds_in(record))
    }

    fn read_followed<'a>(
        &'a self,
        index: PartitionIndex,
        position: &'a mut Position,
        each: &'a mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.replay_followed(index, position, each))
    }

    fn read<'a>(
        &'a self,
        index: PartitionIndex,
        position: &'a mut Position,
        each: &'a mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> BoxFuture<'a, Result<(), NotReplayed>> {
        Box::pin(self.replay_led(index, position, each))
    }

    fn enqueue(
        &self,
        index: PartitionIndex,
        batch: Batch,
    ) -> BoxFuture<'_, Result<Enqueued, ErrorCode>> {
        Box::pin(async move {
            let id = self.partition_id(index);
            let (in_sync, needed) = self.core.partitions.in_sync(id);
            if in_sync < needed {
                return Err(ErrorCode::NotEnoughReplicas);
            }

            let ack = Ack::Durable;
            let append = match batch {
                Batch::Plain(records) => self.append_of(&records, ack),
                Batch::Transactional(records, producer, guard) => Append::TransactionalRecords {
                    records: self.encode(&records),
                    producer: (producer.id, producer.epoch),
                    guard,
                    ack,
                },
                Batch::Marker(marker) => marker.append(self.core.env.wall_ms()),
            };

            let partition = self.core.partitions.writable_partition(id)?;
            let ticket = partition
                .append(append)
                .await
                .map_err(|error| code_of(&error))?;

            // A single replica has no timeout, because a slow disk finishes eventually. Other
            // replicas may be gone permanently.
            let limit = (self.core.partitions.replica_count(id) > 1).then_some(STORE_LIMIT);
            let env = self.core.env.clone();
            let done: Enqueued = Box::pin(async move {
                let appended = match limit {
                    None => ticket.await,
                    Some(limit) => match env.timeout(limit, ticket).await {
                        Ok(appended) => appended,
                        Err(_) => return Err(ErrorCode::RequestTimedOut),
                    },
                };
                appended
                    .map(|appended| appended.base_offset)
                    .map_err(|error| code_of(&error))
            });
            Ok(done)
        })
    }
}
