//! Restores a backup in three steps: the catalog, the records chunk by chunk, and the finish.
//!
//! The metadata names the single run that may write. Until that run finishes, no topic is created,
//! no MQTT client connects and no group is coordinated. Every step can be repeated.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::{
    Caller, TopicError,
    coordinator::{InternalTopic, KeyValue},
    tier::{Continuation, restored_replicas},
    topics::{History, OffsetGap, configs::choices::resolve_restored},
};
use mainstem_broker_mqtt::backup as mqtt;
use mainstem_metadata::{
    ApplyError, Command, Image, PRESENCE_TOPIC, RestoreState, RestoredTopic, RouteTarget,
    TopicOrigin, schemas::AlterSchema, security::QuotaChange,
};
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    BackupError, Catalog, CatalogTopic, Chunk, Retention, Store,
    archive::Partitions,
    error::ClusterUse,
    gap,
    routes::{check_routes, restore_routes},
};
use crate::BackupService;

/// The maximum number of ACLs, quotas, bans or revoked names that a restore puts into one metadata
/// command.
const ITEMS_PER_COMMAND: usize = 1_000;

/// The request for the first step of a restore.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Begin {
    /// The backup's metadata.
    pub catalog: Catalog,
    /// True to continue an unfinished restore of the same backup.
    pub resume: bool,
    /// Whether a tiered topic that was not restored from the tier store is created without tiering.
    pub without_tier: bool,
    /// The offsets to skip behind each partition's records. With `None`, no offset is used twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset_gap: Option<u64>,
}

/// The result of the first step of a restore.
#[derive(Serialize, Deserialize)]
pub struct Restored {
    /// The id of this restore attempt, which all further steps of the restore must pass.
    pub run: Uuid,
    /// Notes on each way in which the restored cluster differs from the backup.
    pub warnings: Vec<String>,
}

/// Returns the first offset, leader epoch and producer id for use after a restore. All lie above
/// the values in the backup's `catalog`, so that none is reused.
fn continuation(catalog: &Catalog, image: &Image, now_ms: i64) -> Continuation {
    let ends = catalog.topics.iter().flat_map(|topic| &topic.ends).copied();
    let mut planned = Continuation::above(ends, catalog.next_producer_id, catalog.time_ms, now_ms);
    // After `mainstem tier restore`, the floor also covers earlier restores, which the store records.
    planned.base = planned.base.max(image.offset_floor.unwrap_or(Offset::ZERO));
    planned
}

// === impl BackupService ===

impl BackupService {
    /// Checks that this cluster is empty, and restores the metadata.
    ///
    /// # Errors
    /// The cluster is in use or does not fit the backup, or another restore is in progress. The
    /// message says what to do instead.
    pub async fn begin_restore(
        &self,
        caller: &Caller,
        begin: &Begin,
    ) -> Result<Restored, TopicError> {
        Ok(self.begin_with(caller, begin, &Partitions::new()).await?)
    }

    /// Checks that this cluster is empty and restores the metadata, as [`Self::begin_restore`]
    /// does. Also creates the segments for the backed-up records `stored`, which this node must
    /// then fill.
    pub(super) async fn begin_with(
        &self,
        caller: &Caller,
        begin: &Begin,
        stored: &Partitions,
    ) -> Result<Restored, BackupError> {
        self.check_super_user(caller)?;
        let image = self.broker.newest_image().await?;
        let catalog = &begin.catalog;
        match image.restore {
            None => {
                self.check_empty(&image, catalog).await?;
                check_routes(&image, catalog)?;
            }
            Some(state) if state.is_finished && begin.resume && state.backup == catalog.id => {
                return Err(BackupError::AlreadyRestored);
            }
            Some(state) if state.is_finished => return Err(ClusterUse::Restored.into()),
            Some(state) if begin.resume && state.backup == catalog.id => {}
            Some(_) if begin.resume => return Err(BackupError::OtherBackup),
            Some(_) => return Err(BackupError::OtherRestore),
        }

        self.check_fits(&image, begin)?;
        let gap = OffsetGap::checked(begin.offset_gap)?;
        gap::check_raisable(&self.core, catalog).await?;

        let expected = image.restore;
        let run = Uuid::from_bytes(self.core.env.random_uuid());
        let state = RestoreState {
            backup: catalog.id,
            run,
            is_finished: false,
        };
        let continuation = continuation(catalog, &image, self.core.env.wall_ms());
        let metadata = &self.core.metadata;
        metadata
            .propose(Command::SetRestore {
                expected,
                state,
                offset_floor: Some(gap.map_or(continuation.base, OffsetGap::floor)),
            })
            .await?;

        // The broker defaults precede the topics, because a different default retention would
        // delete records.
        let defaults = Command::AlterBrokerConfigs {
            set: catalog.broker_configs.clone(),
            delete: Vec::new(),
        };
        metadata.propose(defaults).await?;

        // The clock steps also precede the topics: without the steps, records from a clock that was
        // behind would look old.
        if !catalog.clock_steps.is_empty() {
            let command = Command::RestoreClockSteps {
                steps: catalog.clock_steps.clone(),
                now_ms: self.core.env.wall_ms(),
            };
            metadata.propose(command).await?;
        }

        let image = self.make_room_for_presence(catalog).await?;
        let mut warnings = gap::raise(&self.core, catalog).await?;
        for topic in catalog
            .topics
            .iter()
            .filter(|topic| image.topic(&topic.name).is_none())
        {
            let restored = self
                .restore_backed_up(topic, continuation, gap, stored, &mut warnings)
                .await;
            restored.map_err(|error| BackupError::TopicNotCreated {
                name: topic.name.clone(),
                error,
            })?;
        }

        let gaps = catalog.topics.iter().flat_map(|topic| &topic.gaps);
        for (partition, gaps) in
            Vec::from_iter(gaps.filter(|(id, _)| stored.contains_key(id)).cloned())
        {
            metadata
                .propose(Command::NoteGaps { partition, gaps })
                .await?;
        }

        // The revocations precede the ACLs, so that a revoked Kafka client never has rights.
        for command in revocation_commands(catalog, &self.core.image()) {
            metadata.propose(command).await?;
        }
        for command in commands(catalog, self.core.env.wall_ms()) {
            metadata.propose(command).await?;
        }
        for command in schema_commands(catalog, &image) {
            metadata.propose(command).await?;
        }
        restore_routes(&self.core, catalog).await?;

        if catalog.has(Store::Delayed) {
            InternalTopic::create(&self.core, mqtt::DELAYED_TOPIC, mqtt::DELAYED_PARTITIONS)
                .await?;
        }
        for store in [Store::Shares, Store::SetAside] {
            self.create_store(catalog, store).await?;
        }

        Ok(Restored { run, warnings })
    }

    /// Creates the internal topic that `store` names for a restore, with the backup's partition
    /// count, because the records of a group or a link are located by partition.
    async fn create_store(&self, catalog: &Catalog, store: Store) -> Result<(), BackupError> {
        if let Some(count) = catalog.stores.get(&store) {
            InternalTopic::create(&self.core, store.topic_name(), *count).await?;
        }
        Ok(())
    }

    /// Deletes the presence topic that this cluster created at startup, if the backup has a
    /// different one. The restored positions of sessions and groups refer to the backup's topic.
    /// Returns the updated metadata.
    async fn make_room_for_presence(&self, catalog: &Catalog) -> Result<Arc<Image>, BackupError> {
        if let Some(own) = self.core.image().presence_topic()
            && catalog
                .topics
                .iter()
                .any(|topic| topic.name == own.name && topic.id != own.id)
        {
            let delete = Command::DeleteTopic { id: own.id };
            self.core.metadata.propose(delete).await?;
        }
        Ok(self.broker.newest_image().await?)
    }

    async fn check_empty(&self, image: &Image, catalog: &Catalog) -> Result<(), BackupError> {
        if image.cluster_id == catalog.cluster_id {
            return Err(ClusterUse::SameCluster.into());
        }
        // Tiered topics are allowed, because `mainstem tier restore` runs first.
        let mut topics = image
            .topics_by_id
            .values()
            .filter(|topic| !topic.is_brokers_own());
        if let Some(topic) =
            topics.find(|topic| !topic.may_have_objects() && !catalog.has_topic(topic.id))
        {
            return Err(ClusterUse::Topic(topic.name.clone()).into());
        }
        for store in [Store::Offsets, Store::Sessions] {
            for partition in 0..store.partition_count(&self.core) {
                let chunks = self.chunks(store, partition).await?;
                if chunks.iter().any(|chunk| chunk.count() > 0) {
                    return Err(ClusterUse::OffsetsOrSessions.into());
                }
            }
        }
        Ok(())
    }

    fn check_fits(&self, image: &Image, begin: &Begin) -> Result<(), BackupError> {
        let catalog = &begin.catalog;
        let required = catalog.feature_level.unwrap_or_default();
        let current = image.feature_level;
        if current < required {
            let too_low = ApplyError::FeatureLevelTooLow { required, current };
            return Err(BackupError::FeatureLevel(too_low));
        }

        if catalog.security.was_enabled && self.broker.security().is_none() {
            return Err(BackupError::NeedsSecurity);
        }

        let present = Store::Shares.partition_count(&self.core);
        if present > 0
            && catalog
                .stores
                .get(&Store::Shares)
                .is_some_and(|count| *count != present)
        {
            return Err(ClusterUse::ShareGroups.into());
        }

        for topic in &catalog.topics {
            let name = &topic.name;
            let present = image.topics.get(&topic.name);
            let is_replaced = image
                .topic(name)
                .is_some_and(|existing| existing.is_presence());
            if present.is_some_and(|id| *id != topic.id) && !is_replaced {
                return Err(ClusterUse::NameTaken(name.clone()).into());
            }
            // An empty topic with the same id would cause the tiered objects to be deleted as
            // orphans.
            if topic.is_tiered && present.is_none() && !begin.without_tier {
                return Err(BackupError::NeedsTierRestore(name.clone()));
            }
        }

        Ok(())
    }

    /// Returns the partition count with which a topic is restored. The count of `mqtt.presence` is
    /// that of this cluster's `__mqtt_sessions`.
    pub(super) fn restored_partitions(&self, topic: &CatalogTopic) -> usize {
        if topic.origin == TopicOrigin::Internal && topic.name == PRESENCE_TOPIC {
            Store::Sessions.partition_count(&self.core).unsigned_abs() as usize
        } else {
            topic.ends.len()
        }
    }

    async fn restore_backed_up(
        &self,
        topic: &CatalogTopic,
        continuation: Continuation,
        gap: Option<OffsetGap>,
        stored: &Partitions,
        warnings: &mut Vec<String>,
    ) -> Result<(), TopicError> {
        let brokers = self
            .core
            .image()
            .brokers
            .values()
            .filter(|broker| broker.stays())
            .count();
        let replicas = restored_replicas(topic.replication_factor, brokers);
        let name = topic.name.clone();
        let mut configs = topic.configs.clone();
        let mut layers = topic.layers.clone();
        if replicas < topic.replication_factor {
            warnings.push(format!(
                "topic {name}: lowered the replication factor to {replicas}"
            ));
        }

        if topic.is_tiered {
            configs.remove("remote.storage.enable");
            warnings.push(format!("topic {name}: created without tiering"));
        }

        let here = Retention::of(&resolve_restored(&self.core, &configs, layers.as_ref()));
        for (key, value) in topic
            .retention
            .iter()
            .flat_map(|retention| retention.overrides(here))
        {
            warnings.push(format!(
                "topic {name}: set {key}={value} as in the old cluster, because this cluster's \
                 default would delete records"
            ));
            if let Some(layers) = &mut layers {
                layers.chosen.insert(key.to_owned(), value.clone());
            }
            configs.insert(key.to_owned(), value);
        }

        let count = self.restored_partitions(topic);
        if count != topic.ends.len() {
            warnings.push(format!(
                "topic {name}: has {count} partitions instead of {}, as mqtt.sessions.partitions \
                 requires; its consumers read any restored records again, at new offsets",
                topic.ends.len()
            ));
        }

        // The `seq` of a presence record is its offset, and must never fall.
        let own_gap = if topic.origin == TopicOrigin::Internal {
            None
        } else {
            gap
        };
        let indexes = (0..).take(count).map(PartitionIndex);
        let histories = Vec::from_iter(
            indexes.map(|index| self.history(topic, index, continuation, own_gap, stored)),
        );
        warnings.extend(own_gap.and_then(|gap| gap.raise_warning(&name, &histories)));

        let restored = RestoredTopic {
            id: topic.id,
            name,
            origin: topic.origin,
            replication_factor: replicas,
            configs,
            partitions: Vec::new(),
            overflow_levels: Vec::new(),
            first_producer_id: continuation.first_producer_id,
            layers,
            offset_floor: gap.map(OffsetGap::floor),
            has_sparkplug_metrics: topic.has_sparkplug_metrics,
        };
        let created = self
            .core
            .topic_admin
            .restore_topic(restored, histories)
            .await;
        created.map(drop)
    }

    /// Describes a partition's restored segments, and the offset at which it continues.
    fn history(
        &self,
        topic: &CatalogTopic,
        index: PartitionIndex,
        continuation: Continuation,
        gap: Option<OffsetGap>,
        stored: &Partitions,
    ) -> History {
        let stored = stored.get(&PartitionId {
            topic: topic.id,
            index,
        });
        let sealed = stored.map_or_else(Vec::new, |records| records.segments(self.core.node_id()));

        // Without records, every old position continues at the first new offset, without a reset.
        let log_start = stored.map_or(Offset::ZERO, |records| records.log_start);
        let old_end = topic
            .ends
            .get(index.0.unsigned_abs() as usize)
            .map_or(log_start, |(end, _)| log_start.max(*end));
        let hidden = topic
            .shown_ends
            .binary_search_by_key(&index, |(index, _)| *index);
        let shown_end = hidden.map_or(old_end, |place| topic.shown_ends[place].1);
        let records_end = sealed.last().map_or(shown_end, |last| last.end);

        let mut history = History {
            base: gap.map_or(continuation.base, |gap| gap.after(records_end).max(old_end)),
            epoch: continuation.epoch,
            log_start,
            tier: None,
            sealed,
            records_end,
        };
        gap::fill(&self.core, &mut history);
        history
    }

    pub(super) async fn check_run(
        &self,
        caller: &Caller,
        run: Uuid,
    ) -> Result<RestoreState, BackupError> {
        self.check_super_user(caller)?;
        let image = self.broker.newest_image().await?;
        match image.restore {
            Some(state) if image.is_restoring_in(run) => Ok(state),
            _ => Err(BackupError::TakenOver),
        }
    }

    /// Restores one batch of a backup's users, offsets, sessions or messages into the internal
    /// topic. `run` is the id that began the restore.
    ///
    /// # Errors
    /// The run is not the current one, a record is invalid, or its partition is unavailable.
    pub async fn restore_chunk(
        &self,
        caller: &Caller,
        run: Uuid,
        mut chunk: Chunk,
    ) -> Result<(), TopicError> {
        self.check_run(caller, run).await?;
        if chunk.store == Store::Retained && !chunk.records.is_empty() {
            let image = self.core.image();
            let records = &mut chunk.records;
            records.retain(|(_, value)| !mqtt::is_presence_entry(&image, &value.0));
            if records.is_empty() {
                return Ok(());
            }
        }

        let users = self.broker.security().map(|enabled| enabled.users());
        let now = self.core.env.wall_ms();
        let backed_up = chunk
            .records
            .into_iter()
            .map(|(key, value)| (key.0, value.0));
        if let (Store::Users, Some(users)) = (chunk.store, users) {
            return users.restore_in(run, backed_up.collect()).await;
        }

        let records = backed_up
            .map(|(key, value)| {
                let value = match chunk.store {
                    Store::Users => None,
                    Store::Offsets => with_commit_time(value, now),
                    Store::Sessions => mqtt::restored_session(&key, value, users, now),
                    Store::Retained => mqtt::restored_retained(&value, users),
                    Store::Delayed => mqtt::restored_delayed(value, users),
                    Store::Shares | Store::SetAside => Some(value.into()),
                };
                let key = key.into();
                let value = Some(value?);
                Some(KeyValue { key, value })
            })
            .collect::<Option<Vec<KeyValue>>>()
            .filter(|records| !records.is_empty())
            .ok_or(BackupError::InvalidRecords)?;

        let source = PartitionIndex(chunk.partition);
        let restored = self.restore_records(run, chunk.store, source, records);
        Ok(Box::pin(restored).await?)
    }

    /// Ends a restore, after which the cluster serves clients.
    ///
    /// # Errors
    /// The run is not the current one.
    pub async fn finish_restore(&self, caller: &Caller, run: Uuid) -> Result<(), TopicError> {
        let before = self.check_run(caller, run).await?;
        let command = Command::SetRestore {
            expected: Some(before),
            state: RestoreState {
                is_finished: true,
                ..before
            },
            offset_floor: None,
        };
        self.core.metadata.propose(command).await?;
        Ok(())
    }
}

/// Sets the commit time of a committed offset to `now_ms`, so that the expiry starts afresh. The
/// commit time is the last field of the value.
fn with_commit_time(mut value: Vec<u8>, now_ms: i64) -> Option<Bytes> {
    if value.starts_with(&[0, 3]) {
        *value.last_chunk_mut()? = now_ms.to_be_bytes();
    }
    Some(value.into())
}

/// Returns the commands that restore the topics' schemas. A topic that `mainstem tier restore` has
/// created keeps a schema that was set since.
fn schema_commands(catalog: &Catalog, image: &Image) -> Vec<Command> {
    catalog
        .topics
        .iter()
        .filter(|topic| topic.schema.is_some() && !image.schemas.contains_key(&topic.id))
        .map(|topic| {
            Command::AlterSchema(AlterSchema {
                topic: topic.id,
                expected: None,
                schema: topic.schema.clone(),
            })
        })
        .collect()
}

/// Returns the commands that create the links. The links are paused, because the backed-up cluster
/// may still be sending to the same remotes.
fn link_commands(catalog: &Catalog) -> impl Iterator<Item = Command> {
    catalog.links.iter().map(|(name, link)| {
        let mut link = (**link).clone();
        link.paused = true;
        Command::AlterLink(mainstem_metadata::links::AlterLink {
            name: name.clone(),
            expected: None,
            link: Some(link.into()),
        })
    })
}

/// Returns the commands that restore the revocations of certificates. A name that this cluster has
/// already revoked is left out, because that revocation may be later than the backup's certificates.
fn revocation_commands(catalog: &Catalog, image: &Image) -> Vec<Command> {
    let security = &catalog.security;
    let mut names = Vec::from_iter(security.revoked_names.iter().cloned());
    names.retain(|name| !image.security.revoked_names.contains(name));
    let command = |names: &[String]| {
        let reissued = names.iter().flat_map(|name| security.reissued_to(name));
        Command::AlterRevocations {
            revoke: names.to_vec(),
            record: reissued.cloned().collect(),
        }
    };
    names.chunks(ITEMS_PER_COMMAND).map(command).collect()
}

/// Returns the commands that restore links, group configs, the routes of first levels, ACLs, quotas
/// and bans.
fn commands(catalog: &Catalog, now_ms: i64) -> Vec<Command> {
    let mut commands: Vec<_> = link_commands(catalog).collect();
    let groups = catalog.group_configs.clone().into_iter();
    commands.extend(groups.map(|(group, set)| Command::AlterGroupConfigs {
        group,
        set,
        delete: Vec::new(),
    }));

    for (level, route) in &catalog.levels {
        let level = level.clone();
        let target = route.target;
        if !matches!(target, RouteTarget::OwnTopic(id) if !catalog.has_topic(id)) {
            commands.push(Command::DecideRoute { level, target });
        }
    }

    let security = &catalog.security;
    let acls: Vec<_> = security.acls.iter().cloned().collect();
    commands.extend(
        acls.chunks(ITEMS_PER_COMMAND)
            .map(|add| Command::AlterAcls {
                add: add.to_vec(),
                remove: Vec::new(),
            }),
    );

    let quotas: Vec<_> = security
        .quotas
        .iter()
        .flat_map(|(entity, quotas)| {
            quotas.iter().map(|(key, value)| QuotaChange {
                entity: entity.clone(),
                key: *key,
                value: Some(*value),
            })
        })
        .collect();
    commands.extend(
        quotas
            .chunks(ITEMS_PER_COMMAND)
            .map(|changes| Command::AlterQuotas {
                changes: changes.to_vec(),
            }),
    );

    let bans: Vec<_> = security.bans.clone().into_iter().collect();
    commands.extend(
        bans.chunks(ITEMS_PER_COMMAND)
            .map(|add| Command::AlterBans {
                add: add.to_vec(),
                remove: Vec::new(),
                now_ms,
            }),
    );

    commands
}
