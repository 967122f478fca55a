//! Applies a restore's changes: the store's marker, the MQTT routes, and the topics.

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use mainstem_admin_types::{tier::TopicOutcome, topic_text::TopicText};
use mainstem_metadata::{
    Command, FeatureLevel, Hole, Image, ManifestRef, RestoredTopic, TIER_HOLES_MAX, TierRecord,
    Topic,
    mqtt_routes::{MqttRoute, RouteChange, restore_order, topics_digest},
};
use mainstem_record::{Offset, TopicId};
use mainstem_tier::{Key, Marker, Origin, Recovered, TopicDescription};

use super::{
    PARTITIONS_AT_ONCE, Restore, RestoreError, SEQ_GAP,
    plan::{RestorePlan, StoredTopic},
    planner::{
        Continuation, LoweredLimit, RetentionLimits, RouteAction, RouteConflict, RoutePlanner,
        RouteSource, SourceTopic, check_route_fits, needs_offsets, restored_replicas,
    },
    routes::{self, TopicRoutes},
};
use crate::{
    cluster::brokers::data_brokers,
    tier::describe,
    topics::{History, OffsetGap, configs::choices::resolve_restored},
};

fn outcome(topic: &Topic, restored: bool) -> TopicOutcome {
    let tiers = topic.partitions.iter().flat_map(|record| &record.tier);
    TopicOutcome {
        topic: topic.name.clone(),
        restored,
        partitions: topic.partitions.len(),
        replicas: topic.replication_factor,
        tier_bytes: tiers.map(|tier| tier.bytes).sum(),
    }
}

fn ends_of(topic: &StoredTopic) -> Vec<Offset> {
    topic
        .partitions
        .iter()
        .map(|partition| partition.manifest.end())
        .collect()
}

/// Returns the offset at which a partition continues after `gap`. The offset is not below the
/// boundary of any route, whether the cluster has the route or the store does.
fn base_after_gap(
    gap: OffsetGap,
    image: &Image,
    stored_routes: &[MqttRoute],
    topic: TopicId,
    index: usize,
    partition: &Recovered,
) -> Offset {
    let manifest = &partition.manifest;
    let gap_end = gap.after(manifest.end().max(manifest.log_start()));

    image
        .mqtt_routes
        .with_closures()
        .map(|route| &**route)
        .chain(stored_routes)
        .flat_map(|route| route.removed.iter().chain([&route.added]))
        .filter_map(|boundary| boundary.offsets.get(&topic)?.get(index))
        .copied()
        .fold(gap_end, Offset::max)
}

fn routes_of<'t>(topics: impl IntoIterator<Item = &'t StoredTopic>) -> Vec<MqttRoute> {
    let topics = topics.into_iter().map(|topic| TopicRoutes {
        id: topic.id,
        routes: &topic.details.routes,
        ends: ends_of(topic),
    });
    routes::merged(&topics.collect::<Vec<_>>())
}

/// Whether the topic of `route` is restored. A restore of all topics includes every route.
fn is_restored(plan: &RestorePlan, route: &MqttRoute) -> bool {
    !plan.is_partial
        || plan
            .topics
            .iter()
            .any(|topic| topic.description.name == route.topic)
}

fn planner(routes: &[MqttRoute]) -> RoutePlanner<'_> {
    RoutePlanner {
        source: RouteSource::TierStore,
        routes,
    }
}

/// Checks the order of the routes that `topics` record. The first topic is the newest.
fn check_versions(
    topics: &[&StoredTopic],
    image: &Image,
    is_partial: bool,
) -> Result<(), RouteConflict> {
    let wanted = routes_of(topics.iter().copied());
    let topics = topics.iter().map(|topic| SourceTopic {
        name: &topic.description.name,
        id: topic.id,
        ends: ends_of(topic),
    });
    let topics: Vec<_> = topics.collect();
    planner(&wanted).check_order(image, &topics, is_partial)
}

/// Fails if subscribers could not determine the order of the route changes after this restore.
fn check_order(
    plan: &RestorePlan,
    wanted: &[MqttRoute],
    image: &Image,
) -> Result<(), RestoreError> {
    let mut topics: Vec<&StoredTopic> = plan.topics.iter().collect();
    check_versions(&topics, image, plan.is_partial)?;
    if !topics.is_empty() && !plan.left_out.is_empty() {
        // A later restore would be rejected too late, because this restore rewrites the manifests
        // of the selected topics.
        topics.extend(&plan.left_out);
        topics.sort_by_key(|topic| std::cmp::Reverse(topic.origin.wall_ms));
        check_versions(&topics, image, plan.is_partial)?;
    }
    let table = &image.mqtt_routes;
    let mut left_out = wanted.iter().filter(|route| {
        !is_restored(plan, route) && !routes::keeps_offsets(wanted, route, table.all())
    });
    match left_out.find(|route| needs_offsets(wanted, route)) {
        Some(route) => Err(RestoreError::RouteLeftOut {
            filter: route.pattern.filter().to_owned(),
            topic: route.topic.clone(),
        }),
        None => Ok(()),
    }
}

impl Restore {
    /// Fails if a route would take MQTT topics from a Kafka topic of this cluster, or if the order
    /// of route changes would be lost.
    pub(super) fn check_routes(&self, plan: &RestorePlan) -> Result<(), RestoreError> {
        let image = self.core.image();
        let mut wanted = routes_of(&plan.topics);
        check_order(plan, &wanted, &image)?;
        wanted.retain(|route| is_restored(plan, route));
        for route in &wanted {
            check_route_fits(&image, route, self.loses_topics, |_| true)?;
        }
        Ok(())
    }

    /// Writes `store.json`, after which the old cluster drops no more segments.
    pub(super) async fn take_over(&self) -> Result<(), RestoreError> {
        let marker = Marker::new(&self.core.image().cluster_id);
        marker
            .write(self.store())
            .await
            .map_err(RestoreError::store)?;
        self.audit("take-over-store", Marker::KEY);
        Ok(())
    }

    /// Restores the routes and topics of `plan`. Returns the selected topics, whether restored or
    /// already present.
    pub(super) async fn commit(&self, plan: RestorePlan) -> Result<Vec<TopicId>, RestoreError> {
        let total = plan.topics.iter().map(|topic| topic.partitions.len()).sum();
        self.begin_step("restoring partitions", total);
        if !self.core.image().tier.store_marked {
            self.core.metadata.propose(Command::MarkTierStore).await?;
        }
        self.tier.check().await.map_err(RestoreError::store)?;
        // The routes come before the topics, because a record's MQTT topic and each new manifest
        // depend on the routes.
        self.restore_routes(&plan).await?;
        self.warn_of_schemas(&plan.topics);
        let image = self.core.image();
        let mut ids = plan.present;
        let present = ids.iter().filter_map(|id| image.topic_by_id(*id));
        self.update(|status| status.topics = present.map(|topic| outcome(topic, false)).collect());
        for topic in plan.topics {
            ids.push(topic.id);
            self.restore_repartitions(&topic).await?;
            let name = topic.description.name.clone();
            let restored = self.restore_topic(topic, plan.continuation).await;
            restored.map_err(|error| error.of_topic(&name))?;
        }
        Ok(ids)
    }

    /// Names the topics that had a schema, and those whose manifests do not say so.
    fn warn_of_schemas(&self, topics: &[StoredTopic]) {
        for (has_schema, verb) in [(Some(true), "have lost"), (None, "may have lost")] {
            let affected = topics
                .iter()
                .filter(|topic| topic.details.has_schema == has_schema);
            let mut names = Vec::from_iter(affected.map(|topic| topic.description.name.as_str()));
            names.sort_unstable();
            if !names.is_empty() {
                self.warn(format!(
                    "the store has no schemas, so these topics {verb} theirs: {}; restore a backup \
                     or run `mainstem schema set` before clients connect, or new messages are \
                     neither checked nor framed, and MQTT subscribers get producers' prefixes",
                    names.join(", ")
                ));
            }
        }
    }

    async fn restore_routes(&self, plan: &RestorePlan) -> Result<(), RestoreError> {
        let wanted = routes_of(&plan.topics);
        let planner = planner(&wanted);
        let first = self.core.image();
        let mut order = restore_order(&first, &wanted);
        order.retain(|(_, route, _)| {
            is_restored(plan, route)
                || routes::keeps_offsets(&wanted, route, first.mqtt_routes.all())
        });

        for (at, route, step) in order {
            let image = self.core.image();
            let described = format!("route {} to {}", route.pattern.filter(), route.topic);
            match planner.action(&image, at, step) {
                RouteAction::Skip => {}
                RouteAction::FilterTaken => {
                    self.warn(format!("skipped {described}: another route has its filter"));
                }
                RouteAction::Amend(change) => {
                    let command = Command::AlterMqttRoutes { change };
                    self.core.metadata.propose(command).await?;
                }
                RouteAction::Restore => {
                    let mut latest = image.clone();
                    loop {
                        // Clients may have created topics since the first check, and operators may have added routes.
                        check_route_fits(&latest, route, self.loses_topics, |_| true)?;
                        let topics = topics_digest(&latest);
                        let change = planner.restore(&image, at, topics);
                        let command = Command::AlterMqttRoutes { change };
                        let Err(error) = self.core.metadata.propose(command).await else {
                            break;
                        };
                        latest = self.core.image();
                        if topics_digest(&latest) == topics {
                            return Err(error.into());
                        }
                    }
                    self.audit("restore-route", &described);
                }
            }
        }

        Ok(())
    }

    async fn restore_repartitions(&self, topic: &StoredTopic) -> Result<(), RestoreError> {
        let ends = &topic.details.repartitions;
        if ends.is_empty() {
            return Ok(());
        }

        let change = RouteChange::RestoreRepartitions {
            topic: topic.id,
            ends: ends.clone(),
        };
        let command = Command::AlterMqttRoutes { change };
        self.core.metadata.propose(command).await?;
        Ok(())
    }

    async fn restore_topic(
        &self,
        mut topic: StoredTopic,
        continuation: Continuation,
    ) -> Result<(), RestoreError> {
        let first_producer_id = continuation.first_producer_id;
        let image = self.core.image();
        let mut description = topic.description;
        self.keep_retention(&mut description, &mut topic.details);

        let origin = Origin {
            next_producer_id: first_producer_id.max(image.next_producer_id),
            ..describe::origin(&self.core.env, &image)
        };

        let writes = topic
            .partitions
            .into_iter()
            .enumerate()
            .map(|(index, partition)| {
                let base = self.gap.map_or(continuation.base, |gap| {
                    base_after_gap(
                        gap,
                        &image,
                        &topic.details.routes,
                        topic.id,
                        index,
                        &partition,
                    )
                });
                let continuation = Continuation {
                    base,
                    ..continuation
                };
                self.write_manifest(partition, &description, origin.clone(), continuation)
                    .boxed()
            });
        let mut histories: Vec<History> = stream::iter(writes.collect::<Vec<_>>())
            .buffered(PARTITIONS_AT_ONCE)
            .try_collect()
            .await?;

        let name = description.name;
        if let Some(warning) = self
            .gap
            .and_then(|gap| gap.raise_warning(&name, &histories))
        {
            self.warn(TopicText::about(&name, warning));
        }

        // The last tiered segment may end with a gap.
        for (id, gaps) in &topic.details.gaps {
            if let Some(history) = histories.get_mut(id.index.0.unsigned_abs() as usize)
                && let Some(gap) = gaps
                    .skipped
                    .iter()
                    .find(|gap| gap.end == history.records_end)
            {
                history.records_end = gap.start;
            }
        }

        let wanted = description.replication_factor;
        let replicas = restored_replicas(wanted, data_brokers(&image).count());
        if replicas < wanted {
            let warning = format!(
                "topic {name}: lowered the replication factor from {wanted} to the number of \
                 brokers, {replicas}"
            );
            self.warn(TopicText::about(&name, warning));
        }

        // A manifest of a later level must not keep a held cluster from its records.
        let mut layers = topic.details.layers;
        if let Some(layers) = &mut layers {
            layers.grows &= image.feature_level >= FeatureLevel::V9;
        }

        let restored = RestoredTopic {
            id: topic.id,
            name,
            origin: topic.details.origin,
            replication_factor: replicas.max(1),
            configs: description.configs,
            partitions: Vec::new(),
            overflow_levels: topic.details.overflow_levels,
            first_producer_id,
            layers,
            offset_floor: self.gap.map(OffsetGap::floor),
            has_sparkplug_metrics: topic.details.has_sparkplug_metrics,
        };
        let created = self
            .core
            .topic_admin
            .restore_topic(restored, histories.clone())
            .await?;
        self.withdraw_unused(&created, &histories).await;

        for (partition, gaps) in topic.details.gaps {
            self.core
                .metadata
                .propose(Command::NoteGaps { partition, gaps })
                .await?;
        }

        self.audit("restore-topic", &format!("topic {}", created.name));
        self.update(|status| status.topics.push(outcome(&created, true)));
        Ok(())
    }

    /// Sets the retention that a topic had from the old cluster's defaults, if this cluster's
    /// defaults are shorter. The shorter defaults would delete the topic's history at once.
    fn keep_retention(&self, topic: &mut TopicDescription, details: &mut describe::Details) {
        let Some(old) = details.retention else { return };
        let here = resolve_restored(&self.core, &topic.configs, details.layers.as_ref());
        let new = RetentionLimits::of(&here);
        for LoweredLimit { name, old, new } in old.lowered_by(new) {
            topic.configs.insert(name.to_owned(), old.to_string());
            if let Some(layers) = &mut details.layers {
                layers.chosen.insert(name.to_owned(), old.to_string());
            }
            let warning = format!(
                "topic {}: set {name}={old} as in the old cluster, because this cluster's \
                 default of {new} would delete records",
                topic.name
            );
            self.warn(TopicText::about(&topic.name, warning));
        }
    }

    /// Writes the manifest that the partition continues from. The manifest records the jumps of the
    /// offset, the epoch and the producer ids, so that a later restore jumps further.
    async fn write_manifest(
        &self,
        recovered: Recovered,
        description: &TopicDescription,
        origin: Origin,
        continuation: Continuation,
    ) -> Result<History, RestoreError> {
        let Continuation { base, epoch, .. } = continuation;
        let mut manifest = recovered.manifest;
        let knows_log_start = recovered.flaws.is_empty();
        for flaw in recovered.flaws {
            let warning = format!("topic {}: damage {flaw}", description.name);
            self.warn(TopicText::about(&description.name, warning));
        }

        let end = manifest.end();
        let seq = recovered.seq.saturating_add(SEQ_GAP);
        let mut gaps = recovered.gaps.into_iter().peekable();
        // A gap between the log start and the first record stays a hole, so that no consumer there is reset.
        let first = gaps.next_if(|(start, next)| {
            *start == Offset::ZERO && !(knows_log_start && manifest.log_start() < next.base)
        });
        let log_start = manifest
            .log_start()
            .max(first.map_or(Offset::ZERO, |gap| gap.1.base));

        (manifest.topic, manifest.restored_base) =
            (description.clone(), base.max(recovered.reached));
        manifest.append(&[], end, epoch)?;
        let written = manifest
            .write(&self.core.env, self.store(), seq, origin)
            .await
            .map_err(RestoreError::store)?;
        self.count_done();

        let holes = gaps.map(|(start, next)| Hole {
            start: if start == Offset::ZERO {
                log_start
            } else {
                start
            },
            next_base: next.base,
            next_epoch: next.epoch,
        });
        let mut holes: Vec<Hole> = holes.collect();
        holes.drain(..holes.len().saturating_sub(TIER_HOLES_MAX));

        let is_readable = manifest.segments() > 0 && log_start < end;
        let log_start = if is_readable {
            log_start
        } else {
            // The log start is not `base`, because a consumer below the log start would be reset,
            // and would skip new records.
            log_start.max(end)
        };

        Ok(History {
            base,
            epoch,
            log_start,
            tier: Some(TierRecord {
                seq,
                manifest: Some(ManifestRef {
                    key: written.key.to_string(),
                    digest: written.digest.to_be_bytes(),
                }),
                end,
                bytes: manifest.bytes(),
                max_timestamp: manifest.newest(),
                holes,
            }),
            sealed: Vec::new(),
            records_end: end.max(log_start),
        })
    }

    /// Deletes this restore's manifests if a restore at another node has created the topic first.
    /// The manifests may be ahead of the commits, which would stop the uploads.
    async fn withdraw_unused(&self, topic: &Topic, histories: &[History]) {
        let pairs = topic
            .partitions
            .iter()
            .zip(histories.iter().flat_map(|history| &history.tier));
        let ahead = pairs.filter(|(record, tier)| tier.seq > record.tier_seq());
        let manifests = ahead.filter_map(|(_, tier)| tier.manifest.as_ref());
        let keys: Vec<Key> = manifests
            .filter_map(|manifest| Key::parse(&manifest.key))
            .collect();
        for key in keys {
            if let Err(error) = self.store().delete(&key.to_string()).await {
                self.warn(format!("failed to delete the unused {key}: {error}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::{
        FeatureLevel, TopicOrigin,
        mqtt_routes::{Boundary, RoutePattern},
    };
    use mainstem_record::{LeaderEpoch, PartitionId, PartitionIndex};
    use mainstem_tier::Manifest;
    use uuid::Uuid;

    use super::*;
    use crate::tier::describe::Details;

    /// A topic that ends at 9, with its offsets at the additions of `a/x` to `b`, and then `b/x` to `a`.
    fn stored(name: &str, number: u128, offsets: [i64; 2]) -> StoredTopic {
        let id = TopicId(Uuid::from_u128(number));
        let route = |filter: &str, topic: &str, version: u64, offset: i64| MqttRoute {
            pattern: RoutePattern::parse(filter, None).expect("a filter"),
            topic: topic.to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: Boundary {
                version,
                offsets: [(id, vec![Offset(offset)])].into(),
                is_settled: true,
                is_fenced: true,
            },
            removed: None,
        };
        let description = TopicDescription {
            name: name.to_owned(),
            ..TopicDescription::default()
        };
        let partition = PartitionId {
            topic: id,
            index: PartitionIndex(0),
        };
        let mut manifest = Manifest::new(partition, description.clone());
        manifest
            .append(&[], Offset(9), LeaderEpoch::NONE)
            .expect("raised");
        StoredTopic {
            id,
            description,
            details: Details {
                repartitions: Vec::new(),
                origin: TopicOrigin::Admin,
                routes: vec![
                    route("a/x", "b", 1, offsets[0]),
                    route("b/x", "a", 2, offsets[1]),
                ],
                overflow_levels: Vec::new(),
                retention: None,
                layers: None,
                gaps: Vec::new(),
                has_sparkplug_metrics: false,
                has_schema: None,
            },
            origin: Origin::default(),
            partitions: vec![manifest.into()],
        }
    }

    #[test]
    fn boundaries_that_cross_in_a_topic_that_is_left_out_reject_the_first_restore() {
        let image = Image {
            feature_level: FeatureLevel::FLOOR,
            ..Image::default()
        };
        let check = |in_a: [i64; 2]| {
            let plan = RestorePlan {
                takes_over: true,
                of_owner: None,
                is_partial: true,
                topics: vec![stored("b", 1, [2, 4])],
                left_out: vec![stored("a", 2, in_a)],
                present: Vec::new(),
                continuation: Continuation::above(std::iter::empty(), 0, 0, 0),
            };
            check_order(&plan, &routes_of(&plan.topics), &image).map_err(|error| error.to_string())
        };
        assert_eq!(check([5, 5]), Ok(()));
        assert!(check([5, 3]).is_err_and(|message| message.contains("all topics at once")));
    }
}
