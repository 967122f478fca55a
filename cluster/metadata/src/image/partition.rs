//! A partition and its segments.

use mainstem_record::{BrokerId, Incarnation, LeaderEpoch, Member, Offset, SegmentId, TimestampMs};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::Image;
use super::{Assignment, TierRecord};

/// What [`PartitionRecord::end_of_epoch`] tells readers of whom nothing was taken back.
pub const NO_END: Offset = Offset(i64::MAX);

/// A partition: where its log starts, and its chain of segments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartitionRecord {
    /// Records below it are deleted. Never goes back.
    pub log_start: Offset,
    /// The leader epoch that it was created with. Lower ones belong to deleted topics.
    #[serde(default = "epoch_zero", skip_serializing_if = "is_epoch_zero")]
    pub first_epoch: LeaderEpoch,
    /// The broker that is to lead it whenever it can: chosen at its creation, by an operator or by
    /// the controller's balancing. Recorded from feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_leader: Option<BrokerId>,
    /// The replicas that an operator has chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment: Option<Assignment>,
    /// The chain, oldest first: each begins where the one before ends, epochs grow strictly, and
    /// only the last is `Active` or `Sealing`. Never empty. In a tiered partition, or behind a gap, it
    /// may begin above the log start: see [`Self::local_start`].
    pub segments: crate::Chain,
    /// What the object store has of it; `None` until the first commit, or until tiering is turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<TierRecord>,
    /// The offsets whose records a restore has left out, in ascending order. A segment spans each of these gaps,
    /// so that the chain stays contiguous. From feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_gaps: Vec<std::ops::Range<Offset>>,
}

/// One segment of a partition: one leader, one leader epoch, one writer for its whole life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRecord {
    /// Its identity on all replicas.
    pub id: SegmentId,
    /// Offset of its first record.
    pub base: Offset,
    /// Offset after its last record, once sealed.
    pub end: Option<Offset>,
    /// The leader epoch of every batch in it (the highest of them, after compaction).
    pub epoch: LeaderEpoch,
    /// Grows with every change of state, leader or ISR: what a change is conditioned on.
    pub version: u32,
    /// Where it is in its life.
    pub state: SegmentState,
    /// The broker that writes it.
    pub leader: BrokerId,
    /// The life of that broker.
    pub leader_incarnation: Incarnation,
    /// The brokers that hold it.
    pub replicas: Vec<BrokerId>,
    /// The replicas that are in sync, while it is open. An entry whose incarnation is not the broker's
    /// current one does not exist ([`Image::is_current`]).
    pub isr: Vec<Member>,
    /// Eligible leader replicas, while it is open: they hold everything below the high watermark,
    /// since it has not moved since they left the ISR. Entries as in `isr`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elr: Vec<Member>,
    /// The lives that lost data since the ISR last had `min_insync` members. Kept in a segment that
    /// was sealed because of it (`lossy`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<Member>,
    /// While it is open, brokers that cannot certify its end alone (R46): ISR and ELR members that may
    /// have returned on an older copy of their data, and those that were declared lost during its seal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified: Vec<BrokerId>,
    /// When its replicas sync, for its whole life.
    #[serde(default)]
    pub flush: SegmentFlush,
    /// Once sealed, who holds all of it. Entries as in `isr`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub complete: Vec<Complete>,
    /// Records after its end may have been read and are lost: the next segment begins 2^32 further
    /// on (seal protocol R37).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lossy: bool,
    /// How many in-sync replicas the high watermark needs to move: `min.insync.replicas`, at most the
    /// number of replicas.
    pub min_insync: i16,
    /// Bytes, once sealed; 0 before.
    pub bytes: u64,
    /// The highest record timestamp, once sealed.
    pub max_timestamp: TimestampMs,
    /// xxh3-128 of the segment file, once sealed, if it was computed.
    pub digest: Option<[u8; 16]>,
    /// What compaction has made of it; `None` if it is as it was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<Compaction>,
}

/// A replica that holds all of a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Complete {
    /// The broker.
    pub broker: BrokerId,
    /// Which life of it.
    pub incarnation: Incarnation,
    /// Whether the copy is synced, so that it outlives a power cut.
    pub durable: bool,
    /// Whether its broker has found it corrupt. Its sound parts are read, but it counts as no copy (R35).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub corrupt: bool,
}

/// When the replicas of a segment sync what they write (`mainstem.flush`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SegmentFlush {
    /// When the operating system likes to; also what segments of formats 1 and 2 are taken for.
    #[default]
    Os,
    /// After so many bytes or so long.
    Interval,
    /// Before anything is acknowledged.
    Always,
}

/// What is known of a segment that was compacted, alone or together with its neighbours. Its offsets
/// may have gaps; its batches keep the leader epochs that they were written with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compaction {
    /// Records below it are the newest of their keys, compared with each other.
    pub clean_end: Offset,
    /// The lowest leader epoch that a batch in it may have.
    pub first_epoch: LeaderEpoch,
    /// The epochs before the segment's own, in order, as far as they reach above the start of the
    /// log. Each begins where the one before ends, the first where the segment does.
    pub earlier_epochs: Vec<EpochEnd>,
}

/// A leader epoch and where it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochEnd {
    /// The epoch.
    pub epoch: LeaderEpoch,
    /// The offset after its last record.
    pub end: Offset,
}

/// Where a segment is in its life.
///
/// ```text
/// Active ──> Sealed ──> Deleting ──> (gone)
///    └─> Sealing ─┘
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentState {
    /// Its leader appends to it.
    Active,
    /// Nobody appends; its end is not decided yet. The leader registered anew, so what it held in
    /// memory (high watermark, proposals) is gone.
    Sealing,
    /// Its end is decided and nothing in it changes any more.
    Sealed,
    /// It is to be deleted.
    Deleting,
}

fn epoch_zero() -> LeaderEpoch {
    LeaderEpoch(0)
}

fn is_epoch_zero(epoch: &LeaderEpoch) -> bool {
    *epoch == epoch_zero()
}

// === impl Complete ===

impl Complete {
    /// Whose copy it is.
    pub fn member(&self) -> Member {
        Member::new(self.broker, self.incarnation)
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// The open end of the chain: the last segment while it is `Active` or `Sealing`.
    pub fn active(&self) -> Option<&SegmentRecord> {
        self.segments
            .last()
            .filter(|segment| segment.state.is_open())
    }

    /// Whether a segment's records are gone for good: all brokers that held it were removed, and the store
    /// lacks it. Readers pass over it as over a gap.
    pub fn is_lost(&self, segment: &SegmentRecord) -> bool {
        segment.replicas.is_empty() && segment.complete.is_empty() && !self.is_tiered(segment)
    }

    /// The partition's current leader epoch.
    pub fn epoch(&self) -> LeaderEpoch {
        self.segments
            .last()
            .map_or(LeaderEpoch::NONE, |segment| segment.epoch)
    }

    /// The largest epoch that is at most `asked`, and up to where a reader may have read that has records
    /// of it, for Kafka's OffsetForLeaderEpoch (KIP-320): [`NO_END`] as long as nothing was taken back.
    ///
    /// Kafka tells where the epoch ends, and a reader that is further goes back there. Here each segment
    /// has an epoch, readers are often past its end, and only an unclean recovery takes back what they
    /// may have read; it leaves a hole in the offsets. `None` if `asked` is negative or later than the
    /// current epoch: then nothing is known of it here.
    pub fn end_of_epoch(&self, asked: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        if asked <= LeaderEpoch::NONE || asked > self.epoch() {
            return None;
        }
        if asked < self.first_epoch {
            // The reader comes from a deleted topic of this name, and has read nothing of this one.
            return Some((asked, Offset::ZERO));
        }
        let segments = &self.segments;
        let (epoch, index) = match segments.binary_search_by(|segment| segment.epoch.cmp(&asked)) {
            Ok(index) => (asked, index),
            Err(later) => {
                let merged = segments.get(later);
                let merged = merged.and_then(|segment| segment.earlier_epoch(asked));
                match (merged, later.checked_sub(1)) {
                    (Some(earlier), _) => (earlier.epoch, later),
                    (None, Some(before)) => (segments.get(before)?.epoch, before),
                    // All of that epoch and of those before it is deleted, or only in the store.
                    (None, None) => (asked, later),
                }
            }
        };
        if let Some(hole) = self.tiered_holes().find(|hole| asked < hole.next_epoch) {
            return Some((epoch, hole.start));
        }
        let rest = segments.iter().skip(index);
        let mut neighbours = rest.clone().zip(rest.skip(1));
        let hole = neighbours.find(|(one, next)| one.end != Some(next.base));
        Some((epoch, hole.and_then(|(one, _)| one.end).unwrap_or(NO_END)))
    }
}

// === impl SegmentRecord ===

impl SegmentRecord {
    /// The broker that writes it, in the life that does.
    pub fn leader_member(&self) -> Member {
        Member::new(self.leader, self.leader_incarnation)
    }

    /// Whether the broker is in the ISR or the ELR.
    pub(crate) fn is_eligible(&self, broker: BrokerId) -> bool {
        let mut members = self.isr.iter().chain(&self.elr);
        members.any(|member| member.broker == broker)
    }

    /// [`Self::min_insync`], to compare counts with.
    pub fn min_insync_count(&self) -> usize {
        usize::try_from(self.min_insync).unwrap_or(0).max(1)
    }

    /// The lowest leader epoch that a batch in it may have.
    pub fn first_epoch(&self) -> LeaderEpoch {
        let compaction = self.compaction.as_ref();
        compaction.map_or(self.epoch, |compaction| compaction.first_epoch)
    }

    /// The largest epoch before the segment's own that is at most `asked`.
    fn earlier_epoch(&self, asked: LeaderEpoch) -> Option<&EpochEnd> {
        let epochs = &self.compaction.as_ref()?.earlier_epochs;
        let after = epochs.partition_point(|earlier| earlier.epoch <= asked);
        epochs.get(after.checked_sub(1)?)
    }
}

// === impl SegmentState ===

impl SegmentState {
    /// Whether the segment's end is not decided yet.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Active | Self::Sealing)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn segment(base: i64, end: Option<i64>, epoch: i32) -> SegmentRecord {
        SegmentRecord {
            id: SegmentId(Uuid::from_u128(epoch as u128)),
            base: Offset(base),
            end: end.map(Offset),
            epoch: LeaderEpoch(epoch),
            version: 0,
            state: if end.is_some() {
                SegmentState::Sealed
            } else {
                SegmentState::Active
            },
            leader: BrokerId(1),
            leader_incarnation: Incarnation(1),
            replicas: vec![BrokerId(1)],
            isr: vec![Member::new(BrokerId(1), Incarnation(1))],
            elr: vec![],
            lost: vec![],
            unverified: vec![],
            flush: SegmentFlush::Os,
            complete: vec![],
            lossy: false,
            min_insync: 1,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            digest: None,
            compaction: None,
        }
    }

    fn partition(segments: impl IntoIterator<Item = SegmentRecord>) -> PartitionRecord {
        PartitionRecord {
            log_start: Offset(10),
            first_epoch: LeaderEpoch(0),
            preferred_leader: None,
            assignment: None,
            segments: segments.into_iter().collect(),
            tier: None,
            restore_gaps: Vec::new(),
        }
    }

    #[test]
    fn gaps_and_lost_segments_are_not_counted() {
        let lost = SegmentRecord {
            replicas: vec![],
            ..segment(110, Some(120), 4)
        };
        let (first, second) = (segment(15, Some(20), 2), segment(100, Some(110), 3));
        let mut partition = partition([first, second, lost, segment(120, None, 5)]);
        let count = |partition: &PartitionRecord, from, to| {
            partition.gaps(Offset(from)).count(Offset(from)..Offset(to))
        };
        let counts = [7, 10, 17, 50, 105, 115, 123, 130].map(|from| count(&partition, from, 125));
        assert_eq!(counts, [23, 20, 18, 15, 10, 5, 2, 0]);

        // The gaps of a restore count once, whichever segments have replaced the restored ones.
        partition.restore_gaps = vec![Offset(102)..Offset(105), Offset(110)..Offset(112)];
        assert_eq!(count(&partition, 100, 125), 12);

        partition.log_start = Offset(1 << 32);
        partition.segments = [segment(1 << 32, None, 6)].into_iter().collect();
        assert_eq!(count(&partition, 7, (1 << 32) + 3), 3);
    }

    /// Asks a partition for the end of epochs -1 and up to 8.
    fn ends(segments: impl IntoIterator<Item = SegmentRecord>) -> Vec<Option<(i32, i64)>> {
        let partition = partition(segments);
        let ask = |epoch| partition.end_of_epoch(LeaderEpoch(epoch));
        (-1..=8)
            .map(|epoch| ask(epoch).map(|(epoch, end)| (epoch.0, end.0)))
            .collect()
    }

    #[test]
    fn end_of_epoch_names_the_epochs_of_a_merged_segment() {
        let merged = SegmentRecord {
            compaction: Some(Compaction {
                clean_end: Offset(35),
                first_epoch: LeaderEpoch(1),
                earlier_epochs: [(2, 15), (4, 20)]
                    .map(|(epoch, end)| EpochEnd {
                        epoch: LeaderEpoch(epoch),
                        end: Offset(end),
                    })
                    .into(),
            }),
            ..segment(10, Some(35), 5)
        };
        let named: Vec<_> = ends([merged, segment(35, None, 6)])
            .into_iter()
            .map(|found| found.map(|(epoch, _)| epoch))
            .collect();
        let expected = [0, 1, 2, 2, 4, 5, 6].map(Some);
        assert_eq!(named, [&[None], &expected[..], &[None, None]].concat());
    }

    #[test]
    fn epochs_end_only_where_records_were_taken_back() {
        let none = NO_END.0;
        let whole = [
            segment(10, Some(20), 2),
            segment(20, Some(35), 3),
            segment(35, None, 6),
        ];
        let found = ends(whole);
        let expected = [0, 1, 2, 3, 3, 3, 6].map(|epoch| Some((epoch, none)));
        assert_eq!(found, [&[None], &expected[..], &[None, None]].concat());
        let holed = [
            segment(10, Some(20), 2),
            segment(20, Some(35), 3),
            segment(100, Some(110), 6),
            segment(110, None, 8),
        ];
        let before = [0, 1, 2, 3, 3, 3].map(|epoch| Some((epoch, 35)));
        let after = [6, 6, 8].map(|epoch| Some((epoch, none)));
        assert_eq!(ends(holed), [&[None], &before[..], &after].concat());
    }
}
