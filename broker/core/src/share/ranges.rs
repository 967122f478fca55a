//! The ledger by ranges of offsets, with deadlines and a delivery limit, as Kafka's share groups use it.

use std::{ops::Range, time::Duration};

use mainstem_record::{Offset, PartitionId};

use super::{Acquired, History, Ledger, MemberId, count};

/// The part of a partition's state that survives its leader, with delivery counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// No record at or above it is done, or has a delivery that counts.
    pub next: Offset,
    /// The records below `next` that are not done, in ascending order.
    pub pending: Vec<Pending>,
}

/// Consecutive records that are not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// Their offsets.
    pub offsets: Range<Offset>,
    /// Their deliveries that have ended. So a failover does not exhaust an acquired record.
    pub deliveries: i16,
}

/// Consecutive records that can be acquired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Available {
    /// Their offsets. New records have no end.
    pub offsets: Range<Offset>,
    /// How often they have been delivered.
    pub deliveries: i16,
    /// How many records were acquired together with them at first; `None` for new records.
    pub cohort: Option<usize>,
}

/// What becomes of acquired records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// They are accepted or rejected, and so done.
    Done,
    /// They are available again, unless they have been delivered so often. Then they are exhausted,
    /// and so done.
    Released(i16),
    /// They are available again, and the member has never got them.
    Undelivered,
    /// They stay acquired until this time.
    LockedUntil(Duration),
}

// === impl Snapshot ===

impl Snapshot {
    /// Every record below `next` is done.
    pub fn at(next: Offset) -> Self {
        let pending = Vec::new();
        Self { next, pending }
    }

    /// The start offset: the lowest one that is not done.
    pub fn start(&self) -> Offset {
        let first = self.pending.first();
        first.map_or(self.next, |first| first.offsets.start)
    }
}

// === impl Ledger ===

impl Ledger {
    /// A ledger of one partition that continues from `snapshot`, whose pending records are available.
    pub fn restore(id: PartitionId, snapshot: &Snapshot) -> Self {
        let mut ledger = Self::new(&[], usize::MAX);
        ledger.add_partition(id, snapshot.next);
        for pending in &snapshot.pending {
            let history = History {
                deliveries: pending.deliveries,
                ..History::new(count(&pending.offsets))
            };
            ledger.in_flight += history.cohort;
            if let Some(partition) = ledger.partitions.get_mut(&id) {
                partition.released.insert(pending.offsets.clone(), history);
            }
        }
        ledger
    }

    /// What a successor needs of a partition. Acquiring records does not change it.
    pub fn snapshot(&self, id: PartitionId) -> Option<Snapshot> {
        let partition = self.partitions.get(&id)?;
        let acquired = partition.acquired.iter().map(|(at, it)| (at, &it.history));
        let all = acquired.chain(partition.released.iter());
        let all = all.map(|(offsets, history)| Pending {
            offsets,
            deliveries: history.deliveries,
        });
        let mut pending: Vec<_> = all.collect();
        pending.sort_unstable_by_key(|it| it.offsets.start);
        pending.dedup_by(|next, before| {
            let joins =
                before.offsets.end == next.offsets.start && before.deliveries == next.deliveries;
            if joins {
                before.offsets.end = next.offsets.end;
            }
            joins
        });
        let new = pending.pop_if(|it| it.deliveries == 0 && it.offsets.end == partition.next);
        let next = new.map_or(partition.next, |new| new.offsets.start);
        Some(Snapshot { next, pending })
    }

    /// The offsets from the lowest one that is acquired or available to the first new one.
    pub fn window(&self, id: PartitionId) -> Option<Range<Offset>> {
        let start = self.fetch_offset(id)?;
        let partition = self.partitions.get(&id)?;
        let acquired = partition.acquired.start();
        Some(acquired.map_or(start, |first| first.min(start))..partition.next)
    }

    /// The first available records at or above `from`. New records are taken in order, so there are
    /// none if `from` is above the first of them.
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

    /// Acquires the available records among `offsets`, without a deadline. The caller limits how many
    /// are in flight.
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
            let history = History::new(count(&new));
            self.in_flight += history.cohort;
            partition.acquired.insert(new, by_member(history));
            partition.next = offsets.end;
        }
    }

    /// Marks the available records among `offsets` as done. Unlike [`Ledger::skip_to`], it leaves a
    /// lower record that was released while the caller read the log.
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
        while let Some((found, acquired)) = partition.and_then(|it| it.acquired.first_in(&rest))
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
        let (mut rest, mut selected) = (offsets.clone(), Vec::new());
        let partition = self.partitions.get(&id);
        while let Some((found, acquired)) = partition.and_then(|it| it.acquired.first_in(&rest)) {
            rest.start = found.end;
            selected.extend(select(acquired.member, acquired.deadline).then_some(found));
        }
        selected
    }

    /// When the first lock expires; [`Duration::MAX`] if none does.
    pub fn deadline(&self) -> Duration {
        let all = self.partitions.values().flat_map(|it| it.acquired.iter());
        let first = all.map(|(_, acquired)| acquired.deadline).min();
        first.unwrap_or(Duration::MAX)
    }

    /// Settles the acquired records among `offsets`, whichever member holds them. Returns how many are
    /// exhausted.
    pub fn settle_range(
        &mut self,
        id: PartitionId,
        offsets: &Range<Offset>,
        settlement: Settlement,
    ) -> usize {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return 0;
        };
        let (mut rest, mut exhausted) = (offsets.clone(), 0);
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
            match is_done {
                true => self.in_flight -= count(&found),
                false => partition.released.insert(found, history),
            }
        }
        exhausted
    }
}
