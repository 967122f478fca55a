//! Finds the Kafka topic and the partition in which a publish to an MQTT topic is stored.

use std::sync::Arc;

use mainstem_broker_core::{Caller, Core};
use mainstem_broker_mapping::{RecordKey, topic};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_mqtt_routes::{Stamp, Via, check_write};
use mainstem_broker_security::MqttRights;
use mainstem_config::{BATCH_BYTES_MAX, TopicConfig};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{BATCH_HEADER_BYTES, PartitionId, PartitionIndex};

use super::{Publisher, RECORD_FRAME_BYTES_MAX, check::Check};

/// The Kafka topic in which publishes to an MQTT topic are stored, with the rule that chose the
/// topic and the limit on a record's size.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(super) topic: Arc<Topic>,
    pub(super) via: Via,
    record_bytes_max: usize,
    /// The fixed partition of the publish. `None` if the record's key decides the partition.
    index: Option<PartitionIndex>,
    pub(crate) stamp: Stamp,
    pub(super) check: Check,
}

/// Kafka's default `message.max.bytes`, which configurations often repeat without meaning MQTT.
const KAFKA_MESSAGE_BYTES_MAX: i32 = 1_048_588;

/// Returns the size of the largest batch that a publish may create. Only a chosen limit counts: the
/// topic's own, or one for all topics that is below Kafka's default.
fn batch_bytes_max(topic: &Topic, config: &TopicConfig) -> usize {
    let is_chosen = topic.configs.contains_key("max.message.bytes")
        || config.max_message_bytes < KAFKA_MESSAGE_BYTES_MAX;
    if is_chosen {
        usize::try_from(config.max_message_bytes).map_or(0, |max| max.min(BATCH_BYTES_MAX))
    } else {
        BATCH_BYTES_MAX
    }
}

fn key_of<'a>(via: &Via, mqtt_topic: &'a str) -> RecordKey<'a> {
    match via {
        Via::Route(route) => RecordKey::routed(&route.pattern, mqtt_topic),
        Via::FirstLevel => RecordKey::plain(topic::split_first_level(mqtt_topic).1),
        Via::Overflow | Via::Delayed => RecordKey::plain(Some(mqtt_topic)),
    }
}

// === impl Destination ===

impl Destination {
    /// Returns the destination of a `$delayed` publish, which is a partition of `__mqtt_delayed`.
    /// Publishes are not joined into bursts there.
    pub(super) fn delayed(topic: Arc<Topic>, index: PartitionIndex, stamp: Stamp) -> Self {
        Self {
            topic,
            via: Via::Delayed,
            record_bytes_max: 0,
            index: Some(index),
            stamp,
            check: Check::Off,
        }
    }

    /// Returns the rule that chose the Kafka topic: a route, the first topic level, overflow or
    /// `$delayed`.
    pub(crate) fn via(&self) -> &Via {
        &self.via
    }

    pub(crate) fn kafka_topic(&self) -> &str {
        &self.topic.name
    }

    pub(crate) fn is_delayed(&self) -> bool {
        matches!(self.via, Via::Delayed)
    }

    /// Returns the Kafka record key for a message that is published to `mqtt_topic`.
    pub(crate) fn key<'a>(&self, mqtt_topic: &'a str) -> RecordKey<'a> {
        if self.is_dead_letter() {
            return RecordKey::of_dead_letter(mqtt_topic);
        }
        key_of(&self.via, mqtt_topic)
    }

    pub(crate) fn is_overflow(&self) -> bool {
        matches!(self.via, Via::Overflow)
    }

    /// Returns the partition of an MQTT topic, chosen from the key as Kafka's partitioner would.
    pub(crate) fn partition_index(&self, mqtt_topic: &str) -> PartitionIndex {
        let by_key = || self.key(mqtt_topic).partition(self.topic.partitions.len());
        self.index.unwrap_or_else(by_key)
    }

    pub(crate) fn partition_id(&self, mqtt_topic: &str) -> PartitionId {
        PartitionId {
            topic: self.topic.id,
            index: self.partition_index(mqtt_topic),
        }
    }

    /// Whether the Kafka topic shows QoS 0 publishes before it syncs them.
    pub(crate) fn defers_syncs(&self, core: &Core) -> bool {
        self.topic.replication_factor == 1
            && core.partitions.topic_config(&self.topic).has_auto_flush()
    }

    /// Whether the Kafka topic accepts a record of this size.
    pub(crate) fn takes(&self, record_bytes: usize) -> bool {
        record_bytes + RECORD_FRAME_BYTES_MAX <= self.record_bytes_max
    }

    /// Whether two publishes go to the same Kafka topic, and both or neither count as overflow, so
    /// that they may share one append.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.topic.id == other.topic.id && self.is_overflow() == other.is_overflow()
    }
}

// === impl Publisher ===

impl Publisher {
    /// Returns the destination of an MQTT topic, deciding the Kafka topic if needed. With security,
    /// `rights` must allow the publish.
    pub(crate) async fn destination(
        &self,
        caller: &Caller,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<Destination, PublishError> {
        if self.delayed.topics.delays(mqtt_topic) {
            return Box::pin(self.delayed_destination(caller, mqtt_topic, rights)).await;
        }
        self.delayed
            .topics
            .note_publish(&caller.client_id, mqtt_topic);
        let routed = self
            .router
            .stamped_route(&caller.client_id, mqtt_topic, rights);
        let (topic, via, stamp) = routed.await?;
        Ok(self.destination_in(topic, via, None, stamp))
    }

    /// Returns the destination for the partition to which an MQTT topic went before a change of
    /// routes or partitions, if the topic may still be stored there.
    pub(crate) fn former_destination(
        &self,
        id: PartitionId,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Option<Destination> {
        let stamp = Stamp::of_repeat(&self.core.image(), id, mqtt_topic)?;
        let (topic, via) = self.router.former_route(id, mqtt_topic)?;
        check_write(rights, mqtt_topic, &topic.name).ok()?;
        Some(self.destination_in(topic, via, Some(id.index), stamp))
    }

    pub(super) fn destination_in(
        &self,
        topic: Arc<Topic>,
        via: Via,
        index: Option<PartitionIndex>,
        stamp: Stamp,
    ) -> Destination {
        let batch_bytes_max = batch_bytes_max(&topic, &self.core.partitions.topic_config(&topic));
        Destination {
            check: self.check_for(topic.id),
            topic,
            via,
            record_bytes_max: batch_bytes_max.saturating_sub(BATCH_HEADER_BYTES),
            index,
            stamp,
        }
    }

    /// Returns the current destination of an MQTT topic, if that is decided. The result has no
    /// stamp, so it must not be used for an append.
    pub(crate) fn known_destination(&self, mqtt_topic: &str) -> Option<Destination> {
        let (topic, via) = self.router.known_route(&self.core.image(), mqtt_topic)?;
        Some(self.destination_in(topic, via, None, Stamp::default()))
    }

    /// The partition that publishes to an MQTT topic go to, if that is decided.
    pub(crate) fn known_partition(&self, image: &Image, mqtt_topic: &str) -> Option<PartitionId> {
        let (topic, via) = self.router.known_route(image, mqtt_topic)?;
        Some(PartitionId {
            topic: topic.id,
            index: key_of(&via, mqtt_topic).partition(topic.partitions.len()),
        })
    }
}
