//! The lowest layer of the broker: [`Core`], which every node has, whatever its roles.
//!
//! This crate holds topics and topic configs, produce, fetch and offsets, the access to partitions
//! of other nodes, tiered storage, and the runtime of coordinators. The crate knows no group,
//! session or user.
//!
//! [`Core`] creates the parts below, and exposes them as fields. Each part owns its state, and
//! holds only the parts that its arrow names, and `LocalNode`:
//!
//! ```text
//! FetchPath     -> Gateway, Routing, Tiering, Partitions    fetches and offset look-ups
//! Gateway       -> Routing, Partitions                      placements, tails and tunnels
//! Routing       -> Tiering, Partitions                      appends and reads at any node
//! Maintenance   -> Tiering, Partitions                      retention and compaction
//! Tiering       -> Partitions                               the object store
//! ProducePath   -> Partitions, SchemaCache                  produces and producer ids
//! TopicAdmin    -> ConfigAdmin, ClusterAdmin, Partitions    creation, growth and deletion
//! ConfigAdmin   -> Partitions                               configs
//! Partitions                                                local replicas and topic configs
//! SchemaCache                                               compiled schemas of topics
//! ClusterAdmin                                              drains, elections, reassignments
//! Authorization                                             the checks of rights
//! LocalNode                                                 environment, metadata, log and tasks
//! ```
//!
//! A task holds the part that it works for, and ends when the node stops. A service that the
//! transport or replication owns refers to its part by `Weak`, so a stopped node is freed. The
//! coordinators, queries, the gateway fence and the restore of a tier stand above [`Core`].
//!
//! Compaction and retention send queries to tasks that the higher crates start, with
//! [`partition::maintenance::Maintenance::hold_compaction_for`],
//! [`partition::Partitions::hold_deletion_for`] and [`tier::upload::Uploads::set_local_reader`].
//!
//! Two hooks lead to higher crates: [`rights::set_authorizer`] and
//! [`routing::Routing::serve_appends`]. The authorizer and the appender are themselves built on
//! [`Core`], so no constructor can take them, and the parts store them after the start. Pass any
//! new dependency to a constructor instead.
//!
//! `mainstem_replication` decides which partitions this node leads, and how segments are sealed. A
//! deletion or a compaction is first a metadata command, and then a call into the log.
//!
//! Protocols use `mainstem_broker`. The public modules here are for the broker's other crates.

mod caller;
pub mod calls;
pub mod cluster;
pub mod codec;
pub mod coordinator;
pub mod core;
mod error_code;
mod fairness;
mod freshness;
pub mod gateway;
pub mod gauges;
pub mod internal_topics;
mod login_rights;
mod node;
pub mod partition;
mod pauses;
pub mod query;
pub mod rights;
pub mod routing;
pub mod schemas;
pub mod share;
#[cfg(any(test, debug_assertions))]
pub mod testing;
pub mod tier;
pub mod topics;
pub mod traffic;
pub mod transaction;
pub mod violations;

pub use crate::{
    caller::{Caller, Principal, Protocol},
    cluster::{
        brokers::{BrokerEndpoint, ClusterInfo, KAFKA_LISTENER, LeaderHint, leader_of},
        decommission::{DrainState, DrainStatus},
        election::{Election, replicas_of},
        log_dir::LogDir,
        quorum::{Quorum, QuorumReplica},
        reassign::{Reassignment, replication_factor_of},
    },
    core::{BrokerDeps, BrokerError, Core, SecurityError},
    error_code::ErrorCode,
    gateway::{
        fence::GatewayFence,
        tunnel::{Acceptor, Channel, Origin, Traffic},
        view::{GatewayView, Placement},
    },
    login_rights::{LoginRights, LoginRule},
    partition::{
        fetch::{FetchError, FetchPartition, Isolation},
        offsets::{FoundOffset, OffsetQuery},
        produce::{
            Acks, Framing, ProduceError, ProduceTicket, Produced, RECORD_ERRORS_MAX, Verified,
        },
        source::FetchSubscription,
    },
    tier::{
        RestoreStatus, TierDown, TierStatus, TopicOutcome, open_store, restore_status, tier_status,
    },
    topics::{
        CreatedTopic, MutationQuota, NewPartitionsRequest, NewTopicRequest, TopicError, TopicRef,
        configs::{AlterOp, ConfigEntry, ConfigResource, ConfigSource},
        text::TopicText,
    },
    transaction::{Producer, TransactionRef},
};
