//! The records of `__share_group_state`. Each holds the whole state of one group in one partition.
//!
//! ```text
//! key       0, group id, partition
//! value     0, owner, version, snapshot, partitions
//! snapshot  start offset, runs (distance from the run before, length, deliveries), distance to `next`
//! ```

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::{
    codec::{Reader, Writer},
    coordinator::KeyValue,
    share::{Pending, Snapshot},
};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

/// The version of keys and values.
const VERSION: u8 = 0;

/// The owner of a state that no leader has opened.
const NO_OWNER: u64 = 0;

/// A group and a partition.
pub(super) type Key = (Arc<str>, PartitionId);

/// The stored state of a share partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::shares) struct Entry {
    /// The random id of the last opening. Only that owner's writes are accepted.
    pub(in crate::shares) owner: u64,
    /// Orders the owner's writes, since a write that has timed out may arrive after the next write.
    pub(in crate::shares) version: u64,
    pub(in crate::shares) snapshot: Snapshot,
    /// The topic's partition count when the group began to read the topic. Set by the coordinator.
    pub(in crate::shares) partitions: u32,
}

pub(super) fn encode((group, partition): &Key, entry: Option<&Entry>) -> KeyValue {
    let mut key = Writer::new(VERSION);
    key.text(group).partition(*partition);
    let value = entry.map(|entry| {
        let mut value = Writer::new(VERSION);
        write_entry(&mut value, entry);
        value.finish()
    });
    let key = key.finish();
    KeyValue { key, value }
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> Option<(Key, Option<Entry>)> {
    let mut key = Reader::versioned(key, VERSION)?;
    let key = (Arc::from(key.text()?), key.partition()?);
    let entry = match value {
        Some(value) => Some(read_entry(&mut Reader::versioned(value, VERSION)?)?),
        None => None,
    };
    Some((key, entry))
}

/// Returns the partition of a record of `__share_group_state`, and the offset from which the group
/// has yet to get every record.
pub fn share_position(key: &[u8], value: &[u8]) -> Option<(PartitionId, Offset)> {
    let ((_, partition), entry) = decode(key, Some(value))?;
    Some((partition, entry?.snapshot.next))
}

/// Makes each share group that has a state in `topic` start at the first record of each of the
/// topic's `partitions`. The `records` are keys and values of `__share_group_state`, from a backup.
/// A restore needs this for a topic whose records move to other partitions.
pub fn restart_share_states(
    mut records: Vec<(Vec<u8>, Vec<u8>)>,
    topic: TopicId,
    partitions: i32,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut groups = BTreeSet::new();
    records.retain(|(key, _)| match decode(key, None) {
        Some(((group, id), _)) if id.topic == topic => {
            groups.insert(group);
            false
        }
        _ => true,
    });
    let entry = Entry::unowned(Offset::ZERO, partitions.unsigned_abs());
    for group in groups {
        for index in (0..partitions).map(PartitionIndex) {
            let record = encode(&(group.clone(), PartitionId { topic, index }), Some(&entry));
            records.extend(record.value.map(|value| (record.key.into(), value.into())));
        }
    }
    records
}

pub(super) fn write_entry(out: &mut Writer, entry: &Entry) {
    out.u64(entry.owner).varint(entry.version);
    write_snapshot(out, &entry.snapshot);
    out.varint(entry.partitions.into());
}

pub(super) fn read_entry(reader: &mut Reader<'_>) -> Option<Entry> {
    Some(Entry {
        owner: reader.u64()?,
        version: reader.varint()?,
        snapshot: read_snapshot(reader)?,
        partitions: u32::try_from(reader.varint()?).ok()?,
    })
}

pub(super) fn write_snapshot(out: &mut Writer, snapshot: &Snapshot) {
    let mut at = snapshot.start();
    out.offset(at).varint(snapshot.pending.len() as u64);
    let mut distance = |to: Offset| to.0.abs_diff(std::mem::replace(&mut at, to).0);
    for pending in &snapshot.pending {
        out.varint(distance(pending.offsets.start));
        out.varint(distance(pending.offsets.end));
        out.varint(pending.deliveries.unsigned_abs().into());
    }
    out.varint(distance(snapshot.next));
}

pub(super) fn read_snapshot(reader: &mut Reader<'_>) -> Option<Snapshot> {
    let mut at = reader.offset()?;
    let mut advance = |distance: u64| {
        at = Offset(at.0.checked_add_unsigned(distance)?);
        Some(at)
    };
    let pending = reader.list(|reader| {
        let offsets = advance(reader.varint()?)?..advance(reader.varint()?)?;
        let deliveries = i16::try_from(reader.varint()?).ok()?;
        (!offsets.is_empty()).then_some(Pending {
            offsets,
            deliveries,
        })
    })?;
    let next = advance(reader.varint()?)?;
    Some(Snapshot { next, pending })
}

// === impl Entry ===

impl Entry {
    pub(super) fn unowned(start: Offset, partitions: u32) -> Self {
        Self {
            owner: NO_OWNER,
            version: 0,
            snapshot: Snapshot::at(start),
            partitions,
        }
    }
}
