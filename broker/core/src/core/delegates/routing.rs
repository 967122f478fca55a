//! Appends to and reads from any partition, whichever node leads or holds it.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_env::{BoxFuture, Pacer};
use mainstem_log::{Chunk, Ends, Partition, Read, ReadError, Sought};
use mainstem_record::{Offset, PartitionId, TimestampMs, TopicId};
use tokio::sync::watch;

use crate::{
    ErrorCode, Isolation,
    core::Core,
    routing::{Access, Appender, Leader, Omitted, PartitionAccess, Reader},
};

impl Core {
    /// Returns the access to partitions of other nodes, or `None` in a cluster that accepts no
    /// other nodes.
    #[inline]
    pub fn access(&self) -> Option<&Access> {
        self.routing.access()
    }

    /// Returns a channel that changes whenever a partition has become readable.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.routing.opened_partitions()
    }

    /// Returns the offsets that may hold the QoS 2 publishes from `since` on whose identities the
    /// partition has evicted.
    pub fn evicted_qos2(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Range<Offset>>> {
        self.routing.evicted_qos2(id, since)
    }

    /// Returns the current leader of a partition.
    pub fn leader(&self, id: PartitionId) -> Leader {
        self.routing.leader(id)
    }

    /// Returns the destination of appends that are retried until stored.
    pub fn queued_writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        self.routing.queued_writer(id)
    }

    /// Waits up to `limit` until the appends that this node is forwarding to non-internal topics
    /// are answered.
    pub async fn drain_forwarded(&self, only: Option<&[TopicId]>, limit: Duration) {
        self.routing.drain_forwarded(only, limit).await
    }

    /// Whether every node can decode a forwarded `Append::Burst`.
    pub fn forwards_bursts(&self) -> bool {
        self.routing.forwards_bursts()
    }

    /// Returns a reader for a partition of this or another node.
    pub fn reader(self: &Arc<Self>, id: PartitionId) -> Result<Reader, ErrorCode> {
        self.routing.reader(id)
    }

    /// Asks the leaders of partitions without a local replica for the records that an MQTT filter
    /// matches.
    pub fn add_tail_filter(&self, filter: &str) {
        self.routing.add_tail_filter(filter);
    }

    /// Reverts one [`Core::add_tail_filter`].
    pub fn remove_tail_filter(&self, filter: &str) {
        self.routing.remove_tail_filter(filter);
    }

    /// Whether no filter of [`Core::add_tail_filter`] matches a record that a partial chunk lacks.
    pub fn wants_none_of(&self, id: PartitionId, omitted: &Omitted) -> bool {
        self.routing.wants_none_of(id, omitted)
    }

    /// Returns the topics in which [`Core::reader`] has found an unopened partition since the last
    /// call. Only one caller may use this function.
    pub fn take_awaited_topics(&self) -> BTreeSet<TopicId> {
        self.routing.take_awaited_topics()
    }

    /// Like [`Core::reader`], but waits a few seconds for the leader's first answer.
    pub fn reader_when_open(
        self: &Arc<Self>,
        id: PartitionId,
    ) -> BoxFuture<'_, Result<Reader, ErrorCode>> {
        self.routing.reader_when_open(id)
    }

    /// Whether the local replica can serve all reads of the partition: this node is a replica of
    /// the open segment, and the log is open.
    pub fn reads_here(&self, id: PartitionId) -> bool {
        self.routing.reads_here(id)
    }

    /// Returns the leader's current committed end.
    pub async fn leader_end(&self, id: PartitionId) -> Result<Offset, ErrorCode> {
        self.routing.leader_end(id).await
    }

    /// Returns the offset of the first record that has arrived at `since` or later, or the committed
    /// end if there is none. A producer's record counts with its timestamp.
    pub fn arrived_since(
        self: &Arc<Self>,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.routing.offset_at(id, self.routing.arrival(since))
    }

    /// Like [`Core::arrived_since`], but always asks the leader.
    pub fn leader_arrived_since(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.routing
            .leader_offset_at(id, self.routing.arrival(since))
    }

    /// Like [`Core::leader_arrived_since`], but goes by the timestamps, as Kafka's `ListOffsets` does.
    pub fn leader_offset_at(
        &self,
        id: PartitionId,
        at_least: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.routing.leader_offset_at(id, Sought::AtLeast(at_least))
    }

    /// Returns the leader's current end offsets.
    pub fn leader_ends(&self, id: PartitionId) -> BoxFuture<'_, Result<Ends, ErrorCode>> {
        self.routing.leader_ends(id)
    }

    /// Reads a local replica at an isolation level, and gets missing records from other sources.
    pub async fn read_replica_isolated(
        &self,
        here: &Partition,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        self.routing
            .read_replica_isolated(here, read, isolation)
            .await
    }

    /// Installs `appender` for the forwarded appends of this node and of other nodes, and starts
    /// serving them.
    pub fn serve_appends(self: &Arc<Self>, appender: Weak<dyn Appender>) {
        self.routing.serve_appends(appender)
    }

    /// Times the forwarding of quiet clients' publishes by the passes of `pacer`. Only the first
    /// call has an effect.
    pub fn pace_forwarding(&self, pacer: &Pacer) {
        self.routing.rounds.follow(pacer);
    }
}
