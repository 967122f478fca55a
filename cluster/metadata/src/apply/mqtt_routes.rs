//! Applies [`Command::AlterMqttRoutes`](crate::Command::AlterMqttRoutes).
//!
//! The proposer validates a route's meaning, such as whether the route shadows another one. The
//! command names the version of the table that the proposer checked, and is rejected if the table
//! has changed.

use std::sync::Arc;

use mainstem_record::{Offset, TopicId};

use super::{has_room_for_route, repartitions};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError},
    image::{Image, Route, RouteTarget},
    mqtt_routes::{
        Boundary, CLOSURE_TOPIC, MqttRoute, RouteChange, RoutePattern, TopicOffsets, topics_digest,
    },
};

/// The maximum number of active MQTT routes.
pub const MQTT_ROUTES_MAX: usize = 1_000;
/// The maximum number of routes, including removed routes that stored records may still depend on.
pub const MQTT_ROUTES_KEPT_MAX: usize = 2_000;
/// The number of offsets in all route boundaries at which no further route can be added. A removal
/// always succeeds.
pub const MQTT_ROUTE_OFFSETS_MAX: usize = 500_000;

pub(super) fn alter(image: &mut Image, change: &RouteChange) -> Result<Applied, ApplyError> {
    if let RouteChange::Add { expected, .. }
    | RouteChange::Remove { expected, .. }
    | RouteChange::Restore { expected, .. } = change
        && *expected != image.mqtt_routes.version()
    {
        return Err(ApplyError::MqttRoutesChanged);
    }

    let version = image.version;
    let begin = |offsets: &TopicOffsets| Boundary {
        offsets: offsets.clone(),
        ..Boundary::begun_at(version)
    };
    let mut routes: Vec<_> = image.mqtt_routes.with_closures().cloned().collect();
    match change {
        RouteChange::Add {
            pattern,
            topic,
            from_now,
            admits_producers,
            offsets,
            before,
            ..
        } => {
            let topic = image.topic_by_id(*topic).ok_or(ApplyError::UnknownTopic)?;
            make_room(image, &mut routes)?;

            let place = place_of(image, &routes, *before);
            let route = MqttRoute {
                pattern: pattern.clone(),
                topic: topic.name.clone(),
                partitions: i32::try_from(topic.partitions.len()).unwrap_or(1),
                from_now: *from_now,
                admits_producers: *admits_producers,
                added: begin(offsets),
                removed: None,
            };
            routes.insert(place, Arc::new(route));
        }
        RouteChange::Remove { route, offsets, .. } => {
            let found = routes
                .iter_mut()
                .find(|known| known.is_active() && known.added.version == *route)
                .ok_or(ApplyError::MqttRoutesChanged)?;
            Arc::make_mut(found).removed = Some(begin(offsets));
        }
        RouteChange::Restore {
            route,
            existing,
            before,
            topics,
            ..
        } => {
            if topics.is_some() && *topics != topics_digest(image) {
                return Err(ApplyError::MqttRoutesChanged);
            }
            let place = place_of(image, &routes, *before);
            restore(&mut routes, route, *existing, place, image)?;
        }
        RouteChange::RestoreRemoval { route } => {
            restore_removal(&mut routes, *route, image.version);
        }
        RouteChange::Settle { boundary, offsets } => {
            let is_open = |last: &Boundary| last.version == *boundary && !last.is_settled;
            let Some(route) = routes.iter_mut().find(|route| is_open(route.last_change())) else {
                repartitions::settle(image, *boundary, offsets);
                return Ok(Applied::MqttRoutesAltered { version: *boundary });
            };
            settle(Arc::make_mut(route), offsets, image.feature_level);
        }
        RouteChange::MoveLevel { topic } => {
            move_level(image, *topic)?;
            return Ok(Applied::MqttRoutesAltered { version });
        }
        RouteChange::RestoreRepartitions { topic, ends } => {
            repartitions::restore(image, *topic, ends);
        }
    }

    image.mqtt_routes = Arc::new(image.mqtt_routes.changed_to(routes));
    Ok(Applied::MqttRoutesAltered { version })
}

/// Settles the last change of `route`.
fn settle(route: &mut MqttRoute, offsets: &TopicOffsets, level: FeatureLevel) {
    let last = route.removed.as_mut().unwrap_or(&mut route.added);
    last.is_fenced = level >= FeatureLevel::V3;
    for (topic, ends) in offsets {
        if last.is_fenced || !last.offsets.contains_key(topic) {
            last.offsets.insert(*topic, ends.clone());
        }
    }
    last.is_settled = true;
}

/// Applies [`RouteChange::MoveLevel`]. The level's time in the overflow topic becomes a closure
/// that ends now, so that subscribers read the overflow topic up to the move first.
pub(super) fn move_level(image: &mut Image, id: TopicId) -> Result<(), ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    let level = topic.name.clone();
    match image.routes.get(&level).map(|decision| decision.target) {
        _ if level == CLOSURE_TOPIC => return Ok(()),
        Some(RouteTarget::OwnTopic(_)) => return Ok(()),
        None if !has_room_for_route(image) => return Err(ApplyError::TooManyRoutes),
        Some(RouteTarget::Overflow) | None => {}
    }

    // Older closures of the level belong to a deleted topic, and the new closure covers them.
    let mut routes: Vec<_> = image.mqtt_routes.with_closures().cloned().collect();
    routes.retain(|route| route.topic != CLOSURE_TOPIC || route.first_level() != level);
    make_room(image, &mut routes)?;

    let pattern = RoutePattern::parse(&format!("{level}/#"), None);
    routes.push(Arc::new(MqttRoute {
        pattern: pattern.map_err(|_| ApplyError::InvalidLevel)?,
        topic: CLOSURE_TOPIC.to_owned(),
        partitions: 1,
        from_now: false,
        admits_producers: false,
        added: Boundary {
            is_settled: true,
            ..Boundary::begun_at(image.version)
        },
        removed: Some(Boundary::begun_at(image.version)),
    }));
    image.mqtt_routes = Arc::new(image.mqtt_routes.changed_to(routes));

    let decision = Route {
        target: RouteTarget::OwnTopic(id),
        since_version: image.version,
    };
    image.reverse_index.add_level(&level, decision.target);
    image.routes.insert(level, decision);
    Ok(())
}

/// Returns the index in `routes` at which a new route precedes the route that `image` has at index
/// `before`.
fn place_of(image: &Image, routes: &[Arc<MqttRoute>], before: Option<usize>) -> usize {
    let wider = before.and_then(|index| image.mqtt_routes.all().get(index));
    let place = wider.and_then(|wider| routes.iter().position(|route| Arc::ptr_eq(route, wider)));
    place.unwrap_or(routes.len())
}

/// Applies [`RouteChange::Restore`]. The source cluster's versions are meaningless in this cluster,
/// so the route gets the version of `image`.
fn restore(
    routes: &mut Vec<Arc<MqttRoute>>,
    restored: &MqttRoute,
    existing: Option<u64>,
    place: usize,
    image: &Image,
) -> Result<(), ApplyError> {
    let Some(existing) = existing else {
        check_room(routes)?;
        let mut route = restored.clone();
        for boundary in route.removed.iter_mut().chain([&mut route.added]) {
            (boundary.version, boundary.is_settled) = (image.version, true);
            boundary.is_fenced = false;
        }
        routes.insert(place, Arc::new(route));
        return Ok(());
    };

    let route = routes
        .iter_mut()
        .find(|route| route.added.version == existing);
    let route = Arc::make_mut(route.ok_or(ApplyError::MqttRoutesChanged)?);
    route.added.offsets.extend(restored.added.offsets.clone());
    // The restored Kafka topics may hold matching messages that are older than the route.
    route.from_now |= restored.from_now && image.feature_level >= FeatureLevel::V3;
    if let (Some(removed), Some(restored)) = (&mut route.removed, &restored.removed) {
        removed.offsets.extend(restored.offsets.clone());
    }

    for boundary in route.removed.iter_mut().chain([&mut route.added]) {
        boundary.is_fenced = false;
    }
    Ok(())
}

/// Applies [`RouteChange::RestoreRemoval`]. Before this change, a restored removal has the same
/// version as the route's addition.
fn restore_removal(routes: &mut [Arc<MqttRoute>], added: u64, version: u64) {
    let found = routes.iter_mut().find(|route| route.added.version == added);
    let removed = found.and_then(|route| Arc::make_mut(route).removed.as_mut());
    if let Some(removed) = removed.filter(|boundary| boundary.version == added) {
        removed.version = version;
    }
}

/// Drops the removed routes that target a newly deleted topic, unless other records depend on the
/// routes.
///
/// A restored route is kept if its offsets are for a different topic than the deleted one. That
/// topic may still be restored, and the route has the only copy of the offsets of the topics that
/// were already restored.
pub(super) fn topic_deleted(image: &mut Image, id: TopicId, name: &str) {
    if image.mqtt_routes.reaching(name).is_empty() {
        return;
    }
    let mut routes: Vec<_> = image.mqtt_routes.with_closures().cloned().collect();
    let awaits_topic = |removed: &Boundary| {
        image.feature_level >= FeatureLevel::V3
            && removed.is_settled
            && !removed.is_fenced
            && !removed.offsets.contains_key(&id)
    };
    routes.retain(|route| {
        route.topic != name || !is_spent(image, route) || awaits_topic(route.last_change())
    });
    image.mqtt_routes = Arc::new(image.mqtt_routes.changed_to(routes));
}

/// Checks that one more route fits. Drops the spent routes if it would not.
fn make_room(image: &Image, routes: &mut Vec<Arc<MqttRoute>>) -> Result<(), ApplyError> {
    if check_room(routes).is_ok() {
        return Ok(());
    }
    routes.retain(|route| !is_spent(image, route));
    check_room(routes)
}

fn check_room(routes: &[Arc<MqttRoute>]) -> Result<(), ApplyError> {
    let active = routes.iter().filter(|route| route.is_active()).count();
    let boundaries = routes
        .iter()
        .flat_map(|route| route.removed.iter().chain([&route.added]));
    let offsets = boundaries
        .flat_map(|boundary| boundary.offsets.values())
        .map(Vec::len)
        .sum();

    let kept = "MQTT routes, with removed ones whose records are still stored";
    for (count, limit, what) in [
        (active, MQTT_ROUTES_MAX, "MQTT routes"),
        (routes.len(), MQTT_ROUTES_KEPT_MAX, kept),
        (offsets, MQTT_ROUTE_OFFSETS_MAX, "offsets of MQTT routes"),
    ] {
        if count >= limit {
            let what = what.to_owned();
            return Err(ApplyError::MqttRouteLimit { what, limit });
        }
    }
    Ok(())
}

/// Returns whether a route is removed and no stored record was written while the route was active.
fn is_spent(image: &Image, route: &MqttRoute) -> bool {
    let Some(removed) = &route.removed else {
        return false;
    };
    // The route decides which filter Denies close the dead letters that came by it.
    if image.dead_letter_topic(&route.topic).is_some() {
        return false;
    }
    let has_records = |(id, ends): (&TopicId, &Vec<Offset>)| {
        let Some(topic) = image.topic_by_id(*id) else {
            return false;
        };
        let starts = route.added.offsets.get(id);
        let mut partitions = topic.partitions.iter().zip(ends).enumerate();
        partitions.any(|(index, (partition, end))| {
            let start = starts.and_then(|starts| starts.get(index)).copied();
            start.unwrap_or(Offset::ZERO).max(partition.log_start) < *end
        })
    };
    (removed.is_settled || image.topic(&route.topic).is_none())
        && !removed.offsets.iter().any(has_records)
}
