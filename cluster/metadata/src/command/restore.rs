//! What commands say of a restore from the object store or from a backup.

use std::collections::BTreeMap;

use mainstem_record::{BrokerId, LeaderEpoch, Offset, SegmentId, TimestampMs, TopicId};
use serde::{Deserialize, Serialize};

use super::NewSegment;
use crate::image::{TierRecord, TopicOrigin};

/// A topic whose history is in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredTopic {
    /// The id under which the store has it.
    pub id: TopicId,
    /// Its name.
    pub name: String,
    /// Who created it at first.
    pub origin: TopicOrigin,
    /// Replicas of each segment.
    pub replication_factor: i16,
    /// Its configs, which must enable tiering if the store has any of its partitions.
    pub configs: BTreeMap<String, String>,
    /// Its partitions, by index.
    pub partitions: Vec<RestoredPartition>,
    /// First levels of MQTT topics that go to the overflow topic, unless they are decided already.
    pub overflow_levels: Vec<String>,
    /// No lower producer id is assigned from here on: records in the store may have it.
    pub first_producer_id: i64,
}

/// A partition whose chain begins above its tiered history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredPartition {
    /// Its active segment, which is empty.
    pub segment: NewSegment,
    /// That segment's base offset, above the tier end.
    pub base: Offset,
    /// Its leader epoch, above all that the partition has had.
    pub epoch: LeaderEpoch,
    /// The first offset that may be read.
    pub log_start: Offset,
    /// What the store has, without the hole before `base`; `None` for a partition of a backup.
    pub tier: Option<TierRecord>,
    /// The segments that a backup has of it, oldest first. From feature level 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sealed: Vec<RestoredSegment>,
}

/// A sealed segment of which no broker has a copy yet. Its offsets may have gaps, as after compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredSegment {
    /// Its identity.
    pub id: SegmentId,
    /// Its base offset.
    pub base: Offset,
    /// The offset after its last record.
    pub end: Offset,
    /// The leader epoch of its batches.
    pub epoch: LeaderEpoch,
    /// The size of its batches.
    pub bytes: u64,
    /// Their highest timestamp.
    pub newest: TimestampMs,
    /// Their digest.
    pub digest: [u8; 16],
    /// The broker that is to read it from the backup.
    pub by: BrokerId,
    /// The offset of its first record, if the restore has left out records before that. From feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap_end: Option<Offset>,
}
