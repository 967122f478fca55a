//! Completes a change of the routes: waits for the other nodes, and then records where the Kafka topics
//! that lost MQTT topics have ended. Any node does that for a change whose proposer did not.
//!
//! Publishes do not wait for a change, so one by the former route can be overtaken by one by the new.
//! A change during which that may have happened is reported.
//!
//! ```text
//! MQTT_ROUTES call   version, the metadata version to wait for (u64)   -> version
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker_core::{
    Core, ErrorCode,
    calls::{Code, Endpoint, Incoming, Reply, malformed},
    codec::{Reader, Writer},
};
use mainstem_broker_mapping::shares_topics;
use mainstem_broker_security::AdminError;
use mainstem_metadata::{
    Command, Image, Topic,
    mqtt_routes::{MqttRoute, RouteChange, RouteTable, TopicOffsets},
};
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId};

use super::Router;
use crate::delivery::partitions_of;

/// The version of both bodies.
const VERSION: u8 = 1;

/// How long a node is given to apply a change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change is left to its proposer, and the pause between two attempts.
const SETTLE_AFTER: Duration = Duration::from_secs(10);

/// What is said of a change that may have reordered messages.
const REORDERED: &str = "MQTT subscribers may get messages from the time of this route change out \
                         of order: a former Kafka topic was written to, or a partition or a node \
                         did not answer";

/// What is said of an addition that has made room in a full list.
const DROPPED: &str = "removed routes were dropped from the full list of routes: MQTT subscribers \
                       skip any unread publish that reached such a route's Kafka topic after the \
                       route's removal";

/// The Kafka topics that publishes went to before a change.
#[derive(Debug, Clone, Copy)]
pub(super) enum Former<'a> {
    /// Those that hold the MQTT topics of this plain filter without a route.
    Unrouted(&'a str),
    /// The one of this name.
    Named(&'a str),
}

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
    let topics = image.topics_by_id.values().map(|topic| &**topic);
    topics
        .filter(|topic| shares_topics(image, route, topic))
        .collect()
}

fn unsettled(image: &Image) -> Vec<u64> {
    let changes = image.mqtt_routes.all().iter();
    let changes = changes.map(|route| route.last_change());
    let open = changes.filter(|change| !change.is_settled);
    open.map(|change| change.version).collect()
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
                if unsettled(&self.core.image()).contains(&version) {
                    self.complete(version).await;
                    // Nobody has watched the former topics for all this time.
                    if !unsettled(&self.core.image()).contains(&version) {
                        self.report_reordering(version);
                    }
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

    fn former_topics<'i>(&self, image: &'i Image, former: Former<'_>) -> Vec<&'i Topic> {
        let topics = image.topics_by_id.values().map(|topic| &**topic);
        topics
            .filter(|topic| match former {
                Former::Unrouted(filter) => {
                    !topic.internal && self.holds_by_default(image, filter, topic)
                }
                Former::Named(name) => topic.name == name,
            })
            .collect()
    }

    /// The present ends of the `former` topics, if their leaders tell them in time.
    pub(super) async fn former_ends(&self, former: Former<'_>, end: End) -> Option<TopicOffsets> {
        let image = self.core.image();
        let topics = self.former_topics(&image, former);
        let measuring = Box::pin(self.measure(&topics, end));
        let measured = self.core.env.timeout(APPLY_TIMEOUT, measuring).await;
        measured.ok()?.ok()
    }

    /// Completes this node's change, `before` which the `former` topics had these committed ends.
    /// Returns a warning if it may have reordered messages.
    pub(super) async fn complete_watched(
        &self,
        version: u64,
        former: Former<'_>,
        before: Option<TopicOffsets>,
    ) -> Option<String> {
        let is_complete = self.complete(version).await;
        if is_complete && before.is_some() {
            let after = self.former_ends(former, End::Written).await;
            if after == before {
                return None;
            }
        }
        self.report_reordering(version);
        Some(REORDERED.to_owned())
    }

    /// Adds to `warning` if `image` lacks a route of the table `before`, and still has its Kafka topic.
    pub(super) fn report_dropped(
        &self,
        version: u64,
        before: &RouteTable,
        image: &Image,
        warning: Option<String>,
    ) -> Option<String> {
        let has_dropped = before.all().iter().any(|route| {
            let mut kept = image.mqtt_routes.to_topic(&route.topic).iter();
            image.topic(&route.topic).is_some()
                && !kept.any(|it| it.added.version == route.added.version)
        });
        if !has_dropped {
            return warning;
        }
        self.metrics.unordered_route_changes.inc();
        tracing::warn!(version, "{}", DROPPED);
        Some(warning.map_or_else(|| DROPPED.to_owned(), |it| format!("{it}; {DROPPED}")))
    }

    fn report_reordering(&self, version: u64) {
        self.metrics.unordered_route_changes.inc();
        tracing::warn!(version, "{}", REORDERED);
    }

    /// Completes the change that was committed at `version`. It holds even if this fails. Returns
    /// whether it was settled after every node had confirmed it.
    async fn complete(&self, version: u64) -> bool {
        let is_confirmed = self.spread(version).await;
        if let Err(error) = self.settle(version).await {
            tracing::warn!(%error, "failed to record where an MQTT route changed; retrying later");
            return false;
        }
        is_confirmed
    }

    async fn settle(&self, boundary: u64) -> Result<(), AdminError> {
        let image = self.core.image();
        let mut all = image.mqtt_routes.all().iter();
        let Some(route) = all.find(|route| route.last_change().version == boundary) else {
            return Ok(());
        };
        let losers = match route.is_active() {
            true => others(&image, route),
            false => Vec::from_iter(image.topic(&route.topic).map(|topic| &**topic)),
        };
        let offsets = self.measure(&losers, End::Written).await?;
        let change = RouteChange::Settle { boundary, offsets };
        let command = Command::AlterMqttRoutes { change };
        self.core.metadata.propose(command).await?;
        self.spread(self.core.image().version).await;
        Ok(())
    }

    /// Waits until every live broker and gateway has applied the metadata up to `version`, or is late.
    /// Returns whether all have confirmed it, and none is fenced.
    pub(super) async fn spread(&self, version: u64) -> bool {
        let mut is_confirmed = self.until_applied(version).await;
        let Some(access) = self.core.access() else {
            return is_confirmed;
        };
        let image = self.core.image();
        is_confirmed &= !image
            .brokers
            .values()
            .any(|it| it.roles.serves_clients() && it.fenced && !it.lost);
        let brokers = image.brokers.values();
        let live = brokers.filter(|it| it.roles.serves_clients() && !it.fenced && !it.lost);
        for node in live.map(|broker| broker.id) {
            if node == self.core.node_id() {
                continue;
            }
            let mut body = Writer::new(VERSION);
            body.u64(version);
            let peers = access.peers();
            let call = peers.call(node, Service::MQTT_ROUTES, body.finish(), APPLY_TIMEOUT);
            if let Err(error) = call.await {
                tracing::debug!(%node, %error, "node did not confirm a change of MQTT routes");
                is_confirmed = false;
            }
        }
        is_confirmed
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
    match router.upgrade() {
        Some(router) if router.until_applied(version).await => Ok(Writer::new(VERSION).finish()),
        _ => Err(Code::NotReady.with("the change is not applied here")),
    }
}
