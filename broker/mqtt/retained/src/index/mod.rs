//! Which topics have a retained message, and where its entry is in `__mqtt_retained`. Pure: it
//! depends only on the records that were applied.

mod deletions;
mod origins;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::topic;
use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionId, TimestampMs, TopicId};

use self::{deletions::Deletions, origins::Origins};
use super::{Place, packed::PackedMap, records::Entry};

/// About what the index holds for a message beside its topic, in bytes.
const SLOT_BYTES: usize = 20;

/// What is in memory of one retained message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) place: Place,
    /// The offset of its entry, in the partition of `__mqtt_retained` that its topic hashes to.
    pub(super) location: Offset,
    /// The size of that record.
    pub(super) bytes: usize,
    pub(super) deadline_ms: Option<i64>,
}

impl Slot {
    /// Whether the message's expiry interval has passed.
    pub(super) fn has_expired(&self, time: &Timeline) -> bool {
        let now_ms = || time.now_for(self.place.timestamp.0);
        self.deadline_ms
            .is_some_and(|deadline| deadline <= now_ms())
    }
}

/// A topic whose last record in `__mqtt_retained` is not the one that counts. Compaction keeps the
/// last, so the one that counts must be written again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Overtaken {
    /// The location of the record that came late.
    late: Offset,
    /// The place of the message or deletion that counts.
    latest: Place,
}

/// Where a search of the index stops.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    /// Topics that are examined.
    pub(super) topics: usize,
    /// Messages that are selected.
    pub(super) messages: usize,
    /// Bytes of selected messages; the last may exceed it.
    pub(super) bytes: usize,
}

/// What a search has found.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) found: Vec<(Arc<str>, Slot)>,
    /// The topic after which to continue; `None` if there is no more.
    pub(super) next: Option<Arc<str>>,
}

/// The retained topics, in order.
#[derive(Debug, Default)]
pub(super) struct Index {
    slots: PackedMap,
    origins: Origins,
    /// The sum of [`Slot::bytes`].
    stored_bytes: u64,
    /// The messages that have a deadline.
    expiring: usize,
    deletions: Deletions,
    overtaken: BTreeMap<Arc<str>, Overtaken>,
    /// By partition: above its latest record that has an entry.
    passed: HashMap<PartitionId, Offset>,
}

// === impl Index ===

impl Index {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The approximate memory of the index in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.slots.bytes()
    }

    /// The number of messages and their approximate memory, without those from one Kafka topic.
    pub(super) fn usage_without(&self, exempt: Option<TopicId>) -> (usize, usize) {
        let (messages, name_bytes) = exempt.map_or((0, 0), |topic| self.origins.totals(topic));
        let bytes = name_bytes + messages * SLOT_BYTES;
        (
            self.len() - messages,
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

    pub(super) fn get(&self, topic: &str) -> Option<Slot> {
        self.unpack(self.slots.get(topic.as_bytes())?)
    }

    /// The place of the latest record of a topic, recent deletions included.
    pub(super) fn latest(&self, topic: &str) -> Option<Place> {
        let place = self.get(topic).map(|slot| slot.place);
        place.or_else(|| self.deletions.get(topic))
    }

    /// The place of a client's recent deletion of a topic, and whether that client is `client_id`.
    pub(super) fn deletion(&self, topic: &str, client_id: &str) -> Option<(Place, bool)> {
        let place = self
            .deletions
            .get(topic)
            .filter(|place| !place.is_removal())?;
        Some((place, self.deletions.is_by(topic, client_id)))
    }

    /// The number of the next deletion.
    pub(super) fn deletions_end(&self) -> usize {
        self.deletions.end()
    }

    /// The recent deletions by clients from the number `from` on, each with its number.
    pub(super) fn cleared(&self, from: usize) -> impl Iterator<Item = (usize, &str, Place)> {
        let since = self.deletions.since(from);
        since.filter(|(_, _, place)| !place.is_removal())
    }

    /// A number that changes whenever [`Index::kafka_topics`] does.
    pub(super) fn origins_version(&self) -> u64 {
        self.origins.version
    }

    /// The Kafka topics that have retained messages, in order.
    pub(super) fn kafka_topics(&self) -> impl Iterator<Item = TopicId> {
        self.origins.topics()
    }

    /// The topics that must be written again, each with the place that counts.
    pub(super) fn overtaken(&self) -> impl Iterator<Item = (&Arc<str>, Place)> {
        self.overtaken.iter().map(|(topic, it)| (topic, it.latest))
    }

    /// Whether a message comes from that partition.
    pub(super) fn has_messages_of(&self, partition: PartitionId) -> bool {
        self.origins.contains(partition)
    }

    /// The offset above the latest record of a partition that has an entry.
    pub(super) fn passed(&self, partition: PartitionId) -> Offset {
        self.passed.get(&partition).copied().unwrap_or(Offset::ZERO)
    }

    /// A partition was deleted.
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
        let (place, former) = (entry.place, self.get(topic));
        if !place.is_removal() {
            let passed = self.passed.entry(place.partition).or_insert(Offset::ZERO);
            *passed = place.offset.next().max(*passed);
        }
        let latest = former.map(|former| former.place);
        if let Some(latest) = latest.or_else(|| self.deletions.get(topic))
            && !place.is_after(&latest)
            // A message may be written twice or removed, but does not return once it is removed.
            && !(place.is_of_same_record(&latest) && (former.is_some() || entry.is_deletion()))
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
            self.slots.remove(topic.as_bytes());
            self.deletions.insert(topic, place, entry.publisher);
            return true;
        }
        let slot = Slot {
            place,
            location,
            bytes,
            deadline_ms: entry.deadline_ms(),
        };
        self.deletions.remove(topic);
        self.insert(topic, &slot);
        true
    }

    /// Applies a tombstone, unless it belongs to a deletion that came late.
    pub(super) fn apply_tombstone(&mut self, topic: &str, location: Offset) {
        let overtaken = self.overtaken.get(topic);
        if overtaken.is_none_or(|overtaken| overtaken.late.next() != location) {
            self.remove(topic);
        }
    }

    /// Forgets a topic.
    pub(super) fn remove(&mut self, topic: &str) {
        self.overtaken.remove(topic);
        if let Some(former) = self.get(topic) {
            self.release(topic, &former);
            self.slots.remove(topic.as_bytes());
        }
    }

    /// Searches the topics after `after` that `filter` matches for those that `is_wanted`.
    pub(super) fn matching(
        &self,
        filter: &str,
        after: Option<&str>,
        budget: Budget,
        mut is_wanted: impl FnMut(&str, &Slot) -> bool,
    ) -> Selection {
        let prefix = literal_prefix(filter);
        if prefix.len() < filter.len() {
            let is_wanted =
                |name: &str, slot: &Slot| topic::matches(filter, name) && is_wanted(name, slot);
            return self.search(prefix, after, budget, is_wanted);
        }
        let is_left = after.is_none_or(|after| after < filter);
        let slot = self.get(filter);
        let slot = slot.filter(|slot| is_left && is_wanted(filter, slot));
        Selection {
            found: Vec::from_iter(slot.map(|slot| (filter.into(), slot))),
            next: None,
        }
    }

    /// Searches the topics after `after` that start with `prefix` for those that `is_wanted`.
    pub(super) fn search(
        &self,
        prefix: &str,
        after: Option<&str>,
        budget: Budget,
        mut is_wanted: impl FnMut(&str, &Slot) -> bool,
    ) -> Selection {
        let from = after.map_or(prefix, |after| after.max(prefix));
        let topics = self
            .slots
            .iter_from(from.as_bytes())
            .skip_while(|(key, _)| Some(*key) == after.map(str::as_bytes))
            .take_while(|(key, _)| key.starts_with(prefix.as_bytes()))
            .filter_map(|(key, value)| Some((str::from_utf8(key).ok()?, self.unpack(value)?)));
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (examined, (topic, slot)) in (1..).zip(topics) {
            if is_wanted(topic, &slot) {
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

    fn insert(&mut self, topic: &str, slot: &Slot) {
        self.stored_bytes += slot.bytes as u64;
        self.expiring += usize::from(slot.deadline_ms.is_some());
        let mut writer = Writer::default();
        writer
            .varint(self.origins.acquire(slot.place.partition, topic) as u64)
            .offset(slot.place.offset)
            .varint(slot.place.timestamp.0.cast_unsigned())
            .offset(slot.location)
            .varint(slot.bytes as u64);
        if let Some(deadline_ms) = slot.deadline_ms {
            writer.varint(deadline_ms.cast_unsigned());
        }
        self.slots.insert(topic.as_bytes(), &writer.finish());
    }

    /// Takes a slot that is replaced or removed out of the counts.
    fn release(&mut self, topic: &str, slot: &Slot) {
        self.stored_bytes -= slot.bytes as u64;
        self.expiring -= usize::from(slot.deadline_ms.is_some());
        self.origins.release(slot.place.partition, topic);
    }

    fn unpack(&self, packed: &[u8]) -> Option<Slot> {
        let mut reader = Reader::new(packed);
        Some(Slot {
            place: Place {
                partition: self.origins.get(usize::try_from(reader.varint()?).ok()?)?,
                offset: reader.offset()?,
                timestamp: TimestampMs(reader.varint()?.cast_signed()),
            },
            location: reader.offset()?,
            bytes: usize::try_from(reader.varint()?).ok()?,
            deadline_ms: reader.varint().map(u64::cast_signed),
        })
    }
}

/// What every topic that `filter` matches begins with: the levels before the first wildcard,
/// without the slash after them, since `a/#` matches `a`.
fn literal_prefix(filter: &str) -> &str {
    let mut end = 0;
    for level in filter.split('/') {
        if matches!(level, "+" | "#") {
            return filter[..end].strip_suffix('/').unwrap_or(&filter[..end]);
        }
        end = (end + level.len() + 1).min(filter.len());
    }
    filter
}

#[cfg(test)]
mod tests;
