//! The read check. Every delivery passes it as it leaves its queue or is sent again, whether it is
//! live, read from the log, retained, shared or of `$SYS`.
//!
//! It runs under the session's lock, which is held anyway, and takes no other and allocates nothing
//! while the rules and the Kafka topic stay the same.

use std::sync::Arc;

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{self as mapping, Message, QoS, topic};
use mainstem_broker_security::MqttRights;
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, PRESENCE_TOPIC, Topic, mqtt_routes::MqttRoute};
use mainstem_record::TopicId;

use super::Rules;
use crate::{
    Delivery,
    delivery::Origin,
    hub::Hub,
    retained::RetainedEntry,
    session::{State, inbox::Returned},
};

/// The rules of an online session.
pub(crate) struct SessionRights {
    rights: Arc<MqttRights>,
    /// Whether its subscriptions, and so its share groups, follow these rights.
    is_granted: bool,
    /// Where the last message was stored.
    last: Option<(TopicId, Store)>,
}

/// What the read check says of a message for a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offer {
    Allowed,
    /// The session may not read it.
    Denied,
    /// The session has lost the right to the share group that it comes from.
    NotMember,
}

/// Where a message is stored.
enum Store {
    /// Not in the log: the node says it of itself.
    Nowhere,
    In(Arc<Topic>),
    /// In a Kafka topic whose first level goes to the overflow topic. Unless a route led there, the rules
    /// for writing its MQTT topic did not bind its producer, so nobody gets it.
    Misrouted(Arc<Topic>),
    /// In a topic that is not known here: it is new, or was deleted while the message was queued.
    Unknown,
}

// === impl Store ===

impl Store {
    fn of(image: &Image, id: TopicId) -> Self {
        if id.0.is_nil() {
            return Self::Nowhere;
        }
        match image.topic_by_id(id) {
            None => Self::Unknown,
            // Its name is the first level of all its MQTT topics. A name that can have no route, such
            // as `_x`, is readable only because `mqtt.access` says so.
            Some(topic)
                if mapping::may_have_own_topic(&topic.name)
                    && !topic.is_presence()
                    && mapping::goes_to_overflow(image, &topic.name) =>
            {
                Self::Misrouted(topic.clone())
            }
            Some(topic) => Self::In(topic.clone()),
        }
    }

    /// The name of the Kafka topic of `message`, if it has one.
    fn name<'a>(&'a self, hub: &Hub, message: &'a Message) -> Option<&'a str> {
        match self {
            Self::Nowhere => None,
            Self::In(topic) | Self::Misrouted(topic) => Some(&topic.name),
            Self::Unknown if mapping::presence::is_name(&message.topic) => Some(PRESENCE_TOPIC),
            Self::Unknown => match mapping::goes_to_overflow(&hub.core.image(), &message.topic) {
                true => Some(OVERFLOW_TOPIC),
                false => Some(topic::split_first_level(&message.topic).0),
            },
        }
    }

    /// Whether nobody gets `message`, because the rules of its Kafka topic cannot be applied to it.
    fn withholds(&self, hub: &Hub, message: &Message) -> bool {
        let has_route_to = |kafka_topic: Option<&str>| {
            let leads_there =
                |route: &MqttRoute| kafka_topic.is_none_or(|name| route.topic == name);
            let image = hub.core.image();
            image
                .mqtt_routes
                .first(&message.topic, leads_there)
                .is_some()
        };
        match self {
            Self::Nowhere | Self::In(_) => false,
            Self::Misrouted(topic) => !has_route_to(Some(&topic.name)),
            Self::Unknown => has_route_to(None),
        }
    }

    /// The store of a topic; `last` spares the metadata while the topic stays the same.
    fn cached<'a>(last: &'a mut Option<(TopicId, Self)>, hub: &Hub, id: TopicId) -> &'a Self {
        // A topic that is unknown here may only be new.
        last.take_if(|(known, store)| *known != id || matches!(store, Self::Unknown));
        let look_up = || (id, Self::of(&hub.core.image(), id));
        &last.get_or_insert_with(look_up).1
    }
}

// === impl SessionRights ===

impl SessionRights {
    pub(crate) fn rights(&self) -> &Arc<MqttRights> {
        &self.rights
    }

    pub(crate) fn is_granted(&self) -> bool {
        self.is_granted
    }

    /// The session's subscriptions follow `rights`, which may have been replaced meanwhile.
    pub(crate) fn set_granted(&mut self, rights: &MqttRights) {
        self.is_granted = self.rights.decides_like(rights);
    }

    fn offer(&mut self, hub: &Hub, rules: &Rules, delivery: &Delivery) -> Offer {
        let (message, token) = (&*delivery.message, &delivery.token);
        if let Origin::Shared(group) = &token.origin
            && !self.is_granted
            && !group.admits(&self.rights)
        {
            return Offer::NotMember;
        }
        let store = Store::cached(&mut self.last, hub, token.partition.topic);
        let stored_in = store.name(hub, message);
        let is_allowed = !store.withholds(hub, message)
            && self
                .rights
                .may_deliver(&message.topic, stored_in, delivery.qos)
            && rules.is_authorized(message, stored_in);
        match is_allowed {
            true => Offer::Allowed,
            false => Offer::Denied,
        }
    }
}

// === impl Rules ===

impl Rules {
    /// A session's present rights, compiled again if the rules have changed.
    pub(crate) fn of_session<'s>(&self, state: &'s mut State) -> &'s mut SessionRights {
        let State { rights, caller, .. } = state;
        let former = rights.take_if(|known| !self.is_current(&known.rights));
        rights.get_or_insert_with(|| {
            let rights = Arc::new(self.compile(caller));
            let former = former.filter(|former| former.rights.decides_like(&rights));
            Box::new(SessionRights {
                rights,
                is_granted: former.is_some_and(|former| former.is_granted),
                last: None,
            })
        })
    }

    /// Whether `caller`, as a subscriber, may read a message that is stored in the topic `id`.
    pub(crate) fn may_read_stored(
        &self,
        hub: &Hub,
        caller: &Caller,
        message: &Message,
        id: TopicId,
    ) -> bool {
        let store = Store::of(&hub.core.image(), id);
        let is_open = match &store {
            Store::In(topic) | Store::Misrouted(topic) => hub.is_readable(topic),
            Store::Nowhere | Store::Unknown => true,
        };
        let stored_in = store.name(hub, message);
        is_open
            && !store.withholds(hub, message)
            && self.compile(caller).may_read(&message.topic, stored_in)
    }

    /// Whether the publisher of a retained message may still write it. Other messages, and those that
    /// were retained without security, name no publisher.
    fn is_authorized(&self, message: &Message, stored_in: Option<&str>) -> bool {
        message.author.as_ref().is_none_or(|author| {
            stored_in.is_some_and(|stored_in| self.may_retain(author, &message.topic, stored_in))
        })
    }
}

// === impl Hub ===

impl Hub {
    /// The read check of one delivery. Without security all is allowed.
    pub(crate) fn offer(&self, state: &mut State, delivery: &Delivery) -> Offer {
        match &self.rules {
            Some(rules) => rules.of_session(state).offer(self, rules, delivery),
            None => Offer::Allowed,
        }
    }

    /// Removes what fails the read check from `taken`, which has just left the session's queue.
    /// Returns what of that is for other members of share groups, to be given back without the lock.
    pub(crate) fn withhold(&self, state: &mut State, taken: &mut Vec<Delivery>) -> Returned {
        let mut returned = Returned::new();
        let Some(rules) = &self.rules else {
            return returned;
        };
        let rights = rules.of_session(state);
        let is_denied =
            |delivery: &mut Delivery| rights.offer(self, rules, delivery) != Offer::Allowed;
        let denied: Vec<Delivery> = taken.extract_if(.., is_denied).collect();
        rules.count_skipped(denied.len());
        for Delivery { qos, token, .. } in denied {
            if qos > QoS::AtMostOnce {
                state.inbox.withdraw_handed(&token);
            }
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }
        returned
    }

    /// Whether `rights` allow a link to read a message that is stored in the topic `id`.
    pub(crate) fn may_read_with(
        &self,
        rights: &MqttRights,
        message: &Message,
        id: TopicId,
    ) -> bool {
        let store = Store::of(&self.core.image(), id);
        !store.withholds(self, message)
            && rights.may_read(&message.topic, store.name(self, message))
    }

    /// Whether no subscriber gets a retained message, because its publisher is removed or lacks Write.
    pub(crate) fn is_withheld(&self, entry: &RetainedEntry) -> bool {
        self.rules.as_ref().is_some_and(|rules| {
            let store = Store::of(&self.core.image(), entry.partition.topic);
            !rules.is_authorized(&entry.message, store.name(self, &entry.message))
        })
    }

    /// Removes the retained messages that no subscriber may have: their publisher lacks Write, or
    /// `mqtt.access` closes their topic. This also compiles the publishers' rights, so that the read
    /// check need not do that under a session's lock.
    pub(crate) fn withhold_retained(&self, entries: &mut Vec<RetainedEntry>) {
        let (before, mut last, mut open) = (entries.len(), None, None);
        entries.retain(|entry| {
            let store = Store::cached(&mut last, self, entry.partition.topic);
            if let Store::In(topic) | Store::Misrouted(topic) = store
                && open != Some(topic.id)
            {
                if !self.is_readable(topic) {
                    return false;
                }
                open = Some(topic.id);
            }
            let (rules, message) = (self.rules.as_ref(), &entry.message);
            rules.is_none_or(|rules| rules.is_authorized(message, store.name(self, message)))
        });
        if let Some(rules) = &self.rules {
            rules.count_skipped(before - entries.len());
        }
    }
}
