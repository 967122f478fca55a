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
mod burst;
mod changes;
mod checkpoint;
pub(crate) mod describe;
mod detach;
mod devices;
mod due_wills;
mod entries;
pub(crate) mod events;
mod feed;
mod fence;
mod flight;
mod grants;
mod handle;
mod history;
mod inbound;
pub(crate) mod inbox;
mod intents;
mod keeper;
mod late_join;
mod order;
mod owners;
mod park;
mod presence;
pub(crate) mod records;
mod registry;
mod release;
mod replay;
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
mod table;
mod takeover;
mod takes;
mod ticket;
pub(crate) mod timers;
mod will_intents;
mod wills;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
};

use mainstem_broker_core::{Caller, routing::wire::Claim};
use mainstem_broker_mapping::{User, replay::ReplayStart};
use mainstem_broker_mqtt_base::append_error;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, ProducerId};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::registry::SESSIONS_TOPIC;
use self::{
    grants::Narrowed,
    inbox::{LazyInbox, QueueLimits},
    intents::Inbound,
    order::{Appends, Pending},
    records::{Options, OutboundRecord, SessionRecord},
    takeover::Handover,
};
use crate::{
    Will, delivery::InProgress, rules::SessionRights, share::ShareGroup, timers::TimerKey,
};
pub(crate) use admission::Admission;
pub(crate) use due_wills::DueWill;
pub(crate) use fence::Fence;
pub use handle::Session;
pub(crate) use keeper::is_cared_for;
pub(crate) use owners::Owners;
pub use presence::Arrival;
pub(crate) use registry::Sessions;
pub(crate) use retained_job::RetainedJob;
pub(crate) use subscribe::StartAt;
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
    /// Where partitions without a feed go on: all of them while there is no connection.
    pub(crate) cursors: HashMap<PartitionId, Offset>,
    /// How feeds are to begin that wait for their partition's end, which a node without a replica
    /// has to ask for. Unless listed here, they begin as [`StartAt::Left`].
    deferred: BTreeMap<PartitionId, StartAt>,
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
    /// Running timers.
    pub(crate) timers: Vec<TimerKey>,
}

/// One subscription.
#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    /// As the client names it.
    pub(crate) full: Arc<str>,
    /// The filter without `$share/{group}/` or `$replay/{from}/`.
    pub(crate) filter: Arc<str>,
    /// What the rules grant of it, if that is not the whole; see [`Subscription::filters`].
    pub(crate) narrowed: Option<Arc<Narrowed>>,
    /// The group, if it is shared.
    pub(crate) group: Option<Arc<ShareGroup>>,
    /// Where its history begins, if it is a replay.
    pub(crate) replay: Option<Arc<ReplayStart>>,
    /// What the client asked for.
    pub(crate) options: Options,
    /// Sorted by partition: nothing below belongs to this subscription.
    pub(crate) starts: Arc<[(PartitionId, Offset)]>,
    /// The transactions for whose sake it starts earlier.
    pub(crate) in_progress: InProgress,
}

// === impl Subscription ===

impl Subscription {
    /// Whether it is neither shared nor a replay: the session's own feeds and cursors serve it.
    pub(crate) fn is_plain(&self) -> bool {
        self.group.is_none() && self.replay.is_none()
    }

    /// The number of its replay, if it is one.
    pub(crate) fn replay_number(&self) -> Option<u64> {
        self.replay.as_ref().map(|start| start.number)
    }

    /// Where it begins in a partition, if the partition was there when it was made.
    pub(crate) fn start(&self, partition: PartitionId) -> Option<Offset> {
        let at = self
            .starts
            .binary_search_by_key(&partition, |(partition, _)| *partition)
            .ok()?;
        Some(self.starts[at].1)
    }

    /// Whether a record outside any transaction is part of it by its place.
    pub(crate) fn covers(&self, partition: PartitionId, offset: Offset) -> bool {
        self.covers_record(partition, offset, None)
    }

    /// The same for a record that may belong to a producer's `transaction`.
    pub(crate) fn covers_record(
        &self,
        partition: PartitionId,
        offset: Offset,
        transaction: Option<ProducerId>,
    ) -> bool {
        self.start(partition).is_none_or(|start| offset >= start)
            && !self.in_progress.excludes(partition, offset, transaction)
    }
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
            cursors: HashMap::new(),
            deferred: BTreeMap::new(),
            appends: None,
            pending: None,
            handover: Handover::Ready,
            is_released: false,
            is_dirty: false,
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

    /// Stops following the partitions that are not open. Those that still exist keep their cursors,
    /// without which they would be delivered again.
    pub(crate) fn close_feeds(&mut self, image: &Image, is_open: impl Fn(PartitionId) -> bool) {
        let mut closed = self.inbox.positions();
        closed.retain(|(id, _)| !is_open(*id) && image.partition(*id).is_some());
        self.cursors.extend(closed);
        self.inbox.retain_feeds(is_open);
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
        let mut feeds = self.inbox.positions();
        let parked = self
            .cursors
            .iter()
            .map(|(partition, offset)| (*partition, *offset));
        feeds.extend(parked.filter(|(partition, _)| !self.inbox.has_feed(*partition)));
        // The same state is the same record, whatever the order of the map.
        feeds.sort_unstable();
        let inflight = self
            .inbox
            .inflight()
            .into_iter()
            .map(|(id, flight)| flight.record(id));
        let (retained, walks) = self.inbox.owed_record();
        OutboundRecord {
            feeds,
            inflight: inflight.collect(),
            replays: self.inbox.replay_records(),
            retained,
            walks,
        }
    }
}
