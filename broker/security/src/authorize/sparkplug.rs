//! Carries the rules on Sparkplug messages over to the data that the broker derives from them.
//!
//! Decoded metrics and certificates have topics of their own, which a wide Allow reaches and a Deny
//! under `spBv1.0` does not. So a Deny of Read on a metric's *sources*, which are the births, data
//! and deaths of its sender, also withholds the metric, unless an Allow names the metrics topic
//! literally. And a publish to the topic of a certificate also needs Write on the birth.

use std::sync::Arc;

use mainstem_broker_core::{LoginRights, Principal};
use mainstem_broker_mapping::{
    filter::{self, Value, Values},
    sparkplug::{self, METRIC_SOURCES},
    topic::split_first_level,
};
use mainstem_config::OVERFLOW_TOPIC;

use super::{
    MqttRights, Subject,
    acl::{self, ROLE_PREFIX, USER_PREFIX, WILDCARD},
    list::{ANY_QOS, List, PublishKind},
    rights::{Rights, Verdict},
    routing::Routing,
    rule::{Change, Rule},
    rule_set::RuleSet,
    state::CompiledAcls,
    trie::Search,
};
use crate::{
    Acl,
    Operation::{Read, Write},
    Permission::{Allow, Deny},
    ResourceType::Topic,
    users::Roles,
};

/// Returns the metrics topics in which `acl` withholds metrics from its principal.
pub(super) fn metrics_withheld_by(state: &CompiledAcls, acl: &Acl) -> Vec<String> {
    if state.routing.metrics_topics.is_empty() {
        return Vec::new();
    }

    let user = acl.principal.strip_prefix(USER_PREFIX);
    let role = acl.principal.strip_prefix(ROLE_PREFIX);
    let login = LoginRights {
        roles: Vec::from_iter(role.map(str::to_owned)),
        ..LoginRights::default()
    };
    let subject = Subject {
        // For the name `+`, the `%u` of a Deny matches every user.
        principal: Principal::user(user.filter(|name| *name != WILDCARD).unwrap_or("+")),
        host: acl::address(&acl.host),
        client_id: None,
        login_rights: Some(Arc::new(login)),
        user_id: None,
    };

    let mut alone = RuleSet::default();
    alone.change(Change::Add, &Arc::new(acl.clone()));
    let by_acl = Rights::new(&alone, subject.clone(), false, Roles::default);
    if by_acl.source_denial(&state.routing).is_none() {
        return Vec::new();
    }

    let rights = Rights::new(&state.rules, subject, false, Roles::default);
    let mut topics = state.routing.metrics_topics.clone();
    topics.retain(|topic| !rights.reads_by_name(topic));
    topics
}

/// Whether a login's list allows some kind of publish to `birth`. `None` leaves the decision to the
/// stored ACLs.
pub(super) fn listed_birth(list: &List, birth: &str) -> Option<bool> {
    list.whole(Write, birth, PublishKind::UNKNOWN.0).for_any()
}

// === impl Rights ===

impl Rights {
    /// Whether an Allow of Read names the Kafka topic literally, and not by `*` or a prefix.
    pub(super) fn reads_by_name(&self, topic: &str) -> bool {
        let request = self.request(Read);
        self.names(Topic)
            .any(|names| names.on_literal(topic, Allow, request).is_some())
    }

    /// Finds a Deny of Read on any source of metrics, under any client id.
    pub(super) fn source_denial(&self, routing: &Routing) -> Option<Verdict<'_>> {
        let mut search = Search {
            permission: Deny,
            request: self.request(Read),
            values: Values {
                client: Value::Any,
                ..self.values(Deny)
            },
            accept: |_: &Rule| true,
        };
        let list = self.list(None);
        METRIC_SOURCES.into_iter().find_map(|source| {
            let (level, rest) = split_first_level(source);
            let mut tries = self.filters(Deny);
            let on_filter = tries.find_map(|trie| search.run(trie, level, rest));
            let stored = on_filter.or_else(|| self.topic_deny_on_source(routing, source));
            let denies = |list: &List| list.whole(Read, source, ANY_QOS).for_all() == Some(false);
            let is_listed = list.as_ref().is_some_and(denies);
            stored
                .map(Verdict::Closed)
                .or_else(|| is_listed.then_some(Verdict::Login(false)))
        })
    }

    /// Finds a Deny of Read on a Kafka topic that stores messages of the filter `source`.
    fn topic_deny_on_source(&self, routing: &Routing, source: &str) -> Option<&Rule> {
        let deny = |name: &str| self.on(Deny, Read, Topic, name);
        let (level, _) = split_first_level(source);
        let overflows = routing.placement(level).publishes_overflow();
        let on_level = match deny(level) {
            None if overflows => deny(OVERFLOW_TOPIC),
            on_own_topic => on_own_topic,
        };
        if on_level.is_some() && !routing.is_only_routed(source) {
            return on_level;
        }

        routing
            .routes_of(source)
            .find_map(|route| deny(&route.topic))
    }
}

// === impl MqttRights ===

impl MqttRights {
    /// Finds a Deny that withholds some decoded metric of the topic or filter `asked`. `stored_in`
    /// is the Kafka topic of a record, or `None` for a subscription.
    #[inline]
    pub(super) fn metrics_denial(
        &self,
        asked: &str,
        stored_in: Option<&str>,
    ) -> Option<Verdict<'_>> {
        if !self.is_source_denied {
            return None;
        }
        self.routing
            .metrics_topics
            .iter()
            .find_map(|topic| self.denial_in_metrics_topic(topic, asked, stored_in))
    }

    fn denial_in_metrics_topic(
        &self,
        topic: &str,
        asked: &str,
        stored_in: Option<&str>,
    ) -> Option<Verdict<'_>> {
        let (level, rest) = split_first_level(asked);
        let routes = self.routing.routes.to_topic(topic);
        let is_routed_here = || {
            let mut filters = routes.iter().map(|route| route.pattern.plain());
            stored_in.map_or_else(
                || filters.any(|routed| filter::overlaps(routed, asked)),
                |stored_in| stored_in == topic,
            )
        };
        let has_level = level == topic || filter::is_wildcard(level);
        if !(has_level || is_routed_here()) || self.rights.reads_by_name(topic) {
            return None;
        }

        // The MQTT topic does not show the sender if the record's key cannot be part of a topic, or
        // if a route may have turned the key into another topic.
        let key = match rest {
            Some(key) if has_level && routes.is_empty() => key,
            _ => "#",
        };
        if self.is_allowed_by_name(topic, key) {
            return None;
        }

        let sources = sparkplug::sources_of_metrics(key);
        sources.iter().find_map(|source| self.denial_in(source))
    }

    /// Whether a filter Allow covers the metrics of `key`, and spells out their `topic` as its first
    /// level. A placeholder does not count, because a client chooses its own id.
    fn is_allowed_by_name(&self, topic: &str, key: &str) -> bool {
        let metrics = format!("{topic}/{key}");
        let values = self.rights.values(Allow);
        let names_topic = |allow: &Rule| {
            split_first_level(allow.filter()).0 == topic
                && values
                    .resolve(allow.filter())
                    .is_some_and(|allowed| filter::covers(&allowed, &metrics))
        };

        let levels = (topic, Some(key));
        let stored = self.rights.on_filter(Allow, Read, levels, names_topic);
        stored.is_some()
            || self
                .list
                .as_ref()
                .is_some_and(|list| list.reads_by_name(&metrics))
    }

    /// Returns the denial of Write on the birth, if `topic` is the topic of a certificate.
    #[inline]
    pub(super) fn birth_denial(&self, topic: &str) -> Option<Verdict<'_>> {
        let birth = sparkplug::birth_of(topic)?;
        let stored_in = Some(self.routing.stored_in(birth));
        let listed = |list: &List| listed_birth(list, birth);
        let verdict = self.record_alone(Write, birth, stored_in, listed);
        (!verdict.is_allowed()).then_some(verdict)
    }
}
