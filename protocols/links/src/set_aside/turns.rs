//! The turns in which held topics are retried at a remote that rejects by closing the connection. This
//! module does no I/O.
//!
//! Such a close fails all messages in flight, so a topic that is still denied would keep the others held.
//! A retry therefore begins with one topic, doubles their number whenever those have passed, and ends at
//! the first close. The topics that were rejected last have the last turn.

use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Turns {
    /// The order keys that the present retry has not reached.
    waiting: VecDeque<String>,
    /// The number of keys in the next turn.
    size: usize,
}

impl Turns {
    /// Begins a retry of `keys`, each with the rank of its last rejection, unless one is running.
    pub(super) fn begin(&mut self, mut keys: Vec<(u64, String)>) {
        if self.waiting.is_empty() {
            keys.sort_unstable();
            self.waiting = keys.into_iter().map(|(_, key)| key).collect();
            self.size = 1;
        }
    }

    /// Returns the keys of the next turn.
    pub(super) fn next(&mut self) -> Vec<String> {
        let count = self.size.min(self.waiting.len());
        self.size = count * 2;
        self.waiting.drain(..count).collect()
    }
}
