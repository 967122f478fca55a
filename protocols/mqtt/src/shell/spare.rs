//! Queues that a thread lends to the connection that is awake.
//!
//! An idle connection must hold no buffers, and a device wakes for each message. With one spare
//! queue on each thread, a message need not allocate that queue.

use std::{cell::Cell, collections::VecDeque};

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
