//! What each command does, and when it is refused; the model of the log that the tests share.

mod cluster;
mod moves;
mod mqtt_routes;
mod placement;
mod random;
mod recreation;
mod restarts;
mod restore;
mod seals;
mod tier;
mod topics;
mod walks;

use std::collections::BTreeMap;

use mainstem_record::{
    BrokerId, Incarnation, LeaderEpoch, Member, Offset, PartitionIndex, SegmentId, TimestampMs,
    UNCLEAN_GAP,
};
use uuid::Uuid;

use super::*;
use crate::{
    FeatureLevel,
    command::{NewSegment, Opened, ReplacementSegment, SealAndOpenSingle},
    image::{Endpoint, Roles, SegmentFlush, SegmentRecord, SegmentState, TopicOrigin},
};

const BROKER: BrokerId = BrokerId(1);

/// Applies one command after the other, as the log would.
#[derive(Default)]
struct Log {
    image: Image,
    index: u64,
    ids: u128,
}

impl Log {
    fn with_broker() -> Self {
        let mut log = Self::default();
        log.register().expect("register");
        log
    }

    fn apply(&mut self, command: &Command) -> Result<Applied, ApplyError> {
        self.index += 1;
        let applied = apply(&mut self.image, self.index, command);
        if matches!(command, Command::AlterMqttRoutes { .. }) {
            let table = &*self.image.mqtt_routes;
            let list: Vec<_> = table.with_closures().cloned().collect();
            let rebuilt = crate::mqtt_routes::RouteTable::from(list);
            assert_eq!(
                *table,
                rebuilt.with_repartitions(table.repartitions().to_vec())
            );
        }
        applied
    }

    fn fresh(&mut self) -> SegmentId {
        self.ids += 1;
        SegmentId(Uuid::from_u128(self.ids))
    }

    fn register(&mut self) -> Result<Applied, ApplyError> {
        let expected = self
            .image
            .brokers
            .get(&BROKER)
            .map(|broker| broker.incarnation);
        self.apply(&registration(BROKER, 7, expected))
    }

    fn create(&mut self, topic: u128, partitions: usize) -> Result<Applied, ApplyError> {
        let new = (0..partitions).map(|_| new_segment(self.fresh())).collect();
        let command = creation(topic, &format!("t{topic}"), new);
        self.apply(&command)
    }

    /// A seal of the open segment that is right in every field.
    fn seal(&mut self, id: PartitionId, records: i64) -> Option<SealAndOpenSingle> {
        let next = self.fresh();
        let incarnation = self.image.brokers.get(&BROKER)?.incarnation;
        let open = self.image.partition(id)?.active()?;
        Some(SealAndOpenSingle {
            partition: id,
            segment: open.id,
            version: open.version,
            end: open.base.plus(records),
            bytes: records.unsigned_abs() * 100,
            max_timestamp: TimestampMs(1),
            digest: Some([3; 16]),
            next,
            leader: BROKER,
            leader_incarnation: incarnation,
        })
    }

    fn seal_now(&mut self, id: PartitionId, records: i64) -> Opened {
        let seal = self.seal(id, records).expect("open segment");
        self.seal_one(seal).expect("sealed")
    }

    fn seal_one(&mut self, seal: SealAndOpenSingle) -> Result<Opened, ApplyError> {
        match self.apply(&Command::SealAndOpenSingle { seals: vec![seal] }) {
            Ok(Applied::SealedAndOpened { mut results }) => results.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn chain(&self, id: PartitionId) -> Vec<SegmentRecord> {
        let partition = self.image.partition(id).expect("partition");
        partition.segments.iter().cloned().collect()
    }
}

fn registration(broker: BrokerId, dir: u128, expected: Option<Incarnation>) -> Command {
    let at = Endpoint {
        host: "localhost".to_owned(),
        port: 9092,
    };
    Command::RegisterBroker {
        broker,
        directory_id: Uuid::from_u128(dir),
        expected,
        listeners: BTreeMap::from([("kafka".to_owned(), at)]),
        peer: None,
        roles: Roles::default(),
        intact: None,
        directory_life: None,
        request: Uuid::nil(),
    }
}

fn new_segment(id: SegmentId) -> NewSegment {
    NewSegment {
        id,
        replicas: vec![],
        leader: None,
        flush: SegmentFlush::Os,
    }
}

fn creation(topic: u128, name: &str, partitions: Vec<NewSegment>) -> Command {
    Command::CreateTopic {
        id: TopicId(Uuid::from_u128(topic)),
        name: name.to_owned(),
        internal: false,
        origin: TopicOrigin::Admin,
        replication_factor: 1,
        configs: BTreeMap::new(),
        partitions,
        leader: BROKER,
    }
}

fn partition(topic: u128, index: i32) -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::from_u128(topic)),
        index: PartitionIndex(index),
    }
}

/// What every image must be.
fn check_invariants(image: &Image) {
    assert_eq!(image.topics.len(), image.topics_by_id.len());
    let counted = crate::image::TopicIndex::of(image.topics_by_id.values());
    assert_eq!(image.topic_index, counted);
    let reversed = crate::image::ReverseIndex::of(&image.routes, &image.security);
    assert_eq!(image.reverse_index, reversed);
    for (name, id) in &image.topics {
        let topic = image.topic_by_id(*id).expect("topic of a name");
        assert_eq!((&topic.name, topic.id), (name, *id));
        assert!(!topic.partitions.is_empty());
        for partition in &topic.partitions {
            check_chain(partition);
        }
    }
    for route in image.routes.values() {
        if let RouteTarget::OwnTopic(id) = route.target {
            assert!(
                image.topic_by_id(id).is_some(),
                "route to a topic that is gone"
            );
        }
        assert!(route.since_version <= image.version);
    }
}

fn check_chain(partition: &PartitionRecord) {
    let chain: Vec<&SegmentRecord> = partition.segments.iter().collect();
    assert!(
        partition.log_start >= chain[0].base,
        "log starts before its first segment"
    );
    for pair in chain.windows(2) {
        // I-SEAL-4.
        if pair[0].lossy {
            assert!(pair[1].base >= pair[0].base.plus(UNCLEAN_GAP), "no gap");
        } else {
            assert_eq!(pair[0].end, Some(pair[1].base), "gap");
        }
        assert!(pair[0].epoch < pair[1].epoch, "epochs");
        assert!(pair[0].end > Some(pair[0].base), "empty sealed segment");
        assert_ne!(pair[0].id, pair[1].id);
    }
    let (last, sealed) = chain.split_last().expect("chain is not empty");
    assert!(
        sealed
            .iter()
            .all(|segment| segment.state == SegmentState::Sealed)
    );
    assert!(last.state.is_open() && last.end.is_none());
    assert_eq!(partition.active().map(|open| open.id), Some(last.id));
}

fn replacement(log: &mut Log, id: PartitionId, from: usize, count: usize) -> Command {
    let fresh = log.fresh();
    let chain = log
        .image
        .partition(id)
        .map(|found| found.segments.clone())
        .unwrap_or_default();
    let old: Vec<&SegmentRecord> = chain.iter().skip(from).take(count).collect();
    let last = old.last();
    Command::ReplaceSegments {
        partition: id,
        old: old.iter().map(|segment| segment.id).collect(),
        new: ReplacementSegment {
            id: fresh,
            base: old.first().map_or(Offset::ZERO, |segment| segment.base),
            end: last.and_then(|segment| segment.end).unwrap_or(Offset::ZERO),
            epoch: last.map_or(LeaderEpoch::NONE, |segment| segment.epoch),
            clean_end: last.and_then(|segment| segment.end).unwrap_or(Offset::ZERO),
            bytes: 1,
            max_timestamp: TimestampMs(2),
            digest: None,
            complete: vec![],
            observed: None,
        },
    }
}

#[test]
fn registering_is_compare_and_set_and_stops_what_the_broker_led() {
    let mut log = Log::with_broker();
    log.create(1, 2).expect("create");
    let stale = log.apply(&registration(BROKER, 7, None));
    assert_eq!(
        stale,
        Err(ApplyError::StaleIncarnation {
            current: Some(Incarnation(1))
        })
    );
    let taken = log.apply(&registration(BrokerId(2), 7, None));
    assert_eq!(taken, Err(ApplyError::DirectoryTaken { owner: BROKER }));
    let mut listeners = registration(BROKER, 7, Some(Incarnation(1)));
    if let Command::RegisterBroker { listeners, .. } = &mut listeners {
        listeners.insert(
            "mqtt".to_owned(),
            Endpoint {
                host: String::new(),
                port: 1883,
            },
        );
    }
    assert_eq!(log.apply(&listeners), Err(ApplyError::InvalidEntries));

    let before = log.seal(partition(1, 0), 3).expect("seal");
    assert_eq!(
        log.register(),
        Ok(Applied::Registered {
            incarnation: Incarnation(2)
        })
    );
    let open = log
        .image
        .partition(partition(1, 1))
        .expect("partition")
        .active()
        .expect("open");
    assert_eq!((open.state, open.version), (SegmentState::Sealing, 1));
    assert_eq!(
        log.seal_one(before),
        Err(ApplyError::StaleVersion { current: 1 })
    );
    let opened = log.seal_now(partition(1, 0), 3);
    assert_eq!((opened.base, opened.epoch), (Offset(3), LeaderEpoch(1)));
    let chain = log.chain(partition(1, 0));
    assert_eq!(chain[0].state, SegmentState::Sealed);
    assert_eq!(chain[1].leader_incarnation, Incarnation(2));
    assert_eq!(chain[1].isr, [Member::new(BROKER, Incarnation(2))]);
}

#[test]
fn a_sideline_belongs_to_level_5_and_ends_with_its_incarnation() {
    let mut log = Log::with_broker();
    log.image.feature_level = crate::FeatureLevel::V5;
    let slow = crate::Sideline::SlowDisk {
        sync_ms: 510,
        peers_sync_ms: 2,
    };
    let command = Command::SetSideline {
        member: Member::new(BROKER, Incarnation(1)),
        sideline: Some(slow.clone()),
    };
    assert_eq!(command.feature_level(), crate::FeatureLevel::V5);
    let stored = |log: &Log| serde_json::to_string(&log.image.brokers[&BROKER]).expect("encode");
    assert!(!stored(&log).contains("sideline"));
    log.apply(&command).expect("a current broker");
    assert_eq!(log.image.sidelined(BROKER), Some(&slow));
    let field = r#""sideline":{"SlowDisk":{"sync_ms":510,"peers_sync_ms":2}}"#;
    assert!(stored(&log).contains(field));
    log.register().expect("register");
    log.apply(&command).expect_err("a stale incarnation");
    assert_eq!(log.image.sidelined(BROKER), None);
}

#[test]
fn from_level_9_a_sidelining_leaves_two_brokers_in_service() {
    let set = |id: i32, is_sidelined: bool| Command::SetSideline {
        member: Member::new(BrokerId(id), Incarnation(1)),
        sideline: is_sidelined.then(|| crate::Sideline::Cut {
            peers: [BrokerId(id % 3 + 1)].into(),
        }),
    };
    let mut log = Log::default();
    for id in 1..=3 {
        let command = registration(BrokerId(id), id as u128, None);
        log.apply(&command).expect("register");
    }

    log.image.feature_level = FeatureLevel::V8;
    for id in 1..=3 {
        log.apply(&set(id, true)).expect("old entries replay");
    }

    log.image.feature_level = FeatureLevel::V9;
    log.apply(&set(1, true)).expect("new evidence");
    log.apply(&set(1, false)).expect("a return");
    log.apply(&set(2, false)).expect("a return");
    let too_few = Err(ApplyError::TooFewMembers { have: 1, need: 2 });
    assert_eq!(log.apply(&set(2, true)), too_few);
    assert_eq!(log.image.sidelined(BrokerId(2)), None);

    log.apply(&set(3, false)).expect("a return");
    let member = Member::new(BROKER, Incarnation(1));
    log.apply(&Command::FenceBroker { member }).expect("fence");
    log.apply(&set(2, true)).expect("a fenced broker counts");
}

#[test]
fn a_restart_keeps_the_free_space_of_the_same_directory() {
    let mut log = Log::with_broker();
    log.image.feature_level = crate::FeatureLevel::V3;
    let sound = crate::DiskState::default().with_free_percent(5);
    let disk = crate::DiskState {
        fault: Some(crate::DiskFault::Full),
        ..sound
    };
    let member = Member::new(BROKER, Incarnation(1));
    let reported = log.apply(&Command::SetDiskState { member, disk });
    reported.expect("a current broker");
    let disk_of = |log: &Log| log.image.brokers.get(&BROKER).expect("known").disk;
    log.register().expect("register");
    assert_eq!(disk_of(&log), sound);
    let replaced = log.apply(&registration(BROKER, 8, Some(Incarnation(2))));
    replaced.expect("register");
    assert!(disk_of(&log).is_default());
}

#[test]
fn sealing_an_empty_segment_replaces_it() {
    let mut log = Log::with_broker();
    log.create(1, 1).expect("create");
    let id = partition(1, 0);
    log.seal_now(id, 5);
    let opened = log.seal_now(id, 0);
    assert_eq!((opened.base, opened.epoch), (Offset(5), LeaderEpoch(2)));
    let chain = log.chain(id);
    assert_eq!(chain.len(), 2);
    assert_eq!(
        (chain[0].end, chain[0].bytes, chain[0].version),
        (Some(Offset(5)), 500, 1)
    );
}

#[test]
fn sealing_below_the_log_start_restarts_the_chain_there() {
    let mut log = Log::with_broker();
    log.create(1, 1).expect("create");
    let id = partition(1, 0);
    log.seal_now(id, 5);
    let to = Command::SetLogStart {
        partition: id,
        log_start: Offset(9),
    };
    assert_eq!(
        log.apply(&to),
        Ok(Applied::LogStartSet {
            log_start: Offset(9)
        })
    );
    let opened = log.seal_now(id, 2);
    assert_eq!((opened.base, opened.epoch), (Offset(9), LeaderEpoch(2)));
    assert_eq!(log.chain(id).len(), 1);
    check_invariants(&log.image);
}

#[test]
fn seals_are_refused_one_by_one() {
    let mut log = Log::with_broker();
    log.create(1, 1).expect("create");
    let id = partition(1, 0);
    let good = log.seal(id, 5).expect("seal");
    let taken = SealAndOpenSingle {
        next: good.segment,
        ..good
    };
    assert_eq!(
        log.seal_one(taken),
        Err(ApplyError::SegmentIdTaken { id: good.segment })
    );
    let stranger = SealAndOpenSingle {
        leader: BrokerId(9),
        ..good
    };
    assert_eq!(
        log.seal_one(stranger),
        Err(ApplyError::NotReplica {
            broker: BrokerId(9)
        })
    );
    let old = SealAndOpenSingle {
        leader_incarnation: Incarnation(0),
        ..good
    };
    let current = Some(Incarnation(1));
    assert_eq!(
        log.seal_one(old),
        Err(ApplyError::StaleIncarnation { current })
    );
    let back = SealAndOpenSingle {
        end: Offset(-1),
        ..good
    };
    assert_eq!(log.seal_one(back), Err(ApplyError::InvalidRange));
    let nowhere = SealAndOpenSingle {
        partition: partition(1, 1),
        ..good
    };
    assert_eq!(
        log.seal_one(nowhere.clone()),
        Err(ApplyError::UnknownPartition)
    );

    let both = Command::SealAndOpenSingle {
        seals: vec![nowhere, good.clone()],
    };
    let Ok(Applied::SealedAndOpened { results }) = log.apply(&both) else {
        panic!("refused")
    };
    assert_eq!(results[0], Err(ApplyError::UnknownPartition));
    assert!(results[1].is_ok());
    let current = Some(good.next);
    assert_eq!(
        log.seal_one(good),
        Err(ApplyError::StaleSegment { current })
    );
}

#[test]
fn only_a_sealed_prefix_is_deleted_and_the_start_follows() {
    let mut log = Log::with_broker();
    log.create(1, 1).expect("create");
    let id = partition(1, 0);
    log.seal_now(id, 5);
    log.seal_now(id, 5);
    let ids: Vec<SegmentId> = log.chain(id).iter().map(|segment| segment.id).collect();
    let mut delete = |segments: &[SegmentId], log_start: i64| {
        let (segments, log_start) = (segments.to_vec(), Offset(log_start));
        log.apply(&Command::DeleteSegments {
            partition: id,
            segments,
            log_start,
        })
    };
    let open = Some(ids[2]);
    assert_eq!(
        delete(&ids[1..2], 0),
        Err(ApplyError::StaleSegment { current: open })
    );
    assert_eq!(delete(&[], 0), Err(ApplyError::InvalidCount));
    assert_eq!(delete(&ids, 0), Err(ApplyError::NotSealed { id: ids[2] }));
    assert_eq!(
        delete(&ids[..1], 0),
        Ok(Applied::SegmentsDeleted {
            log_start: Offset(5)
        })
    );
    assert_eq!(
        delete(&ids[1..2], 12),
        Ok(Applied::SegmentsDeleted {
            log_start: Offset(12)
        })
    );
    let back = Command::SetLogStart {
        partition: id,
        log_start: Offset(1),
    };
    assert_eq!(
        log.apply(&back),
        Ok(Applied::LogStartSet {
            log_start: Offset(12)
        })
    );
}

#[test]
fn an_internal_topic_keeps_only_its_newest_epochs_from_level_7() {
    let cases = [
        (true, FeatureLevel::V7, 256),
        (true, FeatureLevel::V6, 300),
        (false, FeatureLevel::V7, 300),
    ];
    for (is_internal, level, kept) in cases {
        let mut log = Log::with_broker();
        log.image.feature_level = level;
        let mut create = creation(1, "state", vec![new_segment(log.fresh())]);
        if let Command::CreateTopic { internal, .. } = &mut create {
            *internal = is_internal;
        }
        log.apply(&create).expect("create");

        let id = partition(1, 0);
        log.seal_now(id, 5);
        for _ in 0..300 {
            log.seal_now(id, 5);
            let merge = replacement(&mut log, id, 0, 2);
            assert_eq!(log.apply(&merge), Ok(Applied::SegmentsReplaced));
        }

        let merged = log.chain(id).remove(0);
        let earlier = merged.compaction.expect("compacted").earlier_epochs;
        assert_eq!(earlier.len(), kept);
        assert_eq!(earlier[kept - 1].epoch, LeaderEpoch(299));
    }
}

#[test]
fn compaction_replaces_neighbours_and_nothing_else() {
    let mut log = Log::with_broker();
    log.create(1, 1).expect("create");
    let id = partition(1, 0);
    for _ in 0..4 {
        log.seal_now(id, 5);
    }
    let mut bad = replacement(&mut log, id, 1, 2);
    if let Command::ReplaceSegments { new, .. } = &mut bad {
        new.end = Offset(14);
    }
    assert_eq!(log.apply(&bad), Err(ApplyError::InvalidRange));
    let with_open = replacement(&mut log, id, 3, 2);
    assert!(matches!(
        log.apply(&with_open),
        Err(ApplyError::NotSealed { .. })
    ));
    let good = replacement(&mut log, id, 1, 2);
    assert_eq!(log.apply(&good), Ok(Applied::SegmentsReplaced));
    let bounds: Vec<_> = log
        .chain(id)
        .iter()
        .map(|segment| (segment.base.0, segment.epoch.0))
        .collect();
    assert_eq!(bounds, [(0, 0), (5, 2), (15, 3), (20, 4)]);
    check_invariants(&log.image);
    // Merged again, with its neighbours on both sides: every epoch's end is still known.
    let again = replacement(&mut log, id, 0, 3);
    assert_eq!(log.apply(&again), Ok(Applied::SegmentsReplaced));
    assert_eq!(log.chain(id).len(), 2);
    let merged = log.chain(id).first().cloned().expect("a segment");
    let earlier = merged.compaction.expect("compacted").earlier_epochs;
    let ends: Vec<_> = earlier.iter().map(|it| (it.epoch.0, it.end.0)).collect();
    assert_eq!(ends, [(0, 5), (1, 10), (2, 15)]);
    let first = log.chain(id).first().map(SegmentRecord::first_epoch);
    assert_eq!(first, Some(LeaderEpoch(0)));
}
