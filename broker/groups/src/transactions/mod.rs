//! Transactions: the coordinator, and the work that partition leaders do for the coordinator.
//!
//! ```text
//!   Transactions (this file) ── admin.rs   describe, list, abort a hanging transaction
//!      ▼
//!   Coordinator (coordinator.rs) ── machine/   the state machine of one id, without I/O
//!      ├─ table.rs     the ids in memory
//!      ├─ upkeep.rs    loading, timeouts, expiry
//!      ├─ gaps.rs      transactions that an unclean recovery may have cut
//!      ├─ losses.rs    committed transactions whose records it has taken
//!      ├─ store.rs     the records of `__transaction_state`, in Kafka's format
//!      └─ markers.rs   sending and appending markers
//!   rpc.rs             verification and markers between nodes
//!   orphans.rs         transactions whose marker was lost
//!   commits.rs         where recent commits have their records, for a backup
//! ```
//!
//! These rules hold throughout the module:
//! - A partition is in the durable state before it accepts a record of the transaction.
//! - The outcome is durable before EndTxn is answered and before the first marker is sent.
//! - A final error, or the answer to a repeated EndTxn, is given only by a confirmed leader.
//! - All markers are committed before the next transaction of the same id begins.

mod admin;
mod commits;
mod coordinator;
mod gaps;
mod losses;
mod machine;
mod markers;
mod metrics;
mod orphans;
mod rpc;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod upkeep;

use std::sync::{Arc, OnceLock};

use mainstem_broker_core::{
    BrokerError, Core, ErrorCode, Producer, TopicRef, TransactionRef, Verified,
    coordinator::InternalTopic, transaction::STATE_TOPIC,
};
use mainstem_env::BoxFuture;
use mainstem_log::VerificationGuard;
use mainstem_record::{BrokerId, PartitionId, PartitionIndex, partition_for_key};

pub use self::{
    admin::{DescribedTransaction, TRANSACTION_STATES, TransactionFilter},
    commits::{CommitSpans, Commits},
    machine::TRANSACTION_PARTITIONS_MAX,
};
use self::{
    coordinator::Coordinator,
    machine::{Outcome, Partitions, Request},
    markers::Markers,
    metrics::Metrics,
};
use crate::{Groups, groups::OFFSETS_TOPIC};

/// The transactions that this node coordinates. Cheap to clone.
#[derive(Clone)]
pub struct Transactions {
    shared: Arc<TransactionService>,
}

/// The request that a partition leader makes before accepting the first records of a transaction.
#[derive(Debug, PartialEq, Eq)]
struct Verification<'a> {
    transaction: TransactionRef<'a>,
    partitions: Vec<PartitionId>,
    /// The highest coordinator epoch among the producer's last markers in `partitions`, or -1.
    coordinator_epoch: i32,
}

struct TransactionService {
    core: Arc<Core>,
    markers: Arc<Markers>,
    metrics: Metrics,
    /// Empty until the topic exists.
    coordinator: OnceLock<Arc<Coordinator>>,
    /// Held while the marker of an orphan is written.
    settling: tokio::sync::Mutex<()>,
}

fn check_id(id: &str) -> Result<(), ErrorCode> {
    if id.is_empty() || id.len() > Transactions::ID_BYTES_MAX {
        Err(ErrorCode::InvalidRequest)
    } else {
        Ok(())
    }
}

// === impl Transactions ===

impl Transactions {
    /// The longest transactional id. Together with the limit on the number of ids, this bounds a
    /// coordinator's memory.
    pub const ID_BYTES_MAX: usize = 1024;

    /// Serves other nodes, and starts the coordinator as soon as its topic exists.
    pub fn start(core: &Arc<Core>, groups: Groups) -> Result<Self, BrokerError> {
        let metrics = Metrics::register(&core.registry)?;
        let retries = metrics.marker_retries.clone();
        let shared = Arc::new_cyclic(|shared| TransactionService {
            core: core.clone(),
            markers: Arc::new(Markers::new(core.clone(), shared.clone(), groups, retries)),
            metrics,
            coordinator: OnceLock::new(),
            settling: tokio::sync::Mutex::default(),
        });
        rpc::serve(core, &shared);
        core.spawn("transaction topic", shared.clone().await_topic());
        core.spawn("orphaned transactions", shared.clone().end_orphans());
        Ok(Self { shared })
    }

    /// Rejects all later requests, so that clients look up the coordinator again.
    pub fn close(&self) {
        if let Some(coordinator) = self.shared.coordinator.get() {
            coordinator.runtime.close();
        }
    }

    /// Checks that the target partitions are in the transaction, or adds them. The coordinator is
    /// asked once, and only about partitions that have no record of the transaction yet.
    ///
    /// To keep a connection's batches in order, append the batches before serving the connection's
    /// next request.
    pub async fn verify_transaction(
        &self,
        transaction: TransactionRef<'_>,
        targets: &[(TopicRef<'_>, PartitionIndex)],
    ) -> Verified {
        let (mut verified, mut first) = self
            .core()
            .produce_path
            .begin_verification(transaction, targets)
            .await;

        let mut has_ended = false;
        let mut unsettled = Vec::new();
        for id in verified.partitions() {
            match self.settle(id, transaction.producer).await {
                Ok(ended) => has_ended |= ended,
                Err(code) => unsettled.push((id, code)),
            }
        }
        if has_ended {
            (verified, first) = self
                .core()
                .produce_path
                .begin_verification(transaction, targets)
                .await;
        }
        for (id, code) in unsettled {
            verified.reject(id, code);
        }

        if !first.is_empty() {
            let codes = self.verify_all(transaction, &first).await;
            for ((id, _), code) in first.iter().zip(codes).filter(|(_, code)| !code.is_ok()) {
                verified.reject(*id, code);
            }
        }
        verified
    }

    /// See [`TransactionService::settle`].
    pub(crate) async fn settle(&self, id: PartitionId, of: Producer) -> Result<bool, ErrorCode> {
        self.shared.settle(id, of.id).await
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.shared.core
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.shared.markers.groups
    }

    /// Returns the broker that coordinates `id`. Any node can answer FindCoordinator this way. The
    /// first call in a cluster creates `__transaction_state`.
    pub fn coordinator_of<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<BrokerId, ErrorCode>> {
        Box::pin(async move {
            let coordinator = match self.shared.coordinator() {
                Err(ErrorCode::NotCoordinator) => self.shared.create_topic().await?,
                found => found?,
            };
            coordinator.runtime.check_open()?;
            coordinator.runtime.coordinator_of(id)
        })
    }

    /// As [`Transactions::coordinator_of`], but never creates the topic.
    pub fn known_coordinator(&self, id: &str) -> Option<BrokerId> {
        let coordinator = self.shared.coordinator().ok()?;
        coordinator.runtime.coordinator_of(id).ok()
    }

    /// Serves InitProducerId, which fences earlier producers of `id` and aborts any open
    /// transaction. `current` is the id and epoch of a running producer that asks for a new epoch
    /// (KIP-360).
    pub fn init_producer<'a>(
        &'a self,
        id: &'a str,
        timeout_ms: i32,
        current: Option<Producer>,
    ) -> BoxFuture<'a, Result<Producer, ErrorCode>> {
        Box::pin(async move {
            check_id(id)?;
            if !(1..=self.shared.core.config.transaction.timeout_ms_max).contains(&timeout_ms) {
                return Err(ErrorCode::InvalidTransactionTimeout);
            }
            let request = Request::Init {
                timeout_ms,
                current,
            };
            self.shared.serve(id, request).await
        })
    }

    /// Adds partitions to the producer's transaction, and begins one if none is open.
    pub fn add_partitions<'a>(
        &'a self,
        id: &'a str,
        producer: Producer,
        partitions: Vec<PartitionId>,
    ) -> BoxFuture<'a, Result<(), ErrorCode>> {
        Box::pin(async move {
            let request = Request::Add(producer, self.shared.named(&partitions)?);
            self.shared.serve(id, request).await.map(drop)
        })
    }

    /// Checks that each partition is in the producer's transaction, and changes nothing.
    pub fn verify_partitions<'a>(
        &'a self,
        id: &'a str,
        producer: Producer,
        partitions: Vec<PartitionId>,
    ) -> BoxFuture<'a, Vec<ErrorCode>> {
        Box::pin(async move {
            let adds = false;
            let verification = Verification {
                transaction: TransactionRef { id, producer, adds },
                partitions,
                coordinator_epoch: -1,
            };
            self.shared.verify_here(&verification).await
        })
    }

    /// Commits or aborts the producer's transaction, and waits until the outcome is durable.
    /// Returns the id and epoch with which the producer continues. With `bump` (transaction version
    /// 2), the epoch is new.
    pub fn end<'a>(
        &'a self,
        id: &'a str,
        producer: Producer,
        commit: bool,
        bump: bool,
    ) -> BoxFuture<'a, Result<Producer, ErrorCode>> {
        Box::pin(async move {
            let request = Request::End {
                producer,
                outcome: if commit {
                    Outcome::Commit
                } else {
                    Outcome::Abort
                },
                bumps: bump,
            };
            self.shared.serve(id, request).await
        })
    }

    /// The partition of `__consumer_offsets` that holds the offsets of `group`.
    pub fn offsets_partition(&self, group: &str) -> Result<PartitionId, ErrorCode> {
        let image = self.shared.core.image();
        let topic = image
            .topic(OFFSETS_TOPIC)
            .ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
        Ok(PartitionId {
            topic: topic.id,
            index: partition_for_key(group.as_bytes(), count),
        })
    }

    /// Asks the coordinator, on any node, to verify that the partitions are in the transaction, or
    /// to add them. Returns a code for each partition. A retriable error concerns the coordinator,
    /// not the partitions.
    pub(crate) async fn verify_all(
        &self,
        transaction: TransactionRef<'_>,
        partitions: &[(PartitionId, VerificationGuard)],
    ) -> Vec<ErrorCode> {
        let shared = &self.shared;
        let core = &self.shared.core;
        let epochs = partitions
            .iter()
            .filter_map(|pair| pair.1.coordinator_epoch());
        let verification = Verification {
            transaction,
            partitions: partitions.iter().map(|(id, _)| *id).collect(),
            coordinator_epoch: epochs.max().unwrap_or(-1),
        };

        let node = check_id(transaction.id)
            .and_then(|()| shared.coordinator()?.runtime.coordinator_of(transaction.id));
        let all = |code| vec![code; partitions.len()];
        let codes = match node {
            Ok(node) if node == core.node_id() => shared.verify_here(&verification).await,
            Ok(node) => rpc::verify(core, node, &verification)
                .await
                .unwrap_or_else(|| all(ErrorCode::CoordinatorNotAvailable)),
            Err(code) => all(code),
        };

        let for_producer = |code| match code {
            ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
            code => code,
        };
        codes.into_iter().map(for_producer).collect()
    }

    /// As [`Transactions::verify_all`], for one partition.
    pub(crate) async fn verify(
        &self,
        transaction: TransactionRef<'_>,
        partition: (PartitionId, VerificationGuard),
    ) -> Result<(), ErrorCode> {
        let codes = self.verify_all(transaction, &[partition]).await;
        codes
            .into_iter()
            .find(|code| !code.is_ok())
            .map_or(Ok(()), Err)
    }
}

// === impl TransactionService ===

impl TransactionService {
    /// Returns the coordinator, which starts on first use. Fails with NOT_COORDINATOR while this
    /// node does not know the topic.
    fn coordinator(&self) -> Result<&Arc<Coordinator>, ErrorCode> {
        if let Some(coordinator) = self.coordinator.get() {
            return Ok(coordinator);
        }

        let log = InternalTopic::find(&self.core, STATE_TOPIC).ok_or(ErrorCode::NotCoordinator)?;
        Ok(self.coordinator.get_or_init(|| {
            let coordinator = Coordinator::new(log, self.markers.clone(), self.metrics.clone());
            let coordinator = Arc::new(coordinator);
            coordinator.start();
            coordinator
        }))
    }

    async fn await_topic(self: Arc<Self>) {
        let mut changes = self.core.metadata.changes();
        while self.coordinator().is_err() {
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn create_topic(&self) -> Result<&Arc<Coordinator>, ErrorCode> {
        let partitions = self.core.config.transaction.state_partitions;
        let create = InternalTopic::create(&self.core, STATE_TOPIC, partitions);
        match Box::pin(create).await {
            Ok(topic) if topic.internal => {}
            // The first release allows clients to create a topic of this name.
            Ok(_) => tracing::error!(
                topic = STATE_TOPIC,
                reason = "topic_exists",
                "transactions are unavailable until this topic, which a client created, is deleted"
            ),
            Err(error) => tracing::warn!(
                topic = STATE_TOPIC,
                reason = error.code.name(),
                %error,
                "failed to create internal topic"
            ),
        }
        let coordinator = self.coordinator();
        coordinator.map_err(|_| ErrorCode::CoordinatorNotAvailable)
    }

    async fn serve(&self, id: &str, request: Request) -> Result<Producer, ErrorCode> {
        check_id(id)?;
        self.coordinator()?.serve(id, request).await
    }

    /// Verifies or adds partitions at this node's coordinator, and returns a code for each. Either
    /// all partitions are added or none.
    async fn verify_here(&self, asked: &Verification<'_>) -> Vec<ErrorCode> {
        let TransactionRef { id, producer, adds } = asked.transaction;
        let partitions = &asked.partitions;
        let epoch = asked.coordinator_epoch;
        let all = |code| vec![code; partitions.len()];
        let codes = async {
            if adds {
                let request = Request::Add(producer, self.named(partitions)?);
                return self.serve(id, request).await.map(|_| all(ErrorCode::None));
            }
            check_id(id)?;
            let coordinator = self.coordinator()?;
            coordinator.verify(id, producer, partitions, epoch).await
        };
        codes.await.unwrap_or_else(all)
    }

    /// Adds the topic names to partition ids. Fails for a partition that cannot take a marker.
    fn named(&self, ids: &[PartitionId]) -> Result<Partitions, ErrorCode> {
        let image = self.core.image();
        let mut partitions = Partitions::default();
        for &id in ids {
            let topic = image
                .partition(id)
                .and(image.topic_by_id(id.topic))
                .ok_or(ErrorCode::UnknownTopicOrPartition)?;
            if topic.is_brokers_own() && topic.name != OFFSETS_TOPIC {
                return Err(ErrorCode::TopicAuthorizationFailed);
            }
            partitions.insert(id, &topic.name);
        }
        Ok(partitions)
    }
}
