//! The data path of Kafka's share groups: sessions, acquisition and acknowledgement, at the leader of
//! each data partition.
//!
//! ```text
//!   Shares (this file)   sessions ── messages.rs
//!      ▼
//!   turn.rs              one request ── acknowledge.rs, and fetch.rs ── select.rs
//!      ▼
//!   group.rs             one task for each group: writes, lock expiry ── partition.rs   a ledger
//!      ▼
//!   state/               the coordinator of `__share_group_state`, on any node
//! ```
//!
//! - I-SHARE-5: an acknowledgement is confirmed only when a state that includes the acknowledgement
//!   is durable.
//! - I-SHARE-6: a fetch returns records only after the success of a write that began after the
//!   fetch's wait. So a leader that was replaced without noticing delivers no record that the
//!   successor has finished.

mod acknowledge;
mod fetch;
mod group;
mod messages;
mod metrics;
mod partition;
mod planted;
mod select;
mod state;
#[cfg(test)]
mod tests;
mod turn;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
};

use mainstem_broker_core::{
    BrokerError, Caller, Core, ErrorCode, rights::op, share::MemberId,
    topics::configs::share::ShareSettings,
};
use mainstem_record::{BrokerId, PartitionId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{group::Group, metrics::Metrics, turn::ShareExchange};
pub use self::{
    messages::{
        Acknowledgement, ShareLimits, ShareOutcome, ShareRequest, ShareResponse, ShareSession,
    },
    state::{ShareOffset, ShareStates, restart_share_states, share_position},
};

/// The share sessions of this node. Cheap to clone.
#[derive(Clone)]
pub struct Shares(Arc<ShareService>);

/// A client's connection. Dropping the connection closes the sessions that were last used on it,
/// which releases their records.
#[derive(Default)]
pub struct ShareConnection(OnceLock<(Weak<ShareService>, u64)>);

/// The sender of a request, and the services that the protocol layer provides for the request.
pub struct ShareCall<'a> {
    pub caller: &'a Caller,
    pub connection: &'a ShareConnection,
    /// The gateway that relays the request, or `None` for a direct connection.
    pub gateway: Option<BrokerId>,
    /// Cancelling this token ends the wait for records.
    pub hurry: &'a CancellationToken,
    /// Sets the bytes of memory reserved for the response's records. Returns false if that much is
    /// not available. A fetch that gets no memory at all is answered without records.
    pub reserve: &'a mut (dyn FnMut(usize) -> bool + Send + Sync),
}

struct ShareService {
    core: Arc<Core>,
    states: ShareStates,
    metrics: Metrics,
    table: Mutex<SessionTable>,
}

/// The group id, the member id and the gateway. A member has a session at each gateway in use, and
/// several gateways may relay to this broker.
type SessionKey = (Arc<str>, Arc<str>, Option<BrokerId>);

#[derive(Default)]
struct SessionTable {
    sessions: BTreeMap<SessionKey, Member>,
    groups: BTreeMap<Arc<str>, Weak<Group>>,
    /// The last number that was assigned to a member or a connection.
    last_number: u64,
}

struct Member {
    id: MemberId,
    group: Arc<Group>,
    connection: u64,
    session: ShareSession,
}

/// A request that was admitted to its session.
struct Admitted {
    member: MemberId,
    group: Arc<Group>,
    added: Vec<PartitionId>,
    wanted: Vec<PartitionId>,
}

// === impl Shares ===

impl Shares {
    /// The longest id of a share group. The id is part of each stored state.
    pub const GROUP_ID_BYTES_MAX: usize = 1024;
    /// The longest member id, as in Kafka.
    pub const MEMBER_ID_BYTES_MAX: usize = 36;

    /// Creates the service. The share state coordinator starts as soon as its topic exists.
    pub fn start(core: &Arc<Core>) -> Result<Self, BrokerError> {
        Ok(Self(Arc::new(ShareService {
            core: core.clone(),
            metrics: Metrics::register(&core.registry)?,
            states: ShareStates::start(core),
            table: Mutex::default(),
        })))
    }

    /// The stored positions of all share groups.
    pub fn states(&self) -> &ShareStates {
        &self.0.states
    }

    /// Checks the right to the group, and the parts of the request that need no session. Returns
    /// the group's configs.
    pub fn check(
        &self,
        caller: &Caller,
        request: &ShareRequest,
    ) -> Result<ShareSettings, ErrorCode> {
        let core = &self.0.core;
        let image = self.0.core.image();
        let opens_unnamed = request.group.is_empty() && request.epoch == ShareSession::OPEN;
        if opens_unnamed || request.group.len() > Self::GROUP_ID_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        core.rights(caller).group(op::Read, &request.group)?;
        if !(1..=Self::MEMBER_ID_BYTES_MAX).contains(&request.member.len()) {
            return Err(ErrorCode::InvalidRequest);
        }
        request.check()?;
        Ok(ShareSettings::of(
            &core.config.group,
            &image,
            &request.group,
        ))
    }

    /// Serves a ShareFetch or ShareAcknowledge. The acknowledgements take effect when the future is
    /// first polled.
    pub async fn serve(
        &self,
        call: ShareCall<'_>,
        request: &ShareRequest,
    ) -> Result<ShareResponse, ErrorCode> {
        let image_version = self.0.core.image().version;
        let settings = self.check(call.caller, request)?;
        let admitted = self.admit(&call, request)?;
        let mut turn = ShareExchange {
            call,
            group: admitted.group,
            member: admitted.member,
            settings,
            image_version,
            has_waited: false,
            outcomes: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            selections: Vec::new(),
        };

        turn.acknowledge(request);
        if request.epoch == ShareSession::CLOSE {
            turn.group.leave(turn.member, false);
        }

        // A write finds out whether an operator has changed the offsets since the partition was opened.
        for partition in admitted.added.iter().filter_map(|id| turn.group.find(*id)) {
            turn.group.write(&partition);
        }

        if let Some(limits) = request.limits() {
            turn.fetch(admitted.wanted, limits).await;
        }
        Ok(turn.confirm().await)
    }

    /// Opens, continues or removes the request's session.
    fn admit(&self, call: &ShareCall<'_>, request: &ShareRequest) -> Result<Admitted, ErrorCode> {
        let key = (request.group.clone(), request.member.clone(), call.gateway);
        let mut table = self.0.table.lock();
        let connection = call
            .connection
            .0
            .get_or_init(|| (Arc::downgrade(&self.0), table.number()));

        if request.epoch == ShareSession::OPEN && !table.sessions.contains_key(&key) {
            let own = table
                .sessions
                .values()
                .filter(|member| member.connection == connection.1);
            if table.sessions.len() >= self.0.core.config.group.share_sessions_max
                || own.count() >= ShareSession::PER_CONNECTION_MAX
            {
                return Err(ErrorCode::ShareSessionLimitReached);
            }

            let member = Member {
                id: MemberId(table.number()),
                group: self.0.enter(&mut table, &request.group),
                connection: connection.1,
                session: ShareSession::default(),
            };
            table.sessions.insert(key.clone(), member);
            self.0.metrics.sessions.inc();
        }

        let member = table
            .sessions
            .get_mut(&key)
            .ok_or(ErrorCode::ShareSessionNotFound)?;
        if request.epoch == ShareSession::OPEN {
            // As in Kafka, the member keeps the records of the session that this one replaces.
            member.session = ShareSession::default();
        }
        let added = member.session.advance(request)?;
        member.connection = connection.1;

        let admitted = Admitted {
            member: member.id,
            group: member.group.clone(),
            added,
            wanted: request
                .limits()
                .map_or_else(Vec::new, |_| member.session.wanted()),
        };

        if request.epoch == ShareSession::CLOSE {
            table.sessions.remove(&key);
            self.0.metrics.sessions.dec();
        }
        Ok(admitted)
    }
}

// === impl ShareService ===

impl ShareService {
    /// Adds a session to its group, and starts the group if none is running.
    fn enter(&self, table: &mut SessionTable, id: &Arc<str>) -> Arc<Group> {
        let known = table.groups.get(id).and_then(Weak::upgrade);
        known.filter(|group| group.enter()).unwrap_or_else(|| {
            let states = self.states.clone();
            let metrics = self.metrics.clone();
            let group = Group::start(id.clone(), &self.core, states, metrics);
            table.groups.retain(|_, group| group.strong_count() > 0);
            table.groups.insert(id.clone(), Arc::downgrade(&group));
            group
        })
    }
}

// === impl SessionTable ===

impl SessionTable {
    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

// === impl ShareConnection ===

impl ShareConnection {
    /// Closes the connection's sessions because the node is stopping. That is not the fault of the
    /// records in flight, so their deliveries do not count.
    pub fn interrupt(&self) {
        self.close(true);
    }

    fn close(&self, interrupted: bool) {
        let used = self.0.get();
        let Some((shared, number)) = used.and_then(|pair| Some((pair.0.upgrade()?, pair.1))) else {
            return;
        };
        let mut closed = Vec::new();
        shared.table.lock().sessions.retain(|_, member| {
            let is_closed = member.connection == number;
            closed.extend(is_closed.then(|| (member.group.clone(), member.id)));
            !is_closed
        });
        for (group, member) in closed {
            group.leave(member, interrupted);
            shared.metrics.sessions.dec();
        }
    }
}

impl Drop for ShareConnection {
    fn drop(&mut self) {
        self.close(false);
    }
}
