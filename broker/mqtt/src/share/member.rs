//! One connected session in one group, at the session's node.

use std::sync::{Arc, Weak};

use mainstem_broker_core::share::Outcome;
use mainstem_broker_mapping::QoS;
use mainstem_broker_security::MqttRights;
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
    /// The largest credit that it gives.
    window: Amount,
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
}

/// Gives new credit to the members of a session that have used some. The inbox has room.
pub(crate) fn renew_credit(inbox: &mut Inbox) {
    for member in std::mem::take(&mut inbox.uncredited) {
        let Some(member) = member.upgrade() else {
            continue;
        };
        if let Some(route) = &mut member.state.lock().route {
            route.is_uncredited = false;
            let room = Amount {
                messages: inbox.room() as u64,
                ..member.window
            };
            let received = route.received;
            route.send(Request::Credit { received, room });
        }
    }
}

// === impl Member ===

impl Member {
    pub(super) fn new(
        hub: &Hub,
        entry: &Arc<SessionEntry>,
        group: Arc<ShareGroup>,
        options: Options,
    ) -> Self {
        let config = &hub.core.config.mqtt;
        Self {
            number: hub.next_number(),
            group,
            entry: Arc::downgrade(entry),
            client_id: entry.client_id.clone(),
            window: Amount {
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
        let route = state.route.insert(Route {
            link,
            id,
            received: Amount::default(),
            is_uncredited: false,
        });
        route.send(Request::Join {
            group: self.group.name.clone(),
            client_id: self.client_id.clone(),
            room: self.window,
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
