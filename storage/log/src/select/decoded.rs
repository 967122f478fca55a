//! Decoded batches, from which single records are copied in constant time.

use std::sync::Arc;

use bytes::BytesMut;
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchHeader, Codec, LOG_OVERHEAD_BYTES, Offset, records,
};

use crate::partition::read::Chunk;

/// The byte range of the checksum in a batch. The checksum covers all following bytes.
const CRC_START: usize = 17;
const CRC_END: usize = 21;

/// A batch in the cache.
pub(super) struct DecodedBatch {
    pub(super) header: BatchHeader,
    /// `None` if the batch is transactional and was read without the outcome of its transaction.
    pub(super) is_aborted: Option<bool>,
    /// The decompressed records, or the whole batch if the records cannot be decoded.
    body: Box<[u8]>,
    /// The offset delta of each record, and the record's end in `body`. `None` if the records
    /// cannot be decoded.
    records: Option<Box<[(i32, u32)]>>,
}

/// Joins selected records into uncompressed batches, which keep the other header fields of their originals.
#[derive(Default)]
pub(super) struct Selection {
    bytes: BytesMut,
    /// The last batch of `bytes`, whose header is not written yet.
    open: Option<OpenBatch>,
}

struct OpenBatch {
    original: Arc<DecodedBatch>,
    start: usize,
    count: i32,
    last_delta: i32,
}

// === impl DecodedBatch ===

impl DecodedBatch {
    pub(super) fn new(
        header: BatchHeader,
        batch: &[u8],
        is_aborted: Option<bool>,
        decompressed_bytes_max: usize,
    ) -> Self {
        let decode = || {
            let opened = records(batch, decompressed_bytes_max).ok()?;
            let mut places = Vec::new();
            let mut walk = opened.iter();
            while let Some(record) = walk.next() {
                let delta = record.ok()?.offset.0 - header.base_offset.0;
                let end = opened.body_bytes() - walk.remaining_bytes();
                places.push((i32::try_from(delta).ok()?, u32::try_from(end).ok()?));
            }
            Some((opened.into_body().into(), Some(places.into())))
        };
        let (body, records) = decode().unwrap_or_else(|| (batch.into(), None));
        Self {
            header,
            is_aborted,
            body,
            records,
        }
    }

    /// Creates a batch outside any transaction from its decompressed records, and from the offset
    /// delta and the end of each record.
    pub(super) fn from_parts(header: BatchHeader, body: Vec<u8>, places: Vec<(i32, u32)>) -> Self {
        Self {
            header,
            is_aborted: Some(false),
            body: body.into(),
            records: Some(places.into()),
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.body.len() + self.records.as_deref().map_or(0, size_of_val)
    }

    /// The bytes that stand for the record at `offset`, or `None` if the batch has no such record.
    pub(super) fn record(&self, offset: Offset) -> Option<&[u8]> {
        if offset < self.header.base_offset || self.header.attributes.is_control() {
            return None;
        }
        let Some(records) = &self.records else {
            return Some(&self.body);
        };
        let delta = i32::try_from(offset.0 - self.header.base_offset.0).ok()?;
        let number = records.binary_search_by_key(&delta, |place| place.0).ok()?;
        let start = number.checked_sub(1).map_or(0, |before| records[before].1);
        Some(&self.body[start as usize..records[number].1 as usize])
    }
}

// === impl Selection ===

impl Selection {
    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds the [`DecodedBatch::record`] at `offset`. Returns the offset below which the batch is dealt with.
    pub(super) fn push(
        &mut self,
        batch: &Arc<DecodedBatch>,
        offset: Offset,
        record: &[u8],
    ) -> Offset {
        if batch.records.is_none() {
            self.close();
            self.bytes.extend_from_slice(record);
            return batch.header.next_offset();
        }

        if self
            .open
            .as_ref()
            .is_some_and(|open| open.original.header != batch.header)
        {
            self.close();
        }
        let open = self.open.get_or_insert_with(|| {
            let start = self.bytes.len();
            self.bytes.resize(start + BATCH_HEADER_BYTES, 0);
            OpenBatch {
                original: batch.clone(),
                start,
                count: 0,
                last_delta: 0,
            }
        });

        open.count += 1;
        open.last_delta = (offset.0 - batch.header.base_offset.0) as i32;
        self.bytes.extend_from_slice(record);
        offset.next()
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else {
            return;
        };
        let batch = &mut self.bytes[open.start..];
        let original = open.original.header;
        let header = BatchHeader {
            batch_length: (batch.len() - LOG_OVERHEAD_BYTES) as i32,
            attributes: original.attributes.with_codec(Codec::None),
            last_offset_delta: open.last_delta,
            record_count: open.count,
            ..original
        };
        batch[..BATCH_HEADER_BYTES].copy_from_slice(&header.encode());
        let crc = crc32c::crc32c(&batch[CRC_END..]);
        batch[CRC_START..CRC_END].copy_from_slice(&crc.to_be_bytes());
    }

    pub(super) fn into_chunk(mut self, next: Offset) -> Chunk {
        self.close();
        let mut chunk = Chunk::empty(next);
        if !self.bytes.is_empty() {
            chunk.bytes = self.bytes.len();
            chunk.batches.push(self.bytes.freeze());
        }
        chunk
    }
}
