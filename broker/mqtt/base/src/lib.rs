//! The vocabulary that the parts of the MQTT engine share.
//!
//! Routes, retained messages and delayed messages are separate crates below sessions and delivery.
//! All these crates reject a publish with the same errors, count drops under the same reasons, and
//! read the log as MQTT messages. This crate holds the shared definitions, so that no part depends
//! on the engine. The crate runs no task.

pub mod drops;
pub mod emqx;
pub mod limits;
mod log;
pub mod scan;
mod types;

pub use self::{
    log::{advanced, is_guarded_certificate, is_readable, is_reserved_for_presence, partitions_of},
    types::{Publish, PublishError, Rejection, SubscribeFilter, append_error},
};

/// The start of the client id under which a link publishes.
pub const LINK_CLIENT_PREFIX: &str = "$link/";
