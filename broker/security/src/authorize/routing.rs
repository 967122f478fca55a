//! Tracks the Kafka topics that can hold the records of each first level, because topic rules apply
//! through those topics.
//!
//! A record in a Kafka topic K has the first level K, regardless of key and headers. There are two
//! exceptions. The overflow topic can hold any level that is, was or will be sent there. The topic
//! of a route also holds the MQTT topics that the route's filter matches, even after the route's
//! removal.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet, ordmap::DiffItem};
use mainstem_broker_core::{core::is_legal_topic_name, internal_topics};
use mainstem_broker_mapping::{self as mapping, filter, presence, topic, was_always_own};
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{
    Image, PRESENCE_TOPIC, RouteTarget, Topic, TopicOrigin,
    apply::ROUTES_MAX,
    mqtt_routes::{MqttRoute, RouteTable},
    schemas::DEAD_LETTER_SUFFIX,
};

use crate::{Acl, PatternType};

/// The first level of the broker's statistics.
pub(super) const SYS: &str = "$SYS";
/// The filter after `$SYS` for the state topics of bridges, which are the only stored topics under
/// `$SYS`.
const BRIDGE_STATES: &str = "broker/connection/+/+/#";

/// The Kafka topics that hold the records of a first level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// No topic yet. The first publish creates the level's topic, unless a limit is reached by
    /// then.
    Undecided,
    /// The topic with the level's name.
    Own,
    /// The topic with the level's name. Older records may be in the overflow topic.
    Moved,
    /// The overflow topic.
    Overflow,
    /// Publishes are in the overflow topic, and Kafka producers' records in the topic with the
    /// level's name.
    Both,
}

/// The placement of every first level.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Routing {
    pub(super) levels: OrdMap<String, Placement>,
    /// The entries of `levels` that subscriptions treat differently from a level without an entry.
    exceptions: OrdMap<String, Placement>,
    /// Whether publishes to a level without a topic go to the overflow topic.
    pub(super) is_full: bool,
    /// Whether the broker's `mqtt.presence` exists.
    has_presence: bool,
    /// The names of internal topics that clients' topics have taken, which older releases allow.
    taken_names: Vec<&'static str>,
    /// The names of the broker's dead-letter topics.
    dead_letters: OrdSet<String>,
    /// This node's `mqtt.sparkplug.metrics.topic`.
    configured_metrics_topic: Option<String>,
    /// The topics of decoded Sparkplug metrics: the configured one, and those that the metadata marks.
    pub(super) metrics_topics: Vec<String>,
    /// The operator's routes, which come before the levels.
    pub(super) routes: Arc<RouteTable>,
}

// === impl Placement ===

impl Placement {
    /// Whether a publish goes to the overflow topic.
    pub(super) fn publishes_overflow(self) -> bool {
        matches!(self, Self::Overflow | Self::Both)
    }

    /// Whether the overflow topic may hold records of the level already.
    pub(super) fn has_overflowed(self) -> bool {
        !matches!(self, Self::Undecided | Self::Own)
    }
}

// === impl Routing ===

impl Routing {
    pub(super) fn new(configured_metrics_topic: Option<String>) -> Self {
        Self {
            configured_metrics_topic,
            ..Self::default()
        }
    }

    /// Derives the routing of `image` from this routing, which must belong to `before`. Only the
    /// levels whose topic or decision has changed are examined. `access` gives a topic's
    /// `mqtt.access`.
    pub(super) fn advance(
        &self,
        before: &Image,
        image: &Image,
        access: impl Fn(&Topic) -> MqttAccess,
    ) -> Self {
        // A route with the overflow topic's name marks that levels overflow before their own routes
        // are recorded.
        let mark = image.routes.get(OVERFLOW_TOPIC);
        let is_full = mark.is_some() || image.routes.len() >= ROUTES_MAX;
        // Every placement depends on `is_full` and the mark.
        let is_alike = is_full == self.is_full && mark == before.routes.get(OVERFLOW_TOPIC);
        let (mut next, changed) = if is_alike {
            (self.clone(), changed_levels(before, image))
        } else {
            let empty = Self::new(self.configured_metrics_topic.clone());
            (empty, changed_levels(&Image::default(), image))
        };

        next.is_full = is_full;
        next.has_presence = image.presence_topic().is_some();
        next.taken_names = internal_topics::ALL
            .iter()
            .map(|declared| declared.name)
            .filter(|name| image.topic(name).is_some_and(|topic| !topic.internal))
            .collect();
        next.routes = image.mqtt_routes.clone();
        next.metrics_topics = image
            .sparkplug_metrics
            .iter()
            .filter_map(|id| Some(image.topic_by_id(*id)?.name.clone()))
            .chain(self.configured_metrics_topic.clone())
            .collect();
        next.metrics_topics.sort_unstable();
        next.metrics_topics.dedup();

        for level in changed {
            next.levels.remove(&level);
            next.exceptions.remove(&level);
            if image
                .topic(&level)
                .is_some_and(|topic| topic.origin == TopicOrigin::DeadLetters)
            {
                next.dead_letters.insert(level.clone());
            } else {
                next.dead_letters.remove(&level);
            }

            let Some(placement) = next.decide(image, &level, &access) else {
                continue;
            };
            let usual = if is_full || !mapping::may_have_own_topic(&level) {
                Placement::Overflow
            } else {
                Placement::Own
            };
            if placement != usual {
                next.exceptions.insert(level.clone(), placement);
            }
            next.levels.insert(level, placement);
        }

        next
    }

    /// Computes the entry of `level` in `levels`.
    fn decide(
        &self,
        image: &Image,
        level: &str,
        access: impl Fn(&Topic) -> MqttAccess,
    ) -> Option<Placement> {
        let topic = match image.topic(level) {
            Some(topic) if has_own_topic_name(level) => topic,
            _ => {
                let overflows = image.routes.get(level)?.target == RouteTarget::Overflow;
                return (overflows && !self.is_full).then_some(Placement::Overflow);
            }
        };

        Some(if access(topic) == MqttAccess::None {
            Placement::Overflow
        } else if mapping::goes_to_overflow(image, level) {
            Placement::Both
        } else if (self.is_full && !was_always_own(image, level))
            || image.mqtt_routes.moved_levels().contains_key(level)
        {
            Placement::Moved
        } else {
            Placement::Own
        })
    }

    /// Returns the name of the topic whose invalid messages the topic `name` holds, if there is one.
    pub(super) fn source_of_dead_letters<'a>(&self, name: &'a str) -> Option<&'a str> {
        let source = name.strip_suffix(DEAD_LETTER_SUFFIX)?;
        self.dead_letters.contains(name).then_some(source)
    }

    pub(super) fn placement(&self, level: &str) -> Placement {
        match self.levels.get(level) {
            Some(placement) => *placement,
            None if self.is_full || !mapping::may_have_own_topic(level) => Placement::Overflow,
            None => Placement::Undecided,
        }
    }

    /// The Kafka topic that a publish to `name` goes to.
    pub(super) fn stored_in<'a>(&'a self, name: &'a str) -> &'a str {
        let (level, _) = topic::split_first_level(name);
        match self.routes.find(name) {
            _ if self.is_presence(name) => PRESENCE_TOPIC,
            Some(route) => &route.topic,
            None if self.placement(level).publishes_overflow() => OVERFLOW_TOPIC,
            None => level,
        }
    }

    /// Whether a client's topic has taken `name`, which is the name of an internal topic.
    pub(super) fn is_taken(&self, name: &str) -> bool {
        self.taken_names.contains(&name)
    }

    /// Whether `mqtt.presence` has all topics of the filter `asked`.
    pub(super) fn is_presence(&self, asked: &str) -> bool {
        self.has_presence && (presence::is_name(asked) || filter::covers(presence::ALIASES, asked))
    }

    /// Whether `mqtt.presence` has some topics of the filter `asked`.
    pub(super) fn overlaps_presence(&self, asked: &str) -> bool {
        self.has_presence
            && (presence::is_name(asked) || filter::overlaps(presence::ALIASES, asked))
    }

    /// Whether both routings decide subscriptions alike. For a subscription, an undecided level
    /// counts as having its own topic.
    pub(super) fn decides_like(&self, other: &Self) -> bool {
        self.is_full == other.is_full
            && self.has_presence == other.has_presence
            && self.routes.version() == other.routes.version()
            && self.routes.all().len() == other.routes.all().len()
            && self.exceptions == other.exceptions
            && self.metrics_topics == other.metrics_topics
    }

    /// The routes that store or have stored some topic of `asked`, in order.
    pub(super) fn routes_of<'a>(&'a self, asked: &'a str) -> impl Iterator<Item = &'a MqttRoute> {
        let mut cover: Option<&str> = None;
        let all = self.routes.all().iter().map(|route| &**route);
        all.filter(move |&route| {
            let own = route.pattern.plain();
            // After a route that covers `asked`, only a wider route can have stored such topics,
            // before the covering route was added.
            let is_reached = cover.is_none_or(|cover| cover != own && filter::covers(own, cover))
                && mapping::shares_first_level(route, asked);
            if is_reached && cover.is_none() && route.is_active() && filter::covers(own, asked) {
                cover = Some(own);
            }
            is_reached && filter::overlaps(own, asked)
        })
    }

    /// The active route that covers `asked`, so that no topic of `asked` goes to the first level's
    /// Kafka topic.
    pub(super) fn route_covering(&self, asked: &str) -> Option<&MqttRoute> {
        let mut active = self.routes.active().map(|route| &**route);
        active.find(|route| filter::covers(route.pattern.plain(), asked))
    }

    /// Whether the Kafka topics of the filter's first level hold no record of `asked`, not even an
    /// older one.
    pub(super) fn is_only_routed(&self, asked: &str) -> bool {
        self.route_covering(asked)
            .is_some_and(|route| !route.from_now && !route.admits_producers)
    }

    /// The topics of `level` that the overflow topic holds or may come to hold, as the filter that
    /// follows the level; `None` if there are none.
    pub(super) fn overflowing_rest(&self, level: &str) -> Option<&'static str> {
        if level == SYS {
            return Some(BRIDGE_STATES);
        }
        if topic::is_reserved(level) {
            return None;
        }

        // The publishes of a closure stay in the overflow topic after the closure has ended.
        let mut closures = self.routes.closures().iter();
        let may_overflow = self.placement(level) != Placement::Own
            || closures.any(|closure| closure.first_level() == level);
        may_overflow.then_some("#")
    }

    /// Whether the overflow topic holds or may come to hold records of a first level whose own
    /// Kafka topic the literal or prefixed topic rule `acl` matches.
    pub(super) fn may_overflow_under(&self, acl: &Acl) -> bool {
        // A prefix always matches some level that has no Kafka topic yet.
        may_name_levels(acl)
            && (acl.pattern == PatternType::Prefixed || self.overflowing_rest(&acl.name).is_some())
    }
}

/// The first levels whose Kafka topic or decision may differ between two images.
fn changed_levels(before: &Image, image: &Image) -> Vec<String> {
    let mut levels = Vec::new();
    for id in image.affected_topics(before) {
        let topics = before
            .topic_by_id(id)
            .into_iter()
            .chain(image.topic_by_id(id));
        levels.extend(topics.map(|topic| topic.name.clone()));
    }
    levels.extend(changed_keys(&before.routes, &image.routes));
    if !Arc::ptr_eq(&before.mqtt_routes, &image.mqtt_routes) {
        let moved = image.mqtt_routes.moved_levels();
        levels.extend(changed_keys(before.mqtt_routes.moved_levels(), moved));
    }
    levels.sort_unstable();
    levels.dedup();
    levels
}

fn changed_keys<'m, V: PartialEq>(
    before: &'m OrdMap<String, V>,
    after: &'m OrdMap<String, V>,
) -> impl Iterator<Item = String> + 'm {
    before.diff(after).map(|item| {
        let (DiffItem::Add(key, _)
        | DiffItem::Update { new: (key, _), .. }
        | DiffItem::Remove(key, _)) = item;
        key.clone()
    })
}

/// Whether the records of a Kafka topic called `name` have that name as the first level. Internal
/// topics are never accessible over MQTT.
pub(super) fn has_own_topic_name(name: &str) -> bool {
    is_legal_topic_name(name)
        && name != OVERFLOW_TOPIC
        && internal_topics::find(name).is_none()
        && !super::is_protected_topic(name)
}

/// Whether a literal or prefixed topic rule can match a Kafka topic that has a first level's name.
pub(super) fn may_name_levels(acl: &Acl) -> bool {
    match acl.pattern {
        PatternType::Literal => has_own_topic_name(&acl.name),
        // The prefix may itself be a name that no level has, such as `.`.
        PatternType::Prefixed => {
            has_own_topic_name(&acl.name) || has_own_topic_name(&format!("{}0", acl.name))
        }
    }
}
