//! The operator's view of this node's sessions, and the commands that end a connection or a
//! session.

use std::{ops::Bound, sync::Arc, time::Duration};

use mainstem_admin_types::mqtt as api;
use mainstem_broker_core::Core;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_env::Timeline;

use crate::{
    delivery::Deliverer,
    rules::Rules,
    session::{
        keeper::Keeper,
        lifecycle::SessionLifecycle,
        presence::ConnectionEvents,
        state::{SessionEntry, SessionState, connection::Activity, encode},
        store::{Sessions, writer::SessionWriter},
        subscriptions::Subscriptions,
    },
    types::Disconnect,
};

/// The time that a kicked connection has to close before it is fenced.
const KICK_WAIT: Duration = Duration::from_secs(3);

/// The number of client ids that a session listing reads from one shard or partition while holding
/// the lock.
const RUN_MAX: usize = 32;

/// Selects whether an operator's lookup covers all MQTT sessions of this node, or only the sessions
/// in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The operator's lookup covers only the sessions that are fully in memory, which includes
    /// every online session.
    Unparked,
    All,
}

/// An MQTT session as an operator inspects it. `entry` is the live state, or a private copy rebuilt
/// from the stored records of an offline session.
pub(crate) struct View {
    pub(crate) entry: Arc<SessionEntry>,
    node: i32,
    time: Timeline,
}

/// Describes this node's sessions to operators, and ends sessions on request.
pub(crate) struct SessionAdmin {
    pub(crate) core: Arc<Core>,
    /// The ACLs, by which denied messages are left out of a session's backlog. `None` if security
    /// is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) events: Arc<ConnectionEvents>,
    pub(crate) lifecycle: Arc<SessionLifecycle>,
    pub(crate) keeper: Arc<Keeper>,
}

// === impl Scope ===

impl Scope {
    /// Returns the smallest scope that has every selected session. A listing of online sessions
    /// would otherwise fill its pages' budgets with parked sessions.
    pub(crate) fn of(selection: &api::Selection) -> Self {
        if selection.online == Some(true) {
            Self::Unparked
        } else {
            Self::All
        }
    }
}

// === impl View ===

impl View {
    pub(crate) fn session(&self) -> api::Session {
        let client_id = &self.entry.client_id;
        let node = self.node;
        let state = self.entry.state.lock();
        let user = state.user().map(|user| user.principal.name().to_owned());
        let in_flight = state.inbox().inflight_count();
        let offline_since_ms = state.offline_since_ms();
        let expiry_ms = (state.expiry_s() != u32::MAX).then(|| i64::from(state.expiry_s()) * 1000);

        let client = state.details().map(|details| api::Client {
            client_id: client_id.to_string(),
            node,
            address: state.caller().address,
            user: user.clone(),
            protocol: details.info.protocol.to_owned(),
            transport: details.info.transport.to_owned(),
            keep_alive_seconds: details.info.keep_alive_s,
            connected_at_ms: details.connected_at_ms,
            in_flight,
            queued: state.inbox().queued(),
            old_password: details
                .info
                .password_age
                .as_ref()
                .is_some_and(|age| age.is_old()),
        });

        api::Session {
            client_id: client_id.to_string(),
            node,
            user,
            online: state.is_online(),
            expiry_seconds: state.expiry_s(),
            offline_since_ms,
            expires_at_ms: offline_since_ms
                .and_then(|since| Some(self.time.due_ms(since, since + expiry_ms?))),
            subscriptions: state.subscriptions().len(),
            in_flight,
            awaiting_release: state.inbound().len(),
            will: state.will().map(|will| api::Will {
                topic: will.topic.clone(),
                qos: will.qos as u8,
                retain: will.retain,
                delay_seconds: will.delay_s,
                payload_bytes: will.payload.len(),
            }),
            client,
        }
    }

    /// Returns the traffic counters of the session's connection.
    pub(crate) fn counters(&self) -> Option<api::Counters> {
        let state = self.entry.state.lock();
        state.details().map(|details| details.counters.read())
    }

    /// Returns the first `count` subscriptions whose filters come after `after`, in order. Each
    /// comes with the filter used for matching, which lacks a prefix such as `$share/GROUP/`.
    pub(crate) fn subscriptions(
        &self,
        after: &str,
        count: usize,
    ) -> Vec<(api::Subscription, Arc<str>)> {
        let state = self.entry.state.lock();
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let found = state.subscriptions().range::<str, _>(range).take(count);
        let described = found.map(|(full, subscription)| {
            let options = &subscription.options;
            let described = api::Subscription {
                client_id: self.entry.client_id.to_string(),
                filter: full.to_string(),
                node: self.node,
                online: state.is_online(),
                qos: options.qos as u8,
                no_local: options.no_local,
                retain_as_published: options.retain_as_published,
                subscription_id: options.subscription_id,
            };
            (described, subscription.filter.clone())
        });
        described.collect()
    }
}

// === impl SessionAdmin ===

impl SessionAdmin {
    /// Returns an MQTT session of this node for an operator to inspect, rebuilt from the stored
    /// records if needed and `scope` allows. Returns `None` if the node has no such session, or the
    /// session has ended.
    pub(crate) fn view(&self, client_id: &str, scope: Scope) -> Option<View> {
        let entry = self.sessions.entries.get(client_id).or_else(|| {
            let parked = (scope == Scope::All).then(|| self.sessions.parked(client_id))??;
            let state = self.sessions.rebuild(client_id, parked);
            Some(Arc::new(SessionEntry::new(0, client_id.into(), state)))
        })?;
        let is_over = entry.state.lock().is_over();
        let node = self.core.node_id().0;
        (!is_over).then_some(View {
            entry,
            node,
            time: self.core.env.deletion_timeline(),
        })
    }

    /// Returns the next client ids from `from` on, in order, or nothing at the end. No session of
    /// this node within `scope` is skipped, but ids of other nodes' sessions may be included.
    pub(crate) fn client_ids(&self, from: Bound<&str>, scope: Scope) -> Vec<Arc<str>> {
        // Read the entries before the stored ids, so that a session that is being parked is seen at
        // least once.
        let mut runs = self.sessions.entries.client_ids(from, RUN_MAX);
        if scope == Scope::All {
            runs.extend(self.sessions.stored_ids(from, RUN_MAX));
        }
        // A full run lacks the ids after its last one, so the result must stop there.
        let full = runs.iter().filter(|run| run.len() == RUN_MAX);
        let end = full.filter_map(|run| run.last()).min().cloned();
        let mut ids: Vec<_> = runs.into_iter().flatten().collect();
        ids.retain(|id| end.as_ref().is_none_or(|end| id <= end));
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Closes a client's connection to this node, and returns whether there was a connection. The
    /// session continues as after any lost connection.
    pub(crate) async fn kick(&self, client_id: &str) -> bool {
        let Some(entry) = self.sessions.entries.get(client_id) else {
            return false;
        };
        let Some(epoch) = entry.state.lock().kick() else {
            return false;
        };
        entry.handover.notify_waiters();
        let is_closed = |state: &SessionState| !state.is_connected(epoch);
        let closed = self.core.env.timeout(KICK_WAIT, entry.until(is_closed));
        if closed.await.is_err() {
            let _control = entry.control.lock().await;
            let is_closed = is_closed(&entry.state.lock());
            if !is_closed && self.lifecycle.fence(&entry) {
                self.lifecycle.leave(&entry, &Disconnect::LOST).await;
            }
        }
        true
    }

    /// Kicks the client and ends this node's session as an expiry would. Returns whether there was
    /// a session.
    ///
    /// # Errors
    /// The end is not durable: the session may come back after a restart, or is at another node.
    pub(crate) async fn delete(&self, client_id: &str) -> Result<bool, PublishError> {
        self.delete_if(client_id, |_| true).await
    }

    /// Like [`Self::delete`], but leaves a session alone unless it passes `is_wanted`.
    pub(super) async fn delete_if(
        &self,
        client_id: &str,
        is_wanted: impl Fn(&SessionState) -> bool,
    ) -> Result<bool, PublishError> {
        let loaded = self.sessions.entries.get(client_id);
        if loaded.is_some_and(|entry| !is_wanted(&entry.state.lock())) {
            return Ok(false);
        }

        let was_connected = self.kick(client_id).await;
        let mut entry;
        let control = loop {
            let woken = self.keeper.wake(client_id).await;
            woken.map_err(|code| PublishError::Transient(code.to_string()))?;
            entry = match self.sessions.entries.get(client_id) {
                Some(entry) => entry,
                None if self.sessions.parked(client_id).is_some() => continue,
                None => return Ok(was_connected),
            };
            let control = entry.control.lock().await;
            // An entry that is gone may have been parked, so try again.
            match &*entry.state.lock() {
                state if state.is_gone() => {}
                state if state.is_over() || !is_wanted(state) => return Ok(was_connected),
                _ => break control,
            }
        };

        // The client may have connected again.
        let now_ms = || self.core.env.wall_ms();
        entry.state.lock().note_end("kicked", now_ms);
        self.lifecycle.fence(&entry);
        self.events.report_end(&entry).await;
        let epoch = {
            let mut state = entry.state.lock();
            state.expire();
            state.epoch()
        };

        // The tombstones wait for the will, so a record says first that the session is over.
        let over = |state: &mut SessionState| {
            if state.is_stored() {
                vec![encode::session(client_id, state)]
            } else {
                Vec::new()
            }
        };
        let written = self.writer.write_durable(&entry, epoch, over).await;
        self.lifecycle.end_session(&entry).await;
        drop(control);
        written.map(|()| true)
    }

    /// Returns the activity of a client's present connection to this node.
    pub(crate) fn connection_activity(&self, client_id: &str) -> Option<Activity> {
        let entry = self.sessions.entries.get(client_id)?;
        let state = entry.state.lock();
        Some(state.details()?.counters.activity(&self.core.env))
    }

    /// Returns the activity of a client's present and remembered connections to this node.
    pub(crate) fn activity(&self, client_id: &str) -> Option<Activity> {
        // A connection is remembered before it leaves the session, so this order misses none.
        let present = self.connection_activity(client_id);
        let ended = self.sessions.devices.activity(client_id);
        present.into_iter().chain(ended).reduce(Activity::merge)
    }

    /// Returns the end of a client's last connection to this node, if the node remembers one.
    pub(crate) fn last_disconnect(&self, client_id: &str) -> Option<api::LastDisconnect> {
        let node = self.core.node_id().0;
        self.sessions.devices.last_disconnect(client_id, node)
    }
}
