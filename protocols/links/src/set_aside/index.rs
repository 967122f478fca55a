//! The in-memory index of a link's set-aside messages. The index groups the messages by order key,
//! and holds the offset of each message's record.
//!
//! A **held** message keeps the later ones of its order key waiting, and they are retried in order.
//! An **unfit** message was too large or invalid. It holds nothing, and is retried by itself.
//! A [`Remainder`] has the place of a held message, and counts for all that it stands for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mainstem_admin_types::links::SetAsideTopic;
use mainstem_record::{Offset, PartitionId};

use super::{remainder::Remainder, turns::Turns};
use crate::{
    outbox::{FOLLOWS_REJECTED, SEEMS_TOO_LARGE, Source},
    refill::NO_OFFSET,
};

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
    pub(super) is_unfit: bool,
}

/// The messages of one order key, by rising number. A group is never empty.
struct Group {
    messages: VecDeque<Stored>,
    /// The reason of the last rejection.
    reason: String,
    /// The value of [`Index::rejections`] at that rejection.
    rejection: u64,
    /// The lowest source in each partition, of all messages that the group has had.
    sources: BTreeMap<PartitionId, Offset>,
    /// The remainders among `messages`, by number.
    remainders: BTreeMap<u64, Remainder>,
    /// The numbers of the messages that only [seem](SEEMS_TOO_LARGE) too large.
    guesses: BTreeSet<u64>,
}

/// The held messages, or the unfit ones.
#[derive(Default)]
struct Groups {
    by_key: BTreeMap<String, Group>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Index {
    held: Groups,
    unfit: Groups,
    /// The held order keys that a retry is sending. A key is removed when rejected again or when
    /// the key goes live.
    pub(super) retried: BTreeSet<String>,
    /// The order key of each unfit message that a retry is sending, by the message's number.
    retried_unfit: BTreeMap<u64, String>,
    /// `None` unless the remote has rejected a retried message by closing the connection.
    pub(super) turns: Option<Turns>,
    /// The number of retried messages that were rejected again.
    rejections: u64,
    /// The size of all remainders, which counts against a bound of its own.
    pub(super) remainder_bytes: usize,
    /// The number of messages, including those that remainders stand for.
    pub(super) count: u64,
    /// The highest number that a message has had.
    pub(super) last_number: u64,
}

/// Adds `topic` to a list of topics, or its messages to the entry of the same name.
pub(super) fn merge_topic(topics: &mut Vec<SetAsideTopic>, topic: SetAsideTopic) {
    match topics.iter_mut().find(|known| known.topic == topic.topic) {
        Some(known) => known.messages += topic.messages,
        None => topics.push(topic),
    }
}

// === impl Group ===

impl Group {
    fn count(&self) -> u64 {
        let in_log: u64 = self.remainders.values().map(|rest| rest.count).sum();
        (self.messages.len() - self.remainders.len()) as u64 + in_log
    }
}

// === impl Groups ===

impl Groups {
    fn messages(&self, key: &str) -> impl DoubleEndedIterator<Item = &Stored> {
        self.by_key
            .get(key)
            .into_iter()
            .flat_map(|group| &group.messages)
    }

    fn find(&self, key: &str, number: u64) -> Option<&Stored> {
        let messages = &self.by_key.get(key)?.messages;
        let place = messages.binary_search_by_key(&number, |message| message.number);
        messages.get(place.ok()?)
    }

    /// Returns the number of messages that the removed entry has counted for.
    fn remove(&mut self, key: &str, number: u64) -> Option<u64> {
        let group = self.by_key.get_mut(key)?;
        let messages = &mut group.messages;
        let place = messages.binary_search_by_key(&number, |message| message.number);
        let removed = messages.remove(place.ok()?)?;
        let remainder = group.remainders.remove(&number);
        group.guesses.remove(&number);

        self.bytes -= removed.bytes;
        if messages.is_empty() {
            self.by_key.remove(key);
        }
        Some(remainder.map_or(1, |remainder| remainder.count))
    }

    /// Returns the group of one order key, or all groups.
    fn select(&self, key: Option<&str>) -> impl Iterator<Item = (&String, &Group)> {
        self.by_key
            .iter()
            .filter(move |(own, _)| key.is_none_or(|key| key == *own))
    }
}

// === impl Index ===

impl Index {
    fn groups(&self, is_unfit: bool) -> &Groups {
        if is_unfit { &self.unfit } else { &self.held }
    }

    fn groups_mut(&mut self, is_unfit: bool) -> &mut Groups {
        if is_unfit {
            &mut self.unfit
        } else {
            &mut self.held
        }
    }

    /// The bytes of the unfit messages, or of the held ones.
    pub(super) fn bytes(&self, is_unfit: bool) -> usize {
        self.groups(is_unfit).bytes
    }

    pub(super) fn add(&mut self, key: &str, reason: &str, stored: Stored) {
        let groups = self.groups_mut(stored.is_unfit);
        let group = groups
            .by_key
            .entry(key.to_owned())
            .or_insert_with(|| Group {
                messages: VecDeque::new(),
                reason: reason.to_owned(),
                rejection: 0,
                sources: BTreeMap::new(),
                remainders: BTreeMap::new(),
                guesses: BTreeSet::new(),
            });
        if reason == SEEMS_TOO_LARGE {
            group.guesses.insert(stored.number);
        }
        group.messages.push_back(stored);
        groups.bytes += stored.bytes;

        self.count += 1;
        self.last_number = stored.number;
    }

    /// Notes the place in the log of an outbound message that has just been added.
    pub(super) fn note_source(&mut self, key: &str, is_unfit: bool, source: &Source) {
        let group = self.groups_mut(is_unfit).by_key.get_mut(key);
        if source.offset != NO_OFFSET
            && let Some(group) = group
        {
            let lowest = group
                .sources
                .entry(source.partition)
                .or_insert(source.offset);
            *lowest = source.offset.min(*lowest);
        }
    }

    /// Adds a message that an earlier run of the link has set aside.
    pub(super) fn load(&mut self, key: &str, reason: &str, stored: Stored) {
        // The rejected message has passed or was skipped, so a retry had begun.
        if reason == FOLLOWS_REJECTED && !self.holds(key) {
            self.retried.insert(key.to_owned());
        }
        self.add(key, reason, stored);
    }

    /// Continues the retries of the index that this one replaces.
    pub(super) fn resume_retries(&mut self, former: &mut Self) {
        self.retried.append(&mut former.retried);
        self.end_drained_retries();

        self.retried_unfit.append(&mut former.retried_unfit);
        self.retried_unfit
            .retain(|number, key| self.unfit.find(key, *number).is_some());
    }

    /// Begins the retry of one order key, or of all keys. Returns the number of messages.
    pub(super) fn retry(&mut self, key: Option<&str>) -> usize {
        let mut count = self.retry_held(key);
        for (key, group) in self.unfit.select(key) {
            count += group.messages.len();
            let messages = group.messages.iter();
            self.retried_unfit
                .extend(messages.map(|message| (message.number, key.clone())));
        }
        count
    }

    /// Like [`Index::retry`], without the unfit messages.
    pub(super) fn retry_held(&mut self, key: Option<&str>) -> usize {
        let mut count = 0;
        let mut keys = Vec::new();
        for (key, group) in self.held.select(key) {
            count += group.count() as usize;
            keys.push((group.rejection, key.clone()));
        }

        match &mut self.turns {
            Some(turns) if key.is_none() => turns.begin(keys),
            _ => keys.into_iter().for_each(|(_, key)| self.retry_key(key)),
        }
        count
    }

    /// Begins the next turn of a retry, if the last one has ended.
    pub(super) fn take_turn(&mut self) {
        while self.retried.is_empty()
            && let Some(turns) = &mut self.turns
        {
            let keys = turns.next();
            if keys.is_empty() {
                return;
            }
            for key in keys {
                if self.holds(&key) {
                    self.retry_key(key);
                }
            }
        }
    }

    fn retry_key(&mut self, key: String) {
        let unfit = self.unfit.by_key.get(&key);
        if let Some(first) = unfit.and_then(|group| group.guesses.first()) {
            self.retried_unfit.insert(*first, key.clone());
        }
        self.retried.insert(key);
    }

    /// Begins the retry of each order key's first message that only seems too large.
    pub(super) fn retry_guesses(&mut self) {
        for (key, group) in &self.unfit.by_key {
            if let Some(first) = group.guesses.first() {
                self.retried_unfit.insert(*first, key.clone());
            }
        }
    }

    /// Ends the retries of the order keys that have no message left.
    pub(super) fn end_drained_retries(&mut self) {
        self.retried
            .retain(|key| self.held.by_key.contains_key(key));
    }

    /// Ends the retries of all keys of a Kafka topic.
    pub(super) fn end_retries_of(&mut self, kafka_topic: &str) {
        self.retried.retain(|key| {
            key.split('/').next() != Some(kafka_topic) || !self.held.by_key.contains_key(key)
        });
    }

    pub(super) fn remove(&mut self, key: &str, number: u64) {
        self.retried_unfit.remove(&number);
        self.remainder_bytes -= self.remainder(key, number).map_or(0, Remainder::bytes);
        if let Some(count) = self.held.remove(key, number) {
            self.count -= count;
            return;
        }

        // The remote may now take the next message that has seemed too large.
        if let Some(group) = self.unfit.by_key.get(key)
            && group.guesses.contains(&number)
            && let Some(next) = group.guesses.range(number + 1..).next()
        {
            self.retried_unfit.insert(*next, key.to_owned());
        }
        self.count -= self.unfit.remove(key, number).unwrap_or(0);
    }

    /// Ends the retry of a message that is rejected again, and of the messages that it holds.
    pub(super) fn reject(&mut self, key: &str, number: u64, reason: &str) {
        self.rejections += 1;
        let rejection = self.rejections;
        let is_unfit = self.unfit.find(key, number).is_some();
        let Some(group) = self.groups_mut(is_unfit).by_key.get_mut(key) else {
            return;
        };

        reason.clone_into(&mut group.reason);
        group.rejection = rejection;
        if is_unfit {
            self.retried_unfit.remove(&number);
        } else {
            self.retried.remove(key);
        }
    }

    /// Lowers each of the `positions` to the first record of its partition that is set aside.
    pub(super) fn lower_to_sources(&self, positions: &mut BTreeMap<PartitionId, Offset>) {
        let groups = self.held.by_key.values().chain(self.unfit.by_key.values());
        for (partition, source) in groups.flat_map(|group| &group.sources) {
            if let Some(position) = positions.get_mut(partition) {
                *position = (*source).min(*position);
            }
        }
    }

    pub(super) fn held_keys(&self) -> impl Iterator<Item = String> {
        self.held.by_key.keys().cloned()
    }

    pub(super) fn holds_any(&self) -> bool {
        !self.held.by_key.is_empty()
    }

    pub(super) fn holds(&self, key: &str) -> bool {
        self.held.by_key.contains_key(key)
    }

    pub(super) fn reason_to_hold(&self, key: &str) -> Option<String> {
        Some(self.held.by_key.get(key)?.reason.clone())
    }

    /// Returns the numbers of an order key's first `count` messages of both kinds.
    pub(super) fn first_numbers(&self, key: &str, count: usize) -> Vec<u64> {
        let held = self.held.messages(key).take(count);
        let unfit = self.unfit.messages(key).take(count);
        let mut numbers: Vec<_> = held.chain(unfit).map(|message| message.number).collect();
        numbers.sort_unstable();
        numbers.truncate(count);
        numbers
    }

    /// Returns the number of an order key's last unfit message, or of its last held one.
    pub(super) fn last_number_of(&self, key: &str, is_unfit: bool) -> Option<u64> {
        Some(self.groups(is_unfit).messages(key).next_back()?.number)
    }

    /// Whether a record that was read is the present one of a message that is being retried.
    pub(super) fn is_retried(&self, key: &str, number: u64, offset: Offset) -> bool {
        let is_unfit = self.retried_unfit.contains_key(&number);
        if !is_unfit && !self.retried.contains(key) {
            return false;
        }

        let group = self.groups(is_unfit).by_key.get(key);
        if group.is_some_and(|group| group.remainders.range(..number).next().is_some()) {
            return false;
        }

        let stored = self.groups(is_unfit).find(key, number);
        stored.is_some_and(|stored| stored.offset == offset)
    }

    /// Returns the order key and the position of the oldest message that is being retried.
    pub(super) fn first_retried(&self) -> Option<(String, Stored)> {
        let held = self
            .retried
            .iter()
            .filter_map(|key| Some((key, self.held.messages(key).next()?)));
        let unfit = self
            .retried_unfit
            .first_key_value()
            .and_then(|(number, key)| Some((key, self.unfit.find(key, *number)?)));

        let (key, stored) = held.chain(unfit).min_by_key(|(_, stored)| stored.offset)?;
        Some((key.clone(), *stored))
    }

    /// The retried order keys that have no message left.
    pub(super) fn drained(&self) -> BTreeSet<String> {
        self.retried
            .iter()
            .filter(|key| !self.holds(key))
            .cloned()
            .collect()
    }

    pub(super) fn topics(&self) -> Vec<SetAsideTopic> {
        let mut topics = Vec::new();
        for groups in [&self.held, &self.unfit] {
            for (key, group) in groups.by_key.iter().take(TOPICS_SHOWN_MAX) {
                let topic = SetAsideTopic {
                    topic: key.clone(),
                    messages: group.count(),
                    reason: group.reason.clone(),
                };
                merge_topic(&mut topics, topic);
            }
        }
        topics
    }
}

/// The remainders.
impl Index {
    pub(super) fn remainder(&self, key: &str, number: u64) -> Option<&Remainder> {
        self.held.by_key.get(key)?.remainders.get(&number)
    }

    pub(super) fn remainders(&self) -> impl Iterator<Item = &Remainder> {
        let groups = self.held.by_key.values();
        groups.flat_map(|group| group.remainders.values())
    }

    /// Returns the remainders of an order key that no stored message follows, the last one first.
    pub(super) fn last_remainders(&self, key: &str) -> impl Iterator<Item = &Remainder> {
        let from_last = self.held.messages(key).rev();
        from_last.map_while(move |stored| self.remainder(key, stored.number))
    }

    /// Returns the remainders in a partition that are the next to be sent of their retried order keys.
    pub(super) fn due_remainders(&self, partition: PartitionId) -> Vec<Remainder> {
        let first_of = |key: &String| self.remainder(key, self.held.messages(key).next()?.number);
        self.retried
            .iter()
            .filter_map(first_of)
            .filter(|remainder| remainder.next.partition == partition)
            .cloned()
            .collect()
    }

    /// Replaces the entry that has the remainder's number. `offset` is that of its new record, if any.
    pub(super) fn set_remainder(&mut self, remainder: Remainder, offset: Option<Offset>) {
        let number = remainder.number;
        let Some(group) = self.held.by_key.get_mut(&remainder.key) else {
            return;
        };
        let messages = &mut group.messages;
        let Ok(place) = messages.binary_search_by_key(&number, |message| message.number) else {
            return;
        };

        if let Some(offset) = offset {
            messages[place].offset = offset;
        }
        self.held.bytes -= std::mem::take(&mut messages[place].bytes);

        self.count += remainder.count;
        self.remainder_bytes += remainder.bytes();
        let former = group.remainders.insert(number, remainder);
        self.remainder_bytes -= former.as_ref().map_or(0, Remainder::bytes);
        self.count -= former.map_or(1, |former| former.count);
    }
}
