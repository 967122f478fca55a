//! Finds a single flipped bit in a batch's offset or epoch, which the batch's checksum does not
//! cover.
//!
//! A compacted segment has gaps, so the neighbouring batches cannot identify the corrupt batch. The
//! digest can, because the digest matches again once the bit is flipped back.

use std::{
    io::{self, IoSlice},
    ops::Range,
};

use mainstem_env::File;
use mainstem_record::{BATCH_HEADER_BYTES, BatchHeader};
use twox_hash::XxHash3_128;

use crate::{
    integrity::{
        digest::{chunk_is, chunk_range},
        parity::{Outcome, restore},
    },
    segment::{
        index_file::Contents,
        scan::{BatchReader, WINDOW_BYTES, read_range},
    },
};

/// The most bits that are tried for one segment, which takes some seconds.
const TRIES_MAX: usize = 1 << 16;

/// The byte ranges of the base offset and the leader epoch in a batch.
const UNCOVERED: [Range<u64>; 2] = [0..8, 12..16];

/// A view of a file with some bytes restored to the original values.
pub(super) struct Restored<'a> {
    file: &'a dyn File,
    at: u64,
    bytes: Vec<u8>,
}

/// The position and original header of a batch with a flipped bit, and the restored file.
pub(super) type FlippedBatch<'a> = (u64, BatchHeader, Restored<'a>);

/// Looks for a flipped bit in a segment. Returns `None` if the segment is intact or has another
/// fault. With parity, no trial flips are needed.
pub(super) fn find<'a>(
    file: &'a dyn File,
    contents: &Contents,
    parity: Option<&[u8]>,
) -> io::Result<Option<FlippedBatch<'a>>> {
    if let Some(parity) = parity {
        return by_parity(file, contents, parity);
    }

    let bytes = contents.header.bytes;
    let chunks = contents.digest.chunks().unwrap_or_default();
    for (number, digest) in chunks.into_iter().enumerate() {
        if chunk_is(file, bytes, number, digest)? {
            continue;
        }

        let Range { start, end } = chunk_range(number as u64, bytes);
        let mut chunk = read_range(file, start, end)?.to_vec();
        let batches = batches_in(file, contents, start..end)?;
        let uncovered = |position: &u64| {
            let position = *position;
            UNCOVERED
                .into_iter()
                .flatten()
                .map(move |byte| (position, position + byte))
        };
        let bits = batches
            .iter()
            .flat_map(uncovered)
            .flat_map(|at| (0..8).map(move |bit| (at, bit)));

        for ((batch, at), bit) in bits.take(TRIES_MAX) {
            let place = at
                .checked_sub(start)
                .and_then(|place| usize::try_from(place).ok());
            let Some(byte) = place.and_then(|place| chunk.get_mut(place)) else {
                continue;
            };
            *byte ^= 1 << bit;
            let turned = *byte;
            if XxHash3_128::oneshot(&chunk) == digest {
                let restored = Restored {
                    file,
                    at,
                    bytes: vec![turned],
                };
                let header = read_range(&restored, batch, batch + BATCH_HEADER_BYTES as u64)?;
                let header = BatchHeader::parse(&header);
                return Ok(header.ok().map(|header| (batch, header, restored)));
            }
            if let Some(byte) = place.and_then(|place| chunk.get_mut(place)) {
                *byte ^= 1 << bit;
            }
        }
        return Ok(None);
    }
    Ok(None)
}

fn by_parity<'a>(
    file: &'a dyn File,
    contents: &Contents,
    parity: &[u8],
) -> io::Result<Option<FlippedBatch<'a>>> {
    let chunks = contents.digest.chunks().unwrap_or_default();
    let Outcome::One(block) = restore(file, contents.header.bytes, &chunks, parity)? else {
        return Ok(None);
    };

    let end = block.position + block.bytes.len() as u64;
    let corrupted = read_range(file, block.position, end)?;
    let restored = Restored {
        file,
        at: block.position,
        bytes: block.bytes,
    };

    let mut changed = (block.position..)
        .zip(corrupted.iter().zip(&restored.bytes))
        .filter(|(_, (is, was))| is != was);
    let Some((first, _)) = changed.next() else {
        return Ok(None);
    };
    let batches = batches_in(&restored, contents, first..first + 1)?;
    let Some(batch) = batches.last().copied() else {
        return Ok(None);
    };

    // Corruption in the checksummed bytes is reported by the checksum.
    let is_uncovered = |at: u64| UNCOVERED.iter().any(|range| range.contains(&(at - batch)));
    if !is_uncovered(first) || !changed.all(|(at, _)| is_uncovered(at)) {
        return Ok(None);
    }

    let header = read_range(&restored, batch, batch + BATCH_HEADER_BYTES as u64)?;
    let header = BatchHeader::parse(&header);
    Ok(header.ok().map(|header| (batch, header, restored)))
}

/// Returns the positions of the batches that may have part of a header in `range`.
fn batches_in(file: &dyn File, contents: &Contents, range: Range<u64>) -> io::Result<Vec<u64>> {
    let (mut position, _) = contents.index.by_position(range.start);
    let mut reader = BatchReader::new(file, contents.header.bytes, WINDOW_BYTES);
    let mut found = Vec::new();
    while position < range.end {
        found.push(position);
        let Ok(header) = reader.header(position)? else {
            break;
        };
        position += header.size_bytes() as u64;
    }
    Ok(found)
}

impl File for Restored<'_> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = self.file.read_at(buffer, offset)?;
        let end = (offset + read as u64).min(self.at + self.bytes.len() as u64);
        let start = offset.max(self.at);
        if start < end {
            let part = |from: u64| (start - from) as usize..(end - from) as usize;
            let into = buffer.get_mut(part(offset));
            let was = self.bytes.get(part(self.at));
            if let (Some(into), Some(was)) = (into, was) {
                into.copy_from_slice(was);
            }
        }
        Ok(read)
    }

    fn write_all_vectored_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}
