//! Requests from operators: the state of transactions and producers, and the abort of a hanging
//! transaction.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::{
    Caller, ErrorCode, Producer, TopicRef, rights::op, transaction::TransactionMarker,
};
use mainstem_log::ProducerSnapshot;
use mainstem_record::{PartitionId, PartitionIndex, ProducerId};

use super::{Transactions, check_id, machine::TransactionState};

/// Kafka's names of the states of a transactional id. The last two are never reported.
pub const TRANSACTION_STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// A transactional id and its latest transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedTransaction {
    /// The transactional id.
    pub id: Arc<str>,
    pub producer: Producer,
    /// One of [`TRANSACTION_STATES`].
    pub state: &'static str,
    /// The producer's `transaction.timeout.ms`.
    pub timeout_ms: i32,
    /// The start of the transaction, in milliseconds since the Unix epoch, or -1.
    pub started_ms: i64,
    /// The partitions of an open transaction, by topic name.
    pub topics: Vec<(Arc<str>, Vec<PartitionIndex>)>,
}

/// A filter for listing transactional ids. An empty field accepts all ids.
#[derive(Clone, Debug, Default)]
pub struct TransactionFilter {
    /// Names of states; see [`TRANSACTION_STATES`].
    pub states: BTreeSet<String>,
    pub producers: BTreeSet<ProducerId>,
    /// Accepts only transactions that began more than this many milliseconds ago (KIP-994).
    pub older_than_ms: Option<i64>,
}

// === impl TransactionFilter ===

impl TransactionFilter {
    fn accepts(&self, state: &TransactionState, now_ms: i64) -> bool {
        let age_ms = now_ms.saturating_sub(state.started_ms);
        (self.states.is_empty() || self.states.contains(state.status.name()))
            && (self.producers.is_empty() || self.producers.contains(&state.producer.id))
            && self.older_than_ms.is_none_or(|limit| age_ms > limit)
    }
}

fn described(id: Arc<str>, state: &TransactionState) -> DescribedTransaction {
    let mut topics: Vec<_> = state
        .partitions
        .0
        .values()
        .map(|topic| (topic.name.clone(), topic.indexes.iter().copied().collect()))
        .collect();
    topics.sort();

    DescribedTransaction {
        id,
        producer: state.producer,
        state: state.status.name(),
        timeout_ms: state.timeout_ms,
        started_ms: state.started_ms,
        topics,
    }
}

// === impl Transactions ===

impl Transactions {
    /// Describes an id that this node coordinates.
    pub fn describe(&self, id: &str) -> Result<DescribedTransaction, ErrorCode> {
        check_id(id)?;
        let coordinator = self.shared.coordinator()?;
        let term = coordinator.runtime.serving(id)?;
        let entry = coordinator.table.get(&term, id)?;
        match entry.and_then(|entry| entry.state()) {
            Some(state) => Ok(described(id.into(), &state)),
            None if term.is_over() => Err(ErrorCode::NotCoordinator),
            None => Err(ErrorCode::TransactionalIdNotFound),
        }
    }

    /// Lists, in order, the ids that this node coordinates and that `filter` accepts. Fails while
    /// any ids are not loaded.
    pub fn list(&self, filter: &TransactionFilter) -> Result<Vec<DescribedTransaction>, ErrorCode> {
        let now_ms = self.shared.core.env.wall_ms();
        let Ok(coordinator) = self.shared.coordinator() else {
            return Ok(Vec::new());
        };
        let terms = coordinator.runtime.serving_all()?;
        let entries = coordinator.table.select(|entry| !entry.term.is_over());
        let listed = entries.into_iter().filter_map(|entry| {
            let state = entry
                .state()
                .filter(|state| filter.accepts(state, now_ms))?;
            Some(described(entry.id.clone(), &state))
        });
        let listed = listed.collect();
        if terms.iter().any(|term| term.is_over()) {
            Err(ErrorCode::CoordinatorLoadInProgress)
        } else {
            Ok(listed)
        }
    }

    /// The producer state of a partition that this node leads, by producer id.
    pub fn producers(
        &self,
        topic: &str,
        index: PartitionIndex,
    ) -> Result<Vec<ProducerSnapshot>, ErrorCode> {
        let partition = self
            .shared
            .core
            .partitions
            .partition(self.partition(topic, index)?)?;
        let mut producers = partition.producers();
        producers.sort_by_key(|producer| producer.id);
        Ok(producers)
    }

    /// Aborts a hanging transaction by writing markers to partitions that this node leads, without
    /// the coordinator. Returns a code for each partition.
    pub async fn abort_hanging(
        &self,
        caller: &Caller,
        producer: Producer,
        coordinator_epoch: i32,
        partitions: &[PartitionId],
    ) -> Vec<ErrorCode> {
        if !partitions.is_empty()
            && let Err(code) = self.shared.core.rights(caller).cluster(op::WriteMarkers)
        {
            return vec![code; partitions.len()];
        }

        let marker = TransactionMarker {
            producer,
            commit: false,
            coordinator_epoch,
            bumps_epoch: false,
        };
        let check = |_, ()| {
            if producer.id.0 < 0 || producer.epoch.0 < 0 {
                return Err(ErrorCode::InvalidRequest);
            }
            Ok(())
        };
        let partitions: Vec<_> = partitions.iter().map(|id| (*id, ())).collect();
        let codes = self.shared.markers.write(marker, &partitions, check).await;

        for ((id, ()), _) in partitions
            .iter()
            .zip(&codes)
            .filter(|(_, code)| code.is_ok())
        {
            tracing::warn!(
                client_id = %caller.client_id,
                reason = "WriteTxnMarkers",
                partition = %self.shared.core.node.partition_name(*id),
                producer_id = producer.id.0,
                "wrote an abort marker without the transaction's coordinator"
            );
        }
        codes
    }

    /// As [`Transactions::partition`], but rejects internal topics, which a producer may not name.
    pub fn data_partition(
        &self,
        topic: &str,
        index: PartitionIndex,
    ) -> Result<PartitionId, ErrorCode> {
        let image = self.shared.core.image();
        if image.topic(topic).is_some_and(|topic| topic.internal) {
            Err(ErrorCode::TopicAuthorizationFailed)
        } else {
            self.partition(topic, index)
        }
    }

    /// Resolves a topic name and index to the current partition id.
    pub fn partition(&self, topic: &str, index: PartitionIndex) -> Result<PartitionId, ErrorCode> {
        let core = &self.shared.core;
        let image = core.image();
        let topic = TopicRef::Name(topic).resolve(&image)?.id;
        let id = PartitionId { topic, index };
        let found = image.partition(id).map(|_| id);
        found.ok_or(ErrorCode::UnknownTopicOrPartition)
    }
}
