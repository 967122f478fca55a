//! The states in one partition of `__share_group_state`, and the effect of each request. This
//! module does no I/O.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_core::{ErrorCode, share::Snapshot};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

use super::{
    rpc::{Answer, Request},
    store::{Entry, Key},
};

/// The most states in one partition of the topic, so that arbitrary group ids cannot fill the
/// memory.
const STATES_MAX: usize = 100_000;
/// The most marks that are kept. A change whose mark is dropped starts again.
const MARKS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct ShareStateTable {
    /// The states in the log.
    stored: BTreeMap<Key, Entry>,
    /// The changes of this round's requests. `None` deletes a state.
    pub(super) staged: BTreeMap<Key, Option<Entry>>,
    /// True if no other node can have become the coordinator. Otherwise even a write that changes
    /// nothing is appended, because only a successful append proves that the writer is still the
    /// owner.
    pub(super) is_only_replica: bool,
    /// The mark of each group; see [`Request::Mark`]. Marks are not stored.
    marks: BTreeMap<Arc<str>, u64>,
}

/// Builds an answer item that only names a partition, with a placeholder state.
fn named(id: PartitionId) -> (PartitionId, Snapshot) {
    (id, Snapshot::at(Offset::ZERO))
}

// === impl ShareStateTable ===

impl ShareStateTable {
    /// Applies a record of the log.
    pub(super) fn commit(&mut self, key: Key, entry: Option<Entry>) {
        match entry {
            Some(entry) => self.stored.insert(key, entry),
            None => self.stored.remove(&key),
        };
    }

    /// Stages the changes of a request. The answer is valid once all staged changes are committed.
    /// `partitions_of` gives the current partition count of a topic.
    pub(super) fn stage(
        &mut self,
        group: &Arc<str>,
        request: Request,
        partitions_of: impl Fn(TopicId) -> u32,
    ) -> Answer {
        self.check_mark(group, &request)?;

        let mut states = Vec::new();
        match request {
            Request::Open {
                partition,
                owner,
                start,
                ..
            } => {
                let key = (group.clone(), partition);
                let known = self.get(&key).cloned();
                self.check_room(usize::from(known.is_none()))?;

                let new = || {
                    let first = self.first_partitions(group, partition.topic);
                    let is_added =
                        first.is_some_and(|count| partition.index.0.unsigned_abs() >= count);
                    let start = start.map(|start| if is_added { Offset::ZERO } else { start })?;
                    let count = first.unwrap_or_else(|| partitions_of(partition.topic));
                    Some(Entry::unowned(start, count))
                };
                if let Some(mut entry) = known.or_else(new) {
                    states.push((partition, entry.snapshot.clone()));
                    // A repeated opening may arrive after the owner's writes.
                    if entry.owner != owner {
                        (entry.owner, entry.version) = (owner, 0);
                    }
                    self.staged.insert(key, Some(entry));
                }
            }
            Request::Write(entries) => {
                for (id, entry) in entries {
                    if !self.write((group.clone(), id), entry) {
                        states.push(named(id));
                    }
                }
            }
            Request::Read => {
                let snapshots = self
                    .of_group(group)
                    .into_iter()
                    .map(|(id, entry)| (id, entry.snapshot.clone()));
                states.extend(snapshots);
            }
            Request::Mark(mark) => {
                if self.marks.len() >= MARKS_MAX {
                    self.marks.clear();
                }
                self.marks.insert(group.clone(), mark);
            }
            Request::Alter(_, starts) => {
                let new = starts
                    .iter()
                    .filter(|(id, _)| self.get(&(group.clone(), *id)).is_none());
                self.check_room(new.count())?;

                for (id, start) in starts {
                    let first = self.first_partitions(group, id.topic);
                    let count = first.unwrap_or_else(|| partitions_of(id.topic));
                    let entry = Entry::unowned(start, count);
                    self.staged.insert((group.clone(), id), Some(entry));
                }
            }
            Request::Delete(_, mut topics) => {
                topics.iter_mut().for_each(|topics| topics.sort_unstable());
                let is_named = |id: &PartitionId| {
                    topics
                        .as_ref()
                        .is_none_or(|topics| topics.binary_search(&id.topic).is_ok())
                };
                states.extend(self.of_group(group).into_keys().filter(is_named).map(named));
                let keys = states.iter().map(|(id, _)| ((group.clone(), *id), None));
                self.staged.extend(keys);

                // Only an append proves that no successor has a state that this table lacks.
                if states.is_empty() && !self.is_only_replica {
                    let topic = TopicId(Uuid::nil());
                    let index = PartitionIndex(0);
                    self.staged
                        .insert((group.clone(), PartitionId { topic, index }), None);
                }
            }
        }

        Ok(states)
    }

    /// Stages the deletion of the states whose partition is gone.
    pub(super) fn sweep(&mut self, exists: impl Fn(PartitionId) -> bool) {
        let gone = self.stored.keys().filter(|(_, id)| !exists(*id));
        self.staged.extend(gone.map(|key| (key.clone(), None)));
    }

    /// Rejects a change that a leader has overtaken. A leader writes before each delivery, so this
    /// check also covers a partition that was open before the mark.
    fn check_mark(&mut self, group: &str, request: &Request) -> Result<(), ErrorCode> {
        match request {
            Request::Alter(mark, _) | Request::Delete(mark, _)
                if self.marks.get(group) != Some(mark) =>
            {
                return Err(ErrorCode::NonEmptyGroup);
            }
            Request::Open { .. } | Request::Write(_) => {
                self.marks.remove(group);
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies one entry of a write. Returns false, and changes nothing, if the writer is not the
    /// owner.
    fn write(&mut self, key: Key, entry: Entry) -> bool {
        let Some(known) = self.get(&key).filter(|known| known.owner == entry.owner) else {
            return false;
        };
        let newest = if entry.version < known.version {
            known.clone()
        } else {
            Entry {
                partitions: known.partitions,
                ..entry
            }
        };
        let is_stored = known.snapshot == newest.snapshot && !self.staged.contains_key(&key);
        if is_stored && self.is_only_replica {
            self.commit(key, Some(newest))
        } else {
            drop(self.staged.insert(key, Some(newest)))
        }
        true
    }

    fn get(&self, key: &Key) -> Option<&Entry> {
        let staged = self.staged.get(key);
        staged.map_or_else(|| self.stored.get(key), Option::as_ref)
    }

    /// Returns [`Entry::partitions`], which is the same in all states of a group in a topic.
    fn first_partitions(&self, group: &Arc<str>, topic: TopicId) -> Option<u32> {
        let (_, entry) = self.between(group, topic.0, topic.0).next()?;
        Some(entry.partitions)
    }

    fn of_group(&self, group: &Arc<str>) -> BTreeMap<PartitionId, &Entry> {
        self.between(group, Uuid::nil(), Uuid::max()).collect()
    }

    /// Iterates over the group's states in a range of topics. A staged state may occur twice.
    fn between(
        &self,
        group: &Arc<str>,
        first: Uuid,
        last: Uuid,
    ) -> impl Iterator<Item = (PartitionId, &Entry)> + use<'_> {
        let key = |topic, index| {
            let topic = TopicId(topic);
            let index = PartitionIndex(index);
            (group.clone(), PartitionId { topic, index })
        };
        let all = key(first, 0)..=key(last, i32::MAX);
        let stored = self.stored.range(all.clone()).map(|(key, _)| key);
        let keys = stored.chain(self.staged.range(all).map(|(key, _)| key));
        keys.filter_map(|key| Some((key.1, self.get(key)?)))
    }

    fn check_room(&self, new: usize) -> Result<(), ErrorCode> {
        if new > 0 && self.stored.len() + self.staged.len() + new > STATES_MAX {
            Err(ErrorCode::PolicyViolation)
        } else {
            Ok(())
        }
    }
}
