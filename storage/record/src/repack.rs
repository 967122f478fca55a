//! Merges small batches of MQTT publishes into larger compressed batches.
//!
//! Each record keeps its offset, timestamp, attributes, key, value and headers. A batch is never
//! split, so every batch boundary of the result is a boundary of the input.

use std::ops::Range;

use bytes::BytesMut;

use crate::batch::{BATCH_HEADER_BYTES, BatchError, BatchHeader, TimestampType};
use crate::compression::{Codec, Compression, decompress};
use crate::ids::Offset;
use crate::recompress::recompress;
use crate::records::records;
use crate::retain::RetainedBatch;

/// The most that a record's two deltas and length can grow when moved to another batch.
const RECORD_GROWTH_BYTES_MAX: usize = 9 + 4 + 1;

/// The largest uncompressed batch that is repacked, so that no reader has to decompress more.
const UNPACKED_BYTES_MAX: usize = 1 << 20;

/// The codec and size limits of a repack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepackOptions {
    /// The codec and level of the result.
    pub compression: Compression,
    /// Batches are merged up to this size before compression.
    pub batch_bytes_max: usize,
    /// The largest size to which readers decompress one batch.
    pub decompressed_bytes_max: usize,
}

/// Converts the batches of a segment, in order, into repacked batches.
#[derive(Debug)]
pub struct Repacker {
    options: RepackOptions,
    /// The batch that is being filled, and the header of the last batch merged in.
    open: Option<(RetainedBatch, BatchHeader)>,
}

impl Repacker {
    /// Creates a repacker with no batch pending.
    #[must_use]
    pub fn new(options: RepackOptions) -> Self {
        let decompressed_bytes_max = options.decompressed_bytes_max.min(UNPACKED_BYTES_MAX);
        let options = RepackOptions {
            batch_bytes_max: options.batch_bytes_max.min(decompressed_bytes_max),
            decompressed_bytes_max,
            ..options
        };
        Self {
            options,
            open: None,
        }
    }

    /// Adds the next validated batch, and passes each completed output batch to `emit`.
    ///
    /// # Errors
    /// An error of `emit`, or [`BatchError`] if a record of an MQTT batch is malformed.
    pub fn push<E: From<BatchError>>(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        emit: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let limit = self.options.decompressed_bytes_max;
        let opened = is_plain_mqtt(header).then(|| records(batch, limit).ok());
        let Some(opened) = opened
            .flatten()
            .filter(|opened| opened.body_bytes() <= limit)
        else {
            self.flush(emit)?;
            return emit(batch);
        };

        let count = usize::try_from(header.record_count).unwrap_or(0);
        let bytes = opened.body_bytes() + count * RECORD_GROWTH_BYTES_MAX;
        let bytes_max = self.options.batch_bytes_max;
        let joins = |(open, last): &(RetainedBatch, BatchHeader)| {
            continues(last, header) && open.size_bytes() + bytes <= bytes_max
        };
        if !self.open.as_ref().is_some_and(joins) {
            self.flush(emit)?;
        }

        let (open, last) = self.open.get_or_insert_with(|| {
            let plain = BatchHeader {
                attributes: header.attributes.with_codec(Codec::None),
                ..*header
            };
            (RetainedBatch::new(&plain, None, bytes_max), *header)
        });
        *last = *header;
        open.end_at(header.last_offset());
        for record in opened.iter() {
            open.push(&record?);
        }
        Ok(())
    }

    /// Passes the batch that is being filled, if any, to `emit`.
    ///
    /// # Errors
    /// An error of `emit`, or [`BatchError`] if the batch cannot be built.
    pub fn flush<E: From<BatchError>>(
        &mut self,
        emit: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some((open, _)) = self.open.take() else {
            return Ok(());
        };
        let plain = open.finish()?;
        emit(self.compressed(&plain).as_ref().unwrap_or(&plain))
    }

    /// Compresses a batch, or returns `None` if the result is not smaller. The result is verified
    /// by decompression, because the original is about to be deleted.
    fn compressed(&self, plain: &[u8]) -> Option<BytesMut> {
        let target = self.options.compression;
        let limit = self.options.decompressed_bytes_max;
        let packed = recompress(plain, target, limit).ok()?;
        let body = decompress(target.codec, packed.get(BATCH_HEADER_BYTES..)?, limit).ok()?;
        (packed.len() < plain.len() && plain.get(BATCH_HEADER_BYTES..)? == body).then_some(packed)
    }
}

/// Returns true for an MQTT batch whose header holds nothing that merging would lose.
fn is_plain_mqtt(header: &BatchHeader) -> bool {
    let attributes = header.attributes;
    attributes.is_mqtt()
        && !header.has_producer()
        && !attributes.is_transactional()
        && !attributes.is_control()
        && !attributes.has_delete_horizon()
        && header.last_offset_delta.checked_add(1) == Some(header.record_count)
}

/// Returns true if one batch can hold the records of both. With `LogAppendTime`, a batch has a
/// single timestamp.
fn continues(last: &BatchHeader, next: &BatchHeader) -> bool {
    let has_own_times = next.attributes.timestamp_type() == TimestampType::CreateTime;
    last.next_offset() == next.base_offset
        && last.leader_epoch == next.leader_epoch
        && last.attributes.with_codec(Codec::None) == next.attributes.with_codec(Codec::None)
        && (has_own_times || last.max_timestamp == next.max_timestamp)
}

/// Returns the part of a batch that lies within `offsets`. The batch must have no producer, and
/// must overlap `offsets`.
///
/// # Errors
/// As [`records()`] and [`RetainedBatch::finish`].
pub fn clip(
    batch: &[u8],
    offsets: Range<Offset>,
    decompressed_bytes_max: usize,
) -> Result<BytesMut, BatchError> {
    let opened = records(batch, decompressed_bytes_max)?;
    let whole = opened.header();
    let header = BatchHeader {
        base_offset: whole.base_offset.max(offsets.start),
        ..*whole
    };
    let mut clipped = RetainedBatch::new(&header, None, opened.body_bytes());
    clipped.end_at(whole.last_offset().min(offsets.end.plus(-1)));
    for record in opened.iter() {
        let record = record?;
        if offsets.contains(&record.offset) {
            clipped.push(&record);
        }
    }
    clipped.finish()
}
