//! The failures of backups and of their restores. Each text is shown to the operator, either in a
//! job's status or as the message of a [`TopicError`].

use std::path::PathBuf;

use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker_core::{Core, ErrorCode, TopicError, tier::RouteConflict};
use mainstem_log::PartitionError;
use mainstem_metadata::{ApplyError, ProposeError};
use mainstem_record::{BrokerId, PartitionId, PartitionName};
use mainstem_tier::{ObjectError, Overlap, StoreError};
use uuid::Uuid;

use super::{ArchiveError, take::TOPIC_PACKS_MAX};

/// The reason why a backup or a restore has failed, or could not start.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Manifest(#[from] Overlap),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Metadata(#[from] ProposeError),
    #[error(transparent)]
    Route(#[from] RouteConflict),
    /// Another part of the broker has rejected a request that the backup or restore made. The error
    /// keeps its own code.
    #[error("{}", .0.message)]
    Rejected(#[from] TopicError),
    #[error("partition {partition} is unavailable; try again later: {cause}")]
    Unavailable {
        partition: PartitionName,
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The backup cannot read a partition of an internal topic because the partition is corrupt, so
    /// a retry would not help.
    #[error(
        "partition {0} is corrupt, and `mainstem cluster health` names the file; put a sound copy of \
         that file back, or restore a backup into a new cluster"
    )]
    Corrupt(PartitionName),

    // Starting and stopping a job.
    #[error("only a super user may back up or restore a cluster")]
    NotSuperUser,
    #[error("this node is a gateway; ask a broker")]
    Gateway,
    /// The store's URL or configuration is invalid. The text comes from [`super::Archive::open`].
    #[error("{0}")]
    StoreConfig(String),
    #[error("a backup or restore is already running at this node")]
    JobRunning,
    #[error("the node is stopping")]
    Stopping,

    // Taking a backup.
    #[error("a restore is in progress, so a backup would be incomplete; finish the restore first")]
    Restoring,
    #[error("there is no topic {0}")]
    UnknownTopic(String),
    #[error(
        "{} is in a private or in-memory temporary directory (systemd's PrivateTmp), where a backup \
         would be lost when the node's service or machine stops; back up to another directory",
        .0.display()
    )]
    PrivateTmp(PathBuf),
    #[error("no such partition or offset")]
    UnknownPage,
    #[error(
        "found no point at which every transaction is whole; a commit is waiting for a partition, or \
         commits never pause while they span over 256 partitions"
    )]
    NoCut,
    #[error(
        "partition {0} has acknowledged retained messages that cannot be stored in __mqtt_retained, \
         so a backup would lack them; free disk space if `mainstem cluster health` reports a full \
         disk, and try again"
    )]
    RetainedNotStored(PartitionName),
    #[error("compaction has kept overtaking the backup; raise mainstem.backup.bytes.per.second")]
    Overtaken,
    #[error("topic {0} needs more than {TOPIC_PACKS_MAX} packs; leave it out with --topics")]
    TooManyPacks(String),
    #[error("node {0} is writing a backup to this store; try again when it has ended")]
    Locked(BrokerId),
    #[error("failed to find this backup's lock: {0}")]
    LockLost(StoreError),
    #[error("the store does not list the new backup")]
    NotListed,
    #[error(
        "another machine with this cluster's id writes the backups in this store, or this cluster was \
         put back from a snapshot; give a clone a store of its own, or make this cluster the writer \
         with `mainstem backup --to URL --take-over`"
    )]
    ForeignWriter,

    // Choosing and verifying the backup to restore.
    #[error("the store has no such backup")]
    UnknownBackup,
    #[error("{0}; choose a backup with --backup; `mainstem backup list` shows them")]
    Ambiguous(#[from] Ambiguity),
    #[error("{error}; nothing was restored{advice}")]
    Unverified {
        error: ArchiveError,
        advice: &'static str,
    },
    #[error("the backup has no topic {0}")]
    TopicNotInBackup(String),

    // Checking the cluster that is restored into.
    #[error("this cluster is in use: {0}; restore into a new, empty cluster")]
    InUse(#[from] ClusterUse),
    #[error("nothing is left to resume of this backup: it has been restored")]
    AlreadyRestored,
    #[error(transparent)]
    FeatureLevel(ApplyError),
    #[error("the backup has users and ACLs; start this cluster with mainstem.security.enable")]
    NeedsSecurity,
    #[error(
        "topic {0} is tiered; run `mainstem tier restore` first, or give its history up with --without-tier"
    )]
    NeedsTierRestore(String),
    #[error(
        "partition {0} has new records at offsets that the backup's consumers and sessions would skip, \
         because `mainstem tier restore` had a small --offset-gap; restore both into a new cluster, \
         and keep producers away until then"
    )]
    RecordsInGap(PartitionName),

    // Restoring and resuming.
    #[error("topic {name}: {}", .error.message)]
    TopicNotCreated { name: String, error: TopicError },
    #[error("invalid records")]
    InvalidRecords,
    #[error("partition {partition}: {error}")]
    NotImported {
        partition: PartitionName,
        error: PartitionError,
    },
    #[error("partition {0}: the metadata has not recorded a segment")]
    NotRecorded(PartitionName),
    #[error("{0}; repeat the restore with --resume")]
    Interrupted(Box<Self>),
    #[error(
        "another restore is in progress; wait for it, or if it has stopped, repeat it \
         with the same backup and --resume"
    )]
    OtherRestore,
    #[error("the restore in progress is of another backup; resume it with that one")]
    OtherBackup,
    #[error(
        "the interrupted restore has other records of partition {0}; resume it with the same \
         --skip-topics and --skip-damaged, or restore into a new, empty cluster"
    )]
    OtherRecords(PartitionName),
    #[error("another node has begun this restore, and must resume it")]
    OtherNode,
    #[error("another operator has taken this restore over")]
    TakenOver,
}

/// The reason why a restore cannot choose the newest backup by itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ambiguity {
    #[error(transparent)]
    Unreadable(ArchiveError),
    #[error("the store has backups of several clusters")]
    SeveralClusters,
    #[error("the newest backup holds only some topics")]
    SomeTopics,
    #[error(
        "the newest backup, {newest}, lacks corrupt records, and the newest complete one is {complete}"
    )]
    Incomplete { newest: Uuid, complete: Uuid },
}

/// The evidence that a cluster is not empty, and so cannot be restored into.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClusterUse {
    #[error("it has been restored")]
    Restored,
    #[error("the backup was taken of it")]
    SameCluster,
    #[error("it has the topic {0}")]
    Topic(String),
    #[error("it has another topic {0}")]
    NameTaken(String),
    #[error("it has group offsets or MQTT sessions")]
    OffsetsOrSessions,
    #[error("it has had share groups")]
    ShareGroups,
}

impl BackupError {
    /// Returns the error's text with its topic names. A variant that is not listed stays unmarked.
    pub(super) fn text(&self) -> TopicText {
        match self {
            Self::UnknownTopic(name)
            | Self::TooManyPacks(name)
            | Self::TopicNotInBackup(name)
            | Self::NeedsTierRestore(name)
            | Self::InUse(ClusterUse::Topic(name) | ClusterUse::NameTaken(name)) => {
                TopicText::about(name, self)
            }
            Self::JobRunning
            | Self::Stopping
            | Self::Restoring
            | Self::PrivateTmp(_)
            | Self::NoCut
            | Self::Overtaken
            | Self::Locked(_)
            | Self::NotListed
            | Self::ForeignWriter
            | Self::UnknownBackup
            | Self::AlreadyRestored
            | Self::NeedsSecurity
            | Self::OtherRestore
            | Self::OtherBackup
            | Self::OtherNode
            | Self::TakenOver => TopicText::plain(self),
            _ => self.to_string().into(),
        }
    }
}

/// Builds the error for a partition that cannot be read or written at present.
pub(super) fn unavailable(
    core: &Core,
    id: PartitionId,
    cause: impl std::error::Error + Send + Sync + 'static,
) -> BackupError {
    BackupError::Unavailable {
        partition: core.node.partition_name(id),
        cause: Box::new(cause),
    }
}

impl From<BackupError> for TopicError {
    fn from(error: BackupError) -> Self {
        let code = match error {
            BackupError::Rejected(error) => return error,
            BackupError::Metadata(error) => return error.into(),
            BackupError::Unavailable { .. } => ErrorCode::LeaderNotAvailable,
            BackupError::Corrupt(_) | BackupError::RetainedNotStored(_) => {
                ErrorCode::KafkaStorageError
            }
            BackupError::NotSuperUser => ErrorCode::ClusterAuthorizationFailed,
            BackupError::JobRunning => ErrorCode::DuplicateResource,
            _ => ErrorCode::InvalidRequest,
        };
        Self::new(code, error.to_string())
    }
}
