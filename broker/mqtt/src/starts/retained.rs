//! The wait until a node knows the retained messages of some filters.
//!
//! A first level that is still unused may have gone to the overflow topic at another node. So the
//! node confirms with the metadata quorum that it has not, and waits for that topic too if the
//! check fails, or once levels go there unrecorded.

use std::collections::BTreeSet;

use mainstem_broker_mapping::{RecordKey, sparkplug, topic};
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, Topic};
use mainstem_record::PartitionId;

use super::{StartFinder, may_be_routed};

impl StartFinder {
    /// Waits, within limits, until this node knows the retained messages of `filters` among the records that
    /// are committed by now (I-MQTT-8). Returns whether the node knows them.
    pub(crate) async fn join_retained(&self, filters: &[&str]) -> bool {
        let image = self.core.image();
        let (mut partitions, ruled_out) = self.partitions_to_join(&image, filters);
        let may_skip = !ruled_out.is_subset(&partitions);
        // Another node may have just sent a first level to the overflow topic.
        if may_skip && self.retained.confirm_metadata(true).await {
            partitions = self.partitions_to_join(&self.core.image(), filters).0;
        } else {
            partitions.extend(ruled_out);
        }
        let is_joined = Box::pin(self.retained.join(filters, partitions)).await;
        let is_asked = |topic: &Topic| {
            filters
                .iter()
                .any(|filter| self.may_retain(&image, filter, topic))
        };
        self.retained.join_last_values(filters, is_asked).await && is_joined
    }

    /// Whether a Kafka topic may have retained messages for a filter. Presence has none under `$SYS`.
    fn may_retain(&self, image: &Image, filter: &str, topic: &Topic) -> bool {
        self.router.is_relevant(image, filter, topic)
            && (!topic.is_presence() || mainstem_broker_mapping::presence::is_name(filter))
    }

    /// Returns the partitions whose retained publishes this node must know before serving
    /// `filters`. A filter without wildcards needs only the partition of its topic. The second set
    /// has the partitions of the overflow topic, which are needed only if `image` lacks a routing
    /// decision from before the subscription went live.
    fn partitions_to_join(
        &self,
        image: &Image,
        filters: &[&str],
    ) -> (BTreeSet<PartitionId>, BTreeSet<PartitionId>) {
        let may_hold = |filter: &str, topic: &Topic| {
            self.may_retain(image, filter, topic) && self.delivery.is_readable(topic)
        };
        let is_ruled_out = |filter: &str, topic: &Topic| {
            topic.name == OVERFLOW_TOPIC && self.router.has_never_overflowed(image, filter)
        };

        let mut ruled_out = BTreeSet::new();
        let mut partitions = BTreeSet::new();
        let mut levels = BTreeSet::new();

        let births: Vec<String> = filters
            .iter()
            .flat_map(|filter| sparkplug::births_behind(filter))
            .collect();
        for filter in filters
            .iter()
            .copied()
            .chain(births.iter().map(String::as_str))
        {
            let exact = Some(filter).filter(|filter| !filter.contains(['+', '#']));
            if exact.is_some_and(topic::is_reserved) {
                continue;
            }

            let (level, key) = topic::split_first_level(filter);
            if let Some(id) = exact.and_then(|name| self.publisher.known_partition(image, name)) {
                partitions.insert(id);
            } else if may_be_routed(image, filter) {
                levels.insert(level);
            } else {
                // The level is undecided or takes no publishes, so take the key's partition in both
                // Kafka topics.
                for (name, key) in [(level, key), (OVERFLOW_TOPIC, Some(filter))] {
                    if let Some(topic) = image.topic(name)
                        && !topic.internal
                        && may_hold(filter, topic)
                    {
                        let index = RecordKey::plain(key).partition(topic.partitions.len());
                        let set = if is_ruled_out(filter, topic) {
                            &mut ruled_out
                        } else {
                            &mut partitions
                        };
                        let topic = topic.id;
                        set.insert(PartitionId { topic, index });
                    }
                }
            }
        }

        for topic in self.router.relevant_topics(image, levels.iter().copied()) {
            for &level in levels.iter().filter(|&&level| may_hold(level, topic)) {
                if !is_ruled_out(level, topic) {
                    partitions.extend(partitions_of(topic));
                    break;
                }
                ruled_out.extend(partitions_of(topic));
            }
        }
        (partitions, ruled_out)
    }
}
