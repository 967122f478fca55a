//! The errors that keep a node from starting.

use std::{io, path::PathBuf};

use mainstem_metadata::ProposeError;
use mainstem_record::PartitionIndex;
use mainstem_replication::ReplicationError;
use mainstem_tier::StoreError;

use crate::ErrorCode;

/// An error that keeps a broker from starting.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The metadata service has rejected a command, or is unavailable.
    #[error("metadata: {0}")]
    Metadata(#[from] ProposeError),
    /// Replication failed to start.
    #[error(transparent)]
    Replication(#[from] ReplicationError),
    /// An internal topic could not be replayed.
    #[error("failed to replay internal topic partition {topic}-{partition}: {reason}")]
    Replay {
        topic: String,
        partition: PartitionIndex,
        reason: String,
    },
    /// Segments of an internal topic are on other nodes, and none of those nodes answers.
    #[error(
        "failed to replay internal topic partition {topic}-{partition}: \
         no complete replica is reachable"
    )]
    NotHeld {
        topic: String,
        partition: PartitionIndex,
    },
    /// A partition that the coordinators need is unavailable.
    #[error("internal topic {topic} is unavailable: {code}")]
    Internal { topic: String, code: ErrorCode },
    /// Presence is enabled, but another topic has the name of the presence topic.
    #[error(
        "a topic mqtt.presence exists that the broker has not created; delete it before you set \
         mqtt.presence.enable"
    )]
    PresenceTopicTaken,
    /// Security cannot be set up.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The client of the object store cannot be created.
    #[error("failed to set up tiered storage: {0}")]
    Tier(StoreError),
    /// A metric could not be registered.
    #[error("failed to register metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// An error in the security setup that keeps a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// A file or URL that a configuration key names cannot be used.
    #[error("{key}: {location}: {reason}")]
    Unusable {
        key: &'static str,
        /// The key's value.
        location: String,
        /// A description of the fault. The text never quotes the content of the file or URL.
        reason: String,
    },
    /// The audit file cannot be opened.
    #[error("mainstem.audit.file: {}: {source}", path.display())]
    AuditFile { path: PathBuf, source: io::Error },
    /// The cluster has run with security, and `mainstem.security.enable` is unset. Omitting the key
    /// must not open a secured cluster.
    #[error(
        "this cluster has run with security: set mainstem.security.enable=true, or false to \
         switch it off"
    )]
    NotStated,
    /// The metadata could not record that security is enabled.
    #[error("failed to enable security: {0}")]
    Enable(ProposeError),
}

impl BrokerError {
    /// Whether the error may disappear without intervention.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::NotHeld { .. })
    }
}
