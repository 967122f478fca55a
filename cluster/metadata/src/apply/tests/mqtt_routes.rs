//! The operator's MQTT routes.

use super::*;
use crate::{
    FeatureLevel,
    apply::{MQTT_ROUTES_KEPT_MAX, MQTT_ROUTES_MAX},
    mqtt_routes::{
        Boundary, MqttRoute, RestoreStep, RouteChange, RoutePattern, RouteTable, TopicOffsets,
        restore_order, restore_place, topics_digest,
    },
    snapshot,
};

fn with_topic() -> Log {
    let mut log = Log::with_broker();
    let level = FeatureLevel::V2;
    log.apply(&Command::SetFeatureLevel { level, at_ms: None })
        .expect("set");
    log.create(1, 1).expect("create");
    log
}

fn alter(log: &mut Log, change: RouteChange) -> Result<Applied, ApplyError> {
    log.apply(&Command::AlterMqttRoutes { change })
}

fn add(log: &mut Log, expected: u64) -> Result<Applied, ApplyError> {
    let change = RouteChange::Add {
        expected,
        pattern: RoutePattern::parse("a/{b}", Some("{b}")).expect("valid"),
        topic: partition(1, 0).topic,
        from_now: false,
        admits_producers: false,
        offsets: TopicOffsets::new(),
        before: None,
    };
    alter(log, change)
}

fn ends(end: i64) -> TopicOffsets {
    TopicOffsets::from([(partition(1, 0).topic, vec![Offset(end)])])
}

#[test]
fn a_removed_route_keeps_its_first_boundary_until_its_topic_is_deleted() {
    let mut log = with_topic();
    add(&mut log, 0).expect("add");
    let added = log.image.version;
    assert_eq!(add(&mut log, 0), Err(ApplyError::MqttRoutesChanged));
    let removal = RouteChange::Remove {
        expected: added,
        route: added,
        offsets: TopicOffsets::new(),
    };
    alter(&mut log, removal).expect("remove");
    let boundary = log.image.version;
    for offsets in [ends(5), ends(9)] {
        alter(&mut log, RouteChange::Settle { boundary, offsets }).expect("settle");
    }
    let stored = snapshot::encode(&log.image).expect("encode");
    assert_eq!(snapshot::decode(&stored).expect("decode"), log.image);
    let routes = &log.image.mqtt_routes;
    assert!(routes.find("a/b").is_none());
    let last = routes.all()[0].last_change();
    assert_eq!((last.is_settled, &last.offsets), (true, &ends(5)));

    let id = partition(1, 0).topic;
    log.apply(&Command::DeleteTopic { id }).expect("delete");
    assert!(log.image.mqtt_routes.is_empty());
}

#[test]
fn a_full_list_forgets_only_removed_routes_without_records() {
    let removed_at = |end| Boundary {
        version: 1,
        offsets: ends(end),
        is_settled: true,
        is_fenced: false,
    };
    for (count, removed, is_added) in [
        (MQTT_ROUTES_MAX - 1, None, true),
        (MQTT_ROUTES_MAX, None, false),
        (MQTT_ROUTES_KEPT_MAX, Some(removed_at(5)), false),
        (MQTT_ROUTES_KEPT_MAX, Some(removed_at(0)), true),
    ] {
        let mut log = with_topic();
        add(&mut log, 0).expect("add");
        let first = MqttRoute::clone(&log.image.mqtt_routes.all()[0]);
        let route = Arc::new(MqttRoute { removed, ..first });
        log.image.mqtt_routes = Arc::new(RouteTable::from(vec![route; count]));
        let version = log.image.mqtt_routes.version();
        let result = add(&mut log, version);
        let is_full = matches!(result, Err(ApplyError::MqttRouteLimit { .. }));
        assert_eq!((result.is_ok(), is_full), (is_added, !is_added), "{count}");
    }
}

#[test]
fn a_restore_puts_narrower_routes_in_front_and_keeps_their_ages() {
    let at = |version| Boundary {
        version,
        offsets: TopicOffsets::new(),
        is_settled: true,
        is_fenced: false,
    };
    let route = |filter: &str, added: u64, removed: Option<u64>| MqttRoute {
        pattern: RoutePattern::parse(filter, None).expect("valid"),
        topic: "t".to_owned(),
        partitions: 1,
        from_now: true,
        admits_producers: false,
        added: at(added),
        removed: removed.map(at),
    };
    let own = [route("#", 1, None)];
    let source = [
        route("a/b", 2, None),
        route("a/#", 1, Some(3)),
        route("a/c", 4, None),
    ];
    let mut log = with_topic();
    let level = FeatureLevel::V3;
    log.apply(&Command::SetFeatureLevel { level, at_ms: None })
        .expect("set");
    for routes in [&own[..], &source[..]] {
        for (index, route, step) in restore_order(&log.image, routes) {
            if step == RestoreStep::Removal {
                let route = log.image.mqtt_routes.all()[1].added.version;
                alter(&mut log, RouteChange::RestoreRemoval { route }).expect("removal");
                continue;
            }
            let change = RouteChange::Restore {
                expected: log.image.mqtt_routes.version(),
                route: Box::new(route.clone()),
                existing: None,
                before: restore_place(&log.image, routes, index),
                topics: topics_digest(&log.image),
            };
            alter(&mut log, change).expect("restore");
        }
    }
    let all = log.image.mqtt_routes.all();
    let filters: Vec<_> = all.iter().map(|it| it.pattern.plain()).collect();
    assert_eq!(filters, ["a/b", "a/#", "a/c", "#"]);
    let changes = [
        &all[1].added,
        &all[0].added,
        all[1].last_change(),
        &all[2].added,
    ];
    assert!(changes.is_sorted_by(|one, next| one.version < next.version));

    // A resumed restore repeats the step.
    let (route, table) = (all[1].added.version, log.image.mqtt_routes.clone());
    alter(&mut log, RouteChange::RestoreRemoval { route }).expect("removal");
    assert_eq!(log.image.mqtt_routes, table);
}

#[test]
fn a_restored_route_is_rejected_if_a_topic_was_created_since_its_check() {
    let mut log = with_topic();
    let level = FeatureLevel::V3;
    log.apply(&Command::SetFeatureLevel { level, at_ms: None })
        .expect("set");
    let change = RouteChange::Restore {
        expected: log.image.mqtt_routes.version(),
        route: Box::new(MqttRoute {
            pattern: RoutePattern::parse("a/#", None).expect("a filter"),
            topic: "fleet".to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: Boundary::default(),
            removed: None,
        }),
        existing: None,
        before: None,
        topics: topics_digest(&log.image),
    };
    log.create(2, 1).expect("create");
    assert_eq!(alter(&mut log, change), Err(ApplyError::MqttRoutesChanged));
}

#[test]
fn a_restored_route_outlives_another_topic_with_the_name_of_its_own() {
    for (offsets, is_kept) in [(TopicOffsets::new(), true), (ends(5), false)] {
        let mut log = with_topic();
        let (level, id) = (FeatureLevel::V3, partition(1, 0).topic);
        log.apply(&Command::SetFeatureLevel { level, at_ms: None })
            .expect("set");
        let change = RouteChange::Restore {
            expected: 0,
            route: Box::new(MqttRoute {
                pattern: RoutePattern::parse("a/#", None).expect("a filter"),
                topic: log.image.topic_by_id(id).expect("a topic").name.clone(),
                partitions: 1,
                from_now: true,
                admits_producers: false,
                added: Boundary::default(),
                removed: Some(Boundary {
                    offsets,
                    ..Boundary::default()
                }),
            }),
            existing: None,
            before: None,
            topics: None,
        };
        alter(&mut log, change).expect("restore");
        log.apply(&Command::DeleteTopic { id }).expect("delete");
        assert_eq!(log.image.mqtt_routes.all().len(), usize::from(is_kept));
    }
}
