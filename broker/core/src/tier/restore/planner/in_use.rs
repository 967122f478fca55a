//! Rejects restored routes whose MQTT topics this cluster may already store in other Kafka topics.
//!
//! A restored route has only the old cluster's offsets, and no fence. So the route must not take
//! MQTT topics from any Kafka topic of this cluster, not even an empty one. The route is committed
//! only if no topic has been created since the check, and a node that knows a later topic also
//! knows the route.

use mainstem_metadata::{
    Image, Topic,
    mqtt_routes::{CLOSURE_TOPIC, MqttRoute},
};

use super::RouteConflict;

/// A test of whether adding a route may take MQTT topics from a Kafka topic.
pub type LosesTopics = fn(&Image, &MqttRoute, &Topic) -> bool;

/// Returns the first Kafka topic that `counts` accepts and from which `route` may take MQTT topics.
fn loser<'i>(
    image: &'i Image,
    route: &MqttRoute,
    loses_topics: LosesTopics,
    counts: impl Fn(&Topic) -> bool,
) -> Option<&'i str> {
    if !route.is_active() || route.topic == CLOSURE_TOPIC {
        return None;
    }
    let mut topics = image.topics_by_id.values().map(|topic| &**topic);
    let found = topics.find(|topic| counts(topic) && loses_topics(image, route, topic));
    found.map(|topic| topic.name.as_str())
}

pub(super) fn add_command(route: &MqttRoute) -> String {
    let filter = route.pattern.filter();
    let topic = &route.topic;
    let key = route
        .pattern
        .key_template()
        .map_or_else(String::new, |key| format!(" --key '{key}'"));
    format!("`mainstem mqtt route add --filter '{filter}' --topic {topic}{key} --from-now`")
}

/// Checks that restoring `route` takes no MQTT topics from a Kafka topic of this cluster that
/// `counts` accepts. Also checks that no route change is unsettled, because that change's boundary
/// could end up after records that the route has moved.
///
/// # Errors
/// The message names the topic or the change, and tells the operator how to proceed.
pub fn check_route_fits(
    image: &Image,
    route: &MqttRoute,
    loses_topics: LosesTopics,
    counts: impl Fn(&Topic) -> bool,
) -> Result<(), RouteConflict> {
    if let Some(older) = image.mqtt_routes.unsettled().first() {
        return Err(RouteConflict::Unsettled {
            filter: older.pattern.filter().to_owned(),
        });
    }

    let mut active = image.mqtt_routes.active();
    if active.any(|other| other.pattern.plain() == route.pattern.plain()) {
        return Ok(());
    }

    let Some(loser) = loser(image, route, loses_topics, counts) else {
        return Ok(());
    };
    Err(RouteConflict::TakesTopics {
        route: Box::new(route.clone()),
        loser: loser.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstem_metadata::{
        FeatureLevel,
        mqtt_routes::{Boundary, RoutePattern, RouteTable},
    };

    use super::*;

    fn route(filter: &str, is_settled: bool) -> MqttRoute {
        MqttRoute {
            pattern: RoutePattern::parse(filter, None).expect("a filter"),
            topic: "t".to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: Boundary {
                is_settled,
                ..Boundary::default()
            },
            removed: None,
        }
    }

    #[test]
    fn no_route_is_restored_while_a_change_is_unsettled() {
        let is_accepted = |filter: &str, is_settled: bool| {
            let image = Image {
                feature_level: FeatureLevel::FLOOR,
                mqtt_routes: Arc::new(RouteTable::from(vec![Arc::new(route("a/#", is_settled))])),
                ..Image::default()
            };
            check_route_fits(&image, &route(filter, true), |_, _, _| false, |_| true).is_ok()
        };
        for filter in ["a/#", "b/#"] {
            assert!(is_accepted(filter, true));
            assert!(!is_accepted(filter, false));
        }
    }
}
