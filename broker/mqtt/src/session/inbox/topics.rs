//! The topics of the messages that wait for a client's window. QoS 0 must not pass one of its own topic.
//!
//! They are collected only when QoS 0 meets such messages, so a stream of one QoS pays nothing.

use std::{
    collections::{HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
};

use super::delivery::Delivery;

/// An index of a queue whose messages are numbered in ascending order.
#[derive(Debug, Default)]
pub(super) struct WaitingTopics {
    /// By the hash of a topic, the number of its last message. That may have left the queue.
    last: HashMap<u64, u64>,
    /// The messages up to this number are in `last`.
    indexed: u64,
}

/// Stands for a topic, so that long topics take no more memory.
pub(crate) fn hash(topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    topic.hash(&mut hasher);
    hasher.finish()
}

// === impl WaitingTopics ===

impl WaitingTopics {
    /// Whether `queue` has a message of `topic`. Since the last call, messages have left it only at the front.
    pub(super) fn contains(&mut self, queue: &VecDeque<(u64, Delivery)>, topic: &str) -> bool {
        let Some((first, _)) = queue.front() else {
            return false;
        };
        if self.last.len() > 2 * queue.len() {
            *self = Self::default();
        }
        let known = queue.partition_point(|(number, _)| *number <= self.indexed);
        for (number, delivery) in queue.range(known..) {
            self.last.insert(hash(&delivery.message.topic), *number);
            self.indexed = *number;
        }
        self.last
            .get(&hash(topic))
            .is_some_and(|last| last >= first)
    }
}
