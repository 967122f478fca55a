//! The read check. Every delivery passes the check when leaving the queue or being resent, whether
//! the message is live, read from the log, retained, shared or from `$SYS`.
//!
//! The check runs under the session's lock, which is held anyway. While the rules and the Kafka
//! topic stay the same, the check takes no other lock and allocates nothing.

use std::sync::Arc;

use mainstem_broker_core::{Caller, Core};
use mainstem_broker_mapping::{self as mapping, Message, QoS, sparkplug, topic};
use mainstem_broker_mqtt_base::is_readable;
use mainstem_broker_mqtt_retained::RetainedEntry;
use mainstem_broker_security::{MqttRights, Operation};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, PRESENCE_TOPIC, Topic, mqtt_routes::MqttRoute};
use mainstem_record::TopicId;

use super::Rules;

/// The compiled ACL rights of an online MQTT session, against which each message is checked before
/// delivery.
pub(crate) struct SessionRights {
    rights: Arc<MqttRights>,
    /// True if the session's subscriptions, and so its memberships in shared subscriptions, have
    /// been checked against these rights.
    is_granted: bool,
    /// The cached Kafka topic of the last message that the session's ACL read check examined.
    last: Option<(TopicId, StoredIn)>,
}

/// The decision whether the ACLs allow a message to be delivered to an MQTT session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offer {
    Allowed,
    /// The session may not read the message.
    Denied,
    /// The session has lost the right to the shared subscription that the message comes from.
    NotMember,
}

/// The Kafka topic in which a message is stored, whose ACLs decide whether an MQTT subscriber may
/// get the message.
enum StoredIn {
    /// The message is not in the log, because the node generated it.
    Nowhere,
    In(Arc<Topic>),
    /// The Kafka topic's first level goes to the overflow topic. Unless a route led to this Kafka
    /// topic, the rules for writing the MQTT topic did not bind the producer, so no subscriber gets
    /// the message.
    Misrouted(Arc<Topic>),
    /// The Kafka topic is unknown here, because it is new or was deleted while the message was
    /// queued.
    Unknown,
}

/// Returns the MQTT topic on which a reader of `message` needs Read: for a certificate, the topic of
/// its birth. Returns `None` if `rights` deny the certificate's own topic, or the record's key.
#[inline]
fn topic_to_read<'a>(rights: &MqttRights, message: &'a Message) -> Option<&'a str> {
    if let Some(key) = &message.hidden_key
        && rights.denies_key(&message.topic, key)
    {
        return None;
    }
    if !message.is_certificate {
        return Some(&message.topic);
    }

    let birth = sparkplug::birth_of(&message.topic)?;
    if rights.denies(Operation::Read, &message.topic) {
        return None;
    }
    Some(birth)
}

// === impl StoredIn ===

impl StoredIn {
    fn of(image: &Image, id: TopicId) -> Self {
        if id.0.is_nil() {
            return Self::Nowhere;
        }
        match image.topic_by_id(id) {
            None => Self::Unknown,
            // The Kafka topic's name is the first level of all its MQTT topics. A name that can
            // have no route, such as `_x`, is readable only because `mqtt.access` says so.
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
    fn name<'a>(&'a self, core: &Core, message: &'a Message) -> Option<&'a str> {
        match self {
            Self::Nowhere => None,
            Self::In(topic) | Self::Misrouted(topic) => Some(&topic.name),
            Self::Unknown if mapping::presence::is_name(&message.topic) => Some(PRESENCE_TOPIC),
            Self::Unknown => {
                if mapping::goes_to_overflow(&core.image(), &message.topic) {
                    Some(OVERFLOW_TOPIC)
                } else {
                    Some(topic::split_first_level(&message.topic).0)
                }
            }
        }
    }

    /// Whether no subscriber gets `message`, because the rules of the Kafka topic cannot be applied
    /// to the message.
    fn withholds(&self, core: &Core, message: &Message) -> bool {
        let has_route_to = |kafka_topic: Option<&str>| {
            let leads_there =
                |route: &MqttRoute| kafka_topic.is_none_or(|name| route.topic == name);
            let image = core.image();
            image
                .mqtt_routes
                .first(&message.topic, leads_there)
                .is_some()
        };
        match self {
            Self::Nowhere | Self::In(_) => false,
            // Only a publish gets a certificate, so the rules for writing have bound its author.
            Self::Misrouted(_) if message.is_certificate => false,
            Self::Misrouted(topic) => !has_route_to(Some(&topic.name)),
            Self::Unknown => message.is_certificate || has_route_to(None),
        }
    }

    /// Looks up the Kafka topic of a message for the ACL read check. `last` caches the result,
    /// which saves a metadata lookup while the topic stays the same.
    fn cached<'a>(last: &'a mut Option<(TopicId, Self)>, core: &Core, id: TopicId) -> &'a Self {
        // An unknown topic is not cached, because the topic may just be new.
        last.take_if(|(known, store)| *known != id || matches!(store, Self::Unknown));
        let look_up = || (id, Self::of(&core.image(), id));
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

    /// Notes that the session's subscriptions have been checked against `rights`. That counts only
    /// if the session's current rights, which may have been replaced meanwhile, decide alike.
    pub(crate) fn set_granted(&mut self, rights: &MqttRights) {
        self.is_granted = self.rights.decides_like(rights);
    }

    /// Whether the ACLs allow this session to get a message that is stored in the Kafka topic `id`
    /// and is to be sent with `qos`.
    pub(crate) fn may_deliver(
        &mut self,
        rules: &Rules,
        message: &Message,
        id: TopicId,
        qos: QoS,
    ) -> bool {
        let core = &*rules.core;
        let store = StoredIn::cached(&mut self.last, core, id);
        let stored_in = store.name(core, message);
        !store.withholds(core, message)
            && topic_to_read(&self.rights, message)
                .is_some_and(|topic| self.rights.may_deliver(topic, stored_in, qos))
            && rules.is_authorized(message, stored_in)
    }

    /// Whether the ACLs allow this session to get a message from the history of the Kafka topic `id`.
    pub(crate) fn may_replay(&mut self, rules: &Rules, message: &Message, id: TopicId) -> bool {
        let core = &*rules.core;
        let stored_in = StoredIn::cached(&mut self.last, core, id).name(core, message);
        stored_in.is_some_and(|stored_in| self.rights.may_replay(stored_in))
    }
}

// === impl Rules ===

impl Rules {
    /// Returns a session's current rights, which are compiled again if the rules have changed.
    pub(crate) fn refresh<'s>(
        &self,
        rights: &'s mut Option<Box<SessionRights>>,
        caller: &Caller,
    ) -> &'s mut SessionRights {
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
    pub(crate) fn may_read_stored(&self, caller: &Caller, message: &Message, id: TopicId) -> bool {
        let core = &*self.core;
        let store = StoredIn::of(&core.image(), id);
        let is_open = match &store {
            StoredIn::In(topic) | StoredIn::Misrouted(topic) => is_readable(core, topic),
            StoredIn::Nowhere | StoredIn::Unknown => true,
        };
        let stored_in = store.name(core, message);
        let rights = self.compile(caller);
        is_open
            && !store.withholds(core, message)
            && topic_to_read(&rights, message)
                .is_some_and(|topic| rights.may_read(topic, stored_in))
    }

    /// Whether `rights` allow a link to read a message that is stored in the topic `id`.
    pub(crate) fn may_read_with(
        &self,
        rights: &MqttRights,
        message: &Message,
        id: TopicId,
    ) -> bool {
        let store = StoredIn::of(&self.core.image(), id);
        !store.withholds(&self.core, message)
            && topic_to_read(rights, message)
                .is_some_and(|topic| rights.may_read(topic, store.name(&self.core, message)))
    }

    /// Whether no subscriber gets a retained message, because the publisher is removed or lacks
    /// Write.
    pub(crate) fn is_withheld(&self, entry: &RetainedEntry) -> bool {
        let store = StoredIn::of(&self.core.image(), entry.partition.topic);
        !self.is_authorized(&entry.message, store.name(&self.core, &entry.message))
    }

    /// Whether the publisher of a retained message may still write the topic, which for a
    /// certificate is the topic of its birth. Other messages, and messages that were retained without
    /// security, name no publisher and always pass.
    fn is_authorized(&self, message: &Message, stored_in: Option<&str>) -> bool {
        message.author.as_ref().is_none_or(|author| {
            let birth = if message.is_certificate {
                sparkplug::birth_of(&message.topic)
            } else {
                None
            };
            let topic = birth.unwrap_or(&message.topic);
            stored_in.is_some_and(|stored_in| self.may_retain(author, topic, stored_in))
        })
    }
}

/// Removes the retained messages that no subscriber may get, because the publisher lacks Write or
/// `mqtt.access` closes the topic. This also compiles the publishers' rights, so that the read
/// check need not do that under a session's lock.
pub(crate) fn withhold_retained(
    core: &Core,
    rules: Option<&Rules>,
    entries: &mut Vec<RetainedEntry>,
) {
    let before = entries.len();
    let mut last = None;
    let mut open = None;
    entries.retain(|entry| {
        let store = StoredIn::cached(&mut last, core, entry.partition.topic);
        if let StoredIn::In(topic) | StoredIn::Misrouted(topic) = store
            && open != Some(topic.id)
        {
            if !is_readable(core, topic) {
                return false;
            }
            open = Some(topic.id);
        }
        let message = &entry.message;
        rules.is_none_or(|rules| rules.is_authorized(message, store.name(core, message)))
    });
    if let Some(rules) = rules {
        rules.count_skipped(before - entries.len());
    }
}
