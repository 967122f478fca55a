//! Keeps a subscriber's messages in order across a change of the routes.
//!
//! A change moves MQTT topics from one partition to another. A subscriber must read the old
//! partition up to the change before reading the new partition past the change. The route's own
//! Kafka topic counts as both old and new, because a different key moves an MQTT topic between that
//! topic's partitions. So does a Kafka topic that gains partitions.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{
    Image, Topic,
    mqtt_routes::{Boundary, MqttRoute},
};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

use crate::{filter, topic::split_first_level};

/// The changes of the routes before which a subscriber has records left to read.
pub struct Handovers<'i> {
    image: &'i Image,
    /// The changes that are waited for, each with a partition that has lost MQTT topics and is not
    /// yet read up to the boundary.
    pending: Vec<(Change<'i>, PartitionId)>,
    /// The changes for which it is not yet known how far the subscriber has to read.
    unsettled: Vec<Change<'i>>,
    /// Whether the pending changes hold back every partition that they wait for, so that none could
    /// advance.
    is_stuck: bool,
}

struct Change<'i> {
    cause: Cause<'i>,
    boundary: &'i Boundary,
}

/// The reason why MQTT topics move.
#[derive(Clone, Copy)]
enum Cause<'i> {
    /// The route was added, so its Kafka topic gains MQTT topics.
    Addition(&'i MqttRoute),
    /// The route was removed, so its Kafka topic loses MQTT topics.
    Removal(&'i MqttRoute),
    /// The Kafka topic has gained partitions.
    Repartition(TopicId),
}

/// Lists the Kafka topics that a route with the filter `plain` can affect, including the topic
/// named `own`.
///
/// The list holds every topic that [`shares_topics`] or [`loses_topics`] accepts, and few others
/// unless the filter's first level is a wildcard.
pub fn topics_near<'i>(
    image: &'i Image,
    plain: &str,
    own: Option<&str>,
) -> impl Iterator<Item = &'i Arc<Topic>> + use<'i> {
    let (level, _) = split_first_level(plain);
    let all = matches!(level, "+" | "#").then(|| image.topics_by_id.values());
    let mut named = Vec::new();
    if all.is_none() {
        let mut names: BTreeSet<&str> = image.mqtt_routes.topics().collect();
        names.extend([level, OVERFLOW_TOPIC].into_iter().chain(own));
        names.extend(image.presence_topic().map(|topic| topic.name.as_str()));
        named.extend(names.into_iter().filter_map(|name| image.topic(name)));
    }
    all.into_iter().flatten().chain(named)
}

/// Whether a Kafka topic other than the route's own can have records of the route's MQTT topics.
pub fn shares_topics(image: &Image, route: &MqttRoute, topic: &Topic) -> bool {
    !topic.internal && shares_name(image, route, &topic.name)
}

/// As [`shares_topics`], for a Kafka topic that need not exist yet.
fn shares_name(image: &Image, route: &MqttRoute, name: &str) -> bool {
    let plain = route.pattern.plain();
    let (level, _) = split_first_level(plain);
    let mut routes = image.mqtt_routes.to_topic(name).iter();
    name != route.topic
        && (matches!(level, "+" | "#")
            || [level, OVERFLOW_TOPIC].contains(&name)
            || routes.any(|other| filter::overlaps(other.pattern.plain(), plain)))
}

/// Whether the last change of `older` must be settled before the change that produces `next`.
///
/// That is the case if the older boundary may lie in a Kafka topic that gains MQTT topics by the
/// newer change. Where boundaries cross, subscribers read up to the older boundary first, so no
/// record that the newer change has moved may lie below that boundary.
pub fn must_settle_before(image: &Image, older: &MqttRoute, next: &MqttRoute) -> bool {
    let is_same = older.topic == next.topic;
    let has_keys = |topic: &Topic| is_same && topic.partitions.len() > 1;
    match (older.is_active(), next.is_active()) {
        (true, true) => {
            shares_name(image, older, &next.topic)
                || filter::overlaps(older.pattern.plain(), next.pattern.plain())
                || image.topic(&next.topic).is_some_and(|topic| has_keys(topic))
                // This holds even with one partition, because the topic may get more before either
                // change is settled.
                || (is_same && takes_from_own_topic(image, older))
        }
        // The older route moves topics out of the overflow topic, and the newer removal moves
        // topics into it.
        (true, false) => true,
        (false, true) => is_same,
        (false, false) => is_same || shares_name(image, next, &older.topic),
    }
}

/// Whether the last change of `route` may take MQTT topics from a partition of `topic`.
pub fn loses_topics(image: &Image, route: &MqttRoute, topic: &Topic) -> bool {
    if !route.is_active() {
        return topic.name == route.topic;
    }
    // The route's key moves MQTT topics that were already in the route's Kafka topic to other
    // partitions.
    let changes_keys = topic.name == route.topic
        && topic.partitions.len() > 1
        && takes_from_own_topic(image, route);
    changes_keys || shares_topics(image, route, topic)
}

/// Whether the route's own Kafka topic may already hold the route's MQTT topics, by default or by
/// another route.
fn takes_from_own_topic(image: &Image, route: &MqttRoute) -> bool {
    let plain = route.pattern.plain();
    let (level, _) = split_first_level(plain);
    let is_overlapping = |other: &MqttRoute| {
        other.added.version != route.added.version && filter::overlaps(other.pattern.plain(), plain)
    };
    let mut into_same = image.mqtt_routes.to_topic(&route.topic).iter();
    ["+", "#", route.topic.as_str()].contains(&level)
        || into_same.any(|other| is_overlapping(other))
}

fn partitions(topic: &Topic) -> impl Iterator<Item = PartitionId> + use<> {
    let id = topic.id;
    let indexes = (0..).map(PartitionIndex).take(topic.partitions.len());
    indexes.map(move |index| PartitionId { topic: id, index })
}

/// Lists the changes that may have moved MQTT topics.
fn changes(image: &Image) -> impl Iterator<Item = Change<'_>> {
    let of_routes = image.mqtt_routes.with_closures().flat_map(|route| {
        // Even without `from_now`, a route has moved the messages that were published while it was
        // being added. Only an addition that was undone before its settlement has no boundary.
        let has_moved = route.from_now || route.added.is_settled || route.is_active();

        let addition = has_moved.then_some(Change {
            cause: Cause::Addition(route),
            boundary: &route.added,
        });
        let removal = route.removed.as_ref().map(|boundary| Change {
            cause: Cause::Removal(route),
            boundary,
        });
        addition.into_iter().chain(removal)
    });

    let repartitions = image.mqtt_routes.repartitions().iter();
    of_routes.chain(repartitions.map(|repartition| Change {
        cause: Cause::Repartition(repartition.topic),
        boundary: &repartition.boundary,
    }))
}

// === impl Change ===

impl Change<'_> {
    /// Whether publishes are waiting for this change to be settled. Other nodes may learn of the
    /// settlement first.
    fn is_settling(&self) -> bool {
        let is_superseded = matches!(self.cause, Cause::Addition(route) if !route.is_active());
        !self.boundary.is_settled && !is_superseded
    }

    /// Whether `accept` accepts a Kafka topic from which a settling change takes MQTT topics.
    fn takes_from(&self, image: &Image, accept: impl Fn(&Topic) -> bool) -> bool {
        match self.cause {
            Cause::Addition(route) | Cause::Removal(route) => {
                topics_near(image, route.pattern.plain(), Some(&route.topic))
                    .any(|topic| loses_topics(image, route, topic) && accept(topic))
            }
            Cause::Repartition(id) => image.topic_by_id(id).is_some_and(|topic| accept(topic)),
        }
    }

    /// Whether `topic` may gain MQTT topics by this change.
    fn gains(&self, image: &Image, topic: &Topic) -> bool {
        match self.cause {
            Cause::Addition(route) => topic.name == route.topic,
            Cause::Removal(route) if topic.name == route.topic => topic.partitions.len() > 1,
            Cause::Removal(route) => shares_topics(image, route, topic),
            Cause::Repartition(id) => topic.id == id,
        }
    }

    /// Whether `topic` loses MQTT topics by this change, at offsets that the boundary does not give
    /// yet.
    fn is_unsettled_in(&self, image: &Image, topic: &Topic) -> bool {
        if self.boundary.is_settled {
            return false;
        }
        match self.cause {
            Cause::Addition(route) => shares_topics(image, route, topic),
            Cause::Removal(route) => topic.name == route.topic,
            Cause::Repartition(id) => topic.id == id,
        }
    }

    /// The change's offset in a partition of `topic`. Until the offset is settled, any record may
    /// lie before the change.
    fn offset(&self, image: &Image, topic: &Topic, partition: PartitionId) -> Offset {
        if self.is_unsettled_in(image, topic) {
            Offset(i64::MAX)
        } else {
            self.boundary.offset(partition)
        }
    }

    /// Whether the subscriber must read further in partition `id`. `left` is the unread range,
    /// which starts below the change's offset `end`.
    fn awaits(&self, image: &Image, id: PartitionId, left: &Range<Offset>, end: Offset) -> bool {
        !left.is_empty()
            || (self.boundary.is_fenced && image.count_offsets(id, left.start..end) > 0)
    }

    /// The partitions that have lost MQTT topics, each with the change's offset.
    fn losers(&self, image: &Image) -> impl Iterator<Item = (PartitionId, Offset)> {
        let measured = self
            .boundary
            .offsets
            .keys()
            .filter(move |id| match self.cause {
                Cause::Removal(route) => image.topics.get(&route.topic) == Some(*id),
                Cause::Addition(_) | Cause::Repartition(_) => true,
            })
            .filter_map(move |id| image.topic_by_id(*id));
        let all = (!self.boundary.is_settled).then(|| image.topics_by_id.values());
        let unsettled = all
            .into_iter()
            .flatten()
            .filter(move |topic| self.is_unsettled_in(image, topic));

        measured.chain(unsettled).flat_map(move |topic| {
            partitions(topic).map(move |id| (id, self.offset(image, topic, id)))
        })
    }
}

// === impl Handovers ===

impl<'i> Handovers<'i> {
    /// Finds the changes that a subscriber has not passed, or returns `None` if there are none.
    ///
    /// For a followed partition, `unread` gives the range from the subscriber's position to the
    /// known end. Unless a boundary is fenced, only known records are waited for, because the
    /// boundary may lie above everything that is ever committed.
    pub fn new(
        image: &'i Image,
        unread: impl Fn(PartitionId) -> Option<Range<Offset>>,
    ) -> Option<Self> {
        let mut pending = Vec::new();
        let mut has_passed_all = true;
        let mut unsettled = Vec::new();
        for change in changes(image) {
            if change.is_settling() {
                let is_followed = |topic: &Topic| partitions(topic).any(|id| unread(id).is_some());
                if change.takes_from(image, is_followed) {
                    has_passed_all = false;
                    unsettled.push(change);
                }
                continue;
            }

            let loser = change.losers(image).find_map(|(id, end)| {
                let left = unread(id).filter(|left| left.start < end)?;
                has_passed_all = false;
                change.awaits(image, id, &left, end).then_some(id)
            });
            pending.extend(loser.map(|loser| (change, loser)));
        }

        pending.sort_unstable_by_key(|(change, _)| change.boundary.version);
        let mut handovers = Self {
            image,
            pending,
            unsettled,
            is_stuck: false,
        };
        handovers.is_stuck = !handovers.can_advance(&unread);
        (!has_passed_all).then_some(handovers)
    }

    /// Whether the subscriber can make progress: an awaited partition is below its own limit, or a
    /// pending change has just been passed. The latter is possible because a live feed moves at any
    /// time.
    fn can_advance(&self, unread: &impl Fn(PartitionId) -> Option<Range<Offset>>) -> bool {
        let image = self.image;
        let is_free = |(id, from): (PartitionId, Offset)| {
            let topic = image.topic_by_id(id.topic);
            let limit = topic.and_then(|topic| self.pending_limit(topic, id));
            limit.is_none_or(|limit| from < limit)
        };
        self.pending.iter().any(|(change, _)| {
            let awaited = change.losers(image).filter_map(|(id, end)| {
                let left = unread(id).filter(|left| left.start < end)?;
                change
                    .awaits(image, id, &left, end)
                    .then_some((id, left.start))
            });
            let mut awaited = awaited.peekable();
            awaited.peek().is_none() || awaited.any(is_free)
        })
    }

    /// The offset from which `partition` must not be delivered yet, if there is one.
    pub fn limit(&self, partition: PartitionId) -> Option<Offset> {
        let topic = self.image.topic_by_id(partition.topic)?;
        self.unsettled
            .iter()
            .filter(|change| change.gains(self.image, topic))
            .map(|change| change.boundary.offset(partition))
            .chain(self.pending_limit(topic, partition))
            .min()
    }

    fn pending_limit(&self, topic: &Topic, partition: PartitionId) -> Option<Offset> {
        let (first, unread) = self.pending.first()?;
        let changes = self.pending.iter().map(|(change, _)| change);
        let gained = changes.filter(|change| change.gains(self.image, topic));
        let offset = |change: &Change<'_>| change.offset(self.image, topic, partition);
        let limit = gained.map(offset).min()?;
        // The boundaries of concurrent changes can cross, and one partition must always advance.
        // Versions decide only in that case, because a restore can give an older change the higher
        // version.
        if self.is_stuck && partition == *unread {
            Some(limit.max(offset(first)))
        } else {
            Some(limit)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, sync::Arc};

    use mainstem_metadata::{
        Chain, PartitionRecord, TopicOrigin,
        mqtt_routes::{RoutePattern, RouteTable},
    };
    use mainstem_record::{LeaderEpoch, TopicId};
    use uuid::Uuid;

    use super::*;

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    fn id(at: usize) -> PartitionId {
        PartitionId {
            topic: TopicId(Uuid::from_u128(at as u128)),
            index: PartitionIndex(0),
        }
    }

    /// Restored routes in the order of their versions. Each leads from offset 5 of a topic to the start of another.
    fn restored(moves: &[(usize, usize)], from_now: bool) -> Image {
        let mut image = Image::default();
        let record = Arc::new(PartitionRecord {
            log_start: Offset::ZERO,
            first_epoch: LeaderEpoch::NONE,
            preferred_leader: None,
            assignment: None,
            segments: Chain::default(),
            tier: None,
            restore_gaps: Vec::new(),
            restored: None,
            power_cut_gap: None,
            led_since: None,
            thinned: Vec::new(),
        });
        for (at, name) in NAMES.into_iter().enumerate() {
            let topic = Topic {
                layers: None,
                id: id(at).topic,
                name: name.to_owned(),
                internal: false,
                origin: TopicOrigin::Admin,
                replication_factor: 1,
                configs: Default::default(),
                partitions: std::iter::once(record.clone()).collect(),
            };
            image.topics.insert(name.to_owned(), topic.id);
            image.topics_by_id.insert(topic.id, Arc::new(topic));
        }
        let routes = moves.iter().zip(1..).map(|(&(from, to), version)| {
            Arc::new(MqttRoute {
                pattern: RoutePattern::parse("a/#", None).expect("a filter"),
                topic: NAMES[to].to_owned(),
                partitions: 1,
                from_now,
                admits_producers: false,
                added: Boundary {
                    version,
                    offsets: [(id(from).topic, vec![Offset(5)])].into(),
                    is_settled: true,
                    is_fenced: false,
                },
                removed: None,
            })
        });
        image.mqtt_routes = Arc::new(RouteTable::from(routes.collect::<Vec<_>>()));
        image
    }

    /// The limit of each topic, for a subscriber that has read nothing.
    fn limits(image: &Image) -> [Option<i64>; 4] {
        let all = Handovers::new(image, |_| Some(Offset::ZERO..Offset(9))).expect("changes");
        [0, 1, 2, 3].map(|at| all.limit(id(at)).map(|limit| limit.0))
    }

    #[test]
    fn versions_decide_only_between_changes_that_block_each_other() {
        let chain = restored(&[(1, 2), (0, 1)], true);
        assert_eq!(limits(&chain), [None, Some(0), Some(0), None]);
        let circle = restored(&[(1, 0), (0, 1)], true);
        assert_eq!(limits(&circle), [Some(0), Some(5), None, None]);
    }

    #[test]
    fn only_a_change_that_gains_where_an_older_one_loses_waits_for_it() {
        let image = restored(&[(0, 1)], true);
        let older = &image.mqtt_routes.all()[0];
        let waits = |filter: &str, topic: &str| {
            let mut next = MqttRoute::clone(older);
            next.pattern = RoutePattern::parse(filter, None).expect("a filter");
            topic.clone_into(&mut next.topic);
            must_settle_before(&image, older, &next)
        };
        assert!(waits("b/#", "a"));
        assert!(waits("a/x", "new"));
        assert!(!waits("c/#", "d"));
        assert!(!waits("c/#", "b"));
    }

    #[test]
    fn a_change_of_keys_is_waited_for_while_its_topic_has_one_partition() {
        let image = restored(&[(0, 0)], true);
        let older = &image.mqtt_routes.all()[0];
        let mut next = MqttRoute::clone(older);
        next.pattern = RoutePattern::parse("c/#", None).expect("a filter");
        assert!(must_settle_before(&image, older, &next));
    }

    #[test]
    fn a_restored_route_without_from_now_orders_what_was_published_during_its_addition() {
        let image = restored(&[(0, 1)], false);
        assert_eq!(limits(&image), [None, Some(0), None, None]);
    }

    #[test]
    fn a_feed_that_passes_a_change_meanwhile_releases_no_later_one() {
        let image = restored(&[(2, 3), (1, 2), (0, 1)], true);
        let live = Cell::new(Offset::ZERO);
        let handovers = Handovers::new(&image, |partition| {
            if partition == id(0) {
                Some(live.replace(Offset(5))..Offset(9))
            } else {
                Some(Offset::ZERO..Offset(9))
            }
        });
        assert_eq!(handovers.expect("changes").limit(id(2)), Some(Offset::ZERO));
    }
}
