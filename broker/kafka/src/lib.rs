//! The broker without its MQTT side, which is all that the Kafka protocol calls.
//!
//! The facade `mainstem-broker` depends on the MQTT engine. A protocol that depended on the facade
//! would wait for that engine in every build, and be recompiled after each change to the engine. So
//! [`KafkaBroker`] holds the layers that Kafka's requests need, and the facade hands it out.
//!
//! A method that takes a [`Caller`] checks the caller's [`Rights`], and reports a denial with
//! Kafka's error code.

mod calls;
mod permitted;

use std::sync::Arc;

pub use mainstem_broker_core::gateway::tunnel::Tunnels;
use mainstem_broker_core::{
    Acceptor, BrokerError, Core, GatewayFence, LeaderHint, LogDir, Placement,
};
pub use mainstem_broker_core::{
    Acks, AlterOp, BrokerEndpoint, Caller, Channel, ClusterInfo, ConfigEntry, ConfigResource,
    CreatedTopic, Election, ErrorCode, FetchError, FetchPartition, FetchSubscription, FoundOffset,
    GatewayView, Isolation, LoginRights, MutationQuota, NewPartitionsRequest, NewTopicRequest,
    OffsetQuery, Origin, Principal, ProduceError, ProduceTicket, Produced, Producer, Protocol,
    Quorum, QuorumReplica, RECORD_ERRORS_MAX, Reassignment, TopicError, TopicRef, Traffic,
    TransactionRef, Verified, internal_topics, leader_of, replicas_of, replication_factor_of,
    rights::{Checked, NamesTopic, Permit, Rights, op},
};
pub use mainstem_broker_groups::{
    Acknowledgement, ShareCall, ShareConnection, ShareLimits, ShareOffset, ShareOutcome,
    ShareRequest, ShareResponse, ShareSession,
};
pub use mainstem_broker_groups::{
    CommitPartition, CommitRequest, CommitTopic, CommitTopicAnswer, ConsumerHeartbeat,
    ConsumerHeartbeatAnswer, DeleteOffsetsTopic, DescribedConsumer, DescribedTransaction,
    GroupError, JoinAnswer, JoinRequest, LeaveMember, OffsetTopic, ResolvedRegex, ShareHeartbeat,
    SyncAnswer, SyncRequest, TRANSACTION_STATES, TopicAssignment, TransactionFilter, Transactions,
};
use mainstem_broker_groups::{Groups, Shares};
pub use mainstem_broker_security as security;
use mainstem_broker_security::{LoginSecrets, Operation, Quotas, Resource, Security};
pub use mainstem_env::charge_work;
pub use mainstem_log::{AbortedTransaction, Chunk, Progress};
pub use mainstem_metadata::{FeatureLevel, Image, NO_END, Topic};

/// The parts of one node's broker that serve Kafka's requests. Cheap to clone.
#[derive(Clone)]
pub struct KafkaBroker {
    core: Arc<Core>,
    groups: Groups,
    transactions: Transactions,
    shares: Shares,
    security: Option<Security>,
    quotas: Quotas,
    /// Keeps the batches that gateways relay in order.
    gateway_fence: Arc<GatewayFence>,
}

// === impl KafkaBroker ===

impl KafkaBroker {
    /// Starts security, quotas and the coordinators on `core`. `secrets` is `None` without security.
    ///
    /// # Errors
    /// Security or a coordinator cannot load its internal topic or register its metrics.
    pub async fn start(
        core: Arc<Core>,
        secrets: Option<LoginSecrets>,
    ) -> Result<Self, BrokerError> {
        let security = Security::start(&core, secrets).await?;
        let quotas = Quotas::start(&core, security.as_ref().map(|on| on.audit().clone()));
        let shares = Shares::start(&core)?;
        let groups = Groups::start(&core).await?;
        groups.use_share_states(shares.states().clone());
        let transactions = Transactions::start(&core, groups.clone())?;
        Ok(Self {
            core,
            groups,
            transactions,
            shares,
            security,
            quotas,
            gateway_fence: Arc::default(),
        })
    }

    /// Closes the coordinators. The owner of the [`Core`] closes the core afterwards.
    pub async fn close(&self) {
        self.transactions.close();
        self.groups.close().await;
    }

    /// The services that every node has, whatever its roles. The Kafka server does not use them
    /// directly.
    #[inline]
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

    /// The share sessions of this node, and the access to the state of share groups.
    pub fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Authentication and authorization; `None` while `mainstem.security.enable` is false.
    pub fn security(&self) -> Option<&Security> {
        self.security.as_ref()
    }

    /// Client quotas, which apply with or without security.
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }
}
