//! The payloads of the commands that create, seal, copy and replace segments.

use mainstem_record::{
    BrokerId, Incarnation, LeaderEpoch, Member, Offset, PartitionId, SegmentId, TimestampMs,
};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::command::Command;
use crate::{
    FeatureLevel,
    image::{Image, SegmentFlush, SegmentRecord},
};

/// The first segment of a new partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewSegment {
    /// A fresh id.
    pub id: SegmentId,
    /// The brokers that are to hold the segment, as many as the topic's replication factor. The
    /// segment starts empty, so all unfenced replicas form the ISR. An empty list stands for the
    /// single broker that the command names.
    #[serde(default)]
    pub replicas: Vec<BrokerId>,
    /// The leader, which must be an unfenced replica. `None` selects the first unfenced replica.
    #[serde(default)]
    pub leader: Option<BrokerId>,
    /// The flush policy, which is fixed for the segment's lifetime.
    #[serde(default)]
    pub flush: SegmentFlush,
}

/// The segment that follows a sealed one. The segment starts empty, so any brokers may be its
/// replicas (R31).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NextSegment {
    /// A fresh id.
    pub id: SegmentId,
    pub replicas: Vec<BrokerId>,
    /// The initial ISR: at least `min_insync` replicas in their current incarnations, including the
    /// leader.
    pub isr: Vec<Member>,
    pub leader: Member,
    /// The flush policy, which is fixed for the segment's lifetime.
    pub flush: SegmentFlush,
}

/// A leader's change of the ISR (R15).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterIsr {
    pub partition: PartitionId,
    /// The active segment.
    pub segment: SegmentId,
    /// The version that the leader acted on.
    pub version: u32,
    /// The new ISR, which includes the leader.
    pub isr: Vec<Member>,
}

/// A follower that the controller removes from the ISR (R20).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EvictReplica {
    pub partition: PartitionId,
    /// The active segment.
    pub segment: SegmentId,
    /// The version that the controller acted on.
    pub version: u32,
    /// The follower to remove, which is never the leader.
    pub member: Member,
}

/// A segment whose end is to be decided without its leader (R21).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BeginSeal {
    pub partition: PartitionId,
    /// The active segment.
    pub segment: SegmentId,
    /// The version that the controller acted on.
    pub version: u32,
}

/// The reason for an unplanned seal. The reason appears in logs and metrics, and does not affect
/// the seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SealReason {
    /// The leader's session is over.
    LeaderLost,
    /// Other nodes cannot reach the leader.
    LeaderUnreachable,
    /// The leader has been frozen for too long (R30).
    LeaderStuck,
    /// The leader was declared lost.
    LeaderDeclaredLost,
    /// The seal was explicitly requested.
    Requested,
}

/// A fenced replica's report on a segment that is being sealed (R22, R24).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Answer {
    pub member: Member,
    /// The replica's log end offset when it was fenced. Copying the tail does not change the
    /// certificate.
    pub certificate: Offset,
    /// The replica's current log end offset.
    pub leo: Offset,
}

/// The end of a `Sealing` segment, and the next segment (R26, or R36 for
/// [`Command::UncleanRecover`]).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitSeal {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The version that the answers are for.
    pub version: u32,
    /// The offset after the segment's last record. The end is below the log start if deleted
    /// records were lost. In that case the whole chain is deleted, and the next segment begins at
    /// the log start.
    pub end: Offset,
    pub bytes: u64,
    pub max_timestamp: TimestampMs,
    /// See [`SegmentRecord::stored_ms`]. `None` below feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_ms: Option<i64>,
    /// The xxh3-128 hash of the file up to `end`, which is equal on all of `complete`. `None` if
    /// unknown.
    pub digest: Option<[u8; 16]>,
    /// All answers that the end was chosen from.
    pub answers: Vec<Answer>,
    /// The members that hold every record up to `end`.
    pub complete: Vec<Member>,
    /// The members of `complete` that have synced the segment.
    #[serde(default)]
    pub durable: Vec<Member>,
    pub next: NextSegment,
}

/// A leader's roll: the end of an `Active` segment, and the next segment (R28). Every ISR member
/// has the whole segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SealAndOpen {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The version at which the leader froze the segment.
    pub version: u32,
    /// The offset after the segment's last record. An empty segment (`end` equals the base) is
    /// replaced instead of sealed. If the end is below the log start, the whole chain is deleted,
    /// and the next segment begins at the log start.
    pub end: Offset,
    pub bytes: u64,
    pub max_timestamp: TimestampMs,
    /// See [`SegmentRecord::stored_ms`]. `None` below feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_ms: Option<i64>,
    /// The xxh3-128 hash of the segment file, if known.
    pub digest: Option<[u8; 16]>,
    /// The ISR members that have synced the whole segment.
    #[serde(default)]
    pub durable: Vec<Member>,
    pub next: NextSegment,
}

/// A broker's complete copy of a sealed segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentCopy {
    pub partition: PartitionId,
    /// The sealed segment.
    pub segment: SegmentId,
    /// The broker incarnation that verified or synced the copy.
    pub member: Member,
    /// The copy's digest. `None` if the digest was not computed.
    pub digest: Option<[u8; 16]>,
    /// The state in the broker's image at a time when the broker had the copy. `None` below feature
    /// level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
}

/// The precondition of a proposal about a copy, which keeps a late proposal from listing a deleted
/// copy (R34).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Observed {
    /// The version of the sealed segment.
    pub version: u32,
    /// The leader epoch of the partition.
    pub epoch: LeaderEpoch,
}

/// A copy to remove from a segment's complete replicas (R35).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveCopy {
    pub partition: PartitionId,
    /// The sealed segment.
    pub segment: SegmentId,
    /// The holder of the copy.
    pub member: Member,
    /// True if the copy is corrupt, and is removed unconditionally. A sound copy is removed only if
    /// enough others remain.
    pub corrupt: bool,
}

/// A seal of formats 1 and 2 ([`Command::SealAndOpenSingle`]).
///
/// The command seals the open segment of one partition, and opens the next segment at the sealed
/// end with the next epoch. An empty segment (`end` equals the base) is replaced instead of sealed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SealAndOpenSingle {
    pub partition: PartitionId,
    /// The segment that the proposer seals.
    pub segment: SegmentId,
    /// The version of that segment that the proposer acted on.
    pub version: u32,
    /// The offset after the segment's last record. The end is below the log start if an unclean
    /// restart lost deleted records. In that case the whole chain is deleted, and the next segment
    /// begins at the log start.
    pub end: Offset,
    pub bytes: u64,
    pub max_timestamp: TimestampMs,
    /// The xxh3-128 hash of the segment file, if known.
    pub digest: Option<[u8; 16]>,
    /// A fresh id for the next segment.
    pub next: SegmentId,
    /// The leader of the next segment, which must be a replica.
    pub leader: BrokerId,
    /// The current incarnation of that leader.
    pub leader_incarnation: Incarnation,
}

/// A compacted segment. Fields that are not listed here are taken from the last replaced segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacementSegment {
    /// A fresh id.
    pub id: SegmentId,
    /// The base of the first replaced segment.
    pub base: Offset,
    /// The end of the last replaced segment.
    pub end: Offset,
    /// The epoch of the last replaced segment. The earlier epochs and their ends are recorded with
    /// the new segment.
    pub epoch: LeaderEpoch,
    /// The offset below which each key has only one record, at most `end`. The next compaction
    /// looks for newer records from this offset on.
    #[serde(default = "nothing_clean")]
    pub clean_end: Offset,
    pub bytes: u64,
    pub max_timestamp: TimestampMs,
    /// The xxh3-128 hash of the segment file, if known.
    pub digest: Option<[u8; 16]>,
    /// The members that hold the new segment synced. Each must be complete in every replaced
    /// segment, and there must be enough members (R35). An empty list stands for the only replica
    /// of the replaced segments.
    #[serde(default)]
    pub complete: Vec<Member>,
    /// The [`ReplacementSegment::versions_of`] the replaced segments before the new one was
    /// written. A broker that was released from a replaced segment since then has deleted the new
    /// segment, even if the broker is a replica again (R35). `None` below feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<u64>,
}

impl ReplacementSegment {
    /// Returns the sum of the segments' versions. Versions only grow, so the sum changes whenever
    /// one of them does.
    pub fn versions_of<'a>(segments: impl Iterator<Item = &'a crate::SegmentRecord>) -> u64 {
        segments.map(|segment| u64::from(segment.version)).sum()
    }
}

/// Returns the `clean_end` of a command of format 1, which lacks the field.
fn nothing_clean() -> Offset {
    Offset::ZERO
}

/// One entry of [`Command::ReserveOffsets`](crate::Command::ReserveOffsets).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservation {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The offset after the last reserved one.
    pub end: Offset,
}

// === impl SegmentCopy ===

impl SegmentCopy {
    /// Describes the copy of `member`. The member must have found the copy on its disk after it
    /// loaded `image`.
    pub fn of(
        image: &Image,
        partition: PartitionId,
        segment: &SegmentRecord,
        member: Member,
    ) -> Self {
        let record = if image.feature_level >= FeatureLevel::V2 {
            image.partition(partition)
        } else {
            None
        };

        Self {
            partition,
            segment: segment.id,
            member,
            digest: segment.digest,
            observed: record.map(|record| Observed {
                version: segment.version,
                epoch: record.epoch(),
            }),
        }
    }
}
