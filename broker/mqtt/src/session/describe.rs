//! What operators see of this node's sessions, and how they end a connection or a session.

use std::{ops::Bound, sync::Arc, time::Duration};

use super::{Arrival, Session, SessionEntry, State, devices::Tally, store};
use crate::{Disconnect, PublishError, hub::Hub, operator::api};

/// How long a kicked connection may take to close before it is fenced.
const KICK_WAIT: Duration = Duration::from_secs(3);

/// The client ids that are read from one shard or partition under its lock.
const RUN_MAX: usize = 32;

/// Which sessions are looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those with an entry, as every online one has.
    Unparked,
    All,
}

/// A session to be described: its entry, or of a parked one a copy that nothing else sees.
pub(crate) struct View {
    pub(crate) entry: Arc<SessionEntry>,
    node: i32,
}

/// What only the protocol crate knows of a connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionInfo {
    /// The protocol version: `3.1`, `3.1.1` or `5`.
    pub protocol: &'static str,
    /// `tcp`, `tls`, `ws` or `wss`.
    pub transport: &'static str,
    /// The keep alive in force, in seconds; 0 is none.
    pub keep_alive_s: u16,
}

/// The connection of an online session.
pub(super) struct Link {
    pub(super) info: ConnectionInfo,
    pub(super) connected_at_ms: i64,
    /// `None` if presence leaves it out.
    pub(super) arrival: Option<Arrival>,
    is_kicked: bool,
    tally: Arc<Tally>,
}

// === impl Session ===

impl Session {
    /// Lists this connection among the clients.
    pub fn set_connection_info(&self, info: ConnectionInfo) {
        let link = Box::new(Link {
            info,
            connected_at_ms: self.hub.core.env.wall_ms(),
            arrival: None,
            is_kicked: false,
            tally: self.tally.clone(),
        });
        let mut state = self.entry.state.lock();
        if state.epoch == self.epoch && state.online {
            state.link = Some(link);
        }
    }

    /// After [`Session::superseded`]: whether it is an operator who ends this connection (v5 0x98).
    pub fn is_kicked(&self) -> bool {
        let state = self.entry.state.lock();
        state.epoch == self.epoch && state.is_kicked()
    }
}

// === impl State ===

impl State {
    pub(super) fn is_kicked(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.is_kicked)
    }

    /// Whether it has ended, and only waits for its will to be stored.
    fn is_over(&self) -> bool {
        self.gone || (!self.online && !self.is_persistent())
    }
}

// === impl View ===

impl View {
    /// A session that this node owns.
    pub(crate) fn of(hub: &Hub, client_id: &str, scope: Scope) -> Option<Self> {
        let entry = hub.sessions.entries.get(client_id).or_else(|| {
            let parked = (scope == Scope::All).then(|| hub.sessions.parked(client_id))??;
            let state = hub.rebuild(client_id, parked);
            Some(Arc::new(SessionEntry::new(0, client_id.into(), state)))
        })?;
        let (is_over, node) = (entry.state.lock().is_over(), hub.core.node_id().0);
        (!is_over).then_some(Self { entry, node })
    }

    pub(crate) fn session(&self) -> api::Session {
        let (client_id, node) = (&self.entry.client_id, self.node);
        let state = self.entry.state.lock();
        let user = state.user.as_ref();
        let user = user.map(|user| user.principal.name().to_owned());
        let in_flight = state.inbox.inflight_count();
        let offline_since_ms = (!state.online).then_some(state.offline_since_ms);
        let expiry_ms = (state.expiry_s != u32::MAX).then(|| i64::from(state.expiry_s) * 1000);
        let client = state.link.as_ref().map(|link| api::Client {
            client_id: client_id.to_string(),
            node,
            address: state.caller.address,
            user: user.clone(),
            protocol: link.info.protocol.to_owned(),
            transport: link.info.transport.to_owned(),
            keep_alive_seconds: link.info.keep_alive_s,
            connected_at_ms: link.connected_at_ms,
            in_flight,
            queued: state.inbox.queued(),
        });
        api::Session {
            client_id: client_id.to_string(),
            node,
            user,
            online: state.online,
            expiry_seconds: state.expiry_s,
            offline_since_ms,
            expires_at_ms: offline_since_ms.and_then(|since| Some(since + expiry_ms?)),
            subscriptions: state.subscriptions.len(),
            in_flight,
            awaiting_release: state.inbound.len(),
            will: state.will.as_ref().map(|will| api::Will {
                topic: will.topic.clone(),
                qos: will.qos as u8,
                retain: will.retain,
                delay_seconds: will.delay_s,
                payload_bytes: will.payload.len(),
            }),
            client,
        }
    }

    /// Those of its connection.
    pub(crate) fn counters(&self) -> Option<api::Counters> {
        let state = self.entry.state.lock();
        state.link.as_ref().map(|link| link.tally.read())
    }

    /// The first `count` subscriptions whose filters come after `after`, in order. Each has the filter
    /// that topics are matched with, which lacks a prefix such as `$share/GROUP/`.
    pub(crate) fn subscriptions(
        &self,
        after: &str,
        count: usize,
    ) -> Vec<(api::Subscription, Arc<str>)> {
        let state = self.entry.state.lock();
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let found = state.subscriptions.range::<str, _>(range).take(count);
        let described = found.map(|(full, subscription)| {
            let options = &subscription.options;
            let described = api::Subscription {
                client_id: self.entry.client_id.to_string(),
                filter: full.to_string(),
                node: self.node,
                online: state.online,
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

/// The next client ids from `from` on, in order; none at the end. No session of this node within `scope`
/// is skipped, but those of other nodes may be among them.
pub(crate) fn client_ids(hub: &Hub, from: Bound<&str>, scope: Scope) -> Vec<Arc<str>> {
    // In this order, a session that is being parked is seen at least once.
    let mut runs = hub.sessions.entries.client_ids(from, RUN_MAX);
    if scope == Scope::All {
        runs.extend(hub.sessions.stored_ids(from, RUN_MAX));
    }
    // Behind the end of a full run, its next ids are missing.
    let full = runs.iter().filter(|run| run.len() == RUN_MAX);
    let end = full.filter_map(|run| run.last()).min().cloned();
    let mut ids: Vec<_> = runs.into_iter().flatten().collect();
    ids.retain(|id| end.as_ref().is_none_or(|end| id <= end));
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// Closes a client's connection to this node; whether it had one. The session goes on as after any
/// lost connection.
pub(crate) async fn kick(hub: &Arc<Hub>, client_id: &str) -> bool {
    let Some(entry) = hub.sessions.entries.get(client_id) else {
        return false;
    };
    let epoch = {
        let mut state = entry.state.lock();
        let Some(link) = &mut state.link else {
            return false;
        };
        link.is_kicked = true;
        state.epoch
    };
    entry.handover.notify_waiters();
    let is_closed = |state: &State| state.epoch != epoch || !state.online;
    let closed = hub.core.env.timeout(KICK_WAIT, entry.until(is_closed));
    if closed.await.is_err() {
        let _control = entry.control.lock().await;
        let is_closed = is_closed(&entry.state.lock());
        if !is_closed && hub.fence(&entry) {
            hub.leave(&entry, &Disconnect::LOST).await;
        }
    }
    true
}

/// Ends a session of this node as its expiry would, after a [`kick`]; whether there was one.
///
/// # Errors
/// The end is not durable: the session may come back after a restart, or is at another node.
pub(crate) async fn delete(hub: &Arc<Hub>, client_id: &str) -> Result<bool, PublishError> {
    let was_connected = kick(hub, client_id).await;
    let mut entry;
    let control = loop {
        let woken = hub.wake(client_id).await;
        woken.map_err(|code| PublishError::Transient(code.to_string()))?;
        entry = match hub.sessions.entries.get(client_id) {
            Some(entry) => entry,
            None if hub.sessions.parked(client_id).is_some() => continue,
            None => return Ok(was_connected),
        };
        let control = entry.control.lock().await;
        // If it is gone, it may have been parked.
        match &*entry.state.lock() {
            state if state.gone => {}
            state if state.is_over() => return Ok(was_connected),
            _ => break control,
        }
    };
    // The client may have connected again.
    let now_ms = || hub.core.env.wall_ms();
    entry.state.lock().note_end("kicked", now_ms);
    hub.fence(&entry);
    hub.report_end(&entry).await;
    let epoch = {
        let mut state = entry.state.lock();
        state.expiry_s = 0;
        state.epoch
    };
    // The tombstones wait for the will, so a record says first that the session is over.
    let over = |state: &mut State| match state.is_stored() {
        true => vec![store::session(client_id, state)],
        false => Vec::new(),
    };
    let written = hub.write_durable(&entry, epoch, over).await;
    hub.end_session(&entry).await;
    drop(control);
    written.map(|()| true)
}
