//! Explains a decision, for `mainstem acl check`.

use std::sync::Arc;

use mainstem_broker_mapping::{
    self as mapping,
    replay::{self, ALL_REPLAYS},
    topic::{self, ParsedFilter},
};
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};

use super::{ANY_QOS, Authorizer, MqttRights, Resource, Subject, rights::Verdict, routing::SYS};
use crate::{Acl, FILTER_PREFIX, Operation};

/// The target of a `mainstem acl check`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckTarget<'a> {
    /// A resource, over Kafka or admin HTTP.
    Kafka(Resource<'a>),
    /// An MQTT topic, or for Read also a filter.
    Mqtt(&'a str),
}

/// A decision and its cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Whether the operation is allowed.
    pub is_allowed: bool,
    /// Whether a filter may be subscribed to, but only some of its topics may be read.
    pub is_partial: bool,
    /// The deciding rule, if one decided.
    pub acl: Option<Arc<Acl>>,
    /// A human-readable cause, such as "super user", "no ACL allows it", "internal topic" or the
    /// rule.
    pub reason: String,
}

// === impl Decision ===

impl Decision {
    fn denied(reason: impl Into<String>) -> Self {
        Self {
            is_allowed: false,
            is_partial: false,
            acl: None,
            reason: reason.into(),
        }
    }

    fn of(verdict: Verdict<'_>) -> Self {
        let (rule, reason) = match verdict {
            Verdict::SuperUser => (None, "super user".to_owned()),
            Verdict::Rule(rule) => (Some(rule), rule.acl.to_string()),
            Verdict::Closed(rule) => {
                let reason = format!("{}, which closes the whole topic over Kafka", rule.acl);
                (Some(rule), reason)
            }
            Verdict::Login(_) => (None, "the rules of the login".to_owned()),
            Verdict::Protected => (None, "internal topic".to_owned()),
            Verdict::Open => (None, "mqtt.allow.without.acl".to_owned()),
            Verdict::NoRule => (None, "no ACL allows it".to_owned()),
        };
        Self {
            is_allowed: verdict.is_allowed(),
            is_partial: false,
            acl: rule.map(|rule| rule.acl.clone()),
            reason,
        }
    }

    /// Marks a subscription as partial unless `whole` allows the entire filter.
    fn limited_by(mut self, whole: Verdict<'_>) -> Self {
        self.is_partial = self.is_allowed && !whole.is_allowed();
        if self.is_partial {
            let limit = match whole {
                Verdict::Rule(deny) => deny.acl.to_string(),
                _ => "no ACL allows the whole filter".to_owned(),
            };
            self.reason = format!("{}; but {limit}", self.reason);
        }
        self
    }
}

// === impl Authorizer ===

impl Authorizer {
    /// Returns the decision that an operation would get, with the cause. Nothing is audited.
    pub fn check(
        &self,
        subject: &Subject,
        operation: Operation,
        target: CheckTarget<'_>,
    ) -> Decision {
        self.refresh();
        match target {
            CheckTarget::Kafka(resource) => {
                let state = self.0.state.load();
                let rights = self.rights(&state, subject.clone());
                Decision::of(rights.over_kafka(&state.routing, operation, resource))
            }
            CheckTarget::Mqtt(text) => {
                let rights = self.mqtt_rights(subject);
                match operation {
                    Operation::Read => self.check_subscribe(&rights, text),
                    Operation::Write | Operation::Create => {
                        self.check_publish(&rights, operation, text)
                    }
                    _ => Decision::denied("over MQTT the operations are read, write and create"),
                }
            }
        }
    }

    fn check_subscribe(&self, rights: &MqttRights, text: &str) -> Decision {
        if text == ALL_REPLAYS {
            return Decision::of(rights.history(|| None));
        }
        let Some((since, parsed)) = replay::parse_subscription(text) else {
            return Decision::denied("not a valid MQTT topic filter");
        };

        let decision = self.check_filter(rights, &parsed);
        let (Some(_), ParsedFilter::Plain(filter), true) = (since, parsed, decision.is_allowed)
        else {
            return decision;
        };

        let topic_allow = rights.topic_allow_overlapping(filter);
        match rights.history(|| topic_allow.as_ref()) {
            Verdict::NoRule => Decision::denied(format!(
                "no ACL allows Read on {ALL_REPLAYS}, which a replay needs besides Read on its filter"
            )),
            verdict if verdict.is_allowed() => decision,
            denial => Decision::of(denial),
        }
    }

    fn check_filter(&self, rights: &MqttRights, parsed: &ParsedFilter<'_>) -> Decision {
        match *parsed {
            ParsedFilter::Shared { group, filter } => {
                match (rights.share(group, filter, ANY_QOS), rights.join(group)) {
                    (Verdict::NoRule, Verdict::NoRule) => Decision::denied(format!(
                        "no ACL allows Read on the group {FILTER_PREFIX}{group}, which a shared \
                         subscription needs besides Read on its filter"
                    )),
                    (verdict, _) => Decision::of(verdict),
                }
            }
            ParsedFilter::Plain(name) if topic::is_legal_name(name) => {
                let name = match mapping::sparkplug::birth_of(name) {
                    Some(birth) if !rights.denies(Operation::Read, name) => birth,
                    _ => name,
                };
                let is_stored = topic::split_first_level(name).0 != SYS
                    || self.0.state.load().routing.is_presence(name);
                let kafka_topic = is_stored.then(|| self.stored_in(name));
                let stored_in = kafka_topic.as_deref();

                match stored_in.and_then(|stored_in| self.access(stored_in)) {
                    Some(access) if !mapping::is_readable(access) => {
                        Decision::denied("mqtt.access of its Kafka topic does not allow reading")
                    }
                    _ => Decision::of(rights.record(Operation::Read, name, stored_in)),
                }
            }
            ParsedFilter::Plain(filter) => {
                let mut granted = rights.subscribe(filter);
                for births in mapping::sparkplug::births_behind(filter) {
                    if granted.0.is_none() && granted.1.is_empty() {
                        granted = rights.subscribe(&births);
                    }
                }

                let decision = match granted {
                    (None, filters) if !filters.is_empty() => Decision::of(rights.without_rule()),
                    (rule, _) => Decision::of(Verdict::of(rule.as_ref())),
                };
                decision.limited_by(rights.read_all(filter))
            }
        }
    }

    fn check_publish(&self, rights: &MqttRights, operation: Operation, name: &str) -> Decision {
        if !topic::is_legal_name(name) {
            return Decision::denied("not a valid MQTT topic name: a publish has no wildcards");
        }
        if topic::is_reserved(name) {
            return Decision::denied("only the broker publishes to this topic");
        }

        let stored_in = &*self.stored_in(name);
        let access = self.access(stored_in);
        let is_closed = if stored_in == OVERFLOW_TOPIC {
            self.rejects_by_default(topic::split_first_level(name).0)
        } else {
            matches!(access, Some(MqttAccess::Read | MqttAccess::None))
        };
        if is_closed {
            return Decision::denied("mqtt.access of its Kafka topic does not allow writing");
        }

        let write = rights.record(Operation::Write, name, Some(stored_in));
        if !write.is_allowed() || (access.is_some() && operation == Operation::Write) {
            return Decision::of(write);
        }

        let create = Decision::of(rights.create(name, stored_in));
        if operation == Operation::Create {
            return create;
        }

        let mut decision = Decision::of(write);
        if !create.is_allowed {
            decision.reason += &format!("; but topic {stored_in} must be created first");
        }
        decision
    }

    /// The Kafka topic that a publish goes to.
    fn stored_in(&self, name: &str) -> String {
        self.0.state.load().routing.stored_in(name).to_owned()
    }

    /// Whether the publishes of `level` are rejected instead of going to the overflow topic.
    fn rejects_by_default(&self, level: &str) -> bool {
        let image = self.0.core.image();
        image.topic(level).is_some_and(|topic| {
            mapping::rejects_by_default(&image, topic, &self.0.core.partitions.topic_config(topic))
        })
    }

    /// The MQTT access of the Kafka topic `name`. `None` if the topic does not exist.
    fn access(&self, name: &str) -> Option<MqttAccess> {
        let image = self.0.core.image();
        let topic = image.topic(name)?;
        Some(mapping::access(
            topic,
            &self.0.core.partitions.topic_config(topic),
        ))
    }
}
