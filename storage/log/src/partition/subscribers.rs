//! Wakes the subscribers of a partition when the partition's offsets or status change.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{moved::Moved, shared::SharedPartition};

/// The progress of a partition. Neither field ever decreases without a wake-up of all subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The bytes written since the partition was opened, whether readable yet or not.
    pub written_bytes: u64,
    /// The last stable offset.
    pub stable_end: Offset,
}

/// The subscribers of one partition.
#[derive(Default)]
pub(crate) struct Subscribers {
    slots: Mutex<Slots>,
    /// The number of subscribers that are also woken when the log end moves.
    tails: AtomicUsize,
    written_bytes: AtomicU64,
}

/// A slab of subscribers, so that each of thousands of parked fetches is added and removed in
/// constant time.
#[derive(Default)]
struct Slots {
    all: Vec<Option<Subscriber>>,
    free: Vec<usize>,
}

struct Subscriber {
    wake: Wake,
    /// True if the subscriber is also woken when the log end moves.
    tail: bool,
    /// The progress that the partition must reach before new records wake the subscriber.
    threshold: Progress,
}

/// The way in which a subscriber is woken.
pub(crate) enum Wake {
    /// The subscriber watches only this partition.
    One(Arc<Notify>),
    /// The subscriber watches many partitions.
    Many(Arc<Moved>),
}

/// A registration for wake-ups, which lasts until dropped.
#[must_use = "dropping it ends the subscription"]
pub struct Subscription {
    shared: Arc<SharedPartition>,
    slot: usize,
}

// === impl Progress ===

impl Progress {
    /// The threshold that every partition has already reached.
    pub const START: Self = Self {
        written_bytes: 0,
        stable_end: Offset(i64::MIN),
    };

    fn has_reached(self, threshold: Self) -> bool {
        self.written_bytes >= threshold.written_bytes && self.stable_end >= threshold.stable_end
    }
}

// === impl SharedPartition ===

impl SharedPartition {
    /// Counts written bytes. Called with the state locked, as the log end moves past the bytes.
    pub(crate) fn note_written(&self, bytes: u64) {
        let written = &self.subscribers.written_bytes;
        written.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            written_bytes: self.subscribers.written_bytes.load(Ordering::Acquire),
            stable_end: self.ends().stable_end,
        }
    }

    /// Wakes all subscribers. The new state must already be visible.
    pub(crate) fn wake(&self) {
        self.changes.report();
        self.wake_if(|_| true);
    }

    /// Wakes the subscribers whose threshold is reached. Used when the only change is that more
    /// records are readable.
    pub(crate) fn wake_for_records(&self) {
        self.changes.report();
        let progress = self.progress();
        self.wake_if(|subscriber| progress.has_reached(subscriber.threshold));
    }

    /// Wakes the subscribers that follow the log end.
    pub(crate) fn wake_tail(&self) {
        self.changes.report();
        if self.subscribers.tails.load(Ordering::Acquire) > 0 {
            self.wake_if(|subscriber| subscriber.tail);
        }
    }

    fn wake_if(&self, is_due: impl Fn(&Subscriber) -> bool) {
        let slots = self.subscribers.slots.lock();
        for subscriber in slots
            .all
            .iter()
            .flatten()
            .filter(|subscriber| is_due(subscriber))
        {
            subscriber.wake.wake(self.id);
        }
    }

    /// Returns true if a subscriber waits for committed records. Replication follows the log end
    /// and does not count.
    pub(crate) fn has_readers(&self) -> bool {
        let slots = self.subscribers.slots.lock();
        slots
            .all
            .iter()
            .flatten()
            .any(|subscriber| !subscriber.tail)
    }

    pub(crate) fn subscribe(self: &Arc<Self>, wake: Wake, tail: bool) -> Subscription {
        let mut slots = self.subscribers.slots.lock();
        let slot = slots.free.pop().unwrap_or_else(|| {
            slots.all.push(None);
            slots.all.len() - 1
        });
        slots.all[slot] = Some(Subscriber {
            wake,
            tail,
            threshold: Progress::START,
        });
        let tails = &self.subscribers.tails;
        tails.fetch_add(usize::from(tail), Ordering::AcqRel);
        Subscription {
            shared: self.clone(),
            slot,
        }
    }
}

// === impl Wake ===

impl Wake {
    fn wake(&self, id: PartitionId) {
        match self {
            Self::One(notify) => notify.notify_one(),
            Self::Many(moved) => moved.add(id),
        }
    }
}

// === impl Subscription ===

impl Subscription {
    /// Returns the partition's current progress.
    pub fn progress(&self) -> Progress {
        self.shared.progress()
    }

    /// Makes new records wake the subscriber only once the partition has reached both fields of
    /// `threshold`. Other changes, such as a roll or a removal, still wake the subscriber at once.
    ///
    /// To miss nothing, set [`Progress::START`] before inspecting the partition, and set the
    /// resulting threshold afterwards.
    pub fn set_threshold(&self, threshold: Progress) {
        if let Some(subscriber) = &mut self.shared.subscribers.slots.lock().all[self.slot] {
            subscriber.threshold = threshold;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let subscribers = &self.shared.subscribers;
        let mut slots = subscribers.slots.lock();
        if slots.all[self.slot]
            .take()
            .is_some_and(|subscriber| subscriber.tail)
        {
            subscribers.tails.fetch_sub(1, Ordering::AcqRel);
        }
        if slots.free.len() + 1 < slots.all.len() {
            slots.free.push(self.slot);
            return;
        }
        slots.all.clear();
        slots.free.clear();
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription")
            .field("partition", &self.shared.id)
            .finish_non_exhaustive()
    }
}
