//! Order across a change of the routes.
//!
//! The change moves MQTT topics from one partition to another. A subscriber gets
//! the former up to the change before it gets the latter past it. The route's own Kafka topic counts on
//! both sides: under another key, an MQTT topic moves between its partitions.

use std::ops::Range;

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
    /// Each with a partition that has lost MQTT topics, and is not read up to the boundary.
    pending: Vec<(Change<'i>, PartitionId)>,
}

struct Change<'i> {
    route: &'i MqttRoute,
    boundary: &'i Boundary,
    /// Whether the route's topic gains MQTT topics by it.
    is_addition: bool,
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

/// Whether a change of the routes may have taken MQTT topics from a Kafka topic. An addition takes none from
/// another route, because the first match wins.
pub fn may_have_lost_topics(image: &Image, kafka_topic: &str) -> bool {
    image.mqtt_routes.all().iter().any(|route| {
        if route.topic == kafka_topic {
            return !route.is_active();
        }
        let (level, _) = split_first_level(route.pattern.plain());
        matches!(level, "+" | "#") || [level, OVERFLOW_TOPIC].contains(&kafka_topic)
    })
}

/// Whether a publish lies behind the change that took its MQTT topic from this Kafka topic, or gave it
/// another key. No subscriber waits for it.
pub fn is_late_publish(
    image: &Image,
    (mqtt_topic, key): (&str, Option<&[u8]>),
    (kafka_topic, partition): (&str, PartitionId),
    offset: Offset,
) -> bool {
    let routes = &image.mqtt_routes;
    let held = |route: &MqttRoute| route.held_at(kafka_topic, partition, offset);
    if let Some(route) = routes.first(mqtt_topic, held) {
        return route.topic != kafka_topic || key != Some(route.pattern.key(mqtt_topic).as_bytes());
    }
    let has_led_here = |route: &MqttRoute| route.topic == kafka_topic && !route.is_active();
    split_first_level(mqtt_topic).0 != kafka_topic
        && routes.first(mqtt_topic, has_led_here).is_some()
}

// === impl Change ===

impl Change<'_> {
    /// Whether a Kafka topic loses MQTT topics, and the boundary does not say yet where.
    fn is_unsettled_in(&self, image: &Image, topic: &Topic) -> bool {
        !self.boundary.is_settled
            && match self.is_addition {
                true => shares_topics(image, self.route, topic),
                false => topic.name == self.route.topic,
            }
    }

    /// Its offset in a partition of `topic`. Until that is settled, any record may lie before it.
    fn offset(&self, image: &Image, topic: &Topic, partition: PartitionId) -> Offset {
        match self.is_unsettled_in(image, topic) {
            true => Offset(i64::MAX),
            false => self.boundary.offset(partition),
        }
    }

    /// The partitions that have lost MQTT topics, each with the change's offset.
    fn losers(&self, image: &Image) -> impl Iterator<Item = (PartitionId, Offset)> {
        let target = image.topics.get(&self.route.topic);
        let measured = self.boundary.offsets.keys();
        let measured = measured.filter(move |id| self.is_addition || target == Some(*id));
        let all = (!self.boundary.is_settled).then(|| image.topics_by_id.values());
        let unsettled = all.into_iter().flatten();
        let unsettled = unsettled.filter(move |topic| self.is_unsettled_in(image, topic));
        let measured = measured.filter_map(move |id| image.topic_by_id(*id));
        measured.chain(unsettled).flat_map(move |topic| {
            let indexes = (0..).map(PartitionIndex).take(topic.partitions.len());
            indexes.map(move |index| {
                let id = PartitionId {
                    topic: topic.id,
                    index,
                };
                (id, self.offset(image, topic, id))
            })
        })
    }
}

// === impl Handovers ===

impl<'i> Handovers<'i> {
    /// `unread` goes from the subscriber's position in a partition that it follows to the end that is
    /// known. Only known records are waited for: a boundary may lie above all that is ever committed.
    ///
    /// `None` if the subscriber has passed every change.
    pub fn new(
        image: &'i Image,
        unread: impl Fn(PartitionId) -> Option<Range<Offset>>,
    ) -> Option<Self> {
        let (mut pending, mut has_passed_all) = (Vec::new(), true);
        for route in image.mqtt_routes.all() {
            // Without `from_now` it has moved no stored record's topic.
            let addition = route.from_now.then_some((&route.added, true));
            let removal = route.removed.as_ref().map(|removed| (removed, false));
            for (boundary, is_addition) in addition.into_iter().chain(removal) {
                let change = Change {
                    route,
                    boundary,
                    is_addition,
                };
                let loser = change.losers(image).find_map(|(id, end)| {
                    let left = unread(id).filter(|left| left.start < end)?;
                    has_passed_all = false;
                    (!left.is_empty()).then_some(id)
                });
                pending.extend(loser.map(|loser| (change, loser)));
            }
        }
        pending.sort_unstable_by_key(|(change, _)| change.boundary.version);
        (!has_passed_all).then_some(Self { image, pending })
    }

    /// The offset from which `partition` must not be delivered yet, if there is one.
    pub fn limit(&self, partition: PartitionId) -> Option<Offset> {
        let (first, unread) = self.pending.first()?;
        let topic = self.image.topic_by_id(partition.topic)?;
        let changes = self.pending.iter().map(|(change, _)| change);
        let gained = changes.filter(|change| {
            topic.name == change.route.topic
                || !change.is_addition && shares_topics(self.image, change.route, topic)
        });
        let offset = |change: &Change<'_>| change.offset(self.image, topic, partition);
        let limit = gained.map(offset).min()?;
        // The boundaries of concurrent changes can cross, and one partition must always advance.
        match partition == *unread {
            true => Some(limit.max(offset(first))),
            false => Some(limit),
        }
    }
}
