//! The records of a consumer group in `__consumer_offsets`, in Kafka's format.
//!
//! ```text
//! key: i16 type | group [| name]    value: i16 0, then flexible fields
//!  3  group                         epoch | tag 0: hash of the subscribed topics
//!  5  group, member                 instance? | rack? | client id | host | topics | regex? |
//!                                   rebalance timeout | assignor? | tag 0: classic member?
//!  6  group                         assignment epoch
//!  7  group, member                 target partitions
//!  8  group, member                 epoch | previous epoch | state | assigned | pending revocation
//! 16  group, regex                  matching topics | i64 version | i64 time (both unused)
//!
//! A share group has these types instead:
//! 10  group, member                 rack? | client id | host | topics
//! 11  group                         epoch | hash of the subscribed topics
//! 12, 13                            as 6 and 7
//! 14  group, member                 epoch | previous epoch | state | assigned
//!
//! partitions: count x (topic id | indexes | in type 8, tag 0: assignment epochs)
//! ```
//!
//! The records of one change are one batch, so the log holds only states that the group has had.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::coordinator::{
    KeyValue,
    wire::{FormatError, Reader, Writer},
};
use mainstem_config::Assignor;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

use super::state::{
    Classic, ConsumerGroupState, Member, MemberAssignment, OwnedPartitions, Profile, Progress,
    sorted,
};

const GROUP: i16 = 3;
const PROFILE: i16 = 5;
const ASSIGNMENT_EPOCH: i16 = 6;
const TARGET: i16 = 7;
const CURRENT: i16 = 8;
const REGEX: i16 = 16;

/// Pairs each record type of a consumer group with the corresponding record type of a share group.
const SHARE_KINDS: [(i16, i16); 5] = [
    (PROFILE, 10),
    (GROUP, 11),
    (ASSIGNMENT_EPOCH, 12),
    (TARGET, 13),
    (CURRENT, 14),
];

const VALUE_VERSION: i16 = 0;

/// The tagged fields that end a struct.
type Tags = Vec<(u32, Vec<u8>)>;

/// One decoded record.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Record {
    /// The record type. A share group's record has the corresponding type of a consumer group here.
    kind: i16,
    is_share: bool,
    /// The member id or regular expression.
    name: Arc<str>,
    /// `None` for a tombstone.
    value: Option<Value>,
}

#[derive(Clone, Debug, PartialEq)]
enum Value {
    Group { epoch: i32, topics_hash: i64 },
    AssignmentEpoch(i32),
    Profile(Arc<Profile>),
    Target(Arc<Vec<PartitionId>>),
    Current(Arc<MemberAssignment>),
    Regex(Arc<Vec<String>>),
}

/// Whether a key of this type is decoded by [`decode`].
pub(crate) fn is_kind(kind: i16) -> bool {
    kind == REGEX
        || SHARE_KINDS
            .iter()
            .any(|pair| pair.0 == kind || pair.1 == kind)
}

/// Whether `key` is the key of a share group's own record. The group exists as long as that key has
/// a value.
pub fn is_share_group_key(key: &[u8]) -> bool {
    Reader::new(key)
        .i16()
        .is_ok_and(|kind| SHARE_KINDS.contains(&(GROUP, kind)))
}

/// Returns the records that turn `before` into `after`. `None` means that the group does not exist.
pub(crate) fn changes(
    group: &str,
    before: Option<&ConsumerGroupState>,
    after: Option<&ConsumerGroupState>,
) -> Result<Vec<KeyValue>, FormatError> {
    let is_share = after.or(before).is_some_and(|state| state.is_share);
    let mut before = values(before);
    let after = values(after);
    let mut records = Vec::new();
    for ((kind, name), value) in after {
        if before.remove(&(kind, name)).as_ref() != Some(&value) {
            records.push(KeyValue {
                key: encode_key(group, kind, name, is_share)?,
                value: Some(encode_value(&value, is_share)?),
            });
        }
    }
    // As in Kafka, the group's own tombstone comes after the tombstones of the other records.
    for (kind, name) in before.into_keys().rev() {
        let key = encode_key(group, kind, name, is_share)?;
        records.push(KeyValue { key, value: None });
    }
    Ok(records)
}

/// Every record of a state, by type and name.
fn values(state: Option<&ConsumerGroupState>) -> BTreeMap<(i16, &str), Value> {
    let Some(state) = state else {
        return BTreeMap::new();
    };
    let epoch = state.epoch;
    let topics_hash = state.topics_hash;
    let assignment_epoch = Value::AssignmentEpoch(state.assignment_epoch);
    let group = [
        ((GROUP, ""), Value::Group { epoch, topics_hash }),
        ((ASSIGNMENT_EPOCH, ""), assignment_epoch),
    ];
    let members = state.members.iter().flat_map(|(id, member)| {
        [
            ((PROFILE, &**id), Value::Profile(member.profile.clone())),
            ((TARGET, &**id), Value::Target(member.target.clone())),
            ((CURRENT, &**id), Value::Current(member.current.clone())),
        ]
    });
    let regexes = state
        .regexes
        .iter()
        .map(|(regex, topics)| ((REGEX, &**regex), Value::Regex(topics.clone())));
    group.into_iter().chain(members).chain(regexes).collect()
}

fn encode_key(group: &str, kind: i16, name: &str, is_share: bool) -> Result<Bytes, FormatError> {
    let mut writer = Writer::default();
    let share = SHARE_KINDS.iter().find(|pair| is_share && pair.0 == kind);
    writer.i16(share.map_or(kind, |pair| pair.1));
    writer.string(group)?;
    if !matches!(kind, GROUP | ASSIGNMENT_EPOCH) {
        writer.string(name)?;
    }
    Ok(writer.finish())
}

fn encode_value(value: &Value, is_share: bool) -> Result<Bytes, FormatError> {
    let mut writer = Writer::default();
    let mut tags = Tags::new();
    writer.i16(VALUE_VERSION);

    match value {
        Value::Group { epoch, topics_hash } => {
            writer.i32(*epoch);
            if is_share {
                writer.i64(*topics_hash)
            } else {
                tags.push((0, topics_hash.to_be_bytes().to_vec()))
            }
        }
        Value::AssignmentEpoch(epoch) => writer.i32(*epoch),
        Value::Profile(profile) if is_share => write_member(&mut writer, profile)?,
        Value::Profile(profile) => tags = write_profile(&mut writer, profile)?,
        Value::Target(target) => {
            let target: OwnedPartitions = target.iter().map(|id| (*id, 0)).collect();
            write_partitions(&mut writer, &target, false)?;
        }
        Value::Current(current) => {
            writer.i32(current.epoch);
            writer.i32(current.previous_epoch);
            writer.i8(current.progress as i8);
            write_partitions(&mut writer, &current.assigned, !is_share)?;
            if !is_share {
                write_partitions(&mut writer, &current.revoking, true)?;
            }
        }
        Value::Regex(topics) => {
            write_names(&mut writer, topics)?;
            writer.i64(0);
            writer.i64(0);
        }
    }

    writer.tags(&tags)?;
    Ok(writer.finish())
}

/// Writes the member fields that consumer groups and share groups have in common.
fn write_member(writer: &mut Writer, profile: &Profile) -> Result<(), FormatError> {
    writer.compact_nullable_string(profile.rack_id.as_deref())?;
    writer.compact_string(&profile.client_id)?;
    writer.compact_string(&profile.client_host)?;
    write_names(writer, &profile.topics)
}

fn write_profile(writer: &mut Writer, profile: &Profile) -> Result<Tags, FormatError> {
    writer.compact_nullable_string(profile.instance_id.as_deref())?;
    write_member(writer, profile)?;
    writer.compact_string(&profile.regex)?;
    writer.i32(profile.rebalance_timeout_ms);
    writer.compact_nullable_string(profile.assignor.map(Assignor::name))?;
    let Some(classic) = &profile.classic else {
        return Ok(Tags::new());
    };
    let mut tag = Writer::default();
    // The struct is not null.
    tag.i8(1);
    tag.i32(classic.session_timeout_ms);
    tag.compact_count(classic.protocols.len())?;
    for (name, metadata) in &classic.protocols {
        tag.compact_string(name)?;
        tag.compact_bytes(metadata)?;
        tag.tags(&[])?;
    }
    tag.tags(&[])?;
    Ok(vec![(0, tag.finish().to_vec())])
}

fn write_names(writer: &mut Writer, names: &[String]) -> Result<(), FormatError> {
    writer.compact_count(names.len())?;
    names
        .iter()
        .try_for_each(|name| writer.compact_string(name))
}

fn write_partitions(
    writer: &mut Writer,
    held: &OwnedPartitions,
    with_epochs: bool,
) -> Result<(), FormatError> {
    let topics = || held.chunk_by(|one, other| one.0.topic == other.0.topic);
    writer.compact_count(topics().count())?;
    for partitions in topics() {
        let mut epochs = Writer::default();
        writer.array(partitions[0].0.topic.0.into_bytes());
        writer.compact_count(partitions.len())?;
        epochs.compact_count(partitions.len())?;
        for (id, epoch) in partitions {
            writer.i32(id.index.0);
            epochs.i32(*epoch);
        }
        let tag = with_epochs.then(|| (0, epochs.finish().to_vec()));
        writer.tags(tag.as_slice())?;
    }
    Ok(())
}

/// Decodes a record whose `key` has been read up to the end of the group id.
pub(crate) fn decode(
    kind: i16,
    key: &mut Reader<'_>,
    value: Option<&[u8]>,
) -> Result<Record, FormatError> {
    let share = SHARE_KINDS.iter().find(|pair| pair.1 == kind);
    let (kind, is_share) = share.map_or((kind, false), |pair| (pair.0, true));
    let name = match kind {
        GROUP | ASSIGNMENT_EPOCH => Arc::default(),
        _ => key.string()?.into(),
    };
    let value = value
        .map(|value| decode_value(kind, is_share, value))
        .transpose()?;
    Ok(Record {
        kind,
        is_share,
        name,
        value,
    })
}

fn decode_value(kind: i16, is_share: bool, value: &[u8]) -> Result<Value, FormatError> {
    let mut reader = Reader::new(value);
    let version = reader.i16()?;
    if version != VALUE_VERSION {
        let what = "consumer group";
        return Err(FormatError::Version { what, version });
    }

    let mut value = match kind {
        GROUP => Value::Group {
            epoch: reader.i32()?,
            topics_hash: if is_share { reader.i64()? } else { 0 },
        },
        ASSIGNMENT_EPOCH => Value::AssignmentEpoch(reader.i32()?),
        PROFILE if is_share => Value::Profile(Arc::new(read_member(&mut reader)?)),
        PROFILE => Value::Profile(Arc::new(read_profile(&mut reader)?)),
        TARGET => {
            let target = read_partitions(&mut reader, 0)?
                .into_iter()
                .map(|(id, _)| id)
                .collect();
            Value::Target(Arc::new(sorted(target)))
        }
        CURRENT => Value::Current(Arc::new(read_current(&mut reader, is_share)?)),
        _ => {
            let topics = read_names(&mut reader)?;
            reader.array::<16>()?;
            Value::Regex(topics)
        }
    };

    reader.tags(|tag, field| {
        match (tag, &mut value) {
            _ if is_share => {}
            (0, Value::Group { topics_hash, .. }) => *topics_hash = field.i64()?,
            (0, Value::Profile(profile)) => Arc::make_mut(profile).classic = read_classic(field)?,
            _ => {}
        }
        Ok(())
    })?;
    reader.finish()?;
    Ok(value)
}

fn read_member(reader: &mut Reader<'_>) -> Result<Profile, FormatError> {
    Ok(Profile {
        rack_id: reader.compact_nullable_string()?.map(str::to_owned),
        client_id: reader.compact_string()?.to_owned(),
        client_host: reader.compact_string()?.to_owned(),
        topics: read_names(reader)?,
        ..Profile::default()
    })
}

fn read_profile(reader: &mut Reader<'_>) -> Result<Profile, FormatError> {
    let instance_id = reader.compact_nullable_string()?.map(str::to_owned);
    let member = read_member(reader)?;
    Ok(Profile {
        instance_id,
        regex: reader.compact_string()?.into(),
        rebalance_timeout_ms: reader.i32()?,
        assignor: Assignor::from_name(reader.compact_string()?),
        ..member
    })
}

fn read_classic(reader: &mut Reader<'_>) -> Result<Option<Classic>, FormatError> {
    if reader.i8()? <= 0 {
        return Ok(None);
    }
    let session_timeout_ms = reader.i32()?;
    let protocols = list(reader, |reader| {
        let name = reader.compact_string()?.to_owned();
        let metadata = Bytes::copy_from_slice(reader.compact_bytes()?);
        reader.tags(|_, _| Ok(()))?;
        Ok((name, metadata))
    })?;
    Ok(Some(Classic {
        session_timeout_ms,
        protocols,
    }))
}

fn read_current(reader: &mut Reader<'_>, is_share: bool) -> Result<MemberAssignment, FormatError> {
    let epoch = reader.i32()?;
    Ok(MemberAssignment {
        epoch,
        previous_epoch: reader.i32()?,
        progress: match reader.i8()? {
            0 => Progress::Stable,
            2 => Progress::Unreleased,
            // Any other state is reconciled again once the member has finished revoking.
            _ => Progress::Unrevoked,
        },
        assigned: read_partitions(reader, epoch)?,
        revoking: if is_share {
            Vec::new()
        } else {
            read_partitions(reader, epoch)?
        },
    })
}

fn read_names(reader: &mut Reader<'_>) -> Result<Arc<Vec<String>>, FormatError> {
    let names = list(reader, |reader| Ok(reader.compact_string()?.to_owned()))?;
    Ok(Arc::new(sorted(names)))
}

/// Reads a list of partitions. A partition that is stored without an epoch gets `epoch`.
fn read_partitions(reader: &mut Reader<'_>, epoch: i32) -> Result<OwnedPartitions, FormatError> {
    let mut held = OwnedPartitions::new();
    for _ in 0..reader.compact_count()? {
        let topic = TopicId(Uuid::from_bytes(reader.array()?));
        let indexes = list(reader, |reader| reader.i32().map(PartitionIndex))?;
        let mut epochs = Vec::new();
        reader.tags(|tag, field| {
            if tag == 0 {
                epochs = list(field, |field| field.i32())?;
            }
            Ok(())
        })?;
        let partitions = indexes
            .into_iter()
            .map(|index| PartitionId { topic, index });
        held.extend(partitions.zip(epochs.into_iter().chain(std::iter::repeat(epoch))));
    }
    Ok(sorted(held))
}

/// Reads a compact array. The count may be corrupt, so no memory is reserved for it.
fn list<T>(
    reader: &mut Reader<'_>,
    item: impl Fn(&mut Reader<'_>) -> Result<T, FormatError>,
) -> Result<Vec<T>, FormatError> {
    let mut items = Vec::new();
    for _ in 0..reader.compact_count()? {
        items.push(item(reader)?);
    }
    Ok(items)
}

// === impl ConsumerGroupState ===

impl ConsumerGroupState {
    /// Applies the next record of the log. After compaction, a member's records come in any order.
    pub(crate) fn replay(&mut self, record: Record) {
        let Record {
            kind,
            is_share,
            name,
            value,
        } = record;
        match (value, kind) {
            (Some(Value::Group { epoch, topics_hash }), _) => {
                (self.epoch, self.topics_hash) = (epoch, topics_hash);
                self.is_share = is_share;
            }
            (Some(Value::AssignmentEpoch(epoch)), _) => self.assignment_epoch = epoch,
            (Some(Value::Profile(profile)), _) => self.replayed(name).profile = profile,
            (Some(Value::Target(target)), _) => self.replayed(name).target = target,
            (Some(Value::Current(current)), _) => self.replayed(name).current = current,
            (Some(Value::Regex(topics)), _) => drop(self.regexes.insert(name, topics)),
            (None, GROUP) => *self = Self::default(),
            (None, PROFILE) => drop(self.members.remove(&name)),
            (None, REGEX) => drop(self.regexes.remove(&name)),
            // The other tombstones always accompany one of the tombstones above.
            (None, _) => {}
        }
    }

    fn replayed(&mut self, id: Arc<str>) -> &mut Member {
        self.members.entry(id).or_default()
    }

    /// Whether replay has found a group that was not deleted.
    pub(crate) fn exists(&self) -> bool {
        self.epoch > 0
    }
}
