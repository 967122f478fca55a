//! The record formats of shared subscriptions in `__mqtt_sessions`. The records are hashed by
//! `{group}/{filter}`.
//!
//! ```text
//! 4 name        -> per partition the start offset
//! 8 name        -> the coordinator's checkpoint: the nodes with members; per partition the next
//!                  offset, and the offsets below it that are not acknowledged; then the transactions
//!                  that were open at the group's start, until it has passed them; then the time and
//!                  the offsets of a planned hand-over
//! 9 name, node  -> the same of one node's own group
//! ```
//!
//! Kinds 4 and 9 are left by a cluster of feature level 1, in which each node ran a group for its own
//! members. The coordinator merges those records into the checkpoint, and then deletes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker_core::{
    codec::{Reader, Writer},
    share::Progress,
};
use mainstem_record::{BrokerId, Incarnation, Member as Node, Offset, PartitionId};

use crate::delivery::InProgress;

/// The format byte that begins each stored checkpoint of a shared subscription.
const FORMAT: u8 = 1;

/// The kind of record in which a shared subscription's position is stored in `__mqtt_sessions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GroupRecordKind {
    Checkpoint,
    Positions,
    Handover(BrokerId),
}

/// The stored state of a shared subscription: the progress in each partition, the nodes with
/// members, and the open transactions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// The nodes that have connected members of the shared subscription.
    pub(super) nodes: Vec<Node>,
    pub(super) partitions: Vec<Progress>,
    pub(super) in_progress: InProgress,
    /// Set if the coordinator has parked the group, so that the progress is exact.
    pub(super) handover: Option<Handover>,
}

/// The mark of a checkpoint from which the next coordinator also delivers the QoS 0 messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Handover {
    /// The wall time at which the group was parked.
    pub(super) at_ms: i64,
    /// The partitions in which the group still skips QoS 0 messages from an earlier time without
    /// members, each with the offset at which that ends. `None` stands for the end of the log.
    pub(super) online_from: BTreeMap<PartitionId, Option<Offset>>,
}

// === impl GroupRecordKind ===

impl GroupRecordKind {
    pub(super) fn key(self, name: &str) -> Bytes {
        let mut writer = Writer::new(match self {
            Self::Positions => 4,
            Self::Checkpoint => 8,
            Self::Handover(_) => 9,
        });
        writer.text(name);
        if let Self::Handover(node) = self {
            writer.u32(node.0.cast_unsigned());
        }
        writer.finish()
    }

    /// Decodes a key of `__mqtt_sessions` into the record's kind and the shared subscription's
    /// name. Returns `None` if the key is not a shared subscription's position.
    pub(super) fn of(key: &[u8]) -> Option<(Self, &str)> {
        let mut reader = Reader::new(key);
        let kind = reader.u8().filter(|kind| matches!(kind, 4 | 8 | 9))?;
        let name = reader.text()?;
        let kind = match kind {
            4 => Self::Positions,
            8 => Self::Checkpoint,
            _ => Self::Handover(BrokerId(reader.u32()?.cast_signed())),
        };
        Some((kind, name))
    }
}

// === impl Checkpoint ===

impl Checkpoint {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.varint(self.nodes.len() as u64);
        for node in &self.nodes {
            write_node(&mut writer, *node);
        }

        writer.varint(self.partitions.len() as u64);
        for progress in &self.partitions {
            writer.partition(progress.partition);
            writer.offset(progress.next);
            writer.varint(progress.pending.len() as u64);
            let mut previous = Offset::ZERO;
            for offset in &progress.pending {
                writer.varint(offset.0.abs_diff(previous.0));
                previous = *offset;
            }
        }

        self.in_progress.write(&mut writer);
        if let Some(handover) = &self.handover {
            if self.in_progress == InProgress::default() {
                // An empty list of transactions is left out only as the last field.
                writer.varint(0);
            }
            handover.write(&mut writer);
        }
        writer.finish()
    }

    pub(super) fn decode(kind: GroupRecordKind, bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        reader.u8().filter(|format| *format == FORMAT)?;

        let nodes = match kind {
            GroupRecordKind::Positions => Vec::new(),
            _ => reader.list(read_node)?,
        };
        let partitions = reader.list(|reader| {
            let mut progress = Progress::at(reader.partition()?, reader.offset()?);
            if kind != GroupRecordKind::Positions {
                let mut previous = 0i64;
                progress.pending = reader.list(|reader| {
                    previous = previous.checked_add(reader.offset()?.0)?;
                    Some(Offset(previous))
                })?;
            }
            Some(progress)
        })?;

        let in_progress = InProgress::read(&mut reader)?;
        let handover = match reader.rest() {
            [] => None,
            _ => Some(Handover::read(&mut reader)?),
        };

        Some(Self {
            nodes,
            partitions,
            in_progress,
            handover,
        })
    }
}

// === impl Handover ===

impl Handover {
    fn write(&self, writer: &mut Writer) {
        writer.i64(self.at_ms).varint(self.online_from.len() as u64);
        for (partition, from) in &self.online_from {
            writer.partition(*partition);
            writer.optional(*from, |writer, from| _ = writer.offset(from));
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let at_ms = reader.i64()?;
        let offsets = reader.list(|reader| {
            let partition = reader.partition()?;
            Some((partition, reader.optional(Reader::offset)?))
        })?;
        let online_from = offsets.into_iter().collect();
        Some(Self { at_ms, online_from })
    }
}

fn write_node(writer: &mut Writer, node: Node) {
    let broker = node.broker.0.cast_unsigned();
    writer.u32(broker).u64(node.incarnation.0);
}

fn read_node(reader: &mut Reader<'_>) -> Option<Node> {
    let broker = BrokerId(reader.u32()?.cast_signed());
    Some(Node::new(broker, Incarnation(reader.u64()?)))
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionIndex, TopicId};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn records_round_trip_and_released_positions_are_read() {
        let partition = PartitionId {
            topic: TopicId(Uuid::from_bytes([7; 16])),
            index: PartitionIndex(2),
        };
        let checkpoint = Checkpoint {
            nodes: vec![Node::new(BrokerId(3), Incarnation(9))],
            partitions: vec![Progress {
                partition,
                next: Offset(1000),
                pending: vec![Offset(5), Offset(6), Offset(900)],
            }],
            in_progress: InProgress::default(),
            handover: None,
        };
        for kind in [
            GroupRecordKind::Checkpoint,
            GroupRecordKind::Handover(BrokerId(3)),
        ] {
            assert_eq!(GroupRecordKind::of(&kind.key("g/a")), Some((kind, "g/a")));
            let bytes = checkpoint.encode();
            assert_eq!(Checkpoint::decode(kind, &bytes).as_ref(), Some(&checkpoint));
            assert!((0..bytes.len()).all(|cut| Checkpoint::decode(kind, &bytes[..cut]).is_none()));
        }
        assert_eq!(&GroupRecordKind::Positions.key("g/a")[..], b"\x04\x03g/a");
        let released = [&[1, 1][..], &[7; 16], &[2, 5]].concat();
        let read = Checkpoint::decode(GroupRecordKind::Positions, &released).expect("decodes");
        assert_eq!(read.partitions, [Progress::at(partition, Offset(5))]);
    }

    #[test]
    fn a_handover_follows_the_released_fields() {
        let partition = |index| PartitionId {
            topic: TopicId(Uuid::from_bytes([7; 16])),
            index: PartitionIndex(index),
        };
        let checkpoint = Checkpoint {
            handover: Some(Handover {
                at_ms: 9,
                online_from: [(partition(0), Some(Offset(5))), (partition(1), None)].into(),
            }),
            ..Checkpoint::default()
        };
        let kind = GroupRecordKind::Checkpoint;
        let bytes = checkpoint.encode();
        assert!(bytes.starts_with(&Checkpoint::default().encode()));
        assert_eq!(Checkpoint::decode(kind, &bytes), Some(checkpoint));
    }
}
