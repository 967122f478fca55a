//! Plans which topics a restore creates. This module only reads.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use mainstem_metadata::{Image, apply::PARTITIONS_PER_TOPIC_MAX};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use mainstem_tier::{
    Key, Listing, Manifest, Marker, MarkerError, Origin, Recovered, TopicDescription,
    list_partitions, recover_partition,
};

use super::{
    PARTITIONS_AT_ONCE, Restore, RestoreError,
    owner::{NewestKeys, newest_keys},
    planner::Continuation,
};
use crate::{
    cluster::brokers::data_brokers,
    core::is_legal_topic_name,
    tier::describe::Details,
    topics::{configs::validate, limits},
};

type Listings = BTreeMap<PartitionId, Listing>;

/// The changes that a restore will make.
pub(super) struct RestorePlan {
    /// Whether `store.json` must be written.
    pub(super) takes_over: bool,
    /// The newest objects in the store, if the store is taken over from another cluster that may
    /// still run.
    pub(super) of_owner: Option<NewestKeys>,
    /// Whether topics were selected by name.
    pub(super) is_partial: bool,
    /// The topics to create, the most recently written first.
    pub(super) topics: Vec<StoredTopic>,
    /// The unselected topics, which a later restore may create.
    pub(super) left_out: Vec<StoredTopic>,
    /// The selected topics that the cluster has already.
    pub(super) present: Vec<TopicId>,
    pub(super) continuation: Continuation,
}

/// A topic that only the store has.
pub(super) struct StoredTopic {
    pub(super) id: TopicId,
    /// The description in the topic's newest manifest.
    pub(super) description: TopicDescription,
    pub(super) details: Details,
    pub(super) origin: Origin,
    /// The partitions, ordered by index.
    pub(super) partitions: Vec<Recovered>,
}

/// Whether `one` was written after `other`. Clocks decide only between clusters.
fn is_newer(one: &Origin, other: &Origin) -> bool {
    if one.cluster_id == other.cluster_id {
        one.metadata_version > other.metadata_version
    } else {
        one.wall_ms > other.wall_ms
    }
}

/// Drops the topics that no restore creates, because a topic of the same name is newer or has been
/// restored.
fn drop_replaced(topics: &mut Vec<StoredTopic>, is_restored: impl Fn(&str) -> bool) {
    let is_replaced = |topic: &&StoredTopic| {
        let name = &topic.description.name;
        let mut namesakes = topics
            .iter()
            .filter(|other| other.description.name == *name);
        is_restored(name) || namesakes.any(|other| is_newer(&other.origin, &topic.origin))
    };
    let replaced: BTreeSet<TopicId> = topics
        .iter()
        .filter(is_replaced)
        .map(|topic| topic.id)
        .collect();
    topics.retain(|topic| !replaced.contains(&topic.id));
}

/// Rejects a cluster whose own topics another cluster has continued in the store. Such a cluster
/// has been replaced.
fn check_not_replaced(image: &Image, listings: &Listings) -> Result<(), RestoreError> {
    for (id, listing) in listings {
        let next = image
            .partition(*id)
            .map(|record| record.tier_seq().saturating_add(1));
        if next.is_some() && listing.newest_seq() > next {
            return Err(RestoreError::Replaced(image.partition_name(*id)));
        }
    }
    Ok(())
}

/// Rejects a store that has none of the cluster's own manifests. If that store got a marker, all
/// tiered history would count as corrupt, and MQTT sessions would skip the history.
fn check_not_mistaken(image: &Image, listings: &Listings) -> Result<(), RestoreError> {
    let records = image
        .topics_by_id
        .values()
        .flat_map(|topic| &topic.partitions);
    let keys = records.filter_map(|record| Key::parse(&record.manifest()?.key));
    let keys: Vec<Key> = keys.collect();
    let is_listed = |key: &Key| {
        let listing = listings.get(&key.partition);
        listing.is_some_and(|listing| listing.objects.contains_key(key))
    };
    if keys.is_empty() || keys.iter().any(is_listed) {
        return Ok(());
    }
    Err(RestoreError::WrongStore)
}

/// Returns the values from which all partitions of `topics` continue.
fn continuation(topics: &[StoredTopic], now_ms: i64) -> Continuation {
    let partitions = || topics.iter().flat_map(|topic| &topic.partitions);
    let ends = partitions().map(|partition| (partition.reached, partition.manifest.epoch()));
    let producer_ids = partitions().map(|partition| partition.manifest.origin.next_producer_id);
    let next_producer_id = producer_ids.max().unwrap_or(0);
    let written_ms = topics.iter().map(|topic| topic.origin.wall_ms).max();
    Continuation::above(ends, next_producer_id, written_ms.unwrap_or(now_ms), now_ms)
}

// === impl Restore ===

impl Restore {
    pub(super) async fn plan(&self, names: &BTreeSet<String>) -> Result<RestorePlan, RestoreError> {
        let marker = match Marker::read(self.store()).await {
            Err(MarkerError::Corrupt) => None,
            marker => marker.map_err(RestoreError::store)?,
        };
        let listed = list_partitions(self.store(), Key::TOPICS_PREFIX).await;
        let mut listings = listed.map_err(RestoreError::store)?;

        // The barrier follows the listing, so that the image has every commit of this cluster that
        // precedes the listing.
        self.core.metadata.barrier().await?;
        let image = self.core.image();

        let takes_over = marker
            .as_ref()
            .is_none_or(|marker| marker.cluster_id != image.cluster_id);
        // Without a marker, the topic ids show which cluster owns the store.
        let is_ours = |id: &PartitionId| image.topic_by_id(id.topic).is_some();
        let has_owner = marker.is_some() || !(listings.is_empty() || listings.keys().any(is_ours));
        let of_owner = (takes_over && has_owner).then(|| newest_keys(&listings));
        if takes_over {
            check_not_replaced(&image, &listings)?;
            check_not_mistaken(&image, &listings)?;
        }

        let is_selected = |name: &String| names.is_empty() || names.contains(name);
        let ids: BTreeSet<TopicId> = listings.keys().map(|id| id.topic).collect();
        let present: BTreeMap<String, TopicId> = ids
            .iter()
            .filter_map(|id| image.topic_by_id(*id))
            .filter(|topic| is_selected(&topic.name))
            .map(|topic| (topic.name.clone(), topic.id))
            .collect();

        listings.retain(|id, _| {
            image.topic_by_id(id.topic).is_none() && !image.tier.deleted_topics.contains(&id.topic)
        });
        let topics = self.read_topics(listings).await?;
        let continuation = continuation(&topics, self.core.env.wall_ms());
        let (topics, mut left_out): (Vec<_>, Vec<_>) = topics
            .into_iter()
            .partition(|topic| is_selected(&topic.description.name));
        drop_replaced(&mut left_out, |name| {
            image
                .topic(name)
                .is_some_and(|topic| ids.contains(&topic.id))
        });
        let topics = self.newest_of_each_name(topics, &present);

        let stored: BTreeSet<&String> =
            topics.iter().map(|topic| &topic.description.name).collect();
        let is_unknown = |name: &&String| !stored.contains(name) && !present.contains_key(*name);
        if let Some(name) = names.iter().find(is_unknown) {
            return Err(RestoreError::UnknownTopic(name.clone()));
        }
        self.check(&image, &topics)?;

        Ok(RestorePlan {
            takes_over,
            of_owner,
            is_partial: !names.is_empty(),
            topics,
            left_out,
            present: present.into_values().collect(),
            continuation,
        })
    }

    /// Reads the topics that have a readable manifest.
    async fn read_topics(&self, mut listings: Listings) -> Result<Vec<StoredTopic>, RestoreError> {
        // A topic's deletion removes the manifests first.
        let with_manifest = listings
            .iter()
            .filter(|listed| listed.1.newest_seq().is_some());
        let alive: BTreeSet<TopicId> = with_manifest.map(|(id, _)| id.topic).collect();
        let all: BTreeSet<TopicId> = listings.keys().map(|id| id.topic).collect();
        for id in all.difference(&alive) {
            let prefix = Key::topic_prefix(*id);
            self.warn(format!("skipped {prefix}: it has no manifest"));
        }

        listings.retain(|id, _| alive.contains(&id.topic) && id.index.0 < PARTITIONS_PER_TOPIC_MAX);
        self.begin_step("reading manifests", listings.len());
        let reads = listings
            .into_iter()
            .map(|(id, listing)| self.read_partition(id, listing).boxed());
        let reads = stream::iter(reads.collect::<Vec<_>>()).buffered(PARTITIONS_AT_ONCE);
        let partitions: Vec<Recovered> = reads.try_collect().await?;

        let mut by_topic: BTreeMap<TopicId, Vec<Recovered>> = BTreeMap::new();
        for partition in partitions {
            let id = partition.manifest.partition.topic;
            by_topic.entry(id).or_default().push(partition);
        }

        let topics = by_topic.into_iter().filter_map(|(id, partitions)| {
            let topic = StoredTopic::new(id, partitions);
            if topic.is_none() {
                let prefix = Key::topic_prefix(id);
                self.warn(format!(
                    "skipped {prefix}: none of its manifests is readable"
                ));
            }
            topic
        });
        Ok(topics.collect())
    }

    async fn read_partition(
        &self,
        id: PartitionId,
        listing: Listing,
    ) -> Result<Recovered, RestoreError> {
        let recovered = recover_partition(&self.core.env, self.store(), id, &listing).await;
        self.count_done();
        recovered.map_err(RestoreError::store)
    }

    /// Keeps the newest topic of each name. A name is in the store twice if a topic was deleted and
    /// created again before the old prefix was emptied. The older objects are left alone.
    fn newest_of_each_name(
        &self,
        topics: Vec<StoredTopic>,
        present: &BTreeMap<String, TopicId>,
    ) -> Vec<StoredTopic> {
        let skip = |older: &StoredTopic| {
            let prefix = Key::topic_prefix(older.id);
            let name = &older.description.name;
            self.warn(format!("skipped {prefix}: an older topic named {name}"));
        };
        let mut by_name: BTreeMap<String, StoredTopic> = BTreeMap::new();
        for topic in topics {
            let name = topic.description.name.clone();
            let rival = by_name.get(&name);
            if present.contains_key(&name)
                || rival.is_some_and(|rival| is_newer(&rival.origin, &topic.origin))
            {
                skip(&topic);
            } else if let Some(older) = by_name.insert(name, topic) {
                skip(&older);
            }
        }
        let mut topics: Vec<StoredTopic> = by_name.into_values().collect();
        topics.sort_by_key(|topic| std::cmp::Reverse(topic.origin.wall_ms));
        topics
    }

    fn check(&self, image: &Image, topics: &[StoredTopic]) -> Result<(), RestoreError> {
        let names = topics.iter().map(|topic| topic.description.name.as_str());
        let taken: BTreeSet<&str> = names.filter(|name| image.topic(name).is_some()).collect();
        if !taken.is_empty() {
            return Err(RestoreError::NamesTaken(
                taken.into_iter().map(str::to_owned).collect(),
            ));
        }

        for topic in topics {
            let TopicDescription { name, configs, .. } = &topic.description;
            if !is_legal_topic_name(name) {
                return Err(RestoreError::InvalidName(name.clone()));
            }
            let checked = validate::check_values(configs);
            checked.map_err(|error| RestoreError::from(error).of_topic(name))?;
        }

        if !topics.is_empty() && data_brokers(image).next().is_none() {
            return Err(RestoreError::NoBroker);
        }

        let counted = topics
            .iter()
            .filter(|topic| limits::is_counted(&topic.description.name, false));
        match counted.map(|topic| topic.partitions.len()).sum() {
            0 => Ok(()),
            added => Ok(self
                .core
                .topic_admin
                .check_cluster_partitions(image, added)?),
        }
    }
}

// === impl StoredTopic ===

impl StoredTopic {
    /// Assembles a topic from `found`, which is ordered by index. Returns `None` if no partition
    /// has a description.
    fn new(id: TopicId, found: Vec<Recovered>) -> Option<Self> {
        let manifests = found.iter().map(|partition| &partition.manifest);
        let newest = manifests
            .filter(|manifest| !manifest.topic.name.is_empty())
            .reduce(|newest, other| {
                if is_newer(&other.origin, &newest.origin) {
                    other
                } else {
                    newest
                }
            })?;

        let mut description = newest.topic.clone();
        let origin = newest.origin.clone();
        let details = serde_json::from_str(&description.details).ok()?;
        let listed = found.last()?.manifest.partition.index.0 + 1;
        description.partitions = description
            .partitions
            .clamp(listed, PARTITIONS_PER_TOPIC_MAX);

        let mut found = found.into_iter().peekable();
        let partitions = (0..description.partitions).map(|index| {
            let topic = id;
            let index = PartitionIndex(index);
            let partition = PartitionId { topic, index };
            let stored = found.next_if(|next| next.manifest.partition == partition);
            stored.unwrap_or_else(|| Manifest::new(partition, TopicDescription::default()).into())
        });

        Some(Self {
            id,
            partitions: partitions.collect(),
            description,
            details,
            origin,
        })
    }
}
