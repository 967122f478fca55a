//! The stated rules, case by case.

use mainstem_broker_core::internal_topics::{self, Access};

use super::{Fixture, OVERFLOW, SUPER_USER, acl, subject};
use crate::{
    Operation::{self, Create, Describe, DescribeConfigs, Read, Write},
    Resource::{self, Cluster, Group, Topic},
    ResourceType, Subject,
    authorize::{kafka::topics_closed_by, narrowing::NARROWED_FILTERS_MAX},
};

fn alice() -> Subject {
    subject("alice", "phone")
}

/// The ACLs of a row, separated by `; `.
fn fixture(acls: &str) -> Fixture {
    Fixture::with(&Vec::from_iter(acls.split_terminator("; ")))
}

#[test]
#[rustfmt::skip]
fn kafka_decides_as_the_standard_authorizer() {
    let rows: &[(&str, Operation, Resource<'_>, bool)] = &[
        ("", Describe, Topic("t"), false),
        ("allow User:alice read topic t", Read, Topic("t"), true),
        ("allow User:alice read topic t", Write, Topic("t"), false),
        ("allow User:alice read topic t", Read, Topic("t2"), false),
        ("allow User:alice read topic t", Read, Group("t"), false),
        ("allow User:bob read topic t", Read, Topic("t"), false),
        ("allow User:* all topic *", Create, Topic("t"), true),
        ("allow Role:ops read group g…", Read, Group("g1"), true),
        ("allow Role:alice read group g", Read, Group("g"), false),
        ("allow User:ops read group g", Read, Group("g"), false),
        ("allow User:alice read group *…", Read, Group("g"), false),
        ("allow User:alice read group g…", Read, Group("é"), false),
        ("allow User:alice all topic t; deny User:* read topic t…", Read, Topic("t"), false),
        ("allow User:alice all topic t; deny Role:ops all topic *", Read, Topic("t"), false),
        ("allow User:alice delete topic t", Describe, Topic("t"), true),
        ("allow User:alice create topic t", Describe, Topic("t"), false),
        ("allow User:alice alter cluster kafka-cluster", Describe, Cluster, true),
        ("allow User:alice alter cluster kafka-cluster", DescribeConfigs, Cluster, false),
        ("allow User:alice alter-configs topic t", DescribeConfigs, Topic("t"), true),
        ("allow User:alice read topic t; deny User:alice read topic t", Describe, Topic("t"), true),
        ("allow User:alice read topic t; deny User:alice describe topic t", Read, Topic("t"), true),
        ("allow User:alice read topic t 10.0.0.1", Read, Topic("t"), true),
        ("allow User:alice read topic t ::ffff:10.0.0.1", Read, Topic("t"), true),
        ("allow User:alice read topic t 10.0.0.2", Read, Topic("t"), false),
        // A filter rule is no rule on a Kafka topic.
        ("allow User:alice all topic mqtt:t/#", Read, Topic("t"), false),
        ("allow User:alice all topic mqtt:t/#", Describe, Topic("t"), false),
        ("allow User:alice all topic mqtt:t", Describe, Topic("mqtt:t"), false),
        ("allow User:* all topic *; deny User:* all topic mqtt:t/x", Write, Topic("t"), false),
        ("allow User:* all topic *; deny User:* all topic mqtt:t/x", Describe, Topic("t"), true),
        ("allow User:* all topic *; deny User:* write topic mqtt:t/x", Read, Topic("t"), true),
        ("allow User:* all group *; deny User:* all topic mqtt:#", Read, Group("t"), true),
    ];
    for (acls, operation, resource, expected) in rows {
        let is_allowed = fixture(acls).kafka(&alice(), *operation, *resource);
        assert_eq!(is_allowed, *expected, "{acls}: {operation:?} {resource}");
    }
}

#[test]
#[rustfmt::skip]
fn some_resource_is_allowed_unless_every_allow_is_dominated() {
    for (acls, expected) in [
        ("", false),
        ("allow User:alice write topic t", true),
        ("allow User:alice read topic t", false),
        ("allow User:alice write topic mqtt:#", false),
        ("allow User:alice write topic t; deny User:* write topic t", false),
        ("allow User:alice write topic t…; deny User:* write topic t", true),
        ("allow User:alice write topic ts…; deny User:* all topic t…", false),
        ("allow User:alice write topic t…; deny User:* all topic ts…", true),
        ("allow User:alice write topic *; deny User:* all topic t…", true),
        ("allow User:alice write topic *; deny User:* write topic *", false),
    ] {
        let rights = fixture(acls).rights(&alice());
        assert_eq!(rights.allows_some(Write, ResourceType::Topic), expected, "{acls}");
    }
}

#[test]
#[rustfmt::skip]
fn describing_every_topic_needs_an_allow_on_all_and_no_deny() {
    for (acls, expected) in [
        ("", false),
        ("allow User:alice describe topic *", true),
        ("allow Role:ops read topic *", true),
        ("allow User:alice create topic *", false),
        ("allow User:alice describe topic * 10.0.0.2", false),
        ("allow User:alice describe topic t…", false),
        ("allow User:alice all topic mqtt:#", false),
        ("allow User:alice all cluster kafka-cluster", false),
        ("allow User:alice all topic *; deny User:alice describe topic t", false),
        ("allow User:alice all topic *; deny Role:ops all topic t…", false),
        ("allow User:alice all topic *; deny User:* describe topic *", false),
        ("allow User:alice all topic *; deny User:alice read topic t", true),
        ("allow User:alice all topic *; deny User:bob all topic t", true),
        ("allow User:alice all topic *; deny User:alice all topic mqtt:t/#", true),
    ] {
        let fixture = fixture(acls);
        assert_eq!(fixture.rights(&alice()).describes_every_topic(), expected, "{acls}");
        assert!(!expected || fixture.kafka(&alice(), Describe, Topic("t")), "{acls}");
        assert!(fixture.rights(&subject(SUPER_USER, "c")).describes_every_topic(), "{acls}");
    }
}

#[test]
fn no_acl_opens_an_internal_topic() {
    let open = fixture("allow User:* all topic *");
    let root = subject(SUPER_USER, "c");
    let protected = internal_topics::ALL.iter();
    for declared in protected.filter(|declared| declared.access != Access::ByAcls) {
        let name = declared.name;
        for operation in Operation::VALUES.iter().copied() {
            let describes = matches!(operation, Describe | DescribeConfigs);
            let root_reads = operation == Read && declared.access == Access::Closed;
            assert_eq!(open.kafka(&alice(), operation, Topic(name)), describes);
            let as_root = open.kafka(&root, operation, Topic(name));
            assert_eq!(as_root, describes || root_reads, "{operation:?} {name}");
        }
        assert!(!fixture("").kafka(&alice(), Describe, Topic(name)));
    }
}

#[test]
fn only_a_super_user_reaches_a_clients_topic_with_a_closed_name() {
    let mut open = fixture("allow User:* all topic *");
    open.create_topic(internal_topics::SET_ASIDE);
    for operation in [Read, Write, Operation::Delete] {
        let taken = Topic(internal_topics::SET_ASIDE);
        assert!(!open.kafka(&alice(), operation, taken));
        assert!(open.kafka(&subject(SUPER_USER, "c"), operation, taken));
    }
}

#[test]
fn no_acl_binds_a_super_user() {
    let mut hostile = Fixture::default();
    for principal in ["User:*", "User:root"] {
        let resources = [
            "topic *",
            "topic mqtt:#",
            "topic mqtt:$SYS/#",
            "group *",
            "cluster kafka-cluster",
        ];
        hostile.add(resources.map(|resource| acl(&format!("deny {principal} all {resource}"))));
    }
    let root = subject(SUPER_USER, "+");
    for resource in [Topic("t"), Topic(OVERFLOW), Group("g"), Cluster] {
        assert!(hostile.kafka(&root, Read, resource));
    }
    assert!(
        hostile
            .rights(&root)
            .allows_some(Write, ResourceType::Topic)
    );
    let rights = hostile.mqtt(&root);
    assert!(rights.may_write("t/x", "t") && rights.may_create("t/x", "t"));
    assert!(rights.may_read("$SYS/x", None) && rights.may_share("g", "#"));
    assert_eq!(rights.narrow("#"), ["#"]);
}

#[test]
fn a_filter_deny_closes_the_topics_that_could_hold_a_match() {
    let mut base = fixture("allow User:* all topic *");
    for own in ["sensors", "orders", "changelog"] {
        base.create_topic(own);
    }
    base.route("sensors");
    base.route("spilled");
    base.close_topic("changelog");
    let rows: &[(&str, &[&str])] = &[
        ("sensors/secret/#", &["sensors"]),
        ("sensors/%c", &["sensors"]),
        ("orders", &["orders"]),
        ("undecided/x", &["undecided", OVERFLOW]),
        ("spilled/x", &["spilled", OVERFLOW]),
        ("changelog/x", &["changelog", OVERFLOW]),
        ("%u/x", &["alice", OVERFLOW]),
        ("/x", &[OVERFLOW]),
        ("küche/x", &[OVERFLOW]),
        ("$aws/x", &[OVERFLOW]),
        ("mqtt.messages/x", &[OVERFLOW]),
        ("$SYS/#", &[OVERFLOW]),
        ("$SYS/broker/uptime", &[]),
        ("$share/#", &[]),
        ("+/secret", &["*"]),
        ("%c/secret", &["*"]),
        ("#", &["*"]),
    ];
    let named = rows.iter().flat_map(|(_, closed)| closed.iter().copied());
    let topics: Vec<_> = named.filter(|name| *name != "*").collect();
    for (filter, closed) in rows {
        let deny = acl(&format!("deny User:alice read topic mqtt:{filter}"));
        assert_eq!(topics_closed_by(&base.0.routing, &deny), *closed);
        let mut denying = base.clone();
        denying.add([deny]);
        for name in &topics {
            let is_open = !closed.contains(name) && *closed != ["*"];
            let reads = denying.kafka(&alice(), Read, Topic(name));
            assert_eq!(reads, is_open, "{filter} {name}");
            assert!(denying.kafka(&subject("bob", "c"), Read, Topic(name)));
        }
        assert!(denying.kafka(&alice(), Read, Topic("__consumer_offsets")));
    }
    let closed_by = |text| topics_closed_by(&base.0.routing, &acl(text));
    assert_eq!(
        closed_by("deny User:* all topic mqtt:%u/x"),
        ["%u", OVERFLOW]
    );
    assert_eq!(closed_by("deny User:ANONYMOUS all topic mqtt:%u/x"), ["*"]);
    assert!(closed_by("allow User:* all topic mqtt:#").is_empty());
}

#[test]
fn a_topic_deny_covers_its_level_in_the_overflow_topic() {
    let mut base = fixture("allow User:* all topic *");
    base.route("spilled");
    for own in ["sensors", "spilled", "changelog"] {
        base.create_topic(own);
    }
    base.close_topic("changelog");

    for (name, level, closes) in [
        ("sensors", "sensors", false),
        ("spilled", "spilled", true),
        ("changelog", "changelog", true),
        ("undecided", "undecided", true),
        ("sens…", "sensible", true),
    ] {
        let deny = acl(&format!("deny User:alice all topic {name}"));
        let closed = topics_closed_by(&base.0.routing, &deny);
        assert_eq!(closed, Vec::from_iter(closes.then_some(OVERFLOW)), "{name}");

        let mut denying = base.clone();
        denying.add([deny]);
        for operation in [Read, Write] {
            assert_eq!(denying.kafka(&alice(), operation, Topic(OVERFLOW)), !closes);
        }
        assert!(denying.kafka(&alice(), Describe, Topic(OVERFLOW)));

        let (rights, topic) = (denying.mqtt(&alice()), format!("{level}/x"));
        assert!(!rights.may_read(&topic, Some(OVERFLOW)) && !rights.may_write(&topic, OVERFLOW));
        assert!(rights.narrow(&topic).is_empty());
        assert!(rights.may_read("other/x", Some(OVERFLOW)));
    }
}

#[test]
fn unsafe_names_and_ids_gain_nothing_by_placeholders() {
    let allowing = fixture("allow User:* all topic mqtt:d/%u/#; allow User:* all topic mqtt:d/%c");
    let denying = fixture("allow User:* all topic d; deny User:* all topic mqtt:d/%c");
    for value in ["#", "+", "a/b", "", "$x", "a+"] {
        let rights = allowing.mqtt(&subject(value, value));
        assert!(rights.narrow("#").is_empty(), "{value}");
        for topic in ["d/a", "d/a/b", "d/", "d/$x", "d/%u", "d/%c"] {
            assert!(!rights.may_write(topic, "d"), "{value} {topic}");
        }
        let rights = denying.mqtt(&subject("bob", value));
        assert!(!rights.may_write("d/other", "d") && rights.may_write("d/a/b", "d"));
    }
    let anonymous = allowing.mqtt(&subject("ANONYMOUS", "phone"));
    assert_eq!(anonymous.narrow("#"), ["d/phone"]);
    // A value is substituted once.
    assert_eq!(
        allowing.mqtt(&subject("%c", "x")).narrow("#"),
        ["d/%c/#", "d/x"]
    );
}

#[test]
fn an_unknown_host_or_client_id_gets_the_benefit_of_the_doubt() {
    let unknown = Subject {
        host: None,
        client_id: None,
        ..alice()
    };
    for (acls, expected) in [
        ("allow User:* write topic t 10.9.9.9", true),
        ("allow User:* write topic mqtt:t/%c", true),
        (
            "allow User:* all topic t; deny User:* all topic t ::1",
            true,
        ),
        (
            "allow User:* all topic t; deny User:* all topic mqtt:t/%c",
            true,
        ),
        (
            "allow User:* all topic t; deny User:* all topic mqtt:t/+",
            false,
        ),
    ] {
        let rights = fixture(acls).mqtt(&unknown);
        assert_eq!(rights.may_write("t/x", "t"), expected, "{acls}");
    }
}

#[test]
fn sys_topics_need_a_filter_rule_that_names_them() {
    let state = "$SYS/broker/connection/edge/state";
    let wide = fixture("allow User:* all topic *; allow User:* all topic mqtt:#").mqtt(&alice());
    assert!(!wide.may_read("$SYS/broker/uptime", None));
    assert!(!wide.may_read(state, Some(OVERFLOW)) && !wide.may_write(state, OVERFLOW));
    assert!(wide.narrow("$SYS/#").is_empty() && !wide.may_share("g", "$SYS/#"));
    assert!(wide.may_write("$aws/x", OVERFLOW));
    let named = fixture("allow User:* all topic mqtt:$SYS/#; deny User:* all topic mqtt:#");
    let named = named.mqtt(&alice());
    assert!(named.may_read("$SYS/broker/uptime", None) && named.may_write(state, OVERFLOW));
    assert_eq!(named.narrow("$SYS/+"), ["$SYS/+"]);
}

#[test]
#[rustfmt::skip]
fn creating_needs_a_filter_allow_or_create_and_no_deny_of_create() {
    for (acls, expected) in [
        ("allow User:alice write topic t", false),
        ("allow User:alice write topic mqtt:t/#", true),
        ("allow User:alice read topic mqtt:t/#", false),
        ("allow User:alice create topic t…", true),
        ("allow User:alice create cluster kafka-cluster", true),
        ("allow User:alice write topic mqtt:t/#; deny User:* create topic *", false),
        ("allow User:alice write topic mqtt:t/#; deny User:* create cluster kafka-cluster", false),
        ("allow User:alice create cluster kafka-cluster; deny User:* create topic t", false),
    ] {
        assert_eq!(fixture(acls).mqtt(&alice()).may_create("t/x", "t"), expected, "{acls}");
    }
}

#[test]
#[rustfmt::skip]
fn a_subscription_is_narrowed_to_the_allows() {
    let rows: &[(&str, &str, &[&str])] = &[
        ("", "#", &[]),
        ("allow User:* read topic mqtt:s/%u/#", "#", &["s/alice/#"]),
        ("allow User:* read topic mqtt:s/%u/#", "+/+/temp", &["s/alice/temp"]),
        ("allow User:* read topic mqtt:s/%u/#", "s/bob/#", &[]),
        ("allow User:* write topic mqtt:s/#", "s/#", &[]),
        ("allow User:* read topic mqtt:s/+; allow Role:ops read topic mqtt:s/a", "#", &["s/+"]),
        ("allow User:* read topic s; allow User:* read topic t", "+/x", &["s/x", "t/x"]),
        ("allow User:* read topic s", "t/#", &[]),
        ("allow User:* read topic s…", "sensors/#", &["sensors/#"]),
        ("allow User:* read topic s…", "#", &["#"]),
        ("allow User:* read topic __consumer_offsets", "#", &[]),
        ("allow User:* read topic mqtt.messages", "/x", &["/x"]),
        ("allow User:* read topic mqtt.messages", "+/x", &["+/x"]),
        ("allow User:* read topic mqtt.messages", "s/#", &[]),
        ("allow User:* read topic *; deny User:* read topic s", "s/#", &[]),
        ("allow User:* read topic *; deny User:* read topic s", "#", &["#"]),
        ("allow User:* read topic *; deny User:* read topic mqtt.messages", "_p/#", &["_p/#"]),
        ("allow User:* read topic *; deny User:* read topic mqtt.messages", "/#", &[]),
        ("allow User:* read topic mqtt:#; deny User:* read topic *", "#", &[]),
        ("allow User:* read topic s; deny User:* read topic mqtt:s/x/#", "s/x/+", &[]),
        ("allow User:* read topic s; deny User:* read topic mqtt:s/x/#", "s/#", &["s/#"]),
    ];
    for (acls, filter, expected) in rows {
        assert_eq!(fixture(acls).mqtt(&alice()).narrow(filter), *expected, "{acls}: {filter}");
    }
}

#[test]
fn too_many_allows_leave_a_subscription_as_it_was_asked() {
    let allow = |number| acl(&format!("allow User:* read topic mqtt:s/{number}"));
    let mut many = Fixture::default();
    many.add((0..NARROWED_FILTERS_MAX).map(allow));
    assert_eq!(many.mqtt(&alice()).narrow("#").len(), NARROWED_FILTERS_MAX);
    many.add((NARROWED_FILTERS_MAX..5000).map(allow));
    let rights = many.mqtt(&alice());
    assert_eq!(rights.narrow("#"), ["#"]);
    assert_eq!(rights.narrow("+/77"), ["s/77"]);
    assert!(rights.may_read("s/4999", Some("s")) && !rights.may_read("s/5000", Some("s")));
}

#[test]
#[rustfmt::skip]
fn sharing_needs_the_group_a_covering_allow_and_no_overlapping_deny() {
    for (acls, filter, expected) in [
        ("allow User:* read topic mqtt:s/#", "s/+", true),
        ("allow User:* read topic mqtt:s/%u", "s/+", false),
        ("allow User:* read topic s", "s/#", true),
        ("allow User:* read topic s", "+/x", false),
        ("allow User:* read topic *", "+/x", true),
        ("allow User:* read topic *; deny User:* read topic t", "+/x", false),
        ("allow User:* read topic s; deny User:* read topic mqtt:s/x", "s/+", false),
        ("allow User:* read topic s; deny User:* read topic mqtt:s/x", "s/y/#", true),
        ("allow User:* read topic s; deny User:* read group mqtt:g", "s/#", false),
    ] {
        let mut fixture = fixture(acls);
        assert!(!fixture.mqtt(&alice()).may_share("g", filter));
        fixture.add([acl("allow User:* read group mqtt:…")]);
        assert_eq!(fixture.mqtt(&alice()).may_share("g", filter), expected, "{acls}: {filter}");
    }
}

#[test]
fn the_version_moves_only_with_what_can_change_a_decision() {
    let mut fixture = fixture("allow User:* read topic mqtt:#; allow User:* read topic *");
    let first = fixture.mqtt(&alice());
    fixture.route("spilled");
    fixture.edit(|image| image.security.version += 1);
    assert_eq!(fixture.0.version, first.version());

    fixture.add([acl("allow User:bob read topic s")]);
    let (bob, second) = (fixture.mqtt(&subject("bob", "c")), fixture.mqtt(&alice()));
    assert!(second.version() > first.version() && second.decides_like(&first));
    fixture.create_topic("s");
    fixture.route("s");
    assert_eq!(fixture.0.version, second.version());

    fixture.close_topic("s");
    assert!(fixture.0.version > second.version());
    assert!(fixture.mqtt(&alice()).decides_like(&first));
    assert!(!fixture.mqtt(&subject("bob", "c")).decides_like(&bob));
    fixture.add([acl("deny Role:ops read topic mqtt:x")]);
    assert!(!fixture.mqtt(&alice()).decides_like(&first));
    assert!(first.may_read("x", Some("x")));
}

#[test]
fn single_changes_among_many_rules_take_effect() {
    let allow = |number: usize| acl(&format!("allow User:* read topic mqtt:s/{number}"));
    let mut many = Fixture::default();
    many.add((0..3000).step_by(2).map(allow));
    for number in (0..3000).step_by(7) {
        match number % 2 {
            0 => many.remove(&allow(number)),
            _ => many.add([allow(number)]),
        }
    }
    let rights = many.mqtt(&alice());
    for number in 0..3000 {
        let expected = (number % 2 == 0) != (number % 7 == 0);
        assert_eq!(rights.may_read(&format!("s/{number}"), Some("s")), expected);
    }
}
