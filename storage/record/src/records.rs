//! Reads the records inside a batch in place.
//!
//! Layout of one record (Kafka protocol guide, "Record"); every integer but the attributes is a
//! zigzag varint:
//!
//! ```text
//! length (of all that follows) | attributes u8 | timestamp delta (64 bits) | offset delta
//! key length, -1 is null | key | value length, -1 is null | value
//! header count | per header: name length, name, value length, -1 is null, value
//! ```

use std::borrow::Cow;

use thiserror::Error;

use crate::backdated::{self, AGE_HEADER};
use crate::batch::{BATCH_HEADER_BYTES, BatchError, BatchHeader, TimestampType, whole};
use crate::compression::{Codec, decompress, decompress_own};
use crate::frame_mark::FrameMark;
use crate::ids::{Offset, TimestampMs};
use crate::varint::{VarintError, read_varint, read_varlong};

/// The smallest record: length, attributes, two deltas, null key, null value, no headers.
pub const RECORD_BYTES_MIN: usize = 7;

/// The smallest header: an empty name and a null value.
const HEADER_BYTES_MIN: usize = 2;

/// The value of a length field that means null.
const NULL: i32 = -1;

/// The reason why a record is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RecordError {
    /// A length, delta or count cannot be read.
    #[error(transparent)]
    Varint(#[from] VarintError),
    /// A length is negative, other than a permitted null.
    #[error("invalid length {0}")]
    Length(i32),
    /// A length reaches past the end of the record or of the batch.
    #[error("truncated field: expected {need} bytes, found {have}")]
    Truncated {
        /// The value of the length field.
        need: usize,
        /// The number of bytes left.
        have: usize,
    },
    /// The header count is negative, or larger than the remaining bytes can hold.
    #[error("invalid header count {0}")]
    HeaderCount(i32),
    /// The offset delta does not rise, or is beyond the last one of the batch.
    #[error("invalid offset delta {delta}: expected above {previous} and at most {last}")]
    OffsetDelta {
        delta: i32,
        /// The previous record's offset delta, or -1 for the first record.
        previous: i32,
        /// The last offset delta of the batch.
        last: i32,
    },
    /// A record is longer than its fields.
    #[error("{bytes} trailing bytes after the fields of a record")]
    RecordTrailing { bytes: usize },
    /// The body ends before all records that the batch header announces.
    #[error("{missing} records are missing")]
    Missing { missing: i32 },
    /// The body continues after all records that the batch header announces.
    #[error("{bytes} trailing bytes after the last record")]
    Trailing { bytes: usize },
}

/// The body of a batch, decompressed if necessary.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    header: BatchHeader,
    body: Cow<'a, [u8]>,
}

/// Walks the records of a batch; see [`Records::iter`].
#[derive(Clone, Debug)]
pub struct RecordIter<'a> {
    header: BatchHeader,
    rest: &'a [u8],
    /// The number of records that are still expected.
    missing: i32,
    previous_delta: i32,
    done: bool,
}

/// One record, borrowed from the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// The record's own attributes, which have a meaning only in batches of the MQTT adapter
    /// ([`crate::batch::Attributes::is_mqtt`]).
    pub attributes: u8,
    pub offset: Offset,
    /// The record's own timestamp, or the batch's timestamp under `LogAppendTime`.
    pub timestamp: TimestampMs,
    /// The time at which a backdated record arrived at this cluster; see [`AGE_HEADER`]. Any other
    /// record has its timestamp here.
    pub arrival: TimestampMs,
    /// `None` is a null key.
    pub key: Option<&'a [u8]>,
    /// `None` is a null value, which marks a tombstone.
    pub value: Option<&'a [u8]>,
    pub headers: Headers<'a>,
}

/// The headers of a record, validated when the record was read and parsed on demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headers<'a> {
    count: usize,
    bytes: &'a [u8],
}

/// The facts that [`validate_records`] collects about a batch's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordsSummary {
    /// True if at least one record has a null key, which a compacted topic rejects.
    pub any_null_key: bool,
    /// False if no record has a [`FrameMark`].
    pub may_have_frame_mark: bool,
    /// The smallest timestamp of the records that have one ([`TimestampMs::NONE`] if none has).
    pub min_timestamp: TimestampMs,
    /// The largest timestamp of the records ([`TimestampMs::NONE`] if there are none).
    pub max_timestamp: TimestampMs,
    /// Bytes of all records, decompressed.
    pub body_bytes: usize,
}

/// Opens the body of exactly one batch. An uncompressed body is borrowed; a compressed one is
/// unpacked, to at most `decompressed_bytes_max` bytes.
///
/// The checksum is not verified again. Each record is validated when read.
///
/// # Errors
/// Errors of the header; [`BatchError::Codec`], [`BatchError::Decompress`],
/// [`BatchError::TooLarge`].
pub fn records(batch: &[u8], decompressed_bytes_max: usize) -> Result<Records<'_>, BatchError> {
    let header = whole(batch)?;
    let body = batch.get(BATCH_HEADER_BYTES..).unwrap_or_default();
    let body = match header.attributes.codec()? {
        Codec::None => Cow::Borrowed(body),
        // A batch that compaction has emptied has nothing to decompress.
        _ if header.record_count == 0 && body.is_empty() => Cow::Borrowed(body),
        codec if header.attributes.is_mqtt() => {
            Cow::Owned(decompress_own(codec, body, decompressed_bytes_max)?)
        }
        codec => Cow::Owned(decompress(codec, body, decompressed_bytes_max)?),
    };
    Ok(Records { header, body })
}

/// Reads all records of exactly one batch, and allocates nothing per record.
///
/// # Errors
/// As [`records()`], and [`BatchError::Record`] for the first malformed record.
pub fn validate_records(
    batch: &[u8],
    decompressed_bytes_max: usize,
) -> Result<RecordsSummary, BatchError> {
    let records = records(batch, decompressed_bytes_max)?;
    let mut any_null_key = false;
    let mut may_have_frame_mark = false;
    let (mut min, mut max): (Option<TimestampMs>, Option<TimestampMs>) = (None, None);
    for record in records.iter() {
        let record = record?;
        any_null_key |= record.key.is_none();
        may_have_frame_mark |= FrameMark::may_end(&record.headers);
        max = max.max(Some(record.timestamp));
        if record.timestamp != TimestampMs::NONE {
            min = Some(min.map_or(record.timestamp, |min| min.min(record.timestamp)));
        }
    }
    Ok(RecordsSummary {
        any_null_key,
        may_have_frame_mark,
        min_timestamp: min.unwrap_or(TimestampMs::NONE),
        max_timestamp: max.unwrap_or(TimestampMs::NONE),
        body_bytes: records.body_bytes(),
    })
}

// === impl Records ===

impl Records<'_> {
    /// The bytes of all records, decompressed.
    #[must_use]
    pub fn into_body(self) -> Vec<u8> {
        self.body.into_owned()
    }

    /// The header of the batch.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Bytes of all records, decompressed.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }

    /// Iterates over the records in order. The count must match the header, the records must fill
    /// the body, and the offsets must ascend within the batch. A violation is yielded as a final
    /// error.
    #[must_use]
    pub fn iter(&self) -> RecordIter<'_> {
        RecordIter {
            header: self.header,
            rest: &self.body,
            missing: self.header.record_count,
            previous_delta: -1,
            done: false,
        }
    }
}

impl<'a> IntoIterator for &'a Records<'_> {
    type Item = Result<RecordView<'a>, BatchError>;
    type IntoIter = RecordIter<'a>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

// === impl RecordIter ===

impl<'a> RecordIter<'a> {
    /// The bytes of the body behind the records that have been read.
    #[must_use]
    pub const fn remaining_bytes(&self) -> usize {
        self.rest.len()
    }

    fn read(&mut self) -> Result<RecordView<'a>, RecordError> {
        let mut input = self.rest;
        let mut fields = take_bytes(&mut input)?;
        let attributes = take(&mut fields, 1)?.first().copied().unwrap_or_default();
        let timestamp_delta = read_varlong(&mut fields)?;
        let delta = read_varint(&mut fields)?;

        let previous = self.previous_delta;
        let last = self.header.last_offset_delta;
        if delta <= previous || delta > last {
            return Err(RecordError::OffsetDelta {
                delta,
                previous,
                last,
            });
        }

        let key = take_nullable(&mut fields)?;
        let value = take_nullable(&mut fields)?;
        let (headers, age) = Headers::take(&mut fields)?;
        if !fields.is_empty() {
            return Err(RecordError::RecordTrailing {
                bytes: fields.len(),
            });
        }

        let timestamp = self.timestamp(timestamp_delta);
        let mut arrival = timestamp;
        if age.is_some() && backdated::may_be_in(self.header.attributes) {
            arrival.0 = timestamp.0.saturating_add_unsigned(backdated::age_ms(age));
        }

        self.rest = input;
        self.previous_delta = delta;
        Ok(RecordView {
            attributes,
            offset: self.header.base_offset.plus(i64::from(delta)),
            timestamp,
            arrival,
            key,
            value,
            headers,
        })
    }

    fn timestamp(&self, delta: i64) -> TimestampMs {
        match self.header.attributes.timestamp_type() {
            TimestampType::LogAppendTime => self.header.max_timestamp,
            // Wraps as the writers do, so that every pair of timestamps survives.
            TimestampType::CreateTime => {
                TimestampMs(self.header.base_timestamp.0.wrapping_add(delta))
            }
        }
    }

    /// Returns the error, if any, once there is nothing left to read.
    fn end(&self) -> Option<RecordError> {
        if self.missing > 0 {
            return Some(RecordError::Missing {
                missing: self.missing,
            });
        }
        if !self.rest.is_empty() {
            return Some(RecordError::Trailing {
                bytes: self.rest.len(),
            });
        }
        None
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<RecordView<'a>, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        if self.missing <= 0 || self.rest.is_empty() {
            self.done = true;
            return self.end().map(|error| Err(error.into()));
        }
        match self.read() {
            Ok(record) => {
                self.missing -= 1;
                Some(Ok(record))
            }
            Err(error) => {
                self.done = true;
                Some(Err(error.into()))
            }
        }
    }
}

impl std::iter::FusedIterator for RecordIter<'_> {}

// === impl Headers ===

impl<'a> Headers<'a> {
    /// Takes count and headers off the front of `input`; checks each, keeps the bytes. Also returns
    /// the value of [`AGE_HEADER`], which spares every reader a second pass.
    fn take(input: &mut &'a [u8]) -> Result<(Self, Option<&'a [u8]>), RecordError> {
        let announced = read_varint(input)?;
        let count = usize::try_from(announced)
            .ok()
            .filter(|count| *count <= input.len() / HEADER_BYTES_MIN)
            .ok_or(RecordError::HeaderCount(announced))?;
        let start = *input;
        let mut age = None;
        for _ in 0..count {
            let name = take_bytes(input)?;
            let value = take_nullable(input)?;
            if name == AGE_HEADER.as_bytes() {
                age = value;
            }
        }

        let bytes = start.get(..start.len() - input.len()).unwrap_or_default();
        Ok((Self { count, bytes }, age))
    }

    /// Returns the number of headers, counting each repeat of a name.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.count
    }

    /// Returns the encoded headers, without the count.
    pub(crate) const fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns true if there are no headers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the names and values in write order, including repeats.
    pub fn iter(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone + use<'a> {
        let mut rest = self.bytes;
        (0..self.count).map_while(move |_| {
            // These reads cannot fail, since the same bytes were validated before.
            let name = take_bytes(&mut rest).ok()?;
            let value = take_nullable(&mut rest).ok()?;
            Some((name, value))
        })
    }

    /// The value of the last header called `name`; a null value counts as none.
    #[must_use]
    pub fn last(&self, name: &[u8]) -> Option<&'a [u8]> {
        let mut found = None;
        for (header, value) in self.iter() {
            if header == name {
                found = value;
            }
        }
        found
    }
}

/// Returns the value of [`AGE_HEADER`] in the bytes of an [`EncodedRecord`](crate::EncodedRecord).
pub(crate) fn age_header(mut encoding: &[u8]) -> Option<&[u8]> {
    take_nullable(&mut encoding).ok()?;
    take_nullable(&mut encoding).ok()?;
    Headers::take(&mut encoding).ok()?.1
}

// === reading fields ===

/// Takes `count` bytes off the front.
#[inline]
fn take<'a>(input: &mut &'a [u8], count: usize) -> Result<&'a [u8], RecordError> {
    let Some((taken, rest)) = input.split_at_checked(count) else {
        return Err(RecordError::Truncated {
            need: count,
            have: input.len(),
        });
    };
    *input = rest;
    Ok(taken)
}

/// Takes a length and as many bytes; null is not allowed.
#[inline]
fn take_bytes<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    let length = read_varint(input)?;
    let count = usize::try_from(length).map_err(|_| RecordError::Length(length))?;
    take(input, count)
}

/// Takes a length and as many bytes, or null.
#[inline]
fn take_nullable<'a>(input: &mut &'a [u8]) -> Result<Option<&'a [u8]>, RecordError> {
    let length = read_varint(input)?;
    if length == NULL {
        return Ok(None);
    }
    let count = usize::try_from(length).map_err(|_| RecordError::Length(length))?;
    take(input, count).map(Some)
}
