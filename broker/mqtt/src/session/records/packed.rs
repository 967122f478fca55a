//! Packed subscription and outbound records. Many sessions have nearly the same positions, so a
//! packed record refers to a shared offset vector and stores only the differences.
//!
//! ```text
//! 2, the vector's id, exceptions, the value in format 1 with only the positions that the vector lacks
//! ```
//!
//! A vector is a record of the same partition. Every batch that refers to a vector includes the
//! vector, unless the writer sees other records refer to it. The leader admits no other reference
//! (`../store/admission.rs`).
//!
//! An outbound record may also list a position that the vector has, and then the listed one holds.
//! So a checkpoint can [`amend`] a few positions without encoding the others.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstem_broker_core::{
    codec::{Reader, Writer},
    coordinator::KeyValue,
};

use super::{
    Key, OUTBOUND, SUBSCRIPTION, open, read_options, read_positions,
    vector::{self, Difference, Position, VectorId},
    write_positions,
};

/// The first byte of a session record whose positions are stored as differences from a shared
/// offset vector.
const PACKED: u8 = 2;
/// The minimum number of partition positions for which a session record refers to a shared offset
/// vector instead of listing the positions.
const POSITIONS_MIN: usize = 3;
/// The maximum number of shared offset vectors that new session records in one partition of
/// `__mqtt_sessions` may refer to.
const BASES_MAX: usize = 16;
/// A shared offset vector is replaced once the sessions' stored differences from it total this many
/// times the vector's size. That bounds the bytes that vectors add to the sessions, however the
/// partitions move.
const RENEWAL_FACTOR: usize = 4;
/// The approximate bytes that a session record needs for a partition's position that the shared
/// offset vector lacks.
const EXTRA_BYTES: usize = 20;
/// The maximum bytes that a session record needs to say that its positions equal the shared offset
/// vector.
const NO_EXCEPTIONS_BYTES: usize = 2;

/// Compresses the session records that this node writes to one partition of `__mqtt_sessions`, by
/// storing positions as differences from shared offset vectors.
#[derive(Default)]
pub(crate) struct Packer {
    /// The shared offset vectors that new session records may refer to, most recently used first.
    bases: VecDeque<BaseVector>,
}

/// A shared offset vector, against which new session records store their positions as differences.
struct BaseVector {
    id: VectorId,
    positions: Vec<Position>,
    encoded: Bytes,
    /// The bytes that long-lived session records have spent on differences from this offset vector.
    /// A high total causes a new vector.
    spent: usize,
}

/// An uncompressed subscription or outbound record of a session, split into the list of positions
/// and the bytes before and after the list.
struct SplitValue<'a> {
    before: &'a [u8],
    positions: Vec<Position>,
    after: &'a [u8],
}

/// A session's last checkpoint that was written in full, which later outbound records may amend.
#[derive(Debug)]
pub(crate) struct AmendableCheckpoint {
    /// The packed outbound record.
    pub(crate) value: Bytes,
    pub(crate) vector: VectorId,
    /// The generation of the progress record that advances the checkpoint's positions.
    pub(crate) generation: u64,
    pub(crate) subscriptions_version: u64,
}

// === impl Packer ===

impl Packer {
    /// Rewrites the session records of a batch so that positions are differences from shared offset
    /// vectors, and prepends the records of the vectors for which `is_in_use` is false. The
    /// outbound record of a session that `is_online` is soon replaced, and gets no new vector.
    pub(crate) fn pack(
        &mut self,
        batch: &mut Vec<KeyValue>,
        is_online: bool,
        is_in_use: impl Fn(VectorId) -> bool,
    ) {
        let mut vectors: Vec<KeyValue> = Vec::new();
        for record in batch.iter_mut() {
            let (Some(&kind), Some(value)) = (record.key.first(), &record.value) else {
                continue;
            };
            let stays = kind == SUBSCRIPTION || !is_online;
            let Some((packed, base)) = self.pack_value(kind, value, stays) else {
                continue;
            };
            record.value = Some(packed);
            let key = Key::Vector { id: base.id }.encode();
            if !vectors.iter().any(|known| known.key == key) && !is_in_use(base.id) {
                let value = Some(base.encoded.clone());
                vectors.push(KeyValue { key, value });
            }
        }
        batch.splice(..0, vectors);
    }

    fn pack_value(&mut self, kind: u8, value: &[u8], stays: bool) -> Option<(Bytes, &BaseVector)> {
        let mut parts = SplitValue::of(kind, value)?;
        if parts.positions.len() < POSITIONS_MIN {
            return None;
        }
        parts.positions.sort_unstable();
        let Difference { exceptions, extra } = self.choose_base(&parts.positions, stays)?;
        let base = self.bases.front()?;
        parts.positions = extra;
        Some((parts.join_packed(base.id, &exceptions), base))
    }

    /// Chooses the shared offset vector that best fits a session's `positions`, moves that vector
    /// to the front, and returns the difference from it. A new vector is created only for a record
    /// that `stays` for long; otherwise the result may be `None`.
    fn choose_base(&mut self, positions: &[Position], stays: bool) -> Option<Difference> {
        if let Some(mut base) = self.take_closest(positions) {
            let difference = vector::difference(&base.positions, positions);
            let bytes = difference.exceptions.len() + difference.extra.len() * EXTRA_BYTES;
            if stays {
                base.spent += bytes.saturating_sub(NO_EXCEPTIONS_BYTES);
            }
            let is_spent = stays && base.spent > base.encoded.len() * RENEWAL_FACTOR;

            // A spent vector of other partitions may still suit other sessions.
            if !is_spent || base.positions.len() != positions.len() {
                base.spent *= usize::from(!is_spent);
                self.bases.push_front(base);
            }
            if !is_spent {
                return Some(difference);
            }
        }

        if !stays {
            return None;
        }

        let encoded = vector::encode(positions);
        self.bases.truncate(BASES_MAX - 1);
        self.bases.push_front(BaseVector {
            id: VectorId::of(&encoded),
            positions: positions.to_vec(),
            encoded,
            spent: 0,
        });
        Some(vector::difference(positions, positions))
    }

    /// Removes and returns the shared offset vector that has the most partitions in common with a
    /// session's `positions`, and at least half of them. Among equals, the smallest vector wins.
    fn take_closest(&mut self, positions: &[Position]) -> Option<BaseVector> {
        let mut closest = None;
        for (at, base) in self.bases.iter().enumerate() {
            let shared = vector::places(&base.positions, positions).flatten().count();
            let distance = (positions.len() - shared, base.positions.len() - shared);
            if shared * 2 >= positions.len() && closest.is_none_or(|(best, _)| distance < best) {
                closest = Some((distance, at));
            }
            if distance == (0, 0) {
                break;
            }
        }
        self.bases.remove(closest?.1)
    }
}

// === impl SplitValue ===

impl<'a> SplitValue<'a> {
    fn of(kind: u8, value: &'a [u8]) -> Option<Self> {
        let mut reader = open(value)?;
        match kind {
            SUBSCRIPTION => _ = read_options(&mut reader)?,
            OUTBOUND => {}
            _ => return None,
        }
        Some(Self {
            before: &value[..value.len() - reader.rest().len()],
            positions: read_positions(&mut reader)?,
            after: reader.rest(),
        })
    }

    fn join_packed(self, id: VectorId, exceptions: &[u8]) -> Bytes {
        let mut writer = Writer::new(PACKED);
        writer.raw(&id.0).bytes(exceptions);
        self.join(writer)
    }

    /// Adds those of `others` whose partitions have no position yet, and sorts the positions.
    fn fill_in(&mut self, others: Vec<Position>) {
        self.positions.extend(others);
        self.positions.sort_by_key(|(id, _)| *id);
        self.positions.dedup_by_key(|(id, _)| *id);
    }

    fn join(self, mut writer: Writer) -> Bytes {
        writer.raw(self.before);
        write_positions(&mut writer, &self.positions);
        writer.raw(self.after);
        writer.finish()
    }
}

/// Returns the id of the shared offset vector that a record of `__mqtt_sessions` refers to, if
/// there is one. Only the first byte of `key` is used.
pub(crate) fn reference(key: &[u8], value: &[u8]) -> Option<VectorId> {
    let mut reader = Reader::new(value);
    let is_packed = matches!(*key.first()?, SUBSCRIPTION | OUTBOUND) && reader.u8()? == PACKED;
    is_packed.then(|| reader.id().map(VectorId))?
}

/// Packs the outbound record `value`, which lists only some positions. The other positions are those
/// of the packed outbound record `former`.
pub(crate) fn amend(former: &[u8], value: &[u8]) -> Option<Bytes> {
    let mut reader = Reader::new(former);
    reader.u8().filter(|format| *format == PACKED)?;
    let id = VectorId(reader.id()?);
    let exceptions = reader.bytes()?;
    let mut parts = SplitValue::of(OUTBOUND, value)?;
    parts.fill_in(SplitValue::of(OUTBOUND, reader.rest())?.positions);
    Some(parts.join_packed(id, exceptions))
}

/// Expands a session record that refers to a shared offset vector into the format that lists all
/// positions. Without `vector`, only the positions outside the vector are kept, so the session
/// resumes earlier and misses nothing.
pub(crate) fn unpack(key: &[u8], value: &[u8], vector: Option<&[u8]>) -> Option<Bytes> {
    let mut reader = Reader::new(value);
    reader.u8().and(reader.id())?;
    let exceptions = reader.bytes()?;
    let mut parts = SplitValue::of(*key.first()?, reader.rest())?;
    if let Some(vector) = vector {
        let shared = vector::apply(&vector::decode(vector)?, exceptions)?;
        if parts.positions.is_empty() {
            parts.positions = shared;
        } else if key.first() == Some(&OUTBOUND) {
            parts.fill_in(shared);
        } else {
            parts.positions.extend(shared);
            parts.positions.sort();
        }
    }
    Some(parts.join(Writer::default()))
}
