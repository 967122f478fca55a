//! The routes that operators add, as an ordered list from MQTT filters to Kafka topics.
//!
//! The MQTT topic of a stored record must not change when the list changes. So each route records
//! the offsets at which it began and ended, and a removed route stays in the list for as long as
//! records may depend on the route. See `docs/decisions/0061-mqtt-routes.md`.
//!
//! A route into the overflow topic is a *closure*, which records when a first level's Kafka topic
//! was closed to MQTT. A closure has boundaries, but matches no topic, and is listed only where a
//! method says so. When a first level moves from the overflow topic to a new Kafka topic, the time
//! before is recorded as a closure too.
//!
//! The table also has the [`Repartition`]s, which move MQTT topics within one Kafka topic.

mod index;
mod order;
mod pattern;
mod repartition;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;
use mainstem_record::{Offset, PartitionId, TopicId};
use serde::{Deserialize, Serialize};

use self::index::FilterTrie;
pub use self::{
    order::{RestoreStep, covers, restore_order, restore_place, topics_digest},
    pattern::{PATTERN_BYTES_MAX, PATTERN_LEVELS_MAX, PatternError, RoutePattern},
    repartition::Repartition,
};

/// The Kafka topic of closures, which no operator's route may have.
pub const CLOSURE_TOPIC: &str = "mqtt.messages";

/// An offset for each partition of some topics, by partition index. An absent offset is 0.
pub type TopicOffsets = BTreeMap<TopicId, Vec<Offset>>;

/// The routes in matching order, with lookup indexes. Only the list of routes is serialized, so a
/// snapshot stores the repartitions separately.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<Arc<MqttRoute>>", into = "Vec<Arc<MqttRoute>>")]
pub struct RouteTable {
    routes: Vec<Arc<MqttRoute>>,
    closures: Vec<Arc<MqttRoute>>,
    by_filter: FilterTrie,
    by_topic: OrdMap<String, Vec<Arc<MqttRoute>>>,
    unsettled: Vec<Arc<MqttRoute>>,
    /// The first closure of each level that has moved out of the overflow topic.
    moved_levels: OrdMap<String, Arc<MqttRoute>>,
    repartitions: Vec<Arc<Repartition>>,
    version: u64,
}

/// A rule that chooses the Kafka topic and the key for the MQTT topics that match a filter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MqttRoute {
    /// The filter and the key template.
    pub pattern: RoutePattern,
    /// The name of the target Kafka topic.
    pub topic: String,
    /// The partition count with which a publish recreates the topic if the topic is missing.
    pub partitions: i32,
    /// True if matching MQTT topics may have had stored data when the route was added. A closure
    /// has false if it holds from the start of the overflow topic.
    pub from_now: bool,
    /// True if a producer's record in another Kafka topic keeps the MQTT topic that it would have
    /// without this route. Only a route for `#` has this, from feature level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub admits_producers: bool,
    /// The boundary at which the route began. The boundary's version identifies the route.
    pub added: Boundary,
    /// The boundary at which the route ended. `None` while the route is active.
    pub removed: Option<Boundary>,
}

/// The position in the log at which a route began or ended.
///
/// The ends of the Kafka topics that gain MQTT topics are measured before the change. The ends of
/// the Kafka topics that lose MQTT topics are measured after the change, which settles the
/// boundary. So no record falls between the two measurements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Boundary {
    /// The image version of the change.
    pub version: u64,
    /// The end offsets of the affected partitions.
    pub offsets: TopicOffsets,
    /// True once `offsets` also covers the Kafka topics that lose MQTT topics.
    pub is_settled: bool,
    /// True if the boundary was settled in this cluster at feature level 3 or later. The offsets
    /// are then committed, and no publish by the former routes lies beyond the offsets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fenced: bool,
}

/// A change of the routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RouteChange {
    /// Adds a route.
    Add {
        /// The [`RouteTable::version`] against which the proposer has checked the route.
        expected: u64,
        /// The filter and the key template.
        pattern: RoutePattern,
        /// The target Kafka topic, which must exist.
        topic: TopicId,
        /// See [`MqttRoute::from_now`].
        from_now: bool,
        /// See [`MqttRoute::admits_producers`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        admits_producers: bool,
        /// The end offsets of the target topic.
        offsets: TopicOffsets,
        /// The index in [`RouteTable::all`] of the wider route that the new route precedes, from
        /// feature level 3. `None` appends the route to the list.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        before: Option<usize>,
    },
    /// Ends a route.
    Remove {
        /// The [`RouteTable::version`] at which `offsets` were chosen.
        expected: u64,
        /// The version at which the route was added.
        route: u64,
        /// The end offsets of the Kafka topics that take over the route's MQTT topics.
        offsets: TopicOffsets,
    },
    /// Adds a settled route, active or removed, from the cluster that the restored topics come
    /// from.
    Restore {
        /// The [`RouteTable::version`] against which the proposer has checked the route.
        expected: u64,
        /// The route, with the offsets of the restored topics. The target topic need not exist.
        route: Box<MqttRoute>,
        /// The version at which the same route was added in this cluster, if it was. The existing
        /// route then only gains the restored offsets and, from feature level 3, `from_now`.
        existing: Option<u64>,
        /// The position as in [`Self::Add`]. Ignored if `existing` is set.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        before: Option<usize>,
        /// The [`topics_digest`] against which the proposer has checked the route. The digest is
        /// needed because no fence protects a topic that has been created since.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topics: Option<u64>,
    },
    /// Settles a boundary. The first such change wins, and a later one is not an error.
    Settle {
        /// The boundary's version.
        boundary: u64,
        /// The end offsets of the Kafka topics that have lost MQTT topics. From feature level 3,
        /// these offsets replace earlier ones.
        offsets: TopicOffsets,
    },
    /// Makes the removal of a restored route the latest change, from feature level 3. A repeated
    /// change has no effect, so a resumed restore keeps the order.
    RestoreRemoval {
        /// The version at which the route was added here.
        route: u64,
    },
    /// Moves the first level of a Kafka topic's name from the overflow topic to that topic, from
    /// feature level 8. Has no effect if the level has its own topic already.
    MoveLevel { topic: TopicId },
    /// Adds the repartitions of a restored topic, which need not exist yet, from feature level 8. Has
    /// no effect if the topic has repartitions.
    RestoreRepartitions {
        topic: TopicId,
        /// The [`Repartition::ends`] of each, oldest first.
        ends: Vec<Vec<Offset>>,
    },
}

// === impl RouteTable ===

impl RouteTable {
    /// Returns whether the table has no route, not even a removed route or a closure.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty() && self.closures.is_empty()
    }

    /// The latest version at which a route or a closure was added or removed, or a topic gained
    /// partitions; 0 without such changes.
    pub fn version(&self) -> u64 {
        let newest = self.repartitions.last();
        let repartitioned = newest.map_or(0, |repartition| repartition.boundary.version);
        self.version.max(repartitioned)
    }

    /// The repartitions of all topics, oldest first.
    pub fn repartitions(&self) -> &[Arc<Repartition>] {
        &self.repartitions
    }

    /// The repartitions of one topic, oldest first.
    pub fn repartitions_of(&self, topic: TopicId) -> impl Iterator<Item = &Repartition> {
        self.repartitions
            .iter()
            .map(|repartition| &**repartition)
            .filter(move |repartition| repartition.topic == topic)
    }

    /// The ends of a topic's repartitions, as [`RouteChange::RestoreRepartitions`] takes them.
    pub fn repartition_ends(&self, topic: TopicId) -> Vec<Vec<Offset>> {
        self.repartitions_of(topic)
            .map(|repartition| repartition.ends().to_vec())
            .filter(|ends| !ends.is_empty())
            .collect()
    }

    /// The first levels that have moved out of the overflow topic, each with the closure that
    /// covers its records there.
    pub fn moved_levels(&self) -> &OrdMap<String, Arc<MqttRoute>> {
        &self.moved_levels
    }

    /// The closure of `level` that has not ended.
    pub fn active_closure(&self, level: &str) -> Option<&Arc<MqttRoute>> {
        self.closures
            .iter()
            .find(|closure| closure.is_active() && closure.first_level() == level)
    }

    /// Returns all routes in order, including removed ones.
    pub fn all(&self) -> &[Arc<MqttRoute>] {
        &self.routes
    }

    /// Returns the closures in order, including ended ones. Closures exist from feature level 3.
    pub fn closures(&self) -> &[Arc<MqttRoute>] {
        &self.closures
    }

    /// Returns [`Self::all`], followed by the closures.
    pub fn with_closures(&self) -> impl Iterator<Item = &Arc<MqttRoute>> {
        self.routes.iter().chain(&self.closures)
    }

    /// The closures if `route` is one, and else [`Self::all`].
    pub fn of_same_kind(&self, route: &MqttRoute) -> &[Arc<MqttRoute>] {
        if route.topic == CLOSURE_TOPIC {
            self.closures()
        } else {
            self.all()
        }
    }

    /// The routes into a Kafka topic or, for the overflow topic, the closures.
    pub fn reaching(&self, kafka_topic: &str) -> &[Arc<MqttRoute>] {
        if kafka_topic == CLOSURE_TOPIC {
            self.closures()
        } else {
            self.to_topic(kafka_topic)
        }
    }

    /// The Kafka topics for which [`Self::reaching`] may have routes.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        let routed = self.by_topic.keys().map(String::as_str);
        routed.chain([CLOSURE_TOPIC])
    }

    /// The routes that publishes follow, in order.
    pub fn active(&self) -> impl Iterator<Item = &Arc<MqttRoute>> {
        self.routes.iter().filter(|route| route.is_active())
    }

    /// The routes and closures whose last change is not settled.
    pub fn unsettled(&self) -> &[Arc<MqttRoute>] {
        &self.unsettled
    }

    /// Returns the routes into a Kafka topic in order, including removed ones.
    pub fn to_topic(&self, kafka_topic: &str) -> &[Arc<MqttRoute>] {
        self.by_topic.get(kafka_topic).map_or(&[], Vec::as_slice)
    }

    /// The route that a publish to `mqtt_topic` follows.
    pub fn find(&self, mqtt_topic: &str) -> Option<&Arc<MqttRoute>> {
        self.first(mqtt_topic, MqttRoute::is_active)
    }

    /// Returns the first route that matches `mqtt_topic` and that `accept` accepts. Does not
    /// allocate.
    pub fn first(
        &self,
        mqtt_topic: &str,
        accept: impl Fn(&MqttRoute) -> bool,
    ) -> Option<&Arc<MqttRoute>> {
        if self.routes.is_empty() {
            return None;
        }
        let accept = |at: usize| self.routes.get(at).is_some_and(|route| accept(route));
        self.routes.get(self.by_filter.first(mqtt_topic, &accept)?)
    }

    /// Returns this table with other repartitions, which must be ordered by version.
    pub(crate) fn with_repartitions(&self, repartitions: Vec<Arc<Repartition>>) -> Self {
        Self {
            repartitions,
            ..self.clone()
        }
    }

    /// Builds the table of `list`. If `list` keeps this table's filters and topics at the same
    /// positions, both tables share the indexes, and only the differences are written.
    pub(crate) fn changed_to(&self, list: Vec<Arc<MqttRoute>>) -> Self {
        let mut table = Self {
            repartitions: self.repartitions.clone(),
            ..Self::default()
        };
        for route in list {
            if !route.last_change().is_settled {
                table.unsettled.push(route.clone());
            }
            table.version = table.version.max(route.last_change().version);
            if route.is_move() {
                let level = route.first_level().to_owned();
                table.moved_levels.insert(level, route.clone());
            }
            if route.topic == CLOSURE_TOPIC {
                table.closures.push(route)
            } else {
                table.routes.push(route)
            }
        }

        // Sorting makes the result independent of the order in which routes and closures were
        // stored.
        table
            .unsettled
            .sort_by_key(|route| route.last_change().version);

        let keeps_places = self.routes.len() <= table.routes.len()
            && self.routes.iter().zip(&table.routes).all(|(old, new)| {
                Arc::ptr_eq(old, new) || (old.pattern == new.pattern && old.topic == new.topic)
            });
        if keeps_places {
            table.by_filter.clone_from(&self.by_filter);
            table.by_topic.clone_from(&self.by_topic);
        }

        for (position, route) in table.routes.iter().enumerate() {
            let old = if keeps_places {
                self.routes.get(position)
            } else {
                None
            };
            if old.is_some_and(|old| Arc::ptr_eq(old, route)) {
                continue;
            }

            let of_topic = table.by_topic.entry(route.topic.clone()).or_default();
            // If routes of one filter have moved up, `old` also appears one position earlier, so
            // the search runs backwards.
            let place =
                old.and_then(|old| of_topic.iter().rposition(|known| Arc::ptr_eq(known, old)));
            if let Some(known) = place.and_then(|place| of_topic.get_mut(place)) {
                *known = Arc::clone(route);
            } else {
                of_topic.push(Arc::clone(route));
                table.by_filter.insert(route.pattern.plain(), position);
            }
        }

        table
    }
}

impl From<Vec<Arc<MqttRoute>>> for RouteTable {
    fn from(routes: Vec<Arc<MqttRoute>>) -> Self {
        Self::default().changed_to(routes)
    }
}

impl From<RouteTable> for Vec<Arc<MqttRoute>> {
    fn from(table: RouteTable) -> Self {
        [table.routes, table.closures].concat()
    }
}

// === impl MqttRoute ===

impl MqttRoute {
    /// Returns whether publishes follow the route.
    pub fn is_active(&self) -> bool {
        self.removed.is_none()
    }

    /// Returns the first level of the filter.
    pub fn first_level(&self) -> &str {
        let plain = self.pattern.plain();
        plain.split_once('/').map_or(plain, |(level, _)| level)
    }

    /// Returns whether this is the closure whose end has moved a level out of the overflow topic.
    pub fn is_move(&self) -> bool {
        self.topic == CLOSURE_TOPIC && !self.from_now
    }

    /// Returns the route's removal, or the addition if the route is active.
    pub fn last_change(&self) -> &Boundary {
        self.removed.as_ref().unwrap_or(&self.added)
    }

    /// Returns whether the route was active when the record at `offset` of a partition of
    /// `kafka_topic` was written.
    pub fn held_at(&self, kafka_topic: &str, partition: PartitionId, offset: Offset) -> bool {
        let is_target = self.topic == kafka_topic;
        let is_past = |boundary: &Boundary, gains: bool| {
            (gains || boundary.is_settled) && offset >= boundary.offset(partition)
        };
        let has_ended = |removed: &Boundary| is_past(removed, !is_target);
        is_past(&self.added, is_target) && !self.removed.as_ref().is_some_and(has_ended)
    }
}

// === impl RouteChange ===

impl RouteChange {
    /// Returns whether nodes below feature level 8 cannot read the change.
    pub(crate) fn needs_level_8(&self) -> bool {
        match self {
            Self::Add {
                admits_producers, ..
            } => *admits_producers,
            Self::Restore { route, .. } => route.admits_producers,
            Self::MoveLevel { .. } | Self::RestoreRepartitions { .. } => true,
            Self::Remove { .. } | Self::Settle { .. } | Self::RestoreRemoval { .. } => false,
        }
    }
}

// === impl Boundary ===

impl Boundary {
    /// Returns the unsettled boundary of a change at `version`, without offsets.
    pub(crate) fn begun_at(version: u64) -> Self {
        Self {
            version,
            ..Self::default()
        }
    }

    /// Returns the boundary's offset in a partition, or 0 for a partition that was empty or was
    /// created later.
    pub fn offset(&self, partition: PartitionId) -> Offset {
        let index = usize::try_from(partition.index.0).ok();
        let offset = index.and_then(|index| self.offsets.get(&partition.topic)?.get(index));
        offset.copied().unwrap_or(Offset::ZERO)
    }
}
