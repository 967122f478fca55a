//! Derives retained entries from the records of a partition. The leader runs one task per
//! partition, which works in log order and in batches.
//!
//! The task has two cursors. Records with the RETAIN flag are derived up to the high watermark, because
//! their publishers wait for that. With `mqtt.retained=last-value`, all keyed records are derived up to
//! the last stable offset.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

use mainstem_broker_core::{Isolation, coordinator::KeyValue};
use mainstem_broker_mapping as mapping;
use mainstem_broker_mqtt_base::{
    PublishError, advanced,
    drops::Dropped,
    is_guarded_certificate,
    limits::{FOLLOW_READ_BYTES, RETRY_PAUSE, STORED_PACKET_BYTES_MAX},
    scan::{Scan, Scanned, inspect},
};
use mainstem_config::MqttRetained;
use mainstem_log::{Chunk, Partition, Read};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{BatchHeader, Batches, LeaderEpoch, Offset, PartitionId, TimestampMs};

use super::{
    Place, Retained,
    admit::Reservation,
    certificates::{Births, certificate_of},
    deferred::DeferredEntries,
    records::{Entry, Key, encode_progress},
    source::{Source, has_led_since},
    store::{Writes, Written, bytes_of, unavailable},
};
use crate::limits::RETAINED_PAGE_BYTES;

/// The topics whose last values are retained, as of an image of the metadata.
#[derive(Default)]
pub(super) struct LastValueTopics {
    image: Arc<Image>,
    topics: Arc<[Arc<Topic>]>,
}

/// The kind of records that a pass over the log derives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Records with the RETAIN flag, and Sparkplug births.
    Flagged,
    /// Keyed records below the last stable offset, except aborted ones.
    Stable,
    /// Keyed records outside transactions, up to the high watermark.
    Ahead,
}

/// The latest record of an MQTT topic in one read.
#[derive(Clone)]
pub(super) struct Derived {
    pub(super) place: Place,
    pub(super) records: Vec<KeyValue>,
    is_deletion: bool,
    /// True if this record and the topic's earlier ones in the read are values of QoS 0.
    pub(super) is_deferrable: bool,
    /// True if the record was checked against the limits when published, or is a presence record,
    /// which is exempt.
    is_admitted: bool,
    /// True if a Kafka producer wrote the record, and so chose the timestamp.
    is_produced: bool,
}

/// The latest record of each MQTT topic.
pub(super) type Latest = BTreeMap<String, Derived>;

// === impl Pass ===

impl Pass {
    fn isolation(self) -> Isolation {
        match self {
            Self::Stable => Isolation::ReadCommitted,
            Self::Flagged | Self::Ahead => Isolation::ReadUncommitted,
        }
    }

    /// Removes the batches that have nothing for this pass, so that they are not decoded.
    fn narrow(self, chunk: &mut Chunk) {
        let is_wanted = |header: &BatchHeader| match self {
            Self::Flagged => header.attributes.is_mqtt(),
            Self::Stable => true,
            Self::Ahead => !header.attributes.is_transactional(),
        };
        let batches = chunk.batches.drain(..).flat_map(Batches::new).flatten();
        let wanted = batches.filter_map(|(header, bytes)| is_wanted(&header).then_some(bytes));
        chunk.batches = wanted.collect();
    }
}

// === impl Retained ===

impl Retained {
    /// The topics with `mqtt.retained=last-value` that subscribers may read, in the order of their ids.
    pub(super) fn last_value_topics(&self) -> Arc<[Arc<Topic>]> {
        let image = self.core.image();
        let mut known = self.last_value_topics.lock();
        if known.image.version < image.version {
            let mut ids = image.affected_topics(&known.image);
            ids.extend(known.topics.iter().map(|topic| topic.id));
            ids.sort_unstable();
            ids.dedup();
            known.topics = ids
                .into_iter()
                .filter_map(|id| image.topic_by_id(id))
                .filter(|topic| self.retains_last_values(topic))
                .cloned()
                .collect();
            known.image = image;
        }
        known.topics.clone()
    }

    /// Whether every keyed record of a partition is retained.
    pub fn is_last_value(&self, id: PartitionId) -> bool {
        let image = self.core.image();
        image
            .topic_by_id(id.topic)
            .is_some_and(|topic| self.retains_last_values(topic))
    }

    /// True if the last record of each key of `topic` counts as a retained message.
    pub fn retains_last_values(&self, topic: &Topic) -> bool {
        if topic.is_presence() {
            return true;
        }
        // Most topics do not have the key, and their configs need not be resolved.
        topic.configs.contains_key("mqtt.retained") && {
            let config = self.core.partitions.topic_config(topic);
            config.mqtt_retained == MqttRetained::LastValue
                && mapping::is_readable(mapping::access(topic, &config))
        }
    }

    /// Whether subscribers get a topic's records before their transactions commit.
    pub fn reads_uncommitted(&self, topic: &Topic) -> bool {
        self.core.partitions.topic_config(topic).mqtt_isolation
            == mainstem_config::Isolation::ReadUncommitted
    }

    /// Returns the start offset of a subscription in a partition that ends at `end`. Last values
    /// after an open transaction are not retained yet, so the subscription starts before those
    /// records and would otherwise never get them.
    pub async fn start_of(&self, topic: &Topic, id: PartitionId, end: Offset) -> Offset {
        if !self.retains_last_values(topic) || self.reads_uncommitted(topic) {
            return end;
        }
        let ends = Box::pin(self.core.routing.leader_ends(id)).await;
        ends.map_or(end, |ends| ends.stable_end.min(end))
    }

    /// Wakes the tasks of the partitions whose leaders, replicas or configs change, and the sweep.
    pub(super) async fn watch_metadata(self: Arc<Self>) {
        let mut changes = self.core.partitions.partition_changes();
        let mut routes_version = 0;
        while let Some(ids) = changes.wait().await {
            let image = self.core.image();
            let version = image.mqtt_routes.version();
            if std::mem::replace(&mut routes_version, version) != version {
                // A scan from an old mark would meet records that another Kafka topic has replaced.
                for source in self.all_sources() {
                    source.request_mark_if_behind(&self.core);
                }
            }
            let mut is_sweep_due = self.index.read().overtaken().next().is_some();
            for id in ids {
                if self.is_last_value(id) && self.core.partitions.leads(id) {
                    self.source(id);
                }
                let source = self.known_source(id);
                if let Some(source) = &source {
                    source.wake.notify_one();
                }
                let has_remains = || source.is_some() || self.index.read().has_messages_of(id);
                is_sweep_due |= id == self.store.topic.partition_id(id.index)
                    || (image.partition(id).is_none() && has_remains());
            }
            if is_sweep_due {
                self.sweep.notify_one();
            }
        }
    }

    /// Runs the derive task of a source. Each round moves a cursor forward, or waits.
    pub(super) async fn derive(self: Arc<Self>, source: Arc<Source>) {
        let mut loaded_since = None;
        let mut deferred = DeferredEntries::new(&self);
        loop {
            if loaded_since
                .take_if(|since| !has_led_since(&self.core, source.id, *since))
                .is_some()
            {
                // Another leader may have stored later entries and deletions since.
                deferred.clear();
                if source.rewind_to_deferred() {
                    // A failed partition stays readable without a leader, and would be scanned and
                    // rewound without end.
                    let woken = source.wake.notified();
                    let _ = self.core.env.timeout(RETRY_PAUSE, woken).await;
                }
            }
            let Ok(partition) = self.core.partitions.partition(source.id) else {
                source.wake.notified().await;
                continue;
            };
            let step = self.step(&source, &partition, &mut loaded_since, &mut deferred);
            if let Err(error) = step.await {
                if self.core.partitions.leads(source.id) {
                    tracing::warn!(
                        %error,
                        partition = %self.core.node.partition_name(source.id),
                        "failed to store retained messages; retrying"
                    );
                }
                self.core.env.sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Derives one read for each cursor that is behind, or waits until there may be more.
    async fn step(
        self: &Arc<Self>,
        source: &Source,
        partition: &Partition,
        loaded_since: &mut Option<LeaderEpoch>,
        deferred: &mut DeferredEntries<'_>,
    ) -> Result<(), PublishError> {
        if loaded_since.is_none() {
            // Learn where the former leader stopped, and which entries that leader wrote.
            let store = &self.store;
            let epoch = partition.epoch();
            store.reach_all(store.indexes()).await;
            store.reach(source.store_index).await?;
            *loaded_since = Some(epoch);
        }
        if source.owes_mark() {
            Box::pin(self.write_first_mark(source, partition)).await?;
        }

        let topic = self.core.image().topic_by_id(source.id.topic).cloned();
        let last_values = topic.filter(|topic| self.retains_last_values(topic));
        let unscanned = source.unscanned(&self.core, partition);
        let follows = last_values.is_some() || unscanned.is_some();
        let _subscription = follows.then(|| partition.subscribe(&source.wake));

        let mut has_worked = false;
        if let Some(from) = unscanned.filter(|from| *from < partition.ends().committed_end) {
            let (mut latest, next) = self.read_latest(partition, Pass::Flagged, from).await?;
            deferred.take_from(&mut latest, self, &source.deferred);
            if !deferred.latest().is_empty() {
                source.note_deferred(from);
            }
            let written = self.store_latest(source.id, Pass::Flagged, latest).await?;
            source.advance(next);
            if last_values.is_some() {
                // The other cursor skips records that are in the index, so wait until these entries
                // are applied.
                self.store.wait_for(written).await;
            }
            self.release_outdated(source).await;
            has_worked = true;
        }

        let is_urgent = last_values.is_some() || deferred.is_over_budget();
        if source.are_deferred_due(is_urgent) {
            let latest = deferred.latest().clone();
            let written = self.store_latest(source.id, Pass::Flagged, latest).await?;
            deferred.clear();
            source.note_deferred_stored();
            if last_values.is_some() {
                self.store.wait_for(written).await;
            }
        }

        if let Some(topic) = &last_values {
            has_worked |= self.derive_last_values(source, partition, topic).await?;
        }
        if let Some(at) = source.take_due_mark() {
            self.write_mark(source, at).await?;
        }

        if has_worked {
            tokio::task::yield_now().await
        } else {
            source.wake.notified().await
        }
        Ok(())
    }

    /// Derives one read of last values. Returns whether there was anything to read.
    async fn derive_last_values(
        self: &Arc<Self>,
        source: &Source,
        partition: &Partition,
        topic: &Topic,
    ) -> Result<bool, PublishError> {
        let mut progress = *source.progress().borrow();
        let ends = partition.ends();
        if progress.stable < ends.stable_end {
            (progress.stable, _) = self.pass(partition, Pass::Stable, progress.stable).await?;
            progress.seen = progress.seen.max(progress.stable);
        } else if progress.seen < ends.committed_end && self.reads_uncommitted(topic) {
            let written;
            (progress.seen, written) = self.pass(partition, Pass::Ahead, progress.seen).await?;
            // The stable pass must see these entries, because that pass finds earlier records.
            self.store.wait_for(written).await;
        } else {
            return Ok(false);
        }
        let record = Key::Progress(source.id).record(Some(encode_progress(progress)));
        self.store
            .write_batch(source.store_index, vec![record])
            .await?;
        source.learn_progress(progress);
        Ok(true)
    }

    /// Reads once at `from` and stores the entries. Returns the offset at which to continue, and
    /// the ends of the writes.
    async fn pass(
        self: &Arc<Self>,
        partition: &Partition,
        pass: Pass,
        from: Offset,
    ) -> Result<(Offset, Written), PublishError> {
        let (latest, next) = self.read_latest(partition, pass, from).await?;
        Ok((next, self.store_latest(partition.id(), pass, latest).await?))
    }

    /// Reads once at `from`, and stores the certificates of the births among the records. Returns
    /// the latest retained record of each topic, and the offset at which to continue.
    async fn read_latest(
        &self,
        partition: &Partition,
        pass: Pass,
        from: Offset,
    ) -> Result<(Latest, Offset), PublishError> {
        let id = partition.id();
        let isolation = pass.isolation();
        let read = Read {
            from,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end: isolation.end_of(&partition.ends()),
        };
        let found = self
            .core
            .routing
            .read_replica_isolated(partition, read, isolation);
        let Some((mut chunk, is_corrupt)) = advanced(found.await, from) else {
            return Err(unavailable(&self.core, id, &"failed to read the log"));
        };
        if is_corrupt {
            tracing::error!(
                partition = %self.core.node.partition_name(id),
                %from,
                end = %chunk.next,
                "skipped corrupt records; retained messages among them are lost"
            );
        }

        pass.narrow(&mut chunk);
        let mut births = Births::new();
        let collected = self.collect(id, pass, &chunk, from, &mut births);
        if !births.is_empty() {
            Box::pin(self.store_certificates(births)).await?;
        }
        Ok(collected)
    }

    /// Stores the entries of a partition's records, and returns the ends of the writes.
    async fn store_latest(
        self: &Arc<Self>,
        id: PartitionId,
        pass: Pass,
        mut latest: Latest,
    ) -> Result<Written, PublishError> {
        latest.retain(|topic, derived| !self.precedes_certificate(topic, derived.place));
        self.drop_superseded(id, &mut latest).await?;
        let _reservations = match pass {
            Pass::Flagged => Vec::new(),
            Pass::Stable | Pass::Ahead => self.enforce_limits(&mut latest).await,
        };
        let mut writes = Writes::default();
        for (topic, derived) in latest {
            let index = self.store.index_of(&topic);
            // No publish waits for a partition that has failed to load, and such a partition must
            // not hold up the others.
            if pass != Pass::Flagged || self.store.check(index).is_ok() {
                writes.push(index, derived.records);
            }
        }
        self.store.write(writes).await
    }

    /// Returns the latest record of each topic in `chunk`, and the offset at which to continue.
    /// Stops early if the chunk decompresses to many bytes.
    fn collect(
        &self,
        id: PartitionId,
        pass: Pass,
        chunk: &Chunk,
        from: Offset,
        births: &mut Births,
    ) -> (Latest, Offset) {
        let mut latest = Latest::new();
        let mut next = chunk.next;
        let mut bytes = 0;
        let image = self.core.image();
        let Some(topic) = image.topic_by_id(id.topic) else {
            return (latest, next);
        };

        let how = Scan {
            partition: id,
            core: &self.core,
            drops: &self.drops,
            kafka_topic: &topic.name,
            image: &image,
        };
        let skipped = inspect(&how, chunk, from, &mut String::new(), |scanned| {
            // A record whose key cannot be part of an MQTT topic gets the name of the Kafka topic.
            let is_keyed = scanned.view.has_key() && scanned.topic != topic.name;
            let is_last_value = pass != Pass::Flagged
                && is_keyed
                && !scanned.view.is_historical()
                && !is_guarded_certificate(&self.core, scanned.topic);
            let is_retained = scanned.view.retain() || is_last_value;
            let is_birth =
                pass == Pass::Flagged && self.certifies(scanned.topic) && !scanned.view.is_resent();
            if !is_retained && !is_birth {
                return ControlFlow::Continue(());
            }

            let is_produced = scanned.view.publisher().is_none();
            if is_produced && mapping::is_misrouted(&image, scanned.topic, &topic.name) {
                return ControlFlow::Continue(());
            }
            if bytes >= RETAINED_PAGE_BYTES {
                next = scanned.offset;
                return ControlFlow::Break(());
            }

            if is_birth {
                let certificate = certificate_of(id, scanned);
                bytes += certificate.message.queued_bytes();
                births.insert(certificate.topic.clone(), certificate);
            }
            if !is_retained {
                return ControlFlow::Continue(());
            }

            let mut derived = self.derived(topic, id, scanned);
            let earlier = latest.get(scanned.topic);
            derived.is_deferrable &= earlier.is_none_or(|earlier| earlier.is_deferrable);
            bytes += bytes_of(&derived.records);
            latest.insert(scanned.topic.to_owned(), derived);
            ControlFlow::Continue(())
        });

        if skipped > 0 {
            self.drops
                .record(Dropped::RoutedElsewhere, "", skipped, &topic.name);
        }
        (latest, next)
    }

    fn derived(&self, topic: &Topic, partition: PartitionId, scanned: &Scanned<'_>) -> Derived {
        let now = TimestampMs(self.core.env.wall_ms());
        let place = Place {
            partition,
            offset: scanned.offset,
            // Clamp the timestamp: a producer must not mark a removal, or outlast the publishes to
            // other partitions.
            timestamp: scanned.arrival.min(now).max(TimestampMs::NONE),
            is_certificate: false,
        };

        let message = scanned.message("");
        let is_admitted = message.retain || topic.is_presence();
        let is_too_large = message.payload.len() > self.core.config.mqtt.retained_bytes_max
            || message.queued_bytes() > STORED_PACKET_BYTES_MAX;
        let publisher = String::from_utf8_lossy(scanned.view.publisher().unwrap_or_default());
        let entry = if is_too_large && !is_admitted {
            // The former value must not pass for the last one.
            let why = Dropped::RetainedLimit;
            self.drops.record(why, &publisher, 1, &scanned.topic);
            Entry::deletion(place)
        } else {
            Entry {
                place,
                publisher: &publisher,
                qos: message.qos,
                properties: message.properties,
                payload: &message.payload,
                // Without RETAIN, the user in a record decides no access to the value.
                user: if message.retain {
                    scanned.view.user()
                } else {
                    None
                },
                login_rights: scanned.view.login_rights().map(Arc::new),
            }
        };

        Derived {
            place,
            records: entry.records(scanned.topic),
            is_deletion: entry.is_deletion(),
            // A two-way link must find its own records without having all entries stored.
            is_deferrable: entry.qos == mapping::QoS::AtMostOnce
                && !entry.is_deletion()
                && !publisher.starts_with(mainstem_broker_mqtt_base::LINK_CLIENT_PREFIX),
            is_admitted,
            is_produced: scanned.view.publisher().is_none(),
        }
    }

    /// Removes the records for which the index has the same or a later record. If the index has a
    /// message from another Kafka topic whose later timestamp does not count, a removal of that
    /// message is written ahead of the new entry.
    async fn drop_superseded(
        &self,
        id: PartitionId,
        latest: &mut Latest,
    ) -> Result<(), PublishError> {
        let is_foreign = |known: &Place| known.partition.topic != id.topic;
        let rival = |(topic, derived): (&String, &Derived)| {
            let known = self.index.read().latest(topic)?;
            let is_rival =
                !derived.place.is_after(&known) || (is_foreign(&known) && known.is_removal());
            (is_rival && !known.is_certificate).then(|| (topic.clone(), known))
        };
        let rivals: Vec<(String, Place)> = latest.iter().filter_map(rival).collect();

        let is_gone = |known: &Place| {
            is_foreign(known)
                && self
                    .core
                    .image()
                    .topic_by_id(known.partition.topic)
                    .is_none()
        };
        let needs_metadata = rivals
            .iter()
            .any(|(_, known)| !known.is_removal() && is_gone(known));
        if needs_metadata && !self.has_fresh_metadata().await {
            return Err(unavailable(&self.core, id, &"the metadata is unavailable"));
        }

        let image = self.core.image();
        let name = image.topic_by_id(id.topic).map_or("", |topic| &topic.name);
        for (topic, known) in rivals {
            let Some(derived) = latest.get_mut(&topic) else {
                continue;
            };
            // A scan after a crash must not bring back a message that was replaced after a change
            // of routes.
            let may_win = is_foreign(&known)
                && !mapping::is_routed_away(&image, &topic, name)
                && !mapping::precedes_route_change(&image, &topic, id, derived.place.offset);
            if may_win && known.is_removal() {
                continue;
            }
            if may_win && (derived.is_produced || is_gone(&known)) {
                let removal = Entry::deletion(known.removal()).records(&topic);
                derived.records.splice(..0, removal);
            } else {
                latest.remove(&topic);
            }
        }
        Ok(())
    }

    /// Removes the new topics that exceed the limits, and reserves room for the other topics.
    async fn enforce_limits(self: &Arc<Self>, latest: &mut Latest) -> Vec<Reservation> {
        let mut unchecked: Vec<(&String, &Derived)> = latest.iter().collect();
        let clears = |(topic, derived): &&(&String, &Derived)| {
            derived.is_deletion && self.index.read().contains(topic)
        };
        let freed = unchecked.iter().filter(clears).count();
        unchecked.retain(|(_, derived)| !derived.is_deletion && !derived.is_admitted);
        // The earlier records get the free room.
        unchecked.sort_unstable_by_key(|(_, derived)| derived.place.offset);
        let topics: Vec<&str> = unchecked.iter().map(|(topic, _)| topic.as_str()).collect();
        let reserved = self.reserve(&topics, freed).await;
        let answers = topics.iter().zip(&reserved);
        let rejected = answers.filter(|(_, reservation)| reservation.is_none());
        let rejected: Vec<String> = rejected.map(|(topic, _)| (*topic).to_owned()).collect();
        if let Some(first) = rejected.first() {
            let count = rejected.len() as u64;
            self.drops.record(Dropped::RetainedLimit, "", count, first);
        }
        for topic in &rejected {
            latest.remove(topic);
        }
        reserved.into_iter().flatten().collect()
    }
}
