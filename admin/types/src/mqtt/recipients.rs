//! The response that says where an operator's publish goes.

use serde::{Deserialize, Serialize};

use super::Published;
use crate::common::Unreachable;

/// The response to an operator's publish, with the sessions that will get the message.
#[derive(Debug, Serialize, Deserialize)]
pub struct PublishReport {
    #[serde(flatten)]
    pub published: Published,
    /// `None` unless the caller has asked for the count and has Describe on Cluster.
    pub recipients: Option<Recipients>,
}

/// The MQTT sessions that will get a message, counted just before the publish. A shared
/// subscription counts as one session, which is online if any member is.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Recipients {
    pub online: u64,
    pub offline: u64,
    /// False if the count ran out of time or lacks a node, so that the numbers are lower bounds.
    pub complete: bool,
    /// The likely reasons why sessions will not get the message, as clauses for an operator.
    pub reasons: Vec<String>,
    pub unreachable: Vec<Unreachable>,
}
