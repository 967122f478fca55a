//! Topics that reuse the name of a deleted one.

use super::*;
use crate::{FeatureLevel, snapshot};

/// Creates topic 1, rolls its second partition up to epoch 3, and replaces it by topic 2 of the same name.
fn recreated(level: FeatureLevel) -> Log {
    let mut log = Log::with_broker();
    log.apply(&Command::SetFeatureLevel { level, at_ms: None })
        .expect("set");
    log.create(1, 2).expect("create");
    for _ in 0..3 {
        log.seal_now(partition(1, 1), 5);
    }
    let id = partition(1, 0).topic;
    log.apply(&Command::DeleteTopic { id }).expect("delete");
    let stored = snapshot::encode(&log.image).expect("encode");
    log.image = snapshot::decode(&stored).expect("decode");
    let first = vec![new_segment(log.fresh())];
    log.apply(&creation(2, "t1", first)).expect("create");
    log
}

#[test]
fn every_partition_of_a_reused_name_starts_above_the_earlier_epochs() {
    let mut log = recreated(FeatureLevel::V2);
    let more = Command::CreatePartitions {
        topic: partition(2, 0).topic,
        expected_count: 1,
        add: vec![new_segment(log.fresh())],
    };
    log.apply(&more).expect("add");
    log.create(3, 1).expect("another name");
    let epoch = |id| log.image.partition(id).expect("partition").epoch().0;
    let ids = [partition(2, 0), partition(2, 1), partition(3, 0)];
    assert_eq!(ids.map(epoch), [4, 4, 0]);
    assert!(log.image.epoch_floors.is_empty());

    let record = log.image.partition(partition(2, 0)).expect("partition");
    let end = |epoch| record.end_of_epoch(LeaderEpoch(epoch)).map(|(_, end)| end);
    assert_eq!([end(3), end(4)], [Some(Offset::ZERO), Some(crate::NO_END)]);
}

/// Nodes of level 1 apply the same commands, and must reach the same state.
#[test]
fn level_1_restarts_at_epoch_0_and_stores_nothing_new() {
    let log = recreated(FeatureLevel::V1);
    assert_eq!(log.chain(partition(2, 0))[0].epoch, LeaderEpoch(0));
    let stored = snapshot::encode(&log.image).expect("encode");
    let stored = String::from_utf8(stored).expect("JSON");
    assert!(stored.starts_with(r#"{"format":3,"#), "{stored}");
    for field in ["feature_level", "epoch_floors", "first_epoch"] {
        assert!(!stored.contains(field), "{stored}");
    }
}
