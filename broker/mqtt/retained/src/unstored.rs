//! Finds acknowledged retained messages whose entries cannot be stored, for example on a full disk.
//!
//! The index still has the previous values of these topics, which readers must not get. And a backup
//! copies the entries and no marks, so a restored cluster would never derive such an entry. After a
//! restart, only the log knows these messages, so the search reads the unscanned records.

use std::{collections::BTreeMap, ops::ControlFlow};

use futures_util::future::join_all;
use mainstem_broker_core::Isolation;
use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{
    advanced,
    limits::FOLLOW_READ_BYTES,
    scan::{Scan, Scanned, inspect},
};
use mainstem_log::{Chunk, Partition, Read};
use mainstem_record::{Offset, PartitionId};
use parking_lot::RwLock;

use super::{Place, Retained, RetainedEntry, source::Source};

/// The topics whose entries are older than an acknowledged record, each with that record's place.
#[derive(Default)]
pub(super) struct Outdated(RwLock<BTreeMap<String, Place>>);

// === impl Outdated ===

impl Outdated {
    fn add(&self, records: Vec<(String, Place)>) {
        let mut topics = self.0.write();
        for (topic, place) in records {
            let latest = topics.entry(topic).or_insert(place);
            if place.is_after(latest) {
                *latest = place;
            }
        }
    }

    pub(super) fn forget_partition(&self, id: PartitionId) {
        self.0.write().retain(|_, place| place.partition != id);
    }
}

// === impl Retained ===

impl Retained {
    /// Waits for a limited time until every acknowledged retained message and deletion has an entry.
    ///
    /// # Errors
    /// A partition in which such a record still lacks its entry.
    pub async fn store_all_acknowledged(&self) -> Result<(), PartitionId> {
        let mut sources = self.all_sources();
        sources.retain(|source| self.may_have_early_acks(source));

        let waits = sources.iter().map(|source| async move {
            if self.has_acknowledged_entries(source).await {
                Ok(())
            } else {
                Err(source.id)
            }
        });
        join_all(waits).await.into_iter().collect()
    }

    /// Waits for the scan of `source`. If the scan stalls, returns whether the remaining records
    /// can do without it, as those of QoS 0 can.
    async fn has_acknowledged_entries(&self, source: &Source) -> bool {
        let core = &self.core;
        let Ok(partition) = core.partitions.partition(source.id) else {
            let is_deleted = core.image().partition(source.id).is_none();
            return is_deleted || !self.early_acks.has_any_in(source.id);
        };

        let end = partition.ends().committed_end;
        if source.is_derived(core, &partition) || source.reach_scanned(core, end).await {
            return true;
        }

        self.find_outdated(source, &partition).await == Some(0)
    }

    /// Keeps readers from the entries that the unscanned records of `source` replace. Call this
    /// when the scan has stalled.
    pub(super) async fn withhold_outdated(&self, source: &Source) {
        if self.may_have_early_acks(source)
            && let Ok(partition) = self.core.partitions.partition(source.id)
        {
            self.find_outdated(source, &partition).await;
        }
    }

    /// Whether the entry of `topic` is withheld until the record at `offset` has replaced it.
    pub(super) fn awaits_record(&self, topic: &str, id: PartitionId, offset: Offset) -> bool {
        let outdated = self.outdated.0.read();
        let awaited = outdated.get(topic);
        awaited.is_some_and(|place| place.partition == id && place.offset >= offset)
    }

    /// Removes the messages that an acknowledged record has replaced or cleared.
    pub(super) fn remove_outdated(&self, entries: &mut Vec<RetainedEntry>) {
        let outdated = self.outdated.0.read();
        entries.retain(|entry| {
            let awaited = outdated.get(&*entry.topic);
            awaited.is_none_or(|place| !place.is_after(&entry.place()))
        });
    }

    /// Forgets the outdated topics whose records the scan of `source` has passed.
    pub(super) async fn release_outdated(&self, source: &Source) {
        let is_passed =
            |place: &Place| place.partition == source.id && place.offset < source.scanned();
        let has_passed_any = self.outdated.0.read().values().any(is_passed);
        if has_passed_any && self.store.wait_for(self.store.known_ends()).await {
            self.outdated.0.write().retain(|_, place| !is_passed(place));
        }
    }

    /// Notes the unscanned records of `source` that lack entries, and returns their number. Returns
    /// `None` if the log cannot be read.
    async fn find_outdated(&self, source: &Source, partition: &Partition) -> Option<usize> {
        let end = partition.ends().committed_end;
        let mut from = source.scanned();
        let mut count = 0;
        while from < end {
            let chunk = self.read_unscanned(partition, from, end).await?;
            let found = self.lacking_entries(source.id, &chunk, from);
            count += found.len();
            self.outdated.add(found);

            from = chunk.next;
            tokio::task::yield_now().await;
        }
        Some(count)
    }

    async fn read_unscanned(
        &self,
        partition: &Partition,
        from: Offset,
        end: Offset,
    ) -> Option<Chunk> {
        let read = Read {
            from,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        let found = self
            .core
            .routing
            .read_replica_isolated(partition, read, Isolation::ReadUncommitted)
            .await;
        advanced(found, from).map(|(chunk, _)| chunk)
    }

    /// Returns the topics and places of the retained records of QoS 1 or 2 in `chunk` that are
    /// later than the entries of their topics.
    fn lacking_entries(
        &self,
        id: PartitionId,
        chunk: &Chunk,
        from: Offset,
    ) -> Vec<(String, Place)> {
        let mut found = Vec::new();
        let image = self.core.image();
        let Some(topic) = image.topic_by_id(id.topic) else {
            return found;
        };
        let how = Scan {
            partition: id,
            core: &self.core,
            drops: &self.drops,
            kafka_topic: &topic.name,
            image: &image,
        };

        inspect(&how, chunk, from, &mut String::new(), |scanned| {
            let place = Place {
                partition: id,
                offset: scanned.offset,
                timestamp: scanned.arrival,
                is_certificate: false,
            };
            if self.lacks_entry(place, scanned) {
                found.push((scanned.topic.to_owned(), place));
            }
            ControlFlow::Continue(())
        });
        found
    }

    fn lacks_entry(&self, place: Place, scanned: &Scanned<'_>) -> bool {
        if !scanned.view.retain() || scanned.view.qos() == QoS::AtMostOnce {
            return false;
        }
        // A backup names a corrupt partition of `__mqtt_retained` as missing.
        if self
            .store
            .check(self.store.index_of(scanned.topic))
            .is_err()
        {
            return false;
        }

        let known = self.index.read().latest(scanned.topic);
        known.is_none_or(|known| place.is_after(&known))
    }
}
