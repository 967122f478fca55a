//! Decides on operations over Kafka and admin HTTP. The rules follow Kafka's StandardAuthorizer,
//! and add the protection of internal topics, and the Denies that cover a part of a topic.

use mainstem_broker_core::{
    Principal,
    internal_topics::{self, Access},
    rights::is_protected_topic,
};
use mainstem_broker_mapping::{
    filter::{self, Value, Values},
    presence,
    topic::split_first_level,
};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::PRESENCE_TOPIC;

use super::{
    Resource,
    acl::{self, USER_PREFIX, WILDCARD},
    rights::{Rights, Verdict},
    routing::{Routing, has_own_topic_name},
    rule::Rule,
    trie::Search,
};
use crate::{
    Acl, Operation, PatternType,
    Permission::{Allow, Deny},
    ResourceType,
};

impl Rights {
    pub(super) fn over_kafka(
        &self,
        routing: &Routing,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Verdict<'_> {
        let (kind, name) = resource.parts();
        let is_topic = kind == ResourceType::Topic;
        if is_topic && is_protected_topic(name) {
            match operation {
                Operation::Describe | Operation::DescribeConfigs => {}
                Operation::Read
                    if self.is_super_user && internal_topics::access(name) == Access::Closed => {}
                // An operator has to delete a client's topic before the broker can use the name.
                _ if self.is_super_user && routing.is_taken(name) => {}
                _ => return Verdict::Protected,
            }
        }

        if self.is_super_user {
            return Verdict::SuperUser;
        }

        if let Some(deny) = self.on(Deny, operation, kind, name) {
            return Verdict::Rule(deny);
        }
        if is_topic && let Some(deny) = self.closing(routing, operation, name) {
            return Verdict::Closed(deny);
        }
        if is_topic
            && name == OVERFLOW_TOPIC
            && let Some(deny) = self.closing_overflow(routing, operation)
        {
            return Verdict::Closed(deny);
        }
        if is_topic && self.login().is_some() && self.is_closed_by_list(routing, operation, name) {
            return Verdict::Login(false);
        }

        // A dead letter is readable only by those who could have read the message in its topic.
        if is_topic
            && operation == Operation::Read
            && let Some(source) = routing.source_of_dead_letters(name)
        {
            let verdict = self.over_kafka(routing, operation, Resource::Topic(source));
            if !verdict.is_allowed() {
                return verdict;
            }
        }

        if is_topic
            && operation == Operation::Read
            && routing.metrics_topics.iter().any(|topic| topic == name)
            && !self.reads_by_name(name)
            && let Some(denial) = self.source_denial(routing)
        {
            return denial;
        }

        Verdict::of(self.on(Allow, operation, kind, name))
    }

    /// Whether some Allow on this type is not dominated by a Deny.
    pub(super) fn allows_some(&self, operation: Operation, kind: ResourceType) -> bool {
        let is_undominated = |allow: &Rule| {
            let name = allow.acl.name.as_str();
            let deny = match allow.acl.pattern {
                PatternType::Literal if name == WILDCARD => {
                    self.on_prefix(Deny, operation, kind, "")
                }
                PatternType::Literal => self.on(Deny, operation, kind, name),
                PatternType::Prefixed => self.on_prefix(Deny, operation, kind, name),
            };
            deny.is_none()
        };
        self.is_super_user
            || self
                .on_any(Allow, operation, kind, is_undominated)
                .is_some()
    }

    /// Whether [`Self::over_kafka`] allows Describe on a topic of any name. Filter rules and the
    /// rules of a login concern only Read and Write.
    pub(super) fn describes_every_topic(&self) -> bool {
        if self.is_super_user {
            return true;
        }

        let allow = self.on_prefix(Allow, Operation::Describe, ResourceType::Topic, "");
        let deny = self.on_any(Deny, Operation::Describe, ResourceType::Topic, |_| true);
        allow.is_some() && deny.is_none()
    }

    /// Finds a topic Deny on a first level that the overflow topic may store.
    fn closing_overflow(&self, routing: &Routing, operation: Operation) -> Option<&Rule> {
        if !matches!(operation, Operation::Read | Operation::Write) {
            return None;
        }
        self.on_any(Deny, operation, ResourceType::Topic, |deny| {
            routing.may_overflow_under(&deny.acl)
        })
    }

    /// Finds a filter Deny that could match the MQTT topic of some record in `topic`.
    fn closing(&self, routing: &Routing, operation: Operation, topic: &str) -> Option<&Rule> {
        let values = Values {
            // A Kafka client may choose another id with each request.
            client: Value::Any,
            ..self.values(Deny)
        };
        let mut search = Search {
            permission: Deny,
            request: self.request(operation),
            values,
            accept: |_: &Rule| true,
        };

        let mut tries = self.filters(Deny).filter(|trie| trie.has(operation));
        tries.find_map(|trie| {
            if topic == PRESENCE_TOPIC && routing.is_presence(presence::LEVEL) {
                return search.run(trie, presence::LEVEL, Some("+"));
            }
            if has_own_topic_name(topic) {
                let own = search.run(trie, topic, Some("#"));
                return own.or_else(|| {
                    routing.routes.to_topic(topic).iter().find_map(|route| {
                        let (level, rest) = split_first_level(route.pattern.plain());
                        search.run(trie, level, rest)
                    })
                });
            }
            if topic != OVERFLOW_TOPIC {
                return None;
            }

            let mut under =
                |level: &str| search.run(trie, level, Some(routing.overflowing_rest(level)?));
            // The level `OVERFLOW_TOPIC` always overflows, and every leading wildcard matches that
            // level.
            under(OVERFLOW_TOPIC)
                .or_else(|| match values.user {
                    Value::Level(user) => under(user),
                    Value::Any | Value::Nothing => None,
                })
                .or_else(|| trie.find_first_level(&mut under))
        })
    }
}

/// Whether `acl`, which is no filter rule, closes the overflow topic without naming it.
fn closes_overflow(routing: &Routing, acl: &Acl) -> bool {
    let is_on_records = acl.resource == ResourceType::Topic
        && [Operation::Read, Operation::Write, Operation::All].contains(&acl.operation);
    is_on_records && routing.may_overflow_under(acl)
}

/// The topics that a Deny closes without naming them: `*` for all, `%u` for the one with each user's
/// name.
pub(super) fn topics_closed_by(routing: &Routing, acl: &Acl) -> Vec<String> {
    if acl.permission != Deny {
        return Vec::new();
    }
    let Some(text) = acl::filter_of(acl) else {
        if closes_overflow(routing, acl) {
            return vec![OVERFLOW_TOPIC.to_owned()];
        }
        return Vec::new();
    };

    let user = match acl.principal.strip_prefix(USER_PREFIX) {
        None | Some(WILDCARD) => None,
        Some(name) if filter::is_safe_value(name) && !Principal::user(name).is_anonymous() => {
            Some(Value::Level(name))
        }
        Some(_) => Some(Value::Any),
    };

    if user.is_none() && split_first_level(text).0 == filter::USER {
        let own = [filter::USER, OVERFLOW_TOPIC];
        let any = Values {
            user: Value::Any,
            client: Value::Any,
        };
        return with_routed(routing, own, &any.resolve(text).unwrap_or_default());
    }

    let values = Values {
        user: user.unwrap_or(Value::Any),
        client: Value::Any,
    };
    let denied = values.resolve(text).unwrap_or_default();
    let (level, _) = split_first_level(&denied);
    if filter::is_wildcard(level) {
        return vec![WILDCARD.to_owned()];
    }

    let rest = routing.overflowing_rest(level);
    let overflows = rest.is_some_and(|rest| filter::overlaps(&denied, &format!("{level}/{rest}")));
    let own = has_own_topic_name(level)
        .then_some(level)
        .or_else(|| routing.is_presence(level).then_some(PRESENCE_TOPIC));
    let closed = own.into_iter().chain(overflows.then_some(OVERFLOW_TOPIC));
    with_routed(routing, closed, &denied)
}

/// Returns `topics`, followed by the topics of the routes whose filters overlap `denied`.
fn with_routed<'a>(
    routing: &Routing,
    topics: impl IntoIterator<Item = &'a str>,
    denied: &str,
) -> Vec<String> {
    let mut closed: Vec<String> = topics.into_iter().map(str::to_owned).collect();
    for route in routing.routes.all() {
        if filter::overlaps(route.pattern.plain(), denied) && !closed.contains(&route.topic) {
            closed.push(route.topic.clone());
        }
    }
    closed
}

/// The operations that Kafka reports in `authorized_operations`.
pub(super) fn operations_of(resource: Resource<'_>) -> &'static [Operation] {
    use Operation as Op;
    match resource {
        Resource::Topic(_) => &[
            Op::Read,
            Op::Write,
            Op::Create,
            Op::Delete,
            Op::Alter,
            Op::Describe,
            Op::DescribeConfigs,
            Op::AlterConfigs,
        ],
        Resource::Group(_) => &[
            Op::Read,
            Op::Delete,
            Op::Describe,
            Op::DescribeConfigs,
            Op::AlterConfigs,
        ],
        Resource::TransactionalId(_) => &[Op::Write, Op::Describe, Op::TwoPhaseCommit],
        Resource::Metrics => &[Op::Describe],
        Resource::Cluster => &[
            Op::Create,
            Op::Alter,
            Op::Describe,
            Op::ClusterAction,
            Op::DescribeConfigs,
            Op::AlterConfigs,
            Op::IdempotentWrite,
        ],
    }
}
