//! Restores the MQTT routes, in the order in which the routes were changed.

use mainstem_broker_core::{
    TopicError,
    tier::{SourceTopic, check_restorable, check_route_order},
};
use mainstem_broker_mapping::loses_topics;
use mainstem_metadata::{
    Command, Image, Topic,
    mqtt_routes::{
        MqttRoute, RestoreStep, RouteChange, RouteTable, restore_order, restore_place,
        topics_digest,
    },
};

use super::Catalog;
use crate::Broker;

/// Returns the version at which this cluster added the counterpart of `route`, a route of `source`.
/// Several removed routes can be equal, and are then matched by age.
fn counterpart(table: &RouteTable, source: &[MqttRoute], route: &MqttRoute) -> Option<u64> {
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

/// Fails if the restore would reorder route changes that could block each other.
pub(super) fn check_order(image: &Image, catalog: &Catalog) -> Result<(), TopicError> {
    let source = &catalog.mqtt_routes;
    let topics = catalog.topics.iter().map(|topic| SourceTopic {
        name: &topic.name,
        id: topic.id,
        ends: topic.ends.iter().map(|&(end, _)| end).collect(),
    });
    let topics: Vec<_> = topics.collect();
    let existing = |at: usize| counterpart(&image.mqtt_routes, source, source.get(at)?);
    check_route_order(image, source, &topics, existing, false)
}

/// Returns the change that adds the backup's missing offsets to this cluster's route of version
/// `present`. Without the offsets the route would apply from offset 0, and sessions would skip the
/// records that Kafka producers wrote before the route.
fn missing_offsets(table: &RouteTable, route: &MqttRoute, present: u64) -> Option<RouteChange> {
    let mut all = table.with_closures();
    let own = all.find(|known| known.added.version == present);
    let own = own.filter(|known| known.pattern == route.pattern && known.topic == route.topic)?;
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

impl Broker {
    pub(super) async fn restore_routes(&self, catalog: &Catalog) -> Result<(), TopicError> {
        let metadata = &self.core.metadata;
        let order = restore_order(&self.core.image(), &catalog.mqtt_routes);
        for (at, route, step) in order {
            let image = self.core.image();
            let table = &image.mqtt_routes;
            let present = counterpart(table, &catalog.mqtt_routes, route);
            let amendment = match step {
                RestoreStep::Route => {
                    present.and_then(|version| missing_offsets(table, route, version))
                }
                RestoreStep::Removal => present.map(|route| RouteChange::RestoreRemoval { route }),
            };
            if let Some(change) = amendment {
                metadata
                    .propose(Command::AlterMqttRoutes { change })
                    .await?;
            } else if present.is_none() && step == RestoreStep::Route {
                let is_new = |topic: &Topic| {
                    catalog
                        .topics
                        .iter()
                        .all(|backed_up| backed_up.id != topic.id)
                };
                check_restorable(&image, route, loses_topics, is_new)?;
                let change = RouteChange::Restore {
                    expected: table.version(),
                    route: Box::new(route.clone()),
                    existing: None,
                    before: restore_place(&image, &catalog.mqtt_routes, at),
                    topics: topics_digest(&image),
                };
                metadata
                    .propose(Command::AlterMqttRoutes { change })
                    .await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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
        assert_eq!(counterpart(&table, &source, &source[0]), Some(0));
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
        let found = source.iter().map(|it| counterpart(&table, &source, it));
        assert_eq!(found.collect::<Vec<_>>(), [Some(70), None]);
    }
}
