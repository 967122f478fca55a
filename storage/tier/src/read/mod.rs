//! Reads a partition from the store: first the manifest, then one index, then chunks, all through
//! the cache.
//!
//! The reader only reports failures. The caller decides from the metadata whether a missing object
//! is corruption or the result of retention.

mod dictionary;
mod segment;
mod streams;
#[cfg(test)]
mod tests;
mod time;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{Chunk, Read};
use mainstem_record::{LeaderEpoch, Offset};
use parking_lot::Mutex;
use prometheus::IntGauge;

pub use self::time::TimeSearch;
use self::{
    segment::{Cursor, Segment, chunk_of},
    streams::{LastRead, LastReads, Pace},
};
use crate::{
    Entry, Key, MANIFEST_BYTES_MAX, Manifest, PageSource, PageSummary, Store,
    cache::{Cache, CacheOptions, Chunked, Fault},
};

/// The maximum number of small segments that are read ahead of a sequential reader.
const SEGMENTS_AHEAD_MAX: usize = 8;

/// A node's reader of tiered records. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    env: Env,
    cache: Arc<Cache>,
    streams: Arc<Mutex<LastReads>>,
}

/// The tiered part of a partition, according to the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiered {
    /// The key of the manifest.
    pub manifest: Key,
    /// The digest of the manifest.
    pub digest: u128,
    /// The offset after the last tiered segment.
    pub end: Offset,
}

/// The failure of a read of tiered records.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {fault}")]
pub struct Failure {
    /// The object that was needed.
    pub key: Key,
    pub fault: Fault,
    /// The first offset after the records that the fault affects.
    pub end: Offset,
}

// === impl Reader ===

impl Reader {
    /// Creates the reader, and empties the cache's directory in the background. The gauge
    /// `cache_bytes` tracks the directory's size.
    pub fn start(
        env: Env,
        store: Arc<dyn Store>,
        cache: &CacheOptions,
        cache_bytes: IntGauge,
    ) -> Self {
        Self {
            cache: Cache::start(env.clone(), store, cache, cache_bytes),
            env,
            streams: Arc::default(),
        }
    }

    /// Frees the cached chunks and indexes for which the node's memory has no room any more. The
    /// owner calls this periodically, since the cache otherwise shrinks only when it loads.
    pub fn trim_cache(&self) {
        self.cache.trim();
    }

    /// Reads whole batches of the segment that holds `read.from`, or else of the next segment, with
    /// all aborted transactions. If no tiered record follows, the chunk is empty and leads past the
    /// gap.
    ///
    /// Cancelling the call cancels no download, so a repeated call gets further.
    pub fn read<'a>(&'a self, of: &'a Tiered, read: Read) -> BoxFuture<'a, Result<Chunk, Failure>> {
        Box::pin(async move {
            let end = read.end.min(of.end);
            if read.from >= end {
                return Ok(Chunk::empty(read.from));
            }

            let manifest = self.manifest(of, read.from).await?;
            let entry = manifest.at(read.from, self).await?;
            let Some(entry) = entry.filter(|entry| entry.base < end) else {
                return Ok(Chunk::empty(end));
            };

            let id = manifest.partition;
            let (last, readers) = {
                let mut streams = self.streams.lock();
                (streams.find(id, read.from, self.env.now()), streams.len())
            };
            let run = last.as_ref().map_or(0, |last| last.run_at(read.from));
            let same = last.as_ref().filter(|last| last.segment == entry.id);
            let has_changed_segment = last.is_some() && same.is_none();
            let pace = Pace::of(run, has_changed_segment, self.cache.room() / readers.max(1));

            let segment = self.segment(&entry).await?;
            let from = read.from.max(entry.base);
            let mut cursor = Cursor::new(&self.cache, &segment, pace);
            let chunk = cursor.read(Read { from, end, ..read }).await?;

            let mut has_looked_beyond = same.is_some_and(|last| last.has_looked_beyond);
            if pace.ahead > 0 {
                let (position, _) = segment.index.by_offset(from);
                self.cache.passed(&segment.chunked, chunk_of(position));
                let (next, _) = segment.index.by_offset(chunk.next);
                if !has_looked_beyond && chunk_of(next) + pace.ahead >= segment.chunked.count() {
                    has_looked_beyond = true;
                    let ahead = self.clone().read_ahead(manifest, entry.end..end, pace);
                    self.env.spawn("tier read-ahead", ahead);
                }
            }

            let stream = LastRead {
                offsets: read.from..chunk.next,
                bytes: chunk.bytes as u64,
                run,
                segment: entry.id,
                has_looked_beyond,
                at: self.env.now(),
            };
            self.streams.lock().advance(id, last.as_ref(), stream);
            Ok(chunk)
        })
    }

    /// Requests the first chunks of the segments in `offsets`. Errors are ignored, because the
    /// reader will get the same errors.
    async fn read_ahead(self, manifest: Arc<Manifest>, mut offsets: Range<Offset>, pace: Pace) {
        let mut left = pace.ahead;
        for _ in 0..SEGMENTS_AHEAD_MAX {
            let entry = manifest.at(offsets.start, &self).await.ok().flatten();
            let Some(entry) = entry.filter(|entry| left > 0 && entry.base < offsets.end) else {
                return;
            };
            let Ok(Segment { chunked, .. }) = self.segment(&entry).await else {
                return;
            };
            self.cache.read_ahead(&chunked, 0..1, pace.window);
            left = left.saturating_sub(chunked.count());
            offsets.start = entry.end;
        }
    }

    /// Returns the segment that holds `from`, or else the next segment. Reads no pack.
    pub async fn entry_at(&self, of: &Tiered, from: Offset) -> Result<Option<Entry>, Failure> {
        self.manifest(of, from).await?.at(from, self).await
    }

    /// Returns `offset`, or the base of the next segment if `offset` lies in a gap, together with
    /// that segment's leader epoch. Returns `None` if no tiered segment ends above `offset`. Reads
    /// no pack.
    pub fn locate<'a>(
        &'a self,
        of: &'a Tiered,
        offset: Offset,
    ) -> BoxFuture<'a, Result<Option<(Offset, LeaderEpoch)>, Failure>> {
        Box::pin(async move {
            let entry = self.manifest(of, offset).await?.at(offset, self).await?;
            Ok(entry.map(|entry| (offset.max(entry.base), entry.epoch)))
        })
    }

    /// Loads the manifest for a look-up from `from` on.
    async fn manifest(&self, of: &Tiered, from: Offset) -> Result<Arc<Manifest>, Failure> {
        let Tiered {
            manifest: key,
            digest,
            end,
        } = *of;
        let parse = move |bytes: Bytes| {
            let manifest = Manifest::decode(key, &bytes, Some(digest)).ok()?;
            let size = manifest.size_bytes();
            Some((manifest, size))
        };
        let loaded = self.cache.parsed(key, 0..MANIFEST_BYTES_MAX, parse).await;
        // Trimmed records must not be mistaken for a gap.
        let covering = loaded.and_then(|manifest| {
            if manifest.log_start() <= from {
                Ok(manifest)
            } else {
                Err(Fault::Unavailable("the log start has moved".to_owned()))
            }
        });
        covering.map_err(|fault| Failure { key, fault, end })
    }

    async fn segment(&self, entry: &Entry) -> Result<Segment, Failure> {
        let of = *entry;
        let parse = move |bytes: Bytes| {
            let index = of.parse_index(&bytes).ok()?;
            let size = index.size_bytes();
            Some((index, size))
        };
        let loaded = self.cache.parsed(entry.pack, entry.index_range(), parse);
        let index = loaded.await.map_err(|fault| failure(entry, fault))?;
        let chunked = Chunked {
            pack: entry.pack,
            range: entry.log_range(),
            digests: index.clone(),
        };
        Ok(Segment { index, chunked })
    }
}

impl PageSource for Reader {
    type Error = Failure;

    async fn page(&self, summary: &PageSummary) -> Result<Arc<[Entry]>, Failure> {
        let summary = *summary;
        let parse = move |bytes: Bytes| {
            let entries = summary.decode(&bytes).ok()?;
            let size = size_of_val(&*entries);
            Some((entries, size))
        };
        let key = summary.key;
        let end = summary.end;
        match self.cache.parsed(key, 0..summary.object.bytes, parse).await {
            Ok(entries) => Ok(Arc::clone(&*entries)),
            Err(fault) => Err(Failure { key, fault, end }),
        }
    }
}

/// Builds the failure for a segment that is entirely unreadable.
fn failure(entry: &Entry, fault: Fault) -> Failure {
    Failure {
        key: entry.pack,
        fault,
        end: entry.end,
    }
}
