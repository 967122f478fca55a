//! Handles CONNECT: gives the connection a new session or the existing one.

use std::{pin::pin, sync::Arc};

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{User, UserId};
use mainstem_broker_mqtt_base::PublishError;

use super::{Connections, events::Resume, handle::Session};
use crate::{
    limits::DUE_WILLS_MAX,
    links::LINK_CLIENT_PREFIX,
    mount::MountPoint,
    rules::Standing,
    session::{
        inbox::WindowRule,
        lifecycle::{
            DisplacementAudit,
            connect_queue::{Cancellation, QueuedConnect},
        },
        retained::join::Interrupted,
        state::{SessionEntry, SessionState, encode, machine::Connect},
        subscriptions::grants::PresentEnds,
    },
    types::{ConnectError, ConnectRequest, Disconnect},
};

/// The longest client identifier: MQTT's strings carry a 16-bit length.
const CLIENT_ID_BYTES_MAX: usize = 65_535;

impl Connections {
    /// Gives a connection a session, taking the session over from an earlier connection or another
    /// node if needed. `cancellation` ends a wait in the queue of CONNECTs.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        caller: &Caller,
        user_id: Option<UserId>,
        mut request: ConnectRequest,
        mount_point: Option<Arc<MountPoint>>,
        cancellation: Cancellation<'_>,
    ) -> Result<Connected, ConnectError> {
        let client_id = self.client_id_of(caller, &request);
        let partition = self.sessions.owners.part_of(&client_id).index;
        let mut queued = self.queue.enqueue(&client_id, partition, cancellation);
        self.wait_for_turn(&client_id, &request, &mut queued)
            .await?;

        if self.sessions.is_closing() {
            return Err(ConnectError::ShuttingDown);
        }
        if let Some((mount_point, will)) = mount_point.as_ref().zip(request.will.as_mut()) {
            mount_point.mount_will(will)?;
        }
        self.check_connect(&request)?;
        let mut caller = Caller {
            client_id,
            ..caller.clone()
        };
        if let Some((mount_point, rights)) = mount_point.as_ref().zip(caller.login_rights.as_mut())
        {
            mount_point.mount_rules(rights);
        }
        let user = match &self.rules {
            Some(rules) => rules.user_of(&caller, user_id)?,
            None => None,
        };
        self.wills.authorize_will(&caller, &mut request.will)?;

        let mut displacement = DisplacementAudit::new(&self.sessions, &caller, user.as_deref());
        loop {
            let entry = Box::pin(self.lifecycle.acquire(
                &caller,
                user.as_ref(),
                request.session_expiry_s > 0,
                &mut queued,
                &mut displacement,
            ))
            .await?;
            // The claim may have been this node's first contact with the others after a pause.
            self.core.env.clocks_compared().await;
            displacement.check_local(&entry.state.lock());
            queued
                .run_takeover_step(pin!(
                    self.lifecycle.drain_connection(&entry, user.as_deref())
                ))
                .await;
            let control = queued.run_takeover_step(pin!(entry.control.lock())).await;

            let (standing, is_claimed_for_user) = {
                let state = entry.state.lock();
                // The session may have ended while this task waited for `control`.
                if state.is_gone() {
                    continue;
                }
                displacement.check_local(&state);
                (
                    self.sessions.standing(&state, user.as_deref()),
                    state.claimed_for() == user.as_ref(),
                )
            };
            if standing == Standing::Foreign {
                return Err(self.sessions.reject_foreign(&caller));
            }
            if !is_claimed_for_user {
                match Box::pin(self.claims.claim_for(&entry, user.as_ref())).await {
                    Ok(()) => {}
                    Err(PublishError::Fenced) => continue,
                    Err(_) => return Err(ConnectError::Unavailable),
                }
            }
            request.clean_start |= matches!(standing, Standing::Over | Standing::Displaced);
            let connected = self
                .connect_entry(&entry, &caller, user, &request, mount_point, &mut queued)
                .await;
            if connected.is_err() && entry.state.lock().discard_unused() {
                self.sessions.entries.remove(&entry);
            }
            drop(control);
            return connected;
        }
    }

    /// Returns the client id of a CONNECT, or assigns one.
    fn client_id_of(&self, caller: &Caller, request: &ConnectRequest) -> Arc<str> {
        if request.client_id.is_empty() {
            let unique = uuid::Uuid::from_bytes(self.core.env.random_uuid());
            format!("auto-{unique}").into()
        } else if *caller.client_id == *request.client_id {
            caller.client_id.clone()
        } else {
            Arc::from(request.client_id.as_str())
        }
    }

    /// Waits until a CONNECT may begin to acquire its session.
    async fn wait_for_turn(
        &self,
        client_id: &str,
        request: &ConnectRequest,
        queued: &mut QueuedConnect<'_, '_>,
    ) -> Result<(), ConnectError> {
        self.wills.unpublished.wait(&self.core.env).await;
        queued.follow_earlier().await?;
        if request.session_expiry_s > 0 && self.sessions.lacks_room_for(client_id) {
            Box::pin(self.sessions.wait_for_room()).await;
        }

        // Any other CONNECT waits for no write, and so gets in even if its partition is stalled.
        if request.session_expiry_s > 0 || self.lifecycle.needs_claim(client_id) {
            queued.take_slot().await?;
        }

        if !request.clean_start {
            // A returning fleet waits here, and not in the scheduler's queue ahead of live
            // messages. A turn lasts one round of the scheduler, so a session that waits for its
            // partition holds up no other session.
            let _turn = self.resumes.acquire().await;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    pub(super) fn check_connect(&self, request: &ConnectRequest) -> Result<(), ConnectError> {
        if request.client_id.len() > CLIENT_ID_BYTES_MAX || request.client_id.contains('\0') {
            return Err(ConnectError::ClientIdentifier);
        }
        // A link would mistake this client's messages for its own, and not send them.
        if request.client_id.starts_with(LINK_CLIENT_PREFIX) {
            return Err(ConnectError::ClientIdentifier);
        }
        // The stored state of the session is unknown, so the session must not begin as a new one.
        if !request.client_id.is_empty()
            && !self.sessions.store.serves(request.client_id.as_bytes())
        {
            return Err(ConnectError::Unavailable);
        }
        match &request.will {
            Some(will) => self.wills.check_will(will),
            None => Ok(()),
        }
    }

    async fn connect_entry(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        caller: &Caller,
        user: Option<Arc<User>>,
        request: &ConnectRequest,
        mount_point: Option<Arc<MountPoint>>,
        queued: &mut QueuedConnect<'_, '_>,
    ) -> Result<Connected, ConnectError> {
        // An MQTT 3 client asks for no interval, so its request has the configured one.
        let mut expiry_s = request.session_expiry_s;
        if request.v5 {
            expiry_s = expiry_s.min(self.core.config.mqtt.session_expiry_s_max);
        }
        if request.will.is_some() && entry.state.lock().due_wills().len() >= DUE_WILLS_MAX {
            return Err(ConnectError::Unavailable);
        }

        // An offline session recovers first, so that a rejected CONNECT leaves its will and its
        // timers alone.
        let awaits_reload = !request.clean_start && entry.state.lock().awaits_reload_offline();
        if awaits_reload && !self.writer.reload_positions(entry).await {
            return Err(ConnectError::Unavailable);
        }

        let delayed_will = entry.state.lock().delayed_will();
        let session_present = queued
            .run_takeover_step(pin!(self.lifecycle.take_over(entry, request.clean_start)))
            .await?;
        if !session_present && !self.start_anew(entry, expiry_s > 0).await {
            self.lifecycle.end_session(entry).await;
            return Err(ConnectError::Unavailable);
        }

        let needs_reload = entry.state.lock().needs_reload();
        if needs_reload && !self.writer.reload_positions(entry).await {
            // The takeover has dropped a delayed will, but no connection resumes the session.
            entry.state.lock().restore_will(delayed_will);
            // A session that was just taken over has no expiry timer yet.
            Box::pin(self.lifecycle.leave(entry, &Disconnect::LOST)).await;
            return Err(ConnectError::Unavailable);
        }

        let epoch = {
            let mut state = entry.state.lock();
            let timers = state.connect(Connect {
                caller: caller.clone(),
                user,
                mount_point: mount_point.clone(),
                expiry_s,
                will: request.will.clone().map(Box::new),
                will_origin: request.will.as_ref().map(|_| self.wills.losses.origin()),
                session_present,
                hands_over: request.hands_over,
            });
            self.sessions.timers.cancel(timers);
            self.subscriptions.grant_stored(&mut state);
            state.epoch()
        };

        self.sessions.online.insert(entry.number, entry.clone());
        let recorded = self.record_owner(entry, epoch, expiry_s).await;
        // The remaining steps may wait for the partitions of the session's subscriptions.
        queued.free_slot();

        let outbound = match recorded {
            Ok(()) => self.resume(entry).await,
            Err(error) => Err(error),
        };
        let (outbound, memory) = match outbound {
            Ok(resumed) => resumed,
            Err(error) => {
                let quietly = Disconnect {
                    publish_will: false,
                    // The next attempt must not be told of a session that this attempt has created.
                    session_expiry_s: (!session_present).then_some(0),
                };
                self.lifecycle.go_offline(entry, &quietly).await;
                return Err(error);
            }
        };

        let mut inbound_qos2: Vec<u16> = entry.state.lock().inbound().keys().copied().collect();
        inbound_qos2.sort_unstable();
        let window = {
            let rule = WindowRule::of(request.receive_maximum, self.is_window_configured);
            let mut state = entry.state.lock();
            state.set_window(rule);
            state.inbox().announced_window()
        };

        if session_present {
            Box::pin(self.subscriptions.prepare_wide(entry)).await;
        }
        let interrupted = Interrupted::of(&entry.state.lock());
        self.subscriptions.resume_subscriptions(entry);
        entry.state.lock().note_resumed();
        if let Some(interrupted) = interrupted {
            interrupted.restart(&self.joins, entry);
        }
        let deferred = entry.state.lock().inbox().deferred();
        if !deferred.is_empty() {
            Box::pin(self.subscriptions.follow_deferred(entry, deferred)).await;
        }

        // The rules may have changed before the session was listed as online.
        if self.rules.is_some() {
            let rights = Box::pin(
                self.subscriptions
                    .regrant(entry, &mut PresentEnds::default()),
            )
            .await;
            if session_present && let Some(rights) = rights {
                Box::pin(self.subscriptions.report_all_withheld(entry, &rights)).await;
            }
        }

        self.members.resumed(entry).await;
        self.metrics.inflight.add(outbound.len() as i64);
        let session = Session::new(self.clone(), entry.clone(), epoch, request.v5, mount_point);
        if !outbound.is_empty() {
            let bytes = memory.lease.bytes();
            entry.state.lock().hold_resends(epoch, bytes, memory.grant);
        }
        Ok(Connected {
            session,
            session_present,
            client_id: entry.client_id.to_string(),
            session_expiry_s: expiry_s,
            inbound_qos2,
            outbound,
            window,
        })
    }

    /// Discards a client's earlier session and deletes the stored records, for a clean start.
    /// Returns `false` if that fails. A new session that `is_persistent` will be read from its
    /// records, so no record of the earlier session may remain.
    async fn start_anew(&self, entry: &SessionEntry, is_persistent: bool) -> bool {
        let (keys, claim, must_wait) = {
            let mut state = entry.state.lock();
            let id = self.core.env.random_uuid();
            let keys = state.reset(&entry.client_id, id, self.sessions.queue_limits());
            let must_wait = is_persistent && state.has_undeleted();
            (keys, state.claim(), must_wait)
        };
        let tombstones = self.writer.delete_records(entry, keys, claim, false).await;
        if !must_wait {
            return true;
        }
        let Some(tombstones) = tombstones else {
            return false;
        };
        let is_deleted = tombstones.await.is_ok();
        if is_deleted {
            entry.state.lock().note_deleted();
        }
        is_deleted
    }

    /// Stores the session's record with the epoch of the new connection. For a persistent session,
    /// the record is durable before the client gets its CONNACK. So are the PUBRELs of earlier
    /// connections (I-MQTT-18).
    async fn record_owner(
        &self,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        expiry_s: u32,
    ) -> Result<(), ConnectError> {
        let released = entry.state.lock().unfinished_pubrels();
        self.writer
            .finish_pubrels(entry, epoch, &released)
            .await
            .map_err(|_| ConnectError::Unavailable)?;

        let client = entry.client_id.clone();
        let build = move |state: &mut SessionState| {
            // For a clean session only the will must outlive a crash, and the CONNACK does not wait
            // for that write.
            let needed = state.is_persistent() || state.will().is_some() || state.has_records();
            let mut records = Vec::from_iter(needed.then(|| encode::session(&client, state)));
            // A replay repeats QoS 0 after a crash. Messages that were lost with the last
            // connection must not come then, behind those that this connection has got.
            if needed
                && state
                    .subscriptions()
                    .values()
                    .any(|one| one.replay.is_some())
            {
                records.push(encode::outbound(&client, state));
            }
            records
        };
        match self.writer.write(entry, epoch, build).await {
            Ok(Some(ticket)) if expiry_s > 0 => ticket
                .await
                .map(|_| ())
                .map_err(|_| ConnectError::Unavailable),
            // The session has gone to another node meanwhile.
            Err(PublishError::Fenced) => Err(ConnectError::Unavailable),
            Err(_) if expiry_s > 0 => Err(ConnectError::Unavailable),
            _ => Ok(()),
        }
    }
}

/// The result of a successful CONNECT: the session handle, the contents of CONNACK, and the
/// messages that a resumed session must send again.
#[derive(Debug)]
pub struct Connected {
    /// The connection's handle on the session.
    pub session: Session,
    /// The Session Present flag of CONNACK, which is true if the client's earlier session is
    /// resumed.
    pub session_present: bool,
    /// The client id, which the broker assigns if the client gave none.
    pub client_id: String,
    /// The Session Expiry Interval that the broker grants to the connecting client, in seconds.
    pub session_expiry_s: u32,
    /// The packet ids of the resumed session's QoS 2 publishes that were received from the client
    /// and still await PUBREL.
    pub inbound_qos2: Vec<u16>,
    /// The PUBLISH and PUBREL packets that the resumed session had in flight. The connection must
    /// resend these in order, before any new message.
    pub outbound: Vec<Resume>,
    /// The number of QoS 1 and 2 messages that the connection may have in flight, resends included,
    /// until a [`SessionEvent::Window`](crate::SessionEvent::Window).
    pub window: u16,
}
