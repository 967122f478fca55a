//! The checks of a new route that need no records.

use mainstem_broker_core::{core::is_legal_topic_name, topics::limits};
use mainstem_broker_mapping::{self as mapping, filter, topic};
use mainstem_broker_security::AdminError;
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{Image, TopicOrigin, apply::MQTT_ROUTES_MAX, mqtt_routes::RoutePattern};

use super::{NewRoute, Router, admin::invalid};

/// Parses a filter and a key template. Fails if either is malformed, or if the filter names the
/// broker's own topics.
pub(super) fn pattern(filter: &str, key: Option<&str>) -> Result<RoutePattern, AdminError> {
    let parsed = RoutePattern::parse(filter, key);
    let pattern = parsed.map_err(|error| invalid(format!("malformed route: {error}")))?;
    let (level, _) = topic::split_first_level(filter);
    if topic::is_reserved(level) {
        return Err(invalid(format!(
            "topics under {level} are the broker's own and cannot be routed"
        )));
    }
    Ok(pattern)
}

/// Returns the index of the first route that matches every topic of `new`, or `None` if `new` goes
/// last. In front of that route, `new` takes topics from no other route. A route that is narrower
/// than `new` is in front of that route too, and stays there.
pub(super) fn place_in_list(
    image: &Image,
    new: &RoutePattern,
) -> Result<Option<usize>, AdminError> {
    let routes = &image.mqtt_routes;
    let mut before = None;
    let all = routes.all().iter().enumerate();
    for (index, route) in all.filter(|(_, route)| route.is_active()) {
        let earlier = &route.pattern;
        let is_narrower = filter::covers(earlier.plain(), new.plain());
        if !is_narrower {
            continue;
        }

        if filter::covers(new.plain(), earlier.plain()) {
            return Err(invalid(format!(
                "the filter {} shadows, and is the same as, the earlier route {} to {}; remove \
                 that route first",
                new.filter(),
                earlier.filter(),
                route.topic
            )));
        }
        before = before.or(Some(index));
    }

    // The metadata checks this limit again, but only after the route's topic is created.
    if routes.active().count() < MQTT_ROUTES_MAX {
        Ok(before)
    } else {
        Err(invalid(format!(
            "a cluster holds at most {MQTT_ROUTES_MAX} MQTT routes"
        )))
    }
}

/// Checks that MQTT may use the route's Kafka topic, and that the topic has the requested partition
/// count.
pub(super) fn target(router: &Router, image: &Image, new: &NewRoute) -> Result<(), AdminError> {
    let name = new.topic.as_str();
    if !is_legal_topic_name(name) {
        return Err(invalid(
            "the topic is not a legal Kafka topic name: 1 to 249 letters, digits, '.', '_' and '-'",
        ));
    }
    new.partitions.map_or(Ok(()), limits::check_topic)?;

    let reject = |reason: &str| Err(invalid(format!("cannot route to topic {name}: {reason}")));
    if name == OVERFLOW_TOPIC {
        return reject("it is the overflow topic");
    }

    let Some(topic) = image.topic(name) else {
        if mapping::may_have_own_topic(name) {
            return Ok(());
        }
        return reject("names that start with _ are for internal topics, and closed to MQTT");
    };

    if topic.is_brokers_own() {
        return reject("it is internal");
    }
    if topic.origin == TopicOrigin::DeadLetters {
        return reject("it holds dead letters, and is always closed to MQTT; choose another topic");
    }
    if router.access(topic) == MqttAccess::None {
        return reject(
            "it is closed to MQTT, as compacted topics and names that start with _ are by \
             default; set its config mqtt.access first",
        );
    }

    let present = topic.partitions.len();
    match new.partitions {
        Some(asked) if usize::try_from(asked) != Ok(present) => {
            reject(&format!("it has {present} partitions, not {asked}"))
        }
        _ => Ok(()),
    }
}
