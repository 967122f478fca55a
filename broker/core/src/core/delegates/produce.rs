//! Serves Kafka producers: producer ids, the validation of batches, and their append.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_config::TopicConfig;
use mainstem_log::VerificationGuard;
use mainstem_record::{PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId};

use crate::{
    Acks, ErrorCode, Framing, ProduceError, ProduceTicket, TopicRef, TransactionRef, Verified,
    core::Core,
    rights::{Permit, op},
    schemas::CompiledSchema,
};

impl Core {
    /// Allocates a producer id that has never been used in the cluster.
    pub async fn new_producer_id(&self) -> Result<ProducerId, ErrorCode> {
        self.produce_path.new_producer_id().await
    }

    /// Serves `InitProducerId` for an idempotent producer, which always gets a new id, as in Kafka.
    pub async fn init_producer_id(
        self: &Arc<Self>,
    ) -> Result<(ProducerId, ProducerEpoch), ErrorCode> {
        self.produce_path.init_producer_id().await
    }

    /// Appends one batch.
    pub async fn produce(
        self: &Arc<Self>,
        verified: Option<&Verified>,
        topic: Permit<op::Write, TopicRef<'_>>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        self.produce_path
            .produce(verified, topic, index, batch, acks)
            .await
    }

    /// Validates a batch in Kafka's order: size, format and checksum, attributes that a producer
    /// must not set, every record, timestamps, and keys.
    pub async fn checked_batch(
        &self,
        batch: Bytes,
        config: &TopicConfig,
    ) -> Result<Bytes, ProduceError> {
        let (batch, _) = self.produce_path.checked_batch(batch, config).await?;
        Ok(batch)
    }

    /// Returns the schema of a topic, if it has one.
    pub fn compiled_schema(&self, topic: TopicId) -> Option<Arc<CompiledSchema>> {
        self.schemas.get(&self.image(), topic)
    }

    /// Returns the rule that marks producers' records in a topic, or `None` if the topic is not
    /// framed.
    pub fn framing(&self, topic: TopicId) -> Option<Framing> {
        self.produce_path.framing(topic)
    }

    /// Starts verifying that `targets` are in the transaction.
    pub async fn begin_verification(
        self: &Arc<Self>,
        transaction: TransactionRef<'_>,
        targets: &[(TopicRef<'_>, PartitionIndex)],
    ) -> (Verified, Vec<(PartitionId, VerificationGuard)>) {
        self.produce_path
            .begin_verification(transaction, targets)
            .await
    }
}
