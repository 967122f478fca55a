//! Tracks which records a share group or a shared subscription has delivered, and to which member.
//! The ledger follows the share partitions of Kafka's KIP-932, and has no I/O, no clock and no
//! protocol.
//!
//! ```text
//!              acquire                acknowledge
//!   available ────────> acquired ───────────────> done
//!       ^  │               │                        ^
//!       │  └───────────────│── skip_to ─────────────┘
//!       └──── release ─────┘
//! ```
//!
//! The caller reads a partition from [`Ledger::fetch_offset`], acquires the available records for
//! members in offset order, and skips the records that no member wants with [`Ledger::skip_to`].
//! The ledger stores only offsets, so a released record is read from the log again. A record that
//! no current member takes can be set aside with [`Ledger::keep`], and is then neither done nor
//! available.
//!
//! MQTT's shared subscriptions work record by record, as above. Kafka's share groups work by
//! ranges, with deadlines and a delivery limit (`ranges.rs`). Both use one representation, in which
//! consecutive records in the same state form one entry.
//!
//! I-SHARE-1: a record is acquired by at most one member at a time, and is done only once
//! acknowledged, exhausted or skipped. [`Ledger::progress`] names every record that is not done.

mod check;
#[cfg(debug_assertions)]
mod planted;
mod ranges;
mod runs;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use mainstem_record::{Offset, PartitionId};

use self::runs::Runs;
pub use self::{
    check::LedgerViolation,
    ranges::{Available, Pending, Settlement, Snapshot},
    runs::count,
};

/// The internal topic with the state of Kafka's share groups.
pub const STATE_TOPIC: &str = crate::internal_topics::SHARE_GROUP_STATE;

/// A member of a share group or of a shared subscription. An id is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberId(pub u64);

/// A member's report on an acquired record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The record is done.
    Acknowledged,
    /// The record is available again, to any member.
    Released,
    /// The record is available again, to the other members.
    Declined,
}

/// The part of a partition's state that survives a change of coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    pub partition: PartitionId,
    /// No record at or above this offset is done.
    pub next: Offset,
    /// The records below `next` that are not done, in ascending order.
    pub pending: Vec<Offset>,
}

/// The state of all partitions of one group.
#[derive(Debug)]
pub struct Ledger {
    partitions: BTreeMap<PartitionId, SharePartition>,
    /// The records that were acquired singly, by member and sequence.
    held: BTreeMap<(MemberId, u64), (PartitionId, Offset)>,
    /// The number of records that are acquired, released or kept, in all partitions.
    in_flight: usize,
    in_flight_max: usize,
}

#[derive(Debug)]
struct SharePartition {
    /// Every record below this offset is acquired, released, kept or done.
    next: Offset,
    acquired: Runs<Acquired>,
    released: Runs<DeliveryHistory>,
    kept: BTreeSet<Offset>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Acquired {
    member: MemberId,
    /// The member's acquisition sequence. `None` if the record was acquired as part of a range.
    sequence: Option<u64>,
    deadline: Duration,
    history: DeliveryHistory,
}

/// The delivery history of a record in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DeliveryHistory {
    /// The number of ended deliveries that count towards the delivery limit.
    deliveries: i16,
    /// The number of records in the range in which this record was first acquired.
    cohort: usize,
    declined_by: Vec<MemberId>,
}

fn single(offset: Offset) -> Range<Offset> {
    offset..offset.next()
}

// === impl Progress ===

impl Progress {
    /// Creates a progress in which every record below `next` is done.
    pub fn at(partition: PartitionId, next: Offset) -> Self {
        Self {
            partition,
            next,
            pending: Vec::new(),
        }
    }

    /// Returns the start offset, which is the lowest offset that is not done.
    pub fn start(&self) -> Offset {
        self.pending.first().copied().unwrap_or(self.next)
    }
}

// === impl Ledger ===

impl Ledger {
    /// Creates a ledger that continues from `progress`, with the pending records available. No new
    /// record is acquired while `in_flight_max` records are acquired, released or kept.
    pub fn new(progress: &[Progress], in_flight_max: usize) -> Self {
        let restore = |progress: &Progress| {
            let mut partition = SharePartition::new(progress.next);
            partition.release(progress.pending.iter().copied());
            (progress.partition, partition)
        };
        let partitions: BTreeMap<_, _> = progress.iter().map(restore).collect();
        Self {
            in_flight: partitions.values().map(SharePartition::in_flight).sum(),
            partitions,
            held: BTreeMap::new(),
            in_flight_max,
        }
    }

    /// Adds a partition that starts at `start`. Does nothing if the partition is known.
    pub fn add_partition(&mut self, id: PartitionId, start: Offset) {
        let fresh = || SharePartition::new(start);
        self.partitions.entry(id).or_insert_with(fresh);
    }

    /// Removes the partitions for which `keep` returns false.
    pub fn retain_partitions(&mut self, keep: impl Fn(PartitionId) -> bool) {
        // A fresh count of the other partitions would hide a lost record from the checks.
        let removed = self.partitions.iter().filter(|(id, _)| !keep(**id));
        let removed: usize = removed.map(|(_, partition)| partition.in_flight()).sum();
        self.in_flight -= removed;
        self.partitions.retain(|id, _| keep(*id));
        self.held.retain(|_, (id, _)| keep(*id));
    }

    /// The partitions that the ledger follows.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().copied()
    }

    /// The number of records that are acquired, released or kept.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The lowest offset of a partition that may be available.
    pub fn fetch_offset(&self, id: PartitionId) -> Option<Offset> {
        let partition = self.partitions.get(&id)?;
        let released = partition.released.start();
        Some(released.map_or(partition.next, |first| partition.next.min(first)))
    }

    /// Returns the members that have declined a record, or `None` if the record is not available.
    pub fn available(&self, id: PartitionId, offset: Offset) -> Option<&[MemberId]> {
        let partition = self.partitions.get(&id)?;
        let is_new = offset >= partition.next
            && partition.acquired.get(offset).is_none()
            && !partition.kept.contains(&offset);
        let released = partition
            .released
            .get(offset)
            .map(|history| history.declined_by.as_slice());
        released.or(is_new.then_some(&[]))
    }

    /// Acquires an available record, and skips the available records below that offset. `sequence`
    /// must be above the sequences of the records that the member holds. Returns `false` if the
    /// record is not available or the window is full.
    pub fn acquire(
        &mut self,
        (id, offset): (PartitionId, Offset),
        member: MemberId,
        sequence: u64,
    ) -> bool {
        if self.available(id, offset).is_none() {
            return false;
        }

        self.skip_to(id, offset);
        let Some(partition) = self.partitions.get_mut(&id) else {
            return false;
        };
        let history = match partition.released.pop(&single(offset)) {
            Some((_, history)) => history,
            None if self.in_flight >= self.in_flight_max => return false,
            None => {
                self.in_flight += 1;
                DeliveryHistory::new(1)
            }
        };

        let acquired = Acquired {
            member,
            sequence: Some(sequence),
            deadline: Duration::MAX,
            history,
        };
        partition.acquired.insert(single(offset), acquired);
        self.held.insert((member, sequence), (id, offset));
        partition.next = partition.next.max(offset.next());

        true
    }

    /// Marks the available records below `end` as done.
    pub fn skip_to(&mut self, id: PartitionId, end: Offset) {
        self.skip_range(id, &(Offset(i64::MIN)..end));
    }

    /// Sets a released record aside, so that later records can be delivered.
    pub fn keep(&mut self, id: PartitionId, offset: Offset) {
        if let Some(partition) = self.partitions.get_mut(&id)
            && partition.released.pop(&single(offset)).is_some()
        {
            partition.kept.insert(offset);
        }
    }

    /// The partitions that have kept records.
    pub fn keeping(&self) -> Vec<PartitionId> {
        let found = self
            .partitions
            .iter()
            .filter(|(_, partition)| !partition.kept.is_empty());
        found.map(|(id, _)| *id).collect()
    }

    /// Makes the kept records of a partition available again, to any member.
    pub fn release_kept(&mut self, id: PartitionId) {
        if let Some(partition) = self.partitions.get_mut(&id) {
            let kept = std::mem::take(&mut partition.kept);
            partition.release(kept.into_iter());
        }
    }

    /// Marks all kept records as done, and returns the number of those records.
    pub fn skip_kept(&mut self) -> usize {
        let count: usize = self
            .partitions
            .values_mut()
            .map(|partition| std::mem::take(&mut partition.kept).len())
            .sum();
        self.in_flight -= count;
        count
    }

    /// Makes the records from `start` on available again, except the acquired and the kept ones.
    pub fn rewind(&mut self, id: PartitionId, start: Offset) {
        if let Some(partition) = self.partitions.get_mut(&id) {
            partition.next = partition.next.min(start);
        }
    }

    /// Makes a record that is done available again. Does nothing to any other record.
    pub fn reopen(&mut self, id: PartitionId, offset: Offset) {
        if let Some(partition) = self.partitions.get_mut(&id)
            && offset < partition.next
            && partition.acquired.get(offset).is_none()
            && partition.released.get(offset).is_none()
            && !partition.kept.contains(&offset)
        {
            partition.release(std::iter::once(offset));
            self.in_flight += 1;
        }
    }

    /// Applies a member's report. Returns `false`, and changes nothing, if the member does not hold
    /// the record.
    pub fn settle(
        &mut self,
        (id, offset): (PartitionId, Offset),
        member: MemberId,
        outcome: Outcome,
    ) -> bool {
        if !self.holds(member, (id, offset)) {
            return false;
        }
        // Single records have no delivery limit, so a release does not count as a delivery.
        let settlement = match outcome {
            Outcome::Acknowledged => Settlement::Done,
            Outcome::Released | Outcome::Declined => Settlement::Undelivered,
        };
        self.settle_range(id, &single(offset), settlement);
        if outcome == Outcome::Declined
            && let Some(partition) = self.partitions.get_mut(&id)
            && let Some((found, mut history)) = partition.released.pop(&single(offset))
        {
            history.declined_by.push(member);
            partition.released.insert(found, history);
        }
        true
    }

    /// Whether a member has acquired a record.
    pub fn holds(&self, member: MemberId, (id, offset): (PartitionId, Offset)) -> bool {
        let partition = self.partitions.get(&id);
        let acquired = partition.and_then(|partition| partition.acquired.get(offset));
        acquired.is_some_and(|acquired| acquired.member == member)
    }

    /// Returns the records that a member holds, starting with the acquisition `sequence`.
    pub fn held_by(&self, member: MemberId, sequence: u64) -> Vec<(PartitionId, Offset)> {
        let held = self.held.range((member, sequence)..=(member, u64::MAX));
        held.map(|(_, record)| *record).collect()
    }

    /// Returns, for each partition, the state that a successor needs to deliver every record that
    /// is not done.
    pub fn progress(&self) -> Vec<Progress> {
        let of = |(id, partition): (&PartitionId, &SharePartition)| {
            let mut pending: Vec<_> = partition
                .runs()
                .flat_map(|run| (run.start.0..run.end.0).map(Offset))
                .chain(partition.kept.iter().copied())
                .filter(|at| *at < partition.next)
                .collect();
            pending.sort_unstable();
            Progress {
                partition: *id,
                next: partition.next,
                pending,
            }
        };
        self.partitions.iter().map(of).collect()
    }
}

// === impl SharePartition ===

impl SharePartition {
    fn new(next: Offset) -> Self {
        Self {
            next,
            acquired: Runs::new(),
            released: Runs::new(),
            kept: BTreeSet::new(),
        }
    }

    fn in_flight(&self) -> usize {
        self.runs().map(|run| count(&run)).sum::<usize>() + self.kept.len()
    }

    /// The acquired and the released records.
    fn runs(&self) -> impl Iterator<Item = Range<Offset>> {
        let acquired = self.acquired.iter().map(|(run, _)| run);
        acquired.chain(self.released.iter().map(|(run, _)| run))
    }

    /// Makes records available to any member.
    fn release(&mut self, offsets: impl Iterator<Item = Offset>) {
        for offset in offsets {
            if self.released.get(offset).is_none() {
                self.released
                    .insert(single(offset), DeliveryHistory::new(1));
            }
        }
    }
}

// === impl DeliveryHistory ===

impl DeliveryHistory {
    fn new(cohort: usize) -> Self {
        Self {
            deliveries: 0,
            cohort,
            declined_by: Vec::new(),
        }
    }
}
