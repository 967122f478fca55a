//! Changes of topics that move MQTT topics: added partitions, and a topic for an overflowed level.

use std::sync::Arc;

use super::*;
use crate::{
    FeatureLevel,
    apply::MQTT_ROUTES_KEPT_MAX,
    mqtt_routes::{CLOSURE_TOPIC, RouteChange, TopicOffsets},
    snapshot,
};

fn at_level(level: FeatureLevel) -> Log {
    let mut log = Log::with_broker();
    log.apply(&Command::SetFeatureLevel { level, at_ms: None })
        .expect("set");
    log
}

/// Adds a partition to the topic `t1`, and returns the version of that change.
fn grow(log: &mut Log, expected_count: i32) -> u64 {
    let command = Command::CreatePartitions {
        topic: partition(1, 0).topic,
        expected_count,
        add: vec![new_segment(log.fresh())],
    };
    log.apply(&command).expect("grow");
    log.image.version
}

fn settle(log: &mut Log, boundary: u64, offsets: TopicOffsets) {
    let change = RouteChange::Settle { boundary, offsets };
    log.apply(&Command::AlterMqttRoutes { change })
        .expect("settle");
}

/// Sends the first level `name` to the overflow topic, and then creates an open topic of that name.
fn create_overflowed(log: &mut Log, id: u128, name: &str) -> Result<Applied, ApplyError> {
    let level = name.to_owned();
    let target = RouteTarget::Overflow;
    log.apply(&Command::DecideRoute { level, target })
        .expect("decide");

    let create = creation(id, name, vec![new_segment(log.fresh())]);
    let command = Box::new(create.with_choices(Default::default(), FeatureLevel::V8));
    log.apply(&Command::CreateOpenTopic { command })
}

fn assert_snapshot_is_whole(log: &Log) {
    let stored = snapshot::encode(&log.image).expect("encode");
    assert_eq!(snapshot::decode(&stored).expect("decode"), log.image);
}

#[test]
fn added_partitions_are_not_recorded_below_level_8() {
    let mut log = at_level(FeatureLevel::V7);
    log.create(1, 1).expect("create");
    grow(&mut log, 1);
    assert_eq!(*log.image.mqtt_routes, Default::default());
}

#[test]
fn a_repartition_is_kept_while_records_precede_it() {
    let mut log = at_level(FeatureLevel::V8);
    let id = partition(1, 0).topic;
    log.create(1, 1).expect("create");
    let without_records = grow(&mut log, 1);
    settle(&mut log, without_records, TopicOffsets::new());
    let with_records = grow(&mut log, 2);
    for end in [5, 9] {
        settle(&mut log, with_records, [(id, vec![Offset(end)])].into());
    }
    let unsettled = grow(&mut log, 3);

    let table = &log.image.mqtt_routes;
    let versions = table.repartitions_of(id).map(|kept| kept.boundary.version);
    assert_eq!(Vec::from_iter(versions), [with_records, unsettled]);
    assert_eq!(table.repartition_ends(id), [[Offset(5)]]);
    assert_eq!(table.version(), unsettled);
    assert_snapshot_is_whole(&log);

    log.apply(&Command::DeleteTopic { id }).expect("delete");
    assert!(log.image.mqtt_routes.repartitions().is_empty());
}

#[test]
fn an_open_topic_takes_its_level_until_it_is_deleted() {
    let mut log = at_level(FeatureLevel::V8);
    let id = partition(1, 0).topic;
    create_overflowed(&mut log, 1, "t1").expect("create");
    assert_eq!(log.image.routes["t1"].target, RouteTarget::OwnTopic(id));
    assert!(log.image.mqtt_routes.unsettled()[0].is_move());
    assert_snapshot_is_whole(&log);

    log.apply(&Command::DeleteTopic { id }).expect("delete");
    assert_eq!(log.image.routes["t1"].target, RouteTarget::Overflow);
}

#[test]
fn creating_the_overflow_topic_keeps_the_mark() {
    let mut log = at_level(FeatureLevel::V8);
    create_overflowed(&mut log, 1, CLOSURE_TOPIC).expect("create");
    let mark = &log.image.routes[CLOSURE_TOPIC];
    assert_eq!(mark.target, RouteTarget::Overflow);
    assert!(log.image.mqtt_routes.is_empty());
}

#[test]
fn a_topic_is_not_created_without_room_for_its_move() {
    let mut log = at_level(FeatureLevel::V8);
    log.create(2, 1).expect("create");
    create_overflowed(&mut log, 1, "t1").expect("create");
    let mut kept = (*log.image.mqtt_routes.closures()[0]).clone();
    let removed = kept.removed.as_mut().expect("ended");
    removed.offsets = [(partition(2, 0).topic, vec![Offset(5)])].into();
    let full = Vec::from_iter(std::iter::repeat_n(Arc::new(kept), MQTT_ROUTES_KEPT_MAX));
    log.image.mqtt_routes = Arc::new(full.into());

    let result = create_overflowed(&mut log, 3, "t3");
    assert!(matches!(result, Err(ApplyError::MqttRouteLimit { .. })));
    assert!(log.image.topic("t3").is_none());
    assert_eq!(log.image.routes["t3"].target, RouteTarget::Overflow);
}
