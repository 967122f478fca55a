//! The failures of a restore from the tier store. Each text is shown to the operator.

use mainstem_admin_types::topic_text::TopicText;
use mainstem_metadata::ProposeError;
use mainstem_record::PartitionName;
use mainstem_tier::Overlap;

use super::planner::RouteConflict;
use crate::topics::TopicError;

const NOTHING_CHANGED: &str = "; nothing was changed";
const MAY_BE_REPEATED: &str = "; the restore may be repeated";

/// The reason why a running restore has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RestoreError {
    #[error("{0}{NOTHING_CHANGED}")]
    BeforeChanges(Box<Self>),
    #[error("{0}{MAY_BE_REPEATED}")]
    Unfinished(Box<Self>),
    #[error("topic {name}: {error}")]
    OfTopic { name: String, error: Box<Self> },

    #[error("the store failed: {0}")]
    Store(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Manifest(#[from] Overlap),
    #[error(transparent)]
    Metadata(#[from] ProposeError),
    #[error(transparent)]
    Route(#[from] RouteConflict),
    /// Topic administration has rejected a config, a partition count or a creation.
    #[error("{}", .0.message)]
    Rejected(#[from] TopicError),

    #[error("the node is stopping")]
    Stopping,
    #[error("the cluster has no broker")]
    NoBroker,
    #[error("partition {0} has no leader yet")]
    NoLeader(PartitionName),
    #[error("another cluster has continued partition {0} in the store: restore into a new cluster")]
    Replaced(PartitionName),
    #[error(
        "the store has nothing of this cluster's tiered topics: check mainstem.tier.url, or turn \
         their tiering off first if their store is lost"
    )]
    WrongStore,
    #[error(
        "the store belongs to a cluster that is still running, which would lose its tiered \
         records for good: stop that cluster, restore from a copy of the store, or pass --force"
    )]
    OwnerRunning,
    #[error("the store has no topic named {0}")]
    UnknownTopic(String),
    #[error("invalid topic name in the store: {0}")]
    InvalidName(String),
    #[error(
        "the cluster has other topics with these names: {}; delete them, or select topics with --topic",
        .0.join(", ")
    )]
    NamesTaken(Vec<String>),
    #[error(
        "these topics may use offsets that the old cluster has used, so its consumers would \
         skip records: {}; delete them and create them after the restore, or keep \
         them with --topic or with --force, which does not check that the old cluster has \
         stopped",
        .0.join(", ")
    )]
    EarlyTopics(Vec<String>),
    #[error(
        "route {filter} has taken MQTT topics from the selected topics, and their order would be lost; \
         add --topic {topic}, or restore without --topic"
    )]
    RouteLeftOut { filter: String, topic: String },
}

impl RestoreError {
    /// Returns the error's text with its topic names. A variant that is not listed stays unmarked.
    pub(super) fn text(&self) -> TopicText {
        match self {
            Self::BeforeChanges(error) => error.text().then(NOTHING_CHANGED),
            Self::Unfinished(error) => error.text().then(MAY_BE_REPEATED),
            Self::OfTopic { name, error } => TopicText::plain("topic ")
                .then_topic(name)
                .then(": ")
                .then(error.text()),
            Self::UnknownTopic(name) => TopicText::about(name, self),
            Self::Stopping | Self::NoBroker | Self::WrongStore | Self::OwnerRunning => {
                TopicText::plain(self)
            }
            _ => self.to_string().into(),
        }
    }

    /// Wraps the error of any request to the store.
    pub(super) fn store(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Store(Box::new(error))
    }

    /// Names the topic that this error concerns.
    pub(super) fn of_topic(self, name: &str) -> Self {
        Self::OfTopic {
            name: name.to_owned(),
            error: Box::new(self),
        }
    }
}
