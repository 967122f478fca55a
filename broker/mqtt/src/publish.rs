//! The checks of a publish, and its append.

use std::{
    fmt::Display,
    sync::{Arc, LazyLock},
};

use mainstem_broker_core::{
    Caller,
    routing::{AccessTicket, Leader, PartitionAccess},
};
use mainstem_broker_mapping::{QoS, RecordKey, topic};
use mainstem_broker_security::MqttRights;
use mainstem_config::{BATCH_BYTES_MAX, TopicConfig};
use mainstem_log::{Ack, Append, AppendError, Qos2Id};
use mainstem_metadata::Topic;
use mainstem_record::{
    BATCH_HEADER_BYTES, EncodedRecord, PartitionId, PartitionIndex, TimestampMs,
};
use tokio::sync::oneshot;

use crate::{
    Publish, PublishError, Rejection, Session, drops::Dropped, hub::Hub, retained::Candidate,
    routes::Via, session::append_error,
};

/// The most bytes that a record takes besides its encoded part: length, attributes, deltas.
const RECORD_FRAME_BYTES_MAX: usize = 21;

/// The Kafka topic that an MQTT topic goes to.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    topic: Arc<Topic>,
    via: Via,
    record_bytes_max: usize,
}

/// The last destination of a connection.
#[derive(Debug)]
pub(crate) struct RouteMemo {
    version: u64,
    level: String,
    destination: Destination,
    /// With security: each topic of the level or the route is checked by them.
    rights: Option<Arc<MqttRights>>,
}

/// A destination has to be resolved, for this version of the image.
pub(crate) struct Unresolved {
    version: u64,
}

/// An append that is enqueued on its partition.
#[derive(Debug)]
pub(crate) enum Enqueued {
    /// To be acknowledged when it completes.
    Append(AccessTicket),
    /// A task waits for it, and for what depends on it.
    Task(oneshot::Receiver<Result<(), PublishError>>),
}

/// The largest batch that a publish may make. Kafka's default `max.message.bytes` lies below what
/// CONNACK announces, so only a limit that somebody chose counts: the topic's own, or a lower one
/// for all topics.
fn batch_bytes_max(topic: &Topic, config: &TopicConfig) -> usize {
    static DEFAULT: LazyLock<TopicConfig> = LazyLock::new(TopicConfig::default);
    let is_chosen = topic.configs.contains_key("max.message.bytes")
        || config.max_message_bytes < DEFAULT.max_message_bytes;
    match is_chosen {
        true => usize::try_from(config.max_message_bytes).map_or(0, |max| max.min(BATCH_BYTES_MAX)),
        false => BATCH_BYTES_MAX,
    }
}

// === impl Destination ===

impl Destination {
    /// The record's key.
    pub(crate) fn key<'a>(&self, mqtt_topic: &'a str) -> RecordKey<'a> {
        match &self.via {
            Via::Route(route) => RecordKey::routed(&route.pattern, mqtt_topic),
            Via::FirstLevel => RecordKey::plain(topic::split_first_level(mqtt_topic).1),
            Via::Overflow => RecordKey::plain(Some(mqtt_topic)),
        }
    }

    pub(crate) fn is_overflow(&self) -> bool {
        matches!(self.via, Via::Overflow)
    }

    /// The partition of an MQTT topic: that of its key, as Kafka's partitioner would choose it.
    pub(crate) fn partition_index(&self, mqtt_topic: &str) -> PartitionIndex {
        self.key(mqtt_topic).partition(self.topic.partitions.len())
    }

    /// Whether its topic takes a record of this size.
    pub(crate) fn takes(&self, record_bytes: usize) -> bool {
        record_bytes + RECORD_FRAME_BYTES_MAX <= self.record_bytes_max
    }

    /// Whether both are the same topic, and count alike as overflow.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.topic.id == other.topic.id && self.is_overflow() == other.is_overflow()
    }
}

// === impl Session ===

impl Session {
    /// Where a publish goes, if the session's user may write it there.
    pub(crate) async fn destination(&self, mqtt_topic: &str) -> Result<Destination, PublishError> {
        match self.known_destination(mqtt_topic) {
            Ok(known) => known,
            Err(Unresolved { version }) => Box::pin(self.resolve(mqtt_topic, version)).await,
        }
    }

    /// As [`Session::destination`], if the last one that was resolved holds for `mqtt_topic`.
    pub(crate) fn known_destination(
        &self,
        mqtt_topic: &str,
    ) -> Result<Result<Destination, PublishError>, Unresolved> {
        let (level, _) = topic::split_first_level(mqtt_topic);
        let image = self.hub.core.image();
        let version = image.version;
        let route = image.mqtt_routes.find(mqtt_topic);
        let memo = self.route.lock();
        let known = memo.as_ref().filter(|memo| {
            let mut rights = self.hub.rules.iter().zip(&memo.rights);
            let is_same = match (&memo.destination.via, route) {
                (Via::Route(known), Some(route)) => Arc::ptr_eq(known, route),
                (Via::FirstLevel | Via::Overflow, None) => memo.level == level,
                _ => false,
            };
            memo.version == version
                && is_same
                && rights.all(|(rules, rights)| rules.is_current(rights))
        });
        let known = known.ok_or(Unresolved { version })?;
        let stored_in = &known.destination.topic.name;
        let allowed = Hub::check_write(known.rights.as_deref(), mqtt_topic, stored_in);
        Ok(allowed.map(|()| known.destination.clone()))
    }

    /// Finds the destination, and remembers it for the image's `version`.
    async fn resolve(&self, mqtt_topic: &str, version: u64) -> Result<Destination, PublishError> {
        let (level, _) = topic::split_first_level(mqtt_topic);
        self.hub.until_granted().await;
        let (caller, rights) = self.caller_and_rights()?;
        let destination = self.hub.destination(&caller, mqtt_topic, rights.as_deref());
        let destination = destination.await?;
        let memo = RouteMemo {
            version,
            level: level.to_owned(),
            destination: destination.clone(),
            rights,
        };
        *self.route.lock() = Some(Box::new(memo));
        Ok(destination)
    }
}

// === impl Hub ===

impl Hub {
    /// What is refused whatever the destination is.
    pub(crate) fn check_publish(&self, publish: &Publish) -> Result<(), PublishError> {
        self.check_topic(&publish.topic)?;
        if !publish.properties.describe(&publish.payload) {
            return Err(Rejection::PayloadFormat.into());
        }
        if publish.retain && publish.payload.len() > self.core.config.mqtt.retained_bytes_max {
            return Err(Rejection::TooLarge.into());
        }
        Ok(())
    }

    /// Rejects a topic that no client may publish to.
    pub(crate) fn check_topic(&self, name: &str) -> Result<(), Rejection> {
        if topic::is_reserved(name) {
            return Err(Rejection::NotAuthorized);
        }
        let levels_max = self.core.config.mqtt.topic_levels_max;
        if !topic::is_safe_name(name) || topic::level_count(name) > levels_max {
            return Err(Rejection::TopicNameInvalid);
        }
        Ok(())
    }

    /// Where an MQTT topic goes; decides it if it is open. With security `rights` must allow it.
    pub(crate) async fn destination(
        self: &Arc<Self>,
        caller: &Caller,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<Destination, PublishError> {
        let routed = self.router.route(&caller.client_id, mqtt_topic, rights);
        let (topic, via) = routed.await?;
        let batch_bytes_max = batch_bytes_max(&topic, &self.core.topic_config(&topic));
        Ok(Destination {
            topic,
            via,
            record_bytes_max: batch_bytes_max.saturating_sub(BATCH_HEADER_BYTES),
        })
    }

    /// `count` QoS 0 publishes could not be stored.
    pub(crate) fn report_shed(&self, client_id: &str, count: usize, error: &PublishError) {
        self.metrics
            .record_drop(Dropped::Shed, client_id, count as u64, error);
    }

    /// Where the appends of an MQTT topic go.
    pub(crate) fn partition(
        &self,
        destination: &Destination,
        mqtt_topic: &str,
    ) -> Result<PartitionAccess, PublishError> {
        let id = PartitionId {
            topic: destination.topic.id,
            index: destination.partition_index(mqtt_topic),
        };
        self.core
            .queued_writer(id)
            .map_err(|code| self.unavailable(id, &code))
    }

    /// A transient failure whose reason names the partition.
    pub(crate) fn unavailable(&self, id: PartitionId, reason: &dyn Display) -> PublishError {
        let name = self.core.partition_name(id);
        PublishError::Transient(format!("partition {name}: {reason}"))
    }

    /// The append of a record, if the topic takes one of its size.
    pub(crate) fn append_of(
        &self,
        destination: &Destination,
        (record, attributes): (EncodedRecord, u8),
        qos: QoS,
        qos2: Option<Qos2Id>,
    ) -> Result<Append, PublishError> {
        if !destination.takes(record.size_bytes()) {
            return Err(Rejection::TooLarge.into());
        }
        let ack = match qos {
            QoS::AtMostOnce => Ack::None,
            _ => Ack::Durable,
        };
        let timestamp = TimestampMs(self.core.env.wall_ms());
        Ok(Append::Record {
            record,
            attributes,
            timestamp,
            qos2,
            ack,
        })
    }

    /// Appends a publish, which is retained if there is a `candidate`.
    pub(crate) async fn enqueue(
        self: &Arc<Self>,
        access: &PartitionAccess,
        append: Append,
        candidate: Option<Candidate>,
    ) -> Result<Enqueued, PublishError> {
        match candidate {
            Some(candidate) => Box::pin(self.enqueue_retained(access, append, candidate)).await,
            None => match access.append(append).await {
                Ok(ticket) => Ok(Enqueued::Append(ticket)),
                Err(error) => Err(append_error(&error)),
            },
        }
    }

    /// A task waits for the entry of a retained publish, so that it keeps its place within the limits
    /// even if the connection ends meanwhile.
    async fn enqueue_retained(
        self: &Arc<Self>,
        access: &PartitionAccess,
        append: Append,
        candidate: Candidate,
    ) -> Result<Enqueued, PublishError> {
        let failed = |error: AppendError| append_error(&error);
        let room = self.retained.room_for(&candidate).await;
        let pending = match access {
            PartitionAccess::Local(partition, _) => Some(self.retained.begin(partition).await?),
            // The leader answers when the entry is durable. The first retained publish to a partition
            // takes long, and others in the forwarding queue must not wait for it.
            PartitionAccess::Remote(forwarder, _) => {
                if let Leader::Here(partition) = self.core.leader(forwarder.id()) {
                    self.retained.begin(&partition).await?.cancel();
                }
                None
            }
        };
        let ticket = access.append(append).await.map_err(failed)?;
        let (reply, receiver) = oneshot::channel();
        self.core.spawn("mqtt retained", async move {
            let result = match (ticket.await, pending) {
                (Ok(appended), Some(pending)) => pending.stored_at(appended.base_offset).await,
                (outcome, _) => outcome.map(drop).map_err(failed),
            };
            drop((candidate, room));
            // Nobody waits any more if the connection has ended.
            let _ = reply.send(result);
        });
        Ok(Enqueued::Task(receiver))
    }
}
