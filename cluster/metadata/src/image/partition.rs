//! A partition and its segments.

use mainstem_record::{BrokerId, Incarnation, LeaderEpoch, Member, Offset, SegmentId, TimestampMs};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::Image;
use super::{Assignment, RestorePoint, ThinnedRange, TierRecord};

/// The end offset that [`PartitionRecord::end_of_epoch`] returns to a reader that has read no lost
/// record.
pub const NO_END: Offset = Offset(i64::MAX);

/// A partition's log start offset and chain of segments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartitionRecord {
    /// The log start offset, which never decreases. Records below this offset are deleted.
    pub log_start: Offset,
    /// The leader epoch at the partition's creation. Lower epochs belong to deleted topics.
    #[serde(default = "epoch_zero", skip_serializing_if = "is_epoch_zero")]
    pub first_epoch: LeaderEpoch,
    /// The broker that should lead whenever possible. The choice is made at the partition's
    /// creation, by an operator, or by the controller's balancing. Recorded from feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred_leader: Option<BrokerId>,
    /// The replicas that an operator has chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment: Option<Assignment>,
    /// The chain of segments, oldest first and never empty. Each segment begins where the previous
    /// one ends, epochs increase strictly, and only the last segment is `Active` or `Sealing`. In a
    /// tiered partition, or after a gap, the chain may begin above the log start: see
    /// [`Self::local_start`].
    pub segments: crate::Chain,
    /// The partition's data in the object store. `None` until the first commit, or until tiering is
    /// turned off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<TierRecord>,
    /// The offsets whose records a restore has left out, or that were reserved at a power cut (R51),
    /// in ascending order. A segment spans each of these gaps, so that the chain stays contiguous.
    /// From feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore_gaps: Vec<std::ops::Range<Offset>>,
    /// The place at which a restore has continued the partition. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestorePoint>,
    /// The offsets that the last power cut has skipped (R51), which clients do not see until a
    /// record follows. `None` if that gap was visible at once. From feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub power_cut_gap: Option<std::ops::Range<Offset>>,
    /// The epoch since which the leader's incarnation has led without a break, even if the segments
    /// of that time are gone. `None` if it began with the last segment. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub led_since: Option<LeaderEpoch>,
    /// The ranges that the disk share has thinned, in ascending order. From feature level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub thinned: Vec<ThinnedRange>,
}

/// One segment of a partition. A segment has one leader, one leader epoch and one writer for its
/// whole lifetime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRecord {
    /// The segment's id, which is the same on all replicas.
    pub id: SegmentId,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record. `None` until the segment is sealed.
    pub end: Option<Offset>,
    /// The leader epoch of every batch in the segment, or the highest such epoch after compaction.
    pub epoch: LeaderEpoch,
    /// A counter that grows with every change of state, leader or ISR. Commands are conditioned on
    /// this version.
    pub version: u32,
    pub state: SegmentState,
    pub leader: BrokerId,
    pub leader_incarnation: Incarnation,
    pub replicas: Vec<BrokerId>,
    /// The in-sync replicas of an open segment. An entry whose incarnation is not the broker's
    /// current one counts as absent ([`Image::is_current`]).
    pub isr: Vec<Member>,
    /// The eligible leader replicas of an open segment. Each holds every record below the high
    /// watermark, because the high watermark has not moved since the replica left the ISR. Stale
    /// entries count as absent, as in `isr`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elr: Vec<Member>,
    /// The incarnations that lost data since the ISR last had `min_insync` members. A segment that
    /// was sealed because of the loss (`lossy`) keeps the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<Member>,
    /// The brokers that cannot certify the end of an open segment alone (R46): ISR and ELR members
    /// that may have restarted on an older copy of their data, and members that were declared lost
    /// during the seal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unverified: Vec<BrokerId>,
    /// The flush policy, which is fixed for the segment's lifetime.
    #[serde(default)]
    pub flush: SegmentFlush,
    /// The offset below which the only replica of an open segment may show records that it has not
    /// synced (R51). `None` if it shows none. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_end: Option<Offset>,
    /// The replicas that hold all of a sealed segment. Stale entries count as absent, as in `isr`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub complete: Vec<Complete>,
    /// True if records after the end may have been read and are lost. The next segment then begins
    /// 2^32 offsets further on (seal protocol R37).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lossy: bool,
    /// The number of in-sync replicas that the high watermark needs to advance:
    /// `min.insync.replicas`, capped at the number of replicas.
    pub min_insync: i16,
    /// The size of the sealed segment, or 0 while the segment is open.
    pub bytes: u64,
    /// The highest record timestamp, once sealed.
    pub max_timestamp: TimestampMs,
    /// The cluster's time at which the last record of a sealed segment was stored. `retention.ms`
    /// counts from no earlier time. From feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_ms: Option<i64>,
    /// The xxh3-128 hash of the sealed segment's file. `None` if the segment is open or the hash
    /// was not computed.
    pub digest: Option<[u8; 16]>,
    /// The result of compaction. `None` if the segment is as the leader wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<Compaction>,
}

/// A replica that holds all of a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Complete {
    pub broker: BrokerId,
    pub incarnation: Incarnation,
    /// True if the copy is synced, and so survives a power cut.
    pub durable: bool,
    /// True if the broker has found the copy corrupt. The sound parts are still read, but the copy
    /// does not count as a replica (R35).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub corrupt: bool,
}

/// The flush policy, which says when the replicas of a segment sync their writes
/// (`mainstem.flush`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SegmentFlush {
    /// The operating system decides when to write back. Segments of formats 1 and 2 have this
    /// policy.
    #[default]
    Os,
    /// Replicas sync after a number of bytes or a period of time.
    Interval,
    /// Replicas sync before they acknowledge anything.
    Always,
}

/// The metadata of a segment that was compacted, alone or together with adjacent segments. The
/// segment's offsets may have gaps, and each batch keeps its original leader epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compaction {
    /// The offset below which each key has only one record.
    pub clean_end: Offset,
    /// The lowest leader epoch that a batch in the segment may have.
    pub first_epoch: LeaderEpoch,
    /// The epochs before the segment's own that end above the log start, in order. Each begins where
    /// the previous one ends. An internal topic keeps only the newest ones, and a replica whose epoch
    /// is missing fetches the whole segment.
    pub earlier_epochs: Vec<EpochEnd>,
}

/// A leader epoch and its end offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochEnd {
    pub epoch: LeaderEpoch,
    /// The offset after the epoch's last record.
    pub end: Offset,
}

/// The state of a segment.
///
/// ```text
/// Active ──> Sealed ──> Deleting ──> (gone)
///    └─> Sealing ─┘
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SegmentState {
    /// The leader appends to the segment.
    Active,
    /// No broker appends, and the end is not decided yet. A restart of the leader leads to this
    /// state, because the high watermark and pending proposals were only in memory.
    Sealing,
    /// The end is decided, and the content no longer changes.
    Sealed,
    /// The segment is to be deleted.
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
    /// Returns the broker incarnation that holds the copy.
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

    /// Returns whether a segment's records are permanently gone: all brokers that held the segment
    /// were removed, and the store has no copy. Readers skip a lost segment like a gap.
    pub fn is_lost(&self, segment: &SegmentRecord) -> bool {
        segment.replicas.is_empty() && segment.complete.is_empty() && !self.is_tiered(segment)
    }

    /// The partition's current leader epoch.
    pub fn epoch(&self) -> LeaderEpoch {
        self.segments
            .last()
            .map_or(LeaderEpoch::NONE, |segment| segment.epoch)
    }

    /// Answers Kafka's OffsetForLeaderEpoch (KIP-320). Returns the largest epoch that is at most
    /// `asked`, and the offset up to which a reader in that epoch has read valid records. The
    /// offset is [`NO_END`] if no records were lost.
    ///
    /// Kafka returns the offset at which the epoch ends, and a reader beyond that offset rewinds.
    /// Here each segment has its own epoch, so readers are often past an epoch's end. Only an
    /// unclean recovery drops records that a reader may have read, and such a recovery leaves a
    /// hole in the offsets. Returns `None` if `asked` is negative or above the current epoch.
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
                let merged = segments
                    .get(later)
                    .and_then(|segment| segment.earlier_epoch(asked));
                match (merged, later.checked_sub(1)) {
                    (Some(earlier), _) => (earlier.epoch, later),
                    (None, Some(before)) => (segments.get(before)?.epoch, before),
                    // That epoch and all earlier ones are deleted, or exist only in the store.
                    (None, None) => (asked, later),
                }
            }
        };

        let reused = self
            .restored
            .and_then(|restored| restored.reused_from(asked))
            .unwrap_or(NO_END);
        if let Some(hole) = self.tiered_holes().find(|hole| asked < hole.next_epoch) {
            return Some((epoch, hole.start.min(reused)));
        }

        let rest = segments.iter().skip(index);
        let mut neighbours = rest.clone().zip(rest.skip(1));
        let hole = neighbours.find(|(one, next)| one.end != Some(next.base));
        Some((
            epoch,
            hole.and_then(|(one, _)| one.end)
                .unwrap_or(NO_END)
                .min(reused),
        ))
    }
}

// === impl SegmentRecord ===

impl SegmentRecord {
    /// Returns the broker incarnation that leads the segment.
    pub fn leader_member(&self) -> Member {
        Member::new(self.leader, self.leader_incarnation)
    }

    /// Whether the broker is in the ISR or the ELR.
    pub(crate) fn is_eligible(&self, broker: BrokerId) -> bool {
        let mut members = self.isr.iter().chain(&self.elr);
        members.any(|member| member.broker == broker)
    }

    /// Returns [`Self::min_insync`] as a `usize` of at least 1.
    pub fn min_insync_count(&self) -> usize {
        usize::try_from(self.min_insync).unwrap_or(0).max(1)
    }

    /// Returns the lowest leader epoch that a batch in the segment may have.
    pub fn first_epoch(&self) -> LeaderEpoch {
        self.compaction
            .as_ref()
            .map_or(self.epoch, |compaction| compaction.first_epoch)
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
            reserved_end: None,
            flush: SegmentFlush::Os,
            complete: vec![],
            lossy: false,
            min_insync: 1,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            stored_ms: None,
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
            restored: None,
            power_cut_gap: None,
            led_since: None,
            thinned: Vec::new(),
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

    #[test]
    fn commit_in_a_gap_moves_into_the_shown_offsets_and_over_no_record() {
        let mut partition = partition([segment(10, Some(100), 2), segment(100, None, 3)]);
        partition.power_cut_gap = Some(Offset(20)..Offset(100));
        let shown = |partition: &PartitionRecord, end| {
            [9, 19, 20, 21, 100, 101, 102].map(|commit| {
                let shown = partition.shown_commit(Offset(commit), Offset(end));
                assert!(shown.0 == commit || partition.may_move_commit(Offset(commit)));
                shown.0
            })
        };
        assert_eq!(shown(&partition, 100), [9, 19, 20, 20, 20, 101, 102]);
        assert_eq!(shown(&partition, 101), [9, 19, 20, 21, 100, 101, 102]);

        // Retention deletes the segment that ends with the gap, and then the first new record.
        partition.segments = [segment(100, None, 3)].into_iter().collect();
        partition.log_start = Offset(100);
        assert_eq!(shown(&partition, 100), [9, 19, 20, 20, 20, 101, 102]);
        assert_eq!(shown(&partition, 102), [9, 19, 100, 100, 100, 101, 102]);
        partition.log_start = Offset(101);
        assert_eq!(shown(&partition, 102), [9, 19, 20, 21, 100, 101, 102]);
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
