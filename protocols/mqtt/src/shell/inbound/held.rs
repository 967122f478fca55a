//! Keeps a link's messages from overtaking a rejected one.
//!
//! A link sends a rejected message again, and cannot recall the later messages in flight. So a
//! rejection holds its topic: the later publishes to that topic are turned away too, until one has
//! the DUP flag, by which the link says that it has seen the rejection.
//!
//! A client has at most Receive Maximum unanswered publishes. So a hold also ends once that many
//! have followed the topic's last one, which bounds its memory.

use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash, Hasher},
};

/// The held topics of one link's connection.
#[derive(Debug)]
pub(super) struct HeldTopics {
    receive_maximum: u64,
    /// The number of publishes that were checked.
    checked: u64,
    /// The oldest first.
    holds: VecDeque<Hold>,
}

#[derive(Debug)]
struct Hold {
    /// The topic's hash, so that a long topic takes no more memory.
    key: u64,
    /// The hold ends after the publish of this number.
    last: u64,
}

impl HeldTopics {
    pub(super) fn new(receive_maximum: u16) -> Self {
        Self {
            receive_maximum: receive_maximum.into(),
            checked: 0,
            holds: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holds.is_empty()
    }

    pub(super) fn has(&self, topic: &str) -> bool {
        let key = key_of(topic);
        self.holds.iter().any(|hold| hold.key == key)
    }

    /// Notes that a publish to `topic` was rejected.
    pub(super) fn hold(&mut self, topic: &str) {
        let key = key_of(topic);
        self.holds.retain(|hold| hold.key != key);
        self.holds.push_back(Hold {
            key,
            last: self.checked + self.receive_maximum,
        });
    }

    /// Checks the connection's next publish of QoS 1 or 2, and returns whether it may be stored.
    pub(super) fn admits(&mut self, topic: &str, is_dup: bool) -> bool {
        self.checked += 1;
        let key = key_of(topic);
        let is_over = |hold: &Hold| hold.last < self.checked || (is_dup && hold.key == key);
        self.holds.retain(|hold| !is_over(hold));

        if !self.has(topic) {
            return true;
        }
        self.hold(topic);
        false
    }
}

fn key_of(topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    topic.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_held_until_its_publish_has_dup() {
        let mut held = HeldTopics::new(10);
        held.hold("a");

        assert!(!held.admits("a", false));
        assert!(held.admits("b", false));
        assert!(held.admits("b", true));
        assert!(!held.admits("a", false));
        assert!(held.admits("a", true));
        assert!(held.is_empty());
    }

    #[test]
    fn a_hold_outlasts_all_that_can_be_in_flight_behind_the_topics_last_publish() {
        let mut held = HeldTopics::new(3);
        held.hold("a");

        for _ in 0..5 {
            assert!(held.admits("b", false) && held.admits("b", false));
            assert!(!held.admits("a", false));
        }
        assert!((0..4).all(|_| held.admits("b", false)));
        assert!(held.is_empty());
    }
}
