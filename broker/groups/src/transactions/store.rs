//! The records of `__transaction_state`, in Kafka's format, so that Kafka's tools read them.
//!
//! ```text
//! key    i16 0 | string transactional id
//! value  i16 1 | i64 producer id | i16 epoch | i32 timeout ms | i8 status
//!        | compact array of (compact string topic | compact array of i32 | tags)
//!        | i64 updated ms | i64 started ms | tags
//! tag 10,001  compact array of (uuid topic | i32 partition | i64 first | i64 last | i8 committed)
//! tag 10,002  compact array of (uuid topic | i32 partition | i64 base)
//! tag 10,003  empty; tag 10,001 lacks a transaction of this epoch
//! ```
//!
//! Tags from 10,000 on are Mainstem's own, and Kafka skips unknown tags. A key without a value is a
//! tombstone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::{
    Producer,
    coordinator::wire::{FormatError, Reader, Writer},
};
use mainstem_record::{Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId};
use uuid::Uuid;

use super::machine::{Ended, Outcome, Partitions, Span, Status, TopicPartitions, TransactionState};

const KEY_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;

const TAG_PREVIOUS_ID: u32 = 0;
const TAG_NEXT_ID: u32 = 1;
const TAG_TRANSACTION_VERSION: u32 = 2;
const TAG_PREVIOUS_EPOCH: u32 = 10_000;
const TAG_ENDED: u32 = 10_001;
const TAG_BASES: u32 = 10_002;
const TAG_UNKNOWN_ENDS: u32 = 10_003;
/// The tag of a topic's id, within each topic of the value.
const TAG_TOPIC_ID: u32 = 10_000;

/// The transaction version in which markers carry a bumped epoch.
const BUMPING_VERSION: i16 = 2;

/// The statuses in the order of their numbers.
const STATUSES: [Status; 6] = [
    Status::Empty,
    Status::Ongoing,
    Status::Prepare(Outcome::Commit),
    Status::Prepare(Outcome::Abort),
    Status::Complete(Outcome::Commit),
    Status::Complete(Outcome::Abort),
];

pub(super) fn key(id: &str) -> Result<Bytes, FormatError> {
    let mut out = Writer::default();
    out.i16(KEY_VERSION);
    out.string(id)?;
    Ok(out.finish())
}

pub(super) fn value(state: &TransactionState) -> Result<Bytes, FormatError> {
    let mut out = Writer::default();
    out.i16(VALUE_VERSION);
    out.i64(state.producer.id.0);
    out.i16(state.producer.epoch.0);
    out.i32(state.timeout_ms);
    let status = (0..)
        .zip(STATUSES)
        .find(|(_, status)| *status == state.status);
    out.i8(status.map_or(0, |(number, _)| number));

    out.compact_count(state.partitions.0.len())?;
    for (id, topic) in &state.partitions.0 {
        out.compact_string(&topic.name)?;
        out.compact_count(topic.indexes.len())?;
        for index in &topic.indexes {
            out.i32(index.0);
        }
        out.tags(&[(TAG_TOPIC_ID, id.0.as_bytes().to_vec())])?;
    }

    out.i64(state.updated_ms);
    out.i64(state.started_ms);

    let id = |id: ProducerId| id.0.to_be_bytes().to_vec();
    let short = |number: i16| number.to_be_bytes().to_vec();
    let tags = [
        state
            .previous
            .map(|previous| (TAG_PREVIOUS_ID, id(previous.id))),
        state.next_id.map(|next_id| (TAG_NEXT_ID, id(next_id))),
        state
            .is_bumped
            .then(|| (TAG_TRANSACTION_VERSION, short(BUMPING_VERSION))),
        state
            .previous
            .map(|previous| (TAG_PREVIOUS_EPOCH, short(previous.epoch.0))),
        encode_ended(&state.ended)?.map(|bytes| (TAG_ENDED, bytes)),
        encode_bases(&state.bases)?.map(|bytes| (TAG_BASES, bytes)),
        state
            .has_unknown_ends
            .then(|| (TAG_UNKNOWN_ENDS, Vec::new())),
    ];
    out.tags(&tags.into_iter().flatten().collect::<Vec<_>>())?;
    Ok(out.finish())
}

/// Encodes the ended transactions. Returns `None` if there are none.
fn encode_ended(ended: &Ended) -> Result<Option<Vec<u8>>, FormatError> {
    if ended.0.is_empty() {
        return Ok(None);
    }
    let mut out = Writer::default();
    out.compact_count(ended.0.len())?;
    for (id, (span, outcome)) in ended.0.iter() {
        write_partition(&mut out, *id);
        out.i64(span.first.0);
        out.i64(span.last.0);
        out.i8((*outcome == Outcome::Commit).into());
    }
    Ok(Some(out.finish().to_vec()))
}

fn decode_ended(reader: &mut Reader<'_>) -> Result<Ended, FormatError> {
    let mut ended = BTreeMap::new();
    for _ in 0..reader.compact_count()? {
        let id = read_partition(reader)?;
        let first = Offset(reader.i64()?);
        let last = Offset(reader.i64()?);
        let outcome = match reader.i8()? {
            1 => Outcome::Commit,
            _ => Outcome::Abort,
        };
        ended.insert(id, (Span { first, last }, outcome));
    }
    Ok(Ended(Arc::new(ended)))
}

/// Encodes the base offsets. Returns `None` if there are none.
fn encode_bases(bases: &BTreeMap<PartitionId, Offset>) -> Result<Option<Vec<u8>>, FormatError> {
    if bases.is_empty() {
        return Ok(None);
    }
    let mut out = Writer::default();
    out.compact_count(bases.len())?;
    for (id, base) in bases {
        write_partition(&mut out, *id);
        out.i64(base.0);
    }
    Ok(Some(out.finish().to_vec()))
}

fn decode_bases(reader: &mut Reader<'_>) -> Result<BTreeMap<PartitionId, Offset>, FormatError> {
    let mut bases = BTreeMap::new();
    for _ in 0..reader.compact_count()? {
        bases.insert(read_partition(reader)?, Offset(reader.i64()?));
    }
    Ok(bases)
}

fn write_partition(out: &mut Writer, id: PartitionId) {
    out.array(*id.topic.0.as_bytes());
    out.i32(id.index.0);
}

fn read_partition(reader: &mut Reader<'_>) -> Result<PartitionId, FormatError> {
    Ok(PartitionId {
        topic: TopicId(Uuid::from_bytes(reader.array()?)),
        index: PartitionIndex(reader.i32()?),
    })
}

/// Decodes a record into the transactional id and the state. The state is `None` for a tombstone.
pub(super) fn decode(
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<(String, Option<TransactionState>), FormatError> {
    let mut reader = Reader::new(key);
    check_version(&mut reader, "transaction key", KEY_VERSION)?;
    let id = reader.string()?;
    reader.finish()?;
    Ok((id, value.map(decode_state).transpose()?))
}

fn check_version(
    reader: &mut Reader<'_>,
    what: &'static str,
    known: i16,
) -> Result<(), FormatError> {
    match reader.i16()? {
        version if version == known => Ok(()),
        version => Err(FormatError::Version { what, version }),
    }
}

fn decode_state(value: &[u8]) -> Result<TransactionState, FormatError> {
    let mut reader = Reader::new(value);
    check_version(&mut reader, "transaction value", VALUE_VERSION)?;
    let mut state = TransactionState {
        producer: Producer {
            id: ProducerId(reader.i64()?),
            epoch: ProducerEpoch(reader.i16()?),
        },
        timeout_ms: reader.i32()?,
        status: decode_status(reader.i8()?)?,
        partitions: decode_partitions(&mut reader)?,
        updated_ms: reader.i64()?,
        started_ms: reader.i64()?,
        bases: BTreeMap::new(),
        previous: None,
        next_id: None,
        is_bumped: false,
        ended: Ended::default(),
        has_unknown_ends: false,
    };

    let mut previous_id = None;
    let mut previous_epoch = None;
    reader.tags(|tag, field| {
        match tag {
            TAG_PREVIOUS_ID => previous_id = Some(ProducerId(field.i64()?)),
            TAG_NEXT_ID => state.next_id = Some(ProducerId(field.i64()?)),
            TAG_TRANSACTION_VERSION => state.is_bumped = field.i16()? >= BUMPING_VERSION,
            TAG_PREVIOUS_EPOCH => previous_epoch = Some(ProducerEpoch(field.i16()?)),
            TAG_ENDED => state.ended = decode_ended(field)?,
            TAG_BASES => state.bases = decode_bases(field)?,
            TAG_UNKNOWN_ENDS => state.has_unknown_ends = true,
            _ => {}
        }
        Ok(())
    })?;
    reader.finish()?;

    let previous = previous_id.zip(previous_epoch);
    state.previous = previous.map(|(id, epoch)| Producer { id, epoch });
    Ok(state)
}

fn decode_status(number: i8) -> Result<Status, FormatError> {
    let known = usize::try_from(number).ok().and_then(|at| STATUSES.get(at));
    known.copied().ok_or(FormatError::Version {
        what: "transaction status",
        version: number.into(),
    })
}

fn decode_partitions(reader: &mut Reader<'_>) -> Result<Partitions, FormatError> {
    let mut partitions = Partitions::default();
    for _ in 0..reader.compact_count()? {
        let name = reader.compact_string()?.into();
        let mut indexes = BTreeSet::new();
        for _ in 0..reader.compact_count()? {
            indexes.insert(PartitionIndex(reader.i32()?));
        }
        let mut id = None;
        reader.tags(|tag, field| {
            if tag == TAG_TOPIC_ID {
                id = Some(TopicId(Uuid::from_bytes(field.array()?)));
            }
            Ok(())
        })?;
        let id = id.ok_or(FormatError::Truncated)?;
        partitions.0.insert(id, TopicPartitions { name, indexes });
    }
    Ok(partitions)
}
