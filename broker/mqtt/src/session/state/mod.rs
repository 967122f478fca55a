//! The state of one session, which all services share. Nothing in this module knows a service.
//!
//! Locks, in the order in which they may be taken: `control` (connect, subscribe, disconnect: one at
//! a time), `writes` (records go to the log in the order in which the state changed), `state`
//! (short, never across an await; the dispatcher of a partition takes it to push). The subscription
//! trie is never locked inside any of them but `control`.

pub(crate) mod changes;
pub(crate) mod connection;
pub(crate) mod due_wills;
pub(crate) mod encode;
pub(crate) mod intents;
pub(crate) mod order;
mod rights;
pub(crate) mod subscription;
pub(crate) mod ticket;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker_core::{Caller, routing::wire::Claim};
use mainstem_broker_mapping::User;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::{
    changes::Changes,
    connection::{Handover, OnlineConnection},
    due_wills::DueWill,
    intents::Inbound,
    order::{Appends, Pending},
    subscription::Subscription,
};
use super::{
    inbox::{LazyInbox, QueueLimits},
    records::{OutboundRecord, SessionRecord},
    retained::stored::retained_record,
};
use crate::{presence::records::Event, rules::SessionRights, types::Will};

/// A running timer: when it runs out, and a number that tells it from others.
pub(crate) type TimerKey = (Duration, u64);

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
    pub(crate) state: Mutex<SessionState>,
    /// Wakes the connection.
    pub(crate) notify: Notify,
    /// Wakes both sides of a takeover.
    pub(crate) handover: Notify,
}

/// The part of a session that changes.
pub(crate) struct SessionState {
    /// The identity of the session; a clean start makes a new one.
    pub(crate) id: [u8; 16],
    /// The owner epoch: one more at each connect.
    pub(crate) epoch: u32,
    /// The owner epoch of the present or the last connection, which identifies its will.
    pub(crate) connection_epoch: u32,
    /// By which claim this node owns it; `None` while it needs none (`../store/owners.rs`).
    pub(crate) claim: Option<Claim>,
    /// It had no claim, and the one that it has now is not known to be committed.
    pub(crate) is_claim_in_flight: bool,
    /// The user that its claim names, which keeps other users from claiming it at other nodes.
    pub(crate) claimed_for: Option<Arc<User>>,
    /// It is out of the table of sessions; whoever still holds the entry must look again.
    pub(crate) gone: bool,
    /// Whether a connection has it.
    pub(crate) online: bool,
    /// True while the session is online, but does not yet follow the topics of its stored subscriptions.
    pub(crate) is_resuming: bool,
    /// What operators see of that connection.
    pub(crate) link: Option<Box<OnlineConnection>>,
    /// What presence has reported of that connection, until its end is enqueued.
    pub(crate) presence: Option<Box<Event>>,
    /// Since when not, in milliseconds since the Unix epoch.
    pub(crate) offline_since_ms: i64,
    /// Seconds that it outlives its connection.
    pub(crate) expiry_s: u32,
    /// Records of it other than its claim may be in the log.
    pub(crate) durable: bool,
    /// It has been persistent, so its subscriptions may have records.
    pub(crate) was_persistent: bool,
    /// Keys of an earlier session of its client whose tombstones may not be stored.
    pub(crate) undeleted: Vec<bytes::Bytes>,
    /// The will of the present or the last connection, until it is published or dropped.
    pub(crate) will: Option<Box<Will>>,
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
    pub(crate) notes: SubscriptionNotes,
    /// QoS 2 publishes that are not released, by packet id.
    pub(crate) inbound: HashMap<u16, Inbound>,
    /// QoS 2 publishes of this owner epoch.
    pub(crate) publishes: u32,
    /// Outbound.
    pub(crate) inbox: LazyInbox,
    pub(crate) order: PublishOrder,
    /// Where the present connection is in a takeover.
    pub(crate) handover: Handover,
    /// Another node has asked for it, and may have claimed it since.
    pub(crate) is_released: bool,
    /// Waits for its checkpoint.
    pub(crate) is_dirty: bool,
    /// Its record from the end of its last connection is durable.
    pub(crate) is_offline_stored: bool,
    /// Running timers.
    pub(crate) timers: Vec<TimerKey>,
}

/// The publishes and wills of a client that are on their way to the log (I-MQTT-5).
#[derive(Default)]
pub(crate) struct PublishOrder {
    /// The publishes of the present connection.
    pub(crate) appends: Option<Arc<Appends>>,
    /// What earlier connections have left.
    pub(crate) pending: Option<Pending>,
    /// The wills that are being published, oldest first.
    pub(crate) due_wills: Vec<Arc<DueWill>>,
}

/// Facts about a session's subscriptions that save time or memory. They are never stored.
#[derive(Default)]
pub(crate) struct SubscriptionNotes {
    /// The latest changes of the subscriptions.
    pub(crate) changes: Changes,
    /// The estimated memory of the subscriptions, and the version of which that is true.
    pub(crate) subscription_bytes: Option<(usize, u64)>,
    /// The starts of the last new subscription.
    pub(crate) last_starts: Option<Weak<[(PartitionId, Offset)]>>,
    /// The new subscriptions that still hold a start for each of many partitions.
    pub(crate) with_starts: Vec<Arc<str>>,
}

// === impl SessionEntry ===

impl SessionEntry {
    pub(crate) fn new(number: u64, client_id: Arc<str>, state: SessionState) -> Self {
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

    /// Waits until the state is as wanted, which [`SessionEntry::handover`] announces.
    pub(crate) async fn until(&self, is_reached: impl Fn(&SessionState) -> bool) {
        loop {
            let changed = self.handover.notified();
            if is_reached(&self.state.lock()) {
                return;
            }
            changed.await;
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

// === impl SessionState ===

impl SessionState {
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
            is_resuming: false,
            link: None,
            presence: None,
            offline_since_ms: 0,
            expiry_s: 0,
            durable: false,
            was_persistent: false,
            undeleted: Vec::new(),
            will: None,
            caller,
            user,
            rights: None,
            subscriptions: BTreeMap::new(),
            subscriptions_version: 0,
            notes: SubscriptionNotes::default(),
            inbound: HashMap::new(),
            publishes: 0,
            inbox: LazyInbox::new(limits),
            order: PublishOrder::default(),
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
    pub(crate) fn is_stored(&self) -> bool {
        self.durable || self.claim.is_some()
    }

    /// Fences the connection that has it. The epoch orders QoS 2 sequences, so it never wraps.
    pub(crate) fn raise_epoch(&mut self) {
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
        let (retained, walks) = retained_record(&self.inbox);
        OutboundRecord {
            feeds: self.inbox.positions(),
            inflight: inflight.collect(),
            replays: self.inbox.replay_records(),
            retained,
            walks,
            progress: None,
        }
    }

    pub(crate) fn is_kicked(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.is_kicked)
    }

    /// Whether it has ended, and only waits for its will to be stored.
    pub(crate) fn is_over(&self) -> bool {
        self.gone || (!self.online && !self.is_persistent())
    }

    /// What earlier connections have left that is not stored yet.
    pub(crate) fn pending(&mut self) -> Option<Pending> {
        self.order
            .pending
            .take_if(|pending| pending.done.is_cancelled());
        self.order.pending.clone()
    }
}
