//! An index of the topics of the messages that wait for a client's window. A QoS 0 message must not
//! pass a waiting message of the same topic.
//!
//! The index is built only when QoS 0 meets waiting messages, so a stream of one QoS pays nothing.

use std::{
    collections::{HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
};

use super::delivery::Delivery;

/// An index of the MQTT topics in a delivery queue, which tells whether a QoS 0 message would
/// overtake a waiting message of the same topic. The queue's messages are numbered in ascending
/// order.
#[derive(Debug, Default)]
pub(super) struct WaitingTopics {
    /// The queue sequence number of each MQTT topic's last message, by the hash of the topic. That
    /// message may have left the queue.
    last: HashMap<u64, u64>,
    /// The sequence number of the last queued message whose topic has been added to the index.
    indexed: u64,
}

/// Hashes a topic, so that long topics take no more memory than short ones.
pub(crate) fn hash(topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    topic.hash(&mut hasher);
    hasher.finish()
}

// === impl WaitingTopics ===

impl WaitingTopics {
    /// Whether `queue` has a message of `topic`. Between calls, messages may leave the queue only
    /// at the front.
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
