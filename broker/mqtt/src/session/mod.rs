//! Sessions: what is known of a client, with or without a connection.
//!
//! [`SessionEntry`] is one client's state unless it is parked (`park.rs`); [`Session`] is one connection's
//! handle on it. A connection that was taken over holds an old owner epoch, and everything that it
//! still tries is refused.
//!
//! Locks, in the order in which they may be taken: `control` (connect, subscribe, disconnect: one at
//! a time), `writes` (records go to the log in the order in which the state changed), `state`
//! (short, never across an await; the dispatcher of a partition takes it to push). The subscription
//! trie is never locked inside any of them but `control`.

mod acquire;
pub(crate) mod admin;
mod admission;
pub(crate) mod adopt;
mod attach;
pub(crate) mod backlog_gauge;
mod broadcast;
mod burst;
mod catch_up;
mod changes;
mod checkpoint;
pub(crate) mod describe;
mod detach;
mod devices;
mod due_wills;
mod entries;
pub(crate) mod events;
mod fence;
mod flight;
mod following;
mod grants;
mod handle;
mod inbound;
pub(crate) mod inbox;
mod intents;
mod keeper;
mod matcher;
mod order;
mod owners;
mod park;
mod plan;
mod presence;
pub(crate) mod records;
mod registry;
mod release;
mod replays;
mod restore;
mod resume;
mod retained;
mod retained_job;
mod revoke;
mod rights;
mod route_memo;
mod rule_changes;
mod search;
mod stalls;
mod starts;
mod step;
mod store;
mod subscribe;
mod subscription;
mod table;
mod takeover;
mod takes;
mod ticket;
pub(crate) mod timers;
mod unread;
mod waiting;
mod will_intents;
mod wills;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
};

use mainstem_broker_core::{Caller, routing::wire::Claim};
use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::append_error;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::registry::SESSIONS_TOPIC;
use self::{
    inbox::{LazyInbox, QueueLimits},
    intents::Inbound,
    order::{Appends, Pending},
    records::{OutboundRecord, SessionRecord},
    takeover::Handover,
};
use crate::{Will, rules::SessionRights, timers::TimerKey};
pub(crate) use admission::Admission;
pub(crate) use broadcast::Broadcasts;
pub(crate) use due_wills::DueWill;
pub(crate) use fence::Fence;
pub use handle::Session;
pub(crate) use keeper::is_cared_for;
pub(crate) use owners::Owners;
pub(crate) use plan::{SessionPlan, SessionTrie};
pub use presence::Arrival;
pub(crate) use registry::Sessions;
pub(crate) use subscription::Subscription;
pub use ticket::PublishTicket;

/// One client's state.
pub(crate) struct SessionEntry {
    /// Unique in this process; names the session in the trie.
    pub(crate) number: u64,
    /// The client identifier.
    pub(crate) client_id: Arc<str>,
    /// Held by whoever connects, subscribes or disconnects.
    pub(crate) control: tokio::sync::Mutex<()>,
    /// Held while records are built and take their place in the log.
    pub(crate) writes: tokio::sync::Mutex<()>,
    /// The state.
    pub(crate) state: Mutex<State>,
    /// Wakes [`Session::next`].
    pub(crate) notify: Notify,
    /// Wakes both sides of a takeover.
    handover: Notify,
}

/// The part of a session that changes.
pub(crate) struct State {
    /// The identity of the session; a clean start makes a new one.
    pub(crate) id: [u8; 16],
    /// The owner epoch: one more at each connect.
    pub(crate) epoch: u32,
    /// The owner epoch of the present or the last connection, which identifies its will.
    connection_epoch: u32,
    /// By which claim this node owns it; `None` while it needs none (`owners.rs`).
    pub(crate) claim: Option<Claim>,
    /// It had no claim, and the one that it has now is not known to be committed.
    is_claim_in_flight: bool,
    /// The user that its claim names, which keeps other users from claiming it at other nodes.
    claimed_for: Option<Arc<User>>,
    /// It is out of the table of sessions; whoever still holds the entry must look again.
    pub(crate) gone: bool,
    /// Whether a connection has it.
    pub(crate) online: bool,
    /// What operators see of that connection.
    link: Option<Box<describe::Link>>,
    /// What presence has reported of that connection, until its end is enqueued.
    presence: Option<Box<crate::presence::Event>>,
    /// Since when not, in milliseconds since the Unix epoch.
    pub(crate) offline_since_ms: i64,
    /// Seconds that it outlives its connection.
    pub(crate) expiry_s: u32,
    /// Records of it other than its claim may be in the log.
    pub(crate) durable: bool,
    /// It has been persistent, so its subscriptions may have records.
    was_persistent: bool,
    /// Keys of an earlier session of its client whose tombstones may not be stored.
    undeleted: Vec<bytes::Bytes>,
    /// The will of the present or the last connection, until it is published or dropped.
    pub(crate) will: Option<Box<Will>>,
    /// The wills that are being published, oldest first.
    due_wills: Vec<Arc<DueWill>>,
    /// Who connected last.
    pub(crate) caller: Caller,
    /// Whose it is; `None` if it is anonymous.
    pub(crate) user: Option<Arc<User>>,
    /// With security, while it is online: the rules of `caller`.
    pub(crate) rights: Option<Box<SessionRights>>,
    /// By filter, `$share/{group}/` included.
    pub(crate) subscriptions: BTreeMap<Arc<str>, Arc<Subscription>>,
    /// Raised when the subscriptions change.
    pub(crate) subscriptions_version: u64,
    /// The latest of those changes.
    changes: changes::Changes,
    /// Their estimated memory, and the version of which that is true.
    pub(crate) subscription_bytes: Option<(usize, u64)>,
    /// The starts of the last new subscription.
    last_starts: Option<Weak<[(PartitionId, Offset)]>>,
    /// QoS 2 publishes that are not released, by packet id.
    pub(crate) inbound: HashMap<u16, Inbound>,
    /// QoS 2 publishes of this owner epoch.
    pub(crate) publishes: u32,
    /// Outbound.
    pub(crate) inbox: LazyInbox,
    /// The new subscriptions that still hold a start for each of many partitions.
    with_starts: Vec<Arc<str>>,
    /// The publishes of the present connection.
    appends: Option<Arc<Appends>>,
    /// What earlier connections have left.
    pending: Option<Pending>,
    /// Where the present connection is in a takeover.
    handover: Handover,
    /// Another node has asked for it, and may have claimed it since.
    pub(crate) is_released: bool,
    /// Waits for its checkpoint.
    pub(crate) is_dirty: bool,
    /// Its record from the end of its last connection is durable.
    is_offline_stored: bool,
    /// Running timers.
    pub(crate) timers: Vec<TimerKey>,
}

// === impl SessionEntry ===

impl SessionEntry {
    pub(crate) fn new(number: u64, client_id: Arc<str>, state: State) -> Self {
        Self {
            number,
            client_id,
            control: tokio::sync::Mutex::default(),
            writes: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
            notify: Notify::new(),
            handover: Notify::new(),
        }
    }
}

impl std::fmt::Debug for SessionEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionEntry")
            .field("client_id", &self.client_id)
            .finish_non_exhaustive()
    }
}

// === impl State ===

impl State {
    pub(crate) fn new(
        id: [u8; 16],
        caller: Caller,
        user: Option<Arc<User>>,
        limits: QueueLimits,
    ) -> Self {
        Self {
            id,
            epoch: 0,
            connection_epoch: 0,
            claim: None,
            is_claim_in_flight: false,
            claimed_for: user.clone(),
            gone: false,
            online: false,
            link: None,
            presence: None,
            offline_since_ms: 0,
            expiry_s: 0,
            durable: false,
            was_persistent: false,
            undeleted: Vec::new(),
            will: None,
            due_wills: Vec::new(),
            caller,
            user,
            rights: None,
            subscriptions: BTreeMap::new(),
            subscriptions_version: 0,
            changes: changes::Changes::new(),
            subscription_bytes: None,
            last_starts: None,
            inbound: HashMap::new(),
            publishes: 0,
            inbox: LazyInbox::new(limits),
            with_starts: Vec::new(),
            appends: None,
            pending: None,
            handover: Handover::Ready,
            is_released: false,
            is_dirty: false,
            is_offline_stored: false,
            timers: Vec::new(),
        }
    }

    /// Whether it outlives its connection, and so must outlive the process.
    pub(crate) fn is_persistent(&self) -> bool {
        self.expiry_s > 0
    }

    /// Whether any record of it may be in the log, its claim included.
    fn is_stored(&self) -> bool {
        self.durable || self.claim.is_some()
    }

    /// Fences the connection that has it. The epoch orders QoS 2 sequences, so it never wraps.
    fn raise_epoch(&mut self) {
        self.epoch = self.epoch.saturating_add(1);
    }

    pub(crate) fn session_record(&self) -> SessionRecord {
        SessionRecord {
            id: self.id,
            epoch: self.connection_epoch,
            expiry_s: self.expiry_s,
            offline_since_ms: (!self.online).then_some(self.offline_since_ms),
            will: self.will.as_deref().cloned(),
            will_intent: None,
            user: self
                .user
                .as_deref()
                .map(|user| (user.clone(), self.caller.address.ip())),
            login_rights: self.caller.login_rights.clone(),
        }
    }

    /// Positions and flights as they are now.
    pub(crate) fn outbound_record(&self) -> OutboundRecord {
        let inflight = self
            .inbox
            .inflight()
            .into_iter()
            .map(|(id, flight)| flight.record(id));
        let (retained, walks) = retained::record(&self.inbox);
        OutboundRecord {
            feeds: self.inbox.positions(),
            inflight: inflight.collect(),
            replays: self.inbox.replay_records(),
            retained,
            walks,
            progress: None,
        }
    }
}
