//! The rules of one login, with the user name and client id filled in. The first matching rule
//! decides.
//!
//! A rule may hold for only some *kinds* of an action: QoS levels, and for publishes the RETAIN flag.
//! Kinds are bits, so one pass over the list decides all that are asked for.

use mainstem_broker_core::{LoginRights, LoginRule};
use mainstem_broker_mapping::{QoS, filter, topic};

use super::narrowing::{NARROWED_BYTES_MAX, NARROWED_FILTERS_MAX};
use crate::{Operation, USER_NAME_BYTES_MAX};

/// The placeholder for the client id in a rule.
pub(crate) const CLIENT_ID: &str = "${clientid}";
/// The placeholder for the user's name in a rule.
pub(crate) const USER_NAME: &str = "${username}";
/// The prefix of the placeholder for an attribute in `client_attrs`.
pub(crate) const ATTRIBUTE: &str = "${client_attrs.";
/// The bits of all three QoS levels.
pub(crate) const ANY_QOS: u8 = 0b111;
/// The distance in bits between the kinds of retained publishes and of other publishes.
const RETAINED_SHIFT: u8 = 3;

/// The QoS and the RETAIN flag of a publish, on which the rules of a login may depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishKind(pub(super) u8);

#[derive(Debug)]
pub(super) struct List(Box<[Entry]>);

#[derive(Debug)]
struct Entry {
    is_allow: bool,
    is_exact: bool,
    /// True if the rule's first level has neither a wildcard nor a placeholder.
    has_literal_level: bool,
    publishes: u8,
    subscriptions: u8,
    /// `None` matches every topic, including topics that begin with `$`.
    filter: Option<Box<str>>,
}

/// The kinds that the list allows, denies, and leaves to the stored ACLs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outcome {
    allowed: u8,
    denied: u8,
    open: u8,
}

/// The part of a subscription that the list grants.
pub(super) struct Granted {
    /// The granted filters, which may overlap.
    pub(super) filters: Vec<String>,
    /// Whether the stored Allows can add nothing.
    pub(super) is_final: bool,
}

/// The bit of one QoS level.
pub(super) fn only(qos: QoS) -> u8 {
    1 << qos as u8
}

/// The QoS bits of the subscriptions that can deliver a message at `qos`.
pub(super) fn at_least(qos: QoS) -> u8 {
    (ANY_QOS << qos as u8) & ANY_QOS
}

/// Replaces the placeholders in `level`. Returns `None` if a placeholder has no usable value. The
/// values are not searched for further placeholders.
fn fill(mut level: &str, user: Option<&str>, client: Option<&str>) -> Option<String> {
    let mut filled = String::new();
    while let Some(at) = level.find("${") {
        let (text, rest) = level.split_at(at);
        let (value, rest) = match rest.strip_prefix(USER_NAME) {
            Some(rest) => (user?, rest),
            None => (client?, rest.strip_prefix(CLIENT_ID)?),
        };
        filled.extend([text, value]);
        level = rest;
    }
    Some(filled + level)
}

/// Asserts for the fuzzer that, for any names, every compiled filter is legal and no name widens an
/// allow.
pub(crate) fn check_compiled(rights: &LoginRights) {
    let wildcards = |text: &str| text.matches(['+', '#']).count();
    let allows = rights.rules.iter().filter(|rule| rule.is_allow);
    let written: usize = allows.map(|rule| wildcards(&rule.topic)).sum();
    for name in ["a", "+", "#", "a/b", USER_NAME, ""] {
        let mut granted = 0;
        for entry in &List::compile(rights, name, Some(name)).0 {
            let own = entry.filter.as_deref().unwrap_or("any");
            assert!(topic::is_legal_filter(own));
            granted += usize::from(entry.is_allow) * wildcards(own);
        }
        assert!(granted <= written);
    }
}

// === impl PublishKind ===

impl PublishKind {
    /// A publish of unknown kind, which is allowed only if every kind is.
    pub const UNKNOWN: Self = Self(ANY_QOS | ANY_QOS << RETAINED_SHIFT);

    /// The kind of one publish.
    #[inline]
    pub fn new(qos: QoS, retain: bool) -> Self {
        Self(only(qos) << (RETAINED_SHIFT * u8::from(retain)))
    }
}

// === impl Outcome ===

impl Outcome {
    /// The verdict if one allowed kind suffices. `None` if the stored ACLs must decide.
    pub(super) fn for_any(self) -> Option<bool> {
        (self.allowed != 0 || self.open == 0).then_some(self.allowed != 0)
    }

    /// The verdict if all kinds must be allowed. `None` if the stored ACLs must decide.
    pub(super) fn for_all(self) -> Option<bool> {
        (self.denied != 0 || self.open == 0).then_some(self.denied == 0)
    }
}

// === impl Entry ===

impl Entry {
    fn everything(is_allow: bool) -> Self {
        Self {
            is_allow,
            is_exact: false,
            has_literal_level: false,
            publishes: PublishKind::UNKNOWN.0,
            subscriptions: ANY_QOS,
            filter: None,
        }
    }

    /// Compiles one rule with its topic as written.
    fn literal(rule: &LoginRule) -> Self {
        let publishes = match rule.retain {
            Some(false) => rule.qos,
            Some(true) => rule.qos << RETAINED_SHIFT,
            None => rule.qos | rule.qos << RETAINED_SHIFT,
        };
        let (level, _) = topic::split_first_level(&rule.topic);
        Self {
            is_allow: rule.is_allow,
            is_exact: rule.is_exact,
            has_literal_level: !filter::is_wildcard(level) && !level.contains("${"),
            publishes: if rule.on_publish { publishes } else { 0 },
            subscriptions: if rule.on_subscribe { rule.qos } else { 0 },
            filter: Some(rule.topic.as_str().into()),
        }
    }

    /// Compiles one rule with its placeholders filled. An unusable name never grants more: an allow
    /// is dropped, and a deny covers everything from that level on.
    fn filled(rule: &LoginRule, user: Option<&str>, client: Option<&str>) -> Option<Self> {
        let levels = rule.topic.split('/');
        let mut filled: Vec<String> = levels
            .clone()
            .map_while(|level| fill(level, user, client))
            .collect();
        let is_whole = filled.len() == levels.count();
        if !is_whole && rule.is_allow {
            return None;
        }
        if !is_whole && !filled.is_empty() {
            filled.push("#".to_owned());
        }
        Some(Self {
            is_exact: rule.is_exact && is_whole,
            filter: (!filled.is_empty()).then(|| filled.join("/").into()),
            ..Self::literal(rule)
        })
    }

    fn kinds(&self, operation: Operation) -> u8 {
        match operation {
            Operation::Write => self.publishes,
            Operation::Read => self.subscriptions,
            _ => 0,
        }
    }

    /// Whether the entry matches all of a topic or filter.
    fn covers(&self, asked: &str) -> bool {
        self.filter.as_deref().is_none_or(|own| {
            if self.is_exact {
                own == asked
            } else {
                filter::covers(own, asked)
            }
        })
    }

    /// Whether the entry matches some topic of `asked`. An exact rule with a wildcard matches only
    /// `asked` itself.
    fn touches(&self, asked: &str) -> bool {
        self.filter.as_deref().is_none_or(|own| {
            if self.is_exact && own.contains(['+', '#']) {
                own == asked
            } else {
                filter::overlaps(own, asked)
            }
        })
    }
}

// === impl List ===

impl List {
    pub(super) fn compile(rights: &LoginRights, user: &str, client: Option<&str>) -> Self {
        let is_usable =
            |value: &&str| value.len() <= USER_NAME_BYTES_MAX && filter::is_safe_value(value);
        let user = Some(user).filter(is_usable);
        let client = client.filter(is_usable);
        let mut entries = Vec::from_iter(rights.allows_all.then(|| Entry::everything(true)));
        for rule in &rights.rules {
            // As in EMQX, `eq` takes a placeholder literally. A deny also covers the filled topic,
            // which its author may have meant. A deny with an attribute is already followed by a
            // filled copy, because attributes are known only during the login.
            if rule.is_exact {
                entries.push(Entry::literal(rule));
            }
            let has_names = rule.topic.contains("${") && !rule.topic.contains(ATTRIBUTE);
            if !rule.is_exact || (!rule.is_allow && has_names) {
                entries.extend(Entry::filled(rule, user, client));
            }
        }
        entries.extend(rights.denies_rest.then(|| Entry::everything(false)));
        Self(entries.into())
    }

    /// Whether the list begins by allowing everything.
    pub(super) fn allows_all(&self) -> bool {
        let first = self.0.first();
        first.is_some_and(|first| first.is_allow && first.filter.is_none())
    }

    /// Whether a subscription's QoS can change what the list grants.
    pub(super) fn depends_on_qos(&self) -> bool {
        self.0
            .iter()
            .any(|entry| !matches!(entry.subscriptions, 0 | ANY_QOS))
    }

    fn decide(&self, operation: Operation, kinds: u8, matches: impl Fn(&Entry) -> bool) -> Outcome {
        let mut outcome = Outcome {
            allowed: 0,
            denied: 0,
            open: kinds,
        };
        for entry in &self.0 {
            let decided = entry.kinds(operation) & outcome.open;
            if decided == 0 || !matches(entry) {
                continue;
            }
            if entry.is_allow {
                outcome.allowed |= decided;
            } else {
                outcome.denied |= decided;
            }
            outcome.open &= !decided;
            if outcome.open == 0 {
                break;
            }
        }
        outcome
    }

    /// Whether the list allows a publish. `None` leaves the decision to the stored ACLs.
    pub(super) fn publish(&self, topic: &str, kind: PublishKind) -> Option<bool> {
        let matches = |entry: &Entry| entry.covers(topic);
        self.decide(Operation::Write, kind.0, matches).for_all()
    }

    /// Like [`Self::publish`], for a delivery to a subscription at one of the QoS `levels`. An
    /// exact allow admits every message that its filter delivers.
    pub(super) fn deliver(&self, topic: &str, levels: u8) -> Option<bool> {
        let matches = |entry: &Entry| match &entry.filter {
            Some(own) if entry.is_allow => filter::covers(own, topic),
            _ => entry.covers(topic),
        };
        self.decide(Operation::Read, levels, matches).for_any()
    }

    /// Decides on a filter as a whole: an allow must cover the filter before a deny overlaps it.
    pub(super) fn whole(&self, operation: Operation, asked: &str, kinds: u8) -> Outcome {
        self.decide(operation, kinds, |entry| {
            if entry.is_allow {
                entry.covers(asked)
            } else {
                entry.touches(asked)
            }
        })
    }

    /// Whether an allow of subscriptions covers `asked`, and spells out the first level.
    pub(super) fn reads_by_name(&self, asked: &str) -> bool {
        self.0.iter().any(|entry| {
            entry.is_allow
                && entry.has_literal_level
                && entry.subscriptions != 0
                && entry
                    .filter
                    .as_deref()
                    .is_some_and(|own| filter::covers(own, asked))
        })
    }

    /// Whether any rule denies this operation.
    pub(super) fn denies_some(&self, operation: Operation) -> bool {
        self.0
            .iter()
            .any(|entry| !entry.is_allow && entry.kinds(operation) != 0)
    }

    /// Returns the part of a subscription that the list grants at one of the QoS `levels`. A
    /// partial deny is left to [`Self::deliver`], and so is the whole decision if there are too
    /// many parts.
    pub(super) fn subscribe(&self, asked: &str, mut levels: u8) -> Granted {
        let mut filters = Vec::new();
        let mut bytes = 0;
        let finally = |filters| Granted {
            filters,
            is_final: true,
        };

        for entry in &self.0 {
            if entry.subscriptions & levels == 0 {
                continue;
            }

            let covers = entry.covers(asked);
            if !entry.is_allow {
                levels &= if covers {
                    !entry.subscriptions
                } else {
                    ANY_QOS
                };
                if levels == 0 {
                    return finally(if entry.is_exact { Vec::new() } else { filters });
                }
                continue;
            }

            // An exact allow of one topic is also a part of a wider filter.
            let own = entry
                .filter
                .as_deref()
                .filter(|own| !entry.is_exact || !own.contains(['+', '#']));
            if let Some(part) = own.and_then(|own| filter::intersection(asked, own)) {
                bytes += part.len();
                filters.push(part);
            }
            if covers || filters.len() > NARROWED_FILTERS_MAX || bytes > NARROWED_BYTES_MAX {
                return finally(vec![asked.to_owned()]);
            }
        }

        Granted {
            filters,
            is_final: false,
        }
    }
}
