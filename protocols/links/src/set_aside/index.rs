//! The in-memory index of a link's set-aside messages. The index groups the messages by order key,
//! and holds the offset of each message's record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mainstem_admin_types::links::SetAsideTopic;
use mainstem_record::Offset;

use crate::outbox::FOLLOWS_REJECTED;

/// The bytes that a message counts against the link's bound besides the value. The overhead also
/// bounds the index.
pub(super) const OVERHEAD_BYTES: usize = 128;
/// The most topics in a link's status.
pub(super) const TOPICS_SHOWN_MAX: usize = 100;

#[derive(Debug, Clone, Copy)]
pub(super) struct Stored {
    pub(super) number: u64,
    pub(super) offset: Offset,
    /// The size of the message, including [`OVERHEAD_BYTES`].
    pub(super) bytes: usize,
}

/// The messages of one order key, by rising number. A group is never empty.
struct Group {
    messages: VecDeque<Stored>,
    /// The reason of the last rejection.
    reason: String,
}

#[derive(Default)]
pub(super) struct Index {
    groups: BTreeMap<String, Group>,
    /// The order keys that `link retry` is sending. A key is removed when rejected again or when
    /// the key goes live.
    pub(super) retried: BTreeSet<String>,
    pub(super) count: u64,
    pub(super) bytes: usize,
    /// The highest number that a message has had.
    pub(super) last_number: u64,
}

impl Index {
    pub(super) fn add(&mut self, key: &str, reason: &str, stored: Stored) {
        let group = self.groups.entry(key.to_owned()).or_insert_with(|| Group {
            messages: VecDeque::new(),
            reason: reason.to_owned(),
        });
        group.messages.push_back(stored);
        self.count += 1;
        self.bytes += stored.bytes;
        self.last_number = stored.number;
    }

    /// Adds a message that an earlier run of the link has set aside.
    pub(super) fn load(&mut self, key: &str, reason: &str, stored: Stored) {
        // The rejected message has passed or was skipped, so a retry had begun.
        if reason == FOLLOWS_REJECTED && !self.groups.contains_key(key) {
            self.retried.insert(key.to_owned());
        }
        self.add(key, reason, stored);
    }

    /// Begins the retry of one order key, or of all keys. Returns the number of messages.
    pub(super) fn retry(&mut self, key: Option<&str>) -> usize {
        let mut count = 0;
        for (held, group) in &self.groups {
            if key.is_none_or(|key| key == held) {
                count += group.messages.len();
                self.retried.insert(held.clone());
            }
        }
        count
    }

    /// Ends the retries of the order keys that have no message left.
    pub(super) fn end_drained_retries(&mut self) {
        self.retried.retain(|key| self.groups.contains_key(key));
    }

    pub(super) fn remove(&mut self, key: &str, number: u64) {
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        let place = group
            .messages
            .binary_search_by_key(&number, |message| message.number);
        if let Some(removed) = place.ok().and_then(|place| group.messages.remove(place)) {
            self.count -= 1;
            self.bytes -= removed.bytes;
        }
        if group.messages.is_empty() {
            self.groups.remove(key);
        }
    }

    /// Ends the retry of an order key, because a retried message is rejected again.
    pub(super) fn reject(&mut self, key: &str, reason: &str) {
        if let Some(group) = self.groups.get_mut(key) {
            reason.clone_into(&mut group.reason);
            self.retried.remove(key);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = String> {
        self.groups.keys().cloned()
    }

    pub(super) fn messages(&self, key: &str) -> impl ExactSizeIterator<Item = &Stored> {
        let group = self.groups.get(key);
        group.map(|group| group.messages.iter()).unwrap_or_default()
    }

    pub(super) fn last_number_of(&self, key: &str) -> Option<u64> {
        Some(self.groups.get(key)?.messages.back()?.number)
    }

    /// Whether a record that was read is the present one of a message that is being retried.
    pub(super) fn is_retried(&self, key: &str, number: u64, offset: Offset) -> bool {
        if !self.retried.contains(key) {
            return false;
        }

        self.groups.get(key).is_some_and(|Group { messages, .. }| {
            let place = messages.binary_search_by_key(&number, |message| message.number);
            place.is_ok_and(|place| messages[place].offset == offset)
        })
    }

    /// Returns the order key and the position of the oldest message that is being retried.
    pub(super) fn first_retried(&self) -> Option<(String, Stored)> {
        let (key, stored) = self
            .retried
            .iter()
            .filter_map(|key| Some((key, *self.messages(key).next()?)))
            .min_by_key(|(_, stored)| stored.offset)?;
        Some((key.clone(), stored))
    }

    /// The retried order keys that have no message left.
    pub(super) fn drained(&self) -> BTreeSet<String> {
        self.retried
            .iter()
            .filter(|key| !self.groups.contains_key(*key))
            .cloned()
            .collect()
    }

    pub(super) fn topics(&self) -> Vec<SetAsideTopic> {
        let groups = self.groups.iter().take(TOPICS_SHOWN_MAX);
        let topics = groups.map(|(key, group)| SetAsideTopic {
            topic: key.clone(),
            messages: group.messages.len() as u64,
            reason: group.reason.clone(),
        });
        topics.collect()
    }
}
