//! A member: one connected session in one shared subscription, as seen at the session's node.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use mainstem_broker_core::{Core, share::Outcome};
use mainstem_broker_mapping::QoS;
use mainstem_broker_security::MqttRights;
use mainstem_config::ShareStrategy;
use mainstem_record::{BrokerId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::{
    name::SharedFilter,
    obstruction::ObstructionAnswer,
    outbox::Outbox,
    protocol::{Amount, Assigned, JoinId, Request},
};
use crate::{
    rules::Rules,
    session::{inbox::WindowRule, records::Options},
};

/// The MQTT session of a shared subscription member. The session's queue refers to members, so
/// members know the session only through this trait.
pub(super) trait MemberSession: Send + Sync {
    /// Queues the records that a shared subscription has assigned to the session, as far as the
    /// ACLs allow and they fit. `id` names the member's attempt to join, and `sequence` is the
    /// number of records that were sent under that id before.
    fn receive(
        &self,
        member: &Arc<Member>,
        rules: Option<&Rules>,
        id: JoinId,
        sequence: u64,
        records: Vec<Assigned>,
    );

    /// Under the session's lock, ends the shared subscription membership attempt `id` and discards
    /// the messages queued from it. Returns whether the member has to join again.
    fn close_route(&self, member: &Member, id: JoinId) -> bool;

    /// Lifts the session's adaptive window, because it holds up the shared subscription.
    fn lift_window(&self, now: Duration);
}

/// A session's membership in a shared subscription, at the session's node. Queued and in-flight
/// deliveries keep the member alive after it has left. When the member is dropped, the coordinator
/// releases every record that the member still holds.
pub(crate) struct Member {
    /// The shared subscription member's id, which is unique in this process.
    pub(crate) number: u64,
    pub(super) group: Arc<SharedFilter>,
    pub(super) session: Weak<dyn MemberSession>,
    client_id: Arc<str>,
    /// The most messages and bytes that the member may request from the shared subscription at
    /// once, given the size of the session's queue.
    queue: Amount,
    /// The client's in-flight window, which also limits the member's credit with the shared
    /// subscription. `None` unless the strategy can give a record to another member instead.
    window: Option<WindowRule>,
    /// The longest time for which adaptive windows have held up a queued QoS 0 message at the
    /// group's coordinator. Used under the session's lock.
    pub(super) group_delay_ms: AtomicI64,
    pub(super) state: Mutex<MemberState>,
    /// True once the shared subscription's coordinator has admitted the member's current attempt to
    /// join.
    pub(super) is_joined: watch::Sender<bool>,
}

pub(super) struct MemberState {
    pub(super) options: Options,
    pub(super) has_left: bool,
    pub(super) route: Option<MemberRoute>,
}

/// A shared subscription member's connection to the group's coordinator, for one attempt to join.
pub(super) struct MemberRoute {
    pub(super) link: Arc<CoordinatorLink>,
    pub(super) id: JoinId,
    pub(super) received: Amount,
    /// True if the session has listed the member as needing to grant the shared subscription new
    /// credit once the queue has room.
    pub(super) is_uncredited: bool,
    /// The number of messages that the member has offered to take from the shared subscription
    /// since it last received any.
    pub(super) credit: u64,
    /// The number by which the member's recent QoS 0 messages outnumber the others. They bring no
    /// acknowledgements that would grow an adaptive window, so they earn credit beyond it.
    qos0_surplus: u16,
    /// True while the coordinator takes the member to be narrowed ([`Request::Narrowed`]).
    pub(super) is_narrowed: bool,
    /// The time of the coordinator's last [`Event::Delayed`](super::protocol::Event::Delayed).
    pub(super) delay_ms: i64,
    pub(super) obstruction: Option<ObstructionAnswer>,
}

// === impl Member ===

impl Member {
    pub(super) fn new(
        core: &Core,
        number: u64,
        session: Weak<dyn MemberSession>,
        client_id: Arc<str>,
        group: Arc<SharedFilter>,
        options: Options,
        window: Option<WindowRule>,
    ) -> Self {
        let config = &core.config.mqtt;
        let window = match config.share_strategy {
            ShareStrategy::RoundRobin => window,
            ShareStrategy::Sticky | ShareStrategy::HashTopic | ShareStrategy::HashClientId => None,
        };

        Self {
            number,
            group,
            session,
            client_id,
            window,
            group_delay_ms: AtomicI64::new(0),
            queue: Amount {
                messages: config.queue_messages_max.max(1) as u64,
                // An inbox has room only when half of the queue is free.
                bytes: config.queue_bytes_max as u64 / 2,
            },
            state: Mutex::new(MemberState {
                options,
                has_left: false,
                route: None,
            }),
            is_joined: watch::channel(false).0,
        }
    }

    /// Returns the client's in-flight window if it limits the member's credit with the shared
    /// subscription. A subscription of QoS 0 has no such limit.
    fn window(&self, options: Options) -> Option<WindowRule> {
        if options.qos == QoS::AtMostOnce {
            return None;
        }

        self.window
    }

    /// Tells the shared subscription that the member can take `room` more messages of `bytes` in
    /// all, within the `free` slots of the client's in-flight window, which would be `free_max` at the
    /// window's largest size. Returns whether more credit is due when the window opens further.
    pub(crate) fn renew(&self, room: u64, bytes: u64, free: u64, free_max: u64) -> bool {
        let mut state = self.state.lock();
        let window = self.window(state.options);
        let Some(route) = &mut state.route else {
            return false;
        };
        let free = free_max.min(free + u64::from(route.qos0_surplus));
        let messages = window.map_or(room, |_| room.min(free));
        if messages > route.credit {
            route.credit = messages;
            let room = Amount {
                messages,
                bytes: bytes.min(self.queue.bytes),
            };
            let received = route.received;
            route.send(Request::Credit { received, room });
        }
        route.is_uncredited = window.is_some_and(|window| messages < room.min(window.max().into()));
        route.is_uncredited
    }

    /// Tells the shared subscription if the member has become narrowed, or is no longer. The
    /// client's window is `withheld` places short of its largest size.
    pub(crate) fn report_window(&self, withheld: usize, has_been_full: bool) {
        let mut state = self.state.lock();
        let limits_credit = self.window(state.options).is_some();
        let Some(route) = &mut state.route else {
            return;
        };

        // A window that does not limit the credit holds the group up only by filling the queue.
        let is_narrowed = if limits_credit {
            withheld > route.qos0_surplus.into()
        } else {
            withheld > 0 && has_been_full
        };
        route.report_narrowed(is_narrowed);
    }

    /// Returns the time that does not count towards the age of the group's queued QoS 0 messages.
    pub(crate) fn group_delay_ms(&self) -> i64 {
        self.group_delay_ms.load(Ordering::Relaxed)
    }

    /// Applies `change` to the member's route, if `id` is the current attempt to join.
    pub(super) fn update_route(&self, id: JoinId, change: impl FnOnce(&mut MemberRoute)) {
        if let Some(route) = &mut self.state.lock().route
            && route.id == id
        {
            change(route);
        }
    }

    /// Whether a session with these rights may be in the member's group.
    pub(crate) fn admits(&self, rights: &MqttRights) -> bool {
        self.group.admits(rights)
    }

    /// Tells the shared subscription that the member has finished with a record, so that the record
    /// is not assigned again.
    pub(crate) fn acknowledge(&self, partition: PartitionId, offset: Offset) {
        self.settle(Outcome::Acknowledged, (partition, offset));
    }

    /// Releases a record that the session will not deliver, so that the group assigns the record
    /// again.
    pub(crate) fn give_back(&self, partition: PartitionId, offset: Offset) {
        self.settle(Outcome::Released, (partition, offset));
    }

    /// Reports to the shared subscription's coordinator whether a record is acknowledged or
    /// released. If the member has lost the coordinator, the record is released already.
    fn settle(&self, outcome: Outcome, record: (PartitionId, Offset)) {
        if let Some(route) = &self.state.lock().route {
            route.link.settle(route.id, outcome, record);
        }
    }

    pub(super) fn set_options(&self, options: Options) {
        self.state.lock().options = options;
    }

    /// Asks the coordinator behind `link` to admit the member to the shared subscription, unless
    /// the member has left or has already asked.
    pub(super) fn join(self: &Arc<Self>, link: Arc<CoordinatorLink>, id: JoinId) {
        let mut state = self.state.lock();
        if state.has_left || state.route.is_some() {
            return;
        }

        link.members.lock().insert(id, Arc::downgrade(self));
        let window = self.window(state.options);
        let window_min = window.map_or(u64::MAX, |window| window.min().into());
        let room = Amount {
            messages: self.queue.messages.min(window_min),
            ..self.queue
        };
        let route = state.route.insert(MemberRoute {
            link,
            id,
            received: Amount::default(),
            is_uncredited: false,
            credit: room.messages,
            qos0_surplus: 0,
            is_narrowed: false,
            delay_ms: 0,
            obstruction: None,
        });

        route.send(Request::Join {
            group: self.group.name.clone(),
            client_id: self.client_id.clone(),
            room,
        });
        route.report_narrowed(window == Some(WindowRule::Adaptive));
    }

    /// Notes that the shared subscription's coordinator has admitted the member's attempt to join,
    /// `id`.
    pub(super) fn confirm(&self, id: JoinId) {
        let state = self.state.lock();
        if state.route.as_ref().is_some_and(|route| route.id == id) {
            self.is_joined.send_replace(true);
        }
    }

    /// Returns the coordinator node that the shared subscription member has asked to join, and the
    /// id of that attempt.
    pub(super) fn coordinator(&self) -> Option<(BrokerId, JoinId)> {
        let state = self.state.lock();
        let route = state.route.as_ref()?;
        Some((route.link.node, route.id))
    }

    /// Returns the shared subscription member's channel to the coordinator, and the id of the
    /// member's current attempt to join. Returns `None` while the member has no coordinator.
    pub(super) fn link(&self) -> Option<(Arc<CoordinatorLink>, JoinId)> {
        let state = self.state.lock();
        let route = state.route.as_ref()?;
        Some((route.link.clone(), route.id))
    }

    /// Returns the name of the member's shared subscription, as `{group}/{filter}`.
    pub(crate) fn group_name(&self) -> &Arc<str> {
        &self.group.name
    }

    pub(super) fn leave(&self) {
        let mut state = self.state.lock();
        state.has_left = true;
        if let Some(route) = &state.route {
            route.send(Request::Leave);
        }
    }

    /// Ends the member's attempt `id` to be in the shared subscription, and discards the records
    /// queued from it, which the group assigns again. Returns whether the member has to join again.
    pub(super) fn close_route(&self, id: JoinId) -> bool {
        match self.session.upgrade() {
            Some(session) => session.close_route(self, id),
            None => self.drop_route(id, Vec::new),
        }
    }

    /// Ends the member's attempt `id` to be in the shared subscription, and returns whether the
    /// member has to join again. `discard` runs under the member's lock, if `id` was the current
    /// attempt, and returns the QoS 0 messages that it has discarded.
    pub(super) fn drop_route(
        &self,
        id: JoinId,
        discard: impl FnOnce() -> Vec<(PartitionId, Offset)>,
    ) -> bool {
        let mut state = self.state.lock();
        let Some(route) = state.route.take_if(|route| route.id == id) else {
            return false;
        };
        self.is_joined.send_replace(false);
        let discarded = discard();
        if !discarded.is_empty() {
            route.send(Request::Return(discarded));
        }
        !state.has_left
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Member").field(&self.group.name).finish()
    }
}

// === impl MemberRoute ===

impl MemberRoute {
    /// Counts a message that the member has received at `qos`.
    pub(super) fn count(&mut self, amount: Amount, qos: QoS) {
        self.received += amount;
        self.qos0_surplus = if qos == QoS::AtMostOnce {
            (self.qos0_surplus + 1).min(WindowRule::Adaptive.max())
        } else {
            self.qos0_surplus.saturating_sub(1)
        };
    }

    fn report_narrowed(&mut self, is_narrowed: bool) {
        if self.is_narrowed != is_narrowed {
            self.is_narrowed = is_narrowed;
            self.send(Request::Narrowed(is_narrowed));
        }
    }

    pub(super) fn send(&self, request: Request) {
        self.link.outbox.push(self.id, request);
    }
}

impl Drop for MemberRoute {
    fn drop(&mut self) {
        self.link.members.lock().remove(&self.id);
        self.send(Request::Close);
    }
}

/// The channel from this node's shared subscription members to one coordinator node.
pub(super) struct CoordinatorLink {
    pub(super) node: BrokerId,
    pub(super) outbox: Outbox<Request>,
    pub(super) members: Mutex<BTreeMap<JoinId, Weak<Member>>>,
    /// The sessions' requests for QoS 2 messages of shared subscriptions that wait for the
    /// coordinator's answer, by request id.
    pub(super) takes: Mutex<BTreeMap<JoinId, oneshot::Sender<bool>>>,
}

// === impl CoordinatorLink ===

impl CoordinatorLink {
    pub(super) fn new(node: BrokerId) -> Self {
        Self {
            node,
            outbox: Outbox::new(),
            members: Mutex::default(),
            takes: Mutex::default(),
        }
    }

    /// Queues a report to the shared subscription's coordinator that a record is acknowledged,
    /// released or declined. The report joins the previous request if that request still waits and
    /// is of the same kind.
    pub(super) fn settle(&self, id: JoinId, outcome: Outcome, record: (PartitionId, Offset)) {
        if let Some((last, Request::Settle(same, records))) = self.outbox.waiting.lock().last_mut()
            && (*last, *same) == (id, outcome)
        {
            return records.push(record);
        }
        self.outbox.push(id, Request::Settle(outcome, vec![record]));
    }
}
