//! Order across a change of the routes.
//!
//! The change moves MQTT topics from one partition to another. A subscriber that is behind in both reads
//! the former up to the change before it reads the latter past it. The route's own Kafka topic counts on
//! both sides: under another key, an MQTT topic moves between its partitions.

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{
    Image, Topic,
    mqtt_routes::{Boundary, MqttRoute},
};
use mainstem_record::{Offset, PartitionId, PartitionIndex};

use crate::{filter, topic::split_first_level};

/// The changes of the routes before which a subscriber has records left to read.
pub struct Handovers<'i> {
    image: &'i Image,
    pending: Vec<Pending<'i>>,
}

struct Pending<'i> {
    route: &'i MqttRoute,
    boundary: &'i Boundary,
    /// Whether the route's topic gains MQTT topics by it.
    is_addition: bool,
    /// A partition that has lost MQTT topics, and is not read up to the boundary.
    unread: PartitionId,
}

/// Whether a Kafka topic other than the route's own can have records of the route's MQTT topics.
pub fn shares_topics(image: &Image, route: &MqttRoute, topic: &Topic) -> bool {
    let plain = route.pattern.plain();
    let (level, _) = split_first_level(plain);
    let mut routes = image.mqtt_routes.to_topic(&topic.name).iter();
    !topic.internal
        && topic.name != route.topic
        && (matches!(level, "+" | "#")
            || [level, OVERFLOW_TOPIC].contains(&topic.name.as_str())
            || routes.any(|other| filter::overlaps(other.pattern.plain(), plain)))
}

impl<'i> Handovers<'i> {
    /// `behind` gives the subscriber's position in a partition, if it has records to read there.
    pub fn new(image: &'i Image, behind: impl Fn(PartitionId) -> Option<Offset>) -> Self {
        let mut pending = Vec::new();
        for route in image.mqtt_routes.all() {
            // Without `from_now` it has moved no stored record's topic.
            let addition = route.from_now.then_some((&route.added, true));
            let removal = route.removed.as_ref().map(|removed| (removed, false));
            for (boundary, is_addition) in addition.into_iter().chain(removal) {
                let target = image.topics.get(&route.topic);
                let topics = boundary.offsets.iter();
                let mut losers = topics.filter(|(id, _)| is_addition || target == Some(*id));
                let unread = losers.find_map(|(topic, ends)| {
                    let mut ends = (0..).map(PartitionIndex).zip(ends);
                    ends.find_map(|(index, end)| {
                        let topic = *topic;
                        let id = PartitionId { topic, index };
                        (behind(id)? < *end).then_some(id)
                    })
                });
                pending.extend(unread.map(|unread| Pending {
                    route,
                    boundary,
                    is_addition,
                    unread,
                }));
            }
        }
        pending.sort_unstable_by_key(|change| change.boundary.version);
        Self { image, pending }
    }

    /// The offset from which `partition` must not be read yet, if there is one.
    pub fn limit(&self, partition: PartitionId) -> Option<Offset> {
        let first = self.pending.first()?;
        let topic = self.image.topic_by_id(partition.topic)?;
        let gained = self.pending.iter().filter(|change| {
            topic.name == change.route.topic
                || !change.is_addition && shares_topics(self.image, change.route, topic)
        });
        let limit = gained
            .map(|change| change.boundary.offset(partition))
            .min()?;
        // The boundaries of concurrent changes can cross, and one partition must always advance.
        match partition == first.unread {
            true => Some(limit.max(first.boundary.offset(partition))),
            false => Some(limit),
        }
    }
}
