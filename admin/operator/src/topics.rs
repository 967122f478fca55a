//! Lists, describes, creates and deletes topics, and lists partitions and segments.

use std::{ops::Bound, sync::Arc};

use mainstem_admin_types::{
    common::{Error, Page},
    name_search::NameSearch,
    operator::{Config, NewTopic, Partition, Replica, Segment, SegmentState, Topic, TopicDetails},
};
use mainstem_broker_core::{
    Caller, ConfigEntry, ConfigResource, ConfigSource, NewTopicRequest, TopicError, TopicRef,
    leader_of,
    partition::maintenance::disk_share,
    query::page::{self, EXAMINED_MAX, Paging},
    rights::op,
};
use mainstem_broker_security::{Operation, Resource};
use mainstem_config::readable_value;
use mainstem_metadata::{self as metadata, Image, PartitionRecord, SegmentRecord};
use mainstem_record::{BrokerId, PartitionId};

use super::{Operator, ends::Ends, partitions_of, rpc::unexpected};

pub(super) fn sealed_bytes(record: &PartitionRecord) -> u64 {
    record.segments.iter().map(|segment| segment.bytes).sum()
}

fn tiered_bytes(record: &PartitionRecord) -> Option<u64> {
    record.tier.as_ref().map(|tier| tier.bytes)
}

fn summary(image: &Image, topic: &metadata::Topic, ends: &Ends) -> Topic {
    let records = || topic.partitions.iter().map(|record| &**record);
    let is_short = |record: &&PartitionRecord| {
        let wanted = record.replication_factor(topic);
        record.active().is_some_and(|open| open.isr.len() < wanted)
    };
    let ids = partitions_of(topic, None).unwrap_or_default();
    let size = |id: &PartitionId| {
        ends.get(id)
            .map(|bounds| image.count_offsets(*id, bounds.start..bounds.end))
    };

    Topic {
        name: topic.name.clone(),
        id: topic.id.0.to_string(),
        internal: topic.internal,
        partitions: topic.partitions.len(),
        replication_factor: topic.replication_factor,
        leaderless: records()
            .filter(|record| leader_of(image, record).is_none())
            .count(),
        under_replicated: records().filter(is_short).count(),
        records: ids.iter().map(size).sum(),
        size_bytes: ids.iter().map(|id| Some(ends.get(id)?.bytes)).sum(),
        sealed_bytes: records().map(sealed_bytes).sum(),
        tiered_bytes: topic
            .is_tiered()
            .then(|| records().filter_map(tiered_bytes).sum()),
    }
}

pub(super) fn config(entry: ConfigEntry) -> Config {
    let source = match entry.source {
        ConfigSource::DynamicTopic => "topic",
        ConfigSource::DynamicGroup => "group",
        ConfigSource::DynamicBroker | ConfigSource::DynamicBrokerLogger => "broker",
        ConfigSource::DynamicDefaultBroker => "cluster",
        ConfigSource::StaticBroker => "file",
        ConfigSource::Default => "default",
    };

    let value = if entry.sensitive { None } else { entry.value };
    Config {
        display: value
            .as_deref()
            .and_then(|value| readable_value(&entry.name, value)),
        read_only: entry.read_only,
        name: entry.name,
        value,
        source: source.to_owned(),
        doc: entry.doc.to_owned(),
        overrides: Vec::new(),
    }
}

/// Gives the broker's choices the source `topic`, because unlike defaults they differ between topics.
/// A reset choice that has yielded to the default does not count, except for `retention.bytes`,
/// which still exempts the topic from the disk share.
pub(super) fn count_choices_as_own(entries: &mut [ConfigEntry], topic: &metadata::Topic) {
    for entry in entries {
        let first = entry.synonyms.first();
        let has_yielded = first.is_some_and(|(name, ..)| *name != entry.name);
        if topic.configs.contains_key(&entry.name)
            && (!has_yielded || entry.name == "retention.bytes")
        {
            entry.source = ConfigSource::DynamicTopic;
        }
    }
}

fn partition(image: &Image, id: PartitionId, ends: &Ends) -> Option<Partition> {
    let record = image.partition(id)?;
    let bounds = ends.get(&id);
    let newest = record.segments.last()?;
    Some(Partition {
        partition: id.index.0,
        leader: leader_of(image, record).map(|leader| leader.0),
        replicas: newest.replicas.iter().map(|broker| broker.0).collect(),
        isr: image
            .current(&newest.isr)
            .map(|member| member.broker.0)
            .collect(),
        start_offset: bounds.map_or(record.log_start, |bounds| bounds.start).0,
        end_offset: bounds.map(|bounds| bounds.end.0),
        segments: record.segments.len(),
        size_bytes: bounds.map(|bounds| bounds.bytes),
        sealed_bytes: sealed_bytes(record),
        tiered_bytes: tiered_bytes(record),
    })
}

/// Describes a segment. Returns `None` for a segment that is being deleted.
fn segment(image: &Image, record: &PartitionRecord, segment: &SegmentRecord) -> Option<Segment> {
    let state = match segment.state {
        metadata::SegmentState::Active => SegmentState::Active,
        metadata::SegmentState::Sealing => SegmentState::Sealing,
        metadata::SegmentState::Sealed => SegmentState::Sealed,
        metadata::SegmentState::Deleting => return None,
    };

    let is_open = segment.state.is_open();
    let copy = |node: &BrokerId| {
        let broker = image.brokers.get(node);
        let is_current = |incarnation| broker.is_some_and(|known| known.incarnation == incarnation);
        let mut complete = segment.complete.iter().filter(|replica| !replica.corrupt);
        Replica {
            node: node.0,
            complete: if is_open {
                image
                    .current(&segment.isr)
                    .any(|member| member.broker == *node)
            } else {
                complete.any(|replica| replica.broker == *node && is_current(replica.incarnation))
            },
            live: broker.is_some_and(|known| !known.fenced),
        }
    };

    Some(Segment {
        state,
        base_offset: segment.base.0,
        end_offset: segment.end.map(|end| end.0),
        epoch: Some(segment.epoch.0),
        leader: is_open.then_some(segment.leader.0),
        bytes: (!is_open).then_some(segment.bytes),
        max_timestamp_ms: Some(segment.max_timestamp.0).filter(|time| !is_open && *time >= 0),
        copies: segment.replicas.iter().map(copy).collect(),
        in_store: record.is_tiered(segment),
    })
}

/// Describes the tiered history below the local chain as one pseudo-segment. The individual
/// segments are listed only in the manifest, which is in the store.
fn history(record: &PartitionRecord) -> Option<Segment> {
    let tier = record.tier.as_ref()?;
    let end = record.local_start();
    let also_local: u64 = record
        .segments
        .iter()
        .filter(|segment| record.is_tiered(segment))
        .map(|segment| segment.bytes)
        .sum();
    (record.log_start < end && record.tiered_range().is_some()).then(|| Segment {
        state: SegmentState::Tiered,
        base_offset: record.log_start.0,
        end_offset: Some(end.min(tier.end).0),
        epoch: None,
        leader: None,
        bytes: Some(tier.bytes.saturating_sub(also_local)),
        max_timestamp_ms: None,
        copies: Vec::new(),
        in_store: true,
    })
}

impl Operator {
    /// Returns the topics that `caller` may describe and whose name contains `search` in any case,
    /// sorted by name.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub async fn topics(
        &self,
        caller: &Caller,
        search: &str,
        with_internal: bool,
        paging: &Paging,
    ) -> Result<Page<Topic>, Error> {
        let image = self.core().image();
        let range = paging.range()?;
        let from = range.after.map_or(Bound::Unbounded, Bound::Excluded);
        let search = NameSearch::new(search);
        let is_wanted = |topic: &&Arc<metadata::Topic>| {
            (with_internal || !topic.internal) && search.finds(&topic.name)
        };
        // The cursor contains the last examined name, so hidden topics are not examined.
        let visible = image
            .topics
            .range((from, Bound::Unbounded))
            .filter(|(name, _)| self.allows(caller, Operation::Describe, Resource::Topic(name)));

        let mut found = Vec::new();
        let mut partitions = Vec::new();
        let mut last = None;
        let mut next = None;
        for (examined, (name, id)) in visible.enumerate() {
            if found.len() >= range.limit || examined + partitions.len() >= EXAMINED_MAX {
                next = last.map(page::encode_cursor);
                break;
            }
            last = Some(name);
            if let Some(topic) = image.topic_by_id(*id).filter(is_wanted) {
                partitions.extend(partitions_of(topic, None)?);
                found.push(topic);
            }
        }

        let ends = self.ends(partitions).await;
        let items = found.into_iter().map(|topic| summary(&image, topic, &ends));
        Ok(Page::of(items.collect(), next))
    }

    /// Returns one topic, including the configs.
    ///
    /// # Errors
    /// [`Error::Denied`] or [`Error::NotFound`].
    pub async fn topic(&self, caller: &Caller, name: &str) -> Result<TopicDetails, Error> {
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        self.details(caller, &topic).await
    }

    async fn details(
        &self,
        caller: &Caller,
        topic: &metadata::Topic,
    ) -> Result<TopicDetails, Error> {
        let ends = self.ends(partitions_of(topic, None)?).await;
        let mut configs = None;
        let resource = Resource::Topic(&topic.name);
        if self.allows(caller, Operation::DescribeConfigs, resource) {
            let resource = ConfigResource::Topic(topic.name.clone());
            let permit = self
                .core()
                .rights(caller)
                .configs(op::DescribeConfigs, &resource)
                .map_err(TopicError::from)?;
            let mut entries = self.core().config_admin.describe_configs(permit, None)?;
            entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
            count_choices_as_own(&mut entries, topic);
            configs = Some(entries.into_iter().map(config).collect());
        }
        Ok(TopicDetails {
            topic: summary(&self.core().image(), topic, &ends),
            configs,
            disk_share_percent: disk_share::percent_of(self.core(), topic),
        })
    }

    /// Returns the partitions of a topic, sorted by index.
    ///
    /// # Errors
    /// As [`Operator::topic`], or [`Error::Invalid`] for a bad limit or cursor.
    pub async fn partitions(
        &self,
        caller: &Caller,
        name: &str,
        paging: &Paging,
    ) -> Result<Page<Partition>, Error> {
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        let ids = paging.page(partitions_of(&topic, None)?, |id| id.index.0)?;
        let ends = self.ends(ids.items.clone()).await;
        let image = self.core().image();
        Ok(ids.filter_map(|id| partition(&image, id, &ends)))
    }

    /// Returns the segments of a partition, newest first.
    ///
    /// # Errors
    /// As [`Operator::partitions`].
    pub async fn segments(
        &self,
        caller: &Caller,
        name: &str,
        partition: i32,
        paging: &Paging,
    ) -> Result<Page<Segment>, Error> {
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        let ids = partitions_of(&topic, Some(partition))?;
        let image = self.core().image();
        let record = ids
            .first()
            .and_then(|id| image.partition(*id))
            .ok_or_else(|| Error::NotFound("the topic was deleted".to_owned()))?;

        let chain = record
            .segments
            .iter()
            .rev()
            .filter_map(|one| segment(&image, record, one));
        // The epoch breaks ties, because an empty segment has the same base offset as the next.
        let newest_first = |segment: &Segment| (-segment.base_offset, -segment.epoch.unwrap_or(-1));
        paging.page(chain.chain(history(record)), newest_first)
    }

    /// Creates a topic as CreateTopics does.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the topic exists.
    pub async fn create_topic(
        &self,
        caller: &Caller,
        new: NewTopic,
    ) -> Result<TopicDetails, Error> {
        self.authorize_topic(caller, op::CreateTopic, &new.name)?;
        let request = NewTopicRequest {
            name: new.name.clone(),
            partitions: new.partitions.unwrap_or(-1),
            replication_factor: new.replication_factor.unwrap_or(-1),
            assignments: Vec::new(),
            configs: Self::plain_configs(new.configs)?,
        };

        let mut results = self
            .0
            .broker
            .kafka()
            .create_topics(caller, vec![request], false)
            .await;
        let id = results.pop().ok_or_else(unexpected)??.id;
        self.audit(caller, "create-topic", Resource::Topic(&new.name));

        let topic = self
            .core()
            .image()
            .topic_by_id(id)
            .cloned()
            .ok_or_else(|| Error::NotFound("the topic was deleted".to_owned()))?;
        self.details(caller, &topic).await
    }

    /// Deletes a topic as DeleteTopics does.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Invalid`] for an internal topic.
    pub async fn delete_topic(&self, caller: &Caller, name: &str) -> Result<(), Error> {
        self.authorize_topic(caller, op::DeleteTopic, name)?;
        let id = self.find_topic(caller, Operation::Describe, name).await?.id;
        let topics = vec![Ok(TopicRef::Id(id))];
        let mut results = self
            .0
            .broker
            .kafka()
            .delete_topics(caller, topics, &())
            .await;
        results.pop().ok_or_else(unexpected)??;
        self.audit(caller, "delete-topic", Resource::Topic(name));
        Ok(())
    }
}
