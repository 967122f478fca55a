//! Gives the aliases of Sparkplug messages their names, for the topic of decoded metrics and for the
//! operator's tools.
//!
//! **I-MQTT-16: a value gets a name only from its sender's last birth before it.** Only one
//! partition has an order, so a birth counts for the later messages of its own partition, and only
//! while no birth can have been lost, have gone elsewhere or have been deleted unread.
//!
//! ```text
//!   decoder.rs  the one task of a cluster that writes the topic of decoded metrics
//!   source.rs   its position in one partition, and the detection of missing records
//!   state.rs    its checkpoints in `__mqtt_sparkplug`
//!   output.rs   its records and counters
//!   births/     the search for the births of the records that an operator reads
//! ```

mod births;
mod decoder;
mod output;
mod source;
mod state;

use bytes::Bytes;
use mainstem_broker_core::Core;
use mainstem_broker_mapping::{
    filter, goes_to_overflow, sparkplug::MESSAGES, topic::split_first_level,
};
use mainstem_broker_mqtt_base::scan::Scanned;
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, mqtt_routes::MqttRoute};
use mainstem_record::PartitionId;
use mainstem_sparkplug::{Receipt, Topic};

pub use self::births::SparkplugBirths;
pub(crate) use self::{births::BirthSearchCache, decoder::start_decoder};
use crate::publish::Publisher;

/// A record that has a Sparkplug topic.
#[derive(Clone)]
struct SparkplugRecord {
    topic: String,
    payload: Bytes,
    partition: PartitionId,
    receipt: Receipt,
    /// False if a Kafka producer has written the record, and so has chosen its partition.
    is_published: bool,
    /// True if a rewound link has sent the message again.
    is_resent: bool,
}

/// Whether Sparkplug messages go, or have gone, to a Kafka topic.
fn holds_sparkplug(image: &Image, kafka_topic: &str) -> bool {
    let mut routes = image.mqtt_routes.reaching(kafka_topic).iter();
    kafka_topic == split_first_level(MESSAGES).0
        || (kafka_topic == OVERFLOW_TOPIC && goes_to_overflow(image, MESSAGES))
        || routes.any(|route| filter::overlaps(route.pattern.plain(), MESSAGES))
}

impl SparkplugRecord {
    /// Runs `decode`, on a blocking thread if the payload is costly. Returns `None` if that thread fails.
    async fn decode<T: Send + 'static>(
        &self,
        core: &Core,
        decode: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        if !mainstem_sparkplug::is_costly(&self.payload) {
            tokio::task::consume_budget().await;
            return Some(decode(self));
        }
        let record = self.clone();
        core.env
            .blocking("decode sparkplug", move || decode(&record))
            .await
    }

    fn of(partition: PartitionId, scanned: &Scanned<'_>) -> Self {
        Self {
            topic: scanned.topic.to_owned(),
            payload: scanned.message("").payload,
            partition,
            receipt: Receipt {
                offset: scanned.offset.0,
                timestamp_ms: scanned.arrival.0,
            },
            is_published: scanned.view.publisher().is_some(),
            is_resent: scanned.view.is_resent(),
        }
    }

    /// Whether the sender's births go to another partition than this record's topic does.
    fn is_split(&self, topic: &Topic<'_>, publisher: &Publisher) -> bool {
        let image = publisher.core.image();
        let own = publisher.known_partition(&image, &self.topic);
        let is_elsewhere = |birth: &String| publisher.known_partition(&image, birth) != own;
        self.is_published && [topic.birth(), topic.node_birth()].iter().any(is_elsewhere)
    }

    /// Whether another partition may have taken a birth of the sender between `born` and this record.
    fn may_be_reborn_elsewhere(
        &self,
        topic: &Topic<'_>,
        born: Receipt,
        publisher: &Publisher,
    ) -> bool {
        let image = publisher.core.image();
        let has_changed = |route: &MqttRoute| {
            let mut changes = route.removed.iter().chain([&route.added]);
            changes.any(|change| {
                (born.offset + 1..=self.receipt.offset).contains(&change.offset(self.partition).0)
            })
        };
        let has_moved = |birth: &String| {
            let certified = publisher.retained.certified_birth(birth);
            image.mqtt_routes.first(birth, has_changed).is_some()
                || certified.is_some_and(|(partition, time)| {
                    partition != self.partition
                        && (born.timestamp_ms..=self.receipt.timestamp_ms).contains(&time.0)
                })
        };
        self.is_split(topic, publisher) || [topic.birth(), topic.node_birth()].iter().any(has_moved)
    }
}
