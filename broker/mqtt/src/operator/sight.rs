//! Hides the MQTT topics and filters that an operator may not describe from listings and traces.

use std::sync::Arc;

use mainstem_admin_types::mqtt::{Event, Session};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{replay, sparkplug, topic::ParsedFilter};
use mainstem_broker_security::{MqttRights, Operation};
use mainstem_metadata::Image;

use super::{AdminParts, MqttAdmin};

/// The text that a trace shows in place of a hidden field.
const HIDDEN: &str = "(hidden)";

/// Decides which MQTT topics and filters an operator may see in listings and traces, from a
/// snapshot of the operator's rights and the routes.
pub(super) struct VisibleTopics<'a> {
    parts: &'a AdminParts,
    image: Arc<Image>,
    /// The ACL rights of the operator, which decide the MQTT topics that listings and traces show.
    /// `None` if nothing is hidden.
    rights: Option<MqttRights>,
}

impl MqttAdmin {
    /// Whether listings may name this MQTT topic to `caller`.
    pub fn may_describe(&self, caller: &Caller, topic: &str) -> bool {
        self.sight(caller).shows(topic)
    }

    pub(super) fn sight(&self, caller: &Caller) -> VisibleTopics<'_> {
        let parts = &*self.0;
        let rights = parts.rules.as_ref().map(|rules| rules.compile(caller));
        VisibleTopics {
            parts,
            image: parts.core.image(),
            rights: rights.filter(|rights| !rights.is_super_user()),
        }
    }
}

impl VisibleTopics<'_> {
    pub(super) fn is_whole(&self) -> bool {
        self.rights.is_none()
    }

    /// Whether the operator's ACLs allow the MQTT topic `name` to appear in listings and traces.
    pub(super) fn shows(&self, name: &str) -> bool {
        self.rights.as_ref().is_none_or(|rights| {
            let name = match sparkplug::birth_of(name) {
                Some(_) if rights.denies(Operation::Read, name) => return false,
                birth => birth.unwrap_or(name),
            };
            rights.may_describe(name, self.parts.router.read_from(&self.image, name))
        })
    }

    /// Whether the caller may describe the filter of a subscription, which may be shared or a
    /// replay.
    pub(super) fn shows_filter(&self, text: &str) -> bool {
        match replay::parse_subscription(text) {
            Some((_, ParsedFilter::Plain(filter) | ParsedFilter::Shared { filter, .. })) => {
                self.shows(filter)
            }
            None => self.is_whole(),
        }
    }

    /// Empties the topic of a will that the caller may not describe.
    pub(super) fn hide_will(&self, session: &mut Session) {
        if let Some(will) = session
            .will
            .as_mut()
            .filter(|will| !self.shows(&will.topic))
        {
            will.topic.clear();
        }
    }

    /// Removes the topics and filters that the caller may not describe from a traced packet.
    pub(super) fn hide_names(&self, event: &mut Event) {
        if let Some(message) = event
            .message
            .as_mut()
            .filter(|message| !self.shows_filter(&message.topic))
        {
            message.topic.clear();
        }
        for (name, value) in &mut event.fields {
            if (name.as_str() == "filter" || name.ends_with("topic")) && !self.shows_filter(value) {
                HIDDEN.clone_into(value);
            }
        }
    }
}
