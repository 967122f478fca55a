//! The progress record (kind 14), by which a node advances the positions of quiet sessions.
//!
//! ```text
//! 14 broker id, parity of its incarnation   -> format, generation, an offset vector
//! ```
//!
//! An outbound record may end with a [`ProgressReference`]. If the progress record is missing or
//! has another generation, the reference moves nothing: the session then resumes at its own
//! positions and misses nothing.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{Member, PartitionId};

use super::{
    FORMAT, PROGRESS, open,
    vector::{self, Position},
};

/// A node's shared checkpoint for its quiet MQTT sessions: the offset in each partition that all
/// sessions referring to this record have reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProgressRecord {
    /// A random number that identifies the node's run of progress records in one partition of
    /// `__mqtt_sessions`. Only sessions that name the same generation are advanced.
    pub(crate) generation: u64,
    /// The offset in each partition that all referring sessions have reached, sorted by partition.
    pub(crate) passed: Vec<Position>,
}

/// The part of a session's stored state which says that the session has been sent every message
/// below the offsets of the node's [`ProgressRecord`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProgressReference {
    pub(crate) generation: u64,
    /// The partitions, sorted, in which the session lags, so that the node's progress record does
    /// not advance the session there.
    pub(crate) excepted: Vec<PartitionId>,
}

// === impl ProgressRecord ===

impl ProgressRecord {
    /// Returns the key of a node's progress record. Consecutive incarnations have different keys,
    /// so that a restarted node does not replace its former record before the referring sessions
    /// are adopted. No record has to be deleted.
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

    /// Raises the stored `positions` of a session to the offsets of this progress record, except in
    /// the partitions that the session's `reference` excludes.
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
