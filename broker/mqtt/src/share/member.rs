//! One connected session in one group, at the session's node.

use std::sync::{Arc, Weak};

use mainstem_broker_core::share::Outcome;
use mainstem_broker_mapping::QoS;
use mainstem_broker_security::MqttRights;
use mainstem_config::ShareStrategy;
use mainstem_record::{BrokerId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    ShareGroup,
    members::Link,
    protocol::{Amount, Assigned, JoinId, Request},
};
use crate::{
    Delivery,
    delivery::{Origin, Token},
    hub::Hub,
    rules::Offer,
    session::{SessionEntry, inbox::Inbox, records::Options},
};

/// A membership. Its queued and in-flight deliveries keep it alive after it has left; when it is
/// dropped, the coordinator releases whatever it still holds.
pub(crate) struct Member {
    /// Unique in this process.
    pub(crate) number: u64,
    pub(super) group: Arc<ShareGroup>,
    entry: Weak<SessionEntry>,
    client_id: Arc<str>,
    /// The largest credit that its session's queue allows.
    queue: Amount,
    /// The window of its connection, if the strategy can give a record to another member instead.
    window: Option<u64>,
    state: Mutex<State>,
    /// Whether a coordinator has confirmed its present route.
    pub(super) is_joined: watch::Sender<bool>,
}

struct State {
    options: Options,
    has_left: bool,
    route: Option<Route>,
}

/// The way to its coordinator.
struct Route {
    link: Arc<Link>,
    id: JoinId,
    received: Amount,
    /// It is listed in its session's [`Inbox::uncredited`].
    is_uncredited: bool,
    /// The messages of the credit that it has given since it last received any.
    credit: u64,
}

/// Gives new credit to the members of a session that have used some. The inbox has room, and the
/// connection has `free` places in its window.
pub(crate) fn renew_credit(inbox: &mut Inbox, free: usize) {
    if inbox.uncredited.is_empty() {
        return;
    }
    let (room, free) = (inbox.room() as u64, inbox.left_for_groups(free) as u64);
    inbox.uncredited.retain(|member| {
        let member = member.upgrade();
        member.is_some_and(|member| member.renew(room, free))
    });
}

// === impl Member ===

impl Member {
    pub(super) fn new(
        hub: &Hub,
        entry: &Arc<SessionEntry>,
        group: Arc<ShareGroup>,
        options: Options,
        window: usize,
    ) -> Self {
        let config = &hub.core.config.mqtt;
        Self {
            number: hub.next_number(),
            group,
            entry: Arc::downgrade(entry),
            client_id: entry.client_id.clone(),
            window: (config.share_strategy == ShareStrategy::RoundRobin).then_some(window as u64),
            queue: Amount {
                messages: config.queue_messages_max.max(1) as u64,
                // An inbox has room when half of it is free.
                bytes: config.queue_bytes_max as u64 / 2,
            },
            state: Mutex::new(State {
                options,
                has_left: false,
                route: None,
            }),
            is_joined: watch::channel(false).0,
        }
    }

    /// The window that bounds its credit. A subscription of QoS 0 has none.
    fn window(&self, options: Options) -> Option<u64> {
        self.window.filter(|_| options.qos > QoS::AtMostOnce)
    }

    /// Gives credit for `room` messages, within the `free` part of its window. Returns whether it has to
    /// give more when the window opens further.
    fn renew(&self, room: u64, free: u64) -> bool {
        let mut state = self.state.lock();
        let window = self.window(state.options);
        let Some(route) = &mut state.route else {
            return false;
        };
        let messages = window.map_or(room, |_| room.min(free));
        if messages > route.credit {
            route.credit = messages;
            let room = Amount {
                messages,
                ..self.queue
            };
            let received = route.received;
            route.send(Request::Credit { received, room });
        }
        route.is_uncredited = window.is_some_and(|window| messages < window.min(room));
        route.is_uncredited
    }

    /// Whether a session with these rights may be in its group.
    pub(crate) fn admits(&self, rights: &MqttRights) -> bool {
        self.group.admits(rights)
    }

    /// The group is done with a record.
    pub(crate) fn acknowledge(&self, partition: PartitionId, offset: Offset) {
        self.settle(Outcome::Acknowledged, (partition, offset));
    }

    /// The session will not deliver a record, so the group assigns it again.
    pub(crate) fn give_back(&self, partition: PartitionId, offset: Offset) {
        self.settle(Outcome::Released, (partition, offset));
    }

    /// Without a route the record is released already.
    fn settle(&self, outcome: Outcome, record: (PartitionId, Offset)) {
        if let Some(route) = &self.state.lock().route {
            route.link.settle(route.id, outcome, record);
        }
    }

    pub(super) fn set_options(&self, options: Options) {
        self.state.lock().options = options;
    }

    /// Asks the node of `link` to admit it, unless it has left or has a route.
    pub(super) fn join(self: &Arc<Self>, link: Arc<Link>, id: JoinId) {
        let mut state = self.state.lock();
        if state.has_left || state.route.is_some() {
            return;
        }
        link.members.lock().insert(id, Arc::downgrade(self));
        let window = self.window(state.options).unwrap_or(u64::MAX);
        let room = Amount {
            messages: self.queue.messages.min(window),
            ..self.queue
        };
        let route = state.route.insert(Route {
            link,
            id,
            received: Amount::default(),
            is_uncredited: false,
            credit: room.messages,
        });
        route.send(Request::Join {
            group: self.group.name.clone(),
            client_id: self.client_id.clone(),
            room,
        });
    }

    /// The coordinator has admitted it under `id`.
    pub(super) fn confirm(&self, id: JoinId) {
        let state = self.state.lock();
        if state.route.as_ref().is_some_and(|route| route.id == id) {
            self.is_joined.send_replace(true);
        }
    }

    /// Gives up the route `id` and what is queued from it, which the group assigns again. Returns
    /// whether it has to join again.
    pub(super) fn close_route(&self, id: JoinId) -> bool {
        let entry = self.entry.upgrade();
        let mut session = entry.as_ref().map(|entry| entry.state.lock());
        let mut state = self.state.lock();
        if state.route.take_if(|route| route.id == id).is_none() {
            return false;
        }
        self.is_joined.send_replace(false);
        if let Some((entry, session)) = entry.as_ref().zip(session.as_mut()) {
            session.inbox.discard_shared(self);
            entry.notify.notify_one();
        }
        !state.has_left
    }

    /// The node that it has asked to coordinate it.
    pub(super) fn coordinator(&self) -> Option<(BrokerId, JoinId)> {
        let state = self.state.lock();
        let route = state.route.as_ref()?;
        Some((route.link.node, route.id))
    }

    /// Its link to the coordinator, and its id there.
    pub(super) fn link(&self) -> Option<(Arc<Link>, JoinId)> {
        let state = self.state.lock();
        let route = state.route.as_ref()?;
        Some((route.link.clone(), route.id))
    }

    /// `{group}/{filter}`.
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

    /// Queues the records that its session may read, as far as they fit.
    pub(super) fn receive(
        self: &Arc<Self>,
        hub: &Hub,
        (id, sequence): (JoinId, u64),
        records: Vec<Assigned>,
    ) {
        let Some(entry) = self.entry.upgrade() else {
            // A delivery may outlive the session, and the group must not wait until that is dropped.
            self.close_route(id);
            return;
        };
        let mut session = entry.state.lock();
        let mut state = self.state.lock();
        let (options, is_member) = (state.options, session.online && !state.has_left);
        let is_next = |route: &&mut Route| route.id == id && route.received.messages == sequence;
        let Some(route) = state.route.as_mut().filter(is_next) else {
            return;
        };
        let mut wakes = false;
        for record in records {
            let (place, amount) = (
                (record.partition, record.offset),
                Amount::of(&record.message),
            );
            let token = Token {
                origin: Origin::Shared(self.clone()),
                partition: record.partition,
                offset: record.offset,
            };
            let delivery = Delivery::new(record.message, &options, token);
            let qos = delivery.qos;
            let offer = match is_member {
                true => hub.offer(&mut session, &delivery),
                false => Offer::NotMember,
            };
            // A session that has lost its right is woken when its subscriptions follow the rules.
            wakes |= offer != Offer::NotMember;
            if offer == Offer::Denied {
                route.link.settle(id, Outcome::Declined, place);
            } else if offer == Offer::NotMember || session.inbox.push(delivery).is_err() {
                let received = route.received;
                route.send(Request::Rewind { received });
                break;
            } else if qos == QoS::AtMostOnce {
                route.link.settle(id, Outcome::Acknowledged, place);
            }
            route.received += amount;
        }
        route.credit = 0;
        if is_member && !std::mem::replace(&mut route.is_uncredited, true) {
            session.inbox.uncredited.push(Arc::downgrade(self));
        }
        drop((state, session));
        if wakes {
            entry.notify.notify_one();
        }
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Member").field(&self.group.name).finish()
    }
}

// === impl Route ===

impl Route {
    fn send(&self, request: Request) {
        self.link.outbox.push(self.id, request);
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        self.link.members.lock().remove(&self.id);
        self.send(Request::Close);
    }
}
