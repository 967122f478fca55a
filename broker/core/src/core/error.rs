//! Why a node does not start.

use std::{io, path::PathBuf};

use mainstem_metadata::ProposeError;
use mainstem_record::PartitionIndex;
use mainstem_replication::ReplicationError;
use mainstem_tier::StoreError;

use crate::ErrorCode;

/// Why a broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The metadata service refused or is not available.
    #[error("metadata: {0}")]
    Metadata(#[from] ProposeError),
    /// Replication does not start.
    #[error(transparent)]
    Replication(#[from] ReplicationError),
    /// An internal topic could not be read back.
    #[error("failed to replay internal topic partition {topic}-{partition}: {reason}")]
    Replay {
        /// The topic's name.
        topic: String,
        /// The partition.
        partition: PartitionIndex,
        /// What went wrong, for people.
        reason: String,
    },
    /// Segments of an internal topic are on other nodes, and none of these answers.
    #[error(
        "failed to replay internal topic partition {topic}-{partition}: \
         no complete replica is reachable"
    )]
    NotHeld {
        /// The topic's name.
        topic: String,
        /// The partition.
        partition: PartitionIndex,
    },
    /// A partition that the coordinators need refuses to work.
    #[error("internal topic {topic} is unavailable: {code}")]
    Internal {
        /// The topic's name.
        topic: String,
        /// Why.
        code: ErrorCode,
    },
    /// Presence is to be on, and its topic's name is in use.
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

/// Why security keeps a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// A file or URL that a key names cannot be used.
    #[error("{key}: {location}: {reason}")]
    Unusable {
        /// The configuration key.
        key: &'static str,
        /// Its value.
        location: String,
        /// What is wrong, without any of the content.
        reason: String,
    },
    /// The audit file cannot be opened.
    #[error("mainstem.audit.file: {}: {source}", path.display())]
    AuditFile {
        /// The file.
        path: PathBuf,
        /// What the operating system says.
        source: io::Error,
    },
    /// Leaving the key out must not open a secured cluster.
    #[error(
        "this cluster has run with security: set mainstem.security.enable=true, or false to \
         switch it off"
    )]
    NotStated,
    /// It cannot be recorded that security is on.
    #[error("failed to enable security: {0}")]
    Enable(ProposeError),
}

impl BrokerError {
    /// Whether it may go by itself.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::NotHeld { .. })
    }
}
