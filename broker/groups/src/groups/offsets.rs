//! The committed offsets of one group, in memory.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionIndex, ProducerId, TopicId};

use super::store::StoredOffset;

/// A committed offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Committed {
    pub(crate) stored: StoredOffset,
    /// The id of the committed topic, because a topic that is re-created under the same name is a
    /// different topic. `None` only between replay and [`OffsetTable::bind`].
    pub(crate) topic: Option<TopicId>,
    /// The offset of the commit's record in the group log. Of two concurrent commits the later
    /// record wins, as in replay.
    pub(crate) at: Offset,
}

/// The moment from which the retention of a group's offsets counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Retention {
    /// No offset expires at present.
    Keep,
    /// Retention counts from the commit, because the group never had a member.
    SinceCommit,
    /// Retention counts from when the last member left, in milliseconds since the Unix epoch, or
    /// from a later commit.
    SinceEmpty(i64),
    /// Retention counts from the commit, for topics outside this set of subscribed topics.
    Unsubscribed(BTreeSet<String>),
}

/// The committed offsets of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetTable {
    topics: BTreeMap<String, BTreeMap<PartitionIndex, Committed>>,
    /// The offsets of each open transaction.
    pending: BTreeMap<ProducerId, Self>,
    /// The partitions of the transactional commits that are being appended.
    writing: BTreeMap<ProducerId, Vec<(String, BTreeSet<PartitionIndex>)>>,
}

// === impl OffsetTable ===

impl OffsetTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.pending.is_empty()
    }

    /// Applies a commit, unless a later record for the partition is already applied.
    pub(crate) fn commit(&mut self, topic: &str, partition: PartitionIndex, committed: Committed) {
        let partitions = match self.topics.get_mut(topic) {
            Some(partitions) => partitions,
            None => self.topics.entry(topic.to_owned()).or_default(),
        };
        match partitions.get(&partition) {
            Some(known) if known.at > committed.at => {}
            _ => {
                partitions.insert(partition, committed);
            }
        }
    }

    /// Keeps a commit until the producer's transaction ends.
    pub(crate) fn add_pending(
        &mut self,
        producer: ProducerId,
        topic: &str,
        partition: PartitionIndex,
        committed: Committed,
    ) {
        let pending = self.pending.entry(producer).or_default();
        pending.commit(topic, partition, committed);
    }

    /// Commits or drops the producer's pending offsets. Each offset keeps the position of its
    /// record, so a later plain commit wins. Returns the number of offsets committed.
    pub(crate) fn end_transaction(&mut self, producer: ProducerId, commit: bool) -> u64 {
        let pending = self.pending.remove(&producer);
        if !commit {
            return 0;
        }

        let mut count = 0;
        for (topic, partitions) in pending.unwrap_or_default().topics {
            for (partition, committed) in partitions {
                self.commit(&topic, partition, committed);
                count += 1;
            }
        }
        count
    }

    /// Marks the partitions at `places` as pending until [`OffsetTable::end_write`].
    pub(crate) fn begin_write(
        &mut self,
        producer: ProducerId,
        places: Vec<(String, BTreeSet<PartitionIndex>)>,
    ) {
        self.writing.insert(producer, places);
    }

    /// Ends the producer's write. Returns whether the producer has pending offsets.
    pub(crate) fn end_write(&mut self, producer: ProducerId) -> bool {
        self.writing.remove(&producer);
        self.pending.contains_key(&producer)
    }

    /// Whether an open transaction may still change the partition's offset.
    pub(crate) fn is_pending(&self, topic: &str, partition: PartitionIndex) -> bool {
        self.pending
            .values()
            .any(|table| table.get(topic, partition).is_some())
            || self
                .writing
                .values()
                .flatten()
                .any(|(name, partitions)| name == topic && partitions.contains(&partition))
    }

    /// Removes a partition's commit. Pending commits go too, because compaction removes all records
    /// before a tombstone.
    pub(crate) fn remove(&mut self, topic: &str, partition: PartitionIndex) {
        self.pending.retain(|_, table| {
            table.remove(topic, partition);
            !table.is_empty()
        });
        if let Some(partitions) = self.topics.get_mut(topic) {
            partitions.remove(&partition);
            if partitions.is_empty() {
                self.topics.remove(topic);
            }
        }
    }

    pub(crate) fn get(&self, topic: &str, partition: PartitionIndex) -> Option<&Committed> {
        self.topics.get(topic)?.get(&partition)
    }

    /// Iterates over the commits by topic.
    pub(crate) fn topics(
        &self,
    ) -> impl Iterator<Item = (&str, &BTreeMap<PartitionIndex, Committed>)> {
        self.topics
            .iter()
            .map(|(topic, partitions)| (topic.as_str(), partitions))
    }

    /// The topic and partition of every commit, pending or not.
    pub(crate) fn places(&self) -> Vec<(String, PartitionIndex)> {
        let mut places = self.filter(|_, _| true);
        places.extend(self.pending.values().flat_map(Self::places));
        places.sort_unstable();
        places.dedup();
        places
    }

    /// Returns the commits whose topic was deleted. `current` maps a topic name to the current id.
    pub(crate) fn orphans(
        &self,
        current: impl Fn(&str) -> Option<TopicId>,
    ) -> Vec<(String, PartitionIndex)> {
        let mut orphans = Vec::new();
        for (topic, partitions) in &self.topics {
            let id = current(topic);
            for (partition, committed) in partitions {
                if id.is_none() || committed.topic.is_some_and(|meant| Some(meant) != id) {
                    orphans.push((topic.clone(), *partition));
                }
            }
        }
        self.without_pending(orphans)
    }

    /// Leaves out partitions with a pending offset, which a tombstone would delete too.
    fn without_pending(
        &self,
        mut places: Vec<(String, PartitionIndex)>,
    ) -> Vec<(String, PartitionIndex)> {
        places.retain(|(topic, partition)| !self.is_pending(topic, *partition));
        places
    }

    /// Binds the replayed commits to the current ids of their topics.
    pub(crate) fn bind(&mut self, current: impl Fn(&str) -> Option<TopicId>) {
        let pending = self.pending.values_mut().map(|table| &mut table.topics);
        for (topic, partitions) in pending.chain([&mut self.topics]).flatten() {
            let id = current(topic);
            for committed in partitions.values_mut() {
                committed.topic = committed.topic.or(id);
            }
        }
    }

    /// Returns the age of the newest commit: 0 during a transaction, and `i64::MAX` without commits.
    pub(crate) fn unchanged_ms(&self, time: &Timeline) -> i64 {
        if !self.pending.is_empty() || !self.writing.is_empty() {
            return 0;
        }

        self.topics
            .values()
            .flat_map(BTreeMap::values)
            .map(|committed| time.age_ms(committed.stored.commit_ms))
            .fold(i64::MAX, i64::min)
    }

    /// Returns the commits whose retention has expired (KIP-211).
    pub(crate) fn expired(
        &self,
        retention: &Retention,
        retention_ms: i64,
        time: &Timeline,
    ) -> Vec<(String, PartitionIndex)> {
        let expired = self.filter(|topic, committed| {
            let commit_age_ms = time.age_ms(committed.stored.commit_ms);
            let age_ms = match retention {
                Retention::Keep => return false,
                Retention::SinceCommit => commit_age_ms,
                Retention::SinceEmpty(empty_ms) => commit_age_ms.min(time.age_ms(*empty_ms)),
                Retention::Unsubscribed(subscribed) if subscribed.contains(topic) => return false,
                Retention::Unsubscribed(_) => commit_age_ms,
            };
            age_ms >= retention_ms
        });
        self.without_pending(expired)
    }

    fn filter(&self, wanted: impl Fn(&str, &Committed) -> bool) -> Vec<(String, PartitionIndex)> {
        let mut places = Vec::new();
        for (topic, partitions) in &self.topics {
            for (partition, committed) in partitions {
                if wanted(topic, committed) {
                    places.push((topic.clone(), *partition));
                }
            }
        }
        places
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::LeaderEpoch;

    use super::*;

    fn committed(offset: i64, commit_ms: i64, at: i64) -> Committed {
        let stored = StoredOffset {
            offset: Offset(offset),
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
            commit_ms,
        };
        Committed {
            stored,
            topic: None,
            at: Offset(at),
        }
    }

    const P: PartitionIndex = PartitionIndex(0);

    #[test]
    fn the_later_record_counts_whatever_comes_first() {
        let mut table = OffsetTable::default();
        table.commit("t", P, committed(9, 0, 5));
        table.commit("t", P, committed(3, 0, 4));
        assert_eq!(table.get("t", P).map(|c| c.stored.offset), Some(Offset(9)));
        table.commit("t", P, committed(1, 0, 6));
        assert_eq!(table.get("t", P).map(|c| c.stored.offset), Some(Offset(1)));
        table.remove("t", P);
        assert!(table.is_empty());
    }

    #[test]
    fn offsets_expire_by_what_the_group_is() {
        let mut table = OffsetTable::default();
        table.commit("old", P, committed(1, 100, 0));
        table.commit("new", P, committed(1, 500, 1));
        let expired = |retention: Retention, now_ms| {
            let places = table.expired(&retention, 1000, &Timeline::at(now_ms));
            places
                .into_iter()
                .map(|(topic, _)| topic)
                .collect::<Vec<_>>()
        };
        assert_eq!(expired(Retention::Keep, i64::MAX), Vec::<String>::new());
        assert_eq!(expired(Retention::SinceCommit, 1100), ["old"]);
        assert_eq!(
            expired(Retention::SinceEmpty(400), 1399),
            Vec::<String>::new()
        );
        assert_eq!(expired(Retention::SinceEmpty(400), 1400), ["old"]);
        assert_eq!(expired(Retention::SinceEmpty(-1), 1500), ["new", "old"]);
        let subscribed = BTreeSet::from(["old".to_owned()]);
        assert_eq!(expired(Retention::Unsubscribed(subscribed), 9999), ["new"]);
    }

    #[test]
    fn a_topic_made_again_does_not_inherit_commits() {
        let id = |n| TopicId(n_uuid(n));
        let mut table = OffsetTable::default();
        table.commit("t", P, committed(1, 0, 0));
        table.bind(|_| Some(id(1)));
        assert_eq!(table.orphans(|_| Some(id(1))), []);
        assert_eq!(table.orphans(|_| Some(id(2))), [("t".to_owned(), P)]);
        assert_eq!(table.orphans(|_| None), [("t".to_owned(), P)]);
    }

    fn n_uuid(n: u128) -> uuid::Uuid {
        uuid::Uuid::from_u128(n)
    }
}
