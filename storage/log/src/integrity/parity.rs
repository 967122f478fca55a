//! The parity of a sealed segment, which restores one corrupt block from all other blocks.
//!
//! The parity is the XOR of the file's blocks, with the last block padded with zeros. The XOR of
//! the current blocks and the parity gives the flipped bits. The chunk digests identify the corrupt
//! chunk, and within that chunk only the right block makes the digest match again. So a repair
//! never guesses.

use std::io;

use mainstem_env::File;
use twox_hash::XxHash3_128;

use crate::{
    integrity::digest::{chunk_count, chunk_range},
    segment::scan::read_range,
};

/// The size of a parity block, the most that one repair can restore. Chunks consist of whole
/// blocks.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;

/// The parity of the bytes added so far.
#[derive(Debug, Default)]
pub(crate) struct Parity {
    sum: Vec<u8>,
    /// The position of the next byte within its block.
    at: usize,
}

/// The original contents of a corrupt block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Restored {
    /// The block's byte position in the file.
    pub(crate) position: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The result of checking a file against its digests and parity.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All chunks match their digests.
    Whole,
    One(Restored),
    /// More than one block is corrupt, or the parity itself is.
    TooMuch,
}

// === impl Parity ===

impl Parity {
    /// Adds the next bytes of the file.
    pub(crate) fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.at));
            let end = self.at + now.len();
            if self.sum.len() < end {
                self.sum.resize(end, 0);
            }
            let sum = self.sum.get_mut(self.at..end).unwrap_or_default();
            for (sum, byte) in sum.iter_mut().zip(now) {
                *sum ^= byte;
            }
            self.at = end % BLOCK_BYTES;
            bytes = later;
        }
    }

    /// Returns the parity, which is as long as the longest block.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.sum
    }
}

/// Compares a file of size `bytes` with its chunk digests, and computes the original contents of a
/// single corrupt block. Does not write. Blocks.
pub(crate) fn restore(
    file: &dyn File,
    bytes: u64,
    chunks: &[u128],
    parity: &[u8],
) -> io::Result<Outcome> {
    let mut damage = Parity {
        sum: parity.to_vec(),
        at: 0,
    };
    let mut bad = None;
    for (number, digest) in (0..chunk_count(bytes)).zip(chunks) {
        let range = chunk_range(number, bytes);
        let mut chunk = read_range(file, range.start, range.end)?.to_vec();
        // A truncated chunk counts as corrupt even if the missing bytes were all zeros.
        let cut = Some(chunk.len()).filter(|len| *len as u64 != range.end - range.start);
        chunk.resize((range.end - range.start) as usize, 0);
        damage.add(&chunk);

        let is_bad = cut.is_some() || XxHash3_128::oneshot(&chunk) != *digest;
        if is_bad && bad.replace((range.start, chunk, cut, *digest)).is_some() {
            return Ok(Outcome::TooMuch);
        }
    }
    let Some((start, mut chunk, cut, digest)) = bad else {
        return Ok(Outcome::Whole);
    };

    let turn = |block: &mut [u8]| {
        for (byte, damage) in block.iter_mut().zip(&damage.sum) {
            *byte ^= damage;
        }
    };
    let first = cut.map_or(0, |cut| cut - cut % BLOCK_BYTES);
    for at in (first..chunk.len()).step_by(BLOCK_BYTES) {
        let range = at..chunk.len().min(at + BLOCK_BYTES);
        turn(chunk.get_mut(range.clone()).unwrap_or_default());
        if XxHash3_128::oneshot(&chunk) == digest {
            return Ok(Outcome::One(Restored {
                position: start + at as u64,
                bytes: chunk.get(range).unwrap_or_default().to_vec(),
            }));
        }
        turn(chunk.get_mut(range).unwrap_or_default());
    }

    Ok(Outcome::TooMuch)
}

#[cfg(test)]
mod tests {
    use std::{io::IoSlice, path::Path};

    use mainstem_env::{Fs, MemFs, OpenMode};
    use proptest::prelude::*;

    use super::*;
    use crate::integrity::digest::CHUNK_BYTES;

    fn content(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 31 + at / 251) as u8).collect()
    }

    fn restored(bytes: &[u8], corrupted: &[u8]) -> Outcome {
        let chunks: Vec<&[u8]> = bytes.chunks(CHUNK_BYTES as usize).collect();
        let mut parity = Parity::default();
        chunks.iter().for_each(|chunk| parity.add(chunk));
        let digests: Vec<u128> = chunks
            .iter()
            .map(|chunk| XxHash3_128::oneshot(chunk))
            .collect();
        let fs = MemFs::new();
        let file = fs.open(Path::new("/f"), OpenMode::Create).expect("file");
        file.write_all_vectored_at(&[IoSlice::new(corrupted)], 0)
            .expect("write");
        restore(&*file, bytes.len() as u64, &digests, &parity.into_bytes()).expect("read")
    }

    #[test]
    fn whole_file_is_left_alone_and_one_that_lacks_a_block_is_not() {
        let bytes = content(3 * BLOCK_BYTES + 7);
        assert_eq!(restored(&bytes, &bytes), Outcome::Whole);
        assert_eq!(restored(&[], &[]), Outcome::Whole);
        assert_eq!(restored(&bytes, &bytes[..BLOCK_BYTES]), Outcome::TooMuch);
        let mut bytes = bytes;
        bytes[3 * BLOCK_BYTES + 1..].fill(0);
        let short = restored(&bytes, &bytes[..3 * BLOCK_BYTES + 1]);
        assert!(matches!(short, Outcome::One(it) if it.bytes == bytes[3 * BLOCK_BYTES..]));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Whatever happened to one block, wherever it is; two are too many.
        #[test]
        fn one_block_is_restored(
            len in prop_oneof![1..BLOCK_BYTES, 1..3 * CHUNK_BYTES as usize],
            at in any::<prop::sample::Index>(),
            more in any::<prop::sample::Index>(),
            rot in prop::collection::vec(1u8.., 1..100),
        ) {
            let bytes = content(len);
            let mut corrupted = bytes.clone();
            let at = at.index(len);
            let end = len.min(at - at % BLOCK_BYTES + BLOCK_BYTES);
            for (byte, rot) in corrupted[at..end].iter_mut().zip(&rot) {
                *byte ^= rot;
            }
            let start = at - at % BLOCK_BYTES;
            prop_assert_eq!(restored(&bytes, &corrupted), Outcome::One(Restored {
                position: start as u64,
                bytes: bytes[start..end].to_vec(),
            }));
            let more = more.index(len);
            if more / BLOCK_BYTES != at / BLOCK_BYTES {
                corrupted[more] ^= 1;
                prop_assert_eq!(restored(&bytes, &corrupted), Outcome::TooMuch);
            }
        }
    }
}
