//! The additional partitions that a filter must read because of routes.
//!
//! As for the default rule, only the filter's first level counts. So subscriptions with the same
//! first level share positions.

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, Topic, mqtt_routes::MqttRoute};
use mainstem_record::{Offset, PartitionId};

use crate::topic::split_first_level;

/// Whether `filter` and the route's filter can match the same first level.
pub fn shares_first_level(route: &MqttRoute, filter: &str) -> bool {
    match (
        split_first_level(route.pattern.plain()).0,
        split_first_level(filter).0,
    ) {
        ("+" | "#", level) | (level, "+" | "#") => !level.starts_with('$'),
        (one, other) => one == other,
    }
}

/// Whether a route or a closure stores, or has stored, messages in `topic` that `filter` may match.
pub fn is_routed_to(image: &Image, filter: &str, topic: &Topic) -> bool {
    image
        .mqtt_routes
        .reaching(&topic.name)
        .iter()
        .any(|route| shares_first_level(route, filter))
}

/// Whether `filter` matches every MQTT topic that the routes send to `topic` or, without routes,
/// that its name does. If not, a record that was deleted unread may have been for someone else.
pub fn matches_whole_topic(image: &Image, filter: &str, topic: &Topic) -> bool {
    let whole_level = match split_first_level(filter) {
        ("#", None) | ("+", Some("#")) => return true,
        (level, Some("#")) => Some(level),
        _ => None,
    };
    if topic.name == OVERFLOW_TOPIC {
        return false;
    }

    let routes = image.mqtt_routes.reaching(&topic.name);
    if routes.is_empty() {
        return whole_level == Some(&topic.name);
    }
    routes.iter().all(|route| {
        let routed = route.pattern.plain();
        routed == filter || whole_level == Some(split_first_level(routed).0)
    })
}

/// Returns the offset at which a subscription starts in a partition that it could not match when it
/// was created. That is 0, or the offset at which the route into that partition began.
pub fn first_offset(image: &Image, filter: &str, topic: &Topic, partition: PartitionId) -> Offset {
    let (level, _) = split_first_level(filter);
    if matches!(level, "+" | "#") || level == topic.name {
        return Offset::ZERO;
    }

    image
        .mqtt_routes
        .reaching(&topic.name)
        .iter()
        .filter(|route| shares_first_level(route, filter))
        .map(|route| route.added.offset(partition))
        .min()
        .unwrap_or(Offset::ZERO)
}
