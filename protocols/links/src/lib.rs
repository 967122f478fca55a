//! Links: store-and-forward to another MQTT broker, or to a Kafka cluster.
//!
//! A link's buffer is the log, and a link's state is a position in each partition. The definition
//! is in the metadata. The leader of the `__mqtt_sessions` partition that holds a link's checkpoint
//! runs that link.
//!
//! ```text
//!   admin.rs       an operator's changes and questions      spec.rs    the options and their checks
//!   supervisor.rs  which links run at this node             remote.rs  TCP, TLS and secrets
//!   running.rs     one link: attempts and checkpoints       condition.rs  its state for operators
//!   ownership.rs   whether this node may still act for it   loops.rs   what keeps links from copying in a circle
//!   client.rs      the same clients, for `mainstem demo` and `mainstem bench`
//!   memory.rs      each link's part of the node's memory  violation.rs  positions that must not be stored
//!   rewind.rs      sending records again                    scan.rs    reads that move no position
//!   times/         the true age of a record, despite power cuts
//!   restores.rs    the rewind after a remote's restore
//!
//!   log ─► feeds.rs, decode.rs ─► outbox/  ──► mqtt/ or kafka/ ─► remote
//!                                  ▲ ▲ ▲ acknowledgements ◄────────────┘
//!           refill.rs ─────────────┘ └─► set_aside/
//! ```
//!
//! Invariants:
//! - I-LINK-1: a position passes only records that the remote has acknowledged, that are set aside durably
//!   as copies or in a remainder, or that are skipped and counted (`outbox/`).
//! - I-LINK-2: each connection sends from the first unacknowledged record on, in the order of each partition.
//! - I-LINK-3: an inbound message is acknowledged only when it is durable here, in its topic or set aside,
//!   or when it is skipped and counted (`mqtt/inbound.rs`).
//! - I-LINK-4: a record that a link has stored never leaves by the same link (`decode.rs`).
//! - I-LINK-5: no record of a former owner is stored after a record of a later owner
//!   (`ownership.rs`).
//! - I-LINK-6: a message is confirmed only after all earlier ones of its MQTT topic, so the remote's last
//!   message of a topic is the newest (`mqtt/window/`, `set_aside/`). Only an unfit message is passed
//!   by later ones, and its retry is marked as resent unless it is still the retained value.
//! - I-LINK-7: a record below a position that a rewind has left is sent without RETAIN, and marked as resent
//!   (`rewind.rs`, `decode.rs`). After a restore, a deletion that still holds is exempt (`restores.rs`).

mod admin;
mod checkpoint;
pub mod client;
mod condition;
mod decode;
mod failure;
mod feeds;
mod kafka;
mod loops;
mod memory;
mod metrics;
mod mqtt;
mod outbox;
mod ownership;
mod pace;
pub mod planted;
mod refill;
mod remote;
mod restores;
mod rewind;
mod running;
mod scan;
mod selection;
mod set_aside;
mod spec;
mod supervisor;
mod times;
mod violation;

use std::sync::Arc;

use mainstem_admin_types::topic_text::TopicText;
pub use mainstem_metadata::links::LinkSpec;

pub use crate::{
    admin::{AddOptions, Links},
    kafka::fuzz as fuzz_kafka,
    loops::check_loops,
    mqtt::fuzz as fuzz_mqtt,
    spec::validate,
};

/// Describes the fault of this node's scheduled backups, if there is one. An MQTT link reports it to
/// the remote.
pub type BackupFault = Arc<dyn Fn() -> Option<TopicText> + Send + Sync>;
