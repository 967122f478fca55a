//! The requests and responses for tiered storage, and for restores from it.

use std::collections::BTreeSet;

use mainstem_record::Offset;
use serde::{Deserialize, Serialize};

use crate::topic_text::TopicText;

/// The status of one tiered partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierStatus {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: usize,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// The first offset on the brokers' disks.
    pub local_start: Offset,
    /// The offset after the last tiered record, or 0 if there is none.
    pub tier_end: Offset,
    /// The total size of the tiered segments.
    pub tier_bytes: u64,
    /// The total size of the sealed segments that are not tiered.
    pub pending_bytes: u64,
    /// The number of segments in the chain, including the active segment.
    pub segments: usize,
}

/// The body of `/tier/restore`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StartRestore {
    /// The topics to restore. Empty means all.
    #[serde(default)]
    pub topics: BTreeSet<String>,
    /// Whether the store is taken over without watching for an owner that still runs.
    #[serde(default)]
    pub force: bool,
    /// The offsets to skip behind each partition's records. With `None`, no offset is used twice.
    pub offset_gap: Option<u64>,
}

/// The state of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStatus {
    /// A random id that distinguishes this restore from others.
    pub id: String,
    /// The current step. `None` once the restore has ended.
    pub step: Option<String>,
    /// The number of partitions that have passed the current step.
    pub done: usize,
    /// The number of partitions that must pass the current step.
    pub total: usize,
    /// The topics that have been handled so far.
    pub topics: Vec<TopicOutcome>,
    /// Descriptions of everything that was skipped or changed.
    pub warnings: Vec<String>,
    /// The reason for the failure. `None` unless the restore has failed.
    pub error: Option<String>,
    /// The warnings and the error with their topic names.
    #[serde(skip)]
    pub marked_texts: Vec<TopicText>,
}

/// A topic of the store that the cluster has after the restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicOutcome {
    /// The topic's name.
    pub topic: String,
    /// Whether this restore has created the topic.
    pub restored: bool,
    /// The number of partitions.
    pub partitions: usize,
    /// The replication factor.
    pub replicas: i16,
    /// The total size of the topic's tiered segments.
    pub tier_bytes: u64,
}
