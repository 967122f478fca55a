//! Decides on operations over MQTT, without I/O.

use std::sync::Arc;

use mainstem_broker_mapping::{HiddenKey, filter, presence, sparkplug, topic::split_first_level};
use mainstem_config::{OVERFLOW_TOPIC, SecurityConfig};
use mainstem_metadata::PRESENCE_TOPIC;

use super::{
    acl::{self, CLUSTER_NAME, FILTER_PREFIX},
    list::{ANY_QOS, List, PublishKind},
    names::NameIndex,
    narrowing::Narrowing,
    rights::{Rights, Verdict},
    routing::{Placement, Routing, SYS, has_own_topic_name, may_name_levels},
    rule::Rule,
};
use crate::{
    Operation::{self, Create, Describe, Read, Write},
    PatternType,
    Permission::{self, Allow, Deny},
    ResourceType::{Cluster, Group, Topic},
};

/// One subject's rules over MQTT at one version. The value is immutable, and no method audits or
/// does I/O.
///
/// In the methods, `topic` is the MQTT topic, and `stored_in` is the Kafka topic of its record. No
/// method that returns `bool` for a topic allocates, except for an alias of presence, and for a
/// decoded Sparkplug metric if the subject has a Deny on some source.
#[derive(Debug, Clone)]
pub struct MqttRights {
    version: u64,
    pub(super) rights: Rights,
    /// The rules of the subject's login.
    pub(super) list: Option<Arc<List>>,
    /// The kind of publish that the login's rules are checked for.
    pub(super) publish_kind: PublishKind,
    pub(super) routing: Arc<Routing>,
    /// Whether there are decoded Sparkplug metrics, and a Deny may apply to some of their sources.
    pub(super) is_source_denied: bool,
    /// Whether everything that no rule denies is allowed.
    is_open: bool,
    /// Whether a subscription is granted regardless of the topics that the subject may read.
    grants_any_filter: bool,
    /// Whether the subject's own filter Allows override the filter Denies of `User:*`.
    has_exceptions: bool,
}

// === impl MqttRights ===

impl MqttRights {
    pub(super) fn new(version: u64, rights: Rights, routing: Arc<Routing>) -> Self {
        Self {
            version,
            list: rights
                .list(rights.subject().client_id.as_deref())
                .map(Arc::new),
            publish_kind: PublishKind::UNKNOWN,
            is_source_denied: !routing.metrics_topics.is_empty()
                && rights.source_denial(&routing).is_some(),
            rights,
            routing,
            is_open: false,
            grants_any_filter: false,
            has_exceptions: false,
        }
    }

    pub(super) fn widened_by(self, config: &SecurityConfig) -> Self {
        Self {
            is_open: config.mqtt_allow_without_acl && !self.rights.is_removed,
            grants_any_filter: config.mqtt_allow_denied_subscription,
            has_exceptions: config.mqtt_allow_user_exception,
            ..self
        }
    }

    /// Returns these rights without the effect of the `mqtt.allow.*` keys, which apply only to MQTT
    /// clients.
    #[must_use]
    pub fn by_acls_alone(self) -> Self {
        Self::new(self.version, self.rights, self.routing)
    }

    /// The `Authorizer::version` at which the rights were compiled.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether every method is known to give the same result as on `other`, as when only another
    /// principal's rules have changed. This compares a few pointers.
    pub fn decides_like(&self, other: &Self) -> bool {
        self.rights.is_same(&other.rights)
            && self.routing.metrics_topics == other.routing.metrics_topics
            && (!self.is_source_denied || Arc::ptr_eq(&self.routing, &other.routing))
            && (Arc::ptr_eq(&self.routing, &other.routing)
                || !self.rights.names(Topic).any(NameIndex::has_names))
    }

    /// Whether the subject may publish to `topic`, whose records go to the Kafka topic `stored_in`.
    pub fn may_write(&self, topic: &str, stored_in: &str) -> bool {
        self.record(Write, topic, Some(stored_in)).is_allowed()
    }

    /// Whether an allowed publish to `topic` may also create `stored_in`.
    pub fn may_create(&self, topic: &str, stored_in: &str) -> bool {
        self.create(topic, stored_in).is_allowed()
    }

    /// Whether the subject may read `topic`. `stored_in` is `None` for `$SYS`.
    pub fn may_read(&self, topic: &str, stored_in: Option<&str>) -> bool {
        self.record(Read, topic, stored_in).is_allowed()
    }

    /// Whether listings may show a topic or filter. The subject must be allowed to read or write
    /// the topic, or to describe `stored_in` with no filter Deny against reading the topic.
    pub fn may_describe(&self, topic: &str, stored_in: Option<&str>) -> bool {
        let may = |operation| self.record(operation, topic, stored_in).is_allowed();
        let levels = split_first_level(topic);
        let is_denied = || {
            self.rights
                .on_filter(Deny, Read, levels, |_| true)
                .is_some()
        };
        let is_unlisted = |list: &Arc<List>| list.deliver(topic, ANY_QOS) == Some(false);
        let is_denied = || {
            is_denied()
                || self.list.as_ref().is_some_and(is_unlisted)
                || self.metrics_denial(topic, stored_in).is_some()
        };
        may(Read) || may(Write) || (may(Describe) && !is_denied())
    }

    /// Whether the subject is a super user, to whom no rule applies.
    pub fn is_super_user(&self) -> bool {
        self.rights.is_super_user
    }

    /// Returns the filters to put into the trie for a subscription. An empty result means that the
    /// subscription is denied.
    ///
    /// The result is the intersection of `filter` with the Allows, without filters that another one
    /// covers. The filters may still overlap. A super user gets `[filter]`, and so does a subject
    /// whose Allows are too many or cannot be written as filters. With
    /// `mqtt.allow.denied.subscription`, so does a subject that may read no topic of the filter.
    pub fn narrow(&self, filter: &str) -> Vec<String> {
        self.narrow_at(filter, ANY_QOS)
    }

    pub(super) fn narrow_at(&self, filter: &str, levels: u8) -> Vec<String> {
        let granted = self.readable_filters(filter, levels);
        if granted.is_empty() && self.grants_any_filter {
            vec![filter.to_owned()]
        } else {
            granted
        }
    }

    /// Whether a filter Deny or the login's list forbids `operation` on `topic`.
    pub fn denies(&self, operation: Operation, topic: &str) -> bool {
        let verdict = self.record(operation, topic, None);
        !verdict.is_allowed() && !matches!(verdict, Verdict::NoRule)
    }

    /// Whether a filter Deny or the login's list covers a producer's record in `stored_in` by a
    /// key that its MQTT topic does not show.
    pub fn denies_key(&self, stored_in: &str, key: &HiddenKey) -> bool {
        if self.list.is_none() && !self.rights.filters(Deny).any(|trie| trie.has(Read)) {
            return false;
        }

        let names = key.names(stored_in, &self.routing.routes);
        names
            .iter()
            .any(|name| self.filter_deny_overlapping(name).is_some() || self.is_unlisted(name))
    }

    /// Like [`Self::may_read`], for a message that may stem from a record with any hidden key.
    pub fn may_read_any_key(&self, topic: &str, stored_in: Option<&str>) -> bool {
        self.may_read(topic, stored_in)
            && (topic.contains('/') || !self.denies_key(topic, &HiddenKey::any()))
    }

    /// Returns the readable part of a filter, which includes the certificates of readable
    /// Sparkplug births.
    fn readable_filters(&self, filter: &str, levels: u8) -> Vec<String> {
        let mut granted = self.readable_messages(filter, levels);
        let births = sparkplug::births_behind(filter);
        if births.is_empty() || self.filter_rule(Deny, filter, filter::covers).is_some() {
            return granted;
        }
        for asked in births {
            let readable = self.readable_messages(&asked, levels);
            granted.extend(readable.iter().map(|part| sparkplug::certificate_of(part)));
        }
        filter::without_covered(granted)
    }

    fn readable_messages(&self, filter: &str, levels: u8) -> Vec<String> {
        let stored = || self.subscribe(filter).1;
        match &self.list {
            None => stored(),
            Some(_) if self.deny_covering(filter).is_some() => Vec::new(),
            Some(list) => Self::listed_filters(list, filter, levels, stored),
        }
    }

    /// Whether `mqtt.allow.denied.subscription` grants `filter` although none of the filter's
    /// topics is readable.
    pub fn grants_in_vain(&self, filter: &str) -> bool {
        self.grants_any_filter && self.readable_filters(filter, ANY_QOS).is_empty()
    }

    /// Whether a Deny withholds some topics of `filter`. [`Self::narrow`] does not remove those
    /// topics, because a filter cannot express an exception.
    pub fn denies_part_of(&self, filter: &str) -> bool {
        self.denial_in(filter).is_some() || self.metrics_denial(filter, None).is_some()
    }

    /// Finds a stored Deny or a rule of the login against reading some topic of `asked`.
    pub(super) fn denial_in(&self, asked: &str) -> Option<Verdict<'_>> {
        self.deny_overlapping(asked)
            .map(Verdict::Rule)
            .or_else(|| self.is_unlisted(asked).then_some(Verdict::Login(false)))
    }

    /// Whether the login's list denies reading some topic of `asked`.
    fn is_unlisted(&self, asked: &str) -> bool {
        let denies = |list: &List| list.whole(Read, asked, ANY_QOS).for_any() == Some(false);
        self.list.as_deref().is_some_and(denies)
    }

    /// Whether the subject may subscribe to `$share/group/filter`.
    pub fn may_share(&self, group: &str, filter: &str) -> bool {
        self.may_share_at(group, filter, ANY_QOS)
    }

    pub(super) fn may_share_at(&self, group: &str, filter: &str, levels: u8) -> bool {
        let verdict = if self.grants_any_filter {
            self.join(group)
        } else {
            self.share(group, filter, levels)
        };
        verdict.is_allowed()
    }

    /// The verdict if no rule decides.
    pub(super) fn without_rule(&self) -> Verdict<'static> {
        match (self.rights.is_super_user, self.is_open) {
            (true, _) => Verdict::SuperUser,
            (false, true) => Verdict::Open,
            (false, false) => Verdict::NoRule,
        }
    }

    fn verdict<'a>(&self, rule: Option<&'a Rule>) -> Verdict<'a> {
        match rule {
            Some(rule) => Verdict::Rule(rule),
            None => self.without_rule(),
        }
    }

    pub(super) fn record(
        &self,
        operation: Operation,
        topic: &str,
        stored_in: Option<&str>,
    ) -> Verdict<'_> {
        self.record_by(operation, topic, stored_in, |list| match operation {
            Write => list.publish(topic, self.publish_kind),
            Read => list.deliver(topic, ANY_QOS),
            _ => None,
        })
    }

    /// Decides on one record. `listed` asks the login's list, and is called only if there is a list
    /// and no stored Deny decides.
    pub(super) fn record_by(
        &self,
        operation: Operation,
        topic: &str,
        stored_in: Option<&str>,
        listed: impl FnOnce(&List) -> Option<bool>,
    ) -> Verdict<'_> {
        let verdict = self.record_alone(operation, topic, stored_in, listed);
        let denial = match operation {
            Read if verdict.is_allowed() => self.metrics_denial(topic, stored_in),
            Write if verdict.is_allowed() => self.birth_denial(topic),
            _ => None,
        };
        denial.unwrap_or(verdict)
    }

    /// Like [`Self::record_by`], without the rules on the Sparkplug messages behind `topic`.
    pub(super) fn record_alone(
        &self,
        operation: Operation,
        topic: &str,
        stored_in: Option<&str>,
        listed: impl FnOnce(&List) -> Option<bool>,
    ) -> Verdict<'_> {
        let rights = &self.rights;
        if rights.is_super_user {
            return Verdict::SuperUser;
        }

        let levels = split_first_level(topic);
        let on_topic = |permission| rights.on(permission, operation, Topic, stored_in?);
        let on_filter = |permission| rights.on_filter(permission, operation, levels, |_| true);
        let on_overflowed_level = || {
            if stored_in != Some(OVERFLOW_TOPIC) {
                return None;
            }
            rights.on_level(Deny, operation, levels.0)
        };
        let first = on_topic(Deny).or_else(on_overflowed_level).or_else(|| {
            let deny = on_filter(Deny)?;
            self.exception(deny, operation, topic).or(Some(deny))
        });

        // An alias under `$SYS` must not be a way around a Deny under `$presence`.
        let is_alias = levels.0 == SYS && stored_in == Some(PRESENCE_TOPIC);
        let of_own_name = if is_alias {
            presence::name_of_alias(topic).map(|own| self.record(operation, &own, stored_in))
        } else {
            None
        };
        if let Some(Verdict::Rule(rule)) = of_own_name
            && !rule.is_allow()
        {
            return Verdict::Rule(rule);
        }

        if let Some(list) = &self.list
            && first.is_none_or(Rule::is_allow)
            && let Some(is_allowed) = listed(list)
        {
            return Verdict::Login(is_allowed);
        }

        // An alias without a rule of its own is denied whenever the record's own name is.
        if let Some(verdict) = of_own_name
            && !verdict.is_allowed()
            && first.is_none()
            && on_filter(Allow).is_none()
        {
            return verdict;
        }

        let topic_allow = || {
            if levels.0 == SYS && !is_alias {
                return None;
            }
            on_topic(Allow)
        };
        let rule = first.or_else(topic_allow).or_else(|| on_filter(Allow));
        self.verdict(rule)
    }

    /// Finds an Allow that overrides the filter Deny `deny` for some topic of `asked`. The rules of
    /// `User:*` are searched last, so if `deny` is for `User:*`, the subject has no such Deny of
    /// its own.
    fn exception(&self, deny: &Rule, operation: Operation, asked: &str) -> Option<&Rule> {
        if !self.has_exceptions || !deny.is_for_everyone() {
            return None;
        }
        let is_own = |allow: &Rule| !allow.is_for_everyone();
        self.rights
            .on_filter(Allow, operation, split_first_level(asked), is_own)
    }

    pub(super) fn create(&self, topic: &str, stored_in: &str) -> Verdict<'_> {
        let rights = &self.rights;
        if rights.is_super_user {
            return Verdict::SuperUser;
        }
        let on_create = |permission| {
            let on_topic = rights.on(permission, Create, Topic, stored_in);
            on_topic.or_else(|| rights.on(permission, Create, Cluster, CLUSTER_NAME))
        };
        let deny = on_create(Deny);
        let is_listed = |list: &Arc<List>| list.publish(topic, self.publish_kind) == Some(true);
        if deny.is_none() && self.list.as_ref().is_some_and(is_listed) {
            return Verdict::Login(true);
        }
        let rule = deny
            .or_else(|| rights.on_filter(Allow, Write, split_first_level(topic), |_| true))
            .or_else(|| on_create(Allow));
        self.verdict(rule)
    }

    /// Finds a stored Deny that covers the whole subscription.
    fn deny_covering(&self, asked: &str) -> Option<&Rule> {
        self.filter_rule(Deny, asked, filter::covers)
            .filter(|deny| self.exception(deny, Read, asked).is_none())
            .or_else(|| self.topic_denies_covering(asked))
    }

    /// Decides on a subscription by the stored ACLs. Returns the deciding rule, if any, and the
    /// narrowed filters.
    pub(super) fn subscribe(&self, asked: &str) -> (Option<Rule>, Vec<String>) {
        if self.rights.is_super_user {
            return (None, vec![asked.to_owned()]);
        }

        let (level, _) = split_first_level(asked);
        if let Some(deny) = self.deny_covering(asked) {
            return (Some(deny.clone()), Vec::new());
        }
        if self.is_open {
            return (None, vec![asked.to_owned()]);
        }

        let mut narrowing = Narrowing::new(asked);
        self.add_topic_rules(&mut narrowing);
        if !narrowing.is_whole {
            let values = self.rights.values(Allow);
            let add = |allow: &Rule| {
                let allowed = values.resolve(allow.filter());
                allowed.is_some_and(|allowed| narrowing.add(allow, &allowed))
            };
            self.rights
                .on_filter(Allow, Read, split_first_level(asked), add);
        }

        // The level may be routed to the overflow topic at any moment, before the subscription is
        // narrowed again.
        narrowing.is_whole |= level != SYS && self.open_topic(OVERFLOW_TOPIC).is_some();
        narrowing.finish()
    }

    pub(super) fn share(&self, name: &str, asked: &str, levels: u8) -> Verdict<'_> {
        let rights = &self.rights;
        if rights.is_super_user {
            return Verdict::SuperUser;
        }

        let group = format!("{FILTER_PREFIX}{name}");
        let deny = rights
            .on(Deny, Read, Group, &group)
            .or_else(|| self.filter_rule(Deny, asked, filter::overlaps))
            .or_else(|| self.topic_denies_overlapping(asked));

        if deny.is_none()
            && let Some(denial) = self.metrics_denial(asked, None)
        {
            return denial;
        }
        if deny.is_none()
            && let Some(verdict) = self.listed_share(name, asked, levels)
        {
            return verdict;
        }
        if deny.is_none()
            && let Some(denial) = self.denial_behind_alias(asked)
            && self.filter_rule(Allow, asked, filter::covers).is_none()
        {
            return denial;
        }

        self.verdict(deny.or_else(|| {
            rights.on(Allow, Read, Group, &group)?;
            let on_topic = self.topic_allows_covering(asked);
            on_topic.or_else(|| self.filter_rule(Allow, asked, filter::covers))
        }))
    }

    /// Finds a denial under `$presence` of a record that has an alias in `asked`.
    fn denial_behind_alias(&self, asked: &str) -> Option<Verdict<'_>> {
        if presence::is_name(asked) || !self.routing.overlaps_presence(asked) {
            return None;
        }

        let own_name = presence::name_of_alias(asked).filter(|own| !own.ends_with('#'));
        let own = own_name.as_deref().unwrap_or(presence::NAMES);
        self.filter_rule(Deny, own, filter::overlaps)
            .map(Verdict::Rule)
            .or_else(|| self.is_unlisted(own).then_some(Verdict::Login(false)))
    }

    /// Decides whether every topic of `asked` is readable: one Allow must cover the filter, and no
    /// Deny may overlap it.
    pub(super) fn read_all(&self, asked: &str) -> Verdict<'_> {
        if self.rights.is_super_user {
            return Verdict::SuperUser;
        }

        let denial = self
            .deny_overlapping(asked)
            .map(Verdict::Rule)
            .or_else(|| self.metrics_denial(asked, None));
        denial.unwrap_or_else(|| {
            let allow = self.filter_rule(Allow, asked, filter::covers);
            self.verdict(allow.or_else(|| self.topic_allows_covering(asked)))
        })
    }

    /// Finds a stored Deny against reading some topic of `asked`.
    fn deny_overlapping(&self, asked: &str) -> Option<&Rule> {
        self.filter_deny_overlapping(asked)
            .or_else(|| self.topic_denies_overlapping(asked))
    }

    fn filter_deny_overlapping(&self, asked: &str) -> Option<&Rule> {
        let is_exception = self.has_exceptions
            && self
                .filter_rule(Allow, asked, filter::covers)
                .is_some_and(|allow| !allow.is_for_everyone());

        self.filter_rule(Deny, asked, filter::overlaps)
            .filter(|deny| !(is_exception && deny.is_for_everyone()))
    }

    /// Decides on the right to join a shared subscription's group, regardless of the filter.
    pub(super) fn join(&self, group: &str) -> Verdict<'_> {
        let group = format!("{FILTER_PREFIX}{group}");
        let on_group = |permission| self.rights.on(permission, Read, Group, &group);
        match on_group(Deny) {
            None if self.list.as_deref().is_some_and(List::allows_all) => Verdict::Login(true),
            deny => self.verdict(deny.or_else(|| on_group(Allow))),
        }
    }

    /// A filter rule about Read whose filter is in `relation` to `asked`.
    fn filter_rule(
        &self,
        permission: Permission,
        asked: &str,
        relation: fn(&str, &str) -> bool,
    ) -> Option<&Rule> {
        let values = self.rights.values(permission);
        let is_related = |rule: &Rule| {
            let own = values.resolve(rule.filter());
            own.is_some_and(|own| relation(&own, asked))
        };
        self.rights
            .on_filter(permission, Read, split_first_level(asked), is_related)
    }

    fn topic_rule(&self, permission: Permission, name: &str) -> Option<&Rule> {
        self.rights.on(permission, Read, Topic, name)
    }

    /// The Allow on the Kafka topic `name`, unless the topic is also denied.
    pub(super) fn open_topic(&self, name: &str) -> Option<&Rule> {
        let allow = self.topic_rule(Allow, name)?;
        self.topic_rule(Deny, name).is_none().then_some(allow)
    }

    /// A topic Deny, if all Kafka topics that hold records of `asked` are denied.
    fn topic_denies_covering(&self, asked: &str) -> Option<&Rule> {
        if self.routing.is_presence(asked) {
            return self.topic_rule(Deny, PRESENCE_TOPIC);
        }
        let mut deny = if self.routing.is_only_routed(asked) {
            None
        } else {
            Some(self.topic_deny_covering(split_first_level(asked).0)?)
        };
        for route in self.routing.routes_of(asked) {
            deny = Some(self.topic_rule(Deny, &route.topic)?);
        }
        deny
    }

    /// A topic Deny on any Kafka topic that holds records of `asked`.
    fn topic_denies_overlapping(&self, asked: &str) -> Option<&Rule> {
        if self.routing.overlaps_presence(asked) {
            return self.topic_rule(Deny, PRESENCE_TOPIC);
        }

        let on_route = self
            .routing
            .routes_of(asked)
            .find_map(|route| self.topic_rule(Deny, &route.topic));
        if on_route.is_some() {
            return on_route;
        }

        let on_level = self.topic_deny_overlapping(split_first_level(asked).0)?;
        if self.routing.is_only_routed(asked) {
            return None;
        }
        Some(on_level)
    }

    /// A topic Allow, if all Kafka topics that publishes to `asked` go to are allowed.
    fn topic_allows_covering(&self, asked: &str) -> Option<&Rule> {
        if self.routing.is_presence(asked) {
            let is_denied = !presence::is_name(asked)
                && self
                    .filter_rule(Deny, presence::NAMES, filter::overlaps)
                    .is_some();
            if is_denied {
                return None;
            }
            return self.topic_rule(Allow, PRESENCE_TOPIC);
        }

        let mut allow = match self.routing.route_covering(asked) {
            Some(_) => None,
            None => Some(self.topic_allow_covering(split_first_level(asked).0)?),
        };

        let routes = self.routing.routes_of(asked);
        for route in routes.filter(|route| route.is_active()) {
            allow = Some(self.topic_rule(Allow, &route.topic)?);
            if filter::covers(route.pattern.plain(), asked) {
                break;
            }
        }
        allow
    }

    /// Adds the Allows on the Kafka topics that may store messages of the subscription.
    pub(super) fn add_topic_rules(&self, narrowing: &mut Narrowing<'_>) {
        let asked = narrowing.asked;
        let (level, _) = split_first_level(asked);
        if self.routing.overlaps_presence(asked) {
            let allowed = if level == SYS {
                presence::ALIASES
            } else {
                asked
            };
            if let Some(allow) = self.open_topic(PRESENCE_TOPIC) {
                narrowing.add(allow, allowed);
            }
        } else if !self.routing.is_only_routed(asked) {
            self.add_topic_allows(level, narrowing);
        }
        self.add_route_allows(narrowing);
    }

    /// Adds the Allows on the topics of routes. Each counts as an Allow on the route's filter.
    fn add_route_allows(&self, narrowing: &mut Narrowing<'_>) {
        for route in self.routing.routes_of(narrowing.asked) {
            if narrowing.is_whole {
                return;
            }
            if let Some(allow) = self.open_topic(&route.topic) {
                narrowing.add(allow, route.pattern.plain());
            }
        }
    }

    /// A topic Deny that covers all records of the first level.
    fn topic_deny_covering(&self, level: &str) -> Option<&Rule> {
        if level == SYS {
            return None;
        }
        if filter::is_wildcard(level) {
            return self.rights.on_prefix(Deny, Read, Topic, "");
        }

        // A Deny on the level's own Kafka topic also covers the level in the overflow topic.
        if let Some(deny) = self.rights.on_level(Deny, Read, level) {
            return Some(deny);
        }

        // With an Allow, the level's own Kafka topic is readable once it is created.
        let is_only_in_overflow = self.routing.placement(level) == Placement::Overflow
            && self.rights.on_level(Allow, Read, level).is_none();
        if !is_only_in_overflow {
            return None;
        }
        self.topic_rule(Deny, OVERFLOW_TOPIC)
    }

    fn topic_deny_overlapping(&self, level: &str) -> Option<&Rule> {
        if level == SYS {
            return None;
        }
        if filter::is_wildcard(level) {
            return self.rights.on_any(Deny, Read, Topic, |deny| {
                let name = deny.acl.name.as_str();
                acl::is_on_all(&deny.acl) || name == OVERFLOW_TOPIC || may_name_levels(&deny.acl)
            });
        }

        if self.routing.placement(level).publishes_overflow()
            && let Some(deny) = self.topic_rule(Deny, OVERFLOW_TOPIC)
        {
            return Some(deny);
        }
        self.rights.on_level(Deny, Read, level)
    }

    /// An Allow on the Kafka topic that publishes under the first level go to.
    fn topic_allow_covering(&self, level: &str) -> Option<&Rule> {
        if level == SYS {
            None
        } else if filter::is_wildcard(level) {
            self.rights.on_prefix(Allow, Read, Topic, "")
        } else if self.routing.placement(level).publishes_overflow() {
            self.topic_rule(Allow, OVERFLOW_TOPIC)
        } else {
            self.topic_rule(Allow, level)
        }
    }

    /// Adds the topic Allows for the first level. An Allow on K counts as `K/#`, whether or not K
    /// exists.
    fn add_topic_allows(&self, level: &str, narrowing: &mut Narrowing<'_>) {
        if filter::is_wildcard(level) {
            self.rights.on_any(Allow, Read, Topic, |allow| {
                let name = allow.acl.name.as_str();
                if acl::is_on_all(&allow.acl) || name == OVERFLOW_TOPIC {
                    return narrowing.add(allow, "#");
                }
                may_name_levels(&allow.acl)
                    && match allow.acl.pattern {
                        PatternType::Literal => narrowing.add(allow, &format!("{name}/#")),
                        PatternType::Prefixed => narrowing.add(allow, "#"),
                    }
            });
        } else if level != SYS {
            if let Some(own) = self.open_topic(level)
                && has_own_topic_name(level)
            {
                narrowing.add(own, narrowing.asked);
            } else if self.routing.placement(level).has_overflowed()
                && let Some(overflow) = self.open_topic(OVERFLOW_TOPIC)
            {
                narrowing.add(overflow, narrowing.asked);
            }
        }
    }
}
