//! The broker: the one API that the protocols call.
//!
//! [`Broker`] is a cheap handle on one node: topics and their configs, produce, fetch, offsets,
//! consumer groups ([`Groups`]), [`Transactions`] and the MQTT side ([`Mqtt`]). Kafka and MQTT never
//! know each other; they meet here as records of a partition. Every call carries a [`Caller`],
//! whose rights [`security`] decides.
//!
//! What lives here: the decisions that both protocols share, and the state machines of the
//! coordinators, which are logs themselves (`coordinator`). What may not: wire formats, sockets,
//! files. Which partitions are led here, and how segments are sealed, is decided in
//! `mainstem_replication`; what is deleted or compacted is a metadata command first and a call into
//! the log second (`partition::maintenance`).

mod admin;
pub mod backup;
mod caller;
mod calls;
mod cluster;
pub(crate) mod codec;
mod coordinator;
mod core;
mod error_code;
mod fairness;
mod gateway;
mod groups;
mod metrics;
mod mqtt;
mod operator;
mod partition;
mod routing;
pub mod security;
mod share;
mod tier;
mod topics;
mod transactions;

use std::sync::Arc;

use crate::security::{LoginSecrets, Operation, Quotas, Resource, Security, USERS_TOPIC};
pub use crate::{
    admin::{
        decommission::{DrainState, DrainStatus},
        election::{Election, replicas_of},
        log_dir::LogDir,
        quorum::{Quorum, QuorumReplica},
        reassign::{Reassignment, replication_factor_of},
    },
    caller::{Caller, Principal, Protocol},
    cluster::{BrokerEndpoint, ClusterInfo, KAFKA_LISTENER, LeaderHint, leader_of},
    core::{BrokerDeps, BrokerError, Core},
    error_code::ErrorCode,
    fairness::charge_work,
    gateway::{
        tunnel::{Acceptor, Channel, Traffic, Tunnels},
        view::{GatewayView, Placement},
    },
    groups::*,
    mqtt::*,
    operator::{Operator, api as operator_api},
    partition::{
        fetch::{FetchError, FetchPartition, Isolation},
        offsets::{FoundOffset, OffsetQuery},
        produce::{Acks, ProduceError, ProduceTicket, Produced, RECORD_ERRORS_MAX, Verified},
        source::FetchSubscription,
    },
    tier::{
        RestoreStatus, TierDown, TierStatus, TopicOutcome, open_store, restore_status,
        start_restore, tier_status,
    },
    topics::{
        CreatedTopic, MutationQuota, NewPartitionsRequest, NewTopicRequest, TopicError, TopicRef,
        configs::{AlterOp, ConfigEntry, ConfigResource, ConfigSource},
    },
    transactions::{
        DescribedTransaction, Producer, TRANSACTION_PARTITIONS_MAX, TRANSACTION_STATES,
        TransactionFilter, TransactionRef, Transactions,
    },
};
pub use mainstem_log::{AbortedTransaction, Chunk, Progress};
pub use mainstem_metadata::{FeatureLevel, Image, Topic};

/// Starts what a node does that only votes on metadata: it may lead the cluster, holds no partition and has no
/// clients.
///
/// # Errors
/// As [`Broker::start`].
pub async fn start_controller(
    deps: BrokerDeps,
    secrets: Option<LoginSecrets>,
) -> Result<(Arc<Core>, Option<Security>), BrokerError> {
    let core = Core::start(deps).await?;
    let security = Security::start(&core, secrets).await?;
    partition::maintenance::start(&core)?;
    metrics::start(&core, None)?;
    Ok((core, security))
}

/// One node's broker. Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    core: Arc<Core>,
    groups: Groups,
    transactions: Transactions,
    mqtt: Mqtt,
    security: Option<Security>,
    quotas: Quotas,
}

// === impl Broker ===

impl Broker {
    /// Opens every partition that the metadata names, rebuilds the coordinators by replay and
    /// starts the background work. `secrets` is `None` without security.
    pub async fn start(
        deps: BrokerDeps,
        secrets: Option<LoginSecrets>,
    ) -> Result<Self, BrokerError> {
        let core = Core::start(deps).await?;
        let security = Security::start(&core, secrets).await?;
        let quotas = Quotas::start(&core, security.as_ref().map(|on| on.audit().clone()));
        let groups = Groups::start(&core).await?;
        let transactions = Transactions::start(&core, groups.clone())?;
        let mqtt = Mqtt::start(&core, security.clone()).await?;
        partition::maintenance::start(&core)?;
        metrics::start(&core, Some(&groups))?;
        Ok(Self {
            core,
            groups,
            transactions,
            mqtt,
            security,
            quotas,
        })
    }

    /// Why the node is not ready to serve; empty when it is.
    pub fn readiness(&self) -> Vec<String> {
        self.core.readiness()
    }

    /// What does not work while the rest serves, for people: partitions that have failed, segments
    /// that are lost or damaged.
    pub fn degraded(&self) -> Vec<String> {
        self.core.degraded()
    }

    /// Ends the coordinators and the background work. The log and the metadata are closed by
    /// whoever started them, after this.
    pub async fn close(&self) {
        self.mqtt.close().await;
        self.transactions.close();
        self.groups.close().await;
        self.core.close().await;
    }

    /// What groups and MQTT stand on: what every node has, whatever its roles.
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The consumer groups that this node coordinates.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The transactions that this node coordinates.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The MQTT side.
    pub fn mqtt(&self) -> &Mqtt {
        &self.mqtt
    }

    /// Authentication and authorization; `None` while `mainstem.security.enable` is false.
    pub fn security(&self) -> Option<&Security> {
        self.security.as_ref()
    }

    /// What is allowed without security: all but reading or changing the stored users. Their topic
    /// outlives security, and other nodes of the cluster may have it on.
    pub fn allows_unsecured(&self, operation: Operation, resource: Resource<'_>) -> bool {
        resource != Resource::Topic(USERS_TOPIC)
            || !self
                .image()
                .topic(USERS_TOPIC)
                .is_some_and(|it| it.internal)
            || matches!(operation, Operation::Describe | Operation::DescribeConfigs)
    }

    /// Client quotas, which apply with or without security.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }
}
