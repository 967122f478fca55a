//! The labels of records are their MQTT topics, so that a narrow filter over a large partition need
//! not read all of it: the log keeps a dictionary of them beside each sealed segment.

use std::sync::{Arc, Weak};

use mainstem_broker_core::Core;
use mainstem_broker_mapping::{self as mapping, TopicOf};
use mainstem_log::{Label, Labeller, Labels};
use mainstem_metadata::Image;
use mainstem_record::{BatchHeader, PartitionId, RecordView};

/// Labels the partitions whose records MQTT clients may read.
pub(crate) struct TopicLabels {
    core: Weak<Core>,
}

struct OfTopic {
    kafka_topic: String,
    partition: PartitionId,
    image: Arc<Image>,
    are_routes_settled: bool,
    topic: String,
}

// === impl TopicLabels ===

impl TopicLabels {
    pub(crate) fn new(core: &Arc<Core>) -> Self {
        Self {
            core: Arc::downgrade(core),
        }
    }
}

impl std::fmt::Debug for TopicLabels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TopicLabels").finish_non_exhaustive()
    }
}

impl Labels for TopicLabels {
    fn labeller(&self, partition: PartitionId) -> Option<Box<dyn Labeller>> {
        let core = self.core.upgrade()?;
        let image = core.image();
        let topic = image.topic_by_id(partition.topic)?;
        // A record of presence has two MQTT topics, and a label is only one.
        if topic.is_presence()
            || !mapping::is_readable(mapping::access(topic, &core.topic_config(topic)))
        {
            return None;
        }
        let kafka_topic = topic.name.to_string();
        let mut routes = image.mqtt_routes.all().iter();
        let are_routes_settled = routes.all(|route| route.last_change().is_settled);
        Some(Box::new(OfTopic {
            kafka_topic,
            partition,
            are_routes_settled,
            image,
            topic: String::new(),
        }))
    }
}

// === impl OfTopic ===

impl Labeller for OfTopic {
    fn label(&mut self, batch: &BatchHeader, record: &RecordView<'_>, out: &mut Vec<u8>) -> Label {
        let topic_of = TopicOf {
            kafka_topic: &self.kafka_topic,
            partition: self.partition,
            image: &self.image,
            is_mqtt: batch.attributes.is_mqtt(),
        };
        if topic_of.may_change(&record.headers, self.are_routes_settled)
            || !topic_of.write(record, &mut self.topic)
        {
            return Label::Uncertain;
        }
        out.extend_from_slice(self.topic.as_bytes());
        Label::Known
    }
}
