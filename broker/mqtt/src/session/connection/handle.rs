//! [`Session`], the handle through which one connection uses its session. Every call checks the
//! handle's owner epoch, so a connection that was taken over changes nothing.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicI64, AtomicU64},
};

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{QoS, User};
use mainstem_broker_mqtt_base::{Publish, PublishError, SubscribeFilter};
use mainstem_broker_security::MqttRights;
use mainstem_env::BoxFuture;
use mainstem_metadata::FeatureLevel;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{RwLock, mpsc};

use super::{Connections, events::SessionEvent, qos2::QueuedQos2, route_memo::RouteMemo};
use crate::{
    limits::APPLY_WAIT,
    mount::MountPoint,
    publish::quiet::PublishRate,
    session::{
        inbox::{
            BacklogLimits,
            delivery::{Delivery, Origin},
        },
        state::{
            SessionEntry, SessionState,
            connection::ConnectionCounters,
            order::{Appends, Pending},
            ticket::PublishTicket,
        },
    },
    types::{BurstPublish, Disconnect},
};

/// One connection's handle on a session. If the handle is dropped without [`Session::disconnect`],
/// the connection counts as lost, and the will is published.
pub struct Session {
    pub(crate) connections: Arc<Connections>,
    pub(crate) entry: Arc<SessionEntry>,
    /// The session's epoch for this connection. Once a later connection has raised the session's
    /// epoch, calls through this handle are rejected.
    pub(crate) epoch: u32,
    /// The user that this MQTT connection logged in as. `None` for an anonymous client.
    pub(crate) user: Option<Arc<User>>,
    mount_point: Option<Arc<MountPoint>>,
    /// True if the client's login came with its own access rules ([`Caller::login_rights`]).
    pub(crate) has_login_rights: bool,
    /// True for MQTT 5, whose clients can be told of a rejection.
    pub(crate) is_v5: bool,
    /// Created by the first publish; see [`Session::appends`].
    appends: OnceLock<Arc<Appends>>,
    /// The appends and wills that earlier connections had in flight when this one began. These are
    /// stored before any publish of this connection.
    pub(crate) earlier: Option<Pending>,
    /// A lock that each retained publish of this connection holds shared until the retained entry
    /// is stored, so that a SUBSCRIBE can wait for those publishes.
    pub(crate) retaining: OnceLock<Arc<RwLock<()>>>,
    /// The number of the node's last process pause after which this connection has confirmed that
    /// the node still owns the session.
    pub(crate) confirmed_stall: AtomicU64,
    /// The time of this connection's last publish, in milliseconds since the Unix epoch. `i64::MAX`
    /// before the first publish.
    pub(crate) published_at_ms: AtomicI64,
    pub(crate) qos2_queue: OnceLock<mpsc::Sender<QueuedQos2>>,
    /// The Kafka destination of this connection's last publish, which is cached because a device
    /// publishes to few topics.
    pub(crate) route: Mutex<Option<Box<RouteMemo>>>,
    pub(crate) counters: Arc<ConnectionCounters>,
    is_ended: bool,
}

/// Whether a delivery is QoS 2 from a shared subscription, so that no other member may get the
/// message once it is sent.
fn is_pinned(delivery: &Delivery) -> bool {
    delivery.qos == QoS::ExactlyOnce && matches!(delivery.token.origin, Origin::Shared(_))
}

// === impl Session ===

impl Session {
    pub(crate) fn new(
        connections: Arc<Connections>,
        entry: Arc<SessionEntry>,
        epoch: u32,
        is_v5: bool,
        mount_point: Option<Arc<MountPoint>>,
    ) -> Self {
        let (earlier, user, has_login_rights) = {
            let mut state = entry.state.lock();
            let limits = BacklogLimits::of(&connections.core.config.mqtt);
            state.limit_delivery(connections.sessions.budget.clone(), limits);
            let has_login_rights = state.caller().login_rights.is_some();
            (state.pending(), state.user().cloned(), has_login_rights)
        };

        let core = &connections.core;
        let marks_quiet = core.image().feature_level >= FeatureLevel::V9;
        let rate = marks_quiet.then(|| PublishRate::new(core.env.wall_ms()));

        Self {
            user,
            mount_point,
            has_login_rights,
            is_v5,
            appends: OnceLock::new(),
            earlier,
            confirmed_stall: AtomicU64::new(connections.sessions.last_stall()),
            counters: Arc::new(ConnectionCounters::new(core.env.now(), rate)),
            connections,
            entry,
            epoch,
            retaining: OnceLock::new(),
            published_at_ms: AtomicI64::new(i64::MAX),
            qos2_queue: OnceLock::new(),
            route: Mutex::new(None),
            is_ended: false,
        }
    }

    /// Returns the MQTT client id of the session.
    pub fn client_id(&self) -> &str {
        &self.entry.client_id
    }

    /// Returns the connection's mount point. `None` if the client uses the full topics.
    #[inline]
    pub fn mount_point(&self) -> Option<&MountPoint> {
        self.mount_point.as_deref()
    }

    /// Returns the connection's publishes in flight, which the end of the connection waits for
    /// (I-MQTT-5). The caller must check the owner after this call, and must not hold the state.
    pub(crate) fn appends(&self) -> &Arc<Appends> {
        self.appends.get_or_init(|| {
            let appends = Arc::<Appends>::default();
            self.entry.state.lock().track_appends(self.epoch, &appends);
            appends
        })
    }

    pub(crate) fn check_owner(&self) -> Result<(), PublishError> {
        if self.entry.state.lock().epoch() == self.epoch {
            Ok(())
        } else {
            Err(PublishError::Fenced)
        }
    }

    /// Returns the connected caller and, with security, the caller's current rights.
    pub(crate) fn caller_and_rights(
        &self,
    ) -> Result<(Caller, Option<Arc<MqttRights>>), PublishError> {
        let mut state = self.entry.state.lock();
        // After a takeover, the caller and the rights may be another user's.
        if state.epoch() != self.epoch {
            return Err(PublishError::Fenced);
        }
        let rights = self
            .connections
            .rules
            .as_ref()
            .map(|rules| state.rights(rules).rights().clone());
        Ok((state.caller().clone(), rights))
    }

    /// Handles a PUBLISH. The await applies backpressure and fixes the publish's position in the
    /// order. The ticket completes when PUBACK or PUBREC may be sent. A repeated QoS 2 packet id
    /// that is not released is not stored again. The ticket of QoS 0 only reports a loss.
    ///
    /// # Errors
    /// Here and from the ticket: see [`PublishError`].
    pub fn publish(
        &self,
        publish: Publish,
    ) -> impl Future<Output = Result<PublishTicket, PublishError>> {
        self.publish_inner(publish, std::iter::empty())
    }

    /// Handles a PUBLISH as [`Session::publish`] does, and batches it with the publishes that the
    /// client sent next (`rest`), as long as those fit the same append.
    /// [`PublishTicket::count`] reports the number of publishes taken.
    ///
    /// # Errors
    /// The errors of `first`. No publish of `rest` is taken after an error.
    pub fn publish_burst<'a>(
        &self,
        first: Publish,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
    ) -> impl Future<Output = Result<PublishTicket, PublishError>> {
        self.publish_inner(first, rest)
    }

    /// Handles a PUBREL, and returns whether the packet id was known. On return the packet id is
    /// durably free, and PUBCOMP may be sent.
    ///
    /// # Errors
    /// [`PublishError::Transient`]: send no PUBCOMP. [`PublishError::Fenced`].
    pub async fn release(&self, packet_id: u16) -> Result<bool, PublishError> {
        self.release_inner(packet_id).await
    }

    /// Notes a PUBREL that the connection may be unable to [release](Session::release). The packet
    /// id is then durably freed after the connection's end, at the latest before the client's next
    /// CONNACK. Does nothing if another connection has the session.
    pub fn note_pubrel(&self, packet_id: u16) {
        let _ = self.entry.state.lock().begin_pubrel(self.epoch, packet_id);
    }

    /// Handles a SUBSCRIBE, and returns the granted QoS or the v5 reason code for each filter. The
    /// subscriptions see every record that is committed after the return, and none that was
    /// committed before the call. For a persistent session, the subscriptions are durable on
    /// return. Retained messages follow through [`Session::next`].
    ///
    /// # Errors
    /// [`PublishError::Transient`]: send no SUBACK. [`PublishError::Fenced`].
    pub fn subscribe(
        &self,
        filters: Vec<SubscribeFilter>,
    ) -> BoxFuture<'_, Result<Vec<Result<QoS, u8>>, PublishError>> {
        Box::pin(async move {
            if let Some(retaining) = self.retaining.get() {
                // Wait, so that this connection's earlier publishes are among the retained
                // messages.
                drop(
                    self.connections
                        .core
                        .env
                        .timeout(APPLY_WAIT, retaining.write())
                        .await,
                );
            }
            self.connections
                .subscriptions
                .subscribe(&self.entry, self.epoch, filters)
                .await
        })
    }

    /// Handles an UNSUBSCRIBE, and returns whether each filter was subscribed. Messages that are
    /// already queued may still be delivered.
    ///
    /// # Errors
    /// [`PublishError::Transient`]: send no UNSUBACK. [`PublishError::Fenced`].
    pub fn unsubscribe(
        &self,
        filters: Vec<String>,
    ) -> BoxFuture<'_, Result<Vec<bool>, PublishError>> {
        Box::pin(async move {
            self.connections
                .subscriptions
                .unsubscribe(&self.entry, self.epoch, filters)
                .await
        })
    }

    /// Waits for the connection's next event. A batch has at most `window` messages of QoS 1 and 2,
    /// and may also have QoS 0. Only one caller may wait at a time. The call is cancel safe.
    ///
    /// Calling again discards the QoS 1 and 2 messages that an earlier call returned and that were
    /// not passed to [`Session::sent`], such as expired or oversized ones. Those messages are not
    /// delivered again.
    pub async fn next(&self, window: usize) -> SessionEvent {
        self.next_within(window, usize::MAX).await
    }

    /// Reports that the connection cannot pass messages on, and will not call [`Session::next`]
    /// until it can. Queued messages may be evicted from memory meanwhile, and read from the log
    /// later.
    pub fn stalled(&self) {
        self.entry.state.lock().stall(self.epoch);
    }

    /// Marks QoS 1 and 2 messages as in flight under the given packet ids. Call this before the
    /// PUBLISH packets go out, in the order in which [`Session::next`] returned the messages. If a
    /// message has QoS 2, the state is durable on return. Returns the packet ids that are free
    /// again and must not be sent, because a shared subscription has taken the messages back.
    ///
    /// # Errors
    /// [`PublishError::Transient`]: do not send the messages. [`PublishError::Fenced`].
    pub async fn sent(&self, sent: Vec<(u16, Delivery)>) -> Result<Vec<u16>, PublishError> {
        let has_pinned = sent.iter().any(|(_, delivery)| is_pinned(delivery));
        let (is_exact, takes) = {
            let messages = sent.iter().map(|(id, delivery)| (*id, delivery));
            let mut state = self.put_in_flight(messages, sent.len())?;
            let is_exact = sent
                .iter()
                .any(|(_, delivery)| delivery.qos == QoS::ExactlyOnce);
            let core = &self.connections.core;
            let takes = if has_pinned {
                let packet_ids = sent.iter().map(|(packet_id, _)| *packet_id);
                state.begin_takes(packet_ids, || core.env.random_u64())
            } else {
                Vec::new()
            };
            (is_exact && state.is_persistent(), takes)
        };

        if !takes.is_empty() {
            let taking =
                self.connections
                    .take_from_groups(&self.entry, self.epoch, takes, is_exact);
            return Box::pin(taking).await;
        }

        if is_exact {
            self.connections
                .writer
                .write_outbound(&self.entry, self.epoch)
                .await?
        } else {
            self.connections.sessions.mark_dirty(&self.entry)
        }

        Ok(Vec::new())
    }

    /// Does the work of [`Session::sent`] without a wait, unless a message has QoS 2. In that case
    /// nothing changes, and the result is `false`.
    ///
    /// # Errors
    /// [`PublishError::Fenced`].
    pub fn try_sent<'a>(
        &self,
        sent: impl Iterator<Item = (u16, &'a Delivery)> + Clone,
    ) -> Result<bool, PublishError> {
        let mut count = 0;
        for (_, delivery) in sent.clone() {
            if delivery.qos == QoS::ExactlyOnce {
                return Ok(false);
            }
            count += 1;
        }
        if count > 0 {
            drop(self.put_in_flight(sent, count)?);
            self.connections.sessions.mark_dirty(&self.entry);
        }
        Ok(true)
    }

    /// Records `count` messages under their packet ids, and returns the state still locked.
    fn put_in_flight<'a>(
        &self,
        sent: impl Iterator<Item = (u16, &'a Delivery)>,
        count: usize,
    ) -> Result<MutexGuard<'_, SessionState>, PublishError> {
        let mut state = self.entry.state.lock();
        state.put_in_flight(self.epoch, sent, count)?;
        self.connections.metrics.inflight.add(count as i64);
        Ok(state)
    }

    /// Handles the PUBRECs for `packet_ids`. On return the state is durable, and PUBREL may be
    /// sent.
    ///
    /// # Errors
    /// [`PublishError::Transient`]: send no PUBREL. [`PublishError::Fenced`].
    pub async fn received(&self, packet_ids: Vec<u16>) -> Result<(), PublishError> {
        let is_persistent = {
            let mut state = self.entry.state.lock();
            if state.epoch() != self.epoch {
                return Err(PublishError::Fenced);
            }
            if state.receive_flights(&packet_ids, || self.connections.core.env.now()) {
                self.entry.notify.notify_one();
            }
            state.is_persistent()
        };
        if is_persistent {
            self.connections
                .writer
                .write_outbound(&self.entry, self.epoch)
                .await
        } else {
            Ok(())
        }
    }

    /// Completes the messages `packet_ids` after a PUBACK, a PUBCOMP or a rejecting PUBREC.
    ///
    /// # Errors
    /// [`PublishError::Fenced`].
    pub async fn completed(&self, packet_ids: Vec<u16>) -> Result<(), PublishError> {
        self.complete(&packet_ids)
    }

    /// Like [`Session::completed`], which never has to wait.
    ///
    /// # Errors
    /// [`PublishError::Fenced`].
    pub fn complete(&self, packet_ids: &[u16]) -> Result<(), PublishError> {
        let mut state = self.entry.state.lock();
        let now = || self.connections.core.env.now();
        let completed = state.complete(self.epoch, packet_ids, now)?;
        if completed.must_wake {
            self.entry.notify.notify_one();
        }
        drop(state);
        self.connections
            .metrics
            .inflight
            .sub(completed.count as i64);
        self.connections.sessions.mark_dirty(&self.entry);
        Ok(())
    }

    /// Ends the connection, after an orderly DISCONNECT or a close by the node.
    pub async fn disconnect(mut self, end: Disconnect) {
        self.is_ended = true;
        let lifecycle = &self.connections.lifecycle;
        if lifecycle.sessions.stop.has_begun() {
            lifecycle.end_connection_at_stop(&self.entry, self.epoch, end);
        } else {
            lifecycle.end_connection(&self.entry, self.epoch, end).await;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.is_ended {
            return;
        }

        let lifecycle = &self.connections.lifecycle;
        let sessions = &lifecycle.sessions;
        if sessions.stop.has_begun() {
            let ending = lifecycle.ending_at_stop(&self.entry, self.epoch, Disconnect::LOST);
            return sessions.spawn_ending("mqtt connection lost", ending);
        }

        let connections = self.connections.clone();
        let entry = self.entry.clone();
        let epoch = self.epoch;
        self.connections
            .core
            .spawn("mqtt connection lost", async move {
                connections
                    .lifecycle
                    .end_connection(&entry, epoch, Disconnect::LOST)
                    .await;
            });
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session")
            .field("client_id", &self.entry.client_id)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}
