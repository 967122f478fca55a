//! Completes a change of the routes. The proposer waits for the other nodes, and then records the
//! end offsets of the Kafka topics that lost MQTT topics. If the proposer fails, any node completes
//! the change. The creation of a topic or of partitions may cause a change too. Its proposer is not
//! the router, so the first live node completes it.
//!
//! The change is settled only once every live node has applied the change, and each end offset is
//! committed and [fenced](super::fence).
//!
//! The metadata has room for a limited number of end offsets. A repartition whose earlier records
//! are deleted is dropped when any topic next gains partitions, and a removed route without stored
//! records is dropped when a new route finds the list full.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join, join_all};
use mainstem_broker_core::{
    Core, ErrorCode,
    calls::{Code, Endpoint, Incoming, Reply, malformed},
    codec,
    routing::Leader,
};
use mainstem_broker_mapping::{loses_topics, must_settle_before, shares_topics, topics_near};
use mainstem_broker_mqtt_base::{PublishError, limits::RETRY_PAUSE, partitions_of};
use mainstem_broker_security::AdminError;
use mainstem_metadata::{
    Broker, Command, Image, Sideline, Topic,
    mqtt_routes::{MqttRoute, Repartition, RouteChange, TopicOffsets},
};
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId, TopicId};

use super::{
    Router,
    wire::{RoutesCall, RoutesOperation, VERSION, encode_call},
};

/// The time that a node has to apply a change, and a leader has to fence a partition.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a change is left to the proposer, and the pause between two attempts by other
/// nodes.
const SETTLE_AFTER: Duration = Duration::from_secs(10);
/// The time for which the proposer tries to settle a change. Longer than a failover takes.
const SETTLE_FOR: Duration = Duration::from_secs(20);
/// The time that publishes by the former routes have to reach their leaders, which do not reject
/// such publishes yet.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional drain time for the topics that will be fenced. A queue that takes longer is
/// stuck.
const LOSERS_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two polls of a partition that is being fenced.
const FENCE_PAUSE: Duration = Duration::from_millis(5);
/// Partitions that are fenced at once.
const FENCED_AT_ONCE: usize = 32;
/// Changes of topics that are settled at once.
const SETTLED_AT_ONCE: usize = 16;

pub(super) fn unavailable(core: &Core, id: PartitionId, code: ErrorCode) -> AdminError {
    let name = core.node.partition_name(id);
    let message = format!("partition {name} is unavailable ({code}); try again");
    AdminError::new(ErrorCode::LeaderNotAvailable, message)
}

/// Returns the Kafka topics, other than the route's own, in which a record can have one of the
/// route's MQTT topics.
pub(super) fn others<'i>(image: &'i Image, route: &MqttRoute) -> Vec<&'i Topic> {
    let topics =
        topics_near(image, route.pattern.plain(), Some(&route.topic)).map(|topic| &**topic);
    topics
        .filter(|topic| shares_topics(image, route, topic))
        .collect()
}

/// The Kafka topics from which the last change of `route` takes MQTT topics.
fn losers<'i>(image: &'i Image, route: &MqttRoute) -> Vec<&'i Topic> {
    let topics =
        topics_near(image, route.pattern.plain(), Some(&route.topic)).map(|topic| &**topic);
    topics
        .filter(|topic| loses_topics(image, route, topic))
        .collect()
}

/// Returns the Kafka topics that lose MQTT topics by the change that was committed at `version`, or
/// `None` if the change is settled.
fn losers_at(image: &Image, version: u64) -> Option<Vec<&Topic>> {
    let route = image
        .mqtt_routes
        .unsettled()
        .iter()
        .find(|route| route.last_change().version == version);
    if let Some(route) = route {
        return Some(losers(image, route));
    }

    let repartition =
        unsettled_repartitions(image).find(|open| open.boundary.version == version)?;
    Some(vec![image.topic_by_id(repartition.topic)?])
}

fn unsettled_repartitions(image: &Image) -> impl Iterator<Item = &Arc<Repartition>> {
    let all = image.mqtt_routes.repartitions().iter();
    all.filter(|repartition| !repartition.boundary.is_settled)
}

/// Returns the versions of the unsettled repartitions, and of the unsettled changes of the routes
/// that `accept` accepts.
fn unsettled(image: &Image, accept: impl Fn(&MqttRoute) -> bool) -> Vec<u64> {
    image
        .mqtt_routes
        .unsettled()
        .iter()
        .filter(|route| accept(route))
        .map(|route| route.last_change().version)
        .chain(unsettled_repartitions(image).map(|open| open.boundary.version))
        .collect()
}

/// Returns the versions of the unsettled repartitions of the Kafka topics that `route` can affect.
fn repartitions_near(image: &Image, route: &MqttRoute) -> Vec<u64> {
    let is_near = |id: TopicId| {
        topics_near(image, route.pattern.plain(), Some(&route.topic)).any(|topic| topic.id == id)
    };
    unsettled_repartitions(image)
        .filter(|open| is_near(open.topic))
        .map(|open| open.boundary.version)
        .collect()
}

/// The nodes that must confirm a change, ordered by id.
fn live_nodes(image: &Image) -> impl Iterator<Item = &Broker> {
    image
        .brokers
        .values()
        .filter(|broker| broker.roles.serves_clients() && !broker.fenced && !broker.lost)
}

// === impl Router ===

impl Router {
    /// Answers other nodes, and settles the changes that proposers leave unsettled, until the node
    /// stops.
    pub(super) fn start_settling(self: &Arc<Self>) {
        Endpoint::calls(Arc::downgrade(self), reply).serve(&self.core, Service::MQTT_ROUTES);
        let this = self.clone();
        self.core.spawn("mqtt route boundaries", async move {
            let settling = Box::pin(join(this.keep_settling(), this.settle_topic_changes()));
            this.core.stop.run_until_cancelled(settling).await;
        });
    }

    /// Settles repartitions and moves of first levels at once, while this is the first live node.
    async fn settle_topic_changes(&self) {
        let mut changes = self.core.metadata.changes();
        loop {
            changes.borrow_and_update();
            let open = self.own_topic_changes();
            if open.is_empty() {
                match changes.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }

            let settling = open.into_iter().map(|version| self.settle(version));
            if let Some(error) = join_all(settling).await.into_iter().find_map(Result::err) {
                tracing::debug!(%error, "failed to settle a change of a topic; retrying");
                self.core.env.sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// The versions of the changes that [`Self::settle_topic_changes`] has to settle next.
    fn own_topic_changes(&self) -> Vec<u64> {
        let image = self.core.image();
        let first = live_nodes(&image).find(|node| node.sideline.is_none());
        if first.is_none_or(|node| node.id != self.core.node_id()) {
            return Vec::new();
        }

        let mut open = unsettled(&image, MqttRoute::is_move);
        open.truncate(SETTLED_AT_ONCE);
        open
    }

    async fn keep_settling(&self) {
        let mut changes = self.core.metadata.changes();
        loop {
            changes.borrow_and_update();
            let open = unsettled(&self.core.image(), |_| true);
            if open.is_empty() {
                match changes.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
            self.core.env.sleep(SETTLE_AFTER).await;
            for version in open {
                if let Err(error) = self.settle(version).await {
                    tracing::warn!(%error, "failed to settle a change of MQTT routes; retrying");
                }
            }
        }
    }

    /// Returns the high watermarks of the partitions of `topics`, omitting topics that were never
    /// written. No later write lies below them.
    pub(super) async fn measure(&self, topics: &[&Topic]) -> Result<TopicOffsets, AdminError> {
        let mut offsets = TopicOffsets::new();
        for topic in topics {
            let mut of_topic = Vec::with_capacity(topic.partitions.len());
            for id in partitions_of(topic) {
                let ends = self
                    .core
                    .routing
                    .leader_ends(id)
                    .await
                    .map_err(|code| unavailable(&self.core, id, code))?;
                of_topic.push(ends.committed_end);
            }
            if of_topic.iter().any(|end| *end > Offset::ZERO) {
                offsets.insert(topic.id, of_topic);
            }
        }
        Ok(offsets)
    }

    /// Like [`Router::measure`], but each leader first applies `version` and starts rejecting
    /// publishes that were routed before `floor`. Every publish that the leaders had admitted is
    /// then committed and lies below the result.
    pub(super) async fn fence_topics(
        &self,
        topics: &[&Topic],
        version: u64,
        floor: u64,
    ) -> Result<TopicOffsets, AdminError> {
        let mut offsets = TopicOffsets::new();
        for topic in topics {
            let ids: Vec<PartitionId> = partitions_of(topic).collect();
            let mut of_topic = Vec::with_capacity(ids.len());
            for chunk in ids.chunks(FENCED_AT_ONCE) {
                let mut fencing = Vec::with_capacity(chunk.len());
                for id in chunk {
                    fencing.push(self.fence_partition(*id, version, floor));
                }
                for end in join_all(fencing).await {
                    of_topic.push(end?);
                }
            }
            if of_topic.iter().any(|end| *end > Offset::ZERO) {
                offsets.insert(topic.id, of_topic);
            }
        }
        Ok(offsets)
    }

    /// Waits until every append that a partition has admitted is committed, so that a search of the
    /// log misses nothing.
    pub async fn until_committed(&self, id: PartitionId) -> Result<(), PublishError> {
        if self.core.image().partition(id).is_some() {
            let fenced = Box::pin(self.fence_partition(id, 0, 0)).await;
            fenced.map_err(|error| PublishError::Transient(error.message))?;
        }
        Ok(())
    }

    async fn fence_partition(
        &self,
        id: PartitionId,
        version: u64,
        floor: u64,
    ) -> Result<Offset, AdminError> {
        let deadline = self.core.env.now() + APPLY_TIMEOUT;
        loop {
            if let Some(end) = self.ask_leader(id, version, floor).await {
                return Ok(end);
            }
            if self.core.env.now() >= deadline {
                return Err(unavailable(&self.core, id, ErrorCode::LeaderNotAvailable));
            }
            // The leader may not have opened a new partition yet.
            self.core.env.sleep(10 * FENCE_PAUSE).await;
        }
    }

    async fn ask_leader(&self, id: PartitionId, version: u64, floor: u64) -> Option<Offset> {
        let Leader::At(leader) = self.core.routing.leader(id) else {
            self.until_applied(version).await.then_some(())?;
            return self.fence_here(id, floor).await;
        };
        let body = encode_call(version, Some(RoutesOperation::Fence { floor, id }));
        let peers = self.core.routing.access()?.peers();
        let call = peers.call(leader, Service::MQTT_ROUTES, body, APPLY_TIMEOUT);
        codec::decode(VERSION, &call.await.ok()?)
    }

    async fn fence_here(&self, id: PartitionId, floor: u64) -> Option<Offset> {
        let Leader::Here(partition) = self.core.routing.leader(id) else {
            return None;
        };
        self.fence.raise(&partition, floor);
        let committed = Box::pin(async {
            partition.flush().await.ok()?;
            let end = partition.ends().log_end;
            while partition.ends().committed_end < end {
                self.core.env.sleep(FENCE_PAUSE).await;
            }
            Some(end)
        });
        let committed = self.core.env.timeout(APPLY_TIMEOUT, committed).await;
        committed.ok().flatten()
    }

    /// Checks that a change that results in `route` could be settled now. The route's publishes
    /// would otherwise wait.
    ///
    /// Changes that must come first are settled here. No other change can come between, because a
    /// change names the version of the routes in `image`.
    pub(super) async fn check_losers(
        &self,
        image: &Image,
        route: &MqttRoute,
    ) -> Result<(), AdminError> {
        let mut live = image.brokers.values().filter(|node| !node.fenced);
        if let Some(node) = live.find(|node| node.sideline.as_ref().is_some_and(Sideline::is_cut))
            && !self.wait_for_nodes(image.version, false).await
        {
            let message = format!(
                "node {} is sidelined and cannot confirm a change of the routes; repair its \
                 network or stop it, and try again",
                node.id
            );
            return Err(AdminError::new(ErrorCode::LeaderNotAvailable, message));
        }

        for older in image.mqtt_routes.unsettled() {
            if must_settle_before(image, older, route) {
                let settled = Box::pin(self.settle(older.last_change().version)).await;
                settled.map_err(|error| {
                    let filter = older.pattern.filter();
                    let message =
                        format!("the change of route {filter} must complete first: {error}");
                    AdminError::new(ErrorCode::LeaderNotAvailable, message)
                })?;
            }
        }
        for version in repartitions_near(image, route) {
            Box::pin(self.settle(version)).await?;
        }

        let topics = losers(image, route);
        self.fence_topics(&topics, 0, 0).await?;
        Ok(())
    }

    /// Completes the change that was committed at `version`. The change stays in force even if this
    /// call fails.
    pub(super) async fn complete(&self, version: u64) -> Result<(), AdminError> {
        let deadline = self.core.env.now() + SETTLE_FOR;
        loop {
            let Err(error) = Box::pin(self.settle(version)).await else {
                self.wait_for_nodes(self.core.image().version, false).await;
                return Ok(());
            };
            if self.core.env.now() >= deadline {
                let message = format!(
                    "the routes have changed, but publishes to the topics of this route wait until \
                     the cluster can complete the change: {error}"
                );
                return Err(AdminError::new(ErrorCode::RequestTimedOut, message));
            }
            self.core.env.sleep(RETRY_PAUSE).await;
        }
    }

    async fn settle(&self, boundary: u64) -> Result<(), AdminError> {
        let is_open = || unsettled(&self.core.image(), |_| true).contains(&boundary);
        if self.until_applied(boundary).await && !is_open() {
            return Ok(());
        }

        // The subscribers of a node that does not know of the change would not wait at the
        // boundary.
        if !self.wait_for_nodes(boundary, true).await {
            let message = "a node has not confirmed the change";
            return Err(AdminError::new(ErrorCode::RequestTimedOut, message));
        }

        let image = self.core.image();
        let Some(topics) = losers_at(&image, boundary) else {
            return Ok(());
        };
        let offsets = self.fence_topics(&topics, boundary, boundary).await?;

        let change = RouteChange::Settle { boundary, offsets };
        let command = Command::AlterMqttRoutes { change };
        self.core.metadata.propose(command).await?;
        Ok(())
    }

    /// Waits until every live broker and gateway has applied the metadata up to `version`, or has
    /// timed out. With `drains`, each node also waits for the publishes that it is forwarding.
    /// Returns whether all nodes have confirmed.
    pub(super) async fn wait_for_nodes(&self, version: u64, drains: bool) -> bool {
        let mut is_confirmed = self.until_applied(version).await;
        if drains {
            is_confirmed &= self.drain(version).await;
        }

        let Some(access) = self.core.routing.access() else {
            return is_confirmed;
        };
        let live: Vec<_> = live_nodes(&self.core.image()).map(|node| node.id).collect();
        for node in live {
            if node == self.core.node_id() {
                continue;
            }

            let body = encode_call(version, drains.then_some(RoutesOperation::Drain));
            let mut timeout = APPLY_TIMEOUT;
            if drains {
                timeout += DRAIN_TIMEOUT + LOSERS_DRAIN_TIMEOUT;
            }
            let peers = access.peers();
            let call = peers.call(node, Service::MQTT_ROUTES, body, timeout);
            if let Err(error) = call.await {
                tracing::debug!(%node, %error, "node did not confirm a change of MQTT routes");
                is_confirmed = false;
            }
        }
        is_confirmed
    }

    /// Waits for forwarded publishes to arrive. Returns whether this node's subscribers follow the
    /// topics of `version`. Followers of a reopened topic start at the topic's end, so they must
    /// exist before the next publish.
    async fn drain(&self, version: u64) -> bool {
        self.core.routing.drain_forwarded(None, DRAIN_TIMEOUT).await;
        let ids: Vec<_> = losers_at(&self.core.image(), version)
            .unwrap_or_default()
            .iter()
            .map(|topic| topic.id)
            .collect();
        let draining = self
            .core
            .routing
            .drain_forwarded(Some(ids.as_slice()), LOSERS_DRAIN_TIMEOUT);
        draining.await;
        let mut followed = self.followed.subscribe();
        let reached = async {
            while *followed.borrow_and_update() < version {
                followed.changed().await.ok()?;
            }
            Some(())
        };
        let reached = self.core.env.timeout(DRAIN_TIMEOUT, reached).await;
        reached.ok().flatten().is_some()
    }

    /// Whether the metadata of version `known` has every route change that precedes the records
    /// just read from a partition. A change is settled without fenced nodes, so a node that may be
    /// fenced asks the leader.
    pub async fn knows_changes(&self, id: PartitionId, known: u64) -> bool {
        if self.core.replication.may_be_fenced() && !Box::pin(self.leader_confirms(id, known)).await
        {
            return false;
        }
        self.core.image().mqtt_routes.version() <= known
    }

    /// Whether the partition's leader knows no route change after version `known`. True if no other
    /// node leads the partition.
    pub async fn leader_confirms(&self, id: PartitionId, known: u64) -> bool {
        let (Leader::At(leader), Some(access)) =
            (self.core.routing.leader(id), self.core.routing.access())
        else {
            return true;
        };

        let body = encode_call(0, Some(RoutesOperation::RoutesVersion));
        let peers = access.peers();
        let call = peers.call(leader, Service::MQTT_ROUTES, body, APPLY_TIMEOUT);
        let Ok(answer) = call.await else {
            return false;
        };
        let version = codec::decode::<u64>(VERSION, &answer);
        version.is_some_and(|version| version <= known)
    }

    /// Waits until this node and its authorizer have applied `version`. Returns `false` on a
    /// timeout.
    async fn until_applied(&self, version: u64) -> bool {
        let has_applied = self.core.node.has_applied(version, APPLY_TIMEOUT).await;
        if let Some(security) = &self.security {
            security.authorizer().refresh();
        }
        has_applied
    }
}

async fn reply(router: Weak<Router>, call: Incoming) -> Reply {
    let RoutesCall { version, operation } =
        codec::decode(VERSION, &call.body).ok_or_else(malformed)?;
    let is_behind = || Code::NotReady.with("the change is not applied here");
    let router = router.upgrade().ok_or_else(is_behind)?;
    if !router.until_applied(version).await {
        return Err(is_behind());
    }
    Ok(match operation {
        None => codec::encode(VERSION, &()),
        Some(RoutesOperation::Drain) => {
            if !router.drain(version).await {
                return Err(is_behind());
            }
            codec::encode(VERSION, &())
        }
        Some(RoutesOperation::Fence { floor, id }) => {
            let end = router.fence_here(id, floor).await;
            let failed = || Code::NotReady.with("the partition is unavailable here");
            codec::encode(VERSION, &end.ok_or_else(failed)?)
        }
        Some(RoutesOperation::RoutesVersion) => {
            codec::encode(VERSION, &router.core.image().mqtt_routes.version())
        }
    })
}
