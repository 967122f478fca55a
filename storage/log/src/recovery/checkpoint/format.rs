//! The formats of the checkpoint file. Version 2 can take updates. Version 1 cannot, and is written
//! when the log closes.
//!
//! ```text
//! version 1  "MSCP"  1 u32  entry*  crc32c u32
//! version 2  "MSCP"  2 u32  entries u32  entry*  crc32c u32  zeros up to the next block  update*
//! entry      topic 16  index i32  segment 16  offset i64  position u64
//! update     entry  durable u64  crc32c u32
//! ```
//! An entry with topic 0 names a ring: the index is the shard, and the rest is 0. An entry with
//! segment 0 records that the node has left the partition's segments below the offset. Recovery
//! uses a partition's last entry, and `verify` the first. An update replaces both.
//!
//! `durable` is the position below which the file was synced before the update was written. So a
//! reader can tell a torn write from corruption. An update's checksum continues the checksum of the
//! entries, so that stale blocks of an earlier file are not taken for updates.

use mainstem_record::{Offset, PartitionId, PartitionIndex, SegmentId, TopicId, fields::Fields};
use uuid::Uuid;

use super::{CheckpointContents, SyncedPoint, SyncedPoints};

pub(crate) const MAGIC: [u8; 4] = *b"MSCP";
pub(crate) const VERSION: u32 = 1;
const VERSION_WITH_UPDATES: u32 = 2;

const ENTRY_BYTES: usize = 52;

/// The size of an update, which divides the size of a sector.
pub(super) const UPDATE_BYTES: usize = 64;

/// The unit in which the file grows. Most syncs therefore change no metadata of the file system,
/// and no update shares a block with the entries.
pub(super) const BLOCK_BYTES: usize = 4096;

/// The least room for updates. Larger entries give the updates as much room as the entries take, so
/// that replacing a full file at most doubles the bytes written.
const ROOM_BYTES_MIN: usize = 32 << 10;

/// The all-zero point that follows the shard number in a ring's entry.
pub(super) const IN_USE: SyncedPoint = SyncedPoint {
    segment: SegmentId(Uuid::nil()),
    offset: Offset::ZERO,
    position: 0,
};

/// The end of a file that takes updates.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tail {
    /// The checksum of the file's entries.
    crc: u32,
    /// The byte position of the next update.
    position: usize,
    /// The byte position at which the room for updates ends.
    limit: usize,
}

// === impl Tail ===

impl Tail {
    pub(super) fn position(self) -> u64 {
        self.position as u64
    }

    pub(super) fn has_room_for(self, points: &SyncedPoints) -> bool {
        self.position + points.len() * UPDATE_BYTES <= self.limit
    }

    /// Returns the bytes to write at [`Tail::position`], and the tail once those bytes are synced.
    pub(super) fn encode_updates(self, points: &SyncedPoints) -> (Vec<u8>, Self) {
        let mut out = Vec::with_capacity(points.len() * UPDATE_BYTES + BLOCK_BYTES);
        let mut update = Vec::with_capacity(UPDATE_BYTES);
        for (id, point) in points {
            put_entry(&mut update, *id, *point);
            update.extend_from_slice(&self.position().to_le_bytes());
            let crc = crc32c::crc32c_append(self.crc, &update);
            out.append(&mut update);
            out.extend_from_slice(&crc.to_le_bytes());
        }
        let position = self.position + out.len();
        out.resize(position.next_multiple_of(BLOCK_BYTES) - self.position, 0);
        (out, Self { position, ..self })
    }
}

// === encode ===

/// Encodes a file of version 1.
pub(crate) fn encode(saved: &CheckpointContents) -> Vec<u8> {
    let mut out = [MAGIC.as_slice(), &VERSION.to_le_bytes(), &entries(saved)].concat();
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Encodes a file of version 2.
pub(super) fn encode_for_updates(saved: &CheckpointContents) -> (Vec<u8>, Tail) {
    let entries = entries(saved);
    let count = u32::try_from(entries.len() / ENTRY_BYTES).expect("a node has fewer partitions");
    let head = [
        MAGIC,
        VERSION_WITH_UPDATES.to_le_bytes(),
        count.to_le_bytes(),
    ];
    let mut out = [head.as_flattened(), &entries].concat();
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    let position = out.len().next_multiple_of(BLOCK_BYTES);
    out.resize(position, 0);
    let tail = Tail {
        crc,
        position,
        limit: position + position.max(ROOM_BYTES_MIN),
    };
    (out, tail)
}

fn entries(saved: &CheckpointContents) -> Vec<u8> {
    let mut out = Vec::with_capacity((saved.rings.len() + saved.points.len()) * ENTRY_BYTES);
    let rings = saved.rings.iter().filter_map(|shard| {
        let index = PartitionIndex(i32::try_from(*shard).ok()?);
        let topic = TopicId(Uuid::nil());
        Some((PartitionId { topic, index }, IN_USE))
    });
    let points = saved
        .maybe_left
        .iter()
        .chain(&saved.points)
        .map(|(id, point)| (*id, *point));
    for (id, point) in rings.chain(points) {
        put_entry(&mut out, id, point);
    }
    out
}

fn put_entry(out: &mut Vec<u8>, id: PartitionId, point: SyncedPoint) {
    out.extend_from_slice(id.topic.0.as_bytes());
    out.extend_from_slice(&id.index.0.to_le_bytes());
    out.extend_from_slice(point.segment.0.as_bytes());
    out.extend_from_slice(&point.offset.0.to_le_bytes());
    out.extend_from_slice(&point.position.to_le_bytes());
}

// === decode ===

/// Decodes a checkpoint file. Returns `None` if the file is corrupt.
pub(crate) fn decode(file: &[u8]) -> Option<CheckpointContents> {
    let mut fields = Fields(file);
    if fields.take()? != MAGIC {
        return None;
    }

    let entry_bytes = match fields.u32()? {
        VERSION => fields.0.len().checked_sub(4)?,
        VERSION_WITH_UPDATES => (fields.u32()? as usize).checked_mul(ENTRY_BYTES)?,
        _ => return None,
    };
    let (entries, rest) = fields.0.split_at_checked(entry_bytes)?;
    let checked_bytes = file.len() - rest.len();
    let crc = Fields(rest).u32()?;
    if crc32c::crc32c(file.get(..checked_bytes)?) != crc {
        return None;
    }

    let mut saved = CheckpointContents::default();
    let mut entries = Fields(entries);
    while !entries.0.is_empty() {
        let (id, point) = take_entry(&mut entries)?;
        if id.topic.0.is_nil() {
            saved.rings.insert(usize::try_from(id.index.0).ok()?);
        } else if let Some(first) = saved.points.insert(id, point) {
            saved.maybe_left.insert(id, first);
        }
    }

    let start = (checked_bytes + 4).next_multiple_of(BLOCK_BYTES);
    apply_updates(&mut saved, file, start, crc)?;
    Some(saved)
}

/// Applies the updates from byte `start` on, and skips the torn ones. Returns `None` if an update
/// is unreadable although a later update shows that it was synced.
fn apply_updates(
    saved: &mut CheckpointContents,
    file: &[u8],
    start: usize,
    entries_crc: u32,
) -> Option<()> {
    let updates = file.get(start..).unwrap_or_default();
    let (updates, _) = updates.as_chunks::<UPDATE_BYTES>();
    let mut first_unreadable = u64::MAX;
    for (number, update) in updates.iter().enumerate() {
        let (body, crc) = update.split_last_chunk::<4>()?;
        let mut fields = Fields(body);
        let (id, point) = take_entry(&mut fields)?;
        let is_intact = crc32c::crc32c_append(entries_crc, body) == u32::from_le_bytes(*crc);
        // The zeros behind the last update may match the checksum by chance.
        if !is_intact || id.topic.0.is_nil() {
            first_unreadable = first_unreadable.min((start + number * UPDATE_BYTES) as u64);
        } else if first_unreadable < fields.u64()? {
            return None;
        } else {
            saved.set(id, point);
        }
    }
    Some(())
}

fn take_entry(fields: &mut Fields<'_>) -> Option<(PartitionId, SyncedPoint)> {
    let id = PartitionId {
        topic: TopicId(Uuid::from_bytes(fields.take()?)),
        index: PartitionIndex(fields.i32()?),
    };
    let point = SyncedPoint {
        segment: SegmentId(Uuid::from_bytes(fields.take()?)),
        offset: Offset(fields.i64()?),
        position: fields.u64()?,
    };
    Some((id, point))
}
