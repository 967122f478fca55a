//! Finds a change of a topic that an uncommitted manifest describes and the metadata lacks. This
//! module does no I/O.
//!
//! The metadata may have changed since an interrupted commit, so only the changes of that commit
//! count. A change that the operator has repeated is no longer lost.

use std::collections::BTreeSet;

use mainstem_metadata::mqtt_routes::MqttRoute;
use mainstem_tier::TopicDescription;

use crate::tier::describe::Details;

/// Names a change from `committed` to `next` that the metadata lacks. `now` describes the metadata.
pub(super) fn lost_change(
    now: &TopicDescription,
    committed: Option<&TopicDescription>,
    next: &TopicDescription,
) -> Option<String> {
    if next.configs != now.configs
        && committed.is_none_or(|committed| committed.configs != next.configs)
    {
        return Some(format!("the configs {:?}", next.configs));
    }
    if next.partitions > now.partitions {
        return Some(format!("{} partitions", next.partitions));
    }
    // The replication factor may grow step by step while brokers join.
    let factor = next.replication_factor;
    let current = now.replication_factor;
    let former = committed.map_or(0, |committed| committed.replication_factor);
    if factor > former.max(current) || factor < former.min(current) {
        return Some(format!("the replication factor {factor}"));
    }
    let committed = committed.and_then(details);
    lost_detail(&details(now)?, committed.as_ref(), &details(next)?)
}

fn details(topic: &TopicDescription) -> Option<Details> {
    serde_json::from_str(&topic.details).ok()
}

fn lost_detail(now: &Details, committed: Option<&Details>, next: &Details) -> Option<String> {
    // The configs do not show a change of the default.
    if let Some(retention) = next.retention
        && next.retention != now.retention
        && next.retention != committed.and_then(|committed| committed.retention)
    {
        let ms = retention.ms;
        let bytes = retention.bytes;
        return Some(format!("retention.ms={ms} and retention.bytes={bytes}"));
    }

    let former = committed
        .iter()
        .flat_map(|committed| &committed.overflow_levels);
    let known: BTreeSet<&String> = former.chain(&now.overflow_levels).collect();
    if let Some(level) = next
        .overflow_levels
        .iter()
        .find(|level| !known.contains(level))
    {
        return Some(format!("the first MQTT level {level:?}"));
    }

    let former: BTreeSet<u64> = committed
        .iter()
        .flat_map(|committed| &committed.routes)
        .map(|route| route.added.version)
        .collect();
    let route = next
        .routes
        .iter()
        .find(|route| is_route_lost(&now.routes, &former, route))?;

    let verb = if route.is_active() { "add" } else { "remove" };
    let filter = route.pattern.filter();
    let topic = &route.topic;
    Some(format!("mqtt route {verb} of {filter} to {topic}"))
}

/// Returns the stage of a route's lifecycle. The stage only grows.
fn stage(route: &MqttRoute) -> (bool, bool) {
    (!route.is_active(), route.last_change().is_settled)
}

/// Whether `now` lacks a change of `route`. `former` has the versions of the committed manifest's routes.
fn is_route_lost(now: &[MqttRoute], former: &BTreeSet<u64>, route: &MqttRoute) -> bool {
    let mut now = now.iter();
    if former.contains(&route.added.version) {
        // A route that is absent from `now` was removed and then forgotten.
        return now.any(|current| {
            current.added.version == route.added.version && stage(current) < stage(route)
        });
    }
    !now.any(|current| {
        current.pattern == route.pattern
            && current.topic == route.topic
            && !former.contains(&current.added.version)
            && stage(current) >= stage(route)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mainstem_metadata::{TopicOrigin, mqtt_routes::RoutePattern};
    use serde_json::{Value, json};

    use super::*;

    fn topic(mut details: Value) -> TopicDescription {
        details["origin"] = json!(TopicOrigin::Mqtt);
        TopicDescription {
            name: "t".to_owned(),
            partitions: 1,
            replication_factor: 2,
            configs: BTreeMap::new(),
            details: details.to_string(),
        }
    }

    /// A topic with routes of one filter, from the versions at which they were added and removed.
    fn routed(routes: &[(u64, Option<u64>)]) -> TopicDescription {
        let pattern = RoutePattern::parse("a/#", None).expect("a filter");
        let at = |version: u64| json!({"version": version, "offsets": {}, "is_settled": true});
        let routes = routes.iter().map(|&(added, removed)| {
            json!({
                "pattern": pattern, "topic": "t", "partitions": 1, "from_now": false,
                "added": at(added), "removed": removed.map(at),
            })
        });
        let routes: Vec<Value> = routes.collect();
        topic(json!({ "routes": routes }))
    }

    #[test]
    fn each_change_is_lost_until_the_metadata_has_it() {
        let old = topic(json!({}));
        let changed = |change: fn(&mut TopicDescription)| {
            let mut next = old.clone();
            change(&mut next);
            next
        };
        for next in [
            changed(|it| it.configs = [("segment.ms".to_owned(), "1".to_owned())].into()),
            changed(|it| it.partitions = 2),
            changed(|it| it.replication_factor = 3),
            topic(json!({"retention": {"ms": 1, "bytes": -1}})),
            topic(json!({"overflow_levels": ["a"]})),
            routed(&[(1, None)]),
        ] {
            for committed in [Some(&old), None] {
                assert!(lost_change(&old, committed, &next).is_some(), "{next:?}");
                assert_eq!(lost_change(&next, committed, &next), None);
            }
            // The metadata has changed since an interrupted upload.
            assert_eq!(lost_change(&next, Some(&old), &old), None);
        }
    }

    #[test]
    fn route_that_was_repeated_removed_or_forgotten_is_not_lost() {
        let (none, active) = (routed(&[]), routed(&[(1, None)]));
        let (removed, again) = (routed(&[(1, Some(2))]), routed(&[(1, Some(2)), (3, None)]));
        assert!(lost_change(&active, Some(&active), &removed).is_some());
        assert!(lost_change(&removed, Some(&removed), &again).is_some());
        assert_eq!(
            lost_change(&routed(&[(7, None)]), Some(&none), &active),
            None
        );
        assert_eq!(lost_change(&removed, Some(&none), &active), None);
        assert_eq!(lost_change(&none, Some(&active), &removed), None);
    }
}
