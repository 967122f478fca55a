//! The manifest of a partition, which lists the segments in the store and records everything that a
//! restore needs.
//!
//! A manifest is immutable in the store. A commit loads the current manifest, changes the copy in
//! memory, and writes the result under a new key. A manifest lists the newest entries itself and
//! older entries in pages, so a commit writes about 110 bytes for each 256 segments of history.

mod codec;
pub(crate) mod entry;
mod page;
mod search;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use mainstem_env::Env;
use mainstem_record::{LeaderEpoch, Offset, PartitionId, TimestampMs};

pub use self::{
    codec::MANIFEST_BYTES_MAX,
    entry::{Entry, Part},
    page::{PAGE_ENTRIES, PageSource, PageSummary},
};
use crate::{
    format::{self, Flaw, ObjectError, put_verified},
    key::{Key, Kind},
    store::Store,
};

/// The list of a partition's tiered segments. Offsets may jump between entries, and between the
/// last entry and [`Manifest::end`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub partition: PartitionId,
    /// The partition's topic, as of this manifest.
    pub topic: TopicDescription,
    /// The writer and the time of the write. [`Manifest::write`] sets this field.
    pub origin: Origin,
    /// The offset at which the latest restore continued the partition, or 0 if there was no
    /// restore. The next restore continues above this offset, even if nothing was tiered in
    /// between.
    pub restored_base: Offset,
    log_start: Offset,
    end: Offset,
    epoch: LeaderEpoch,
    pages: Vec<PageSummary>,
    entries: Vec<Entry>,
}

/// The description from which a restore creates a topic again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicDescription {
    pub name: String,
    /// The number of partitions.
    pub partitions: i32,
    pub replication_factor: i16,
    /// The topic's explicit configs.
    pub configs: BTreeMap<String, String>,
    /// The broker's further state, such as MQTT routes, as JSON.
    pub details: String,
}

/// The state of the cluster that wrote a manifest, at the time of the write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    pub cluster_id: String,
    /// The version of the cluster's metadata, which orders the manifests of one cluster.
    pub metadata_version: u64,
    /// The cluster's wall clock, which orders the manifests of different clusters.
    pub wall_ms: i64,
    /// The first producer id that the cluster had not assigned.
    pub next_producer_id: i64,
}

/// A manifest that has been written to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    pub key: Key,
    /// The XXH3-128 of the object.
    pub digest: u128,
    /// The size of the object.
    pub bytes: u64,
}

/// The error for appended entries that do not follow the manifest's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("segments overlap: expected an offset of at least {expected}, found {found}")]
pub struct Overlap {
    /// The end of the preceding entries.
    pub expected: Offset,
    /// The offset that is below `expected`.
    pub found: Offset,
}

impl Manifest {
    /// Creates a manifest without entries, which ends at 0.
    pub fn new(partition: PartitionId, topic: TopicDescription) -> Self {
        Self {
            partition,
            topic,
            origin: Origin::default(),
            restored_base: Offset::ZERO,
            log_start: Offset::ZERO,
            end: Offset::ZERO,
            epoch: LeaderEpoch(0),
            pages: Vec::new(),
            entries: Vec::new(),
        }
    }

    /// Reads a manifest from the store. If the metadata has a `digest`, the object is checked
    /// against that digest.
    pub async fn load(
        store: &dyn Store,
        key: Key,
        digest: Option<u128>,
    ) -> Result<Self, ObjectError> {
        let decode = |bytes: &[u8]| Self::decode(key, bytes, digest);
        format::load(store, key, MANIFEST_BYTES_MAX, decode).await
    }

    /// The partition's log start at the last trim. The value may be above [`Manifest::end`].
    pub fn log_start(&self) -> Offset {
        self.log_start
    }

    /// The offset after the last tiered segment.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The highest leader epoch that was appended.
    pub fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }

    /// The summaries of the pages, oldest first.
    pub fn pages(&self) -> &[PageSummary] {
        &self.pages
    }

    /// The entries that follow the pages, oldest first.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the number of listed segments.
    pub fn segments(&self) -> u64 {
        let paged = self.pages.iter().map(|page| u64::from(page.segments));
        paged.sum::<u64>() + self.entries.len() as u64
    }

    /// Returns the total size of the batches of all listed segments.
    pub fn bytes(&self) -> u64 {
        let paged = self.pages.iter().map(|page| page.bytes);
        paged
            .chain(self.entries.iter().map(|entry| entry.bytes))
            .sum()
    }

    /// Returns the highest [`Entry::newest_ms`], which no timestamp exceeds. Returns
    /// [`TimestampMs::NONE`] if there are no entries.
    pub fn newest(&self) -> TimestampMs {
        let paged = self.pages.iter().map(|page| page.newest_ms);
        let all = paged.chain(self.entries.iter().map(|entry| entry.newest_ms));
        all.max().map_or(TimestampMs::NONE, TimestampMs)
    }

    /// Estimates the manifest's size in memory.
    pub fn size_bytes(&self) -> usize {
        let configs: usize = self
            .topic
            .configs
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let lists = size_of_val(self.pages.as_slice()) + size_of_val(self.entries.as_slice());
        size_of::<Self>() + lists + configs + self.topic.details.len()
    }

    /// Adds the entries of a pack. `end` and `epoch` belong to the last segment that is tiered with
    /// the pack, which has no entry if that segment is empty. An error leaves the manifest
    /// unchanged.
    pub fn append(
        &mut self,
        entries: &[Entry],
        end: Offset,
        epoch: LeaderEpoch,
    ) -> Result<(), Overlap> {
        let bounds = entries.iter().flat_map(|entry| [entry.base, entry.end]);
        let mut expected = self.end;
        for found in bounds.chain([end]) {
            if found < expected {
                return Err(Overlap { expected, found });
            }
            expected = found;
        }
        self.entries.extend_from_slice(entries);
        (self.end, self.epoch) = (end, self.epoch.max(epoch));
        Ok(())
    }

    /// Raises the log start, and removes the entries that end at or below `log_start`. Loads at
    /// most one page. An error leaves the manifest unchanged.
    pub async fn trim<P: PageSource + ?Sized>(
        &mut self,
        log_start: Offset,
        source: &P,
    ) -> Result<(), P::Error> {
        let log_start = log_start.max(self.log_start);
        let gone = self.pages.partition_point(|page| page.end <= log_start);
        let has_moved = log_start > self.log_start;
        let first = self.pages.get_mut(gone);
        if let Some(first) = first.filter(|first| has_moved && first.base < log_start) {
            let page = source.page(first).await?;
            let kept = search::ending_above(first.covered(&page), log_start);
            *first = PageSummary::of(first.key, first.object, kept).unwrap_or(*first);
        }
        self.pages.drain(..gone);
        self.entries.retain(|entry| entry.end > log_start);
        self.log_start = log_start;
        Ok(())
    }

    /// Moves the end back to `end`, and removes the entries that end above `end`. Loads at most one
    /// page. An error leaves the manifest unchanged.
    pub async fn truncate<P: PageSource + ?Sized>(
        &mut self,
        end: Offset,
        source: &P,
    ) -> Result<(), P::Error> {
        let kept = self.pages.partition_point(|page| page.end <= end);
        if let Some(split) = self.pages.get(kept).filter(|page| page.base < end) {
            self.entries = split.covered(&source.page(split).await?).to_vec();
        }
        self.pages.truncate(kept);
        self.entries.retain(|entry| entry.end <= end);
        self.end = self.end.min(end);
        Ok(())
    }

    /// Returns all entries, oldest first. Loads every page.
    pub async fn all_entries<P: PageSource + ?Sized>(
        &self,
        source: &P,
    ) -> Result<Vec<Entry>, P::Error> {
        let mut all = Vec::new();
        for summary in &self.pages {
            all.extend_from_slice(summary.covered(&source.page(summary).await?));
        }
        all.extend_from_slice(&self.entries);
        Ok(all)
    }

    /// Returns the keys of every page and pack that the manifest names. Loads every page.
    pub async fn keys<P: PageSource + ?Sized>(
        &self,
        source: &P,
    ) -> Result<BTreeSet<Key>, P::Error> {
        let mut keys: BTreeSet<Key> = self.entries.iter().map(|entry| entry.pack).collect();
        for summary in &self.pages {
            let page = source.page(summary).await?;
            keys.extend(summary.covered(&page).iter().map(|entry| entry.pack));
            keys.insert(summary.key);
        }
        Ok(keys)
    }

    /// Writes the manifest for commit `seq` under a new key, after moving older entries to new
    /// pages. Every object is read back. An error leaves the manifest in memory unchanged.
    pub async fn write(
        &mut self,
        env: &Env,
        store: &dyn Store,
        seq: u64,
        origin: Origin,
    ) -> Result<Written, ObjectError> {
        let mut next = Self {
            origin,
            ..self.clone()
        };
        while next.entries.len() > PAGE_ENTRIES {
            let older: Vec<Entry> = next.entries.drain(..PAGE_ENTRIES).collect();
            let key = Key::random(env, self.partition, seq, Kind::Page);
            let bytes = page::encode(&older);
            let summary = PageSummary::of(key, Part::of(&bytes), &older)
                .filter(|summary| summary.decode(&bytes).is_ok());
            next.pages.push(summary.ok_or(Flaw::Malformed.of(key))?);
            put_verified(store, key, bytes).await?;
        }

        let key = Key::random(env, self.partition, seq, Kind::Manifest);
        let encoded = next.encode(key);
        // A manifest that cannot be read must never be committed.
        Self::decode(key, &encoded, None).map_err(|flaw| flaw.of(key))?;
        let Part { bytes, digest } = Part::of(&encoded);
        put_verified(store, key, encoded).await?;

        *self = next;
        Ok(Written { key, digest, bytes })
    }
}
