//! The messages between nodes for forwarded appends. The messages are big-endian and versioned, and
//! decoding treats them as untrusted.
//!
//! ```text
//! PRODUCE call   version, partition, incarnation, number, items, [predecessor] -> version, outcomes
//! ```

use std::sync::Arc;

use bytes::Bytes;
use mainstem_log::{Ack, Append, AppendError, Appended, BURST_BYTES_MAX, Doubt, QUIET_BIT, Qos2Id};
use mainstem_record::{
    BrokerId, EncodedRecord, EncodedRecords, Incarnation, Member, Offset, PartitionId, TimestampMs,
};

use super::sequence::BatchPosition;
use crate::codec::{self, Decode, Encode, Input, Output, Reader, Varint, Writer, layout};

/// The version of all bodies.
pub(super) const VERSION: u8 = 1;
/// The maximum number of appends in one batch.
pub(crate) const ITEMS_MAX: usize = 1024;
/// The flag in an item's first byte that announces a [`Routed`].
const IS_ROUTED: u8 = 0x80;
/// The flag in an item's first byte that announces a [`Doubt`], which follows the [`Routed`].
const IS_IN_DOUBT: u8 = 0x40;

/// A broker's claim to own an MQTT session. The claim with the highest term wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// A counter that increases by one at each change of owner.
    pub term: u32,
    pub owner: Member,
}

/// The condition under which the leader appends a session's records, or the publishes of the
/// session's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guard {
    /// The client id of the session.
    pub client: Arc<str>,
    /// The writer's claim. `None` if the session has never been claimed.
    pub claim: Option<Claim>,
    pub kind: GuardKind,
}

/// The relation of an append to the claim on a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardKind {
    /// The append needs the writer's claim to be the current claim.
    Present,
    /// The append is the claim itself, which must be newer than all earlier claims.
    New,
    /// The append ends the session and the claim, which must be the current claim.
    Last,
}

/// The routing decision that sent a publish to a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Routed {
    /// The version of the metadata that the publish was routed by.
    pub version: u64,
    /// The first level of the MQTT topic, if that level goes to the overflow topic and the metadata
    /// may still decide otherwise.
    pub undecided_level: Option<Arc<str>>,
}

/// One append.
#[derive(Debug, Clone)]
pub struct Item {
    pub payload: Payload,
    pub(crate) ack: Ack,
    /// The condition under which the leader admits the append.
    pub guard: Option<Guard>,
    /// The routing decision of a publish, from which the leader detects a changed route.
    pub routed: Option<Routed>,
    /// Set for a QoS 2 publish that may already be stored.
    pub(crate) doubt: Option<Doubt>,
}

/// The records of an append.
#[derive(Debug, Clone)]
pub enum Payload {
    /// A publish.
    Record {
        /// The record's key, value and headers.
        record: EncodedRecord,
        /// The record's attribute byte.
        attributes: u8,
        /// The time at which the broker received the publish.
        timestamp: TimestampMs,
        /// The identity under which a QoS 2 publish is stored once.
        qos2: Option<Qos2Id>,
    },
    /// Publishes that a client sent together.
    Burst {
        /// The records, in order.
        records: EncodedRecords,
        /// The attribute byte of every record.
        attributes: u8,
        /// The time at which the broker received the publishes.
        timestamp: TimestampMs,
    },
    /// The broker's own records, in one batch.
    Records(Vec<(EncodedRecord, TimestampMs)>),
}

/// Appends to one partition, in order.
#[derive(Debug)]
pub(crate) struct ForwardedBatch {
    pub(crate) partition: PartitionId,
    pub(crate) position: BatchPosition,
    pub(crate) items: Vec<Item>,
}

// === impl Payload ===

impl Payload {
    /// Whether the records are the publishes of a client that sends little.
    pub(crate) fn is_quiet(&self) -> bool {
        match self {
            Self::Record { attributes, .. } | Self::Burst { attributes, .. } => {
                attributes & QUIET_BIT != 0
            }
            Self::Records(_) => false,
        }
    }
}

// === impl Item ===

impl Item {
    /// Converts an append to an item. Fails for a kind of append that cannot be forwarded.
    pub fn new(append: Append, guard: Option<Guard>) -> Result<Self, AppendError> {
        let (payload, ack) = match append {
            Append::Record {
                record,
                attributes,
                timestamp,
                qos2,
                ack,
            } => {
                let payload = Payload::Record {
                    record,
                    attributes,
                    timestamp,
                    qos2,
                };
                (payload, ack)
            }
            Append::Repeat { record, doubt } => {
                let mut item = Self::new(*record, guard)?;
                item.doubt = Some(doubt);
                return Ok(item);
            }
            Append::Records { records, ack } => (Payload::Records(records), ack),
            Append::Burst {
                records,
                attributes,
                timestamp,
                ack,
            } => {
                let payload = Payload::Burst {
                    records,
                    attributes,
                    timestamp,
                };
                (payload, ack)
            }
            // Kafka's producers and coordinators find the leader themselves, and only a leader
            // creates a pair.
            Append::Batch { .. }
            | Append::Pair { .. }
            | Append::TransactionalBatch { .. }
            | Append::TransactionalRecords { .. }
            | Append::Marker { .. } => return Err(AppendError::NotLeader),
        };

        Ok(Self {
            payload,
            ack,
            guard,
            routed: None,
            doubt: None,
        })
    }

    /// Converts the item back to an append.
    pub fn append(&self) -> Append {
        let ack = self.ack;
        match self.payload.clone() {
            Payload::Record {
                record,
                attributes,
                timestamp,
                qos2,
            } => Append::Record {
                record,
                attributes,
                timestamp,
                qos2,
                ack,
            }
            .with_doubt(self.doubt),
            Payload::Burst {
                records,
                attributes,
                timestamp,
            } => Append::Burst {
                records,
                attributes,
                timestamp,
                ack,
            },
            Payload::Records(records) => Append::Records { records, ack },
        }
    }

    /// Estimates the item's encoded size.
    pub(crate) fn size_bytes(&self) -> usize {
        /// The size of an item without records.
        const FRAME_BYTES: usize = 128;
        let records = match &self.payload {
            Payload::Record { record, .. } => record.size_bytes(),
            Payload::Burst { records, .. } => {
                records.size_bytes() + records.len() * size_of::<usize>()
            }
            Payload::Records(records) => {
                records.iter().map(|(record, _)| record.size_bytes()).sum()
            }
        };
        let level = self
            .routed
            .as_ref()
            .and_then(|routed| routed.undecided_level.as_ref());
        let records = records + level.map_or(0, |level| level.len());
        FRAME_BYTES + records + self.guard.as_ref().map_or(0, |guard| guard.client.len())
    }
}

layout! {
    struct Routed { version with Varint, undecided_level }
    struct Doubt { since, searched_to }
    struct Guard { client, kind, claim }
    enum GuardKind {
        0 => Present,
        1 => New,
        2 => Last,
    }
    enum Payload {
        0 => Record { attributes, timestamp, qos2, record },
        1 => Records(records) as [records with TimestampFirst],
        2 => Burst { attributes, timestamp, records },
    }
    struct Qos2Id { session, epoch, sequence }
}

impl Encode<Writer> for Item {
    fn encode_to(&self, writer: &mut Writer) {
        let ack: u8 = match self.ack {
            Ack::None => 0,
            Ack::Written => 1,
            Ack::Unhurried | Ack::Deferrable if self.routed.is_some() => 3,
            Ack::Durable | Ack::Unhurried | Ack::Deferrable => 2,
            Ack::Readable => 4,
        };
        let first = ack | self.doubt.map_or(0, |_| IS_IN_DOUBT);
        match &self.routed {
            Some(routed) => writer.u8(first | IS_ROUTED).put(routed),
            None => writer.u8(first),
        };
        if let Some(doubt) = &self.doubt {
            writer.put(doubt);
        }
        writer.put(&self.guard).put(&self.payload);
    }
}

impl Decode<Reader<'_>> for Item {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        let first = reader.u8()?;
        Some(Self {
            ack: match first & !(IS_ROUTED | IS_IN_DOUBT) {
                0 => Ack::None,
                1 => Ack::Written,
                2 => Ack::Durable,
                3 => Ack::Deferrable,
                4 => Ack::Readable,
                _ => return None,
            },
            routed: match first & IS_ROUTED {
                0 => None,
                _ => Some(reader.get()?),
            },
            doubt: match first & IS_IN_DOUBT {
                0 => None,
                _ => Some(reader.get()?),
            },
            guard: reader.get()?,
            payload: reader.get()?,
        })
    }
}

codec::values! {
    value, writer, reader;
    Claim => write_claim(writer, *value), read_claim(reader);
    EncodedRecord => writer.bytes(value.bytes()), Self::from_bytes(reader.get()?);
    EncodedRecords => write_burst(value, writer), read_burst(reader);
}

/// The encoding of a list of records, each after its timestamp.
struct TimestampFirst;

impl TimestampFirst {
    fn write(records: &[(EncodedRecord, TimestampMs)], writer: &mut Writer) {
        writer.begin_list(records);
        for (record, timestamp) in records {
            writer.put(timestamp).put(record);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Vec<(EncodedRecord, TimestampMs)>> {
        reader.list(|reader| {
            let timestamp = reader.get()?;
            Some((reader.get()?, timestamp))
        })
    }
}

fn write_burst(records: &EncodedRecords, writer: &mut Writer) {
    writer.varint(records.len() as u64);
    for record in records.iter() {
        writer.bytes(record);
    }
}

fn read_burst(reader: &mut Reader<'_>) -> Option<EncodedRecords> {
    let count = reader
        .count()
        .filter(|count| (1..=BURST_BYTES_MAX).contains(count))?;
    let mut measured = Reader::new(reader.rest());
    let bytes = (0..count)
        .map(|_| measured.bytes().map(<[u8]>::len))
        .sum::<Option<usize>>()
        .filter(|bytes| *bytes <= BURST_BYTES_MAX)?;
    let mut records = EncodedRecords::default();
    records.reserve(count, bytes);
    for _ in 0..count {
        records.push_bytes(reader.bytes()?)?;
    }
    Some(records)
}

/// Writes a claim in the format of calls and session records.
pub fn write_claim(writer: &mut Writer, claim: Claim) {
    writer.u32(claim.term).u32(claim.owner.broker.0 as u32);
    writer.u64(claim.owner.incarnation.0);
}

/// Reads a claim that [`write_claim`] has written.
pub fn read_claim(reader: &mut Reader<'_>) -> Option<Claim> {
    let term = reader.u32()?;
    let broker = BrokerId(i32::try_from(reader.u32()?).ok()?);
    let owner = Member::new(broker, Incarnation(reader.u64()?));
    Some(Claim { term, owner })
}

/// Encodes the body of a [`ForwardedBatch`].
pub(super) fn encode_batch<'a>(
    partition: PartitionId,
    position: BatchPosition,
    items: impl ExactSizeIterator<Item = &'a Item> + Clone,
) -> Bytes {
    let mut writer = Writer::new(VERSION);
    writer.reserve(items.clone().map(Item::size_bytes).sum());
    writer.partition(partition).u64(position.incarnation.0);
    writer.u64(position.number).varint(items.len() as u64);
    for item in items {
        writer.put(item);
    }
    if let Some(predecessor) = position.predecessor {
        writer.u64(predecessor);
    }
    writer.finish()
}

// === impl ForwardedBatch ===

impl ForwardedBatch {
    pub(crate) fn decode(body: &Bytes) -> Option<Self> {
        let mut reader = Reader::shared(body, VERSION)?;
        let partition = reader.get()?;
        let incarnation = reader.get()?;
        let number = reader.get()?;
        let items: Vec<Item> = reader.get()?;
        let predecessor = match reader.rest() {
            [] => None,
            _ => Some(reader.u64()?),
        };
        let position = BatchPosition {
            incarnation,
            number,
            predecessor,
        };
        let is_whole = reader.rest().is_empty() && items.len() <= ITEMS_MAX;
        is_whole.then_some(Self {
            partition,
            position,
            items,
        })
    }
}

/// Encodes the outcomes of a batch's appends, in order.
pub(crate) fn encode_outcomes(outcomes: &[Result<Appended, AppendError>]) -> Bytes {
    /// The maximum size of one outcome.
    const OUTCOME_BYTES: usize = 35;
    let mut writer = Writer::new(VERSION);
    writer.reserve((outcomes.len() + 1) * OUTCOME_BYTES);
    writer.put(outcomes);
    writer.finish()
}

pub(crate) fn decode_outcomes(body: &[u8]) -> Option<Vec<Result<Appended, AppendError>>> {
    codec::decode(VERSION, body)
}

layout! {
    struct Appended {
        base_offset with Signed, last_offset with Signed, log_start, log_append_time, duplicate,
    }
}

/// The encoding of an offset as an `i64`, which may be negative.
struct Signed;

impl Signed {
    fn write(offset: &Offset, writer: &mut Writer) {
        writer.i64(offset.0);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Offset> {
        reader.i64().map(Offset)
    }
}

codec::values! {
    outcome, writer, reader;
    Result<Appended, AppendError> =>
        match outcome {
            Ok(appended) => writer.u8(0).put(appended),
            Err(error) => writer.u8(error_code(error)),
        },
        match reader.u8()? {
            0 => reader.get().map(Ok),
            code => Some(Err(error_of(code))),
        };
}

fn error_code(error: &AppendError) -> u8 {
    match error {
        AppendError::BatchTooLarge => 1,
        AppendError::InvalidBatch => 2,
        AppendError::InvalidProducerEpoch => 3,
        AppendError::Removed => 4,
        AppendError::NoSpace => 5,
        AppendError::RollStalled => 6,
        AppendError::PartitionFailed => 7,
        AppendError::ShardFailed | AppendError::Io(_) => 8,
        AppendError::SegmentFull => 9,
        AppendError::Rerouted => 11,
        AppendError::NotLeaderUnwritten => 16,
        _ => 10,
    }
}

fn error_of(code: u8) -> AppendError {
    match code {
        1 => AppendError::BatchTooLarge,
        2 => AppendError::InvalidBatch,
        3 => AppendError::InvalidProducerEpoch,
        4 => AppendError::Removed,
        5 => AppendError::NoSpace,
        6 => AppendError::RollStalled,
        7 => AppendError::PartitionFailed,
        8 => AppendError::ShardFailed,
        9 => AppendError::SegmentFull,
        11 => AppendError::Rerouted,
        16 => AppendError::NotLeaderUnwritten,
        _ => AppendError::NotLeader,
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionIndex, TopicId};

    use super::*;

    fn burst_body(values: &[&[u8]]) -> Bytes {
        let mut records = EncodedRecords::default();
        for value in values {
            records.push(None, Some(value), []);
        }
        let burst = Append::Burst {
            records,
            attributes: 1,
            timestamp: TimestampMs(2),
            ack: Ack::Durable,
        };
        let partition = PartitionId {
            topic: TopicId(uuid::Uuid::from_u128(3)),
            index: PartitionIndex(4),
        };
        let position = BatchPosition {
            incarnation: Incarnation(5),
            number: 7,
            predecessor: Some(6),
        };
        let mut item = Item::new(burst, None).unwrap();
        item.routed = Some(Routed {
            version: 300,
            undecided_level: Some(Arc::from("level")),
        });
        item.doubt = Some(Doubt {
            since: TimestampMs(8),
            searched_to: Offset(9),
        });
        encode_batch(partition, position, [item].iter())
    }

    #[test]
    fn burst_and_predecessor_survive_the_wire() {
        let body = burst_body(&[b"one", b"two"]);
        let batch = ForwardedBatch::decode(&body).unwrap();
        assert_eq!(batch.position.predecessor, Some(6));
        let again = encode_batch(batch.partition, batch.position, batch.items.iter());
        assert_eq!(again, body);
    }

    #[test]
    fn only_an_unwritten_append_arrives_as_unwritten() {
        let sent = [AppendError::NotLeaderUnwritten, AppendError::Closed].map(Err);
        let body = encode_outcomes(&sent);
        assert_eq!(body[..], [VERSION, 2, 16, 10]);
        let received = [AppendError::NotLeaderUnwritten, AppendError::NotLeader].map(Err);
        assert_eq!(decode_outcomes(&body).unwrap(), received);
    }

    #[test]
    fn empty_oversized_and_truncated_bursts_are_malformed() {
        assert!(ForwardedBatch::decode(&burst_body(&[])).is_none());
        let long = vec![0; BURST_BYTES_MAX];
        assert!(ForwardedBatch::decode(&burst_body(&[&long])).is_none());
        let body = burst_body(&[b"one", b"two"]);
        let is_read = |length: &usize| ForwardedBatch::decode(&body.slice(..*length)).is_some();
        let read: Vec<_> = (0..body.len()).filter(is_read).collect();
        assert_eq!(read, [body.len() - 8], "only without its predecessor");
    }
}
