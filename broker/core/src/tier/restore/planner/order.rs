//! Rejects restores that would lose the order of route changes. This module does no I/O.
//!
//! Offsets order the route changes, unless two changes block each other. Versions then decide, but
//! a restore assigns new versions. Two changes can block each other only if the later one holds
//! back records that the older one waits for.

use std::ops::Range;

use mainstem_metadata::{
    Image,
    mqtt_routes::{CLOSURE_TOPIC, MqttRoute, RestoreStep, restore_order},
};
use mainstem_record::{Offset, TopicId};

use super::RouteConflict;

/// A Kafka topic of the cluster that a restore comes from.
#[derive(Debug)]
pub struct SourceTopic<'a> {
    pub name: &'a str,
    pub id: TopicId,
    /// The end offset of each partition.
    pub ends: Vec<Offset>,
}

/// A route change, as [`restore_order`] lists changes.
type Step<'s> = (usize, &'s MqttRoute, RestoreStep);

/// Checks that the route changes of `source` keep their order of versions, if the changes could
/// block each other. `existing` maps the index of a route to the version at which this cluster has
/// added the route, if any.
///
/// # Errors
/// The message names a route that could be blocked, and tells the operator how to proceed.
pub(super) fn check(
    image: &Image,
    source: &[MqttRoute],
    topics: &[SourceTopic<'_>],
    existing: impl Fn(usize) -> Option<u64>,
    is_partial: bool,
) -> Result<(), RouteConflict> {
    let steps = restore_order(image, source);
    let version_here = |&(at, _, step): &Step<'_>| {
        let added = existing(at)?;
        if step == RestoreStep::Route {
            return Some(added);
        }
        let mut table = image.mqtt_routes.with_closures();
        let own = table.find(|route| route.added.version == added)?;
        // Until a removal is restored, the removal has the version of the addition.
        Some(own.last_change().version).filter(|version| *version != added)
    };
    let versions: Vec<_> = steps.iter().map(version_here).collect();
    if keeps_order(&versions, is_partial) {
        return Ok(());
    }

    let crossed = || {
        topics
            .iter()
            .find_map(|topic| crossing(source, &steps, topic))
    };
    match leading_back(source).or_else(crossed) {
        Some(route) => Err(RouteConflict::OrderLost {
            filter: route.pattern.filter().to_owned(),
            topic: route.topic.clone(),
        }),
        None => Ok(()),
    }
}

/// Whether changes with these versions stay in order. Changes without a version come last, which is
/// safe only if the restore is not partial.
fn keeps_order(versions: &[Option<u64>], is_partial: bool) -> bool {
    versions.is_sorted_by_key(|version| version.unwrap_or(u64::MAX))
        && !(is_partial && versions.contains(&None))
}

/// Finds a route with a change that holds `topic` back below the offset of an older change, as
/// concurrent changes can.
fn crossing<'s>(
    source: &[MqttRoute],
    steps: &[Step<'s>],
    topic: &SourceTopic<'_>,
) -> Option<&'s MqttRoute> {
    let mut awaited = vec![Offset::ZERO; topic.ends.len()];
    for &(_, route, step) in steps {
        let is_addition = step == RestoreStep::Route;
        let is_own = route.topic == topic.name;
        let boundary = match step {
            RestoreStep::Route => &route.added,
            RestoreStep::Removal => route.last_change(),
        };
        let offsets = boundary.offsets.get(&topic.id);
        let offset = |at: usize| {
            let found = offsets.and_then(|offsets| offsets.get(at));
            found.copied().unwrap_or(Offset::ZERO)
        };

        let is_below = awaited
            .iter()
            .enumerate()
            .any(|(at, highest)| offset(at) < *highest);
        if is_below && (is_own || (!is_addition && shares(source, route, topic.name))) {
            return Some(route);
        }

        if is_addition || is_own {
            for (at, (highest, end)) in awaited.iter_mut().zip(&topic.ends).enumerate() {
                *highest = offset(at).min(*end).max(*highest);
            }
        }
    }

    None
}

/// Whether the Kafka topic `name` can have records of the MQTT topics of `route`.
fn shares(source: &[MqttRoute], route: &MqttRoute, name: &str) -> bool {
    let plain = route.pattern.plain();
    let level = plain.split_once('/').map_or(plain, |(level, _)| level);
    let mut into_it = source.iter().filter(|other| other.topic == name);
    name == CLOSURE_TOPIC
        || ["+", "#", name].contains(&level)
        || into_it.any(|other| overlap(other, route))
}

/// Finds a route that leads back into a Kafka topic. This check needs no offsets, which a restore
/// of other topics lacks.
///
/// A removal has no offsets for a topic that an overlapping route reaches only later, and so holds
/// back that whole topic. If an older change waits for that topic, only versions order the two
/// changes.
fn leading_back(wanted: &[MqttRoute]) -> Option<&MqttRoute> {
    wanted.iter().find(|route| {
        let last = wanted
            .iter()
            .filter(|other| !other.is_active())
            .filter(|other| other.topic != route.topic && overlap(other, route))
            .map(|other| other.last_change().version)
            .filter(|version| *version < route.added.version)
            .max();
        route.topic != CLOSURE_TOPIC
            && last.is_some_and(|last| has_lost(wanted, &route.topic, 0..last))
    })
}

/// Whether a change at one of `versions` may have taken MQTT topics from the Kafka topic `name`.
fn has_lost(wanted: &[MqttRoute], name: &str, versions: Range<u64>) -> bool {
    wanted.iter().any(|route| {
        let plain = route.pattern.plain();
        let added = route.added.version;
        let level = plain.split_once('/').map_or(plain, |(level, _)| level);
        let is_taken = |other: &MqttRoute| {
            other.topic == name && other.added.version < added && overlap(other, route)
        };
        if route.topic == name {
            !route.is_active() && versions.contains(&route.last_change().version)
        } else {
            versions.contains(&added)
                && (["+", "#", name].contains(&level) || wanted.iter().any(is_taken))
        }
    })
}

/// Whether an MQTT topic may match both routes.
fn overlap(one: &MqttRoute, other: &MqttRoute) -> bool {
    one.pattern
        .plain()
        .split('/')
        .zip(other.pattern.plain().split('/'))
        .take_while(|&(ours, theirs)| ours != "#" && theirs != "#")
        .all(|(ours, theirs)| ours == theirs || ours == "+" || theirs == "+")
}

/// Whether the active `route` needs its offsets from the old cluster, because the route's topic has
/// lost MQTT topics since. With the later offsets that an operator's route gets, the two changes
/// could block each other.
pub(in crate::tier::restore) fn needs_offsets(wanted: &[MqttRoute], route: &MqttRoute) -> bool {
    let later = route.added.version.saturating_add(1)..u64::MAX;
    !route.added.offsets.is_empty() && has_lost(wanted, &route.topic, later)
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::{
        FeatureLevel,
        mqtt_routes::{Boundary, RoutePattern},
    };
    use uuid::Uuid;

    use super::*;

    const ID: TopicId = TopicId(Uuid::from_u128(1));

    fn to(filter: &str, topic: &str, added: u64, removed: Option<u64>) -> MqttRoute {
        let boundary = |version| Boundary {
            version,
            offsets: [(ID, vec![Offset(5)])].into(),
            ..Boundary::default()
        };
        MqttRoute {
            pattern: RoutePattern::parse(filter, None).expect("a filter"),
            topic: topic.to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: boundary(added),
            removed: removed.map(boundary),
        }
    }

    #[test]
    fn routes_that_lead_back_into_a_topic_are_found() {
        let onward = [to("w/#", "t", 1, Some(2)), to("w/#", "u", 3, None)];
        assert_eq!(leading_back(&onward), None);
        assert!(!needs_offsets(&onward, &onward[1]));

        let narrowed = [to("w/a", "w", 2, None), to("w/#", "t", 1, None)];
        assert!(needs_offsets(&narrowed, &narrowed[1]));

        let back = [
            to("b/#", "t", 1, Some(3)),
            to("a/#", "t", 2, None),
            to("b/#", "a", 4, None),
        ];
        assert_eq!(leading_back(&back), back.last());
    }

    #[test]
    fn a_whole_or_resumed_restore_keeps_the_order() {
        assert!(keeps_order(&[None, None], false));
        assert!(keeps_order(&[Some(7), None], false));
        assert!(keeps_order(&[Some(7), Some(8)], true));
        assert!(!keeps_order(&[Some(7), None], true));
        assert!(!keeps_order(&[None, Some(7)], false));
        assert!(!keeps_order(&[Some(8), Some(7)], false));
    }

    #[test]
    fn crossed_boundaries_must_come_back_in_order() {
        let image = Image {
            feature_level: FeatureLevel::FLOOR,
            ..Image::default()
        };
        // The older change waits for the topic a up to offset 5.
        let is_accepted = |held_from: i64, end: i64, present: usize| {
            let mut later = to("b/x", "a", 2, None);
            later.added.offsets.insert(ID, vec![Offset(held_from)]);
            let source = [to("a/x", "b", 1, None), later];
            let topics = [SourceTopic {
                name: "a",
                id: ID,
                ends: vec![Offset(end)],
            }];
            let existing = |at: usize| (at == present).then_some(70);
            check(&image, &source, &topics, existing, false).is_ok()
        };
        assert!(!is_accepted(3, 9, 1));
        assert!(is_accepted(3, 9, 0));
        assert!(is_accepted(5, 9, 1));
        assert!(is_accepted(3, 3, 1));
    }
}
