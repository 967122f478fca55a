//! The MQTT side of the broker: sessions, delivery, retained messages, wills and shared
//! subscriptions, over the log.
//!
//! `wiring.rs` builds the parts, and each part holds only the parts that it calls. From the top:
//!
//! - [`operator`]: the operator's views and commands. [`topic_changes`] and [`fanout`] connect
//!   sessions and shared subscriptions to the metadata and to delivery.
//! - [`session`]: the state of a client, split into services. The durable part is the records of
//!   `__mqtt_sessions`. An offline session is only those records, with positions in shared offset
//!   vectors.
//! - [`share`], [`presence`] and [`links`] use the session store. A session's subscriptions use [`share`].
//! - [`leader`]: the leader's work around a local or forwarded append.
//! - [`starts`]: the start offsets of a new plain or shared subscription.
//! - [`publish`]: the checks of a publish, and its append.
//! - [`delivery`]: reads the log for subscribers. A session is subscriptions and a cursor per
//!   partition, so nothing is copied for offline clients.
//! - [`rules`]: with security, the checks of sessions, publishes and deliveries.
//! - [`mount`] (pure): the prefix that confines a client's topics.
//! - [`incidents`]: the recent losses, rejections and other troubles of devices, for operators.
//! - [`trie`] (pure): subscriptions and their matching.
//!
//! The parts that need no session are crates below this one: [`mainstem_broker_mqtt_routes`],
//! [`mainstem_broker_mqtt_retained`], [`mainstem_broker_mqtt_delayed`], and [`mainstem_broker_mqtt_base`] with
//! the types that all parts share and the decoding of records.
//!
//! Packets, sockets, keep alive, topic aliases and the packet ids of outgoing messages belong to
//! the protocol crate, which calls [`Mqtt::connect`] and then the [`Session`].
//!
//! `docs/internals/mqtt.md` has the path of a message, the states of a session, and the invariants
//! with the code that upholds each.

pub mod backup;
mod delivery;
mod fanout;
mod incidents;
mod labels;
pub mod lag_time;
mod leader;
mod limits;
mod links;
mod metrics;
mod mount;
mod operator;
mod presence;
mod publish;
mod restore_fence;
mod rules;
pub mod schemas;
mod session;
mod share;
mod sparkplug;
mod starts;
mod topic_changes;
mod totals;
mod trie;
mod types;
mod wiring;

#[cfg(test)]
mod tests;

use std::{
    future::pending,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

pub use crate::sparkplug::SparkplugBirths;
use bytes::Bytes;
use mainstem_broker_core::{BrokerError, Caller, Core};
use mainstem_broker_mapping::{QoS, UserId};
pub use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, SubscribeFilter, limits::STORED_PACKET_BYTES_MAX,
};
use mainstem_broker_security::Security;
use mainstem_env::BoxFuture;
use mainstem_record::PartitionId;

use self::{
    links::{LinkCheckpoints, LinkStoreParts},
    session::{broadcast::Broadcasts, checkpoint, connection::Connections},
    share::Shares,
};
pub use crate::operator::{Lens, MqttAdmin, Traced, Tracer};
pub use limits::QOS2_UNANSWERED_MAX;
pub use links::{
    LINK_CLIENT_PREFIX, LinkStore, LinkView, RetainedPage, RetainedRecord, SET_ASIDE_PARTITIONS,
    SET_ASIDE_TOPIC,
};
pub use mainstem_broker_mqtt_routes::{NewRoute, RouteDecision, RouteInfo, RouteRule, Routes};
pub use mount::{MountError, MountPoint};
pub use publish::{AppendOrder, Location, MessageTicket, Publisher, Sender, TopicRates};
pub use session::{
    connection::{
        adopt::Queued,
        attach::Connected,
        events::{OutboundPhase, Resume, SessionEvent},
        handle::Session,
        import::ImportedSession,
    },
    inbox::{delivery::Delivery, payloads::PayloadCharge},
    state::{
        connection::{Arrival, ConnectionInfo},
        ticket::PublishTicket,
    },
};
pub use totals::MqttTotals;
pub use types::{
    BurstPublish, ConnectError, ConnectRequest, Disconnect, MqttStats, SubscriptionIds, Will,
};

/// The MQTT engine of one node, which runs sessions, delivery, retained messages, wills and shared
/// subscriptions. Cheap to clone.
#[derive(Clone)]
pub struct Mqtt {
    connections: Arc<Connections>,
    broadcasts: Arc<Broadcasts>,
    shares: Arc<Shares>,
    links: Arc<LinkCheckpoints>,
    admin: MqttAdmin,
}

// === impl Mqtt ===

impl Mqtt {
    /// Opens `__mqtt_sessions` and `__mqtt_retained`, rebuilds sessions and retained messages by
    /// replay, and starts the background work.
    pub fn start(
        core: &Arc<Core>,
        security: Option<Security>,
    ) -> BoxFuture<'_, Result<Self, BrokerError>> {
        Box::pin(async move {
            core.log
                .set_labels(Arc::new(labels::TopicLabels::new(core)));
            Self::build(core, security).await
        })
    }

    /// Returns the interface by which operators list and manage MQTT clients, sessions and retained
    /// messages.
    #[inline]
    pub fn admin(&self) -> &MqttAdmin {
        &self.admin
    }

    /// Begins the node's stop. The ends of connections are now written together, and
    /// [`Mqtt::close`] waits for them and their wills until `deadline` of the monotonic clock.
    pub fn begin_stop(&self, deadline: Duration) {
        self.connections.sessions.stop.begin(deadline);
    }

    /// Tells the engine that a stopping node is about to close all remaining connections. The wills
    /// then wait until the ends of those connections are stored.
    pub fn begin_closing_all(&self) {
        self.connections.sessions.stop.begin_closing_all();
    }

    /// Sends [`SessionEvent::Shutdown`] to every connection, and makes the positions of persistent
    /// sessions durable. New connections are rejected.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let sessions = &self.connections.sessions;
            sessions.close().await;
            checkpoint::write_all(&self.connections.writer).await;
            self.shares.close().await;
            sessions.flush().await;
            self.connections.router.flush().await;
        })
    }

    /// Logs the sessions and wills that are left, for a node that ends before [`Mqtt::close`] has
    /// done so.
    pub fn abandon_stop(&self) {
        let sessions = &self.connections.sessions;
        sessions.stop.begin(sessions.core.env.now());
        sessions.warn_of_leftovers();
    }

    /// Handles a CONNECT that the codec has accepted. A connection that currently has the session
    /// gets [`SessionEvent::TakenOver`], and its handle is fenced.
    ///
    /// # Errors
    /// See [`ConnectError`]; each has its v5 reason code.
    pub async fn connect(
        &self,
        caller: &Caller,
        request: ConnectRequest,
    ) -> Result<Connected, ConnectError> {
        self.connect_as(caller, None, request).await
    }

    /// As [`Mqtt::connect`], for a caller whose login has `user_id`: the session ends when that
    /// user is removed.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn connect_as<'a>(
        &'a self,
        caller: &'a Caller,
        user_id: Option<UserId>,
        request: ConnectRequest,
    ) -> BoxFuture<'a, Result<Connected, ConnectError>> {
        self.connect_mounted(caller, user_id, request, None)
    }

    /// As [`Mqtt::connect_as`], for a client that may have a `mount_point`. The will and the rules
    /// of the login are relative to the mount point. The [`Session`] takes and returns full topics,
    /// so its caller must apply [`Session::mount_point`] to each of them.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn connect_mounted<'a>(
        &'a self,
        caller: &'a Caller,
        user_id: Option<UserId>,
        request: ConnectRequest,
        mount_point: Option<Arc<MountPoint>>,
    ) -> BoxFuture<'a, Result<Connected, ConnectError>> {
        Box::pin(async move {
            let never = pin!(pending());
            self.connections
                .connect(caller, user_id, request, mount_point, never)
                .await
        })
    }

    /// As [`Mqtt::connect_mounted`], but gives up if `cancellation` completes while the CONNECT
    /// waits for its turn, or for another node to release the session. `cancellation` is polled
    /// only during such a wait, and always before the wait ends.
    ///
    /// # Errors
    /// See [`ConnectError`]. A cancelled CONNECT is [`ConnectError::Unavailable`].
    pub fn connect_cancellable<'a>(
        &'a self,
        caller: &'a Caller,
        user_id: Option<UserId>,
        request: ConnectRequest,
        mount_point: Option<Arc<MountPoint>>,
        cancellation: Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>,
    ) -> BoxFuture<'a, Result<Connected, ConnectError>> {
        let connections = &self.connections;
        Box::pin(connections.connect(caller, user_id, request, mount_point, cancellation))
    }

    /// Stores another broker's session as the offline session of `caller`, whose login has
    /// `user_id`. Returns the granted QoS or the reason code for each subscription, once the
    /// session is durable. The client must not connect meanwhile.
    ///
    /// # Errors
    /// See [`ConnectError`]. A client id that already has a session is not valid.
    pub fn import_session<'a>(
        &'a self,
        caller: &'a Caller,
        user_id: Option<UserId>,
        session: ImportedSession<'a>,
    ) -> BoxFuture<'a, Result<Vec<Result<QoS, u8>>, ConnectError>> {
        Box::pin(self.connections.import(caller, user_id, session))
    }

    /// Sends a message that is not in the log (`$SYS` topics) to the current subscribers with QoS
    /// 0, and keeps the message for new subscriptions. Clients that have stopped reading do not get
    /// the message.
    pub fn broadcast(&self, topic: &str, payload: Bytes) {
        self.broadcasts.publish(topic, payload);
    }

    /// Returns the publisher, which appends messages without a session.
    pub fn publisher(&self) -> &Publisher {
        &self.connections.publisher
    }

    /// Returns the durable store in which links to other brokers keep their replication
    /// checkpoints.
    pub fn link_store(&self) -> LinkStore {
        LinkStore(Arc::new(LinkStoreParts {
            core: self.connections.core.clone(),
            sessions: self.connections.sessions.clone(),
            checkpoints: self.links.clone(),
        }))
    }

    /// Waits for a limited time until `__mqtt_retained` has the newest retained messages of QoS 0.
    pub fn store_deferred_retained(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.connections.retained.store_deferred().await;
        })
    }

    /// Waits for a limited time until `__mqtt_retained` has every acknowledged retained message.
    ///
    /// # Errors
    /// A partition with such a message that cannot be stored now.
    pub fn store_acknowledged_retained(&self) -> BoxFuture<'_, Result<(), PartitionId>> {
        Box::pin(self.connections.retained.store_all_acknowledged())
    }

    /// Returns a link's view of the log, limited to `filters` and the rights of `caller`.
    pub fn link_view(&self, caller: Caller, filters: Vec<Arc<str>>) -> LinkView {
        let publisher = self.publisher();
        LinkView::new(
            publisher.core.clone(),
            publisher.router.clone(),
            publisher.retained.clone(),
            publisher.rules.clone(),
            caller,
            filters,
        )
    }

    /// Returns the interface by which operators list, add and remove the routes from MQTT topic
    /// filters to Kafka topics.
    pub fn routes(&self) -> Routes {
        self.connections
            .router
            .admin(self.connections.retained.clone())
    }

    /// Returns the Receive Maximum to advertise.
    pub fn receive_maximum(&self) -> u16 {
        self.connections.core.config.mqtt.receive_maximum.max(1)
    }

    /// Counts and logs `count` QoS 0 publishes that could not be stored.
    pub fn report_shed(&self, client_id: &str, count: usize, error: &PublishError) {
        self.connections
            .metrics
            .report_shed(client_id, count, error);
    }

    /// Remembers for operators why a CONNECT was rejected after its login. `user` is the user name
    /// in the packet.
    pub fn note_rejection(
        &self,
        client_id: &str,
        user: Option<&str>,
        address: SocketAddr,
        reason: &str,
    ) {
        let sessions = &self.connections.sessions;
        sessions.note_rejection(client_id, user, address, reason);
    }

    /// Returns the number of clients that are connected to this node.
    pub fn connected_clients(&self) -> usize {
        self.connections.sessions.online.len()
    }

    /// Whether this node rejects new persistent sessions, because of `mqtt.max.sessions`.
    pub fn rejects_new_sessions(&self) -> bool {
        self.connections.sessions.limit.rejects_new_sessions()
    }

    /// Returns this node's cumulative MQTT counters.
    pub fn totals(&self) -> MqttTotals {
        MqttTotals::of(&self.connections.core, &self.connections.metrics)
    }

    /// Returns the current counts of sessions, subscriptions and retained messages.
    pub fn stats(&self) -> MqttStats {
        let sessions = &self.connections.sessions;
        let metrics = &self.connections.metrics;
        MqttStats {
            sessions_online: sessions.online.len(),
            sessions_offline: sessions.offline_count(),
            subscriptions: usize::try_from(metrics.subscriptions.get()).unwrap_or(0),
            retained: self.connections.retained.count(),
        }
    }
}
