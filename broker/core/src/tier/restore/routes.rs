//! Computes the MQTT routes that a restore adds. This module does no I/O.
//!
//! Each topic's manifest has the whole route table as of the last commit, with that topic's
//! offsets. The newest table decides which routes exist. If an older table lacks a change, all
//! stored records of that table's topic precede the change.

use std::sync::Arc;

use mainstem_metadata::mqtt_routes::{Boundary, CLOSURE_TOPIC, MqttRoute};
use mainstem_record::{Offset, TopicId};

use super::planner::{counterpart, is_same};

/// The routes that a topic's newest manifest records.
pub(super) struct TopicRoutes<'a> {
    pub(super) id: TopicId,
    pub(super) routes: &'a [MqttRoute],
    /// The tier end of each partition.
    pub(super) ends: Vec<Offset>,
}

/// Builds one route table with the offsets of all `topics`. The first topic is the newest.
pub(super) fn merged(topics: &[TopicRoutes<'_>]) -> Vec<MqttRoute> {
    let newest = topics.first().map_or(&[][..], |newest| newest.routes);
    let mut table = newest.to_vec();
    for (at, route) in table.iter_mut().enumerate() {
        for topic in topics {
            let own = counterpart(newest, at, topic.routes.iter());
            topic.set_offsets(&mut route.added, own.map(|own| &own.added));
            if let Some(removed) = &mut route.removed {
                topic.set_offsets(removed, own.and_then(|own| own.removed.as_ref()));
            }
        }
    }
    table
}

/// Whether a partial restore keeps the selected topics' offsets in `route`, which leads into
/// another topic. Otherwise the next manifests would lack these offsets, and no later restore could
/// order the records of the two topics.
///
/// An active route must already be in `table`, because a publish would create the route's topic,
/// and take that name. Equal routes are kept together, because only their position in the table
/// distinguishes them.
pub(super) fn keeps_offsets(
    wanted: &[MqttRoute],
    route: &MqttRoute,
    table: &[Arc<MqttRoute>],
) -> bool {
    let has_offsets = |other: &MqttRoute| {
        !other.added.offsets.is_empty() || !other.last_change().offsets.is_empty()
    };
    let is_present = || {
        table
            .iter()
            .any(|other| other.is_active() && is_same(other, route))
    };
    wanted
        .iter()
        .any(|other| is_same(other, route) && has_offsets(other))
        && (!route.is_active() || route.topic == CLOSURE_TOPIC || is_present())
}

impl TopicRoutes<'_> {
    /// Sets this topic's offsets in `boundary`. `own` is the same change in the topic's own table.
    fn set_offsets(&self, boundary: &mut Boundary, own: Option<&Boundary>) {
        let offsets = match own.map(|own| (own.offsets.get(&self.id), own.is_settled)) {
            Some((Some(offsets), _)) => offsets.clone(),
            Some((None, true)) => return,
            Some((None, false)) | None => self.ends.clone(),
        };
        boundary.offsets.insert(self.id, offsets);
    }
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::mqtt_routes::{RoutePattern, RouteTable};
    use uuid::Uuid;

    use super::*;
    use crate::tier::{RoutePlanner, RouteSource};

    const NEW: TopicId = TopicId(Uuid::from_u128(1));
    const OLD: TopicId = TopicId(Uuid::from_u128(2));

    fn route(filter: &str, id: TopicId, added: i64, removed: Option<i64>) -> MqttRoute {
        let boundary = |offset| Boundary {
            version: 7,
            offsets: [(id, vec![Offset(offset)])].into(),
            is_settled: true,
            is_fenced: false,
        };
        MqttRoute {
            pattern: RoutePattern::parse(filter, None).expect("a filter"),
            topic: "t".to_owned(),
            partitions: 1,
            from_now: false,
            admits_producers: false,
            added: boundary(added),
            removed: removed.map(boundary),
        }
    }

    #[test]
    fn changes_that_an_older_manifest_lacks_follow_all_its_records() {
        let new = [route("a/#", NEW, 1, Some(2)), route("a/#", NEW, 3, None)];
        let old = [route("a/#", OLD, 10, None)];
        let topics = [(NEW, &new[..], 9), (OLD, &old[..], 99)].map(|(id, routes, end)| {
            let ends = vec![Offset(end)];
            TopicRoutes { id, routes, ends }
        });
        let table = merged(&topics);
        let offsets = |it: &Boundary| [NEW, OLD].map(|id| it.offsets[&id][0].0);
        assert_eq!(offsets(&table[0].added), [1, 10]);
        assert_eq!(table[0].removed.as_ref().map(offsets), Some([2, 99]));
        assert_eq!(offsets(&table[1].added), [3, 99]);
        assert!(table[1].is_active());

        let cluster = RouteTable::from(vec![Arc::new(route("a/#", NEW, 0, None))]);
        let planner = RoutePlanner {
            source: RouteSource::TierStore,
            routes: &table,
        };
        assert_eq!(planner.existing(&cluster, 0), None);
        assert_eq!(planner.existing(&cluster, 1), Some(7));
    }
}
