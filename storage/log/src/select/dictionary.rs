//! The seekable dictionary of a sealed segment holds the segment's runs, each cut into blocks of
//! sorted labels.
//!
//! ```text
//! "MSLD"  head bytes u32  run*  crc32c u32 of the head  block*  crc32c u32 of all
//! run:    start i64  end i64  records u32  fingerprint u64  unlabelled postings  blocks varint
//!         { length varint  first label  block bytes varint  crc32c u32 of the block }*
//! block:  { shared varint  length varint  the rest of the label  postings }*
//! postings: count varint, then each posting less the one before, as a varint
//! ```
//! A search reads the head once, and then one block of each run for a literal filter.

use std::ops::Range;

use mainstem_record::{Offset, fields::Fields, varint::read_uvarint};

use super::{
    builder::shared_bytes,
    filters::LABEL_BYTES_MAX,
    table::{Coverage, Run, Table},
};
use crate::segment::index_file::write_varint;

/// The first format begins with a batch count, and these bytes would be a count that no segment
/// reaches.
pub(crate) const MAGIC: [u8; 4] = *b"MSLD";

/// The magic and the length of the head.
pub(super) const PREFIX_BYTES: usize = 8;

/// The size at which a block ends, after the current label.
const BLOCK_BYTES: usize = 4 << 10;

/// No run is added beyond this size, so that the index file stays below its limit. Readers index the
/// rest of such a segment in memory.
const DICTIONARY_BYTES_MAX: usize = 256 << 20;

/// Encodes the runs of one segment, in the order of their offsets.
#[derive(Default)]
pub(crate) struct DictionaryWriter {
    runs: Vec<u8>,
    blocks: Vec<u8>,
}

/// The decoded head of a dictionary.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    pub(crate) runs: Vec<StoredRun>,
}

/// One run of a dictionary.
#[derive(Debug)]
pub(crate) struct StoredRun {
    pub(crate) coverage: Coverage,
    pub(crate) blocks: Vec<Block>,
}

/// The place of a block in its dictionary.
#[derive(Debug, Clone)]
pub(crate) struct Block {
    pub(crate) first_label: Box<[u8]>,
    pub(crate) range: Range<u64>,
    crc: u32,
}

// === impl DictionaryWriter ===

impl DictionaryWriter {
    pub(crate) fn is_full(&self) -> bool {
        self.runs.len() + self.blocks.len() >= DICTIONARY_BYTES_MAX
    }

    pub(crate) fn push(&mut self, run: &Run) {
        let mut places = Vec::new();
        let mut count = 0;
        let mut rows = run.table.iter().peekable();
        while let Some((first, _)) = rows.peek().copied() {
            let start = self.blocks.len();
            let mut previous: &[u8] = &[];
            // A long list of postings begins a block, so that a search for a neighbouring label
            // need not decode the list.
            while let Some((label, postings)) = rows.next_if(|(_, postings)| {
                let bytes = self.blocks.len() - start;
                bytes == 0 || (bytes < BLOCK_BYTES && postings.len() < BLOCK_BYTES)
            }) {
                let shared = shared_bytes(previous, label);
                write_varint(&mut self.blocks, shared as u32);
                write_bytes(&mut self.blocks, &label[shared..]);
                write_postings(&mut self.blocks, postings);
                previous = label;
            }

            let block = &self.blocks[start..];
            write_bytes(&mut places, first);
            write_varint(&mut places, block.len() as u32);
            places.extend_from_slice(&crc32c::crc32c(block).to_le_bytes());
            count += 1;
        }

        let out = &mut self.runs;
        let coverage = &run.coverage;
        out.extend_from_slice(&coverage.offsets.start.0.to_le_bytes());
        out.extend_from_slice(&coverage.offsets.end.0.to_le_bytes());
        out.extend_from_slice(&coverage.records.to_le_bytes());
        out.extend_from_slice(&coverage.fingerprint.to_le_bytes());
        write_postings(out, &coverage.unlabelled);
        write_varint(out, count);
        out.extend_from_slice(&places);
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let head_bytes = PREFIX_BYTES + self.runs.len() + 4;
        let mut out = Vec::with_capacity(head_bytes + self.blocks.len() + 4);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&(head_bytes as u32).to_le_bytes());
        for part in [self.runs, self.blocks] {
            out.extend_from_slice(&part);
            let crc = crc32c::crc32c(&out);
            out.extend_from_slice(&crc.to_le_bytes());
        }
        out
    }
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_varint(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}

fn write_postings(out: &mut Vec<u8>, postings: &[u32]) {
    write_varint(out, postings.len() as u32);
    let mut previous = 0;
    for posting in postings {
        write_varint(out, posting - previous);
        previous = *posting;
    }
}

// === impl Directory ===

impl Directory {
    /// The length of the head, or `None` if `prefix` does not begin a seekable dictionary.
    pub(crate) fn head_bytes(prefix: &[u8]) -> Option<u64> {
        let mut fields = Fields(prefix.strip_prefix(&MAGIC)?);
        fields.u32().map(u64::from)
    }

    /// Decodes the head of a dictionary. Returns `None` if the head is corrupt.
    pub(crate) fn decode(head: &[u8]) -> Option<Self> {
        let mut fields = Fields(checked(head)?.get(PREFIX_BYTES..)?);
        let mut position = head.len() as u64;
        let mut runs: Vec<StoredRun> = Vec::new();
        while !fields.0.is_empty() {
            let run = StoredRun::decode(&mut fields, &mut position)?;
            let start = run.coverage.offsets.start;
            if runs
                .last()
                .is_some_and(|last| last.coverage.offsets.end != start)
            {
                return None;
            }
            runs.push(run);
        }
        Some(Self { runs })
    }

    /// Visits the labels of each run of a whole dictionary, after its unlabelled postings. Returns the
    /// directory, or `None` at the first corruption.
    pub(crate) fn list(
        dictionary: &[u8],
        mut visit: impl FnMut(Option<&[u8]>, &[u32]),
    ) -> Option<Self> {
        let body = checked(dictionary)?;
        let directory = Self::decode(body.get(..Self::head_bytes(body)? as usize)?)?;
        for run in &directory.runs {
            visit(None, &run.coverage.unlabelled);
            for block in &run.blocks {
                let bytes = body.get(block.range.start as usize..block.range.end as usize)?;
                for (label, postings) in block.decode(bytes)?.iter() {
                    visit(Some(label), postings);
                }
            }
        }
        Some(directory)
    }

    /// The run that covers `offset`.
    pub(crate) fn run_at(&self, offset: Offset) -> Option<&StoredRun> {
        let ended = |run: &StoredRun| run.coverage.offsets.end <= offset;
        let run = self.runs.get(self.runs.partition_point(ended))?;
        (run.coverage.offsets.start <= offset).then_some(run)
    }

    pub(crate) fn size_bytes(&self) -> usize {
        let blocks = self
            .runs
            .iter()
            .flat_map(|run| &run.blocks)
            .map(|block| size_of::<Block>() + block.first_label.len());
        let unlabelled = self
            .runs
            .iter()
            .map(|run| size_of_val(run.coverage.unlabelled.as_slice()));
        size_of_val(self.runs.as_slice()) + blocks.sum::<usize>() + unlabelled.sum::<usize>()
    }
}

// === impl StoredRun ===

impl StoredRun {
    /// Decodes one run. `position` is the position of the run's first block, and is advanced past
    /// the last block.
    fn decode(fields: &mut Fields<'_>, position: &mut u64) -> Option<Self> {
        let offsets = Offset(fields.i64()?)..Offset(fields.i64()?);
        let span = offsets.end.0.checked_sub(offsets.start.0)?;
        if offsets.start.0 < 0 || !(1..=i64::from(u32::MAX)).contains(&span) {
            return None;
        }

        let mut coverage = Coverage {
            offsets,
            records: fields.u32()?,
            fingerprint: fields.u64()?,
            unlabelled: Vec::new(),
        };
        read_postings(fields, &mut coverage.unlabelled)?;

        let mut blocks: Vec<Block> = Vec::new();
        for _ in 0..read_varint(fields)? {
            let first_label: Box<[u8]> = read_bytes(fields)?.into();
            if blocks
                .last()
                .is_some_and(|last| last.first_label >= first_label)
            {
                return None;
            }
            let start = *position;
            *position += u64::from(read_varint(fields)?);
            blocks.push(Block {
                first_label,
                range: start..*position,
                crc: fields.u32()?,
            });
        }

        Some(Self { coverage, blocks })
    }

    /// The block that would hold `label`, and the first label of the next block. `None` if the run has no label.
    pub(crate) fn block_for(&self, label: &[u8]) -> Option<(&Block, Option<&[u8]>)> {
        let begun = |block: &Block| *block.first_label <= *label;
        let number = self.blocks.partition_point(begun).saturating_sub(1);
        let following = self.blocks.get(number + 1).map(|next| &*next.first_label);
        Some((self.blocks.get(number)?, following))
    }
}

// === impl Block ===

impl Block {
    /// Decodes the block's bytes. Returns `None` if the bytes are corrupt.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<Table> {
        if crc32c::crc32c(bytes) != self.crc {
            return None;
        }
        let mut fields = Fields(bytes);
        let mut table = Table::default();
        let mut label = Vec::new();
        let mut postings = Vec::new();
        while !fields.0.is_empty() {
            let shared = read_varint(&mut fields)? as usize;
            let rest = read_bytes(&mut fields)?;
            let rises = rest > label.get(shared..)? || table.len() == 0;
            if !rises || shared + rest.len() > LABEL_BYTES_MAX {
                return None;
            }
            label.truncate(shared);
            label.extend_from_slice(rest);
            read_postings(&mut fields, &mut postings)?;
            table.push(&label, postings.drain(..));
        }
        table.shrink_to_fit();
        Some(table)
    }
}

/// Returns the bytes before a trailing checksum, if the checksum matches.
fn checked(bytes: &[u8]) -> Option<&[u8]> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    (crc32c::crc32c(body) == u32::from_le_bytes(*crc)).then_some(body)
}

fn read_varint(fields: &mut Fields<'_>) -> Option<u32> {
    read_uvarint(&mut fields.0).ok()
}

fn read_bytes<'a>(fields: &mut Fields<'a>) -> Option<&'a [u8]> {
    let length = read_varint(fields)?;
    fields.slice(length as usize)
}

fn read_postings(fields: &mut Fields<'_>, out: &mut Vec<u32>) -> Option<()> {
    let mut posting = 0_u32;
    for _ in 0..read_varint(fields)? {
        posting = posting.checked_add(read_varint(fields)?)?;
        out.push(posting);
    }
    Some(())
}
