//! The index file of a sealed segment, and the recovery point of an active one.
//!
//! ```text
//! "MSIX"  version u32  { tag u32  length u64  payload }*  crc32c u32
//! ```
//! All numbers are little-endian, and the checksum covers all preceding bytes. The header section
//! comes first and has a separate checksum, so that a start reads only the first few bytes. Unknown
//! tags are skipped, so a newer version may add sections.

mod labels;

use std::{io, ops::Range};

use bytes::Bytes;
use mainstem_env::File;
use mainstem_record::{LeaderEpoch, Offset, SegmentId, fields::Fields};

pub(crate) use labels::{Dictionary, write_varint};

use crate::{
    integrity::digest::{Digest, digest_of_chunks},
    producer_state::{ProducerState, Producers, Qos2, aborted::AbortedList},
    segment::{
        index::{Entry, Index, SEGMENT_BYTES_MAX, SEGMENT_OFFSETS_MAX},
        scan::read_range,
    },
};

/// The size of a section's tag and length.
const SECTION_HEAD_BYTES: u64 = 12;

pub(crate) const MAGIC: [u8; 4] = *b"MSIX";
/// The format version. A version 1 file has no chunk digests, counts as missing and is rebuilt.
pub(crate) const VERSION: u32 = 2;

const TAG_HEADER: u32 = 1;
const TAG_OFFSETS: u32 = 2;
const TAG_TIMES: u32 = 3;
const TAG_PRODUCERS: u32 = 4;
const TAG_QOS2: u32 = 5;
// Tag 6 is used only by files of version 1.
const TAG_CHUNKS: u32 = 7;
const TAG_LABELS: u32 = 8;
const TAG_PARITY: u32 = 9;
const TAG_TRANSACTIONS: u32 = 10;
const TAG_ABORTED: u32 = 11;
const TAG_SEEKABLE: u32 = 12;
const TAG_LAST_WRITE: u32 = 13;

/// Every section that is read, in the order of the tags.
#[cfg(test)]
pub(crate) const TAGS: [u32; 12] = [
    TAG_HEADER,
    TAG_OFFSETS,
    TAG_TIMES,
    TAG_PRODUCERS,
    TAG_QOS2,
    TAG_CHUNKS,
    TAG_LABELS,
    TAG_PARITY,
    TAG_TRANSACTIONS,
    TAG_ABORTED,
    TAG_SEEKABLE,
    TAG_LAST_WRITE,
];

/// The largest dictionary that is exported, and the largest of the first format that is read.
pub(crate) const LABELS_BYTES_MAX: usize = 64 << 20;

const HEADER_BYTES: usize = 1 + 16 + 8 + 8 + 4 + 4 + 8 + 8 + 8 + 8 + 16 + 4;

/// The length of the file prefix that contains the header.
pub(crate) const HEADER_PREFIX_BYTES: usize = 8 + 12 + HEADER_BYTES;

/// The largest index file that is read. The largest segment with the smallest sensible interval and
/// a full producer state stays below this size.
pub(crate) const INDEX_FILE_BYTES_MAX: usize = 512 << 20;

/// The state of a segment's label dictionary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Labelled {
    /// No dictionary has been attempted.
    NotYet,
    /// The segment has a dictionary of the first format.
    Yes,
    /// A dictionary of the first format would be too large or empty.
    Never,
    /// The segment has a seekable dictionary.
    Seekable,
}

/// The contents of the header section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) labelled: Labelled,
    pub(crate) segment: SegmentId,
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    /// The leader epoch of all batches. In a compacted segment, the epoch of the last batches.
    pub(crate) epoch: LeaderEpoch,
    /// The lowest leader epoch. `None` unless the segment is compacted.
    pub(crate) compacted_from: Option<LeaderEpoch>,
    pub(crate) bytes: u64,
    pub(crate) min_timestamp: i64,
    pub(crate) max_timestamp: i64,
    /// The creation time, or the time of the last write if no record has a timestamp.
    pub(crate) created_wall_ms: i64,
    /// The digest of the chunk digests. See [`crate::integrity::digest`].
    pub(crate) digest: u128,
}

/// A decoded file.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) header: Header,
    pub(crate) index: Index,
    pub(crate) dedupe: ProducerState,
    pub(crate) digest: Digest,
    /// The time of the last write. Only a recovery point has it.
    pub(crate) written_wall_ms: Option<i64>,
}

/// The reason why an index file cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IndexFileError {
    #[error("not an index file")]
    Magic,
    #[error("unknown version {0}")]
    Version(u32),
    #[error("truncated")]
    Truncated,
    #[error("checksum mismatch")]
    Crc,
    #[error("malformed section {0}")]
    Section(u32),
}

// === impl Header ===

impl Header {
    /// Returns true if the offsets and size are within a segment's limits. A start continues
    /// counting from these values.
    fn is_possible(&self) -> bool {
        let offsets = self.end.0.checked_sub(self.base.0);
        self.base.0 >= 0
            && offsets.is_some_and(|offsets| (0..=SEGMENT_OFFSETS_MAX).contains(&offsets))
            && self.bytes <= SEGMENT_BYTES_MAX
    }
}

// === impl Labelled ===

impl Labelled {
    /// Returns the encoding that the index file uses.
    pub(crate) fn to_byte(self) -> u8 {
        match self {
            Self::NotYet => 0,
            Self::Yes => 1,
            Self::Never => 2,
            Self::Seekable => 3,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::NotYet),
            1 => Some(Self::Yes),
            2 => Some(Self::Never),
            3 => Some(Self::Seekable),
            _ => None,
        }
    }
}

// === encoding ===

pub(crate) fn encode(
    header: &Header,
    chunks: &[u128],
    index: &Index,
    dedupe: &ProducerState,
) -> Vec<u8> {
    with_checksum(encode_sections(header, chunks, index, dedupe))
}

/// Like [`encode`], for a recovery point, which also has the time of the last write.
pub(crate) fn encode_point(
    header: &Header,
    chunks: &[u128],
    index: &Index,
    dedupe: &ProducerState,
    written_wall_ms: i64,
) -> Vec<u8> {
    let mut out = encode_sections(header, chunks, index, dedupe);
    section(&mut out, TAG_LAST_WRITE, |out| {
        out.extend_from_slice(&written_wall_ms.to_le_bytes());
    });
    with_checksum(out)
}

fn encode_sections(
    header: &Header,
    chunks: &[u128],
    index: &Index,
    dedupe: &ProducerState,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_PREFIX_BYTES + index.entries().len() * 16 + 1024);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());

    section(&mut out, TAG_HEADER, |out| encode_header(out, header));
    section(&mut out, TAG_OFFSETS, |out| {
        for entry in index.entries() {
            out.extend_from_slice(&entry.offset.to_le_bytes());
            out.extend_from_slice(&entry.position.to_le_bytes());
        }
    });
    section(&mut out, TAG_TIMES, |out| {
        for entry in index.entries() {
            out.extend_from_slice(&entry.max_before.to_le_bytes());
        }
    });
    section(&mut out, TAG_CHUNKS, |out| {
        for chunk in chunks {
            out.extend_from_slice(&chunk.to_le_bytes());
        }
    });

    section(&mut out, TAG_PRODUCERS, |out| dedupe.producers.encode(out));
    section(&mut out, TAG_QOS2, |out| dedupe.qos2.encode(out));
    if dedupe.has_transactions() {
        section(&mut out, TAG_TRANSACTIONS, |out| {
            dedupe.encode_transactions(out)
        });
    }
    if index.aborted.len() > 0 {
        section(&mut out, TAG_ABORTED, |out| index.aborted.encode(out));
    }

    out
}

fn with_checksum(mut out: Vec<u8>) -> Vec<u8> {
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn encode_header(out: &mut Vec<u8>, header: &Header) {
    let start = out.len();
    out.push(header.labelled.to_byte());
    out.extend_from_slice(header.segment.0.as_bytes());
    out.extend_from_slice(&header.base.0.to_le_bytes());
    out.extend_from_slice(&header.end.0.to_le_bytes());
    out.extend_from_slice(&header.epoch.0.to_le_bytes());
    let compacted_from = header.compacted_from.unwrap_or(LeaderEpoch::NONE);
    out.extend_from_slice(&compacted_from.0.to_le_bytes());
    out.extend_from_slice(&header.bytes.to_le_bytes());
    out.extend_from_slice(&header.min_timestamp.to_le_bytes());
    out.extend_from_slice(&header.max_timestamp.to_le_bytes());
    out.extend_from_slice(&header.created_wall_ms.to_le_bytes());
    out.extend_from_slice(&header.digest.to_le_bytes());
    let crc = crc32c::crc32c(out.get(start..).unwrap_or_default());
    out.extend_from_slice(&crc.to_le_bytes());
}

fn section(out: &mut Vec<u8>, tag: u32, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&tag.to_le_bytes());
    let length_at = out.len();
    out.extend_from_slice(&[0; 8]);
    let start = out.len();
    write(out);
    let length = (out.len() - start) as u64;
    if let Some(field) = out.get_mut(length_at..start) {
        field.copy_from_slice(&length.to_le_bytes());
    }
}

/// Returns a copy of the file with a seekable dictionary, which replaces any earlier dictionary.
pub(crate) fn with_dictionary(file: &[u8], dictionary: &[u8]) -> Result<Vec<u8>, IndexFileError> {
    with_section(file, TAG_SEEKABLE, dictionary, Some(Labelled::Seekable))
}

/// Returns a copy of the file with the segment's parity.
pub(crate) fn with_parity(file: &[u8], parity: &[u8]) -> Result<Vec<u8>, IndexFileError> {
    with_section(file, TAG_PARITY, parity, None)
}

/// Returns a copy of the file in which section `replaced` is `new`. A given `labelled` replaces
/// the header's value.
fn with_section(
    file: &[u8],
    replaced: u32,
    new: &[u8],
    labelled: Option<Labelled>,
) -> Result<Vec<u8>, IndexFileError> {
    let mut fields = checked(file)?;
    let mut out = Vec::with_capacity(file.len() + new.len() + 64);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());

    while !fields.0.is_empty() {
        let (tag, payload) = next_section(&mut fields)?;
        match tag {
            TAG_HEADER => {
                let mut header = header(payload).ok_or(IndexFileError::Section(tag))?;
                header.labelled = labelled.unwrap_or(header.labelled);
                section(&mut out, tag, |out| encode_header(out, &header));
            }
            TAG_LABELS | TAG_SEEKABLE if labelled.is_some() => {}
            _ if tag == replaced => {}
            _ => section(&mut out, tag, |out| out.extend_from_slice(payload)),
        }
    }

    section(&mut out, replaced, |out| out.extend_from_slice(new));
    Ok(with_checksum(out))
}

// === decoding ===

/// Reads the dictionary of the first format, without the rest of the file. Returns `None` if there
/// is no such dictionary. Blocks.
pub(crate) fn read_labels(
    file: &dyn File,
) -> io::Result<Result<Option<Dictionary>, IndexFileError>> {
    let corrupt = IndexFileError::Section(TAG_LABELS);
    Ok(match locate_section(file, TAG_LABELS)? {
        Ok(Some(Range { start, end })) if end - start <= LABELS_BYTES_MAX as u64 => {
            let dictionary = Dictionary::open(read_range(file, start, end)?);
            dictionary.map(Some).ok_or(corrupt)
        }
        Ok(Some(_)) => Err(corrupt),
        Ok(None) => Ok(None),
        Err(error) => Err(error),
    })
}

/// Reads an unverified range of the seekable dictionary, clipped to the dictionary's end. Returns
/// `None` if there is no such dictionary. Blocks.
pub(crate) fn read_dictionary(file: &dyn File, range: Range<u64>) -> io::Result<Option<Bytes>> {
    let Ok(Some(section)) = locate_section(file, TAG_SEEKABLE)? else {
        return Ok(None);
    };
    let position = |within: u64| section.start.saturating_add(within).min(section.end);
    read_range(file, position(range.start), position(range.end)).map(Some)
}

/// Returns the byte range of a section's payload. Blocks.
fn locate_section(
    file: &dyn File,
    wanted: u32,
) -> io::Result<Result<Option<Range<u64>>, IndexFileError>> {
    let len = file.len()?;
    // The magic and version were checked when the segment's header was read.
    let mut position = len.min(8);
    loop {
        // The trailer has fewer bytes than a section's head.
        let head = read_range(file, position, len.min(position + SECTION_HEAD_BYTES))?;
        let mut fields = Fields(&head);
        let (Some(tag), Some(length)) = (fields.u32(), fields.u64()) else {
            return Ok(Ok(None));
        };
        let start = position + SECTION_HEAD_BYTES;
        position = match start.checked_add(length).filter(|end| *end <= len) {
            Some(end) => end,
            None => return Ok(Err(IndexFileError::Truncated)),
        };
        if tag == wanted {
            return Ok(Ok(Some(start..position)));
        }
    }
}

/// The parity in a file, if there is one.
pub(crate) fn parity(file: &[u8]) -> Result<Option<&[u8]>, IndexFileError> {
    find_section(file, &[TAG_PARITY])
}

/// The dictionary of either format in a file, if there is one.
pub(crate) fn labels(file: &[u8]) -> Result<Option<&[u8]>, IndexFileError> {
    find_section(file, &[TAG_LABELS, TAG_SEEKABLE])
}

fn find_section<'a>(file: &'a [u8], wanted: &[u32]) -> Result<Option<&'a [u8]>, IndexFileError> {
    let mut fields = checked(file)?;
    while !fields.0.is_empty() {
        let (tag, payload) = next_section(&mut fields)?;
        if wanted.contains(&tag) {
            return Ok(Some(payload));
        }
    }
    Ok(None)
}

/// Verifies the file's checksum, magic and version, and returns a cursor at the first section.
fn checked(file: &[u8]) -> Result<Fields<'_>, IndexFileError> {
    let (body, trailer) = file
        .split_last_chunk::<4>()
        .ok_or(IndexFileError::Truncated)?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*trailer) {
        return Err(IndexFileError::Crc);
    }
    open(body)
}

/// Reads the header from the first [`HEADER_PREFIX_BYTES`] of a file.
pub(crate) fn decode_header(prefix: &[u8]) -> Result<Header, IndexFileError> {
    let mut fields = open(prefix)?;
    let (tag, payload) = next_section(&mut fields)?;
    if tag != TAG_HEADER {
        return Err(IndexFileError::Section(TAG_HEADER));
    }
    header(payload).ok_or(IndexFileError::Section(TAG_HEADER))
}

/// Reads a whole file.
pub(crate) fn decode(
    file: &[u8],
    interval: u32,
    expiry_ms: i64,
) -> Result<Contents, IndexFileError> {
    let mut fields = checked(file)?;
    let mut found_header = None;
    let mut offsets = &[][..];
    let mut times = &[][..];
    let mut chunks = &[][..];
    let mut dedupe = ProducerState::new(expiry_ms);
    let mut transactions = None;
    let mut aborted = AbortedList::default();
    let mut written_wall_ms = None;
    while !fields.0.is_empty() {
        let (tag, payload) = next_section(&mut fields)?;
        let bad = IndexFileError::Section(tag);
        match tag {
            TAG_HEADER => found_header = Some(header(payload).ok_or(bad)?),
            TAG_OFFSETS => offsets = payload,
            TAG_TIMES => times = payload,
            TAG_CHUNKS => chunks = payload,
            // These sections are read separately on demand.
            TAG_LABELS | TAG_SEEKABLE | TAG_PARITY => {}
            TAG_PRODUCERS => {
                dedupe.producers = Producers::decode(payload, expiry_ms).ok_or(bad)?;
            }
            TAG_QOS2 => dedupe.qos2 = Qos2::decode(payload, expiry_ms).ok_or(bad)?,
            TAG_TRANSACTIONS => transactions = Some(payload),
            TAG_ABORTED => aborted = AbortedList::decode(payload).ok_or(bad)?,
            TAG_LAST_WRITE => written_wall_ms = Some(Fields(payload).i64().ok_or(bad)?),
            _ => {}
        }
    }

    let header = found_header.ok_or(IndexFileError::Section(TAG_HEADER))?;
    let digest = digest(chunks, &header).ok_or(IndexFileError::Section(TAG_CHUNKS))?;
    let entries = entries(offsets, times).ok_or(IndexFileError::Section(TAG_OFFSETS))?;
    let range = (header.min_timestamp, header.max_timestamp);
    let mut index = Index::from_parts(header.base, interval, entries, range);
    index.aborted = aborted;

    if let Some(section) = transactions {
        let decoded = dedupe.decode_transactions(section);
        decoded.ok_or(IndexFileError::Section(TAG_TRANSACTIONS))?;
    }

    Ok(Contents {
        header,
        index,
        dedupe,
        digest,
        written_wall_ms,
    })
}

fn open(file: &[u8]) -> Result<Fields<'_>, IndexFileError> {
    let mut fields = Fields(file);
    if fields.take().ok_or(IndexFileError::Truncated)? != MAGIC {
        return Err(IndexFileError::Magic);
    }
    match fields.u32().ok_or(IndexFileError::Truncated)? {
        VERSION => Ok(fields),
        other => Err(IndexFileError::Version(other)),
    }
}

fn next_section<'a>(fields: &mut Fields<'a>) -> Result<(u32, &'a [u8]), IndexFileError> {
    let tag = fields.u32().ok_or(IndexFileError::Truncated)?;
    let length = fields.u64().ok_or(IndexFileError::Truncated)?;
    let length = usize::try_from(length).map_err(|_| IndexFileError::Truncated)?;
    let payload = fields.slice(length).ok_or(IndexFileError::Truncated)?;
    Ok((tag, payload))
}

fn header(payload: &[u8]) -> Option<Header> {
    let (body, trailer) = payload.get(..HEADER_BYTES)?.split_last_chunk::<4>()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*trailer) {
        return None;
    }
    let mut fields = Fields(body);
    let labelled = Labelled::from_byte(fields.u8()?)?;
    let header = Header {
        labelled,
        segment: SegmentId(uuid::Uuid::from_bytes(fields.take()?)),
        base: Offset(fields.i64()?),
        end: Offset(fields.i64()?),
        epoch: LeaderEpoch(fields.i32()?),
        compacted_from: Some(LeaderEpoch(fields.i32()?)).filter(|from| from.0 >= 0),
        bytes: fields.u64()?,
        min_timestamp: fields.i64()?,
        max_timestamp: fields.i64()?,
        created_wall_ms: fields.i64()?,
        digest: u128::from_le_bytes(fields.take()?),
    };
    header.is_possible().then_some(header)
}

/// Decodes the chunk digests. Returns `None` unless the digests match the header.
fn digest(chunks: &[u8], header: &Header) -> Option<Digest> {
    let (chunks, rest) = chunks.as_chunks::<16>();
    if !rest.is_empty() {
        return None;
    }
    let chunks: Vec<u128> = chunks.iter().map(|c| u128::from_le_bytes(*c)).collect();
    if digest_of_chunks(&chunks) != header.digest {
        return None;
    }
    Digest::from_chunks(chunks, header.bytes)
}

/// Decodes the entries. Returns `None` unless both sections have the same count and the entries
/// ascend.
fn entries(offsets: &[u8], times: &[u8]) -> Option<Vec<Entry>> {
    let (offsets, offsets_rest) = offsets.as_chunks::<8>();
    let (times, times_rest) = times.as_chunks::<8>();
    if offsets.len() != times.len() || !offsets_rest.is_empty() || !times_rest.is_empty() {
        return None;
    }

    let mut entries: Vec<Entry> = Vec::with_capacity(offsets.len());
    for (pair, time) in offsets.iter().zip(times) {
        let mut fields = Fields(pair);
        let entry = Entry {
            offset: fields.u32()?,
            position: fields.u32()?,
            max_before: i64::from_le_bytes(*time),
        };
        let rises = entries.last().is_none_or(|last| {
            last.offset < entry.offset
                && last.position < entry.position
                && last.max_before <= entry.max_before
        });
        if !rises {
            return None;
        }
        entries.push(entry);
    }
    Some(entries)
}

#[cfg(test)]
mod tests;
