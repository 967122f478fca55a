//! Labels each record with its MQTT topic. The log indexes the labels, in memory and beside each
//! sealed segment, so that a narrow filter need not read all of a large partition.

use std::{
    ops::Range,
    sync::{Arc, Weak},
};

use mainstem_broker_core::Core;
use mainstem_broker_mapping::{self as mapping, TopicOf};
use mainstem_log::{Indexer, Label, Labeller, Labels};
use mainstem_metadata::{FeatureLevel, Image};
use mainstem_record::{BatchHeader, Offset, PartitionId, RecordView};

/// Tells the log the MQTT topic of each record, so that the log can index the partitions that MQTT
/// clients may read.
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

    /// Returns the helper that derives the MQTT topic of each record in a partition, or `None` if
    /// MQTT clients cannot read the partition.
    fn of_topic(&self, partition: PartitionId) -> Option<OfTopic> {
        let core = self.core.upgrade()?;
        let image = core.image();
        let topic = image.topic_by_id(partition.topic)?;
        if !topic.is_presence()
            && !mapping::is_readable(mapping::access(topic, &core.partitions.topic_config(topic)))
        {
            return None;
        }
        let kafka_topic = topic.name.to_string();
        let are_routes_settled = image
            .mqtt_routes
            .all()
            .iter()
            .all(|route| route.last_change().is_settled);
        Some(OfTopic {
            kafka_topic,
            partition,
            are_routes_settled,
            image,
            topic: String::new(),
        })
    }
}

impl std::fmt::Debug for TopicLabels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TopicLabels").finish_non_exhaustive()
    }
}

impl Labels for TopicLabels {
    fn labeller(&self, partition: PartitionId) -> Option<Box<dyn Labeller>> {
        let of_topic = self.of_topic(partition)?;
        // Presence gets no labeller, because releases that read this format would also look up the
        // `$SYS` alias in it.
        let is_presence = of_topic.image.topic_by_id(partition.topic)?.is_presence();
        (!is_presence).then(|| Box::new(of_topic) as Box<dyn Labeller>)
    }

    fn indexer(&self, partition: PartitionId) -> Option<Box<dyn Indexer>> {
        Some(Box::new(self.of_topic(partition)?))
    }

    fn fingerprint(&self, partition: PartitionId, offsets: Range<Offset>) -> u64 {
        let of = |core: Arc<Core>| mapping::routes_fingerprint(&core.image(), partition, &offsets);
        self.core.upgrade().map_or(0, of)
    }

    fn allows_seekable(&self) -> bool {
        let core = self.core.upgrade();
        core.is_some_and(|core| core.image().feature_level >= FeatureLevel::V4)
    }
}

// === impl OfTopic ===

impl Indexer for OfTopic {
    fn labels(&mut self, batch: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8])) {
        let topic_of = TopicOf {
            kafka_topic: &self.kafka_topic,
            partition: self.partition,
            image: &self.image,
            is_mqtt: batch.attributes.is_mqtt(),
        };
        topic_of.candidates(record, &mut self.topic, |name| add(name.as_bytes()));
    }

    fn fingerprint(&self, offsets: Range<Offset>) -> u64 {
        mapping::routes_fingerprint(&self.image, self.partition, &offsets)
    }
}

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
