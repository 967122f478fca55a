//! Queues that a thread lends to the connection that is awake.
//!
//! An idle connection must hold no buffers, and a device wakes for each message. With one spare
//! queue on each thread, a message need not allocate that queue.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

/// The largest capacity that a thread keeps, in entries.
const CAPACITY_MAX: usize = 256;

/// An empty queue for a `thread_local!`.
pub(super) struct SpareQueue<T>(Cell<VecDeque<T>>);

impl<T> SpareQueue<T> {
    pub(super) const fn new() -> Self {
        Self(Cell::new(VecDeque::new()))
    }

    /// Gives the spare memory to `queue`, unless `queue` has memory.
    pub(super) fn lend(&self, queue: &mut VecDeque<T>) {
        if queue.capacity() == 0 {
            *queue = self.0.take();
        }
    }

    /// Takes the memory of `queue` away, if `queue` is empty.
    pub(super) fn take_back(&self, queue: &mut VecDeque<T>) {
        if queue.is_empty() && queue.capacity() > 0 {
            let spare = std::mem::take(queue);
            if spare.capacity() <= CAPACITY_MAX {
                self.0.set(spare);
            }
        }
    }
}

/// Empty queues with room for one entry, for a `thread_local!`. They serve an entry that outlasts
/// a poll, so that all the devices of one pass of the pacer need a queue at the same time.
pub(super) struct SpareSlots<T>(RefCell<Vec<VecDeque<T>>>);

impl<T> SpareSlots<T> {
    pub(super) const fn new() -> Self {
        Self(RefCell::new(Vec::new()))
    }

    /// Returns an empty queue with room for one entry.
    pub(super) fn lend(&self) -> VecDeque<T> {
        let spare = self.0.borrow_mut().pop();
        spare.unwrap_or_else(|| VecDeque::with_capacity(1))
    }

    /// Takes the memory of `queue` away, if `queue` is empty.
    pub(super) fn take_back(&self, queue: &mut VecDeque<T>) {
        if queue.is_empty() && queue.capacity() > 0 {
            let spare = std::mem::take(queue);
            let mut slots = self.0.borrow_mut();
            if spare.capacity() == 1 && slots.len() < CAPACITY_MAX {
                slots.push(spare);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_a_bounded_number_of_empty_slots() {
        let spare = SpareSlots::<u64>::new();
        let mut used = spare.lend();
        used.push_back(7);
        spare.take_back(&mut used);
        assert_eq!(used, [7]);
        spare.take_back(&mut VecDeque::with_capacity(2));
        assert!(spare.0.borrow().is_empty());

        let mut queues: Vec<_> = (0..=CAPACITY_MAX).map(|_| spare.lend()).collect();
        for queue in &mut queues {
            spare.take_back(queue);
            assert_eq!(queue.capacity(), 0);
        }
        assert_eq!(spare.lend().capacity(), 1);
        assert_eq!(spare.0.borrow().len(), CAPACITY_MAX - 1);
    }
}
