//! Verifies transactional batches. A partition accepts such a batch only while the partition is in
//! the producer's transaction. Otherwise no marker would follow, and the last stable offset would
//! never advance.

use std::collections::BTreeMap;

use mainstem_log::VerificationGuard;
use mainstem_record::{BatchHeader, PartitionId, PartitionIndex};

use super::{ProduceError, ProducePath};
use crate::{ErrorCode, Producer, TopicRef, TransactionRef};

/// The partitions of one request that are verified to be in the producer's transaction.
#[derive(Debug)]
pub struct Verified {
    producer: Producer,
    /// The result for each partition, with the guard that the append needs. Transaction version 2
    /// needs no guard.
    partitions: BTreeMap<PartitionId, Result<Option<VerificationGuard>, ProduceError>>,
}

/// Returns the error for a producer whose partitions the coordinator has not confirmed.
fn rejection(code: ErrorCode) -> ProduceError {
    match code {
        ErrorCode::TransactionAbortable => {
            ProduceError::with_message(code, "the partition was not added to the transaction")
        }
        // After this code, every client resends the batch without a metadata refresh.
        code if code.is_retriable() => ProduceError::with_message(
            ErrorCode::NotEnoughReplicas,
            format!("failed to verify the transaction with its coordinator: {code}"),
        ),
        code => code.into(),
    }
}

// === impl ProducePath ===

impl ProducePath {
    /// Starts verifying that `targets` are in the transaction. Returns the state of all partitions,
    /// and the partitions that have no record of the transaction yet. The coordinator must confirm
    /// the latter.
    pub async fn begin_verification(
        &self,
        transaction: TransactionRef<'_>,
        targets: &[(TopicRef<'_>, PartitionIndex)],
    ) -> (Verified, Vec<(PartitionId, VerificationGuard)>) {
        let producer = transaction.producer;
        let mut partitions = BTreeMap::new();
        let mut first = Vec::new();
        for (topic, index) in targets {
            let topic = self.partitions.topic_to_produce(topic, *index).await;
            // The produce will fail for the same reason.
            let Some(topic) = topic.ok().filter(|topic| !topic.is_brokers_own()) else {
                continue;
            };
            let id = PartitionId {
                topic: topic.id,
                index: *index,
            };

            let partition = self.partitions.partition_to_produce(id).await;
            let guard = partition.map(|log| log.verification_guard(producer.id, producer.epoch));
            first.extend(
                guard
                    .ok()
                    .filter(|guard| !guard.is_open())
                    .map(|guard| (id, guard)),
            );

            let guard = guard.map(|guard| (!transaction.adds).then_some(guard));
            partitions.insert(id, guard.map_err(ProduceError::from));
        }

        (
            Verified {
                producer,
                partitions,
            },
            first,
        )
    }
}

// === impl Verified ===

impl Verified {
    /// The partitions of the request that exist.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + Send + '_ {
        self.partitions.keys().copied()
    }

    /// Rejects a partition that the coordinator has not confirmed.
    pub fn reject(&mut self, id: PartitionId, code: ErrorCode) {
        self.partitions.insert(id, Err(rejection(code)));
    }

    /// Returns the guard for the append of a transactional batch.
    pub(super) fn guard(
        &self,
        id: PartitionId,
        header: &BatchHeader,
    ) -> Result<Option<VerificationGuard>, ProduceError> {
        if (header.producer_id, header.producer_epoch) != (self.producer.id, self.producer.epoch) {
            return Err(ProduceError::with_message(
                ErrorCode::InvalidProducerIdMapping,
                "the transactional batches of a request must have one producer id and epoch",
            ));
        }
        // A partition is missing if the topic has appeared since the verification.
        let unverified = || Err(ErrorCode::NotLeaderOrFollower.into());
        self.partitions
            .get(&id)
            .map_or_else(unverified, Clone::clone)
    }
}
