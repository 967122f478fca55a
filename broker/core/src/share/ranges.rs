//! The ledger's operations on ranges of offsets, with deadlines and a delivery limit, for Kafka's
//! share groups.

use std::{ops::Range, time::Duration};

use mainstem_record::{Offset, PartitionId};

use super::{Acquired, DeliveryHistory, Ledger, MemberId, count};

/// The part of a partition's state that survives a change of leader, including delivery counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// No record at or above this offset is done, or has a counted delivery.
    pub next: Offset,
    /// The records below `next` that are not done, in ascending order.
    pub pending: Vec<Pending>,
}

/// Consecutive records that are not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    pub offsets: Range<Offset>,
    /// The number of ended deliveries. A delivery in flight is not counted, so a failover does not
    /// exhaust an acquired record.
    pub deliveries: i16,
}

/// Consecutive records that can be acquired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Available {
    /// The offsets of the records. A range of new records is unbounded.
    pub offsets: Range<Offset>,
    /// The number of earlier deliveries.
    pub deliveries: i16,
    /// The number of records in the range in which these records were first acquired. `None` for
    /// new records.
    pub cohort: Option<usize>,
}

/// The next state of acquired records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// The records are accepted or rejected, and so done.
    Done,
    /// The records are available again. Records that have reached this delivery limit are instead
    /// exhausted, and so done.
    Released(i16),
    /// The records are available again, and the attempt does not count as a delivery.
    Undelivered,
    /// The records stay acquired until this time.
    LockedUntil(Duration),
}

// === impl Snapshot ===

impl Snapshot {
    /// Creates a snapshot in which every record below `next` is done.
    pub fn at(next: Offset) -> Self {
        let pending = Vec::new();
        Self { next, pending }
    }

    /// Returns the start offset, which is the lowest offset that is not done.
    pub fn start(&self) -> Offset {
        let first = self.pending.first();
        first.map_or(self.next, |first| first.offsets.start)
    }
}

// === impl Ledger ===

impl Ledger {
    /// Creates a ledger of one partition that continues from `snapshot`, with the pending records
    /// available.
    pub fn restore(id: PartitionId, snapshot: &Snapshot) -> Self {
        let mut ledger = Self::new(&[], usize::MAX);
        ledger.add_partition(id, snapshot.next);
        for pending in &snapshot.pending {
            let history = DeliveryHistory {
                deliveries: pending.deliveries,
                ..DeliveryHistory::new(count(&pending.offsets))
            };
            ledger.in_flight += history.cohort;
            if let Some(partition) = ledger.partitions.get_mut(&id) {
                partition.released.insert(pending.offsets.clone(), history);
            }
        }
        ledger
    }

    /// Returns the state of a partition that a successor needs. Acquiring records does not change
    /// the snapshot.
    pub fn snapshot(&self, id: PartitionId) -> Option<Snapshot> {
        let partition = self.partitions.get(&id)?;
        let acquired = partition
            .acquired
            .iter()
            .map(|(at, acquired)| (at, &acquired.history));
        let mut pending: Vec<_> = acquired
            .chain(partition.released.iter())
            .map(|(offsets, history)| Pending {
                offsets,
                deliveries: history.deliveries,
            })
            .collect();

        pending.sort_unstable_by_key(|run| run.offsets.start);
        pending.dedup_by(|next, before| {
            let joins =
                before.offsets.end == next.offsets.start && before.deliveries == next.deliveries;
            if joins {
                before.offsets.end = next.offsets.end;
            }
            joins
        });

        let new = pending.pop_if(|last| last.deliveries == 0 && last.offsets.end == partition.next);
        let next = new.map_or(partition.next, |new| new.offsets.start);
        Some(Snapshot { next, pending })
    }

    /// Returns the range from the lowest acquired or available offset to the first new offset.
    pub fn window(&self, id: PartitionId) -> Option<Range<Offset>> {
        let start = self.fetch_offset(id)?;
        let partition = self.partitions.get(&id)?;
        let acquired = partition.acquired.start();
        Some(acquired.map_or(start, |first| first.min(start))..partition.next)
    }

    /// Returns the first available records at or above `from`. New records are taken in order, so
    /// none are available if `from` is above the first new record.
    pub fn first_available(&self, id: PartitionId, from: Offset) -> Option<Available> {
        let partition = self.partitions.get(&id)?;
        let found = partition.released.first_in(&(from..partition.next));
        if let Some((offsets, history)) = found {
            return Some(Available {
                offsets,
                deliveries: history.deliveries,
                cohort: Some(history.cohort),
            });
        }
        (from <= partition.next).then_some(Available {
            offsets: partition.next..Offset(i64::MAX),
            deliveries: 0,
            cohort: None,
        })
    }

    /// Acquires the available records among `offsets`, without a deadline. The caller must limit
    /// the number of records in flight.
    pub fn acquire_range(&mut self, id: PartitionId, offsets: &Range<Offset>, member: MemberId) {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return;
        };
        let by_member = |history| Acquired {
            member,
            sequence: None,
            deadline: Duration::MAX,
            history,
        };
        while let Some((found, history)) = partition.released.pop(offsets) {
            partition.acquired.insert(found, by_member(history));
        }
        if offsets.contains(&partition.next) {
            let new = partition.next..offsets.end;
            let history = DeliveryHistory::new(count(&new));
            self.in_flight += history.cohort;
            partition.acquired.insert(new, by_member(history));
            partition.next = offsets.end;
        }
    }

    /// Marks the available records among `offsets` as done. Unlike [`Ledger::skip_to`], this call
    /// spares a lower record that was released while the caller read the log.
    pub fn skip_range(&mut self, id: PartitionId, offsets: &Range<Offset>) {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return;
        };
        while let Some((found, _)) = partition.released.pop(offsets) {
            self.in_flight -= count(&found);
        }
        if offsets.contains(&partition.next) {
            partition.next = offsets.end;
        }
    }

    /// Whether a member has acquired all of these records.
    pub fn holds_range(&self, id: PartitionId, offsets: &Range<Offset>, member: MemberId) -> bool {
        let mut rest = offsets.clone();
        let partition = self.partitions.get(&id);
        while let Some((found, acquired)) =
            partition.and_then(|partition| partition.acquired.first_in(&rest))
            && found.start == rest.start
            && acquired.member == member
        {
            rest.start = found.end;
        }
        rest.is_empty()
    }

    /// The acquired records among `offsets` whose member and deadline `select` accepts.
    pub fn locks(
        &self,
        id: PartitionId,
        offsets: &Range<Offset>,
        select: impl Fn(MemberId, Duration) -> bool,
    ) -> Vec<Range<Offset>> {
        let mut rest = offsets.clone();
        let mut selected = Vec::new();
        let partition = self.partitions.get(&id);
        while let Some((found, acquired)) =
            partition.and_then(|partition| partition.acquired.first_in(&rest))
        {
            rest.start = found.end;
            selected.extend(select(acquired.member, acquired.deadline).then_some(found));
        }
        selected
    }

    /// Returns the time at which the first lock expires, or [`Duration::MAX`] if no lock has a
    /// deadline.
    pub fn deadline(&self) -> Duration {
        let all = self
            .partitions
            .values()
            .flat_map(|partition| partition.acquired.iter());
        let first = all.map(|(_, acquired)| acquired.deadline).min();
        first.unwrap_or(Duration::MAX)
    }

    /// Settles the acquired records among `offsets`, whichever member holds the records. Returns
    /// the number of exhausted records.
    pub fn settle_range(
        &mut self,
        id: PartitionId,
        offsets: &Range<Offset>,
        settlement: Settlement,
    ) -> usize {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return 0;
        };

        let mut rest = offsets.clone();
        let mut exhausted = 0;
        while let Some((found, mut acquired)) = partition.acquired.pop(&rest) {
            rest.start = found.end;
            if let Settlement::LockedUntil(deadline) = settlement {
                acquired.deadline = deadline;
                partition.acquired.insert(found, acquired);
                continue;
            }

            if let Some(sequence) = acquired.sequence {
                self.held.remove(&(acquired.member, sequence));
            }
            let mut history = acquired.history;
            let is_done = match settlement {
                Settlement::Released(deliveries_max) => {
                    history.deliveries = history.deliveries.saturating_add(1);
                    let is_exhausted = history.deliveries >= deliveries_max;
                    exhausted += usize::from(is_exhausted) * count(&found);
                    is_exhausted
                }
                other => other == Settlement::Done,
            };

            #[cfg(debug_assertions)]
            if !is_done && super::planted::LOSES_RELEASE.take() {
                continue;
            }
            if is_done {
                self.in_flight -= count(&found);
            } else {
                partition.released.insert(found, history)
            }
        }

        exhausted
    }
}
