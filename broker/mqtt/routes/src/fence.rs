//! Ensures that no publish is stored after the boundary of a change that has moved the publish's
//! topic (I-MQTT-9).
//!
//! A publish carries the metadata version by which it was routed. Once a leader has been asked for a
//! change's boundary, the leader rejects publishes from before that change, and the sender routes
//! them again. A later leader cannot know whether its predecessor was asked, and so rejects every
//! publish that was routed before the last known change. A segment roll under the same leader
//! rejects nothing.
//!
//! A publish whose topic is moving waits until the change is settled. When a Kafka topic gains
//! partitions, all of its MQTT topics count as moving.
//!
//! A publish that goes to the overflow topic before its first level is decided names that level.
//! The leader rejects such a publish once the level has a Kafka topic, so the search that decides
//! the level misses no publish.

use std::{collections::BTreeSet, future::poll_fn, pin::pin, sync::Arc, task::Poll};

use dashmap::{DashMap, mapref::one::Ref};
use mainstem_broker_core::{Core, routing::wire::Routed};
use mainstem_broker_mapping::{
    MARK_LEVEL, loses_topics, may_have_own_topic, topic, was_always_own,
};
use mainstem_broker_mqtt_base::{PublishError, limits::APPLY_WAIT};
use mainstem_broker_security::MqttRights;
use mainstem_log::{Append, AppendChain, AppendError, AppendTicket, Partition};
use mainstem_metadata::{Image, RouteTarget, Topic, apply::has_room_for_route};
use mainstem_record::{LeaderEpoch, PartitionId, TopicId};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

use super::{Router, Via};

/// The metadata version at which a destination was chosen.
#[derive(Debug, Clone, Default)]
pub struct Stamp {
    /// The routing information that appends to the destination carry. `None` if the router has not
    /// chosen the destination, as for `__mqtt_delayed`.
    pub routed: Option<Routed>,
    /// The version of the last change for which a leader may reject earlier publishes.
    pub changed_at: u64,
}

/// Appends publishes to the partitions that this node leads.
pub struct RouteFence {
    core: Arc<Core>,
    floors: DashMap<PartitionId, Floor, FxBuildHasher>,
    /// The Kafka topics for whose first levels a publish was rejected. The publishes behind a
    /// rejected one are rejected too, however the level is decided.
    contested: Mutex<BTreeSet<TopicId>>,
}

/// The oldest routing that a partition still admits.
struct Floor {
    /// The leader epoch for which `version` holds.
    epoch: LeaderEpoch,
    /// A publish must be routed by this version of the metadata, or by a later one.
    version: u64,
}

/// Whether publishes to `mqtt_topic` have to wait for a change.
pub fn is_moving(image: &Image, mqtt_topic: &str) -> bool {
    let mut unsettled = image.mqtt_routes.unsettled().iter();
    unsettled.any(|route| topic::matches(route.pattern.plain(), mqtt_topic))
}

/// Whether publishes to the Kafka topic `id` have to wait, because it is gaining partitions.
fn is_repartitioning(image: &Image, id: TopicId) -> bool {
    image
        .mqtt_routes
        .repartitions_of(id)
        .any(|repartition| !repartition.boundary.is_settled)
}

/// Whether a boundary may lie in a partition to which `mqtt_topic` went before.
fn has_moved(image: &Image, mqtt_topic: &str) -> bool {
    let (level, _) = topic::split_first_level(mqtt_topic);
    decided_at(image, level) > 0
        || image.mqtt_routes.with_closures().any(|route| {
            route.last_change().is_fenced && topic::matches(route.pattern.plain(), mqtt_topic)
        })
}

/// Returns the metadata version that decided `level`, if earlier publishes may be rejected, and
/// otherwise 0.
fn decided_at(image: &Image, level: &str) -> u64 {
    let is_contested = image.routes.contains_key(MARK_LEVEL)
        && may_have_own_topic(level)
        && image.topic(level).is_some()
        && !was_always_own(image, level);
    if !is_contested {
        return 0;
    }

    image
        .routes
        .get(level)
        .map_or(0, |route| route.since_version)
}

/// Whether `level` may still get a Kafka topic of its own.
fn is_undecided(image: &Image, level: &str) -> bool {
    may_have_own_topic(level) && !image.routes.contains_key(level) && has_room_for_route(image)
}

/// Returns the floor of a partition's new leader. An unsettled change that takes nothing from the
/// partition does not count.
fn inherited_floor(image: &Image, id: PartitionId) -> u64 {
    let topic = image.topic_by_id(id.topic);
    let versions = image.mqtt_routes.with_closures().map(|route| {
        let last = route.last_change();
        if last.is_settled || topic.is_none_or(|topic| loses_topics(image, route, topic)) {
            last.version
        } else if route.is_active() {
            0
        } else {
            route.added.version
        }
    });
    let repartitions = image
        .mqtt_routes
        .repartitions_of(id.topic)
        .map(|repartition| repartition.boundary.version);
    versions.chain(repartitions).max().unwrap_or(0)
}

// === impl RouteFence ===

impl RouteFence {
    pub(super) fn new(core: Arc<Core>) -> Self {
        Self {
            core,
            floors: DashMap::default(),
            contested: Mutex::default(),
        }
    }

    /// As [`Partition::append_in`]. Fails with [`AppendError::Rerouted`] if `routed` is outdated.
    pub async fn append(
        &self,
        partition: &Partition,
        chain: Option<&AppendChain>,
        append: Append,
        routed: Option<&Routed>,
    ) -> Result<AppendTicket, AppendError> {
        let mut appending = pin!(partition.append_in(chain, append));
        // The floor is checked at each poll and under the lock, so no append is enqueued after a
        // raise that the check has not seen.
        poll_fn(|context| {
            let Some(routed) = routed else {
                return appending.as_mut().poll(context);
            };
            let floor = self.floor(partition);
            let level = routed.undecided_level.as_deref();
            if routed.version < floor.version
                || level.is_some_and(|level| self.may_have_left(level))
            {
                return Poll::Ready(Err(AppendError::Rerouted));
            }
            appending.as_mut().poll(context)
        })
        .await
    }

    /// Raises a partition's floor. On return, every publish that was routed before `version` is
    /// enqueued or will be rejected.
    pub(super) fn raise(&self, partition: &Partition, version: u64) {
        drop(self.floor(partition));
        if let Some(mut floor) = self.floors.get_mut(&partition.id()) {
            floor.version = floor.version.max(version);
        }
    }

    /// Whether a level that the sender considered undecided may have left the overflow topic.
    fn may_have_left(&self, level: &str) -> bool {
        let image = self.core.image();
        let target = image.routes.get(level).map(|route| route.target);
        let Some(own) = image.topic(level) else {
            return matches!(target, Some(RouteTarget::OwnTopic(_)));
        };
        let mut contested = self.contested.lock();
        if target != Some(RouteTarget::Overflow) && contested.insert(own.id) {
            contested.retain(|id| image.topic_by_id(*id).is_some());
        }
        contested.contains(&own.id)
    }

    fn floor(&self, partition: &Partition) -> Ref<'_, PartitionId, Floor> {
        let id = partition.id();
        let epoch = partition.epoch();
        let known = self.floors.get(&id);
        if let Some(known) = known.filter(|known| known.epoch == epoch) {
            return known;
        }
        let image = self.core.image();
        if self.floors.len().is_power_of_two() {
            self.floors.retain(|id, _| image.partition(*id).is_some());
        }
        let version = inherited_floor(&image, id);
        let mut floor = self.floors.entry(id).or_insert(Floor { epoch, version });
        let is_own_roll = floor.epoch.next() == epoch && self.has_led(&image, id, floor.epoch);
        if floor.epoch != epoch && !is_own_roll {
            floor.version = floor.version.max(version);
        }
        floor.epoch = epoch;
        floor.downgrade()
    }

    /// Whether this node led a partition in `epoch`, so that no other node was asked to fence the
    /// partition then.
    fn has_led(&self, image: &Image, id: PartitionId, epoch: LeaderEpoch) -> bool {
        image.partition(id).is_some_and(|record| {
            let mut newest_first = record.segments.iter().rev();
            newest_first
                .any(|segment| segment.epoch == epoch && segment.leader == self.core.node_id())
        })
    }
}

// === impl Stamp ===

impl Stamp {
    /// Returns the stamp of a repeated publish that goes to `former`, the first attempt's partition.
    /// Returns `None` if the publish could be stored after a boundary there.
    pub fn of_repeat(image: &Image, former: PartitionId, mqtt_topic: &str) -> Option<Self> {
        let is_repartitioned = image
            .mqtt_routes
            .repartitions_of(former.topic)
            .next()
            .is_some();
        if is_repartitioned || is_moving(image, mqtt_topic) || has_moved(image, mqtt_topic) {
            return None;
        }
        Some(Self {
            routed: Some(Routed {
                version: image.version,
                undecided_level: None,
            }),
            changed_at: image.mqtt_routes.version(),
        })
    }
}

// === impl Router ===

impl Router {
    /// Like [`Router::route`], but waits while `mqtt_topic` is moving, and also returns the stamp
    /// of the decision.
    pub async fn stamped_route(
        self: &Arc<Self>,
        client_id: &str,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<(Arc<Topic>, Via, Stamp), PublishError> {
        loop {
            let version = self.core.image().version;
            let (stored_in, via) = self.route(client_id, mqtt_topic, rights).await?;
            let image = self.core.image();
            let (level, _) = topic::split_first_level(mqtt_topic);
            let changed_at = image.mqtt_routes.version().max(decided_at(&image, level));
            let must_wait = |image: &Image| {
                is_moving(image, mqtt_topic) || is_repartitioning(image, stored_in.id)
            };
            if must_wait(&image) {
                Box::pin(self.until_moved(must_wait)).await?;
            } else if changed_at <= version {
                let may_leave = matches!(via, Via::Overflow) && is_undecided(&image, level);
                let routed = Some(Routed {
                    version,
                    undecided_level: may_leave.then(|| Arc::from(level)),
                });
                return Ok((stored_in, via, Stamp { routed, changed_at }));
            }
        }
    }

    async fn until_moved(&self, must_wait: impl Fn(&Image) -> bool) -> Result<(), PublishError> {
        let mut changes = self.core.metadata.changes();
        let moved = async {
            while must_wait(&self.core.image()) {
                changes.changed().await.ok()?;
            }
            Some(())
        };
        let moved = self.core.env.timeout(APPLY_WAIT, moved).await;
        let reason =
            "a change of the topic's route or partition count waits for a partition or a node";
        let waits = || PublishError::Transient(reason.to_owned());
        moved.ok().flatten().ok_or_else(waits)
    }
}
