//! The cluster's metadata: a Raft log of commands, the state machine that applies the commands, and
//! the immutable image that requests read.
//!
//! ```text
//!  propose(Command) ──> MetadataLog (Raft) ──> Store (log, vote, snapshot)
//!                            │ committed
//!                            v
//!                     apply(image, command) ──> new Image, swapped atomically ──> changes()
//! ```
//!
//! [`image`], [`command`] and [`apply`](mod@apply) use no I/O, clock or randomness. Every
//! precondition is checked when a command is applied, not when it is proposed, so any number of
//! proposers may race. [`Metadata`] is the service around these modules. Only `raft` names openraft
//! and only `store` names RocksDB, so both can be replaced behind a trait.
//!
//! This crate does not hold the log of records, and does not track broker liveness (only the
//! transitions are committed). Configs and topic names are validated only as far as needed to keep
//! the image bounded and legal.

pub mod apply;
mod chain;
mod cluster;
pub mod command;
mod epoch_floors;
pub mod error;
mod feature_level;
mod gateways;
pub mod identity;
pub mod image;
pub mod incarnation;
pub mod invariants;
pub mod links;
mod log;
pub mod mqtt_routes;
mod quorum;
mod raft;
mod recovery;
pub mod rules;
pub mod schemas;
pub mod security;
mod service;
mod snapshot;
mod store;
pub mod transport;

pub use apply::{GROUP_CONFIGS_MAX, GROUP_NAME_BYTES_MAX, MIN_INSYNC_CONFIG, apply};
pub use chain::{Chain, ChainIter};
pub use cluster::{ClusterOptions, GatewayOptions};
pub use command::{
    AlterIsr, Answer, Applied, ApplyError, AssignmentAction, AssignmentChange, BeginSeal, Command,
    CommitSeal, CommitTier, EvictReplica, NewGateway, NewSegment, NextSegment, Observed, Opened,
    RemoveCopy, ReplacementSegment, Reservation, RestoredPartition, RestoredSegment, RestoredTopic,
    SealAndOpen, SealAndOpenSingle, SealReason, SegmentCopy, SurplusCopy, TierChange,
};
pub use epoch_floors::EpochFloors;
pub use error::{IdentityDamage, MetadataError, ProposeError, StoreError, Unavailability};
pub use feature_level::FeatureLevel;
pub use identity::Identity;
pub use image::{
    Assignment, Broker, BrokerAttributes, CLOCK_STEPS_MAX, ClockRecord, Compaction, Complete,
    ConfigLayers, DiskFault, DiskState, Downtime, Endpoint, EpochEnd, Gaps, Holdings, Hole, Image,
    InnerGaps, ManifestRef, NO_END, PRESENCE_TOPIC, PartitionRecord, RestorePoint, RestoreState,
    Roles, Route, RouteTarget, SegmentFlush, SegmentRecord, SegmentState, Sideline, TIER_HOLES_MAX,
    ThinnedRange, TierRecord, TierState, Topic, TopicOrigin,
};
pub use incarnation::{Claim, INCARNATION_FILE, IncarnationFile};
pub use quorum::{Leadership, QuorumContact, QuorumMember, QuorumStatus};
pub use recovery::{Loss, Recovery, RecoveryPlan};
pub use rules::Rule;
pub use service::{Metadata, MetadataHealth, MetadataOptions, STORE_DIR, StoreKind};
pub use store::MemoryDisk;
