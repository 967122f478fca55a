//! Topics that are restored from the store.

use super::*;
use crate::{
    FeatureLevel,
    command::{RestoredPartition, RestoredTopic},
    image::{ManifestRef, NO_END, TierRecord},
};

const END: Offset = Offset(100);
const EPOCH: LeaderEpoch = LeaderEpoch(5000);

fn prepared() -> (Log, RestoredTopic) {
    let mut log = Log::with_broker();
    log.image.feature_level = FeatureLevel::V2;
    let partition = RestoredPartition {
        records_end: None,
        restored_ms: None,
        segment: NewSegment {
            replicas: vec![BROKER],
            ..new_segment(log.fresh())
        },
        base: END.plus(UNCLEAN_GAP),
        epoch: EPOCH,
        log_start: Offset(7),
        tier: Some(TierRecord {
            manifest: Some(ManifestRef {
                key: "key".to_owned(),
                digest: [1; 16],
            }),
            end: END,
            ..TierRecord::empty(1 << 32)
        }),
        sealed: Vec::new(),
    };
    let topic = RestoredTopic {
        layers: None,
        offset_floor: None,
        has_sparkplug_metrics: false,
        id: TopicId(Uuid::from_u128(1)),
        name: "t1".to_owned(),
        origin: TopicOrigin::Mqtt,
        replication_factor: 1,
        configs: [("remote.storage.enable".to_owned(), "true".to_owned())].into(),
        partitions: vec![partition],
        overflow_levels: vec!["level".to_owned()],
        first_producer_id: 1 << 32,
    };
    (log, topic)
}

fn restore(log: &mut Log, topic: RestoredTopic) -> Result<Applied, ApplyError> {
    let topic = Box::new(topic);
    log.apply(&Command::RestoreTopic { topic })
}

#[test]
fn restored_partition_continues_above_a_hole_at_which_old_epochs_end() {
    let (mut log, topic) = prepared();
    assert_eq!(restore(&mut log, topic), Ok(Applied::TopicCreated));
    let record = log.image.partition(partition(1, 0)).expect("partition");
    assert_eq!(record.tiered_range(), Some(Offset(7)..END));
    assert_eq!(record.local_start(), END.plus(UNCLEAN_GAP));
    let old = LeaderEpoch(9);
    assert_eq!(record.end_of_epoch(old), Some((old, END)));
    assert_eq!(record.end_of_epoch(EPOCH), Some((EPOCH, NO_END)));
    assert_eq!(log.image.routes["level"].target, RouteTarget::Overflow);
    let (first, count) = (1 << 32, 1);
    let allocated = log.apply(&Command::AllocateProducerIds { count });
    assert_eq!(allocated, Ok(Applied::ProducerIds { first, count }));
}

#[test]
fn topic_that_is_created_after_a_restore_starts_at_its_epoch() {
    let (mut log, topic) = prepared();
    log.image.feature_level = FeatureLevel::V3;
    assert_eq!(restore(&mut log, topic), Ok(Applied::TopicCreated));
    assert!(log.create(2, 1).is_ok());
    let record = log.image.partition(partition(2, 0)).expect("partition");
    assert_eq!(record.epoch(), EPOCH);
}

#[test]
fn rejected_restore_changes_nothing() {
    let faults: [fn(&mut Log, &mut RestoredTopic); 7] = [
        |log, topic| log.image.tier.deleted_topics.extend([topic.id]),
        |log, _| assert!(log.create(1, 1).is_ok()),
        |_, topic| topic.configs.clear(),
        |_, topic| topic.partitions[0].base = END,
        |_, topic| topic.partitions[0].log_start = Offset(i64::MAX),
        |_, topic| topic.partitions[0].tier.as_mut().expect("tiered").manifest = None,
        |_, topic| topic.partitions[0].segment.replicas.clear(),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let (mut log, mut topic) = prepared();
        fault(&mut log, &mut topic);
        let mut before = log.image.clone();
        assert!(restore(&mut log, topic).is_err(), "fault {number}");
        before.version = log.image.version;
        assert_eq!(log.image, before, "fault {number}");
    }
}

#[test]
fn segments_of_a_backup_precede_the_gap_and_must_be_in_order() {
    let (mut log, mut topic) = prepared();
    log.image.feature_level = FeatureLevel::V3;
    let segment = |number: i32, base, end| crate::RestoredSegment {
        id: mainstem_record::SegmentId(Uuid::from_u128(900 + number as u128)),
        base,
        end,
        epoch: LeaderEpoch(number),
        bytes: 100,
        newest: mainstem_record::TimestampMs(1),
        digest: [1; 16],
        by: BROKER,
        gap_end: None,
    };
    let first = segment(1, Offset(7), Offset(50));
    topic.partitions[0].tier = None;
    topic.partitions[0].sealed = vec![first, segment(2, Offset(49), END)];
    assert_eq!(
        restore(&mut log, topic.clone()),
        Err(ApplyError::InvalidRange)
    );
    topic.partitions[0].sealed = vec![first, segment(2, Offset(50), END)];
    assert_eq!(restore(&mut log, topic), Ok(Applied::TopicCreated));
    let record = log.image.partition(partition(1, 0)).expect("partition");
    assert_eq!(crate::invariants::check_chain(&record.segments), Ok(()));
    let old = LeaderEpoch(9);
    assert_eq!(record.end_of_epoch(old), Some((LeaderEpoch(2), END)));
    assert_eq!(
        record
            .gaps(Offset(7))
            .count(Offset(7)..END.plus(UNCLEAN_GAP)),
        93
    );
}

#[test]
fn gap_of_a_restore_is_forgotten_once_the_log_start_has_passed_it() {
    let (mut log, mut topic) = prepared();
    log.image.feature_level = FeatureLevel::V4;
    let segment = crate::RestoredSegment {
        id: mainstem_record::SegmentId(Uuid::from_u128(900)),
        base: Offset(7),
        end: END,
        epoch: LeaderEpoch(1),
        bytes: 100,
        newest: mainstem_record::TimestampMs(1),
        digest: [1; 16],
        by: BROKER,
        gap_end: Some(Offset(20)),
    };
    topic.partitions[0].tier = None;
    topic.partitions[0].sealed = vec![segment];
    assert_eq!(restore(&mut log, topic), Ok(Applied::TopicCreated));
    for (log_start, gaps) in [(Offset(19), 1), (Offset(20), 0)] {
        let partition = partition(1, 0);
        let command = Command::SetLogStart {
            partition,
            log_start,
        };
        assert!(log.apply(&command).is_ok());
        let record = log.image.partition(partition).expect("partition");
        assert_eq!(record.restore_gaps.len(), gaps);
        assert_eq!(record.gaps(log_start).count(log_start..END), 80);
    }
}
