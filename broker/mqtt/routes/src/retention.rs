//! The retention settings of the topics that publishes and routes create.

use mainstem_broker_core::Core;
use mainstem_metadata::TopicOrigin;

const DAY_MS: i64 = 86_400_000;

/// Warns of topics that keep messages for a shorter time than offline sessions may expect.
///
/// A topic keeps the retention that it was created with, and one day may be an operator's choice.
/// So the retention is reported and not changed.
pub fn warn_if_short(core: &Core) {
    let default_ms = core.config.mqtt.created_topic_retention_ms;
    if (0..=DAY_MS).contains(&default_ms) {
        return;
    }
    let image = core.image();
    let mut short = image.topics_by_id.values().filter(|topic| {
        let retention_ms = topic.configs.get("retention.ms");
        topic.origin == TopicOrigin::Mqtt
            && retention_ms.is_some()
            && core.partitions.topic_config(topic).retention_ms == DAY_MS
    });
    if let Some(first) = short.next() {
        tracing::warn!(
            topics = 1 + short.count(),
            first = %first.name,
            "topics created by MQTT keep messages for one day, less than new topics do; raise \
             their retention.ms for sessions that are offline for longer"
        );
    }
}
