//! The state machines' view of a segment: the segment's record in one image, without the entries of
//! stale incarnations.

use std::collections::BTreeSet;

use mainstem_metadata::{Image, SegmentFlush, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, LeaderEpoch, Member, Offset, PartitionId, SegmentId};

/// A segment as one image shows it. The sets contain only entries whose incarnation is the broker's
/// current one, because any other entry counts as absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The segment's id, which is the same on all replicas.
    pub id: SegmentId,
    /// The offset of the first record.
    pub base: Offset,
    /// The leader epoch, which is fixed for the segment's lifetime.
    pub epoch: LeaderEpoch,
    /// A counter that grows with every change of ISR, ELR, leader, state or min_insync (R7).
    pub version: u32,
    pub state: SegmentState,
    pub leader: Member,
    pub replicas: BTreeSet<BrokerId>,
    /// In-sync replicas, the leader included.
    pub isr: BTreeSet<Member>,
    /// The eligible leader replicas, which have left the ISR and hold every record below the high
    /// watermark.
    pub elr: BTreeSet<Member>,
    /// Brokers that lost data since the ISR was last large enough.
    pub lost: BTreeSet<BrokerId>,
    /// The brokers that cannot certify the segment's end alone (R46).
    pub unverified: BTreeSet<BrokerId>,
    /// The number of in-sync replicas needed to commit a record, from this segment's record (R13).
    pub min_insync: usize,
    /// True for `flush=always`, under which unsynced records do not count (R11).
    pub flush_always: bool,
    /// The offset after the last record. `None` until the segment is sealed.
    pub end: Option<Offset>,
    /// The replicas that hold all of the sealed segment.
    pub complete: BTreeSet<Member>,
    /// True if an unclean recovery ended the segment (R36).
    pub lossy: bool,
}

impl Segment {
    /// Returns the segment `id` of `partition`, or `None` if the chain does not contain the
    /// segment.
    pub fn of(image: &Image, partition: PartitionId, id: SegmentId) -> Option<Self> {
        let chain = &image.partition(partition)?.segments;
        let record = chain.iter().rev().find(|record| record.id == id)?;
        Some(Self::from_record(image, record))
    }

    /// The open end of the chain of `partition`: `Active` or `Sealing`.
    pub fn open(image: &Image, partition: PartitionId) -> Option<Self> {
        let record = image.partition(partition)?.active()?;
        Some(Self::from_record(image, record))
    }

    fn from_record(image: &Image, record: &SegmentRecord) -> Self {
        let complete = record
            .complete
            .iter()
            .map(|copy| Member::new(copy.broker, copy.incarnation));
        Self {
            id: record.id,
            base: record.base,
            epoch: record.epoch,
            version: record.version,
            state: record.state,
            leader: Member::new(record.leader, record.leader_incarnation),
            replicas: record.replicas.iter().copied().collect(),
            isr: image.current(&record.isr).collect(),
            elr: image.current(&record.elr).collect(),
            lost: record.lost.iter().map(|member| member.broker).collect(),
            unverified: record.unverified.iter().copied().collect(),
            min_insync: usize::try_from(record.min_insync).unwrap_or(1).max(1),
            flush_always: record.flush == SegmentFlush::Always,
            end: record.end,
            complete: complete
                .filter(|member| image.is_current(*member))
                .collect(),
            lossy: record.lossy,
        }
    }

    /// Returns the members of the ISR and the ELR, which hold every record below the high watermark
    /// (I-SEAL-5), and so may certify an end (R26 c).
    pub fn eligible(&self) -> BTreeSet<Member> {
        self.isr.union(&self.elr).copied().collect()
    }
}

/// Returns whether `me` may follow, acknowledge, answer and lead on this image (R6). An image that
/// names `me` as the broker's current incarnation is at least as new as the registration. An image
/// with a later incarnation ends `me`.
pub fn is_current(image: &Image, me: Member) -> bool {
    let broker = image.brokers.get(&me.broker);
    broker.is_some_and(|broker| broker.incarnation == me.incarnation)
}

/// Returns whether `member` is the broker's current incarnation and is not fenced.
pub fn is_live(image: &Image, member: Member) -> bool {
    let broker = image.brokers.get(&member.broker);
    is_current(image, member) && broker.is_some_and(|broker| !broker.fenced)
}
