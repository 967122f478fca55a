//! The payload of the command that commits a manifest of tiered storage.

use mainstem_record::{Member, Offset, PartitionId, SegmentId, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::image::ManifestRef;

/// The commit of a manifest that is in the store together with every object that it names (R39).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitTier {
    pub partition: PartitionId,
    /// The proposer: the leader of the active segment, in its current incarnation.
    pub leader: Member,
    /// The partition's [`tier_seq`](crate::PartitionRecord::tier_seq) plus 1.
    pub seq: u64,
    /// The new manifest.
    pub manifest: ManifestRef,
    /// The total size of the segments that the manifest lists.
    pub bytes: u64,
    /// The highest timestamp of the listed segments, or [`TimestampMs::NONE`] if no record has one.
    pub max_timestamp: TimestampMs,
    pub change: TierChange,
}

/// The effect of a commit on the tier end. The new manifest may also omit segments below the log
/// start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum TierChange {
    /// The tier end is unchanged. The manifest is trimmed, has other configs, or only consumes a
    /// sequence number.
    Keep,
    /// The tier end moves past these segments, which are a prefix of
    /// [`untiered`](crate::PartitionRecord::untiered).
    Append(Vec<SegmentId>),
    /// The tier end moves back to this offset, the base of a segment in the chain, because a pack
    /// is corrupt. Every readable segment from that offset on must have a complete replica (R41).
    Rewind(Offset),
}
