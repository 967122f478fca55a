//! Groups and offsets are replayed from the group log when a term starts, and unloaded when the
//! term ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{BatchKind, Coordinated, ReplayRecord, Runtime, Term},
};
use mainstem_record::{ControlType, ProducerId};

use super::{
    consumer::ConsumerGroupState,
    coordinator::Coordinator,
    machine::Snapshot,
    offsets::{Committed, OffsetTable},
    store::{self, Entry},
};

/// The groups replayed from one partition of the group log.
#[derive(Default)]
pub(crate) struct Replayed {
    pub(crate) groups: BTreeMap<String, StoredGroup>,
    /// The groups in which each open transaction has offsets.
    open: BTreeMap<ProducerId, BTreeSet<Arc<str>>>,
    /// The number of records that could not be decoded.
    unreadable: u64,
}

/// The replayed state of one group.
#[derive(Default)]
pub(crate) struct StoredGroup {
    pub(crate) classic: Option<Snapshot>,
    pub(crate) consumer: ConsumerGroupState,
    /// The timestamp of the last record of `consumer`. A member that leaves raises the group's
    /// epoch, so an empty group has been empty since then.
    pub(crate) consumer_changed_ms: Option<i64>,
    pub(crate) offsets: OffsetTable,
}

// === impl Coordinator ===

impl Coordinated for Coordinator {
    type Replayed = Replayed;

    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn replay(replayed: &mut Replayed, record: &ReplayRecord<'_>) {
        let producer = match record.batch {
            BatchKind::Plain => None,
            BatchKind::Transactional(producer) => Some(producer),
            BatchKind::Marker(_, ControlType::Other(_)) => return,
            BatchKind::Marker(producer, control) => {
                return replayed.end_transaction(producer, control == ControlType::Commit);
            }
        };
        replayed.take(record, producer);
    }

    fn load(self: &Arc<Self>, term: &Arc<Term>, replayed: Replayed) {
        let partition = self.runtime.partition_name(term);
        if replayed.unreadable > 0 {
            // The records passed their checksums, so a newer version wrote them. The unknown
            // records stay in the log.
            tracing::error!(
                records = replayed.unreadable,
                topic = super::OFFSETS_TOPIC,
                %partition,
                "skipped records with an unknown format"
            );
        }
        self.open.load(term, replayed.open);
        let count = replayed.groups.len();
        for (name, kept) in replayed.groups {
            self.restore(term, &name, kept);
        }
        if count > 0 && !term.is_over() {
            tracing::info!(%partition, groups = count, "consumer groups loaded");
        }
    }

    fn unload(self: &Arc<Self>, term: &Arc<Term>) {
        self.open.unload(term);
        let mut count = 0usize;
        for group in self.all() {
            if Arc::ptr_eq(&group.term, term) {
                self.forget(&group);
                self.act(&group, |data, _| {
                    data.machine.abandon(ErrorCode::NotCoordinator);
                });
                count += 1;
            }
        }
        tracing::info!(
            partition = %self.runtime.partition_name(term),
            groups = count,
            "consumer groups unloaded"
        );
    }
}

// === impl Replayed ===

impl Replayed {
    fn end_transaction(&mut self, producer: ProducerId, commit: bool) {
        for name in self.open.remove(&producer).unwrap_or_default() {
            if let Some(group) = self.groups.get_mut(&*name) {
                group.offsets.end_transaction(producer, commit);
            }
            self.forget_if_empty(&name);
        }
    }

    /// Removes a group of which nothing is left. A standby replays for as long as the node runs,
    /// and would otherwise keep every group that has ever existed.
    fn forget_if_empty(&mut self, name: &str) {
        if self.groups.get(name).is_some_and(StoredGroup::is_empty) {
            self.groups.remove(name);
        }
    }

    /// Applies the next record. A record with a `producer` is pending until that producer's marker.
    fn take(&mut self, record: &ReplayRecord<'_>, producer: Option<ProducerId>) {
        let entry = match store::decode(record.key, record.value) {
            Ok(entry) => entry,
            Err(error) => {
                self.unreadable += 1;
                tracing::debug!(offset = record.offset.0, %error, "failed to decode group record");
                return;
            }
        };
        if record.value.is_some() {
            return self.apply(record, entry, producer);
        }

        let (Entry::Group { group, .. }
        | Entry::Consumer { group, .. }
        | Entry::Offset { group, .. }) = &entry;
        let name = group.clone();
        self.apply(record, entry, producer);
        self.forget_if_empty(&name);
    }

    fn apply(&mut self, source: &ReplayRecord<'_>, entry: Entry, producer: Option<ProducerId>) {
        match entry {
            Entry::Group { group, value } => {
                self.groups.entry(group).or_default().classic = value;
            }
            Entry::Consumer { group, record } => {
                let stored = self.groups.entry(group).or_default();
                stored.consumer.replay(record);
                stored.consumer_changed_ms = Some(source.timestamp.0);
            }
            Entry::Offset {
                group,
                topic,
                partition,
                value,
            } => {
                if let Some(producer) = producer {
                    self.open
                        .entry(producer)
                        .or_default()
                        .insert(group.as_str().into());
                }

                let table = &mut self.groups.entry(group).or_default().offsets;
                match value {
                    None => table.remove(&topic, partition),
                    Some(stored) => {
                        let committed = Committed {
                            stored,
                            topic: None,
                            at: source.offset,
                        };
                        match producer {
                            Some(by) => table.add_pending(by, &topic, partition, committed),
                            None => table.commit(&topic, partition, committed),
                        }
                    }
                }
            }
        }
    }
}

// === impl StoredGroup ===

impl StoredGroup {
    fn is_empty(&self) -> bool {
        self.classic.is_none()
            && self.offsets.is_empty()
            && self.consumer == ConsumerGroupState::default()
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{LeaderEpoch, Offset, PartitionIndex, TimestampMs};

    use super::*;
    use crate::groups::store::StoredOffset;

    fn record<'a>(key: &'a [u8], value: Option<&'a [u8]>) -> ReplayRecord<'a> {
        ReplayRecord {
            offset: Offset::ZERO,
            timestamp: TimestampMs(0),
            key,
            value,
            batch: BatchKind::Plain,
        }
    }

    fn write_offset(replayed: &mut Replayed, topic: &str, exists: bool, by: Option<ProducerId>) {
        let stored = StoredOffset {
            offset: Offset(7),
            leader_epoch: LeaderEpoch(0),
            metadata: String::new(),
            commit_ms: 0,
        };
        let key = store::offset_key("group", topic, PartitionIndex(0)).expect("key");
        let value = exists.then(|| store::offset_value(&stored).expect("value"));
        replayed.take(&record(&key, value.as_deref()), by);
    }

    #[test]
    fn a_group_is_forgotten_with_its_last_record() {
        let mut replayed = Replayed::default();
        write_offset(&mut replayed, "first", true, None);
        write_offset(&mut replayed, "second", true, None);

        write_offset(&mut replayed, "first", false, None);
        assert_eq!(replayed.groups.len(), 1);
        write_offset(&mut replayed, "second", false, None);
        assert_eq!(replayed.groups.len(), 0);

        let key = store::group_key("group").expect("key");
        replayed.take(&record(&key, None), None);
        assert_eq!(replayed.groups.len(), 0, "a tombstone alone");
    }

    #[test]
    fn a_group_with_only_pending_offsets_stays_unless_their_transaction_aborts() {
        for (commits, groups) in [(true, 1), (false, 0)] {
            let mut replayed = Replayed::default();
            write_offset(&mut replayed, "first", true, Some(ProducerId(1)));
            write_offset(&mut replayed, "second", false, None);
            assert_eq!(replayed.groups.len(), 1);

            replayed.end_transaction(ProducerId(1), commits);
            assert_eq!(replayed.groups.len(), groups);
        }
    }
}
