//! The manifest of a partition: which segments the store has, and all that a restore needs.
//!
//! A manifest is immutable in the store. A commit loads the current one, changes it in memory, and
//! writes it under a new key. It lists its newest entries itself and older ones in pages, so a commit
//! writes about 110 bytes for each 256 segments of history.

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

/// What the store has of a partition. Offsets may jump between entries, and between the last one and
/// [`Manifest::end`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The partition.
    pub partition: PartitionId,
    /// Its topic, as of this manifest.
    pub topic: TopicDescription,
    /// Who wrote it, and when. [`Manifest::write`] sets it.
    pub origin: Origin,
    /// The offset at which the latest restore continued the partition; 0 if there was none. The next
    /// restore continues above it, even if nothing was tiered in between.
    pub restored_base: Offset,
    log_start: Offset,
    end: Offset,
    epoch: LeaderEpoch,
    pages: Vec<PageSummary>,
    entries: Vec<Entry>,
}

/// What a restore needs to create a topic again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicDescription {
    /// Its name.
    pub name: String,
    /// How many partitions it has.
    pub partitions: i32,
    /// Its replication factor.
    pub replication_factor: i16,
    /// The configs that are set.
    pub configs: BTreeMap<String, String>,
    /// What else the broker keeps, such as MQTT routes, as JSON.
    pub details: String,
}

/// The cluster that wrote a manifest, at that moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Its id.
    pub cluster_id: String,
    /// The version of its metadata, which orders the manifests of one cluster.
    pub metadata_version: u64,
    /// Its wall clock, which orders those of different clusters.
    pub wall_ms: i64,
    /// The first producer id that it had not assigned.
    pub next_producer_id: i64,
}

/// A manifest in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// Its key.
    pub key: Key,
    /// Its XXH3-128.
    pub digest: u128,
    /// Its size.
    pub bytes: u64,
}

/// Entries do not follow the manifest's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("segments overlap: expected an offset of at least {expected}, found {found}")]
pub struct Overlap {
    /// The end of what precedes.
    pub expected: Offset,
    /// The offset that is below it.
    pub found: Offset,
}

impl Manifest {
    /// A manifest without entries, which ends at 0.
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

    /// Reads one from the store, and checks it against the `digest` that the metadata has, if any.
    pub async fn load(
        store: &dyn Store,
        key: Key,
        digest: Option<u128>,
    ) -> Result<Self, ObjectError> {
        let decode = |bytes: &[u8]| Self::decode(key, bytes, digest);
        format::load(store, key, MANIFEST_BYTES_MAX, decode).await
    }

    /// The partition's log start when it was last trimmed. It may be above [`Manifest::end`].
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

    /// The summaries of its pages, oldest first.
    pub fn pages(&self) -> &[PageSummary] {
        &self.pages
    }

    /// The entries that follow its pages, oldest first.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// How many segments it lists.
    pub fn segments(&self) -> u64 {
        let paged = self.pages.iter().map(|page| u64::from(page.segments));
        paged.sum::<u64>() + self.entries.len() as u64
    }

    /// The size of their batches.
    pub fn bytes(&self) -> u64 {
        let paged = self.pages.iter().map(|page| page.bytes);
        paged.chain(self.entries.iter().map(|it| it.bytes)).sum()
    }

    /// Their highest [`Entry::newest_ms`], which no timestamp exceeds; [`TimestampMs::NONE`] without
    /// entries.
    pub fn newest(&self) -> TimestampMs {
        let paged = self.pages.iter().map(|page| page.newest_ms);
        let all = paged.chain(self.entries.iter().map(|entry| entry.newest_ms));
        all.max().map_or(TimestampMs::NONE, TimestampMs)
    }

    /// Bytes of memory, about.
    pub fn size_bytes(&self) -> usize {
        let configs = self.topic.configs.iter();
        let configs: usize = configs.map(|(name, value)| name.len() + value.len()).sum();
        let lists = size_of_val(self.pages.as_slice()) + size_of_val(self.entries.as_slice());
        size_of::<Self>() + lists + configs + self.topic.details.len()
    }

    /// Adds the entries of a pack. `end` and `epoch` are those of the last segment that is tiered with
    /// them, which has no entry if it is empty. Changes nothing on an error.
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

    /// Raises the log start, and removes the entries that end at or below it. Loads at most one page,
    /// and changes nothing on an error.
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

    /// Takes the end back, and removes the entries that end above it. Loads at most one page, and
    /// changes nothing on an error.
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

    /// All its entries, oldest first. Loads every page.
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

    /// Every page and pack that it names. Loads every page.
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

    /// Writes it for commit `seq` under a new key, after moving older entries to new pages. Every
    /// object is read back. Changes nothing in memory on an error.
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
            let summary = PageSummary::of(key, Part::of(&bytes), &older);
            let summary = summary.filter(|summary| summary.decode(&bytes).is_ok());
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
