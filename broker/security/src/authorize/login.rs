//! Combines the rules of a login with the stored ACLs. A login's rules rank after a stored Deny,
//! and before a stored Allow.

use std::borrow::Cow;

use mainstem_broker_core::LoginRights;
use mainstem_broker_mapping::presence;
use mainstem_broker_mapping::{QoS, filter, sparkplug::birth_of};
use mainstem_config::OVERFLOW_TOPIC;

use super::{
    MqttRights,
    list::{self, ANY_QOS, List, PublishKind},
    rights::{Rights, Verdict},
    routing::Routing,
    sparkplug::listed_birth,
};
use crate::Operation::{self, Read, Write};

// === impl MqttRights ===

impl MqttRights {
    /// Restricts these rights to publishes of one kind. By default, a publish is allowed only if
    /// every kind is.
    #[must_use]
    pub fn of_publishes(mut self, kind: PublishKind) -> Self {
        self.publish_kind = kind;
        self
    }

    /// As [`Self::of_publishes`], with a copy only if the login has rules.
    #[inline]
    pub fn for_publish(&self, kind: PublishKind) -> Cow<'_, Self> {
        match self.list {
            None => Cow::Borrowed(self),
            Some(_) => Cow::Owned(self.clone().of_publishes(kind)),
        }
    }

    /// Like [`Self::may_write`] on [`Self::for_publish`], without a copy.
    #[inline]
    pub fn may_publish(&self, topic: &str, stored_in: &str, kind: PublishKind) -> bool {
        let listed = |list: &List| list.publish(topic, kind);
        let verdict = self.record_by(Write, topic, Some(stored_in), listed);
        verdict.is_allowed()
    }

    /// As [`Self::may_read`], for a message that is sent at `qos`.
    #[inline]
    pub fn may_deliver(&self, topic: &str, stored_in: Option<&str>, qos: QoS) -> bool {
        let listed = |list: &List| list.deliver(topic, list::at_least(qos));
        self.record_by(Read, topic, stored_in, listed).is_allowed()
    }

    /// Returns the granted filters of a subscription at `qos`. [`Self::narrow`] decides for an
    /// ordinary subscription, and [`Self::may_share`] for one in a `group`.
    pub fn grant(&self, filter: &str, group: Option<&str>, qos: QoS) -> Vec<String> {
        match group {
            Some(group) if self.may_share_at(group, filter, list::only(qos)) => {
                vec![filter.to_owned()]
            }
            Some(_) => Vec::new(),
            None => self.narrow_at(filter, list::only(qos)),
        }
    }

    /// Whether [`Self::grant`] can depend on the QoS.
    pub fn depends_on_qos(&self) -> bool {
        self.list.as_deref().is_some_and(List::depends_on_qos)
    }

    /// Returns the part of the publisher's login that a retained or delayed message stores for
    /// later checks of Write: the roles, whether the list allowed the publish, and whether the
    /// login came from the service.
    pub fn retained_note(&self, topic: &str, kind: PublishKind) -> Option<LoginRights> {
        let login = self.rights.login()?;
        let is_listed = |list: &List| {
            list.publish(topic, kind) == Some(true)
                || birth_of(topic).is_some_and(|birth| listed_birth(list, birth) == Some(true))
        };
        let note = LoginRights {
            roles: login.roles.clone(),
            allows_all: self.list.as_deref().is_some_and(is_listed),
            is_of_service: login.is_of_service,
            ..LoginRights::default()
        };
        (note.is_of_service || note.has_any()).then_some(note)
    }

    /// The filters that the list and the `stored` Allows grant of a subscription that no stored
    /// Deny covers.
    pub(super) fn listed_filters(
        list: &List,
        asked: &str,
        levels: u8,
        stored: impl FnOnce() -> Vec<String>,
    ) -> Vec<String> {
        let mut granted = list.subscribe(asked, levels);
        if !granted.is_final {
            granted.filters.extend(stored());
        }
        filter::without_covered(granted.filters)
    }

    /// The list's verdict on a shared subscription that no stored Deny overlaps. A member takes
    /// messages away from the other members, so an allowed filter still needs the right to the
    /// group.
    pub(super) fn listed_share(&self, group: &str, asked: &str, levels: u8) -> Option<Verdict<'_>> {
        let outcome = self.list.as_ref()?.whole(Read, asked, levels);
        Some(if outcome.for_any()? {
            self.join(group)
        } else {
            Verdict::Login(false)
        })
    }
}

// === impl Rights ===

impl Rights {
    /// Compiles the login's list. Returns `None` if the login has no list, or the subject is a
    /// super user.
    pub(super) fn list(&self, client_id: Option<&str>) -> Option<List> {
        let login = self.login().filter(|login| login.has_list())?;
        // An empty name fills no placeholder.
        let principal = &self.subject().principal;
        let user = if principal.is_anonymous() {
            ""
        } else {
            principal.name()
        };
        (!self.is_super_user).then(|| List::compile(login, user, client_id))
    }

    /// Whether the list could deny some record of a Kafka topic. Like a filter Deny, that closes
    /// the topic over Kafka, where the list never allows anything.
    pub(super) fn is_closed_by_list(
        &self,
        routing: &Routing,
        operation: Operation,
        topic: &str,
    ) -> bool {
        let kinds = match operation {
            Read => ANY_QOS,
            Write => PublishKind::UNKNOWN.0,
            _ => return false,
        };
        // A Kafka client may choose another id with each request.
        let Some(list) = self.list(None) else {
            return false;
        };
        if topic == OVERFLOW_TOPIC {
            return list.denies_some(operation);
        }
        let closes = |asked: &str| list.whole(operation, asked, kinds).for_all() == Some(false);
        if topic == mainstem_metadata::PRESENCE_TOPIC && routing.is_presence(presence::NAMES) {
            return closes(presence::NAMES);
        }
        let routes = routing.routes.to_topic(topic);
        closes(&format!("{topic}/#")) || routes.iter().any(|route| closes(route.pattern.plain()))
    }
}
