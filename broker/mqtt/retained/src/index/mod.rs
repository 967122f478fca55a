//! The index of retained messages, which maps each MQTT topic to the location of an entry in
//! `__mqtt_retained`. The index does no I/O, and depends only on the records that were applied.

mod candidates;
mod deletions;
mod origins;
mod sections;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionId, TimestampMs, TopicId};

use self::{
    candidates::{Examined, candidates, literal_prefix},
    deletions::Deletions,
    origins::Origins,
    sections::Sections,
};
use super::{Place, packed::PackedMap, records::Entry};

/// The approximate bytes that the index holds per message, excluding the topic.
const SLOT_BYTES: usize = 20;

/// The in-memory part of one retained message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct IndexSlot {
    pub(super) place: Place,
    /// The offset of the entry, in the partition of `__mqtt_retained` that the topic hashes to.
    pub(super) location: Offset,
    /// The size of the entry's record.
    pub(super) bytes: usize,
    pub(super) deadline_ms: Option<i64>,
}

impl IndexSlot {
    /// Whether the message's expiry interval has passed.
    pub(super) fn has_expired(&self, time: &Timeline) -> bool {
        let now_ms = || time.now_for(self.place.timestamp.0);
        self.deadline_ms
            .is_some_and(|deadline| deadline <= now_ms())
    }
}

/// A topic whose last record in `__mqtt_retained` is not the winning one. Compaction keeps the last
/// record, so the winning one must be written again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Overtaken {
    /// The location of the record that came late.
    late: Offset,
    /// The place of the winning message or deletion.
    latest: Place,
}

/// The limits at which a search of the index stops.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    /// The maximum number of topics to examine.
    pub(super) topics: usize,
    /// The maximum number of messages to select.
    pub(super) messages: usize,
    /// The maximum bytes of selected messages. The last message may exceed the limit.
    pub(super) bytes: usize,
}

/// The result of a search.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) found: Vec<(Arc<str>, IndexSlot)>,
    /// The topic after which to continue; `None` if there is no more.
    pub(super) next: Option<Arc<str>>,
}

/// The retained topics, in order.
#[derive(Debug, Default)]
pub(super) struct Index {
    slots: PackedMap,
    sections: Sections,
    origins: Origins,
    /// The sum of [`IndexSlot::bytes`].
    stored_bytes: u64,
    /// The number of messages that have a deadline.
    expiring: usize,
    /// The number of messages that are Sparkplug certificates.
    certificates: usize,
    /// The bytes of the topics of the certificates.
    certificate_name_bytes: usize,
    deletions: Deletions,
    overtaken: BTreeMap<Arc<str>, Overtaken>,
    /// For each partition, the offset after the latest record that has an entry.
    passed: HashMap<PartitionId, Offset>,
}

/// Whether `entry` wins over the record at `latest`, which is a message if `is_present`, and
/// otherwise a deletion.
pub(super) fn replaces(entry: &Entry<'_>, latest: &Place, is_present: bool) -> bool {
    let place = entry.place;
    if place.is_certificate != latest.is_certificate {
        // A client's message wins over a certificate, and neither kind deletes the other.
        return !is_present || (latest.is_certificate && !entry.is_deletion());
    }
    // A message may be written twice or removed, but does not return after a removal.
    place.is_after(latest)
        || (place.is_of_same_record(latest) && (is_present || entry.is_deletion()))
}

// === impl Index ===

impl Index {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn certificates(&self) -> usize {
        self.certificates
    }

    /// The approximate memory of the index in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.slots.bytes()
    }

    /// Returns the number and the approximate memory of the messages, excluding those from the
    /// Kafka topic `exempt` and certificates.
    pub(super) fn usage_without(&self, exempt: Option<TopicId>) -> (usize, usize) {
        let (messages, name_bytes) = exempt.map_or((0, 0), |topic| self.origins.totals(topic));
        let bytes =
            name_bytes + self.certificate_name_bytes + (messages + self.certificates) * SLOT_BYTES;
        (
            self.len() - messages - self.certificates,
            self.memory_bytes().saturating_sub(bytes),
        )
    }

    /// The bytes of all entries in the log.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub(super) fn has_expiring(&self) -> bool {
        self.expiring > 0
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.slots.get(topic.as_bytes()).is_some()
    }

    pub(super) fn get(&self, topic: &str) -> Option<IndexSlot> {
        self.unpack(self.slots.get(topic.as_bytes())?)
    }

    /// The place of the latest record of a topic, recent deletions included.
    pub(super) fn latest(&self, topic: &str) -> Option<Place> {
        let place = self.get(topic).map(|slot| slot.place);
        place.or_else(|| self.deletions.get(topic))
    }

    /// The place of a client's recent deletion of a topic, and that client's id.
    pub(super) fn deletion(&self, topic: &str) -> Option<(Place, &str)> {
        let place = self
            .deletions
            .get(topic)
            .filter(|place| !place.is_removal())?;
        Some((place, self.deletions.publisher(topic)?))
    }

    /// The number of the next deletion.
    pub(super) fn deletions_end(&self) -> usize {
        self.deletions.end()
    }

    /// Returns the recent deletions by clients from the number `from` on, with their numbers.
    pub(super) fn cleared(&self, from: usize) -> impl Iterator<Item = (usize, &str, Place)> {
        let since = self.deletions.since(from);
        since.filter(|(_, _, place)| !place.is_removal() && !place.is_certificate)
    }

    /// A number that changes whenever [`Index::kafka_topics`] does.
    pub(super) fn origins_version(&self) -> u64 {
        self.origins.version
    }

    /// The Kafka topics that have retained messages, in order.
    pub(super) fn kafka_topics(&self) -> impl Iterator<Item = TopicId> {
        self.origins.topics()
    }

    /// Returns the topics that must be written again, each with the winning place.
    pub(super) fn overtaken(&self) -> impl Iterator<Item = (&Arc<str>, Place)> {
        self.overtaken
            .iter()
            .map(|(topic, overtaken)| (topic, overtaken.latest))
    }

    /// Whether any retained message comes from `partition`.
    pub(super) fn has_messages_of(&self, partition: PartitionId) -> bool {
        self.origins.contains(partition)
    }

    /// The offset above the latest record of a partition that has an entry.
    pub(super) fn passed(&self, partition: PartitionId) -> Offset {
        self.passed.get(&partition).copied().unwrap_or(Offset::ZERO)
    }

    /// Forgets a deleted partition.
    pub(super) fn forget_partition(&mut self, partition: PartitionId) {
        self.passed.remove(&partition);
    }

    /// Applies the entry in a record of `bytes` at `location`: the later place wins. Returns `false`
    /// if the topic is [overtaken](Self::overtaken) as a result.
    pub(super) fn apply(
        &mut self,
        topic: &str,
        entry: &Entry<'_>,
        location: Offset,
        bytes: usize,
    ) -> bool {
        let place = entry.place;
        let former = self.get(topic);
        if !place.is_removal() && !place.is_certificate {
            let passed = self.passed.entry(place.partition).or_insert(Offset::ZERO);
            *passed = place.offset.next().max(*passed);
        }

        let latest = former.map(|former| former.place);
        if let Some(latest) = latest.or_else(|| self.deletions.get(topic))
            && !replaces(entry, &latest, former.is_some())
        {
            if former.is_none() && entry.is_deletion() {
                // The log ends with a tombstone either way.
                return true;
            }
            let late = location;
            self.overtaken
                .insert(topic.into(), Overtaken { late, latest });
            return false;
        }

        self.overtaken.remove(topic);
        if let Some(former) = &former {
            self.release(topic, former);
        }
        if entry.is_deletion() {
            if former.is_some() {
                self.remove_slot(topic);
            }
            self.deletions.insert(topic, place, entry.publisher);
            return true;
        }

        let slot = IndexSlot {
            place,
            location,
            bytes,
            deadline_ms: entry.deadline_ms(),
        };
        self.deletions.remove(topic);
        self.insert(topic, &slot);
        if former.is_none() {
            self.sections.add(topic.as_bytes(), &self.slots);
        }
        true
    }

    /// Applies a tombstone, unless the tombstone belongs to a deletion that came late.
    pub(super) fn apply_tombstone(&mut self, topic: &str, location: Offset) {
        let overtaken = self.overtaken.get(topic);
        if overtaken.is_none_or(|overtaken| overtaken.late.next() != location) {
            self.remove(topic);
        }
    }

    pub(super) fn remove(&mut self, topic: &str) {
        self.overtaken.remove(topic);
        if let Some(former) = self.get(topic) {
            self.release(topic, &former);
            self.remove_slot(topic);
        }
    }

    /// Returns the topics after `after` that match `filter` and pass `is_wanted`, within `budget`.
    pub(super) fn matching(
        &self,
        filter: &str,
        after: Option<&str>,
        budget: Budget,
        mut is_wanted: impl FnMut(&str, &IndexSlot) -> bool,
    ) -> Selection {
        if literal_prefix(filter).len() < filter.len() {
            let from = after.unwrap_or_default();
            let topics = candidates(&self.slots, &self.sections, filter, from);
            return self.select(topics, after, budget, is_wanted);
        }

        let is_left = after.is_none_or(|after| after < filter);
        let slot = self
            .get(filter)
            .filter(|slot| is_left && is_wanted(filter, slot));
        Selection {
            found: Vec::from_iter(slot.map(|slot| (filter.into(), slot))),
            next: None,
        }
    }

    /// Returns the topics after `after` that start with `prefix` and pass `is_wanted`, within
    /// `budget`.
    pub(super) fn search(
        &self,
        prefix: &str,
        after: Option<&str>,
        budget: Budget,
        is_wanted: impl FnMut(&str, &IndexSlot) -> bool,
    ) -> Selection {
        let from = after.map_or(prefix, |after| after.max(prefix));
        let topics = self
            .slots
            .iter_from(from.as_bytes())
            .take_while(|(key, _)| key.starts_with(prefix.as_bytes()))
            .filter_map(|(key, value)| {
                let topic = str::from_utf8(key).ok()?;
                let slot = Some(value);
                Some(Examined { topic, slot })
            });
        self.select(topics, after, budget, is_wanted)
    }

    /// Returns the matches among `topics` that pass `is_wanted`, within `budget`. The first of
    /// `topics` may be `after`, which is left out.
    fn select<'a>(
        &self,
        topics: impl Iterator<Item = Examined<'a>>,
        after: Option<&str>,
        budget: Budget,
        mut is_wanted: impl FnMut(&str, &IndexSlot) -> bool,
    ) -> Selection {
        let topics = topics.skip_while(|examined| Some(examined.topic) == after);
        let mut found = Vec::new();
        let mut bytes = 0;
        for (examined, Examined { topic, slot }) in (1..).zip(topics) {
            if let Some(slot) = slot.and_then(|packed| self.unpack(packed))
                && is_wanted(topic, &slot)
            {
                bytes += slot.bytes;
                found.push((topic.into(), slot));
            }
            if examined >= budget.topics || found.len() >= budget.messages || bytes >= budget.bytes
            {
                let next = Some(topic.into());
                return Selection { found, next };
            }
        }
        Selection { found, next: None }
    }

    fn insert(&mut self, topic: &str, slot: &IndexSlot) {
        self.stored_bytes += slot.bytes as u64;
        if slot.place.is_certificate {
            self.certificates += 1;
            self.certificate_name_bytes += topic.len();
        }
        self.expiring += usize::from(slot.deadline_ms.is_some());
        let mut writer = Writer::default();
        let origin = self.origins.acquire(slot.place.partition, topic) as u64;
        writer
            // The lowest bit marks a certificate, so that other messages take no further byte.
            .varint(origin << 1 | u64::from(slot.place.is_certificate))
            .offset(slot.place.offset)
            .varint(slot.place.timestamp.0.cast_unsigned())
            .offset(slot.location)
            .varint(slot.bytes as u64);
        if let Some(deadline_ms) = slot.deadline_ms {
            writer.varint(deadline_ms.cast_unsigned());
        }
        self.slots.insert(topic.as_bytes(), &writer.finish());
    }

    fn remove_slot(&mut self, topic: &str) {
        self.slots.remove(topic.as_bytes());
        self.sections.remove(topic.as_bytes(), &self.slots);
    }

    /// Takes a slot that is replaced or removed out of the counts.
    fn release(&mut self, topic: &str, slot: &IndexSlot) {
        self.stored_bytes -= slot.bytes as u64;
        if slot.place.is_certificate {
            self.certificates -= 1;
            self.certificate_name_bytes -= topic.len();
        }
        self.expiring -= usize::from(slot.deadline_ms.is_some());
        self.origins.release(slot.place.partition, topic);
    }

    fn unpack(&self, packed: &[u8]) -> Option<IndexSlot> {
        let mut reader = Reader::new(packed);
        let origin = reader.varint()?;
        Some(IndexSlot {
            place: Place {
                partition: self.origins.get(usize::try_from(origin >> 1).ok()?)?,
                is_certificate: origin & 1 == 1,
                offset: reader.offset()?,
                timestamp: TimestampMs(reader.varint()?.cast_signed()),
            },
            location: reader.offset()?,
            bytes: usize::try_from(reader.varint()?).ok()?,
            deadline_ms: reader.varint().map(u64::cast_signed),
        })
    }
}

#[cfg(test)]
mod tests;
