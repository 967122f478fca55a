//! The state machine of one session.
//!
//! Connections, timers, operators and other nodes all act on a session, and a wrong combination of
//! their changes loses messages silently. So the fields of [`SessionState`] are private to this
//! module, and change only through named inputs. An input does no I/O and reads no clock. It
//! returns the effects that the caller must carry out, such as a will to publish, timers to cancel
//! or keys to delete.
//!
//! Parts such as the [`LazyInbox`] are types of their own. No input returns a mutable reference to
//! a part or passes one to a closure, so only the files of this module can change a part.
//! Due wills, appends in flight and traffic counters are shared with the tasks that advance them,
//! and have locks or atomics of their own.

mod amend;
mod connection;
mod delivery;
mod life;
mod publishes;
mod retained;
mod site_report;
mod stored;
mod subscriptions;
mod violations;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::User;

pub(crate) use self::{
    delivery::Chore,
    life::Connect,
    publishes::{Qos2Action, Qos2Attempt},
    stored::ReplayedSession,
    subscriptions::SubscriptionChange,
};
use self::{
    life::Life,
    publishes::{Inbound, PublishOrder},
    stored::Ownership,
};
use super::subscription::Subscription;
use crate::{
    mount::MountPoint,
    presence::records::Event,
    rules::{Rules, SessionRights},
    session::{
        inbox::{LazyInbox, QueueLimits, check::Violation},
        records::WillOrigin,
    },
    types::Will,
};

pub(crate) type SubscriptionMap = BTreeMap<Arc<str>, Arc<Subscription>>;

/// The mutable state of one MQTT session: ownership, connection, will, subscriptions and messages
/// in flight.
pub(crate) struct SessionState {
    /// The random id of the MQTT session, under which partitions deduplicate the session's QoS 2
    /// publishes. A clean start creates a new id.
    id: [u8; 16],
    /// The session's epoch, which rises at each connect and takeover, and so fences earlier
    /// connections.
    epoch: u32,
    /// The session's epoch when the current or last connection began, which identifies that
    /// connection's will.
    connection_epoch: u32,
    life: Life,
    ownership: Ownership,
    /// The user that this node's ownership claim on the session names, which keeps other users from
    /// claiming the session at other nodes.
    claimed_for: Option<Arc<User>>,
    /// The presence event that was reported for the current connection. Kept until the
    /// `disconnected` event is enqueued.
    presence: Option<Box<Event>>,
    /// The seconds for which the session outlives its connection (Session Expiry Interval). 0 for a
    /// session that ends with the connection.
    expiry_s: u32,
    /// True if `__mqtt_sessions` may have records of this session other than the ownership claim,
    /// which must be deleted when the session ends.
    has_records: bool,
    /// True if this session has had a nonzero expiry interval at some time, so that its
    /// subscriptions and intents may have records in `__mqtt_sessions`.
    was_persistent: bool,
    /// The keys in `__mqtt_sessions` of the same client's earlier session that may still have to be
    /// deleted, because their tombstones are not known to be stored.
    undeleted: Vec<bytes::Bytes>,
    /// True if `__mqtt_sessions` may have a site's report for this session.
    has_site_report: bool,
    /// The value of the site's newest report until it is written. Boxed, because few sessions have one.
    unwritten_site_report: Option<Box<bytes::Bytes>>,
    /// The will of the current or last connection, until the will is published or dropped.
    will: Option<Box<Will>>,
    /// The node that has or had the will's connection. `None` without a will, or for one that was
    /// stored below feature level 5.
    will_origin: Option<WillOrigin>,
    /// The principal, address and client id of the session's current or last connection.
    caller: Caller,
    /// The user that this MQTT session belongs to. `None` for an anonymous client.
    user: Option<Arc<User>>,
    /// The mount point of the current or last connection. It is not stored, because each CONNECT
    /// decides it again.
    mount_point: Option<Arc<MountPoint>>,
    /// The compiled ACL rights of `caller`. `None` until a check needs them.
    rights: Option<Box<SessionRights>>,
    /// The session's subscriptions by topic filter, including any `$share/{group}/` prefix.
    subscriptions: SubscriptionMap,
    /// A counter that rises whenever this session's subscriptions change, by which copies and
    /// caches of the subscriptions detect that they are outdated.
    subscriptions_version: u64,
    /// True if the subscriptions were rebuilt from their records, and no client has tried to change
    /// them since. A change clears the flag for good, because its write may have any outcome.
    has_restored_subscriptions: bool,
    /// The QoS 2 publishes that this session has received from the client and that await PUBREL, by
    /// packet id.
    inbound: HashMap<u16, Inbound>,
    /// The number of QoS 2 publishes that the current connection has sent, which forms the low half
    /// of the next sequence.
    publishes: u32,
    /// The messages that are queued for the client or in flight.
    inbox: LazyInbox,
    order: PublishOrder,
    /// True while the session's log positions or messages in flight have changed since the last
    /// checkpoint, and the session is listed for the next one.
    is_dirty: bool,
    /// True from a failed check of the positions until the stored positions have replaced them.
    needs_reload: bool,
    /// The failed check that the session's next write logs and counts.
    unreported: Option<Violation>,
}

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
            life: Life::offline_since(0),
            ownership: Ownership::Unclaimed,
            claimed_for: user.clone(),
            presence: None,
            expiry_s: 0,
            has_records: false,
            was_persistent: false,
            undeleted: Vec::new(),
            has_site_report: false,
            unwritten_site_report: None,
            will: None,
            will_origin: None,
            caller,
            user,
            mount_point: None,
            rights: None,
            subscriptions: BTreeMap::new(),
            subscriptions_version: 0,
            has_restored_subscriptions: false,
            inbound: HashMap::new(),
            publishes: 0,
            inbox: LazyInbox::new(limits),
            order: PublishOrder::default(),
            is_dirty: false,
            needs_reload: false,
            unreported: None,
        }
    }

    pub(crate) fn id(&self) -> [u8; 16] {
        self.id
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(crate) fn connection_epoch(&self) -> u32 {
        self.connection_epoch
    }

    pub(crate) fn expiry_s(&self) -> u32 {
        self.expiry_s
    }

    /// Whether the session outlives its connection, and so must outlive the process.
    pub(crate) fn is_persistent(&self) -> bool {
        self.expiry_s > 0
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    pub(crate) fn mount_point(&self) -> Option<&Arc<MountPoint>> {
        self.mount_point.as_ref()
    }

    /// Whether the client has a mount point, and `topic` is outside it (I-MQTT-17).
    pub(crate) fn is_outside(&self, topic: &str) -> bool {
        self.mount_point
            .as_ref()
            .is_some_and(|mount_point| mount_point.strip(topic).is_none())
    }

    pub(crate) fn inbox(&self) -> &LazyInbox {
        &self.inbox
    }

    /// Returns the client's compiled ACL rights, compiling them again if the ACLs have changed.
    pub(crate) fn rights(&mut self, rules: &Rules) -> &SessionRights {
        rules.refresh(&mut self.rights, &self.caller)
    }

    /// Drops the compiled rights, so that the subscriptions have to be granted again.
    pub(crate) fn forget_rights(&mut self) {
        self.rights = None;
    }
}
