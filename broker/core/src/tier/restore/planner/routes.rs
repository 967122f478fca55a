//! Decides which change restores each MQTT route of a source.
//!
//! The cluster may have a route already, from an earlier restore or from the operator. Each step is
//! therefore decided on the current route table, and a restore can be repeated.

use std::sync::Arc;

use mainstem_metadata::{
    Image,
    mqtt_routes::{MqttRoute, RestoreStep, RouteChange, RouteTable, restore_place},
};

use super::{RouteConflict, SourceTopic, order};

/// The origin of restored routes, which decides how they are matched with this cluster's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteSource {
    /// An active route matches any active route with the same filter. A matched route gains only
    /// the offsets that it lacks.
    Backup,
    /// A route matches only a route with the same pattern and topic, and is then restored again.
    TierStore,
}

/// Plans the restore of one source's routes. Methods name a route by its index in `routes`.
#[derive(Clone, Copy, Debug)]
pub struct RoutePlanner<'s> {
    pub source: RouteSource,
    pub routes: &'s [MqttRoute],
}

/// The work for one step of [`mainstem_metadata::mqtt_routes::restore_order`].
#[derive(Debug)]
pub enum RouteAction {
    /// The step changes nothing.
    Skip,
    /// The route is left out, because a different active route has the same filter.
    FilterTaken,
    /// The change completes a route that the cluster has, and needs no further check.
    Amend(RouteChange),
    /// The caller runs [`super::check_route_fits`], and proposes [`RoutePlanner::restore`].
    Restore,
}

impl RoutePlanner<'_> {
    /// Checks that the route changes keep their order, if the changes could block each other.
    /// `is_partial` is true if the restore leaves out some of the source's topics.
    pub fn check_order(
        &self,
        image: &Image,
        topics: &[SourceTopic<'_>],
        is_partial: bool,
    ) -> Result<(), RouteConflict> {
        let existing = |at: usize| self.existing(&image.mqtt_routes, at);
        order::check(image, self.routes, topics, existing, is_partial)
    }

    /// Decides `step` of the route `at`. `image` must hold the changes of all earlier steps.
    pub fn action(&self, image: &Image, at: usize, step: RestoreStep) -> RouteAction {
        let table = &image.mqtt_routes;
        let route = &self.routes[at];
        let is_taken = || {
            table
                .of_same_kind(route)
                .iter()
                .any(|other| other.is_active() && other.pattern.plain() == route.pattern.plain())
        };
        match (step, self.existing(table, at)) {
            (RestoreStep::Removal, None) => RouteAction::Skip,
            (RestoreStep::Removal, Some(version)) => {
                RouteAction::Amend(RouteChange::RestoreRemoval { route: version })
            }
            (RestoreStep::Route, Some(version)) if self.source == RouteSource::Backup => {
                missing_offsets(table, route, version).map_or(RouteAction::Skip, RouteAction::Amend)
            }
            (RestoreStep::Route, None) if route.is_active() && is_taken() => {
                RouteAction::FilterTaken
            }
            (RestoreStep::Route, _) => RouteAction::Restore,
        }
    }

    /// Returns the change that restores the route `at` into the route table of `image`. `topics` is
    /// the digest of the topics against which the route was checked.
    pub fn restore(&self, image: &Image, at: usize, topics: Option<u64>) -> RouteChange {
        RouteChange::Restore {
            expected: image.mqtt_routes.version(),
            route: Box::new(self.routes[at].clone()),
            existing: self.existing(&image.mqtt_routes, at),
            before: restore_place(image, self.routes, at),
            topics,
        }
    }

    /// Returns the version at which this cluster has added the route `at`, if it has.
    pub(in crate::tier::restore) fn existing(&self, table: &RouteTable, at: usize) -> Option<u64> {
        let route = self.routes.get(at)?;
        match self.source {
            RouteSource::Backup => existing_of_backup(table, self.routes, route),
            RouteSource::TierStore => existing_of_tier(self.routes, at, table.of_same_kind(route)),
        }
    }
}

pub(in crate::tier::restore) fn is_same(one: &MqttRoute, other: &MqttRoute) -> bool {
    one.pattern == other.pattern && one.topic == other.topic
}

/// Returns the route of `table` that corresponds to `wanted[at]`. A route may have been removed and
/// added again.
pub(in crate::tier::restore) fn counterpart<'a>(
    wanted: &[MqttRoute],
    at: usize,
    table: impl Iterator<Item = &'a MqttRoute>,
) -> Option<&'a MqttRoute> {
    let route = wanted.get(at)?;
    let earlier = wanted.iter().take(at).filter(|other| is_same(other, route));
    table
        .filter(|other| is_same(other, route))
        .nth(earlier.count())
}

/// Returns the version of the cluster's route that corresponds to `wanted[at]`, if an earlier
/// restore or the operator has added that route.
fn existing_of_tier(wanted: &[MqttRoute], at: usize, table: &[Arc<MqttRoute>]) -> Option<u64> {
    let is_active = wanted.get(at)?.is_active();
    let mut table = table.iter().map(|route| &**route);
    let found = if is_active {
        table.find(|route| route.is_active() && wanted.get(at).is_some_and(|w| is_same(route, w)))
    } else {
        counterpart(wanted, at, table.filter(|route| !route.is_active()))
    };
    found.map(|route| route.added.version)
}

/// Returns the version at which this cluster added the counterpart of `route`, a route of `source`.
/// Several removed routes can be equal, and are then matched by age.
fn existing_of_backup(table: &RouteTable, source: &[MqttRoute], route: &MqttRoute) -> Option<u64> {
    let is_same = |other: &MqttRoute| {
        let is_alike = if route.is_active() {
            other.is_active()
        } else {
            !other.is_active() && other.topic == route.topic && other.pattern == route.pattern
        };
        is_alike && other.pattern.plain() == route.pattern.plain()
    };
    let is_older = |other: &&MqttRoute| {
        !route.is_active() && is_same(other) && other.added.version < route.added.version
    };
    let same = table
        .of_same_kind(route)
        .iter()
        .filter(|other| is_same(other));
    let mut versions: Vec<u64> = same.map(|other| other.added.version).collect();
    versions.sort_unstable();
    let older = source.iter().filter(is_older).count();
    versions.get(older).copied()
}

/// Returns the change that adds the backup's missing offsets to this cluster's route of version
/// `present`. Without the offsets the route would apply from offset 0, and sessions would skip the
/// records that Kafka producers wrote before the route.
fn missing_offsets(table: &RouteTable, route: &MqttRoute, present: u64) -> Option<RouteChange> {
    let own = table
        .with_closures()
        .find(|known| known.added.version == present)
        .filter(|known| known.pattern == route.pattern && known.topic == route.topic)?;

    let mut route = Box::new(route.clone());
    let offsets = &mut route.added.offsets;
    offsets.retain(|id, _| !own.added.offsets.contains_key(id));
    if let (Some(removed), Some(known)) = (&mut route.removed, &own.removed) {
        removed
            .offsets
            .retain(|id, _| !known.offsets.contains_key(id));
    }

    let lacks_some = !route.added.offsets.is_empty() || !route.last_change().offsets.is_empty();
    lacks_some.then_some(RouteChange::Restore {
        expected: table.version(),
        route,
        existing: Some(present),
        before: None,
        topics: None,
    })
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::mqtt_routes::{Boundary, RoutePattern};
    use mainstem_record::{Offset, TopicId};
    use uuid::Uuid;

    use super::*;

    fn route(offsets: &[(u128, i64)]) -> MqttRoute {
        let offsets = offsets.iter();
        let offsets = offsets.map(|&(id, at)| (TopicId(Uuid::from_u128(id)), vec![Offset(at)]));
        MqttRoute {
            pattern: RoutePattern::parse("site/+/temp", None).expect("a filter"),
            topic: "fleet".to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: Boundary {
                offsets: offsets.collect(),
                ..Boundary::default()
            },
            removed: None,
        }
    }

    #[test]
    fn a_present_route_gains_only_the_offsets_that_it_lacks() {
        let table = RouteTable::from(vec![Arc::new(route(&[(1, 9)]))]);
        let wanted = RouteChange::Restore {
            expected: 0,
            route: Box::new(route(&[(2, 5)])),
            existing: Some(0),
            before: None,
            topics: None,
        };
        let change = missing_offsets(&table, &route(&[(1, 3), (2, 5)]), 0);
        assert_eq!(change, Some(wanted));
        assert_eq!(missing_offsets(&table, &route(&[(1, 3)]), 0), None);
    }

    #[test]
    fn a_removed_route_from_a_tier_restore_gains_the_offsets_of_the_other_topics() {
        let removed = |added: &[(u128, i64)], ended: &[(u128, i64)]| MqttRoute {
            removed: Some(route(ended).added),
            ..route(added)
        };
        let table = RouteTable::from(vec![Arc::new(removed(&[], &[(1, 9)]))]);
        let source = [removed(&[(2, 5)], &[(1, 9), (2, 6)])];
        assert_eq!(existing_of_backup(&table, &source, &source[0]), Some(0));
        let wanted = RouteChange::Restore {
            expected: 0,
            route: Box::new(removed(&[(2, 5)], &[(2, 6)])),
            existing: Some(0),
            before: None,
            topics: None,
        };
        assert_eq!(missing_offsets(&table, &source[0], 0), Some(wanted));
    }

    #[test]
    fn equal_removed_routes_are_told_apart_and_keep_their_order() {
        let removed = |version| {
            let mut route = route(&[]);
            route.added.version = version;
            route.removed = Some(Boundary {
                version: version + 1,
                ..Boundary::default()
            });
            route
        };
        let source = [removed(1), removed(3)];
        let table = RouteTable::from(vec![Arc::new(removed(70))]);
        let found = source
            .iter()
            .map(|route| existing_of_backup(&table, &source, route));
        assert_eq!(found.collect::<Vec<_>>(), [Some(70), None]);
    }
}
