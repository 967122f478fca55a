//! Counts the entries of presence among the retained messages of a backup file.
//!
//! A restore leaves those entries out, so a summary must not count them. Only the catalog, which
//! follows the records, shows which Kafka topic is `mqtt.presence`.

use std::collections::BTreeMap;

use mainstem_broker_mqtt::backup::kafka_topic_of;
use mainstem_metadata::{PRESENCE_TOPIC, TopicOrigin};
use mainstem_record::TopicId;

use super::{Catalog, Chunk, Store};

/// The number of a backup's retained messages from each Kafka topic.
#[derive(Debug, Default)]
pub struct PresenceEntries(BTreeMap<TopicId, usize>);

impl PresenceEntries {
    /// Counts the retained messages of `chunk`.
    pub fn add(&mut self, chunk: &Chunk) {
        if chunk.store != Store::Retained {
            return;
        }
        for topic in chunk
            .records
            .iter()
            .filter_map(|(_, value)| kafka_topic_of(&value.0))
        {
            *self.0.entry(topic).or_default() += 1;
        }
    }

    /// Returns how many of the added messages come from the presence topic of `catalog`.
    pub fn count(&self, catalog: &Catalog) -> usize {
        catalog
            .topics
            .iter()
            .find(|topic| topic.origin == TopicOrigin::Internal && topic.name == PRESENCE_TOPIC)
            .and_then(|topic| self.0.get(&topic.id).copied())
            .unwrap_or(0)
    }
}
