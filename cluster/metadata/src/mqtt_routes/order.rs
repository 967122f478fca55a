//! Compares the width of route filters, and orders the routes of a restore.

use super::{CLOSURE_TOPIC, MqttRoute};
use crate::{FeatureLevel, Image};

/// Whether the legal filter `outer` matches every topic that `inner` matches.
pub fn covers(outer: &str, inner: &str) -> bool {
    if outer.starts_with(['+', '#']) && inner.starts_with('$') {
        return false;
    }
    // The filters `#` and `/#` need at least one more level, because the parent that they would
    // also match is the empty topic.
    let inner = match inner {
        "#" => "+/#",
        "/#" => "/+/#",
        _ => inner,
    };
    let mut outer = outer.split('/');
    let mut inner = inner.split('/');
    loop {
        match (outer.next(), inner.next()) {
            (None, None) | (Some("#"), _) => return true,
            (Some(wide), Some(level)) if level != "#" && (wide == "+" || wide == level) => {}
            _ => return false,
        }
    }
}

/// One step of restoring a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// [`RouteChange::Restore`](super::RouteChange::Restore).
    Route,
    /// [`RouteChange::RestoreRemoval`](super::RouteChange::RestoreRemoval).
    Removal,
}

/// Returns the steps that restore the routes of another cluster, each with the route and its index
/// in `source`. The oldest change comes first, because versions order the changes that offsets
/// cannot.
pub fn restore_order<'s>(
    image: &Image,
    source: &'s [MqttRoute],
) -> Vec<(usize, &'s MqttRoute, RestoreStep)> {
    let routes = source.iter().enumerate();
    let mut steps: Vec<_> = routes
        .map(|(at, route)| (at, route, RestoreStep::Route))
        .collect();
    if image.feature_level >= FeatureLevel::V3 {
        let removed = source
            .iter()
            .enumerate()
            .filter(|(_, route)| !route.is_active());
        steps.extend(removed.map(|(at, route)| (at, route, RestoreStep::Removal)));
        steps.sort_by_key(|(_, route, step)| match step {
            RestoreStep::Route => route.added.version,
            RestoreStep::Removal => route.last_change().version,
        });
    }
    steps
}

/// A number that changes when a client's topic is created or deleted. `None` below feature level 3.
pub fn topics_digest(image: &Image) -> Option<u64> {
    let topics = image.topics_by_id.values().filter(|topic| !topic.internal);
    let halves = topics.map(|topic| topic.id.0.as_u64_pair());
    let digest = halves.fold(0, |digest, (high, low)| digest ^ high ^ low);
    (image.feature_level >= FeatureLevel::V3).then_some(digest)
}

/// Returns the `before` with which to restore `source[at]`: the first wider route that is active in
/// this cluster, or that follows the route in `source`.
pub fn restore_place(image: &Image, source: &[MqttRoute], at: usize) -> Option<usize> {
    let route = source.get(at)?;
    if image.feature_level < FeatureLevel::V3 || route.topic == CLOSURE_TOPIC {
        return None;
    }

    let own = route.pattern.plain();
    let table = image.mqtt_routes.all();
    table.iter().enumerate().position(|(index, known)| {
        let is_same =
            |other: &MqttRoute| other.pattern == known.pattern && other.topic == known.topic;
        // A route may have been removed and added again.
        let is_behind = || {
            let earlier = table
                .iter()
                .take(index)
                .filter(|other| is_same(other))
                .count();
            let mut same = source
                .iter()
                .enumerate()
                .filter(|(_, other)| is_same(other));
            same.nth(earlier).is_some_and(|(place, _)| place > at)
        };

        let other = known.pattern.plain();
        covers(other, own) && !covers(own, other) && (known.is_active() || is_behind())
    })
}
