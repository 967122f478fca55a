//! Rebuilds a batch with the records that compaction keeps, which may be none.
//!
//! The offsets, sequences and other header fields are preserved. So readers see only gaps, and a
//! producer's state can still be derived from the producer's last batch.

use std::ops::Range;

use bytes::{BufMut, BytesMut};

use crate::batch::{
    Attributes, BATCH_HEADER_BYTES, BatchError, BatchHeader, LOG_OVERHEAD_BYTES, TimestampType,
    put, seal,
};
use crate::builder::{BATCH_BYTES_MAX, compressed, nullable_bytes, put_nullable, saturated};
use crate::compression::Codec;
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use crate::records::RecordView;
use crate::varint::{varint_bytes, varlong_bytes, write_varint, write_varlong};

/// Builds a new batch from the retained records of another batch.
#[derive(Debug)]
pub struct RetainedBatch {
    original: BatchHeader,
    /// The time at which the batch's tombstones or markers may be deleted, if set.
    delete_horizon: Option<TimestampMs>,
    /// Room for the header, then the records, uncompressed.
    buffer: BytesMut,
    record_count: usize,
    base_timestamp: TimestampMs,
    max_timestamp: TimestampMs,
}

// === impl BatchHeader ===

impl BatchHeader {
    /// Returns the time, in milliseconds since the Unix epoch, at which the batch's tombstones may
    /// be deleted (KIP-534). Compaction sets this time on first meeting the tombstones.
    #[must_use]
    pub fn delete_horizon(&self) -> Option<TimestampMs> {
        self.attributes
            .has_delete_horizon()
            .then_some(self.base_timestamp)
    }
}

// === impl RetainedBatch ===

impl RetainedBatch {
    /// Builds a batch without records that takes up `offsets`. Returns `None` if the range is empty,
    /// or longer than a batch can be.
    #[must_use]
    pub fn spanning(offsets: Range<Offset>, epoch: LeaderEpoch) -> Option<BytesMut> {
        let count = i32::try_from(offsets.end.0 - offsets.start.0).ok();
        let header = BatchHeader {
            base_offset: offsets.start,
            batch_length: 0,
            leader_epoch: epoch,
            crc: 0,
            attributes: Attributes::default(),
            last_offset_delta: count.filter(|count| *count > 0)? - 1,
            base_timestamp: TimestampMs::NONE,
            max_timestamp: TimestampMs::NONE,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::NONE,
            base_sequence: Sequence::NONE,
            record_count: 0,
        };
        Self::new(&header, None, 0).finish().ok()
    }

    /// Creates an empty replacement for the batch with header `original`, with capacity for
    /// `records_bytes` bytes of records. `delete_horizon` sets a horizon, unless the original
    /// already has one.
    #[must_use]
    pub fn new(
        original: &BatchHeader,
        delete_horizon: Option<TimestampMs>,
        records_bytes: usize,
    ) -> Self {
        let delete_horizon = original.delete_horizon().or(delete_horizon);
        let mut buffer = BytesMut::with_capacity(BATCH_HEADER_BYTES + records_bytes);
        buffer.put_bytes(0, BATCH_HEADER_BYTES);
        Self {
            original: *original,
            delete_horizon,
            buffer,
            record_count: 0,
            base_timestamp: delete_horizon.unwrap_or(TimestampMs::NONE),
            max_timestamp: original.max_timestamp,
        }
    }

    /// Adds a record of the original batch, keeping the offset. Records must be pushed in order.
    pub fn push(&mut self, record: &RecordView<'_>) {
        if self.record_count == 0 {
            if self.delete_horizon.is_none() {
                self.base_timestamp = record.timestamp;
            }
            self.max_timestamp = record.arrival;
        } else {
            self.max_timestamp = self.max_timestamp.max(record.arrival);
        }

        let timestamp_delta = record.timestamp.0.wrapping_sub(self.base_timestamp.0);
        let offset_delta = record.offset.0 - self.original.base_offset.0;
        let offset_delta = i32::try_from(offset_delta).unwrap_or(i32::MAX);
        let header_count = saturated(record.headers.len());
        let headers = record.headers.as_bytes();
        let length = 1
            + varlong_bytes(timestamp_delta)
            + varint_bytes(offset_delta)
            + nullable_bytes(record.key)
            + nullable_bytes(record.value)
            + varint_bytes(header_count)
            + headers.len();

        let out = &mut self.buffer;
        write_varint(out, saturated(length));
        out.put_u8(record.attributes);
        write_varlong(out, timestamp_delta);
        write_varint(out, offset_delta);
        put_nullable(out, record.key);
        put_nullable(out, record.value);
        write_varint(out, header_count);
        out.extend_from_slice(headers);
        self.record_count += 1;
    }

    /// Moves the last offset of the batch.
    pub(crate) fn end_at(&mut self, last: Offset) {
        let delta = last.0 - self.original.base_offset.0;
        self.original.last_offset_delta = i32::try_from(delta).unwrap_or(i32::MAX);
    }

    /// Bytes of the batch so far, header included, before compression.
    pub(crate) fn size_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the number of records pushed.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.record_count
    }

    /// Returns true if no record has been pushed.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.record_count == 0
    }

    /// Compresses with the original's codec, and writes the header and the checksum. Without
    /// records, the result is a bare header with no codec and no horizon.
    ///
    /// # Errors
    /// [`BatchError::Codec`] if the original's codec is unknown, [`BatchError::TooLarge`] beyond
    /// what the length field can express.
    pub fn finish(mut self) -> Result<BytesMut, BatchError> {
        let too_large = BatchError::TooLarge {
            bytes_max: BATCH_BYTES_MAX,
        };
        if self.buffer.len() > BATCH_BYTES_MAX {
            return Err(too_large);
        }

        let codec = match self.record_count {
            0 => Codec::None,
            _ => self.original.attributes.codec()?,
        };
        let has_horizon = self.delete_horizon.is_some() && self.record_count > 0;
        let attributes = self.original.attributes.with_codec(codec);
        let mut batch = match codec {
            Codec::None => self.buffer,
            codec => compressed(codec.into(), &self.buffer.split_off(BATCH_HEADER_BYTES))?,
        };
        if batch.len() > BATCH_BYTES_MAX {
            return Err(too_large);
        }

        let stamped = attributes.timestamp_type() == TimestampType::LogAppendTime;
        let header = BatchHeader {
            batch_length: saturated(batch.len() - LOG_OVERHEAD_BYTES),
            crc: 0,
            attributes: attributes.with_delete_horizon(has_horizon),
            base_timestamp: match self.record_count {
                0 => TimestampMs::NONE,
                _ => self.base_timestamp,
            },
            max_timestamp: if stamped {
                self.original.max_timestamp
            } else {
                self.max_timestamp
            },
            record_count: saturated(self.record_count),
            ..self.original
        };
        put(&mut batch, 0, header.encode());
        seal(&mut batch);
        Ok(batch)
    }
}
