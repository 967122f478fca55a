//! The payload of the command that restores a topic from the object store or from a backup.

use std::collections::BTreeMap;

use mainstem_record::{BrokerId, LeaderEpoch, Offset, SegmentId, TimestampMs, TopicId};
use serde::{Deserialize, Serialize};

use super::NewSegment;
use crate::image::{ConfigLayers, TierRecord, TopicOrigin};

/// A topic whose history is in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredTopic {
    /// The id under which the store has the topic.
    pub id: TopicId,
    pub name: String,
    /// The creator of the original topic.
    pub origin: TopicOrigin,
    pub replication_factor: i16,
    /// The topic's configs, which must enable tiering if any partition has tiered history.
    pub configs: BTreeMap<String, String>,
    /// The partitions, by index.
    pub partitions: Vec<RestoredPartition>,
    /// First levels of MQTT topics that go to the overflow topic, unless they are decided already.
    pub overflow_levels: Vec<String>,
    /// The lowest producer id to assign after the restore. Restored records may carry lower ids.
    pub first_producer_id: i64,
    /// The origins of `configs`, if the source has recorded them. Used from feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layers: Option<ConfigLayers>,
    /// The offset at which later partitions begin, if an operator has chosen the gap. Otherwise they
    /// begin at this topic's highest base. Used from feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset_floor: Option<Offset>,
    /// Whether the topic is one of [`Image::sparkplug_metrics`](crate::Image::sparkplug_metrics).
    /// Used from feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sparkplug_metrics: bool,
}

/// A partition whose chain begins above its tiered history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredPartition {
    /// The active segment, which is empty.
    pub segment: NewSegment,
    /// The active segment's base offset, which is not below the tier end.
    pub base: Offset,
    /// The active segment's leader epoch, which is above every earlier epoch of the partition.
    pub epoch: LeaderEpoch,
    /// The first offset that may be read.
    pub log_start: Offset,
    /// The tiered history, without the hole before `base`. `None` for a partition from a backup.
    pub tier: Option<TierRecord>,
    /// The partition's segments in the backup, oldest first. Used from feature level 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sealed: Vec<RestoredSegment>,
    /// See [`RestorePoint::records_end`](crate::RestorePoint::records_end). Used from feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records_end: Option<Offset>,
    /// See [`RestorePoint::restored_ms`](crate::RestorePoint::restored_ms). Used from feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_ms: Option<i64>,
}

/// A sealed segment of which no broker has a copy yet. Its offsets may have gaps, as after compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredSegment {
    pub id: SegmentId,
    pub base: Offset,
    /// The offset after the last record.
    pub end: Offset,
    /// The leader epoch of the segment's batches.
    pub epoch: LeaderEpoch,
    /// The total size of the batches.
    pub bytes: u64,
    /// The highest timestamp of the batches.
    pub newest: TimestampMs,
    /// The digest of the batches.
    pub digest: [u8; 16],
    /// The broker that is to read the segment from the backup.
    pub by: BrokerId,
    /// The offset of the first record, if the restore has left out earlier records. Used from
    /// feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap_end: Option<Offset>,
}

impl RestoredTopic {
    pub(super) fn needs_level_9(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| layers.grows)
    }

    pub(super) fn needs_level_8(&self) -> bool {
        self.partitions
            .iter()
            .any(|partition| partition.restored_ms.is_some())
    }

    pub(super) fn needs_level_6(&self) -> bool {
        self.has_sparkplug_metrics
            || self
                .layers
                .as_ref()
                .is_some_and(|layers| !layers.reset.is_empty())
    }

    pub(super) fn needs_level_5(&self) -> bool {
        self.layers.is_some()
            || self.origin == TopicOrigin::DeadLetters
            || self.offset_floor.is_some()
            || self
                .partitions
                .iter()
                .any(|partition| partition.records_end.is_some())
    }
}
