//! Builds batches. Each record is encoded once on arrival ([`EncodedRecord`]), and the partition's
//! owner joins the records into a batch ([`BatchBuilder`]).

use bytes::{BufMut, Bytes, BytesMut};

use crate::backdated;
use crate::batch::{
    Attributes, BATCH_HEADER_BYTES, BatchError, BatchHeader, LOG_OVERHEAD_BYTES, seal,
};
use crate::compression::{Codec, Compression, compress_into};
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use crate::records::age_header;
use crate::varint::{read_varint, varint_bytes, varlong_bytes, write_varint, write_varlong};

/// The largest batch that the length field can express.
pub(crate) const BATCH_BYTES_MAX: usize = i32::MAX as usize;

/// The encoded part of a record that does not depend on the batch: from the key's length to the
/// last header. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedRecord(Bytes);

/// Several records in one buffer, each encoded as an [`EncodedRecord`] is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedRecords {
    buffer: Vec<u8>,
    /// The end position of each record in `buffer`.
    ends: Vec<usize>,
}

/// The header fields that apply to all records of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchOptions {
    /// The compression codec, which overrides the codec bits of `attributes`.
    pub codec: Codec,
    /// All other attributes.
    pub attributes: Attributes,
    /// The producer, or [`ProducerId::NONE`].
    pub producer_id: ProducerId,
    /// The producer's epoch, or [`ProducerEpoch::NONE`].
    pub producer_epoch: ProducerEpoch,
    /// The sequence of the first record, or [`Sequence::NONE`].
    pub base_sequence: Sequence,
}

/// Builds one batch, with the records in push order.
///
/// The builder has no size limit. The caller enforces one with [`BatchBuilder::size_bytes`].
#[derive(Debug)]
pub struct BatchBuilder {
    options: BatchOptions,
    /// Room for the header, then the records, uncompressed.
    buffer: BytesMut,
    record_count: usize,
    /// The first record's timestamp, which is the base of the timestamp deltas.
    base_timestamp: TimestampMs,
    max_timestamp: TimestampMs,
}

// === impl EncodedRecord ===

impl EncodedRecord {
    /// Encodes key, value and headers (name, value) in one allocation of the exact size.
    ///
    /// The headers are walked three times, so pass an iterator that is cheap to clone: of a slice
    /// rather than of a vector. A field of 2 GiB or more cannot be expressed; a batch with one fails
    /// at [`BatchBuilder::finish`].
    pub fn new<'n, 'v, H>(key: Option<&[u8]>, value: Option<&[u8]>, headers: H) -> Self
    where
        H: IntoIterator<Item = (&'n [u8], Option<&'v [u8]>), IntoIter: Clone>,
    {
        let mut out = Vec::new();
        encode_fields(&mut out, key, value, headers.into_iter());
        Self(Bytes::from(out))
    }

    /// Bytes of the encoding.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.0.len()
    }

    /// The encoding: key, value, number of headers, and name and value of each.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Wraps an encoding from another node. Returns `None` unless `bytes` encode exactly one
    /// record.
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        check_encoding(&bytes)?;
        Some(Self(bytes))
    }

    /// Returns a copy with one further header behind the others.
    #[must_use]
    pub fn with_header(&self, name: &[u8], value: &[u8]) -> Self {
        let mut headers = &self.0[..];
        let fields = skip_nullable(&mut headers).and_then(|_| skip_nullable(&mut headers));
        let mut out = self.0[..self.0.len() - headers.len()].to_vec();
        let count = fields
            .and_then(|_| read_varint(&mut headers).ok())
            .expect("every constructor makes or checks the encoding");

        write_varint(&mut out, count + 1);
        out.extend_from_slice(headers);
        put_nullable(&mut out, Some(name));
        put_nullable(&mut out, Some(value));
        Self(Bytes::from(out))
    }
}

// === impl EncodedRecords ===

impl EncodedRecords {
    /// Creates a list that holds `first`, with capacity for `count` records of that size, up to
    /// `bytes_max` bytes.
    #[must_use]
    pub fn starting_with(first: &EncodedRecord, count: usize, bytes_max: usize) -> Self {
        let bytes = first.size_bytes().saturating_mul(count).min(bytes_max);
        let mut records = Self {
            buffer: Vec::with_capacity(bytes),
            ends: Vec::with_capacity(count),
        };
        records.buffer.extend_from_slice(&first.0);
        records.ends.push(records.buffer.len());
        records
    }

    /// Appends a record, encoded as by [`EncodedRecord::new`]. Returns the record's size in bytes.
    pub fn push<'n, 'v, H>(&mut self, key: Option<&[u8]>, value: Option<&[u8]>, headers: H) -> usize
    where
        H: IntoIterator<Item = (&'n [u8], Option<&'v [u8]>), IntoIter: Clone>,
    {
        let start = self.buffer.len();
        encode_fields(&mut self.buffer, key, value, headers.into_iter());
        self.ends.push(self.buffer.len());
        self.buffer.len() - start
    }

    /// Appends an encoding from another node. Returns `None` for bytes that
    /// [`EncodedRecord::from_bytes`] rejects.
    #[must_use]
    pub fn push_bytes(&mut self, bytes: &[u8]) -> Option<()> {
        check_encoding(bytes)?;
        self.buffer.extend_from_slice(bytes);
        self.ends.push(self.buffer.len());
        Some(())
    }

    /// Allocates for `count` more records of `bytes` in total.
    pub fn reserve(&mut self, count: usize, bytes: usize) {
        self.ends.reserve(count);
        self.buffer.reserve(bytes);
    }

    /// Removes the last record.
    pub fn pop(&mut self) {
        self.ends.pop();
        self.buffer.truncate(self.ends.last().copied().unwrap_or(0));
    }

    /// Frees the spare room if that is more than the records take.
    pub fn trim(&mut self) {
        if self.buffer.capacity() > 2 * self.buffer.len() {
            // Allocate anew, since an allocator may keep the whole of a shrunk allocation.
            *self = self.clone();
        }
    }

    /// Returns the number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns true if there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Bytes of all encodings.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The encoding of each record, in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        let ranges = starts.zip(&self.ends);
        ranges.filter_map(|(&start, &end)| self.buffer.get(start..end))
    }
}

/// Appends the encoding to `out`, which grows at most once.
fn encode_fields<'n, 'v>(
    out: &mut Vec<u8>,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: impl Iterator<Item = (&'n [u8], Option<&'v [u8]>)> + Clone,
) {
    let mut header_count = 0;
    let mut size = nullable_bytes(key) + nullable_bytes(value);
    for (name, value) in headers.clone() {
        header_count += 1;
        size += nullable_bytes(Some(name)) + nullable_bytes(value);
    }
    let header_count = saturated(header_count);
    out.reserve(size + varint_bytes(header_count));
    put_nullable(out, key);
    put_nullable(out, value);
    write_varint(out, header_count);
    for (name, value) in headers {
        put_nullable(out, Some(name));
        put_nullable(out, value);
    }
}

/// `Some` if `input` is the encoding of exactly one record.
fn check_encoding(mut input: &[u8]) -> Option<()> {
    skip_nullable(&mut input)?;
    skip_nullable(&mut input)?;
    let headers = read_varint(&mut input).ok().filter(|count| *count >= 0)?;
    for _ in 0..headers {
        skip_nullable(&mut input)?.then_some(())?;
        skip_nullable(&mut input)?;
    }
    input.is_empty().then_some(())
}

/// Skips a nullable field. Returns whether the field is non-null, or `None` if the field is
/// malformed.
fn skip_nullable(input: &mut &[u8]) -> Option<bool> {
    let length = read_varint(input).ok()?;
    if length == -1 {
        return Some(false);
    }
    let length = usize::try_from(length).ok()?;
    *input = input.split_at_checked(length)?.1;
    Some(true)
}

// === impl BatchOptions ===

impl Default for BatchOptions {
    /// Uncompressed, `CreateTime`, no producer.
    fn default() -> Self {
        Self {
            codec: Codec::None,
            attributes: Attributes::default(),
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::NONE,
            base_sequence: Sequence::NONE,
        }
    }
}

// === impl BatchBuilder ===

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new(BatchOptions::default())
    }
}

impl BatchBuilder {
    /// Creates an empty batch.
    #[must_use]
    pub fn new(options: BatchOptions) -> Self {
        Self::with_capacity(options, 0)
    }

    /// Creates an empty batch with capacity for `records_bytes` bytes of records.
    #[must_use]
    pub fn with_capacity(options: BatchOptions, records_bytes: usize) -> Self {
        Self::reusing(BytesMut::new(), options, records_bytes)
    }

    /// As [`BatchBuilder::with_capacity`], in the memory of `buffer`, whose contents are dropped.
    #[must_use]
    pub fn reusing(mut buffer: BytesMut, options: BatchOptions, records_bytes: usize) -> Self {
        buffer.clear();
        buffer.reserve(BATCH_HEADER_BYTES + records_bytes);
        buffer.put_bytes(0, BATCH_HEADER_BYTES);
        Self {
            options,
            buffer,
            record_count: 0,
            base_timestamp: TimestampMs::NONE,
            max_timestamp: TimestampMs::NONE,
        }
    }

    /// Appends a record. In `attributes`, only bits 4-6 may be set, and only in a batch with
    /// [`Attributes::is_mqtt`], because some clients fail on the other bits.
    pub fn push(&mut self, attributes: u8, timestamp: TimestampMs, record: &EncodedRecord) {
        self.push_encoding(attributes, timestamp, &record.0);
    }

    /// As [`BatchBuilder::push`], for each of `records`.
    pub fn push_all(&mut self, attributes: u8, timestamp: TimestampMs, records: &EncodedRecords) {
        for record in records.iter() {
            self.push_encoding(attributes, timestamp, record);
        }
    }

    /// Appends a record that has arrived at `arrival`, and dates it back by the value of its
    /// [`AGE_HEADER`](crate::AGE_HEADER). `record` is the bytes of an [`EncodedRecord`].
    pub fn push_backdated(&mut self, attributes: u8, arrival: TimestampMs, record: &[u8]) {
        let age_ms = backdated::age_ms(age_header(record));
        let timestamp = TimestampMs(arrival.0.saturating_sub_unsigned(age_ms));
        self.push_encoding(attributes, timestamp, record);
        self.max_timestamp = self.max_timestamp.max(arrival);
    }

    fn push_encoding(&mut self, attributes: u8, timestamp: TimestampMs, record: &[u8]) {
        if self.record_count == 0 {
            self.base_timestamp = timestamp;
            self.max_timestamp = timestamp;
        } else {
            self.max_timestamp = self.max_timestamp.max(timestamp);
        }
        let timestamp_delta = timestamp.0.wrapping_sub(self.base_timestamp.0);
        let offset_delta = saturated(self.record_count);
        let length = 1 + varlong_bytes(timestamp_delta) + varint_bytes(offset_delta) + record.len();
        self.buffer
            .reserve(varint_bytes(saturated(length)) + length);
        write_varint(&mut self.buffer, saturated(length));
        self.buffer.put_u8(attributes);
        write_varlong(&mut self.buffer, timestamp_delta);
        write_varint(&mut self.buffer, offset_delta);
        self.buffer.extend_from_slice(record);
        self.record_count += 1;
    }

    /// Encodes and appends a record; for tests and internal topics. See [`BatchBuilder::push`] and
    /// [`EncodedRecord::new`].
    pub fn push_record<'n, 'v, H>(
        &mut self,
        attributes: u8,
        timestamp: TimestampMs,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: H,
    ) where
        H: IntoIterator<Item = (&'n [u8], Option<&'v [u8]>), IntoIter: Clone>,
    {
        self.push(
            attributes,
            timestamp,
            &EncodedRecord::new(key, value, headers),
        );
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

    /// Bytes of the batch so far, header included, before compression.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Compresses, writes the header and the checksum. The base offset is 0 and the leader epoch
    /// none: [`crate::batch::stamp`] sets both.
    ///
    /// # Errors
    /// [`BatchError::Count`] without records, [`BatchError::TooLarge`] beyond what the length field
    /// can express.
    pub fn finish(mut self) -> Result<BytesMut, BatchError> {
        if self.buffer.len() > BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge {
                bytes_max: BATCH_BYTES_MAX,
            });
        }

        // Every record takes several bytes, so the count is in range if the size is.
        let record_count = saturated(self.record_count);
        if record_count == 0 {
            return Err(BatchError::Count {
                record_count,
                last_offset_delta: -1,
            });
        }

        let mut batch = match self.options.codec {
            Codec::None => self.buffer,
            codec => compressed(codec.into(), &self.buffer.split_off(BATCH_HEADER_BYTES))?,
        };
        if batch.len() > BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge {
                bytes_max: BATCH_BYTES_MAX,
            });
        }

        let header = BatchHeader {
            base_offset: Offset::ZERO,
            batch_length: saturated(batch.len() - LOG_OVERHEAD_BYTES),
            leader_epoch: LeaderEpoch::NONE,
            crc: 0,
            attributes: self.options.attributes.with_codec(self.options.codec),
            last_offset_delta: record_count - 1,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: self.options.producer_id,
            producer_epoch: self.options.producer_epoch,
            base_sequence: self.options.base_sequence,
            record_count,
        };
        crate::batch::put(&mut batch, 0, header.encode());
        seal(&mut batch);
        Ok(batch)
    }
}

/// A batch with room for the header and `records`, compressed.
pub(crate) fn compressed(compression: Compression, records: &[u8]) -> Result<BytesMut, BatchError> {
    let mut out = vec![0; BATCH_HEADER_BYTES];
    compress_into(compression, records, &mut out)?;
    // A codec may reserve far more than it writes, and caches count only a batch's length.
    out.shrink_to_fit();
    // The conversion reuses the vector's allocation without copying.
    Ok(BytesMut::from(Bytes::from(out)))
}

/// Converts to `i32`, saturating. An oversized count also makes the batch too large, which `finish`
/// reports.
pub(crate) fn saturated(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

pub(crate) fn nullable_bytes(field: Option<&[u8]>) -> usize {
    match field {
        None => varint_bytes(-1),
        Some(bytes) => varint_bytes(saturated(bytes.len())) + bytes.len(),
    }
}

pub(crate) fn put_nullable(out: &mut impl BufMut, field: Option<&[u8]>) {
    match field {
        None => write_varint(out, -1),
        Some(bytes) => {
            write_varint(out, saturated(bytes.len()));
            out.put_slice(bytes);
        }
    }
}
