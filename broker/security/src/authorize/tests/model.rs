//! Properties, against a model that tries every topic over a small alphabet and every ACL in turn.

use std::{collections::BTreeSet, sync::LazyLock};

use mainstem_broker_mapping::{
    filter,
    topic::{matches, split_first_level},
};
use proptest::{collection::vec, prelude::*, sample::select};

use super::{Fixture, OVERFLOW, ROLE, acl, subject};
use crate::{Acl, Operation, PatternType, Permission, Resource, Subject};

/// Each sequence of at most `depth` levels, with a leading slash.
fn tails(levels: &[&str], depth: usize) -> Vec<String> {
    let mut all = vec![String::new()];
    if depth > 0 {
        for tail in tails(levels, depth - 1) {
            all.extend(levels.iter().map(|level| format!("/{level}{tail}")));
        }
    }
    all
}

fn filters(first: &'static [&str], further: &'static [&str]) -> BoxedStrategy<String> {
    let parts = (select(first), vec(select(further), 0..3));
    let joined = parts.prop_map(|(first, mut levels)| {
        levels.insert(0, first);
        let end = levels.iter().position(|level| *level == "#");
        levels.truncate(end.map_or(levels.len(), |index| index + 1));
        levels.join("/")
    });
    let legal = joined.prop_filter("is empty", |filter| !filter.is_empty());
    legal.boxed()
}

#[test]
fn cover_and_intersection_are_those_of_the_sets_of_topics() {
    let rooted = |tails: Vec<String>| -> Vec<String> {
        let all = tails.iter().filter_map(|tail| tail.strip_prefix('/'));
        all.filter(|one| !one.is_empty()).map(Into::into).collect()
    };
    // Topics have a level that no filter names, and are one level deeper.
    let topics = rooted(tails(&["a", "", "$x", "z"], 4));
    let mut all = rooted(tails(&["a", "", "$x", "+", "#"], 3));
    all.retain(|filter| mainstem_broker_mapping::topic::is_legal_filter(filter));
    let set_of =
        |filter: &str| -> Vec<bool> { topics.iter().map(|topic| matches(filter, topic)).collect() };
    let sets: std::collections::BTreeMap<_, _> = all.iter().map(|one| (one, set_of(one))).collect();
    for (one, ones) in &sets {
        for (other, others) in &sets {
            let both: Vec<bool> = ones.iter().zip(others).map(|(a, b)| *a && *b).collect();
            assert_eq!(filter::covers(one, other), both == *others, "{one} {other}");
            let common = filter::intersection(one, other).map(|common| &sets[&common]);
            let expected = both.contains(&true).then_some(&both);
            assert!(common == expected, "{one} {other}");
        }
    }
}

/// When a record can be where it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A publish goes there.
    Published,
    /// An older publish or a Kafka producer's record is there.
    Stored,
    /// A publish may go there once its level is routed.
    Future,
}

#[derive(Debug)]
struct Record {
    topic: String,
    stored_in: Option<&'static str>,
    origin: Origin,
}

/// `a` has its topic and `b` none; `c` was routed to the overflow topic before its topic was created;
/// `d` is closed to MQTT; `e` has a topic that was created last; `_p` is opened to MQTT.
fn cluster(is_full: bool) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.route("c");
    for name in ["a", "c", "d", "_p"] {
        fixture.create_topic(name);
    }
    fixture.route("a");
    fixture.close_topic("d");
    if is_full {
        fixture.reach_topic_limit();
    }
    fixture.create_topic("e");
    fixture.route("e");
    fixture
}

/// The records that [`cluster`] can hold, without and with `is_full`.
static RECORDS: LazyLock<[Vec<Record>; 2]> = LazyLock::new(|| {
    use Origin::{Future, Published, Stored};
    let overflow = Some(OVERFLOW);
    [false, true].map(|is_full| {
        let mut places = vec![
            ("a", Some("a"), Published),
            ("c", Some("c"), Stored),
            ("e", Some("e"), Published),
            ("_p", Some("_p"), Stored),
            ("$SYS", None, Published),
        ];
        places.extend(["c", "d", "_p", "", "$x"].map(|level| (level, overflow, Published)));
        places.extend(if is_full {
            vec![("b", overflow, Published), ("e", overflow, Stored)]
        } else {
            vec![("b", Some("b"), Published), ("b", overflow, Future)]
        });
        let tails = tails(&["a", "b", "z"], 3);
        let records = places.into_iter().flat_map(|(level, stored_in, origin)| {
            tails.iter().map(move |tail| Record {
                topic: format!("{level}{tail}"),
                stored_in,
                origin,
            })
        });
        records.filter(|one| !one.topic.is_empty()).collect()
    })
});

fn acls() -> impl Strategy<Value = Acl> {
    const FIRST: &[&str] = &[
        "a", "b", "c", "d", "e", "_p", "", "$x", "$SYS", "+", "#", "%u", "%c",
    ];
    const NAMES: &[&str] = &["a", "b", "c", "e", "_p", OVERFLOW, "*", "a…", "mqtt…"];
    let filters = filters(FIRST, &["a", "b", "+", "#", "%u", "%c"]);
    let parts = (
        select(&["allow", "allow", "deny"][..]),
        select(&["User:a", "User:b", "User:*", "User:*", "Role:ops"][..]),
        select(&["read", "write", "all", "all"][..]),
        prop_oneof![
            2 => filters.prop_map(|filter| format!("mqtt:{filter}")),
            1 => select(NAMES).prop_map(str::to_owned),
        ],
        select(&["*", "*", "*", "10.0.0.1", "10.0.0.2"][..]),
    );
    parts.prop_map(|(permission, principal, operation, name, host)| {
        acl(&format!(
            "{permission} {principal} {operation} topic {name} {host}"
        ))
    })
}

/// The ACLs that bind one subject.
struct Model {
    subject: Subject,
    acls: Vec<Acl>,
}

impl Model {
    fn new(subject: &Subject, all: &BTreeSet<Acl>) -> Self {
        let name = subject.principal.name();
        let binding = all.iter().filter(|acl| {
            let is_own = acl.principal == "User:*" || acl.principal == format!("User:{name}");
            let is_of_role = acl.principal == format!("Role:{ROLE}") && name.starts_with('a');
            (is_own || is_of_role) && acl.host != "10.0.0.2"
        });
        Self {
            subject: subject.clone(),
            acls: binding.cloned().collect(),
        }
    }

    fn rules(&self, permission: Permission, operation: Operation) -> Rules {
        self.rules_with(
            permission,
            operation,
            self.subject.client_id.as_deref().unwrap(),
        )
    }

    fn rules_with(&self, permission: Permission, operation: Operation, client_id: &str) -> Rules {
        let mut rules = Rules {
            are_denies: permission == Permission::Deny,
            ..Rules::default()
        };
        let values = [("%u", self.subject.principal.name()), ("%c", client_id)];
        for acl in &self.acls {
            if acl.permission != permission || ![operation, Operation::All].contains(&acl.operation)
            {
                continue;
            }
            let Some(filter) = acl.name.strip_prefix("mqtt:") else {
                rules.topics.push(acl.clone());
                continue;
            };
            let filter = values.iter().try_fold(filter.to_owned(), |filter, value| {
                match (value.1, permission) {
                    ("a" | "b", _) => Some(filter.replace(value.0, value.1)),
                    (_, Permission::Deny) => Some(filter.replace(value.0, "+")),
                    (_, Permission::Allow) => Some(filter).filter(|one| !one.contains(value.0)),
                }
            });
            rules.filters.extend(filter);
        }
        rules
    }
}

/// Those with one permission on one operation.
#[derive(Default)]
struct Rules {
    are_denies: bool,
    topics: Vec<Acl>,
    filters: Vec<String>,
}

impl Rules {
    fn on_topic(&self, name: &str) -> bool {
        self.topics.iter().any(|acl| match acl.pattern {
            PatternType::Literal => acl.name == name || acl.name == "*",
            PatternType::Prefixed => name.starts_with(&acl.name),
        })
    }

    fn on_filter(&self, topic: &str) -> bool {
        self.filters.iter().any(|filter| matches(filter, topic))
    }

    fn on(&self, record: &Record) -> bool {
        let (level, _) = split_first_level(&record.topic);
        let is_on_overflowed_level = self.are_denies
            && record.stored_in == Some(OVERFLOW)
            && !matches!(level, "" | "$x")
            && self.on_topic(level);
        record.stored_in.is_some_and(|name| self.on_topic(name))
            || is_on_overflowed_level
            || self.on_filter(&record.topic)
    }
}

#[derive(Debug)]
struct Case {
    is_full: bool,
    subject: Subject,
    added: Vec<Acl>,
    /// How many of the first are removed again.
    removed: usize,
}

impl Case {
    fn build(&self) -> (Fixture, Model, &'static [Record]) {
        let mut fixture = cluster(self.is_full);
        for acl in &self.added {
            fixture.add([acl.clone()]);
        }
        let mut left = BTreeSet::from_iter(self.added.iter().cloned());
        for acl in self.added.iter().take(self.removed) {
            fixture.remove(acl);
            left.remove(acl);
        }
        let records = &RECORDS[usize::from(self.is_full)];
        (fixture, Model::new(&self.subject, &left), records)
    }
}

fn cases() -> impl Strategy<Value = Case> {
    let users = select(&["a", "a", "b", "a/b", "ANONYMOUS"][..]);
    let client_ids = select(&["a", "b", "b", "#", "", "$x"][..]);
    let parts = (
        any::<bool>(),
        users,
        client_ids,
        vec(acls(), 0..14),
        0..4_usize,
    );
    parts.prop_map(|(is_full, user, client_id, added, removed)| Case {
        is_full,
        subject: subject(user, client_id),
        added,
        removed,
    })
}

fn asked_filters() -> impl Strategy<Value = Vec<String>> {
    const FIRST: &[&str] = &["a", "b", "c", "d", "e", "_p", "", "$x", "$SYS", "+", "#"];
    vec(filters(FIRST, &["a", "b", "+", "#"]), 6)
}

proptest! {
    #[test]
    fn mqtt_allows_what_an_allow_matches_and_no_deny(case in cases()) {
        let (fixture, model, records) = case.build();
        let rights = fixture.mqtt(&case.subject);
        for operation in [Operation::Read, Operation::Write] {
            let allows = model.rules(Permission::Allow, operation);
            let denies = model.rules(Permission::Deny, operation);
            for record in records {
                let is_allowed = match (operation, record.stored_in) {
                    (Operation::Read, stored_in) => rights.may_read(&record.topic, stored_in),
                    (_, Some(stored_in)) => rights.may_write(&record.topic, stored_in),
                    (_, None) => continue,
                };
                prop_assert_eq!(is_allowed, allows.on(record) && !denies.on(record), "{:?}", record);
            }
        }
    }

    #[test]
    fn kafka_reaches_a_topic_exactly_if_none_of_its_records_is_denied(case in cases()) {
        let (fixture, model, records) = case.build();
        for operation in [Operation::Read, Operation::Write] {
            let allows = model.rules(Permission::Allow, operation);
            let denies = model.rules_with(Permission::Deny, operation, "+");
            for name in ["a", "c", "e", "_p", OVERFLOW] {
                let mut held = records.iter().filter(|record| record.stored_in == Some(name));
                // A prefix also matches levels that have no topic.
                let has_prefix = denies.topics.iter().any(|acl| acl.pattern == PatternType::Prefixed);
                let has_denied = held.any(|record| denies.on(record))
                    || (name == OVERFLOW && has_prefix)
                    || (name == OVERFLOW && denies.on_filter("$SYS/broker/connection/a/state"));
                prop_assert_eq!(
                    fixture.kafka(&case.subject, operation, Resource::Topic(name)),
                    allows.on_topic(name) && !has_denied,
                    "{:?} {}", operation, name
                );
            }
        }
    }

    #[test]
    fn narrowing_loses_no_readable_record(case in cases(), asked in asked_filters()) {
        let (fixture, model, records) = case.build();
        let rights = fixture.mqtt(&case.subject);
        let allows = model.rules(Permission::Allow, Operation::Read);
        let denies = model.rules(Permission::Deny, Operation::Read);
        for asked in &asked {
            let narrowed = rights.narrow(asked);
            for record in records {
                let is_kept = narrowed.iter().any(|filter| matches(filter, &record.topic));
                if !matches(asked, &record.topic) {
                    prop_assert!(!is_kept, "{} gains {:?}", asked, record);
                } else if is_kept {
                    // Only topic rules can leave more than the Allows.
                    prop_assert!(!allows.topics.is_empty() || allows.on_filter(&record.topic));
                } else if record.origin != Origin::Future || !narrowed.is_empty() {
                    let is_readable = allows.on(record) && !denies.on(record);
                    prop_assert!(!is_readable, "{} as {:?} loses {:?}", asked, narrowed, record);
                }
            }
            for (index, one) in narrowed.iter().enumerate() {
                let covering = narrowed.iter().filter(|other| filter::covers(other, one));
                prop_assert_eq!(covering.count(), 1, "{:?} at {}", narrowed, index);
            }
            let is_covered = denies.filters.iter().any(|deny| filter::covers(deny, asked));
            prop_assert!(!is_covered || narrowed.is_empty());
        }
    }

    #[test]
    fn a_shared_subscription_gets_only_readable_publishes(
        case in cases(),
        asked in asked_filters(),
    ) {
        let (mut fixture, model, records) = case.build();
        fixture.add([acl("allow User:* read group mqtt:g")]);
        let rights = fixture.mqtt(&case.subject);
        let allows = model.rules(Permission::Allow, Operation::Read);
        let denies = model.rules(Permission::Deny, Operation::Read);
        for asked in &asked {
            let may_share = rights.may_share("g", asked);
            for record in records.iter().filter(|one| one.origin == Origin::Published) {
                let is_shared = may_share && matches(asked, &record.topic);
                prop_assert!(!is_shared || (allows.on(record) && !denies.on(record)), "{:?}", record);
            }
            let is_covered = allows.filters.iter().any(|allow| filter::covers(allow, asked));
            let is_clear = (denies.topics.is_empty() || split_first_level(asked).0 == "$SYS")
                && !denies.filters.iter().any(|deny| filter::overlaps(deny, asked));
            prop_assert!(may_share || !(is_covered && is_clear), "{}", asked);
        }
    }

    #[test]
    fn removing_every_acl_leaves_no_rule(added in vec(acls(), 0..40)) {
        let mut fixture = Fixture::default();
        fixture.add(added.iter().cloned());
        for acl in &added {
            fixture.remove(acl);
        }
        let empty = Fixture::default();
        prop_assert_eq!(format!("{:?}", fixture.0.rules), format!("{:?}", empty.0.rules));
    }
}
