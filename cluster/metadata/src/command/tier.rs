//! What commands say of tiered storage.

use mainstem_record::{Member, Offset, PartitionId, SegmentId, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::image::ManifestRef;

/// A manifest that is in the store, with every object that it names (R39).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitTier {
    /// Which partition.
    pub partition: PartitionId,
    /// The proposer: the leader of the active segment, in its current incarnation.
    pub leader: Member,
    /// The partition's [`tier_seq`](crate::PartitionRecord::tier_seq) plus 1.
    pub seq: u64,
    /// The new manifest.
    pub manifest: ManifestRef,
    /// The bytes of all segments that it lists.
    pub bytes: u64,
    /// Their highest timestamp; [`TimestampMs::NONE`] if they have none.
    pub max_timestamp: TimestampMs,
    /// What becomes of the tier end.
    pub change: TierChange,
}

/// What a commit does to the tier end. Its manifest may also leave out what is below the log start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum TierChange {
    /// It stays: the manifest is trimmed, has other configs, or only passes a sequence number.
    Keep,
    /// It moves past these segments: a prefix of [`untiered`](crate::PartitionRecord::untiered).
    Append(Vec<SegmentId>),
    /// It goes back to this offset, the base of a segment in the chain, because a pack is damaged.
    /// Every readable segment from there on must have a complete replica (R41).
    Rewind(Offset),
}
