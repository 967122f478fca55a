//! Which messages of a link are set aside, by order key, and where their records are. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mainstem_record::Offset;

use crate::api::SetAsideTopic;

/// The bytes that a message counts against the link's bound beside its value. This bounds the index too.
pub(super) const OVERHEAD_BYTES: usize = 128;
/// The most topics in a link's status.
const TOPICS_SHOWN_MAX: usize = 100;

#[derive(Debug, Clone, Copy)]
pub(super) struct Stored {
    pub(super) number: u64,
    pub(super) offset: Offset,
    /// The size of the message, including [`OVERHEAD_BYTES`].
    pub(super) bytes: usize,
}

/// The messages of one order key, by rising number. It is never empty.
struct Group {
    messages: VecDeque<Stored>,
    /// The reason of the remote's last rejection.
    reason: String,
}

#[derive(Default)]
pub(super) struct Index {
    groups: BTreeMap<String, Group>,
    /// The order keys that `link retry` is sending. One leaves when it is rejected again or goes live.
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

    /// The remote has rejected a retried message again, so the retry of its order key ends.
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
        let group = self.groups.get(key).filter(|_| self.retried.contains(key));
        group.is_some_and(|Group { messages, .. }| {
            let place = messages.binary_search_by_key(&number, |message| message.number);
            place.is_ok_and(|place| messages[place].offset == offset)
        })
    }

    /// The oldest message that is being retried, with its order key.
    pub(super) fn first_retried(&self) -> Option<(String, Stored)> {
        let firsts = self.retried.iter();
        let firsts = firsts.filter_map(|key| Some((key, *self.messages(key).next()?)));
        let (key, stored) = firsts.min_by_key(|(_, stored)| stored.offset)?;
        Some((key.clone(), stored))
    }

    /// The retried order keys that have no message left.
    pub(super) fn drained(&self) -> BTreeSet<String> {
        let drained = self.retried.iter();
        drained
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
