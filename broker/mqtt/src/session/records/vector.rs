//! The encoding of the offset vectors that many sessions share, and of one session's differences
//! from a vector.
//!
//! ```text
//! vector       format, runs of (topic, first partition, length, offsets)
//! exceptions   runs of (partitions kept, partitions absent), the number of changed offsets and,
//!              unless that is 0: the median change, an order k, and for each changed offset
//!              two Exp-Golomb codes: the unchanged ones before it (order 0), and its distance
//!              from the median (order k)
//! ```
//!
//! The encoding is lossless: the positions that are read equal the positions that were written.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

use super::{FORMAT, open};

/// A partition, and a session's offset in that partition. Lists of positions are sorted.
pub(crate) type Position = (PartitionId, Offset);

/// The id of an offset vector that session records share: the first half of the SHA-256 of the
/// vector's encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VectorId(pub(crate) [u8; 16]);

/// A session's positions, expressed as the differences from a shared offset vector.
pub(super) struct Difference {
    pub(super) exceptions: Bytes,
    /// The session's positions in partitions that the shared offset vector does not have.
    pub(super) extra: Vec<Position>,
}

/// A buffer that packs variable-length codes bit by bit, the most significant bit first, for
/// encoding a session's differences from an offset vector.
#[derive(Default)]
struct BitWriter {
    bytes: Vec<u8>,
    len: usize,
}

/// Reads the bits that [`BitWriter`] wrote.
struct BitReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

// === impl VectorId ===

impl VectorId {
    pub(super) fn of(encoded: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, encoded);
        Self(std::array::from_fn(|at| digest.as_ref()[at]))
    }
}

pub(super) fn encode(vector: &[Position]) -> Bytes {
    let is_next = |(one, _): &Position, (next, _): &Position| {
        one.topic == next.topic && one.index.0.checked_add(1) == Some(next.index.0)
    };
    let mut writer = Writer::new(FORMAT);
    writer.varint(vector.chunk_by(is_next).count() as u64);
    for run in vector.chunk_by(is_next) {
        writer.partition(run[0].0).varint(run.len() as u64);
        for (_, offset) in run {
            writer.offset(*offset);
        }
    }
    writer.finish()
}

/// Allocates a list for `count` positions, but for no more topic ids than the input can hold.
pub(super) fn room_for(count: usize, input: &Reader<'_>) -> Vec<Position> {
    Vec::with_capacity(count.min(input.rest().len() / size_of::<TopicId>()))
}

pub(super) fn decode(bytes: &[u8]) -> Option<Vec<Position>> {
    let mut reader = open(bytes)?;
    let runs = reader.count()?;
    let mut vector = room_for(runs, &reader);
    for _ in 0..runs {
        let first = reader.partition()?;
        for at in 0..i32::try_from(reader.count()?).ok()? {
            let index = PartitionIndex(first.index.0.checked_add(at)?);
            vector.push((PartitionId { index, ..first }, reader.offset()?));
        }
    }
    Some(vector)
}

/// Returns, for each of `positions`, the index of the same partition in `vector`, if there is one.
pub(super) fn places<'a>(
    vector: &'a [Position],
    positions: &'a [Position],
) -> impl Iterator<Item = Option<usize>> + 'a {
    let mut at = 0;
    positions.iter().map(move |(partition, _)| {
        while vector.get(at)?.0 != *partition {
            if vector[at].0 > *partition {
                return None;
            }
            at += 1;
        }
        at += 1;
        Some(at - 1)
    })
}

pub(super) fn difference(vector: &[Position], positions: &[Position]) -> Difference {
    let mut extra = Vec::new();
    let mut absent = Vec::new();
    let mut changes = Vec::with_capacity(positions.len());
    let mut next = 0;
    let mut kept = 0;
    let mut unchanged = 0;

    for (position, place) in positions.iter().zip(places(vector, positions)) {
        let Some(place) = place else {
            extra.push(*position);
            continue;
        };
        if place > next {
            absent.push((std::mem::take(&mut kept), place - next));
        }
        (next, kept) = (place + 1, kept + 1);

        match position.1.0.wrapping_sub(vector[place].1.0) {
            0 => unchanged += 1,
            change => changes.push((std::mem::take(&mut unchanged), change)),
        }
    }
    if next < vector.len() {
        absent.push((kept, vector.len() - next));
    }

    let mut writer = Writer::default();
    writer.varint(absent.len() as u64);
    for (kept, absent) in absent {
        writer.varint(kept).varint(absent as u64);
    }
    write_changes(&mut writer, &changes);
    let exceptions = writer.finish();
    Difference { exceptions, extra }
}

/// Encodes the offsets in which a session differs from a shared offset vector. Each of `changes` is
/// the number of unchanged offsets before the change, and the size of the change.
fn write_changes(writer: &mut Writer, changes: &[(u64, i64)]) {
    writer.varint(changes.len() as u64);
    let Some(center) = median(changes.iter().map(|(_, change)| *change)) else {
        return;
    };
    let distance = |change: i64| zigzag(change.wrapping_sub(center));
    let usual = median(changes.iter().map(|(_, change)| distance(*change)));
    let order = usual.and_then(u64::checked_ilog2).unwrap_or(0);
    let mut bits = BitWriter::default();
    for (unchanged, change) in changes {
        bits.code(*unchanged, 0);
        bits.code(distance(*change), order);
    }
    writer.varint(zigzag(center)).varint(order.into());
    writer.raw(&bits.bytes);
}

/// Rebuilds a session's positions from a shared offset `vector` and the session's encoded
/// differences. Returns `None` if the differences are corrupt.
pub(super) fn apply(vector: &[Position], exceptions: &[u8]) -> Option<Vec<Position>> {
    let mut reader = Reader::new(exceptions);
    let length = |reader: &mut Reader<'_>| usize::try_from(reader.varint()?).ok();

    let mut positions = Vec::with_capacity(vector.len());
    let mut rest = vector;
    for _ in 0..reader.count()? {
        positions.extend_from_slice(rest.split_off(..length(&mut reader)?)?);
        rest.split_off(..length(&mut reader)?)?;
    }
    positions.extend_from_slice(rest);

    let changes = reader.varint()?;
    if changes == 0 {
        return Some(positions);
    }

    let center = unzigzag(reader.varint()?);
    let order = u32::try_from(reader.varint()?).ok()?;
    let mut bits = BitReader {
        bytes: reader.rest(),
        at: 0,
    };
    let mut offsets = positions.iter_mut().map(|(_, offset)| offset);
    for _ in 0..changes {
        let offset = offsets.nth(usize::try_from(bits.code(0)?).ok()?)?;
        let change = unzigzag(bits.code(order)?).wrapping_add(center);
        offset.0 = offset.0.checked_add(change).filter(|sum| *sum >= 0)?;
    }
    Some(positions)
}

fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    let middle = values.len().checked_sub(1)? / 2;
    Some(*values.select_nth_unstable(middle).1)
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

// === impl BitWriter ===

impl BitWriter {
    /// Writes the Exp-Golomb code of `order`: the number `value + 2^order`, preceded by one zero
    /// for each bit beyond `order + 1`.
    fn code(&mut self, value: u64, order: u32) {
        let number = u128::from(value) + (1 << order);
        self.len += (2 * number.ilog2() - order + 1) as usize;
        if self.len > self.bytes.len() * 8 {
            self.bytes.resize(self.len.div_ceil(8), 0);
        }
        // The number ends at the last bit so far, and is written from there backwards.
        let mut rest = number << (self.len.wrapping_neg() % 8);
        for byte in self.bytes.iter_mut().rev() {
            *byte |= rest as u8;
            rest >>= 8;
            if rest == 0 {
                break;
            }
        }
    }
}

// === impl BitReader ===

impl BitReader<'_> {
    fn bit(&mut self) -> Option<u128> {
        let bit = (self.bytes.get(self.at / 8)? >> (7 - self.at % 8)) & 1;
        self.at += 1;
        Some(bit.into())
    }

    fn code(&mut self, order: u32) -> Option<u64> {
        let mut width = order;
        while width <= u64::BITS && self.bit()? == 0 {
            width += 1;
        }
        if width > u64::BITS {
            return None;
        }
        let mut number: u128 = 1;
        for _ in 0..width {
            number = (number << 1) | self.bit()?;
        }
        u64::try_from(number - (1 << order)).ok()
    }
}
