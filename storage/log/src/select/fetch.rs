//! Fetches records by their offsets, through the node's cache of decoded batches.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_env::charge_work;
use mainstem_record::{BATCH_HEADER_BYTES, BatchHeader, Batches, Offset};

use super::{
    Selector,
    cache::RangeCache,
    decoded::{DecodedBatch, Selection},
    flights::Load,
    is_light,
    source::{BatchSource, SegmentView},
};
use crate::{
    error::ReadError,
    partition::read::{Chunk, Read},
};

/// The size of the offset groups within which readers take turns to read, because two readers may
/// want the same batch.
const FLIGHT_OFFSETS: i64 = 4096;

/// If the next wanted offset is this near, one read of [`NEAR_BYTES`] tries to get both batches.
const NEAR_OFFSETS: i64 = 32;
const NEAR_BYTES: usize = 16 << 10;

/// The decoded bytes after which one fetch loads no further batch.
const DECODED_BYTES_MAX: usize = 8 << 20;

/// The fixed cost of a load, counted as bytes.
const LOAD_BYTES: usize = 8 << 10;

/// The partial answer to one read.
pub(super) struct Fetch<'a> {
    selector: &'a Selector,
    view: &'a SegmentView,
    source: &'a dyn BatchSource,
    read: Read,
    /// The answer is complete below this offset.
    pub(super) next: Offset,
    selection: Selection,
    /// The batch of the last record.
    batch: Option<Arc<DecodedBatch>>,
    /// The last read, which has the batch of each wanted offset from the read's start up to
    /// [`Chunk::next`].
    buffer: Chunk,
    decoded_bytes: usize,
}

/// The result of looking for the batch at an offset.
enum Located {
    /// The first batch that ends above the offset.
    Batch(Arc<DecodedBatch>),
    /// No record lies between the offset and this one.
    Gap(Offset),
}

impl<'a> Fetch<'a> {
    /// Begins the answer to `read`, which must end inside `view`.
    pub(super) fn new(
        selector: &'a Selector,
        view: &'a SegmentView,
        source: &'a dyn BatchSource,
        read: Read,
    ) -> Self {
        Self {
            selector,
            view,
            source,
            read,
            next: read.from,
            selection: Selection::default(),
            batch: None,
            buffer: Chunk::empty(read.from),
            decoded_bytes: 0,
        }
    }

    pub(super) fn has_records(&self) -> bool {
        self.selection.size_bytes() > 0
    }

    /// Adds the records at the ascending `offsets`, which are all the wanted ones below `end`. Returns
    /// whether the answer has reached `end`, and can take more.
    pub(super) async fn add(&mut self, offsets: &[Offset], end: Offset) -> Result<bool, ReadError> {
        let end = end.min(self.read.end);
        let offsets = &offsets[..offsets.partition_point(|offset| *offset < end)];
        let offsets = &offsets[offsets.partition_point(|offset| *offset < self.next)..];

        for (number, offset) in offsets.iter().copied().enumerate() {
            if offset < self.next {
                continue;
            }

            self.next = offset;
            let held = self.batch.take();
            let batch = match held.filter(|batch| offset < batch.header.next_offset()) {
                Some(batch) => batch,
                None if self.decoded_bytes >= DECODED_BYTES_MAX => return Ok(false),
                None => match self.locate(offset, &offsets[number..]).await? {
                    Located::Batch(batch) => batch,
                    Located::Gap(next) if next > offset => {
                        self.next = next.min(self.read.end);
                        continue;
                    }
                    Located::Gap(_) => return Ok(false),
                },
            };

            let is_hidden = self.source.hides_aborted() && batch.is_aborted == Some(true);
            if let Some(record) = batch.record(offset)
                && !is_hidden
            {
                let bytes = self.selection.size_bytes() + BATCH_HEADER_BYTES + record.len();
                let is_first = self.read.at_least_one_batch && !self.has_records();
                if bytes > self.read.bytes_max && !is_first {
                    return Ok(false);
                }
                self.next = self.selection.push(&batch, offset, record);
            }
            self.batch = Some(batch);
        }

        self.next = self.next.max(end);
        Ok(self.next < self.read.end)
    }

    /// Finishes the answer. The records before an error are returned first, and the next read
    /// reports the error.
    pub(super) fn finish(self, outcome: Result<(), ReadError>) -> Result<Chunk, ReadError> {
        match outcome {
            Err(error) if self.next == self.read.from => Err(error),
            Ok(()) | Err(_) => Ok(self.selection.into_chunk(self.next)),
        }
    }

    fn cached(&self, offset: Offset) -> Option<Arc<DecodedBatch>> {
        let get = |cache: &RangeCache<DecodedBatch>| cache.get(self.view.scope(0), offset.0);
        let batch = get(&self.selector.scanned).or_else(|| get(&self.selector.batches))?;
        (batch.is_aborted.is_some() || !self.source.hides_aborted()).then_some(batch)
    }

    /// The first batch of the last read that ends above `offset`.
    fn buffered(&self, offset: Offset) -> Option<(BatchHeader, Bytes)> {
        let runs = self.buffer.batches.iter().cloned();
        let mut batches = runs.flat_map(Batches::new).map_while(Result::ok);
        batches.find(|(header, _)| offset < header.next_offset())
    }

    /// Finds the batch at `offset` in the cache, the buffer or the source. `wanted` lists the
    /// offsets from `offset` on.
    async fn locate(&mut self, offset: Offset, wanted: &[Offset]) -> Result<Located, ReadError> {
        if let Some(batch) = self.cached(offset) {
            return Ok(Located::Batch(batch));
        }
        let selector = self.selector;
        let mut _flight = None;
        if offset >= self.buffer.next || self.buffer.batches.is_empty() {
            let scope = self.view.scope(0);
            let load = Load::Read(offset.0 / FLIGHT_OFFSETS);
            _flight = selector.flights.enter(&selector.env, scope, load).await;
            if let Some(batch) = self.cached(offset) {
                return Ok(Located::Batch(batch));
            }
            self.buffer = self.read_at(offset, wanted).await?;
            self.decoded_bytes += LOAD_BYTES;
        }
        let Some((header, bytes)) = self.buffered(offset) else {
            return Ok(Located::Gap(self.buffer.next));
        };
        let batch = self.decode(offset, header, bytes).await?;
        self.decoded_bytes += batch.size_bytes();
        Ok(Located::Batch(batch))
    }

    async fn read_at(&self, offset: Offset, wanted: &[Offset]) -> Result<Chunk, ReadError> {
        if let Some(chunk) = self.view.read_rewritten(wanted).await {
            return Ok(chunk);
        }
        let is_near = wanted
            .get(1)
            .is_some_and(|next| next.0 - offset.0 <= NEAR_OFFSETS);
        let read = Read {
            from: offset,
            bytes_max: if is_near { NEAR_BYTES } else { 1 },
            at_least_one_batch: true,
            end: self.read.end,
        };
        self.source.read(read).await
    }

    /// Decodes a batch of the buffer, and caches it for the offsets from `offset` on.
    async fn decode(
        &self,
        offset: Offset,
        header: BatchHeader,
        bytes: Bytes,
    ) -> Result<Arc<DecodedBatch>, ReadError> {
        let selector = self.selector;
        let scope = self.view.scope(0);
        let is_decided = self.source.hides_aborted() || !header.attributes.is_transactional();
        let is_aborted = is_decided.then(|| self.buffer.is_aborted(&header));
        let is_light = is_light(&header);

        let mut _flight = None;
        if !is_light {
            let load = Load::Decode(header.base_offset.0);
            _flight = selector.flights.enter(&selector.env, scope, load).await;
            if let Some(batch) = self.cached(offset) {
                return Ok(batch);
            }
        }

        let limit = selector.decompressed_bytes_max;
        let decode = move || DecodedBatch::new(header, &bytes, is_aborted, limit);
        let batch = Arc::new(selector.work(is_light, decode).await?);
        let records = u64::try_from(header.record_count).unwrap_or(0);
        selector.metrics.unpacked_records.inc_by(records);

        let range = offset.min(header.base_offset).0..header.next_offset().0;
        selector
            .batches
            .insert(scope, range, batch.clone(), batch.size_bytes());
        charge_work(batch.size_bytes()).await;
        Ok(batch)
    }
}
