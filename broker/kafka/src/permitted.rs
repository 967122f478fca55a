//! The methods of [`KafkaBroker`] for a handler that has already checked the caller's rights.
//!
//! A request names many partitions of a topic, and must check and audit the topic only once. So
//! the handler obtains one [`Permit`] from [`KafkaBroker::rights`], and passes the permit to these
//! methods for each partition.

use bytes::Bytes;
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};

use crate::*;

// === impl KafkaBroker ===

impl KafkaBroker {
    /// Returns the rights of `caller`, whose checks issue permits.
    #[inline]
    pub fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.core.rights(caller)
    }

    /// See `FetchPath::fetch_partition`.
    #[inline]
    pub fn fetch_partition(
        &self,
        topic: Permit<op::Read, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        self.core
            .fetch_path
            .fetch_partition(topic, index, current_leader_epoch, isolation)
    }

    /// See `FetchPath::list_offset`.
    pub async fn list_offset(
        &self,
        topic: Permit<op::Describe, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        query: OffsetQuery,
    ) -> Result<FoundOffset, ErrorCode> {
        self.core
            .fetch_path
            .list_offset(topic, index, current_leader_epoch, isolation, query)
            .await
    }

    /// See `FetchPath::epoch_end`.
    pub fn epoch_end(
        &self,
        topic: Permit<op::DescribeEpochs, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<(LeaderEpoch, Offset), ErrorCode> {
        self.core
            .fetch_path
            .epoch_end(topic, index, current_leader_epoch, asked)
    }

    /// See `FetchPath::delete_records`.
    pub async fn delete_records(
        &self,
        topic: Permit<op::Delete, TopicRef<'_>>,
        index: PartitionIndex,
        before: Offset,
    ) -> Result<Offset, ErrorCode> {
        self.core
            .fetch_path
            .delete_records(topic, index, before)
            .await
    }

    /// See `ProducePath::produce`. Returns the core's own future, because this runs for every
    /// batch. A transactional batch needs [`KafkaBroker::verify_transaction`] first.
    #[inline]
    pub fn produce(
        &self,
        verified: Option<&Verified>,
        topic: Permit<op::Write, TopicRef<'_>>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> impl Future<Output = Result<ProduceTicket, ProduceError>> {
        self.core
            .produce_path
            .produce(verified, topic, index, batch, acks)
    }

    /// Appends a batch that the gateway `origin` relays for `caller`.
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER if a later batch of the same producer may have come through another
    /// gateway, and the errors of `ProducePath::produce`.
    pub async fn produce_relayed(
        &self,
        origin: &Origin,
        caller: &Caller,
        topic: Permit<op::Write, TopicRef<'_>>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        let fence = &self.gateway_fence;
        let admitted = fence
            .admit(&self.core, (origin, caller), (topic.get(), index))
            .await?;
        let ticket = self
            .core
            .produce_path
            .produce(None, topic, index, batch, acks)
            .await?;
        admitted.map_or(Ok(()), |admitted| fence.confirm(admitted))?;
        Ok(ticket)
    }
}
