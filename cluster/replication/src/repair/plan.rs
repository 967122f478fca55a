//! Plans the repair of one partition's sealed segments, by comparing the image with the local log.
//!
//! A partition moves without its history, so a broker copies a sealed segment that it lacks only in
//! these cases, and never a segment that is tiered:
//!
//! - The broker is a replica of that segment.
//! - The broker is a replica of the open segment of a compacted or tiered topic, and so may have to
//!   compact or upload the segment.
//! - The broker is the leader, and has to trim the segment for `retention.bytes`.
//! - The broker is a replica of the open segment, and the unfenced brokers that keep the partition
//!   have fewer copies than the replication factor. As many brokers copy as copies are missing,
//!   those of other racks first.
//!
//! If the only missing copy is on a broker that is offline, its replacement waits for
//! `replica.away.max.ms`, unless a holder's disk is full.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use mainstem_log::{DamageKind, Partition, PartitionError, SegmentInfo};
use mainstem_metadata::{
    Complete, DiskFault, Image, PartitionRecord, RemoveCopy, SegmentCopy, SegmentRecord,
    SegmentState, Topic,
};
use mainstem_record::{BrokerId, Member, Offset, PartitionId, SegmentId};

use super::digest_of;

/// A sealed segment that this node should hold, and that is missing or corrupt locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WantedSegment {
    pub(super) partition: PartitionId,
    pub(super) segment: SegmentId,
    pub(super) base: Offset,
    pub(super) bytes: u64,
    /// The digest in the metadata.
    pub(super) digest: Option<[u8; 16]>,
    /// The brokers with a complete copy, sorted by id. Fenced brokers are left out if there are
    /// others.
    pub(super) sources: Vec<BrokerId>,
    /// The number of complete copies.
    pub(super) copies: usize,
    /// True if the segment has enough holders, counting one that may be offline and return
    /// ([`PartitionView::has_holders`]).
    pub(super) is_spare: bool,
    /// True if the segment is held locally and must be rebuilt.
    pub(super) is_corrupt: bool,
    /// True if the copy may use the disk's margin: the topic is internal, or this node leads the
    /// partition and needs the segment to trim, compact or upload it.
    pub(super) is_urgent: bool,
    /// The earliest time at which a spare segment is copied.
    pub(super) not_before: Duration,
}

/// One repair action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RepairStep {
    /// Copy the segment, rebuild it, or verify the local file.
    Copy(WantedSegment),
    /// The metadata lists this node's copy, but the file is gone or cannot be opened (R35).
    RemoveComplete(RemoveCopy),
    /// The file is gone or cannot be opened, and the metadata does not list this node's copy. The
    /// log stops reading the copy.
    Discard(RemoveCopy),
    /// Delete a complete local copy that this node should no longer hold (R44).
    Release(SegmentId),
}

/// One partition, as this node's image and log show it.
pub(super) struct PartitionView<'a> {
    pub(super) image: &'a Image,
    pub(super) me: Member,
    pub(super) id: PartitionId,
    pub(super) topic: &'a Topic,
    pub(super) record: &'a PartitionRecord,
    /// True if the replicas of the open segment need the sealed segments, to compact or to upload
    /// them.
    pub(super) needs_history: bool,
    /// A segment that this node, as the leader, needs for trimming.
    pub(super) requested: Option<SegmentId>,
    /// The log's segments, read after the image was loaded.
    pub(super) segments: &'a [SegmentInfo],
    /// The log's corrupt segments.
    pub(super) damaged: &'a BTreeMap<SegmentId, DamageKind>,
}

// === impl PartitionView ===

impl PartitionView<'_> {
    /// Returns the locally corrupt copies that the metadata still counts as sound (R35).
    pub(super) fn newly_corrupt(&self) -> Vec<SegmentCopy> {
        if self.damaged.is_empty() {
            return Vec::new();
        }
        let is_counted = |copy: &Complete| copy.member() == self.me && !copy.corrupt;
        self.record
            .segments
            .iter()
            .filter(|segment| {
                self.damaged.contains_key(&segment.id) && segment.complete.iter().any(is_counted)
            })
            .map(|segment| SegmentCopy::of(self.image, self.id, segment, self.me))
            .collect()
    }

    /// Returns the repair actions for the partition.
    pub(super) fn steps(&self) -> Vec<RepairStep> {
        // A stale incarnation reports nothing (R6).
        if !self.image.is_current(self.me) {
            return Vec::new();
        }
        self.sealed()
            .filter_map(|(segment, here)| self.step(segment, here.held))
            .collect()
    }

    /// Returns the segments that are sealed both in the metadata and in the log, oldest first.
    fn sealed(&self) -> impl Iterator<Item = (&SegmentRecord, &SegmentInfo)> {
        let local = self.segments.iter().filter(|here| here.end.is_some());
        let mut by_id = HashMap::with_capacity(self.segments.len());
        by_id.extend(local.map(|here| (here.id, here)));
        self.record
            .segments
            .iter()
            .filter(|segment| segment.state == SegmentState::Sealed)
            .filter_map(move |segment| Some((segment, *by_id.get(&segment.id)?)))
    }

    /// Returns the sealed segments that are not held locally, and whose highest timestamp the log
    /// does not know yet.
    pub(super) fn undated(&self) -> Vec<&SegmentRecord> {
        if self.segments.iter().all(|here| here.held) {
            return Vec::new();
        }
        self.sealed()
            .filter(|(segment, here)| !here.held && here.max_timestamp != segment.max_timestamp)
            .map(|(segment, _)| segment)
            .collect()
    }

    fn step(&self, segment: &SegmentRecord, held: bool) -> Option<RepairStep> {
        let image = self.image;
        let me = self.me;
        let damage = self.damaged.get(&segment.id);
        // Each roll plans every segment, and nearly all of them are sound and listed.
        let is_sound = |entry: &Complete| entry.member() == me && !entry.corrupt;
        if held && damage.is_none() && segment.complete.iter().any(is_sound) {
            return None;
        }

        let complete: Vec<Member> = segment
            .complete
            .iter()
            .map(|copy| copy.member())
            .filter(|member| image.is_current(*member))
            .collect();
        let is_complete = complete.contains(&me);
        let others: Vec<BrokerId> = complete
            .iter()
            .map(|member| member.broker)
            .filter(|broker| *broker != me.broker)
            .collect();
        let removal = RemoveCopy {
            partition: self.id,
            segment: segment.id,
            member: me,
            corrupt: true,
        };

        let is_tiered = self.record.is_tiered(segment);
        let is_replica = segment.replicas.contains(&me.broker);
        let is_last = others.is_empty() && !is_tiered;
        let is_wanted = is_replica || self.requested == Some(segment.id);
        let has_sound_parts = matches!(damage, Some(DamageKind::Short | DamageKind::Damaged));
        let is_marked = |entry: &Complete| entry.member() == me && entry.corrupt;

        let copy = || {
            RepairStep::Copy(WantedSegment {
                partition: self.id,
                segment: segment.id,
                base: segment.base,
                bytes: segment.bytes,
                digest: segment.digest,
                sources: sources(image, &others),
                copies: complete.len(),
                is_spare: !held
                    && !is_wanted
                    && self.has_holders(segment)
                    && !self.is_moving(segment),
                is_corrupt: held,
                is_urgent: self.is_urgent(segment),
                not_before: Duration::ZERO,
            })
        };

        match (held, is_complete) {
            // The log forgets corruption at a restart, and after a repair from parity.
            (true, true) if damage.is_none() && segment.complete.iter().any(is_marked) => {
                Some(copy())
            }
            // A pack that no manifest names may have the segment.
            (true, _) if is_last && damage.is_some() && self.topic.is_tiered() => Some(copy()),
            // The local remains are the only copy.
            (true, _) if is_last => None,
            (true, false) if !is_replica => Some(RepairStep::Release(segment.id)),
            (true, _) if damage.is_none() => None,
            // The other copies may be corrupt too, or unreachable (R35).
            (true, _) if has_sound_parts => Some(copy()),
            (_, true) => Some(RepairStep::RemoveComplete(removal)),
            (true, false) => Some(RepairStep::Discard(removal)),
            // The store has the segment (R40).
            (false, false) if is_tiered => None,
            // The first copy is still to come from the backup. A failed search would report the
            // segment as lost.
            (false, false) if complete.is_empty() && image.is_restoring() => None,
            (false, false) if !is_wanted && !self.is_to_replace(segment) => None,
            (false, false) => Some(copy()),
        }
    }

    /// See [`WantedSegment::is_urgent`].
    fn is_urgent(&self, segment: &SegmentRecord) -> bool {
        let open = self.record.active();
        let leads = open.is_some_and(|open| open.leader == self.me.broker);
        self.topic.internal || self.requested == Some(segment.id) || (leads && self.needs_history)
    }

    /// Returns whether this node should copy a segment of which it is not a replica. The replicas
    /// of the open segment make up for missing copies. As many brokers copy as copies are missing,
    /// and brokers in other racks go first.
    fn is_to_replace(&self, segment: &SegmentRecord) -> bool {
        let image = self.image;
        let record = self.record;
        let me = self.me.broker;
        if !record.is_open_on(me) || !image.keeps(record, me) {
            return false;
        }
        if self.needs_history {
            return true;
        }

        let live: Vec<BrokerId> = image
            .live_copies(record, segment)
            .map(|(broker, _)| broker)
            .collect();
        let missing = record
            .replication_factor(self.topic)
            .saturating_sub(live.len());

        let open = record.active().into_iter().flat_map(|open| &open.replicas);
        let is_usable = |id: &BrokerId| {
            image
                .brokers
                .get(id)
                .is_some_and(|broker| broker.is_available())
        };
        let mut able: Vec<BrokerId> = open.copied().filter(is_usable).collect();
        able.retain(|id| segment.complete.iter().all(|copy| copy.broker != *id));
        able.sort_by_key(|id| {
            let shares_rack = live
                .iter()
                .any(|holder| image.rack(*holder) == image.rack(*id));
            (!segment.replicas.contains(id), shares_rack, *id)
        });

        able.iter().take(missing).any(|id| *id == me)
    }

    /// Returns whether this node needs a segment of a compacted topic although no copy is missing.
    /// The partition has then moved here, and there is no offline broker to wait for.
    fn is_moving(&self, segment: &SegmentRecord) -> bool {
        let copies = self.image.live_copies(self.record, segment).count();
        self.needs_history
            && !self.topic.is_tiered()
            && copies >= self.record.replication_factor(self.topic)
    }

    /// Returns whether a segment has as many holders as the replication factor, of which one may be
    /// offline or lack the segment's end. A broker with a full disk is waiting to release the
    /// segment, and does not count.
    fn has_holders(&self, segment: &SegmentRecord) -> bool {
        let image = self.image;
        let record = self.record;
        let wanted = record.replication_factor(self.topic);
        let has_room = |broker: &&BrokerId| image.disk_fault(**broker) != Some(DiskFault::Full);
        let holders = segment.replicas.iter().filter(has_room);
        holders
            .filter(|broker| image.keeps(record, **broker))
            .count()
            >= wanted
            && image.live_copies(record, segment).count() + 1 >= wanted
    }
}

/// Returns the unfenced brokers of `complete`, or all of them if all are fenced, sorted by id.
pub(super) fn sources(image: &Image, complete: &[BrokerId]) -> Vec<BrokerId> {
    let live = complete.iter().copied().filter(|broker| {
        let broker = image.brokers.get(broker);
        broker.is_some_and(|broker| !broker.fenced)
    });
    let mut sources: Vec<BrokerId> = live.collect();
    if sources.is_empty() {
        sources = complete.to_vec();
    }
    sources.sort_unstable();
    sources
}

// === impl WantedSegment ===

impl WantedSegment {
    /// The digest, as a number.
    pub(super) fn digest(&self) -> Option<u128> {
        self.digest.map(digest_of)
    }

    /// Begins or resumes the copy in `log`, with the `facts` of another copy.
    pub(super) async fn begin(
        &self,
        log: &Partition,
        facts: Bytes,
    ) -> Result<mainstem_log::SegmentCopy, PartitionError> {
        let digest = self.digest();
        if self.is_corrupt {
            log.begin_rebuild(self.segment, digest, facts).await
        } else if self.is_urgent {
            log.begin_urgent_copy(self.segment, digest, facts).await
        } else {
            log.begin_copy(self.segment, digest, facts).await
        }
    }
}
