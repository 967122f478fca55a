//! Completes a change of the routes: waits for the other nodes, and then records where the Kafka topics
//! that lost MQTT topics have ended. Any node does that for a change whose proposer did not.
//!
//! From feature level 3 the change is settled only once every live node has applied it, and each of those
//! ends is committed and [fenced](super::fence).
//!
//! ```text
//! MQTT_ROUTES call   version, the metadata version to wait for (u64)   -> version
//!   from level 3     ..., 1: then drain the forwarding queues          -> version
//!                    ..., 2, floor (u64), partition: then fence it     -> version, its end
//!                    ..., 3                                            -> version, that of the routes (u64)
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use mainstem_broker_core::{
    Core, ErrorCode,
    calls::{Code, Endpoint, Incoming, Reply, malformed},
    codec::{Reader, Writer},
    routing::Leader,
};
use mainstem_broker_mapping::{loses_topics, must_settle_before, shares_topics, topics_near};
use mainstem_broker_mqtt_base::{PublishError, limits::RETRY_PAUSE, partitions_of};
use mainstem_broker_security::AdminError;
use mainstem_metadata::{
    Command, FeatureLevel, Image, Topic,
    mqtt_routes::{MqttRoute, RouteChange, TopicOffsets},
};
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId, TopicId};

use super::Router;

/// The version of both bodies.
const VERSION: u8 = 1;
/// What a node does once it has applied the metadata.
const DRAIN: u8 = 1;
const FENCE: u8 = 2;
const ROUTES_VERSION: u8 = 3;

/// How long a node is given to apply a change, and a leader to fence a partition.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change is left to its proposer, and the pause between two attempts.
const SETTLE_AFTER: Duration = Duration::from_secs(10);
/// For how long the proposer tries to settle its change: longer than a failover takes.
const SETTLE_FOR: Duration = Duration::from_secs(20);
/// How long publishes by the former routes are given to reach their leaders, which do not reject them yet.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How much longer they are given in the topics that will be fenced. A queue that takes longer is stuck.
const LOSERS_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two looks at a partition that is being fenced.
const FENCE_PAUSE: Duration = Duration::from_millis(5);
/// Partitions that are fenced at once.
const FENCED_AT_ONCE: usize = 32;

/// Which end of a partition a boundary takes, so that no acknowledged record is on the wrong side.
#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    /// Before the change: nothing that is written later is below it.
    Committed,
    /// After the change: all that was written earlier is below it.
    Written,
}

pub(super) fn unavailable(core: &Core, id: PartitionId, code: ErrorCode) -> AdminError {
    let name = core.partition_name(id);
    let message = format!("partition {name} is unavailable ({code}); try again");
    AdminError::new(ErrorCode::LeaderNotAvailable, message)
}

/// The Kafka topics besides its own in which a record can have one of a route's MQTT topics.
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

/// [`losers`] of the change that was committed at `version`, unless it is settled.
fn losers_at(image: &Image, version: u64) -> Vec<TopicId> {
    let mut open = image.mqtt_routes.unsettled().iter();
    let route = open.find(|route| route.last_change().version == version);
    let topics = route.map_or_else(Vec::new, |route| losers(image, route));
    topics.iter().map(|topic| topic.id).collect()
}

fn unsettled(image: &Image) -> Vec<u64> {
    let routes = image.mqtt_routes.unsettled().iter();
    routes.map(|route| route.last_change().version).collect()
}

// === impl Router ===

impl Router {
    /// Answers other nodes, and settles what they leave unsettled, until the node stops.
    pub(super) fn start_settling(self: &Arc<Self>) {
        Endpoint::calls(Arc::downgrade(self), reply).serve(&self.core, Service::MQTT_ROUTES);
        let this = self.clone();
        self.core.spawn("mqtt route boundaries", async move {
            let settling = Box::pin(this.keep_settling());
            this.core.stop.run_until_cancelled(settling).await;
        });
    }

    async fn keep_settling(&self) {
        let mut changes = self.core.metadata.changes();
        loop {
            changes.borrow_and_update();
            let open = unsettled(&self.core.image());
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

    /// The present ends of the partitions of `topics`, without the topics that were never written.
    pub(super) async fn measure(
        &self,
        topics: &[&Topic],
        end: End,
    ) -> Result<TopicOffsets, AdminError> {
        let mut offsets = TopicOffsets::new();
        for topic in topics {
            let mut of_topic = Vec::with_capacity(topic.partitions.len());
            for id in partitions_of(topic) {
                let ends = self.core.leader_ends(id).await;
                let ends = ends.map_err(|code| unavailable(&self.core, id, code))?;
                of_topic.push(match end {
                    End::Committed => ends.committed_end,
                    End::Written => ends.log_end,
                });
            }
            if of_topic.iter().any(|end| *end > Offset::ZERO) {
                offsets.insert(topic.id, of_topic);
            }
        }
        Ok(offsets)
    }

    /// As [`Router::measure`], at leaders that have applied `version` and reject publishes that were routed
    /// before `floor`. All that they had admitted is committed, and below the result.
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

    /// Waits until all that a partition has admitted is committed, so that a search of its log misses nothing.
    pub async fn until_committed(&self, id: PartitionId) -> Result<(), PublishError> {
        let image = self.core.image();
        if image.feature_level >= FeatureLevel::V3 && image.partition(id).is_some() {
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
        let Leader::At(leader) = self.core.leader(id) else {
            self.until_applied(version).await.then_some(())?;
            return self.fence_here(id, floor).await;
        };
        let mut body = Writer::new(VERSION);
        body.u64(version).u8(FENCE).u64(floor).partition(id);
        let peers = self.core.access()?.peers();
        let call = peers.call(leader, Service::MQTT_ROUTES, body.finish(), APPLY_TIMEOUT);
        let answer = call.await.ok()?;
        let mut reader = Reader::versioned(&answer, VERSION)?;
        reader.offset()
    }

    async fn fence_here(&self, id: PartitionId, floor: u64) -> Option<Offset> {
        let Leader::Here(partition) = self.core.leader(id) else {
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

    /// Fails unless a change that leaves `route` as it is given could be settled now. Its publishes would wait.
    ///
    /// It first settles the changes that must precede it. No other can come between, because a change names the
    /// version of the routes in `image`.
    pub(super) async fn check_losers(
        &self,
        image: &Image,
        route: &MqttRoute,
    ) -> Result<(), AdminError> {
        if image.feature_level >= FeatureLevel::V3 {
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
            let topics = losers(image, route);
            self.fence_topics(&topics, 0, 0).await?;
        }
        Ok(())
    }

    /// Completes the change that was committed at `version`. It holds even if this fails.
    pub(super) async fn complete(&self, version: u64) -> Result<(), AdminError> {
        let deadline = self.core.env.now() + SETTLE_FOR;
        loop {
            let Err(error) = Box::pin(self.settle(version)).await else {
                self.spread(self.core.image().version, false).await;
                return Ok(());
            };
            if self.core.image().feature_level < FeatureLevel::V3 {
                tracing::warn!(%error, "failed to settle a change of MQTT routes; retrying");
                return Ok(());
            }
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
        let is_open = || unsettled(&self.core.image()).contains(&boundary);
        if self.until_applied(boundary).await && !is_open() {
            return Ok(());
        }
        let is_fenced = self.core.image().feature_level >= FeatureLevel::V3;
        // The subscribers of a node that does not know of the change would not wait at it.
        if !self.spread(boundary, is_fenced).await && is_fenced {
            let message = "a node has not confirmed the change";
            return Err(AdminError::new(ErrorCode::RequestTimedOut, message));
        }
        let image = self.core.image();
        let mut open = image.mqtt_routes.unsettled().iter();
        let Some(route) = open.find(|route| route.last_change().version == boundary) else {
            return Ok(());
        };
        let topics = losers(&image, route);
        let offsets = match image.feature_level >= FeatureLevel::V3 {
            true => self.fence_topics(&topics, boundary, boundary).await?,
            false => self.measure(&topics, End::Written).await?,
        };
        let change = RouteChange::Settle { boundary, offsets };
        let command = Command::AlterMqttRoutes { change };
        self.core.metadata.propose(command).await?;
        Ok(())
    }

    /// Waits until every live broker and gateway has applied the metadata up to `version`, or is late. With
    /// `drains`, each also waits for the publishes that it is forwarding. Returns whether all have confirmed.
    pub(super) async fn spread(&self, version: u64, drains: bool) -> bool {
        let mut is_confirmed = self.until_applied(version).await;
        if drains {
            is_confirmed &= self.drain(version).await;
        }
        let Some(access) = self.core.access() else {
            return is_confirmed;
        };
        let image = self.core.image();
        let brokers = image.brokers.values();
        let live = brokers.filter(|it| it.roles.serves_clients() && !it.fenced && !it.lost);
        for node in live.map(|broker| broker.id) {
            if node == self.core.node_id() {
                continue;
            }
            let mut body = Writer::new(VERSION);
            body.u64(version);
            let mut timeout = APPLY_TIMEOUT;
            if drains {
                body.u8(DRAIN);
                timeout += DRAIN_TIMEOUT + LOSERS_DRAIN_TIMEOUT;
            }
            let peers = access.peers();
            let call = peers.call(node, Service::MQTT_ROUTES, body.finish(), timeout);
            if let Err(error) = call.await {
                tracing::debug!(%node, %error, "node did not confirm a change of MQTT routes");
                is_confirmed = false;
            }
        }
        is_confirmed
    }

    /// Lets forwarded publishes arrive. Returns whether the subscribers follow the topics of `version`: their
    /// followers of a topic that was opened again start at its end, and must be there before its next publish.
    async fn drain(&self, version: u64) -> bool {
        self.core.drain_forwarded(None, DRAIN_TIMEOUT).await;
        let ids = losers_at(&self.core.image(), version);
        let draining = self
            .core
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

    /// Whether the metadata of version `known` has every change that precedes what was just read from a
    /// partition. A change is settled without a fenced node, so one that may be fenced asks the leader.
    pub async fn knows_changes(&self, id: PartitionId, known: u64) -> bool {
        if self.core.may_be_fenced() && !Box::pin(self.leader_confirms(id, known)).await {
            return false;
        }
        self.core.image().mqtt_routes.version() <= known
    }

    /// Whether the other node that leads a partition, if one does, knows no change after version `known`.
    pub async fn leader_confirms(&self, id: PartitionId, known: u64) -> bool {
        let (Leader::At(leader), Some(access)) = (self.core.leader(id), self.core.access()) else {
            return true;
        };
        if self.core.image().feature_level < FeatureLevel::V3 {
            return true;
        }
        let mut body = Writer::new(VERSION);
        body.u64(0).u8(ROUTES_VERSION);
        let peers = access.peers();
        let call = peers.call(leader, Service::MQTT_ROUTES, body.finish(), APPLY_TIMEOUT);
        let Ok(answer) = call.await else {
            return false;
        };
        let version = Reader::versioned(&answer, VERSION).and_then(|mut reader| reader.u64());
        version.is_some_and(|version| version <= known)
    }

    /// Whether this node, with its authorizer, has reached `version` in time.
    async fn until_applied(&self, version: u64) -> bool {
        let has_applied = self.core.has_applied(version, APPLY_TIMEOUT).await;
        if let Some(security) = &self.security {
            security.authorizer().refresh();
        }
        has_applied
    }
}

async fn reply(router: Weak<Router>, call: Incoming) -> Reply {
    let mut reader = Reader::versioned(&call.body, VERSION).ok_or_else(malformed)?;
    let version = reader.u64().ok_or_else(malformed)?;
    let is_behind = || Code::NotReady.with("the change is not applied here");
    let router = router.upgrade().ok_or_else(is_behind)?;
    if !router.until_applied(version).await {
        return Err(is_behind());
    }
    let mut answer = Writer::new(VERSION);
    match reader.u8() {
        None => {}
        Some(DRAIN) => {
            let is_ready = router.drain(version).await;
            is_ready.then_some(()).ok_or_else(is_behind)?;
        }
        Some(FENCE) => {
            let floor = reader.u64().ok_or_else(malformed)?;
            let id = reader.partition().ok_or_else(malformed)?;
            let end = router.fence_here(id, floor).await;
            let failed = || Code::NotReady.with("the partition is unavailable here");
            answer.offset(end.ok_or_else(failed)?);
        }
        Some(ROUTES_VERSION) => {
            answer.u64(router.core.image().mqtt_routes.version());
        }
        Some(_) => return Err(malformed()),
    }
    Ok(answer.finish())
}
