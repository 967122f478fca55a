use mainstem_record::PartitionIndex;
use uuid::Uuid;

use super::*;

const SITE: &str = "site/{s}/device/{d}/{rest...}";

fn pattern(filter: &str, key: &str) -> RoutePattern {
    RoutePattern::parse(filter, Some(key).filter(|key| !key.is_empty())).expect("valid")
}

fn partition(topic: u128) -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::from_u128(topic)),
        index: PartitionIndex(0),
    }
}

fn boundary(version: u64, offsets: &[(u128, i64)], is_settled: bool) -> Boundary {
    let of_topic = |(topic, end): &(u128, i64)| (partition(*topic).topic, vec![Offset(*end)]);
    Boundary {
        version,
        offsets: offsets.iter().map(of_topic).collect(),
        is_settled,
        is_fenced: false,
    }
}

fn route(filter: &str, topic: &str) -> MqttRoute {
    MqttRoute {
        pattern: pattern(filter, ""),
        topic: topic.to_owned(),
        partitions: 1,
        from_now: false,
        admits_producers: false,
        added: boundary(1, &[], true),
        removed: None,
    }
}

#[test]
fn malformed_filters_and_keys_are_rejected_with_the_reason() {
    let (long, deep) = ("a".repeat(1025), "a/".repeat(32));
    for (filter, key, reason) in [
        ("", None, "1 to 1024 bytes"),
        (long.as_str(), None, "1 to 1024 bytes"),
        (deep.as_str(), None, "more than 32 levels"),
        ("a\n", None, "control character"),
        ("a/{b", None, "invalid level"),
        ("a/x{b}", None, "invalid level"),
        ("a/{}", None, "invalid level"),
        ("a/b+", None, "invalid level"),
        ("a/{b...}/c", None, "must be the last level"),
        ("#/c", None, "must be the last level"),
        ("{a}/{a}", None, "{a} more than once"),
        ("{a}", Some(""), "1 to 1024 bytes"),
        ("{a}", Some("{b}"), "does not name"),
        ("{a}", Some("{a...}"), "does not name"),
        ("{a}", Some("{a"), "unmatched brace"),
        ("{a}", Some("a}"), "unmatched brace"),
        ("{a}", Some("{a}{a}"), "{a} more than once"),
    ] {
        let error = RoutePattern::parse(filter, key).expect_err(filter);
        assert!(error.to_string().contains(reason), "{filter}: {error}");
    }
}

#[test]
fn a_key_gives_its_topic_back_if_it_has_all_wildcards() {
    for (filter, template, topic, key, is_reversible) in [
        (SITE, "", "site/a/device/b/t", "site/a/device/b/t", false),
        (SITE, "{d}", "site/a/device/b/t", "b", false),
        (SITE, "{s}-{d}/{rest}", "site/a/device/b/t", "a-b/t", false),
        (
            SITE,
            "{d}/{s}/{rest}",
            "site/a/device/b/t/u",
            "b/a/t/u",
            true,
        ),
        (SITE, "{d}/{s}/{rest...}", "site/a/device/b", "b/a", true),
        (SITE, "{d}/{s}/{rest}", "site/a/device/b/", "b/a/", true),
        ("/cmd/{d}/set", "id:{d}", "/cmd/7/set", "id:7", true),
        ("cmd/{rest...}", "{rest}", "cmd", "", true),
        ("{all...}", "{all}", "/a/b", "/a/b", true),
        ("cmd/+/{d}", "{d}", "cmd/a/b", "b", false),
    ] {
        let (pattern, mut back) = (pattern(filter, template), String::new());
        assert_eq!(pattern.key(topic), key, "{template}");
        assert_eq!(
            pattern.topic_of(key, &mut back),
            is_reversible,
            "{template}"
        );
        assert!(!is_reversible || back == topic, "{template}: {back}");
    }
    for key in ["7", "id:7/8"] {
        assert!(!pattern("cmd/{d}", "id:{d}").topic_of(key, &mut String::new()));
    }
}

#[test]
fn the_first_active_route_that_matches_wins_also_after_storing() {
    let removed = MqttRoute {
        removed: Some(boundary(9, &[(1, 5)], true)),
        ..route("a/#", "removed")
    };
    let routes = [
        removed,
        route("{d}/temp", "temps"),
        route("a/{rest...}", "a"),
        route("/x/+", "slash"),
        route("$aws/#", "aws"),
    ];
    let table = RouteTable::from(routes.map(Arc::new).to_vec());
    let stored = serde_json::to_vec(&table).expect("encode");
    let read: RouteTable = serde_json::from_slice(&stored).expect("decode");
    assert_eq!((&read, read.version()), (&table, 9));
    for (topic, expected) in [
        ("a/temp", Some("temps")),
        ("a/temp/1", Some("a")),
        ("a", Some("a")),
        ("/temp", Some("temps")),
        ("/x/", Some("slash")),
        ("/x", None),
        ("$aws/temp", Some("aws")),
        ("$other/temp", None),
    ] {
        let found = read.find(topic).map(|route| route.topic.as_str());
        assert_eq!(found, expected, "{topic}");
    }
}

#[test]
fn both_topics_accept_records_until_a_boundary_is_settled() {
    let held = |route: &MqttRoute, name: &str, id: u128| -> Vec<i64> {
        let is_held = |at: &i64| route.held_at(name, partition(id), Offset(*at));
        (0..6).filter(is_held).collect()
    };
    let mut route = route("old/#", "new");
    route.added = boundary(1, &[(1, 2)], false);
    assert_eq!(held(&route, "new", 1), [2, 3, 4, 5]);
    assert!(held(&route, "old", 2).is_empty());
    route.added = boundary(1, &[(1, 2), (2, 1)], true);
    assert_eq!(held(&route, "old", 2), [1, 2, 3, 4, 5]);
    route.removed = Some(boundary(2, &[(2, 3)], false));
    assert_eq!(held(&route, "new", 1), [2, 3, 4, 5]);
    assert_eq!(held(&route, "old", 2), [1, 2]);
    route.removed = Some(boundary(2, &[(1, 4), (2, 3)], true));
    assert_eq!(held(&route, "new", 1), [2, 3]);
    assert!(held(&route, "new", 3).is_empty(), "created again");
}

#[test]
fn routes_of_one_filter_keep_their_order_when_the_oldest_makes_room() {
    let list = |versions: [u64; 3]| {
        Vec::from(versions.map(|version| {
            Arc::new(MqttRoute {
                added: boundary(version, &[], true),
                ..route("a/#", "t")
            })
        }))
    };
    let table = RouteTable::from(list([1, 2, 3]));
    let mut next = table.all().to_vec();
    next.remove(0);
    next.extend(list([2, 3, 4]).pop());
    assert_eq!(table.changed_to(next), RouteTable::from(list([2, 3, 4])));
}
