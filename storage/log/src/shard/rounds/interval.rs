//! Syncs the partitions with [`crate::Flush::Interval`] together.
//!
//! With a timer and a sync for each partition, a stream of small messages costs more the more
//! partitions it is spread over. So a shard has one timer for each length of interval. The first
//! write starts the timer, and partitions that are written later join it, which only brings their
//! syncs forward. If several of the partitions have little to sync, one journal record serves them
//! all. The other partitions are synced in place.
//!
//! The syncs for `mainstem.flush.interval.bytes`, a seal and a recovery point are always in place.
//! With `mainstem.journal.bytes=0`, each partition has its own timer.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};

use crate::shard::{Shard, ShardCore};

/// The fewest partitions for which a journal record saves a sync.
const SHARING_PARTITIONS_MIN: usize = 2;

/// The demand at which a shard creates its journal. Filling a ring with zeros is expensive, so a
/// short burst must not cause that.
const DEMAND_MIN: usize = 64;

/// The journals are created for intervals only if all together take at most the free space divided
/// by this number. A small disk thus keeps its space for records.
const FREE_SPACE_PART: u64 = 64;

/// The running interval timers of one shard.
#[derive(Default)]
pub(crate) struct IntervalTimers {
    /// The slots of the partitions that wait, by the length of the interval. A slot may be stale.
    slots: BTreeMap<Duration, Vec<usize>>,
    /// The deadline and the length of each interval, nearest deadline first.
    deadlines: BinaryHeap<Reverse<(Duration, Duration)>>,
    /// The need for a journal while the shard has none. Each expired timer adds its small syncs,
    /// and subtracts [`SHARING_PARTITIONS_MIN`].
    demand: usize,
}

// === impl IntervalTimers ===

impl IntervalTimers {
    /// Makes the partition in `slot` due at most `interval` after `now`.
    pub(crate) fn join(&mut self, interval: Duration, slot: usize, now: Duration) {
        let slots = self.slots.entry(interval).or_default();
        if slots.is_empty() {
            let deadline = now.saturating_add(interval);
            self.deadlines.push(Reverse((deadline, interval)));
        }
        slots.push(slot);
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let Reverse((deadline, _)) = self.deadlines.peek()?;
        Some(*deadline)
    }

    /// Removes the next timer that has expired, and returns each of its slots once.
    fn pop_due(&mut self, now: Duration) -> Option<Vec<usize>> {
        self.next_deadline().filter(|deadline| *deadline <= now)?;
        let Reverse((_, interval)) = self.deadlines.pop()?;
        let mut slots = self.slots.remove(&interval)?;
        slots.sort_unstable();
        slots.dedup();
        Some(slots)
    }
}

// === impl Shard ===

impl Shard {
    /// Requests the syncs of the partitions whose interval is over.
    pub(in crate::shard) fn end_intervals(&mut self) {
        while let Some(slots) = self.core.intervals.pop_due(self.core.now) {
            let small_syncs = self.count_small_syncs(&slots);
            if self.core.journal.is_none() {
                note_demand(&mut self.core, small_syncs);
            }
            for slot in slots {
                let Some(Some(writer)) = self.writers.get_mut(slot) else {
                    continue;
                };
                if small_syncs >= SHARING_PARTITIONS_MIN {
                    writer.shared_interval_over(&mut self.core);
                } else {
                    writer.interval_over(&mut self.core);
                }
            }
        }
    }

    /// Returns the number of the partitions in `slots` that a journal record should serve.
    fn count_small_syncs(&self, slots: &[usize]) -> usize {
        // The journal leaves segment files unsynced. If the active segments cannot all stay open,
        // appends would wait for the sync of each file that is closed.
        let options = &self.core.options;
        let partitions = self.writers.len() - self.free.len();
        if partitions * options.shards > options.open_files_max / 2 {
            return 0;
        }
        let writers = slots
            .iter()
            .filter_map(|slot| self.writers.get(*slot)?.as_deref());
        writers.filter(|writer| writer.has_small_sync()).count()
    }
}

/// Asks for the journal once the shard has had many small syncs at the same times.
fn note_demand(core: &mut ShardCore, small_syncs: usize) {
    let demand = &mut core.intervals.demand;
    *demand = (*demand + small_syncs).saturating_sub(SHARING_PARTITIONS_MIN);
    if *demand < DEMAND_MIN {
        return;
    }
    *demand = 0;
    let options = &core.options;
    let rings = options.ring_bytes().saturating_mul(options.shards as u64);
    let space = core.env.fs.space(&options.dir);
    if space.is_ok_and(|space| rings <= space.available / FREE_SPACE_PART) {
        core.journal_wanted = true;
    }
}
