//! Takes backups, and restores a backup into an empty cluster.
//!
//! A backup file holds the newest record of each key of the internal topics ([`records`]), followed
//! by a [`Catalog`] of the metadata. The catalog comes last, so that no offset in the records
//! exceeds the end offsets in the catalog. A restore keeps topic ids, and continues each partition
//! at or above that end ([`gap`]). So group offsets, MQTT cursors and the order of retained messages
//! stay valid.
//!
//! A backup in an object store ([`Archive`]) consists of such a file and the records of topics.
//! `take` writes the backup, using `cut`, `causes`, `source` and `copy`, and `load` restores it.
//! `repartition` restores records into other partition counts than the backup has.
//! `schedule` and `prune` maintain a series of backups, and `writer` keeps cloned machines out.

mod archive;
mod causes;
mod copy;
mod cut;
mod error;
mod file;
mod gap;
mod jobs;
mod load;
mod overview;
mod presence_entries;
mod prune;
mod records;
mod repartition;
mod restore;
mod retry;
mod routes;
mod schedule;
mod source;
mod take;
mod user_ids;
mod writer;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream};
use mainstem_admin_types::{backup::MissingRange, bounded};
use mainstem_broker::Broker;
use mainstem_broker_core::{
    Caller, Core, TopicError, tier::RetentionLimits, topics::configs::choices::layers_for_backup,
};
use mainstem_config::TopicConfig;
use mainstem_log::Ends;
use mainstem_metadata::{
    ConfigLayers, FeatureLevel, GROUP_CONFIGS_MAX, Image, InnerGaps, Route, TopicOrigin,
    mqtt_routes::MqttRoute, security::SecurityState,
};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex, TopicId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::{
    archive::{Archive, ArchiveError, Descriptor},
    file::{LINE_BYTES_MAX, Line, Lines},
    jobs::NewestJob,
    presence_entries::PresenceEntries,
    records::{Chunk, Newest, Page, Store},
    restore::{Begin, Restored},
    schedule::scheduler,
    user_ids::UserIds,
};
use self::{
    error::{BackupError, unavailable},
    jobs::Job,
    retry::{ends_of, newest_image},
};

/// The maximum number of concurrent requests by which a backup asks leaders for the ends of
/// partitions.
const ENDS_AT_ONCE: usize = 32;
/// The number of partitions that a backup or restore copies concurrently. Each copy holds one
/// backup object in memory.
const PARTITIONS_AT_ONCE: usize = 4;
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Takes and restores the backups of one node. Cheap to clone.
#[derive(Clone)]
pub struct BackupService {
    broker: Broker,
    core: Arc<Core>,
    job: Job,
}

/// The metadata in a backup.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Catalog {
    /// The id of the backup.
    pub id: Uuid,
    /// The id of the cluster that was backed up.
    pub cluster_id: String,
    /// The time of the backup, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The settings and end offsets of all non-internal topics in the backup.
    pub topics: Vec<CatalogTopic>,
    /// The partition count of each internal topic that the backup covers.
    stores: BTreeMap<Store, i32>,
    next_producer_id: i64,
    broker_configs: BTreeMap<String, String>,
    #[serde(deserialize_with = "bounded::map::<GROUP_CONFIGS_MAX, _, _>")]
    group_configs: BTreeMap<String, BTreeMap<String, String>>,
    levels: BTreeMap<String, Route>,
    mqtt_routes: Vec<MqttRoute>,
    security: SecurityState,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    links: BTreeMap<String, Arc<mainstem_metadata::links::Link>>,
    /// The cluster's feature level, whose formats the backup may hold. `None` in a backup from below
    /// level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    feature_level: Option<FeatureLevel>,
    /// The time before and after each step of the cluster's clock, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    clock_steps: Vec<(i64, i64)>,
}

/// The metadata of one topic in a backup: id, name, configs, and the end of each partition.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogTopic {
    id: TopicId,
    name: String,
    origin: TopicOrigin,
    replication_factor: i16,
    configs: BTreeMap<String, String>,
    /// The origins of `configs`, from feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    layers: Option<ConfigLayers>,
    is_tiered: bool,
    /// The log end and the leader epoch of each partition.
    ends: Vec<(Offset, LeaderEpoch)>,
    /// The index and the shown end of each partition whose gap is hidden, in order. From feature
    /// level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    shown_ends: Vec<(PartitionIndex, Offset)>,
    /// The topic's effective retention at the time of the backup. `None` in a backup without
    /// records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retention: Option<Retention>,
    /// The offsets without records, which a restore must not count. From feature level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gaps: Vec<(PartitionId, InnerGaps)>,
    /// The ends of the partitions at each increase of their count. From feature level 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    repartitions: Vec<Vec<Offset>>,
    /// The topic's schema, from feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schema: Option<Arc<mainstem_metadata::schemas::TopicSchema>>,
    /// Whether the Denies on Sparkplug messages apply to the topic. From feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_sparkplug_metrics: bool,
}

/// The effective retention of a topic. The retention is recorded because the values may come from
/// the nodes' configuration, which no backup holds.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Retention {
    ms: i64,
    bytes: i64,
    delete: bool,
    compact: bool,
}

// === impl Catalog ===

impl Catalog {
    /// Whether the backed-up cluster had the internal topic that `store` names.
    pub fn has(&self, store: Store) -> bool {
        self.stores.get(&store).is_some_and(|count| *count > 0)
    }

    fn has_topic(&self, id: TopicId) -> bool {
        self.topics.iter().any(|topic| topic.id == id)
    }

    /// Describes `offsets` of a partition as a range that the backup or restore leaves out, under
    /// the topic's name.
    fn missing(&self, id: PartitionId, offsets: Range<Offset>) -> MissingRange {
        let topic = self.topics.iter().find(|topic| topic.id == id.topic);
        MissingRange {
            topic: topic.map_or_else(|| id.topic.0.to_string(), |topic| topic.name.clone()),
            partition: id.index.0,
            first_offset: offsets.start.0,
            last_offset: offsets.end.0 - 1,
        }
    }

    /// Returns the offsets from 0 to a partition's log end at the time of the backup.
    fn offsets(&self, id: PartitionId) -> Range<Offset> {
        let topic = self.topics.iter().find(|topic| topic.id == id.topic);
        let end = topic.and_then(|topic| topic.ends.get(usize::try_from(id.index.0).ok()?));
        Offset::ZERO..end.map_or(Offset::ZERO, |(end, _)| *end)
    }

    /// Returns the partitions of the named topics, or of all topics if `names` is empty.
    fn partitions(&self, names: &BTreeSet<String>) -> Vec<PartitionId> {
        self.topics
            .iter()
            .filter(|topic| names.is_empty() || names.contains(&topic.name))
            .flat_map(CatalogTopic::partitions)
            .collect()
    }
}

impl CatalogTopic {
    fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        (0..).take(self.ends.len()).map(|index| PartitionId {
            topic: self.id,
            index: PartitionIndex(index),
        })
    }
}

// === impl Retention ===

impl Retention {
    fn of(config: &TopicConfig) -> Self {
        let RetentionLimits { ms, bytes } = RetentionLimits::of(config);
        Self {
            ms,
            bytes,
            delete: config.cleanup.delete,
            compact: config.cleanup.compact,
        }
    }

    fn limits(self) -> RetentionLimits {
        RetentionLimits {
            ms: self.ms,
            bytes: self.bytes,
        }
    }

    /// Returns the topic configs that a restore must set, so that the target cluster's retention
    /// `new` deletes no records that this backed-up retention has kept.
    fn overrides(self, new: Self) -> Vec<(&'static str, String)> {
        let mut overrides = Vec::new();
        if (self.delete, self.compact) != (new.delete, new.compact) {
            let policy = match (self.delete, self.compact) {
                (true, true) => "compact,delete",
                (true, false) => "delete",
                (false, true) => "compact",
                (false, false) => "",
            };
            overrides.push(("cleanup.policy", policy.to_owned()));
        }
        if self.delete {
            let lowered = self.limits().lowered_by(new.limits());
            overrides.extend(lowered.map(|limit| (limit.name, limit.old.to_string())));
        }
        overrides
    }
}

// === impl BackupService ===

impl BackupService {
    /// Creates the service, and starts the schedule if one is configured. Jobs and the schedule end
    /// when the broker closes.
    ///
    /// # Errors
    /// The gauges of backups cannot be registered.
    pub fn start(broker: Broker) -> Result<Self, prometheus::Error> {
        let service = Self {
            core: broker.core().clone(),
            broker,
            job: Job::default(),
        };
        schedule::start(&service)?;
        Ok(service)
    }

    /// Requires a super user, because a backup holds every credential and retained message, and a
    /// restore can create any user.
    fn check_super_user(&self, caller: &Caller) -> Result<(), BackupError> {
        let authorizer = self.broker.security().map(|enabled| enabled.authorizer());
        if authorizer.is_none_or(|rules| rules.is_super_user(&caller.principal)) {
            return Ok(());
        }
        Err(BackupError::NotSuperUser)
    }

    /// Returns the newest metadata. Fails while a restore is in progress.
    async fn image_for_backup(&self) -> Result<Arc<Image>, BackupError> {
        let image = newest_image(&self.core).await?;
        if image.is_restoring() {
            return Err(BackupError::Restoring);
        }
        Ok(image)
    }

    /// Returns the metadata for a backup file.
    ///
    /// # Errors
    /// The caller is not a super user, a restore is in progress, or the metadata or a partition has
    /// no leader.
    pub async fn backup_catalog(&self, caller: &Caller) -> Result<Catalog, TopicError> {
        self.check_super_user(caller)?;
        let mut catalog = self.catalog().await?;
        // Removed routes and the retention matter only to a backup with records.
        catalog.mqtt_routes.retain(MqttRoute::is_active);
        for topic in &mut catalog.topics {
            topic.retention = None;
            topic.gaps.clear();
            topic.repartitions.clear();
        }
        Ok(catalog)
    }

    async fn catalog(&self) -> Result<Catalog, BackupError> {
        let mut ends = BTreeMap::new();
        let image = loop {
            let image = self.image_for_backup().await?;
            if add_ends(&self.core, &image, &mut ends).await? {
                break image;
            }
        };

        let topics = image
            .topics
            .values()
            .filter_map(|id| image.topic_by_id(*id))
            .filter(|topic| !topic.internal)
            .map(|topic| CatalogTopic {
                id: topic.id,
                name: topic.name.clone(),
                origin: topic.origin,
                replication_factor: topic.replication_factor,
                configs: topic.configs.clone().into_iter().collect(),
                layers: Some(layers_for_backup(&self.core, &image, topic)),
                is_tiered: topic.is_tiered(),
                ends: (0..)
                    .zip(&topic.partitions)
                    .filter_map(|(index, record)| {
                        let topic = topic.id;
                        let index = PartitionIndex(index);
                        let found = ends.get(&PartitionId { topic, index })?;
                        Some((found.log_end, record.epoch()))
                    })
                    .collect(),
                retention: Some(Retention::of(&self.core.partitions.topic_config(topic))),
                gaps: image.inner_gaps(topic),
                repartitions: image.mqtt_routes.repartition_ends(topic.id),
                schema: image.schemas.get(&topic.id).cloned(),
                has_sparkplug_metrics: image.sparkplug_metrics.contains(&topic.id),
                shown_ends: gap::shown_ends(topic, &ends),
            });

        let stores = Store::ALL.map(|store| (store, store.partition_count(&self.core)));
        let optional = [Store::Delayed, Store::Shares, Store::SetAside]
            .map(|store| (store, store.partition_count(&self.core)))
            .into_iter()
            .filter(|(_, count)| *count > 0);

        let routes = image.mqtt_routes.with_closures();
        Ok(Catalog {
            id: Uuid::from_bytes(self.core.env.random_uuid()),
            cluster_id: image.cluster_id.clone(),
            time_ms: self.core.env.wall_ms(),
            topics: topics.collect(),
            stores: stores.into_iter().chain(optional).collect(),
            next_producer_id: image.next_producer_id,
            broker_configs: image.broker_configs.clone().into_iter().collect(),
            group_configs: image
                .group_configs
                .clone()
                .into_iter()
                .map(|(group, configs)| (group, configs.into_iter().collect()))
                .collect(),
            levels: image.routes.clone().into_iter().collect(),
            mqtt_routes: routes.map(|route| (**route).clone()).collect(),
            security: image.security.clone(),
            links: image.links.clone().into_iter().collect(),
            feature_level: Some(image.feature_level),
            clock_steps: image.clock.steps.iter().copied().collect(),
        })
    }
}

/// Adds the ends of all non-internal partitions that `known` lacks. Returns false if a partition is
/// missing because the topic was deleted after `image`.
async fn add_ends(
    core: &Arc<Core>,
    image: &Image,
    known: &mut BTreeMap<PartitionId, Ends>,
) -> Result<bool, BackupError> {
    let mut asked = Vec::new();
    for (id, topic, _) in image.partitions() {
        if !topic.internal && !known.contains_key(&id) {
            let core = core.clone();
            asked.push(async move { (id, ends_of(core, id).await) }.boxed());
        }
    }
    let mut answers = stream::iter(asked).buffered(ENDS_AT_ONCE);
    let mut has_all = true;
    while let Some((id, ends)) = answers.next().await {
        if ends.is_err() && core.image().partition(id).is_none() {
            has_all = false;
        } else {
            known.insert(id, ends?);
        }
    }
    Ok(has_all)
}
