//! The checks of a new route that need no records.

use mainstem_broker_core::{core::is_legal_topic_name, topics::limits};
use mainstem_broker_mapping::{self as mapping, filter, topic};
use mainstem_broker_security::AdminError;
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{
    Image,
    apply::MQTT_ROUTES_MAX,
    mqtt_routes::{RoutePattern, RouteTable},
};

use super::{NewRoute, Router, admin::invalid};

/// A well-formed filter and key template, of topics that clients may publish to.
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

/// Routes may overlap in part, but none may match all that another does.
pub(super) fn place_in_list(routes: &RouteTable, new: &RoutePattern) -> Result<(), AdminError> {
    for route in routes.active() {
        let earlier = &route.pattern;
        let relation = match (
            filter::covers(earlier.plain(), new.plain()),
            filter::covers(new.plain(), earlier.plain()),
        ) {
            (false, false) => continue,
            (true, true) => "shadows, and is the same as,",
            (true, false) => "would never match: it is shadowed by",
            (false, true) => "matches every topic of, and so shadows,",
        };
        return Err(invalid(format!(
            "the filter {} {relation} the earlier route {} to {}; remove that route first",
            new.filter(),
            earlier.filter(),
            route.topic
        )));
    }
    // The metadata checks it again, but only after the route's topic is created.
    match routes.active().count() < MQTT_ROUTES_MAX {
        true => Ok(()),
        false => Err(invalid(format!(
            "a cluster holds at most {MQTT_ROUTES_MAX} MQTT routes"
        ))),
    }
}

/// A Kafka topic that MQTT may use, with the partitions that were asked for.
pub(super) fn target(router: &Router, image: &Image, new: &NewRoute) -> Result<(), AdminError> {
    let name = new.topic.as_str();
    if !is_legal_topic_name(name) {
        return Err(invalid(
            "the topic is not a legal Kafka topic name: 1 to 249 letters, digits, '.', '_' and '-'",
        ));
    }
    new.partitions.map_or(Ok(()), limits::check_topic)?;
    let reject = |reason: &str| Err(invalid(format!("cannot route to topic {name}: {reason}")));
    let Some(topic) = image.topic(name).filter(|_| name != OVERFLOW_TOPIC) else {
        return match name {
            _ if mapping::may_have_own_topic(name) => Ok(()),
            OVERFLOW_TOPIC => reject("it is the overflow topic"),
            _ => reject("names that start with _ are for internal topics, and closed to MQTT"),
        };
    };
    if topic.internal {
        return reject("it is internal");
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
