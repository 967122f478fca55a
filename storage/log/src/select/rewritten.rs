//! Reads single batches of a compacted or repacked segment. Blocks.
//!
//! A batch's checksum does not cover the offset, so a plain read of such a segment hashes a whole
//! chunk. Here a batch is trusted if both neighbours are contiguous with the batch, as is always
//! true in a repacked segment. Next to a gap, the chunk is hashed once for all batches of the read.

use std::io;

use bytes::Bytes;
use mainstem_record::{BatchHeader, Offset};

use crate::{
    partition::read::Chunk,
    segment::{
        Located, Segment,
        open_files::Files,
        scan::{BatchReader, BatchRule, SEEK_WINDOW_BYTES},
    },
};

/// One read ends at either limit.
pub(super) const BATCHES_MAX: usize = 64;
const BYTES_MAX: usize = 256 << 10;

/// A batch that was found, and the position after the batch.
struct FoundBatch {
    header: BatchHeader,
    bytes: Bytes,
    after: u64,
}

/// Reads the first batch that ends above each of the first few `offsets`. The read stops before any
/// error, and before a transactional batch, whose outcome only a plain read reports. Returns `None`
/// if no batch was read.
pub(super) fn read(files: &Files, segment: &Segment, offsets: &[Offset]) -> Option<Chunk> {
    let first = *offsets.first()?;
    let Located { file, limit, .. } = segment.locate_offset(files, first).ok()?;
    let unchecked = files.get(segment, limit).ok()?.unchecked();
    let mut unchecked = BatchReader::new(&*unchecked, limit, SEEK_WINDOW_BYTES);
    let mut checked = BatchReader::new(&*file, limit, SEEK_WINDOW_BYTES);

    let mut find = |offset| -> io::Result<Option<FoundBatch>> {
        let located = segment.locate_offset(files, offset)?;
        if let Some(rule) = segment.rule.without_gaps()
            && let Some(found) = walk(&mut unchecked, rule, &located, offset)?
        {
            let following = if found.after == limit {
                segment.end()
            } else {
                unchecked
                    .header(found.after)?
                    .ok()
                    .map(|next| next.base_offset)
            };
            if following == Some(found.header.next_offset()) {
                return Ok(Some(found));
            }
        }
        walk(&mut checked, segment.rule, &located, offset)
    };

    let mut chunk = Chunk::empty(first);
    for offset in offsets {
        if *offset < chunk.next {
            continue;
        }
        let found = find(*offset).ok().flatten();
        let Some(found) = found.filter(|found| !found.header.attributes.is_transactional()) else {
            break;
        };

        chunk.next = found.header.next_offset();
        chunk.bytes += found.bytes.len();
        chunk.batches.push(found.bytes);
        if chunk.bytes >= BYTES_MAX {
            break;
        }
    }

    (!chunk.batches.is_empty()).then_some(chunk)
}

/// Walks from an index entry to the first batch that ends above `offset`. `None` if a batch on the way
/// breaks `rule` or is corrupt.
fn walk(
    reader: &mut BatchReader<'_>,
    rule: BatchRule,
    located: &Located,
    offset: Offset,
) -> io::Result<Option<FoundBatch>> {
    let mut position = located.start;
    let mut next = located.next;
    loop {
        let header = reader.header(position)?.ok();
        let Some(header) = header.filter(|header| rule.check(header, next).is_ok()) else {
            return Ok(None);
        };
        // A corrupt header could hide the record, so the batches that are passed are checked too.
        let Ok(bytes) = reader.batch(position, &header)? else {
            return Ok(None);
        };
        position += header.size_bytes() as u64;
        next = header.next_offset();
        if next > offset {
            return Ok(Some(FoundBatch {
                header,
                bytes: Bytes::copy_from_slice(bytes),
                after: position,
            }));
        }
    }
}
