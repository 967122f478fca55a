//! What the metadata keeps of tiered storage. Its size does not depend on how much is tiered.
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

/// Holes that a [`TierRecord`] keeps. A consumer inside an older one is not told of the truncation,
/// and continues at the next record.
pub const TIER_HOLES_MAX: usize = 16;

/// What the cluster knows of its object store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierState {
    /// `store.json` was written: a store without it is not this cluster's.
    pub store_marked: bool,
    /// Deleted topics that may still have objects.
    pub deleted_topics: OrdSet<TopicId>,
    /// Restored records may have lower producer ids, so brokers discard their blocks of those.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub first_producer_id: i64,
}

/// What the object store has of a partition: everything from the log start to `end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierRecord {
    /// The number of the last commit, counted from 1. Turning tiering off takes a number too.
    pub seq: u64,
    /// The current manifest; `None` from when tiering is turned off until the next commit.
    pub manifest: Option<ManifestRef>,
    /// The offset after the last tiered segment; 0 if there is none.
    pub end: Offset,
    /// The bytes of the segments that the manifest lists.
    pub bytes: u64,
    /// No tiered record has a higher timestamp; [`TimestampMs::NONE`] if none has one.
    pub max_timestamp: TimestampMs,
    /// The newest holes below the chain, oldest first; at most [`TIER_HOLES_MAX`].
    pub holes: Vec<Hole>,
}

/// Where a manifest is, and how to recognise it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestRef {
    /// Its key in the store.
    pub key: String,
    /// XXH3-128 of the object, big-endian.
    pub digest: [u8; 16],
}

/// Offsets that an unclean recovery or a restore has skipped (R37).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hole {
    /// The offset after the last record before it.
    pub start: Offset,
    /// The base offset of the segment after it.
    pub next_base: Offset,
    /// The leader epoch of that segment.
    pub next_epoch: LeaderEpoch,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Whether a boolean topic config is set to true. Configs are kept as clients wrote them.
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
    /// Whether it has `remote.storage.enable=true`.
    pub fn is_tiered(&self) -> bool {
        enables_tiering(&self.configs)
    }

    /// Whether the store may have objects of it: it is tiered, or was.
    pub fn may_have_objects(&self) -> bool {
        self.is_tiered() || self.partitions.iter().any(|it| it.tier.is_some())
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// The first readable offset in the chain. What lies between the log start and it is only in the
    /// store, or is a hole.
    pub fn local_start(&self) -> Offset {
        let front = self.segments.front();
        front.map_or(self.log_start, |front| front.base.max(self.log_start))
    }

    /// The number of the last tier commit; 0 before the first.
    pub fn tier_seq(&self) -> u64 {
        self.tier.as_ref().map_or(0, |tier| tier.seq)
    }

    /// The offset after the last tiered segment; 0 if there is none. It may be below the log start.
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

    /// Whether a segment of the chain is below the tier end, so that no broker needs to hold it.
    pub fn is_tiered(&self, segment: &SegmentRecord) -> bool {
        let tier = self.tier.as_ref();
        tier.is_some_and(|tier| segment.end.is_some_and(|end| end <= tier.end))
    }

    /// The sealed segments with readable records that the store lacks, oldest first. The next commit
    /// may add any prefix of them.
    pub fn untiered(&self) -> impl Iterator<Item = &SegmentRecord> {
        let from = self.tier_end().max(self.log_start);
        let segments = self.segments.iter();
        segments.filter(move |segment| segment.end > Some(from))
    }

    /// The segments that may leave the chain for the store, oldest first.
    /// [`Command::DropLocal`](crate::Command::DropLocal) takes any prefix of them (R40).
    pub fn droppable(&self) -> impl Iterator<Item = &SegmentRecord> {
        let sealed = self.segments.iter().take_while(|it| it.end.is_some());
        sealed.take_while(|segment| self.is_tiered(segment) || !Rule::R40.holds())
    }

    /// The newest holes between the log start and the chain, oldest first. The manifest has all.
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
