//! The record of kind 14, by which a node advances the positions of its quiet sessions. Pure.
//!
//! ```text
//! 14 broker id, parity of its incarnation   -> format, generation, an offset vector
//! ```
//!
//! An outbound record may end with a [`ProgressReference`]. A reference whose record is missing, or has
//! another generation, moves nothing: the session then goes on at its own positions and misses nothing.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{Member, PartitionId};

use super::{
    FORMAT, PROGRESS, open,
    vector::{self, Position},
};

/// How far the sessions that refer to it have got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProgressRecord {
    /// A random number that names one writer in one partition of `__mqtt_sessions`.
    pub(crate) generation: u64,
    /// Sorted by partition.
    pub(crate) passed: Vec<Position>,
}

/// Says that a session has been sent all its messages below the offsets of a [`ProgressRecord`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProgressReference {
    pub(crate) generation: u64,
    /// The partitions for which that does not hold. Sorted.
    pub(crate) excepted: Vec<PartitionId>,
}

// === impl ProgressRecord ===

impl ProgressRecord {
    /// Two incarnations in a row have different keys, so that a restarted node does not replace its former
    /// record before the sessions that refer to it are adopted. No record has to be deleted.
    pub(crate) fn key(node: Member) -> Bytes {
        let mut writer = Writer::new(PROGRESS);
        writer.text(&node.broker.to_string());
        writer.u8(u8::from(node.incarnation.0 % 2 == 1));
        writer.finish()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.u64(self.generation);
        writer.raw(&vector::encode(&self.passed));
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        Some(Self {
            generation: reader.u64()?,
            passed: vector::decode(reader.rest())?,
        })
    }

    /// Raises the `positions` of a session that has `reference` to this record.
    pub(crate) fn advance(&self, reference: &ProgressReference, positions: &mut [Position]) {
        for (partition, offset) in positions {
            if let Ok(place) = self.passed.binary_search_by_key(partition, |(id, _)| *id)
                && reference.excepted.binary_search(partition).is_err()
            {
                *offset = self.passed[place].1.max(*offset);
            }
        }
    }
}

// === impl ProgressReference ===

impl ProgressReference {
    pub(super) fn write(&self, writer: &mut Writer) {
        writer.u64(self.generation);
        writer.varint(self.excepted.len() as u64);
        for partition in &self.excepted {
            writer.partition(*partition);
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            generation: reader.u64()?,
            excepted: reader.list(Reader::partition)?,
        })
    }
}
