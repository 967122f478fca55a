//! Labels each record with its MQTT topic. The log indexes the labels, in memory and beside each
//! sealed segment, so that a narrow filter need not read all of a large partition.

use std::{
    ops::Range,
    sync::{Arc, Weak},
};

use mainstem_broker_core::Core;
use mainstem_broker_mapping::{self as mapping, TopicOf};
use mainstem_log::{Indexer, Labels};
use mainstem_metadata::Image;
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
        Some(OfTopic {
            kafka_topic,
            partition,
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
    fn indexer(&self, partition: PartitionId) -> Option<Box<dyn Indexer>> {
        Some(Box::new(self.of_topic(partition)?))
    }

    fn fingerprint(&self, partition: PartitionId, offsets: Range<Offset>) -> u64 {
        let of = |core: Arc<Core>| mapping::routes_fingerprint(&core.image(), partition, &offsets);
        self.core.upgrade().map_or(0, of)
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
