//! Internal, compacted topics, and the runtime of the coordinators that store state in these
//! topics.
//!
//! The leader of a partition is the coordinator of the partition's keys. The coordinator appends
//! all state that must survive a restart, and rebuilds that state by replay.
//!
//! ```text
//!   runtime.rs   loads and unloads state with the leadership; the durable append
//!   standby.rs   keeps followers close to the log end, for a quick takeover
//!   terms.rs     which partitions are coordinated here, and since when
//!   timers.rs    a heap of deadlines, served by one task
//!   log.rs       the seam to log, metadata and clock
//!   topic.rs     an internal topic: creation and appends
//!   replay.rs    reading it
//!   wire.rs      Kafka's primitive types, for records in Kafka's formats
//! ```
//!
//! Consumer groups and transactions use the runtime. Every node applies MQTT sessions, retained
//! messages and users, so these three use only the topic.

mod absence;
mod log;
mod replay;
mod runtime;
mod standby;
mod terms;
mod timers;
mod topic;
pub mod wire;

pub use self::{
    log::{Batch, Enqueued, StateLog},
    replay::{BatchKind, NotReplayed, Position, ReplayRecord},
    runtime::{Coordinated, Runtime, follow_leadership, load_all},
    terms::Term,
    timers::Timers,
    topic::{InternalTopic, KeyValue, code_of},
};
