//! Loads one range into memory, from a cache file or from the store, and verifies the range.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_log::CHUNK_BYTES;

use super::{Cache, Chunked, Fault, Parsed, REQUEST_CHUNKS_MAX, lru::ObjectPosition};
use crate::{Key, Kind, StoreError};

type Check = Arc<dyn Fn(Bytes) -> Option<VerifiedRange> + Send + Sync>;

/// A range to load.
pub(super) struct Load {
    key: Key,
    range: Range<u64>,
    /// The end of the second download, which is made if the first fails verification.
    retry_end: u64,
    /// The number of chunks that this load counts as among the downloads in flight.
    pub(super) weight: u32,
    check: Check,
}

/// The verified result of a load.
#[derive(Clone)]
pub(super) struct VerifiedRange {
    /// The verified prefix of the range, which is never empty.
    pub(super) bytes: Bytes,
    /// The parsed value and the value's size in memory. `None` for chunks.
    pub(super) parsed: Option<(Parsed, usize)>,
}

// === impl Load ===

impl Load {
    pub(super) fn chunks(of: &Chunked, numbers: Range<usize>) -> Self {
        let digests = of.digests.clone();
        let first = numbers.start;
        let check = move |bytes: Bytes| {
            let chunks = (first..).zip(bytes.chunks(CHUNK_BYTES as usize));
            let right = chunks.take_while(|(number, chunk)| digests.is_chunk(*number, chunk));
            let len: usize = right.map(|(_, chunk)| chunk.len()).sum();
            (len > 0).then(|| VerifiedRange {
                bytes: bytes.slice(..len),
                parsed: None,
            })
        };
        Self {
            key: of.pack,
            range: of.place(first).1..of.place(numbers.end).1,
            retry_end: of.place(first + 1).1,
            weight: numbers.len() as u32,
            check: Arc::new(check),
        }
    }

    pub(super) fn parsed<T: Send + Sync + 'static>(
        key: Key,
        range: Range<u64>,
        parse: impl Fn(Bytes) -> Option<(T, usize)> + Send + Sync + 'static,
    ) -> Self {
        let check = move |bytes: Bytes| {
            let (value, size) = parse(bytes.clone())?;
            let value: Parsed = Arc::new(value);
            Some(VerifiedRange {
                bytes,
                parsed: Some((value, size)),
            })
        };
        let chunks = match key.kind {
            Kind::Pack => (range.end - range.start).div_ceil(CHUNK_BYTES),
            // The range of a manifest or a page is only an upper limit.
            Kind::Manifest | Kind::Page => 1,
        };
        Self {
            key,
            retry_end: range.end,
            weight: chunks.clamp(1, 4 * REQUEST_CHUNKS_MAX as u64) as u32,
            range,
            check: Arc::new(check),
        }
    }

    pub(super) fn start(&self) -> ObjectPosition {
        (self.key, self.range.start)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
}

// === impl Cache ===

impl Cache {
    pub(super) async fn load(&self, load: &Load) -> Result<VerifiedRange, Fault> {
        let start = load.start();
        if let Some(bytes) = self.disk.read(start, load.bytes()).await
            && let Some(checked) = self.check(load, bytes).await?
        {
            return Ok(checked);
        }
        self.disk.discard(start);

        let weight = load.weight.min(self.download_chunks_max);
        // The semaphore is never closed.
        let _permits = self.downloads.acquire_many(weight).await;

        let key = load.key.to_string();
        for end in [load.range.end, load.retry_end] {
            let bytes = match self.store.get(&key, load.range.start..end).await {
                Ok(bytes) => bytes,
                Err(StoreError::NotFound) => return Err(Fault::Missing),
                Err(error) => return Err(Fault::Unavailable(error.to_string())),
            };
            if let Some(checked) = self.check(load, bytes).await? {
                self.disk.insert(start, checked.bytes.clone());
                return Ok(checked);
            }
            tracing::debug!(%key, position = load.range.start, "download fails its checksum");
        }

        Err(Fault::Corrupt)
    }

    async fn check(&self, load: &Load, bytes: Bytes) -> Result<Option<VerifiedRange>, Fault> {
        let check = load.check.clone();
        let checked = self.env.blocking("tier-check", move || check(bytes));
        checked.await.ok_or_else(Fault::stopping)
    }
}
