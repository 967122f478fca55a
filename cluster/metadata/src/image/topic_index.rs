//! An index derived from the topics, so that a change of one topic does not require a visit to all.
//! The index is not stored, and is rebuilt when a snapshot is read.

use std::sync::Arc;

use imbl::{OrdMap, ordmap::DiffItem};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use super::{Image, Topic, TopicOrigin};

/// Totals over the topics, and a stamp of each topic's last write. Only the state machine changes
/// the index.
#[derive(Clone, Debug, Default)]
pub struct TopicIndex {
    stamps: OrdMap<TopicId, Stamp>,
    client_partitions: usize,
    mqtt_topics: usize,
}

/// A token for one write to a topic, which is equal only to its clones. Comparing the topics
/// themselves would walk every segment, and would miss a change that a task has acted on and that
/// was undone since.
#[derive(Clone, Debug)]
struct Stamp(Arc<()>);

impl PartialEq for Stamp {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

// === impl TopicIndex ===

impl TopicIndex {
    /// Builds the index of `topics`.
    pub(crate) fn of<'a>(topics: impl IntoIterator<Item = &'a Arc<Topic>>) -> Self {
        let mut index = Self::default();
        for topic in topics {
            index.add(topic);
        }
        index
    }

    /// Returns the number of partitions in topics that are not internal.
    pub fn client_partitions(&self) -> usize {
        self.client_partitions
    }

    /// Returns the number of topics of [`TopicOrigin::Mqtt`].
    pub fn mqtt_topics(&self) -> usize {
        self.mqtt_topics
    }

    pub(crate) fn add(&mut self, topic: &Topic) {
        self.touch(topic.id);
        self.add_partitions(topic.partitions.len(), topic.internal);
        self.mqtt_topics += usize::from(topic.origin == TopicOrigin::Mqtt);
    }

    pub(crate) fn add_partitions(&mut self, count: usize, is_internal: bool) {
        if !is_internal {
            self.client_partitions += count;
        }
    }

    pub(crate) fn remove(&mut self, topic: &Topic) {
        self.stamps.remove(&topic.id);
        if !topic.internal {
            self.client_partitions -= topic.partitions.len();
        }
        self.mqtt_topics -= usize::from(topic.origin == TopicOrigin::Mqtt);
    }

    /// Records a write to an existing topic.
    pub fn touch(&mut self, id: TopicId) {
        self.stamps.insert(id, Stamp(Arc::new(())));
    }
}

impl PartialEq for TopicIndex {
    /// Equal images may have been written separately, so the stamps are not compared.
    fn eq(&self, other: &Self) -> bool {
        self.client_partitions == other.client_partitions
            && self.mqtt_topics == other.mqtt_topics
            && self.stamps.keys().eq(other.stamps.keys())
    }
}

// === impl Image ===

impl Image {
    /// Returns the ids of the topics that were created, written or deleted since `before`. The
    /// comparison skips the structure that both images share. The images share nothing if a
    /// snapshot was read in between.
    pub fn changed_topics(&self, before: &Self) -> Vec<TopicId> {
        let old = &before.topic_index.stamps;
        let new = &self.topic_index.stamps;
        let ids = old.diff(new).map(|item| match item {
            DiffItem::Add(id, _)
            | DiffItem::Update { new: (id, _), .. }
            | DiffItem::Remove(id, _) => *id,
        });
        ids.collect()
    }

    /// Returns [`Self::changed_topics`], and also all other topics if the default configs may have
    /// changed.
    pub fn affected_topics(&self, before: &Self) -> Vec<TopicId> {
        let mut ids = self.changed_topics(before);
        let has_same_defaults = self.broker_configs.ptr_eq(&before.broker_configs)
            && self.per_broker_configs.ptr_eq(&before.per_broker_configs);
        if !has_same_defaults {
            ids.extend(self.topics_by_id.keys());
            ids.sort_unstable();
            ids.dedup();
        }
        ids
    }

    /// Returns the partitions that were created, written or deleted since `before`, and the
    /// partitions whose configs have changed.
    pub fn affected_partitions(&self, before: &Self) -> Vec<PartitionId> {
        let has_same_defaults = before.broker_configs == self.broker_configs
            && before.per_broker_configs == self.per_broker_configs;
        let mut ids = Vec::new();
        for topic in self.affected_topics(before) {
            let old = before.topic_by_id(topic);
            let new = self.topic_by_id(topic);
            let comparable = old
                .zip(new)
                .filter(|(old, new)| has_same_defaults && old.configs == new.configs);
            let count = new.or(old).map_or(0, |topic| topic.partitions.len());
            for (at, index) in (0..count).zip((0..).map(PartitionIndex)) {
                let records = comparable
                    .and_then(|(old, new)| old.partitions.get(at).zip(new.partitions.get(at)));
                if !records.is_some_and(|(old, new)| Arc::ptr_eq(old, new)) {
                    ids.push(PartitionId { topic, index });
                }
            }
        }
        ids
    }
}
