//! Loads the messages that the index selects. A message comes from the cache, or from
//! `__mqtt_retained` on this node or another. Entries that lie close together are read in one
//! request.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
};

use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::{
    PublishError,
    drops::{Dropped, Lost},
    is_reserved_for_presence,
    limits::RETAINED_SCAN_STEP,
};
use mainstem_broker_mqtt_routes::RetainedTopics;
use mainstem_env::{BoxFuture, MemoryKind, MemoryLease};
use mainstem_log::Chunk;
use mainstem_record::{Batches, Offset, PartitionId, PartitionIndex, TimestampMs, records};
use tokio::sync::SemaphorePermit;

use super::{
    Retained, RetainedEntry,
    cache::Location,
    index::{Budget, IndexSlot, Selection},
    records::{Entry, Key},
};
use crate::limits::RETAINED_PAGE_BYTES;

/// Entries that are at most this many records apart are read together.
const RUN_GAP_MAX: i64 = 64;
/// The bytes that a read allows for each record that it covers, in addition to the wanted entries.
const RUN_RECORD_BYTES: usize = 256;
/// The maximum number of attempts to read entries that are replaced during the read.
const LOAD_ROUNDS_MAX: usize = 3;

/// A page of retained messages, ordered by topic.
#[derive(Debug, Default)]
pub struct Page {
    /// The messages. The list may be empty although more messages follow.
    pub entries: Vec<RetainedEntry>,
    /// The topic after which to continue; `None` if there is no more.
    pub next: Option<Arc<str>>,
}

/// The record from which a topic's retained message comes.
#[derive(Debug)]
pub struct Position {
    /// The MQTT topic.
    pub topic: Arc<str>,
    pub partition: PartitionId,
    pub offset: Offset,
    /// True if the record is a Sparkplug birth, and the message is its certificate.
    pub is_certificate: bool,
}

/// Messages that were loaded.
#[derive(Default)]
pub(super) struct Loaded {
    pub(super) entries: Vec<RetainedEntry>,
    /// The number of log reads that the load took.
    pub(super) reads: u64,
}

/// A topic whose message is being loaded.
struct PendingLoad {
    topic: Arc<str>,
    entry: Option<RetainedEntry>,
    is_corrupt: bool,
}

/// The entries that must be read, by location. Each value is the position in the list of
/// [`PendingLoad`] and the entry's size.
type Misses = BTreeMap<Location, (usize, usize)>;

/// Returns the bytes to read for the first of `misses` and the entries that closely follow.
fn run_bytes(misses: &Misses) -> usize {
    let mut all = misses.iter();
    let Some((&(index, mut last), &(_, mut bytes))) = all.next() else {
        return 0;
    };
    for (&(other, location), (_, size)) in all {
        let gap = location.0 - last.0;
        if other != index || gap > RUN_GAP_MAX || bytes >= RETAINED_PAGE_BYTES {
            break;
        }
        bytes += size + gap.unsigned_abs() as usize * RUN_RECORD_BYTES;
        last = location;
    }
    bytes
}

// === impl Retained ===

impl Retained {
    /// Returns at most `limit` retained messages that match `filter`, after the topic `after`. The
    /// work of one call is bounded, so a page may be short or empty although more messages follow.
    pub async fn page(
        &self,
        filter: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Page, PublishError> {
        self.page_where(filter, after, limit, |_| true).await
    }

    /// Like [`Retained::page`], for only the topics that pass `is_wanted`.
    pub async fn page_where(
        &self,
        filter: &str,
        after: Option<&str>,
        limit: usize,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Page, PublishError> {
        let Selection { found, next } =
            self.select(filter, after, limit, |topic, _| is_wanted(topic));
        let mut entries = self.load(found).await?.entries;
        self.remove_outdated(&mut entries);
        Ok(Page { entries, next })
    }

    /// Like [`Retained::page`], but reads no messages. The second value is the topic after which to
    /// continue.
    pub fn positions(
        &self,
        filter: &str,
        after: Option<&str>,
        limit: usize,
    ) -> (Vec<Position>, Option<Arc<str>>) {
        let Selection { found, next } = self.select(filter, after, limit, |_, _| true);
        let positions = found.into_iter().map(|(topic, slot)| Position {
            topic,
            partition: slot.place.partition,
            offset: slot.place.offset,
            is_certificate: slot.place.is_certificate,
        });
        (positions.collect(), next)
    }

    /// Returns the first topic after `after` that starts with `prefix` and passes `is_wanted`. The
    /// second value is the topic after which to continue if the search stopped early.
    pub fn first_under(
        &self,
        prefix: &str,
        after: Option<&str>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> (Option<Arc<str>>, Option<Arc<str>>) {
        let budget = Budget {
            topics: RETAINED_SCAN_STEP,
            messages: 1,
            bytes: usize::MAX,
        };
        let is_live = self.liveness();
        let index = self.index.read();
        let Selection { found, next } = index.search(prefix, after, budget, |topic, slot| {
            is_live(topic, slot) && is_wanted(topic)
        });
        (found.into_iter().next().map(|(topic, _)| topic), next)
    }

    /// Counts the topics after `after` that match `filter` and pass `is_counted`, in one bounded
    /// step. The second value is the topic after which to continue if the step stopped early.
    pub fn count_step(
        &self,
        filter: &str,
        after: Option<&str>,
        is_counted: impl Fn(&str) -> bool,
    ) -> (u64, Option<Arc<str>>) {
        let mut count = 0;
        // No topic is selected, so only the number of examined topics ends the step.
        let visit = |topic: &str, _: &IndexSlot| {
            if is_counted(topic) {
                count += 1;
            }
            false
        };
        let next = self.select(filter, after, usize::MAX, visit).next;
        (count, next)
    }

    /// Returns the retained message of `topic`, if that message still comes from the record at
    /// `offset`.
    pub async fn message(
        &self,
        topic: &str,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<Arc<Message>>, PublishError> {
        let is_behind = self.passed(partition) <= offset;
        if is_behind || !self.index.read().contains(topic) {
            self.catch_up(&[topic]).await;
        }

        let entry = self
            .page(topic, None, 1)
            .await?
            .entries
            .pop()
            .filter(|entry| (entry.partition, entry.offset) == (partition, offset));
        Ok(entry.map(|entry| entry.message))
    }

    /// The place of the record that has deleted a topic's retained message, and whether `client_id` has published
    /// that record. The index knows only recent deletions.
    pub fn deletion(&self, topic: &str, client_id: &str) -> Option<(PartitionId, Offset, bool)> {
        let index = self.index.read();
        let (place, publisher) = index.deletion(topic)?;
        Some((place.partition, place.offset, publisher == client_id))
    }

    /// Whether this node knows a later message or deletion of `topic` in the same partition.
    pub fn is_replaced(&self, topic: &str, partition: PartitionId, offset: Offset) -> bool {
        let deferred = self
            .known_source(partition)
            .and_then(|source| source.deferred.offset_of(topic));
        let latest = self.index.read().latest(topic);
        deferred > Some(offset)
            || latest.is_some_and(|place| place.partition == partition && place.offset > offset)
    }

    /// Returns the newest value of `topic` that has a durable entry, unless the value was published
    /// before `since`. A recent deletion is returned as a message with an empty payload.
    pub async fn published_since(
        self: &Arc<Self>,
        topic: &str,
        since: TimestampMs,
    ) -> Result<Option<RetainedEntry>, PublishError> {
        self.store_acknowledged(&[topic]).await;
        self.join_last_values(&[topic], |_| true).await;
        self.store.reach(self.store.index_of(topic)).await?;
        let latest = self.index.read().latest(topic);
        if latest.is_none_or(|place| place.timestamp < since) {
            return Ok(None);
        }
        if let Some((place, publisher)) = self.index.read().deletion(topic) {
            let deletion = Entry {
                publisher,
                ..Entry::deletion(place)
            };
            return Ok(Some(deletion.into_retained(topic, Offset::ZERO)));
        }
        Ok(self.page(topic, None, 1).await?.entries.pop())
    }

    /// Whether one step through the index shows that `filter` matches no retained message.
    pub fn has_none(&self, filter: &str) -> bool {
        let Selection { found, next } = self.select(filter, None, usize::MAX, |_, _| true);
        found.is_empty() && next.is_none()
    }

    /// Like [`Retained::page`], but reads no messages, and selects only the topics that pass
    /// `is_wanted`.
    pub(super) fn select(
        &self,
        filter: &str,
        after: Option<&str>,
        limit: usize,
        mut is_wanted: impl FnMut(&str, &IndexSlot) -> bool,
    ) -> Selection {
        let budget = Budget {
            topics: RETAINED_SCAN_STEP,
            messages: limit,
            bytes: RETAINED_PAGE_BYTES,
        };
        let is_live = self.liveness();
        let is_wanted =
            |topic: &str, slot: &IndexSlot| is_live(topic, slot) && is_wanted(topic, slot);
        self.index.read().matching(filter, after, budget, is_wanted)
    }

    /// Returns a predicate that is false for messages that wait for the sweep: expired messages,
    /// and messages of deleted Kafka topics. While presence is on, only the broker's own messages
    /// pass under `$presence`.
    pub(super) fn liveness(&self) -> impl Fn(&str, &IndexSlot) -> bool + use<> {
        let image = self.core.image();
        let time = self.core.env.timeline();
        let core = self.core.clone();
        move |name: &str, slot: &IndexSlot| {
            let stored_in = image.topic_by_id(slot.place.partition.topic);
            !slot.has_expired(&time)
                && stored_in.is_some_and(|topic| {
                    topic.is_presence() || !is_reserved_for_presence(&core, name)
                })
        }
    }

    /// Loads the current messages of the topics in `found`, in the same order.
    pub(super) async fn load(
        &self,
        found: Vec<(Arc<str>, IndexSlot)>,
    ) -> Result<Loaded, PublishError> {
        let want = |(topic, _)| PendingLoad {
            topic,
            entry: None,
            is_corrupt: false,
        };
        let mut wanted: Vec<PendingLoad> = found.into_iter().map(want).collect();

        let mut reads = 0;
        let mut room = None;
        for _ in 0..LOAD_ROUNDS_MAX {
            let mut misses = self.look_up(&mut wanted);
            if room.is_none() && !misses.is_empty() {
                let bytes = misses.values().map(|(_, bytes)| bytes).sum();
                let (_, turn) = room.insert(Box::pin(self.room_to_load(bytes)).await);
                // The loads that had earlier turns may have filled the cache.
                if turn.is_some() {
                    misses = self.look_up(&mut wanted);
                }
            }
            if misses.is_empty() {
                break;
            }
            reads += Box::pin(self.read_misses(misses, &mut wanted)).await?;
        }

        let entries = wanted.into_iter().filter_map(|load| load.entry).collect();
        Ok(Loaded { entries, reads })
    }

    /// Charges a load of entries of `bytes` to the node's share for delivery. If the share lacks
    /// room, waits for one of a few turns first. The load holds the result until it ends.
    pub(super) async fn room_to_load(
        &self,
        bytes: usize,
    ) -> (MemoryLease, Option<SemaphorePermit<'_>>) {
        let mut lease = self.core.env.memory().share(MemoryKind::Delivery).lease();
        // The read and the decoded messages are in memory together.
        let bytes = 2 * bytes;
        let mut turn = None;
        if bytes > lease.room() / 4 {
            // The semaphore is never closed.
            turn = self.load_turns.acquire().await.ok();
        }
        lease.set(bytes);
        (lease, turn)
    }

    /// Brings `wanted` up to date with the index as far as the cache allows.
    fn look_up(&self, wanted: &mut [PendingLoad]) -> Misses {
        let index = self.index.read();
        let mut cache = self.cache.lock();
        let mut misses = Misses::new();
        for (at, wanted) in wanted.iter_mut().enumerate() {
            let slot = if wanted.is_corrupt {
                None
            } else {
                index.get(&wanted.topic)
            };
            let Some(slot) = slot else {
                wanted.entry = None;
                continue;
            };
            if wanted.entry.as_ref().map(|entry| entry.location) == Some(slot.location) {
                continue;
            }

            let location = (self.store.index_of(&wanted.topic), slot.location);
            match cache.get(location) {
                Some(entry) => wanted.entry = Some(entry),
                None => drop(misses.insert(location, (at, slot.bytes))),
            }
        }
        misses
    }

    /// Reads entries in the order of the log. Returns the number of reads.
    async fn read_misses(
        &self,
        mut misses: Misses,
        wanted: &mut [PendingLoad],
    ) -> Result<u64, PublishError> {
        let mut reads = 0;
        let mut absent = Vec::new();
        while let Some((&(index, from), _)) = misses.first_key_value() {
            let (chunk, is_corrupt) = self.store.read(index, from, run_bytes(&misses)).await?;
            reads += 1;

            let later = misses.split_off(&(index, chunk.next));
            let mut covered = std::mem::replace(&mut misses, later);
            self.each_entry(&chunk, from, |topic, location, value| {
                if let Some((at, _)) = covered.get(&(index, location))
                    && let Some(entry) = self.decode((index, location), topic, value)
                {
                    wanted[*at].entry = Some(entry);
                    covered.remove(&(index, location));
                }
                if covered.is_empty() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });

            for (location, (at, _)) in covered {
                let wanted = &mut wanted[at];
                wanted.is_corrupt = is_corrupt;
                if is_corrupt {
                    self.report_corrupt(&wanted.topic)
                } else {
                    absent.push((wanted.topic.clone(), location))
                }
            }
        }

        self.resolve_absent(absent).await?;
        Ok(reads)
    }

    pub(super) fn report_corrupt(&self, detail: &dyn std::fmt::Display) {
        let why = Dropped::Lost(Lost::Damage);
        self.drops.record(why, "", 1, detail);
    }

    /// Handles entries that compaction has removed. Later records replace such entries, but this
    /// node may not have applied those records yet. If there is no later record, the node has
    /// missed a tombstone that was compacted too.
    async fn resolve_absent(&self, absent: Vec<(Arc<str>, Location)>) -> Result<(), PublishError> {
        let indexes: BTreeSet<PartitionIndex> =
            absent.iter().map(|(_, location)| location.0).collect();
        for index in indexes {
            self.store.reach(index).await?;
        }
        for (topic, (_, location)) in absent {
            let mut index = self.index.write();
            if index
                .get(&topic)
                .is_some_and(|slot| slot.location == location)
            {
                index.remove(&topic);
            }
        }
        Ok(())
    }

    /// Passes the topic, location and value of each entry from `from` on to `visit`, until `visit`
    /// breaks.
    pub(super) fn each_entry(
        &self,
        chunk: &Chunk,
        from: Offset,
        mut visit: impl FnMut(&str, Offset, &[u8]) -> ControlFlow<()>,
    ) {
        let limit = self.core.config.storage.decompressed_batch_bytes_max;
        let batches = chunk.batches.iter().cloned().flat_map(Batches::new);
        for (_, batch) in batches
            .flatten()
            .filter(|batch| batch.0.next_offset() > from)
        {
            let Ok(opened) = records(&batch, limit) else {
                continue;
            };
            for record in opened
                .iter()
                .flatten()
                .filter(|record| record.offset >= from)
            {
                if let (Some(Key::Topic(topic)), Some(value)) =
                    (record.key.and_then(Key::decode), record.value)
                    && visit(topic, record.offset, value).is_break()
                {
                    return;
                }
            }
        }
    }

    /// Decodes an entry that was read, and shares the message with other readers through the cache.
    pub(super) fn decode(
        &self,
        location: Location,
        topic: &str,
        value: &[u8],
    ) -> Option<RetainedEntry> {
        if let Some(cached) = self.cache.lock().get(location) {
            return Some(cached);
        }
        let entry = Entry::decode(value)?.into_retained(topic, location.1);
        self.cache.lock().insert(location, &entry);
        Some(entry)
    }
}

impl RetainedTopics for Retained {
    fn find<'a>(
        &'a self,
        filter: &'a str,
        is_wanted: &'a (dyn Fn(&str) -> bool + Sync),
    ) -> BoxFuture<'a, Option<Arc<str>>> {
        Box::pin(async move {
            self.catch_up(&[filter]).await;
            let mut after = None;
            loop {
                let Selection { found, next } =
                    self.select(filter, after.as_deref(), usize::MAX, |_, _| true);
                if let Some((topic, _)) = found.into_iter().find(|(topic, _)| is_wanted(topic)) {
                    return Some(topic);
                }
                after = Some(next?);
                tokio::task::yield_now().await;
            }
        })
    }
}
