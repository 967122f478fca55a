//! The digest of a segment file is the XXH3-128 of the little-endian XXH3-128s of the file's
//! chunks.
//!
//! Chunks are [`CHUNK_BYTES`] long, the last one may be shorter, and an empty file has none. With
//! the list of chunk digests, hashing can resume after a crash without rereading the file, and
//! corruption can be narrowed to one chunk.

use std::{io, ops::Range};

use mainstem_env::File;
use twox_hash::XxHash3_128;

use crate::segment::scan::read_range;

/// The size of one digest chunk.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The running digest of a growing file.
#[derive(Clone)]
pub(crate) struct Digest {
    /// The digests of the complete chunks.
    chunks: Vec<u128>,
    /// The number of bytes hashed.
    bytes: u64,
    last: LastChunk,
    /// The number of a chunk that must be read from the file to be hashed, because bytes were
    /// appended when only the digest of the chunk's beginning was known. The chunk's entry in
    /// `chunks`, if any, is meaningless.
    unread: Option<usize>,
}

/// Computes the digest of a segment from its bytes.
pub struct SegmentHasher(Digest);

/// The hash state of the last, incomplete chunk.
#[derive(Clone)]
enum LastChunk {
    /// The chunk is empty, or is the `unread` chunk.
    None,
    Running(Box<XxHash3_128>),
    Known(u128),
}

/// Returns the number of chunks in a file of size `bytes`.
pub(crate) fn chunk_count(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK_BYTES)
}

/// Returns the byte range of chunk `number` in a file of size `bytes`.
pub(crate) fn chunk_range(number: u64, bytes: u64) -> Range<u64> {
    let start = number.saturating_mul(CHUNK_BYTES).min(bytes);
    start..bytes.min(start.saturating_add(CHUNK_BYTES))
}

/// Returns the digest of a file, given the digests of the file's chunks.
pub(crate) fn digest_of_chunks(chunks: &[u128]) -> u128 {
    let mut hasher = XxHash3_128::new();
    for chunk in chunks {
        hasher.write(&chunk.to_le_bytes());
    }
    hasher.finish_128()
}

/// Returns true if chunk number `chunk` of a file of size `bytes` is complete and matches `digest`.
/// Blocks.
pub(crate) fn chunk_is(
    file: &dyn File,
    bytes: u64,
    chunk: usize,
    digest: u128,
) -> io::Result<bool> {
    let range = chunk_range(chunk as u64, bytes);
    let read = read_range(file, range.start, range.end)?;
    Ok(read.len() as u64 == range.end - range.start && XxHash3_128::oneshot(&read) == digest)
}

// === impl SegmentHasher ===

impl Default for SegmentHasher {
    fn default() -> Self {
        Self(Digest::new())
    }
}

impl SegmentHasher {
    /// Hashes the next bytes of the segment.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest, as in [`crate::SealInfo::digest`].
    pub fn finish(self) -> u128 {
        digest_of_chunks(&self.0.chunks().unwrap_or_default())
    }
}

// === impl Digest ===

impl Digest {
    /// Creates the digest of an empty file.
    pub(crate) fn new() -> Self {
        Self {
            chunks: Vec::new(),
            bytes: 0,
            last: LastChunk::None,
            unread: None,
        }
    }

    /// Restores the digest of a file of size `bytes`. Returns `None` if the number of chunks is
    /// wrong.
    pub(crate) fn from_chunks(mut chunks: Vec<u128>, bytes: u64) -> Option<Self> {
        if chunks.len() as u64 != chunk_count(bytes) {
            return None;
        }
        let is_whole = bytes.is_multiple_of(CHUNK_BYTES);
        let last = if is_whole {
            LastChunk::None
        } else {
            LastChunk::Known(chunks.pop()?)
        };
        Some(Self {
            chunks,
            bytes,
            last,
            unread: None,
        })
    }

    /// Rereads and verifies an incomplete last chunk, so that later updates need no further read.
    /// Returns `None` if the file does not match. Blocks.
    pub(crate) fn verify_last(mut self, file: &dyn File) -> io::Result<Option<Self>> {
        let LastChunk::Known(known) = self.last else {
            return Ok(Some(self));
        };
        let start = self.bytes - self.bytes % CHUNK_BYTES;
        let chunk = read_range(file, start, self.bytes)?;
        let mut hasher = Box::<XxHash3_128>::default();
        hasher.write(&chunk);
        if chunk.len() as u64 != self.bytes - start || hasher.finish_128() != known {
            return Ok(None);
        }
        self.last = LastChunk::Running(hasher);
        Ok(Some(self))
    }

    /// Hashes the next bytes of the file.
    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.bytes % CHUNK_BYTES;
            let room = usize::try_from(CHUNK_BYTES - filled).unwrap_or(usize::MAX);
            let (part, rest) = bytes.split_at(room.min(bytes.len()));
            if matches!(self.last, LastChunk::Known(_)) {
                self.last = LastChunk::None;
                self.unread = Some(self.chunks.len());
            }
            if self.unread != Some(self.chunks.len()) {
                if matches!(self.last, LastChunk::None) {
                    self.last = LastChunk::Running(Box::default());
                }
                if let LastChunk::Running(hasher) = &mut self.last {
                    hasher.write(part);
                }
            }
            self.bytes += part.len() as u64;
            if part.len() == room {
                self.end_chunk();
            }
            bytes = rest;
        }
    }

    fn end_chunk(&mut self) {
        let digest = match &mut self.last {
            LastChunk::Running(hasher) => {
                let digest = hasher.finish_128();
                **hasher = XxHash3_128::new();
                digest
            }
            // This is the unread chunk, so the entry is a placeholder.
            LastChunk::None | LastChunk::Known(_) => 0,
        };
        self.chunks.push(digest);
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.chunks.len() * size_of::<u128>() + size_of::<XxHash3_128>()
    }

    /// Reads and hashes the `unread` chunk, if there is one. Blocks.
    pub(crate) fn complete(&mut self, file: &dyn File) -> io::Result<()> {
        let Some(unread) = self.unread else {
            return Ok(());
        };
        let start = unread as u64 * CHUNK_BYTES;
        let end = self.bytes.min(start + CHUNK_BYTES);
        let chunk = read_range(file, start, end)?;
        if chunk.len() as u64 != end - start {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let digest = XxHash3_128::oneshot(&chunk);
        match self.chunks.get_mut(unread) {
            Some(place) => *place = digest,
            None => self.last = LastChunk::Known(digest),
        }
        self.unread = None;
        Ok(())
    }

    /// Returns the digest of the file's first `bytes` bytes. Reads at most one chunk, plus the
    /// `unread` chunk. Blocks.
    pub(crate) fn of_prefix(mut self, file: &dyn File, bytes: u64) -> io::Result<u128> {
        self.complete(file)?;
        let mut chunks = self.chunks().unwrap_or_default();
        if bytes < self.bytes {
            let whole = bytes / CHUNK_BYTES;
            chunks.truncate(usize::try_from(whole).unwrap_or(usize::MAX));
            let start = whole * CHUNK_BYTES;
            let rest = read_range(file, start, bytes)?;
            if rest.len() as u64 != bytes - start {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if !rest.is_empty() {
                chunks.push(XxHash3_128::oneshot(&rest));
            }
        }
        Ok(digest_of_chunks(&chunks))
    }

    /// Returns the digests of all chunks, or `None` if [`Digest::complete`] must read a chunk
    /// first.
    pub(crate) fn chunks(&self) -> Option<Vec<u128>> {
        if self.unread.is_some() {
            return None;
        }
        let mut chunks = Vec::with_capacity(self.chunks.len() + 1);
        chunks.extend_from_slice(&self.chunks);
        if !self.bytes.is_multiple_of(CHUNK_BYTES) {
            match &self.last {
                LastChunk::Running(hasher) => chunks.push(hasher.finish_128()),
                LastChunk::Known(digest) => chunks.push(*digest),
                LastChunk::None => return None,
            }
        }
        Some(chunks)
    }

    /// Hashes the first `len` bytes of a file. Blocks.
    #[cfg(test)]
    pub(crate) fn of_file(file: &dyn File, len: u64) -> io::Result<Self> {
        let mut digest = Self::new();
        while digest.bytes < len {
            let end = len.min(digest.bytes + CHUNK_BYTES);
            let bytes = read_range(file, digest.bytes, end)?;
            if bytes.len() as u64 != end - digest.bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            digest.update(&bytes);
        }
        Ok(digest)
    }
}

impl std::fmt::Debug for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Digest")
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstem_env::{Fs, MemFs, OpenMode};
    use proptest::prelude::*;

    use super::*;

    const CHUNK: usize = CHUNK_BYTES as usize;

    fn plain(bytes: &[u8]) -> Vec<u128> {
        // By another implementation: files that it has made must stay right.
        bytes
            .chunks(CHUNK)
            .map(xxhash_rust::xxh3::xxh3_128)
            .collect()
    }

    fn content(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 31 + at / 251) as u8).collect()
    }

    #[test]
    fn empty_file_has_no_chunks() {
        let chunks = Digest::new().chunks().expect("known");
        assert!(chunks.is_empty());
        assert_eq!(digest_of_chunks(&chunks), XxHash3_128::oneshot(&[]));
    }

    #[test]
    fn last_chunk_is_found_to_be_something_else() {
        let fs = MemFs::new();
        let file = fs.open(Path::new("/f"), OpenMode::Create).expect("file");
        let bytes = content(CHUNK + 100);
        file.write_all_vectored_at(&[io::IoSlice::new(&bytes)], 0)
            .expect("write");
        let chunks = plain(&bytes);
        let is_there = |chunks, len| {
            let digest = Digest::from_chunks(chunks, len)?;
            digest.verify_last(&*file).expect("read")
        };
        assert!(is_there(chunks.clone(), bytes.len() as u64).is_some());
        assert!(is_there(chunks.clone(), bytes.len() as u64 - 1).is_none());
        assert!(is_there(chunks.clone(), bytes.len() as u64 + 1).is_none());
        assert!(is_there(chunks, 3 * CHUNK_BYTES).is_none());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// However the bytes came in, and wherever it was taken up again.
        #[test]
        fn digest_is_that_of_the_chunks(
            parts in prop::collection::vec(
                prop_oneof![1usize..2000, Just(CHUNK), CHUNK - 3..CHUNK + 3, 1usize..2 * CHUNK],
                0..5,
            ),
            resumed_at in any::<prop::sample::Index>(),
            reads in any::<bool>(),
        ) {
            let bytes = content(parts.iter().sum());
            let fs = MemFs::new();
            let file = fs.open(Path::new("/f"), OpenMode::Create).expect("file");
            file.write_all_vectored_at(&[io::IoSlice::new(&bytes)], 0).expect("write");
            let resumed_at = resumed_at.index(parts.len() + 1);
            let mut digest = Digest::new();
            let mut rest = &bytes[..];
            for (at, part) in parts.iter().enumerate() {
                if at == resumed_at {
                    let (chunks, len) = (digest.chunks().expect("known"), digest.bytes);
                    digest = Digest::from_chunks(chunks, len).expect("as many");
                    if reads {
                        digest = digest.verify_last(&*file).expect("read").expect("as it was");
                    }
                }
                let (now, later) = rest.split_at(*part);
                digest.update(now);
                rest = later;
            }
            digest.complete(&*file).expect("read");
            let expected = plain(&bytes);
            prop_assert_eq!(digest.chunks(), Some(expected.clone()));
            let read = Digest::of_file(&*file, bytes.len() as u64).expect("read");
            prop_assert_eq!(read.chunks(), Some(expected));
        }
    }
}
