//! Rebuilds a sealed segment from the sound parts of all its copies (R35): the local file, the
//! files of other brokers, and the copies in the object store.
//!
//! No copy is dropped in favour of another copy that may be corrupt too. The corrupt file is still
//! read until the new file has passed every check.

use std::ops::Range;

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_log::{CHUNK_BYTES, Partition, PartitionError, SegmentCopy};
use mainstem_metadata::SegmentState;
use mainstem_peers::CallError;
use mainstem_record::{BrokerId, PartitionId, SegmentId};

use super::{
    RepairHost, RepairInner,
    ask::AskError,
    copier::{NotCopied, fetch},
    plan::WantedSegment,
};
use crate::{window, wire::Asked};

/// Access to the copies of sealed segments in the object store. Errors are messages for the log.
pub trait TieredCopies: Send + Sync + 'static {
    /// Returns the locations in the store of a segment of the partition's chain.
    fn find(
        &self,
        id: PartitionId,
        segment: SegmentId,
    ) -> BoxFuture<'_, Result<Vec<TieredCopy>, String>>;

    /// Verifies a tiered segment against its digests. A corrupt segment is reported to the
    /// partition's leader.
    fn verify(&self, id: PartitionId, segment: SegmentId) -> BoxFuture<'_, Result<(), String>>;

    /// Reads a byte range of an object, without verification.
    fn read<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes, String>>;
}

/// A segment in the object store.
#[derive(Debug, Clone)]
pub struct TieredCopy {
    /// The key of the object that contains the segment.
    pub key: String,
    /// The byte range of the segment's batches in the object.
    pub batches: Range<u64>,
    /// The byte range of the segment's exported index in the object.
    pub index: Range<u64>,
}

/// A copy that may have sound parts.
enum Source<'a> {
    Own,
    Broker(BrokerId),
    Store(&'a dyn TieredCopies, TieredCopy),
}

/// One attempt to rebuild a segment.
struct Rebuild<'a, H> {
    inner: &'a RepairInner<H>,
    log: Partition,
    wanted: &'a WantedSegment,
}

impl<H: RepairHost> RepairInner<H> {
    /// Whether this node's copy is known to be corrupt or missing.
    pub(super) fn is_corrupt_here(&self, segment: SegmentId) -> bool {
        self.log
            .damages()
            .iter()
            .any(|damage| damage.segment == segment)
    }

    /// Returns whether a segment is corrupt locally, and has other copies that no rebuild has tried
    /// yet. A rebuild may recover a batch that no single copy can serve, so a reader must not skip
    /// the batch before the rebuild.
    pub(super) fn awaits_rebuild(&self, id: PartitionId, segment: SegmentId) -> bool {
        let image = self.host.image();
        let me = self.host.me();
        let Some((topic, record)) = image.topic_by_id(id.topic).zip(image.partition(id)) else {
            return false;
        };
        let found = record.segments.iter().find(|known| known.id == segment);
        let Some(sealed) = found.filter(|known| known.state == SegmentState::Sealed) else {
            return false;
        };
        let mut holders = sealed.complete.iter().map(|copy| copy.member());
        let has_others =
            holders.any(|holder| holder.broker != me.broker && image.is_current(holder));
        (has_others || topic.is_tiered())
            && self.is_corrupt_here(segment)
            && !self.not_rebuilt.lock().contains(&segment)
    }

    /// Rebuilds a segment by taking each chunk from any copy that has it. The chunks found are kept
    /// for the next attempt.
    pub(super) async fn rebuild(&self, wanted: &WantedSegment) -> Result<(), NotCopied> {
        let log = self.host.log(wanted.partition).ok_or(NotCopied::NotOpen)?;
        let mut sources: Vec<_> = wanted.sources.iter().copied().map(Source::Broker).collect();
        if let Some(store) = self.tiered_copies.get() {
            match store.find(wanted.partition, wanted.segment).await {
                Ok(found) => {
                    sources.extend(found.into_iter().map(|copy| Source::Store(&**store, copy)));
                }
                Err(why) if sources.is_empty() => return Err(NotCopied::Store(why)),
                Err(_) => {}
            }
        }

        if sources.is_empty() {
            return Err(NotCopied::NoSource);
        }
        if wanted.is_corrupt {
            sources.insert(0, Source::Own);
        }

        let rebuild = Rebuild {
            inner: self,
            log,
            wanted,
        };
        rebuild.run(sources).await
    }
}

/// Maps the error of corrupt input to `None`.
fn unless_corrupt<T>(taken: Result<T, PartitionError>) -> Result<Option<T>, NotCopied> {
    match taken {
        Err(PartitionError::BadCopy(_)) => Ok(None),
        taken => taken.map(Some).map_err(NotCopied::Log),
    }
}

// === impl Rebuild ===

impl<H: RepairHost> Rebuild<'_, H> {
    async fn run(&self, mut sources: Vec<Source<'_>>) -> Result<(), NotCopied> {
        let mut copy = self.begin(&sources).await?;
        let missing: Vec<u32> = copy.missing().collect();
        let mut memory = window::lease(&self.inner.env);
        memory.set(CHUNK_BYTES as usize);
        for number in missing {
            self.take_chunk(&mut copy, number, &mut sources).await?;
        }
        let chunks = copy.missing().count();
        let added = match (chunks, self.wanted.is_corrupt) {
            (0, true) => self.log.finish_rebuild(copy).await,
            (0, false) => self.log.add_copy(copy).await,
            _ => return Err(NotCopied::Incomplete { chunks }),
        };
        added.map_err(NotCopied::Log)
    }

    /// Begins the copy with the first sound facts that a source provides.
    async fn begin(&self, sources: &[Source<'_>]) -> Result<SegmentCopy, NotCopied> {
        for source in sources {
            let Some(facts) = self.facts(source).await else {
                continue;
            };
            let begun = self.wanted.begin(&self.log, facts).await;
            if let Some(copy) = unless_corrupt(begun)? {
                return Ok(copy);
            }
        }
        Err(NotCopied::NoIndex)
    }

    async fn facts(&self, source: &Source<'_>) -> Option<Bytes> {
        let place = (self.wanted.partition, self.wanted.segment);
        match source {
            Source::Own => self.log.copy_facts(place.1).await.ok(),
            Source::Broker(from) => {
                let facts = |position| Asked::Facts { position };
                self.inner.asker.whole(*from, place, facts).await.ok()
            }
            Source::Store(store, at) => store.read(&at.key, at.index.clone()).await.ok(),
        }
    }

    /// Writes a chunk if one source has it, or if two corrupt versions can be merged. Removes the
    /// sources that do not answer.
    async fn take_chunk(
        &self,
        copy: &mut SegmentCopy,
        number: u32,
        sources: &mut Vec<Source<'_>>,
    ) -> Result<(), NotCopied> {
        let mut corrupt = Vec::<Bytes>::new();
        let mut next = 0;
        while let Some(source) = sources.get(next) {
            let Ok(found) = self.chunk(source, number).await else {
                sources.remove(next);
                continue;
            };
            next += 1;
            let Some(bytes) = found else { continue };
            if unless_corrupt(copy.put(number, bytes.clone()).await)?.is_some() {
                return Ok(());
            }
            for earlier in &corrupt {
                let both = (earlier.clone(), bytes.clone());
                if unless_corrupt(copy.put_merged(number, both).await)?.is_some() {
                    return Ok(());
                }
            }
            corrupt.push(bytes);
        }
        Ok(())
    }

    /// Reads a chunk from a source, unverified. Returns `None` if the source cannot read this
    /// chunk.
    async fn chunk(&self, source: &Source<'_>, number: u32) -> Result<Option<Bytes>, NotCopied> {
        let place = (self.wanted.partition, self.wanted.segment);
        let bytes = match source {
            Source::Own => return Ok(self.log.read_chunk(place.1, number).await.ok()),
            Source::Broker(from) => match fetch(&self.inner.asker, place, *from, number).await {
                Err(AskError::Call(CallError::Rejected { .. })) => return Ok(None),
                fetched => fetched.map_err(|error| NotCopied::Ask { from: *from, error })?,
            },
            Source::Store(store, at) => {
                let start = at.batches.start + u64::from(number) * CHUNK_BYTES;
                let range = start..at.batches.end.min(start + CHUNK_BYTES);
                store.read(&at.key, range).await.map_err(NotCopied::Store)?
            }
        };
        self.inner.copying.take(bytes.len()).await;
        self.inner.metrics.copied_bytes.inc_by(bytes.len() as u64);
        Ok(Some(bytes))
    }
}
