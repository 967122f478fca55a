//! Reads a pack back, and verifies the pack against the digests of its entries.

use std::collections::VecDeque;

use mainstem_env::Env;
use mainstem_log::SegmentHasher;
use twox_hash::XxHash3_128;

use crate::{
    format::{self, Flaw, ObjectError},
    manifest::{Entry, Part},
    store::Store,
};

/// The size of one request, which bounds the memory of a check.
const READ_BYTES: u64 = 16 << 20;

/// Verifies the bytes of adjacent segments of a pack, fed in pieces of any size. The check does no
/// I/O.
pub struct PackCheck {
    /// The parts that are not complete yet. The size of the first part is the number of bytes still
    /// missing.
    parts: VecDeque<ExpectedPart>,
    batches: SegmentHasher,
    other: Box<XxHash3_128>,
}

struct ExpectedPart {
    part: Part,
    is_batches: bool,
    flaw: Flaw,
}

impl PackCheck {
    /// Creates a check that expects the bytes from the first entry's position on.
    pub fn new(entries: &[Entry]) -> Self {
        let parts = entries.iter().flat_map(|entry| {
            let bytes = entry.bytes;
            let digest = entry.digest;
            [
                ("header", Part::of(&entry.header())),
                ("batches", Part { bytes, digest }),
                ("index", entry.index),
                ("dictionary", entry.dictionary),
            ]
            .map(|(name, part)| ExpectedPart {
                part,
                is_batches: name == "batches",
                flaw: entry.corrupt(name),
            })
        });
        Self {
            parts: parts.filter(|expected| expected.part.bytes > 0).collect(),
            batches: SegmentHasher::default(),
            other: Box::default(),
        }
    }

    /// Hashes the next bytes. Bytes after the last entry are ignored.
    pub fn update(&mut self, mut bytes: &[u8]) -> Result<(), Flaw> {
        while !bytes.is_empty()
            && let Some(expected) = self.parts.front_mut()
        {
            let lacking = usize::try_from(expected.part.bytes).unwrap_or(usize::MAX);
            let (piece, rest) = bytes.split_at(lacking.min(bytes.len()));
            bytes = rest;
            expected.part.bytes -= piece.len() as u64;
            if expected.is_batches {
                self.batches.update(piece)
            } else {
                self.other.write(piece)
            }
            if expected.part.bytes > 0 {
                break;
            }

            let digest = if expected.is_batches {
                std::mem::take(&mut self.batches).finish()
            } else {
                std::mem::take(&mut self.other).finish_128()
            };
            if digest != expected.part.digest {
                return Err(expected.flaw);
            }
            self.parts.pop_front();
        }
        Ok(())
    }

    /// Fails if the bytes ended before the last entry did.
    pub fn finish(self) -> Result<(), Flaw> {
        self.parts.front().map_or(Ok(()), |part| Err(part.flaw))
    }
}

/// Reads all bytes of `entries` from the packs, and verifies the bytes off the async workers. Stops
/// at the first flaw.
pub async fn verify_pack(
    env: &Env,
    store: &dyn Store,
    entries: &[Entry],
) -> Result<(), ObjectError> {
    let are_adjacent =
        |one: &Entry, next: &Entry| one.pack == next.pack && one.pack_range().end == next.position;
    let runs: Vec<&[Entry]> = entries.chunk_by(are_adjacent).collect();
    for run in runs {
        verify_run(env, store, run).await?;
    }
    Ok(())
}

async fn verify_run(env: &Env, store: &dyn Store, run: &[Entry]) -> Result<(), ObjectError> {
    let (Some(first), Some(last)) = (run.first(), run.last()) else {
        return Ok(());
    };

    let key = first.pack;
    let end = last.pack_range().end;
    let mut check = PackCheck::new(run);
    let mut position = first.position;
    while position < end {
        let until = end.min(position + READ_BYTES);
        let bytes = format::get(store, key, position..until).await?;
        let is_short = (bytes.len() as u64) < until - position;
        let hash = move || check.update(&bytes).map(|()| check);
        let hashed = env
            .blocking("tier-verify", hash)
            .await
            .ok_or_else(|| ObjectError::Unavailable("shutting down".to_owned()))?;
        check = hashed.map_err(|flaw| flaw.of(key))?;
        position = if is_short { end } else { until };
    }

    check.finish().map_err(|flaw| flaw.of(key))
}
