//! The deadlines of a coordinator, which one task serves from one heap.
//!
//! An entry cannot be removed from the heap. So an owner adds an entry only for a deadline that
//! precedes the owner's earliest entry. When a deadline is postponed, as with every heartbeat, the
//! entry stays. The owner then gets one spurious wake-up, and adds a new entry.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::StateLog;

/// The task's sleep when the heap is empty. A new entry wakes the task.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// Deadlines of items of type `T`.
pub struct Timers<T> {
    heap: Mutex<BinaryHeap<Reverse<Due<T>>>>,
    earlier: Notify,
}

struct Due<T> {
    at: Duration,
    /// Orders entries with the same deadline.
    name: Arc<str>,
    item: T,
}

// === impl Timers ===

impl<T> Timers<T> {
    /// Calls `tick` with each item and deadline once the deadline has passed. Runs until the node
    /// stops.
    pub async fn run(&self, log: &dyn StateLog, tick: impl Fn(T, Duration)) {
        loop {
            let earlier = self.earlier.notified();
            let now = log.env().now();
            while let Some(due) = self.take_due(now) {
                tick(due.item, due.at);
            }
            let wait = self.next().map_or(IDLE_SLEEP, |at| at.saturating_sub(now));
            tokio::select! {
                biased;
                () = log.stop().cancelled() => return,
                () = earlier => {}
                () = log.env().sleep(wait) => {}
            }
        }
    }

    /// Schedules `item` for the time `at`. `name` orders items with the same deadline.
    pub fn add(&self, at: Duration, name: Arc<str>, item: T) {
        let mut heap = self.heap.lock();
        let is_earliest = heap.peek().is_none_or(|Reverse(first)| at < first.at);
        heap.push(Reverse(Due { at, name, item }));
        drop(heap);
        if is_earliest {
            self.earlier.notify_one();
        }
    }

    fn next(&self) -> Option<Duration> {
        self.heap.lock().peek().map(|Reverse(first)| first.at)
    }

    fn take_due(&self, now: Duration) -> Option<Due<T>> {
        let mut heap = self.heap.lock();
        if heap.peek().is_some_and(|Reverse(first)| first.at <= now) {
            return heap.pop().map(|Reverse(due)| due);
        }
        None
    }
}

// === impl Due ===

impl<T> Ord for Due<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.at
            .cmp(&other.at)
            .then_with(|| self.name.cmp(&other.name))
    }
}

impl<T> PartialOrd for Due<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Due<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for Due<T> {}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self {
            heap: Mutex::default(),
            earlier: Notify::new(),
        }
    }
}
