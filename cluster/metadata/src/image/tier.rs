//! The metadata of tiered storage, whose size does not depend on the amount of tiered data.
//!
//! ```text
//! log start            local start        tier end          log end
//!     │ only in the store   │ in both         │ only on brokers │
//!     ├──────────────── the manifest ─────────┤
//!                           ├───────────── the chain ───────────┤
//! ```
//!
//! The log start may pass both the local start and the tier end.

use std::ops::Range;

use imbl::{OrdMap, OrdSet};
use mainstem_record::{LeaderEpoch, Offset, TimestampMs, TopicId};
use serde::{Deserialize, Serialize};

use super::{PartitionRecord, SegmentRecord, Topic};
use crate::rules::Rule;

/// The maximum number of holes in a [`TierRecord`]. A consumer inside an older hole is not notified
/// of the truncation, and continues at the next record.
pub const TIER_HOLES_MAX: usize = 16;

/// The cluster-wide state of the object store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierState {
    /// True once `store.json` was written. From then on, a store without that object does not
    /// belong to this cluster.
    pub store_marked: bool,
    /// Deleted topics that may still have objects.
    pub deleted_topics: OrdSet<TopicId>,
    /// The lowest producer id that may be assigned. Restored records may have lower ids, so brokers
    /// discard their blocks below this id.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub first_producer_id: i64,
}

/// A partition's data in the object store: every record from the log start to `end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierRecord {
    /// The number of the last commit, counted from 1. Turning tiering off takes a number too.
    pub seq: u64,
    /// The current manifest; `None` from when tiering is turned off until the next commit.
    pub manifest: Option<ManifestRef>,
    /// The offset after the last tiered segment, or 0 if there is none.
    pub end: Offset,
    /// The total size of the segments that the manifest lists.
    pub bytes: u64,
    /// An upper bound on the timestamps of tiered records, or [`TimestampMs::NONE`] if no record
    /// has one.
    pub max_timestamp: TimestampMs,
    /// The newest holes below the chain, oldest first; at most [`TIER_HOLES_MAX`].
    pub holes: Vec<Hole>,
}

/// The key and the digest of a manifest in the object store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestRef {
    pub key: String,
    /// The XXH3-128 hash of the object, big-endian.
    pub digest: [u8; 16],
}

/// Offsets that an unclean recovery or a restore has skipped (R37).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hole {
    /// The offset after the last record before the hole.
    pub start: Offset,
    /// The base offset of the segment after the hole.
    pub next_base: Offset,
    /// The leader epoch of the segment after the hole.
    pub next_epoch: LeaderEpoch,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Returns whether a boolean topic config is true. Configs are stored as clients wrote them, so
/// case and blanks are ignored.
pub(crate) fn is_set(configs: &OrdMap<String, String>, name: &str) -> bool {
    let value = configs.get(name);
    value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Whether the configs of a topic turn tiering on.
pub(crate) fn enables_tiering(configs: &OrdMap<String, String>) -> bool {
    is_set(configs, "remote.storage.enable")
}

// === impl TierState ===

impl TierState {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

// === impl TierRecord ===

impl TierRecord {
    /// A record that names nothing in the store.
    pub(crate) fn empty(seq: u64) -> Self {
        Self {
            seq,
            manifest: None,
            end: Offset::ZERO,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            holes: Vec::new(),
        }
    }
}

// === impl Topic ===

impl Topic {
    /// Returns whether the topic has `remote.storage.enable=true`.
    pub fn is_tiered(&self) -> bool {
        enables_tiering(&self.configs)
    }

    /// Returns whether the store may have objects of the topic, because the topic is or was tiered.
    pub fn may_have_objects(&self) -> bool {
        self.is_tiered() || self.partitions.iter().any(|record| record.tier.is_some())
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// Returns the first readable offset in the chain. Offsets between the log start and this
    /// offset are only in the store, or lie in a hole.
    pub fn local_start(&self) -> Offset {
        let front = self.segments.front();
        front.map_or(self.log_start, |front| front.base.max(self.log_start))
    }

    /// The number of the last tier commit; 0 before the first.
    pub fn tier_seq(&self) -> u64 {
        self.tier.as_ref().map_or(0, |tier| tier.seq)
    }

    /// Returns the offset after the last tiered segment, or 0 if there is none. The tier end may be
    /// below the log start.
    pub fn tier_end(&self) -> Offset {
        self.tier.as_ref().map_or(Offset::ZERO, |tier| tier.end)
    }

    /// The current manifest.
    pub fn manifest(&self) -> Option<&ManifestRef> {
        self.tier.as_ref()?.manifest.as_ref()
    }

    /// The readable offsets that the store has; `None` if there are none.
    pub fn tiered_range(&self) -> Option<Range<Offset>> {
        Some(self.log_start..self.tier_end()).filter(|range| !range.is_empty())
    }

    /// Returns whether a segment of the chain is below the tier end, so that no broker needs to
    /// hold the segment.
    pub fn is_tiered(&self, segment: &SegmentRecord) -> bool {
        self.tier
            .as_ref()
            .is_some_and(|tier| segment.end.is_some_and(|end| end <= tier.end))
    }

    /// Returns the sealed segments with readable records that the store lacks, oldest first. The
    /// next commit may add any prefix of the list.
    pub fn untiered(&self) -> impl Iterator<Item = &SegmentRecord> {
        let from = self.tier_end().max(self.log_start);
        self.segments
            .iter()
            .filter(move |segment| segment.end > Some(from))
    }

    /// Returns the segments that may be dropped from the chain because the store has them, oldest
    /// first. [`Command::DropLocal`](crate::Command::DropLocal) accepts any prefix of the list
    /// (R40).
    pub fn droppable(&self) -> impl Iterator<Item = &SegmentRecord> {
        let sealed = self
            .segments
            .iter()
            .take_while(|segment| segment.end.is_some());
        sealed.take_while(|segment| self.is_tiered(segment) || !Rule::DROP_ONLY_IF_TIERED.holds())
    }

    /// Returns the newest holes between the log start and the chain, oldest first. Only the
    /// manifest has all holes.
    pub fn tiered_holes(&self) -> impl Iterator<Item = &Hole> {
        let holes = self.tier.iter().flat_map(|tier| &tier.holes);
        holes.filter(|hole| hole.start > self.log_start)
    }

    /// Records the hole from `start` to `next`, which the chain does not show.
    pub(crate) fn record_hole(&mut self, start: Offset, next: &SegmentRecord) {
        let Some(tier) = &mut self.tier else {
            return;
        };
        let adjacent = tier.holes.pop_if(|last| last.next_base == start);
        tier.holes.push(Hole {
            start: adjacent.map_or(start, |adjacent| adjacent.start),
            next_base: next.base,
            next_epoch: next.epoch,
        });
        let excess = tier.holes.len().saturating_sub(TIER_HOLES_MAX);
        tier.holes.drain(..excess);
    }
}
