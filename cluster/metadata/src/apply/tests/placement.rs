//! Drains, removals, assignments and surplus copies (R34, R44).

use super::{
    cluster::{Cluster, ID, Restart, id},
    *,
};
use crate::{
    AssignmentAction, AssignmentChange, FeatureLevel, ReplacementSegment, SegmentCopy, SurplusCopy,
};

/// A sealed segment that is durable on 1, 2 and 3, and an open one on `next`.
fn rolled<const N: usize>(next: [i32; N]) -> Cluster {
    let mut cluster = Cluster::two_of_three();
    let level = FeatureLevel::V2;
    let raised = cluster
        .log
        .apply(&Command::SetFeatureLevel { level, at_ms: None });
    raised.expect("raised");
    roll(&mut cluster, 10, next);
    cluster
}

fn roll<const N: usize>(cluster: &mut Cluster, end: i64, next: [i32; N]) {
    let mut seal = cluster.planned(end);
    (seal.durable, seal.next) = (cluster.open().isr.clone(), cluster.next(next));
    cluster.apply_planned(seal).expect("sealed");
}

fn only(answer: Result<Applied, ApplyError>) -> Result<(), ApplyError> {
    match answer {
        Ok(
            Applied::CopiesChanged { mut results } | Applied::AssignmentsAltered { mut results },
        ) => results.pop().expect("one result"),
        other => panic!("{other:?}"),
    }
}

fn copy_of(cluster: &Cluster, broker: i32) -> Vec<SegmentCopy> {
    let (image, member) = (&cluster.log.image, cluster.now(broker));
    vec![SegmentCopy::of(image, ID, cluster.sealed(), member)]
}

fn add(cluster: &mut Cluster, copies: Vec<SegmentCopy>) -> Result<(), ApplyError> {
    let durable = Command::MarkDurable {
        copies: copies.clone(),
    };
    only(cluster.log.apply(&Command::AddComplete { copies }))?;
    only(cluster.log.apply(&durable))
}

fn release(cluster: &mut Cluster, broker: i32) -> Result<(), ApplyError> {
    let copies = vec![SurplusCopy {
        partition: ID,
        segment: cluster.sealed().id,
        broker: id(broker),
    }];
    only(cluster.log.apply(&Command::ReleaseCopies { copies }))
}

fn drain(cluster: &mut Cluster, broker: i32) -> Result<(), ApplyError> {
    let (broker, on) = (id(broker), true);
    let command = Command::SetDecommissioning { broker, on };
    cluster.log.apply(&command).map(drop)
}

fn remove(cluster: &mut Cluster, broker: i32, force: bool) -> Result<(), ApplyError> {
    let member = cluster.now(broker);
    let command = Command::RemoveBroker { member, force };
    cluster.log.apply(&command).map(drop)
}

fn assign(cluster: &mut Cluster, action: AssignmentAction) -> Result<(), ApplyError> {
    let partition = ID;
    let changes = vec![AssignmentChange { partition, action }];
    only(cluster.log.apply(&Command::AlterAssignments { changes }))
}

fn to<const N: usize>(brokers: [i32; N]) -> AssignmentAction {
    AssignmentAction::Assign(brokers.map(id).to_vec())
}

#[test]
fn a_drained_broker_keeps_its_copy_until_another_has_one_and_cannot_return_once_removed() {
    let mut cluster = rolled([1, 2, 4]);
    let broker = id(3);
    assert_eq!(drain(&mut cluster, 3), Ok(()));
    assert_eq!(
        drain(&mut cluster, 2),
        Err(ApplyError::DrainInProgress { broker })
    );
    assert_eq!(
        release(&mut cluster, 3),
        Err(ApplyError::NotSurplus { broker })
    );
    assert_eq!(
        remove(&mut cluster, 3, true),
        Err(ApplyError::NotDrained { broker })
    );
    let copies = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, copies), Ok(()));
    assert_eq!(release(&mut cluster, 3), Ok(()));
    assert_eq!(cluster.complete(), [1, 2, 4]);
    assert_eq!(remove(&mut cluster, 3, false), Ok(()));
    let returned = cluster.restart(3, Restart::Intact);
    assert_eq!(returned, Err(ApplyError::Removed { node: broker }));
    assert!(cluster.restart(3, Restart::OtherDirectory).is_ok());
}

#[test]
fn a_corrupt_copy_counts_neither_for_a_release_nor_for_a_removal_until_it_is_repaired() {
    let mut cluster = rolled([1, 2, 4]);
    let level = FeatureLevel::V3;
    let raised = cluster
        .log
        .apply(&Command::SetFeatureLevel { level, at_ms: None });
    raised.expect("raised");
    let copies = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, copies), Ok(()));
    for broker in [1, 2, 4] {
        let copies = copy_of(&cluster, broker);
        let marked = cluster.log.apply(&Command::MarkCorrupt { copies });
        assert_eq!(only(marked), Ok(()));
    }
    cluster.fence(3);
    let last = remove(&mut cluster, 3, false);
    assert!(matches!(last, Err(ApplyError::LastCopy { .. })), "{last:?}");
    for broker in [1, 2, 4] {
        let rejected = ApplyError::NotSurplus { broker: id(3) };
        assert_eq!(release(&mut cluster, 3), Err(rejected));
        let copies = copy_of(&cluster, broker);
        assert_eq!(add(&mut cluster, copies), Ok(()));
    }
    assert_eq!(release(&mut cluster, 3), Ok(()));
}

#[test]
fn a_corrupt_copy_does_not_survive_in_the_plan_of_a_recovery() {
    let mut cluster = rolled([1, 2, 4]);
    let level = FeatureLevel::V3;
    let raised = cluster
        .log
        .apply(&Command::SetFeatureLevel { level, at_ms: None });
    raised.expect("raised");
    let copies = copy_of(&cluster, 1);
    let marked = cluster.log.apply(&Command::MarkCorrupt { copies });
    assert_eq!(only(marked), Ok(()));
    let lost = |survivor: i32| {
        let record = cluster.record();
        let loss = crate::recovery::loss(&cluster.log.image, ID, record, &[id(survivor)].into());
        loss.map_or(0, |loss| loss.sealed.len())
    };
    assert_eq!((lost(1), lost(2)), (1, 0));
}

#[test]
fn a_drain_leaves_enough_live_brokers_for_min_insync() {
    let mut cluster = rolled([1, 2, 3]);
    cluster.fence(4);
    cluster.fence(3);
    let (topic, have, need) = ("t1".to_owned(), 1, 2);
    let rejected = ApplyError::BreaksMinInsync { topic, have, need };
    assert_eq!(drain(&mut cluster, 2), Err(rejected));
}

#[test]
fn the_last_complete_copy_is_removed_only_by_force() {
    let mut cluster = rolled([4, 1]);
    for broker in [1, 2, 3] {
        cluster.fence(broker);
    }
    assert_eq!(remove(&mut cluster, 1, false), Ok(()));
    assert_eq!(remove(&mut cluster, 2, false), Ok(()));
    let last = remove(&mut cluster, 3, false);
    assert!(matches!(last, Err(ApplyError::LastCopy { .. })), "{last:?}");
    assert_eq!(cluster.complete(), [3]);
    assert_eq!(remove(&mut cluster, 3, true), Ok(()));
    let record = cluster.log.image.partition(ID).expect("a partition");
    assert_eq!((record.log_start.0, record.segments.len()), (10, 1));
}

#[test]
fn a_segment_is_lost_once_all_its_replicas_are_removed_and_stays_so_when_an_id_returns() {
    let mut cluster = rolled([4, 3]);
    roll(&mut cluster, 20, [1, 2]);
    let lost = |cluster: &Cluster| {
        let record = cluster.log.image.partition(ID).expect("a partition");
        let segments = record.segments.iter();
        segments.map(|it| record.is_lost(it)).collect::<Vec<_>>()
    };
    cluster.fence(3);
    cluster.fence(4);
    assert_eq!(remove(&mut cluster, 3, true), Ok(()));
    assert_eq!(lost(&cluster), [false; 3]);
    assert_eq!(remove(&mut cluster, 4, true), Ok(()));
    assert_eq!(lost(&cluster), [false, true, false]);
    assert!(cluster.restart(4, Restart::OtherDirectory).is_ok());
    assert_eq!(lost(&cluster), [false, true, false]);
}

#[test]
fn a_late_add_complete_does_not_count_a_released_copy() {
    let mut cluster = rolled([1, 2, 4]);
    let late = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, late.clone()), Ok(()));
    roll(&mut cluster, 10, [1, 2, 3]);
    assert_eq!(release(&mut cluster, 4), Ok(()));
    let rejected = add(&mut cluster, late);
    assert!(matches!(rejected, Err(ApplyError::StaleVersion { .. })));
    assert_eq!(cluster.complete(), [1, 2, 3]);
}

#[test]
fn a_late_compaction_does_not_count_a_broker_that_was_released_and_came_back() {
    let mut cluster = rolled([1, 2, 4]);
    let compaction = |cluster: &mut Cluster| {
        let mut command = crate::apply::tests::replacement(&mut cluster.log, ID, 0, 1);
        if let Command::ReplaceSegments { new, .. } = &mut command {
            new.complete = vec![cluster.now(4), cluster.now(1)];
            new.observed = Some(ReplacementSegment::versions_of(
                [cluster.sealed()].into_iter(),
            ));
        }
        command
    };
    let copy = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, copy), Ok(()));
    let late = compaction(&mut cluster);
    roll(&mut cluster, 10, [1, 2, 3]);
    assert_eq!(release(&mut cluster, 4), Ok(()));
    roll(&mut cluster, 10, [1, 2, 4]);
    let copy = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, copy), Ok(()));
    let rejected = cluster.log.apply(&late);
    assert!(matches!(rejected, Err(ApplyError::StaleVersion { .. })));
    let fresh = compaction(&mut cluster);
    assert_eq!(cluster.log.apply(&fresh), Ok(Applied::SegmentsReplaced));
}

#[test]
fn a_late_add_complete_does_not_count_a_copy_that_went_with_its_partition() {
    let mut cluster = rolled([1, 2, 4]);
    let late = copy_of(&cluster, 4);
    // Empty segments leave no record, so broker 4 deletes the partition, and then gets it anew.
    roll(&mut cluster, 10, [1, 2, 3]);
    roll(&mut cluster, 10, [1, 2, 4]);
    let broker = id(4);
    assert_eq!(
        add(&mut cluster, late),
        Err(ApplyError::NotReplica { broker })
    );
    let fresh = copy_of(&cluster, 4);
    assert_eq!(add(&mut cluster, fresh), Ok(()));
}

#[test]
fn a_reassignment_ends_once_everything_has_moved_and_sets_the_replication_factor() {
    let mut cluster = rolled([1, 2, 3]);
    let too_few = assign(&mut cluster, to([4]));
    assert!(matches!(too_few, Err(ApplyError::BreaksMinInsync { .. })));
    assert_eq!(assign(&mut cluster, to([2, 1])), Ok(()));
    let busy = drain(&mut cluster, 2);
    assert!(matches!(
        busy,
        Err(ApplyError::ReassignmentInProgress { .. })
    ));
    roll(&mut cluster, 10, [2, 1]);
    let early = assign(&mut cluster, AssignmentAction::Finish);
    assert_eq!(early, Err(ApplyError::AssignmentChanged));
    assert_eq!(release(&mut cluster, 3), Ok(()));
    assert_eq!(assign(&mut cluster, AssignmentAction::Finish), Ok(()));
    let topic = cluster.log.image.topic("t1").expect("created");
    assert_eq!(topic.replication_factor, 2);
    let nothing = assign(&mut cluster, AssignmentAction::Cancel);
    assert_eq!(nothing, Err(ApplyError::NoReassignment));
}

#[test]
fn a_cancellation_goes_back_to_all_replicas_though_one_was_missing_from_the_open_segment() {
    let mut cluster = rolled([1, 2]);
    assert_eq!(assign(&mut cluster, to([1, 2, 4])), Ok(()));
    assert_eq!(assign(&mut cluster, AssignmentAction::Cancel), Ok(()));
    let record = cluster.log.image.partition(ID).expect("created");
    assert_eq!(record.assigned(), [1, 2, 3].map(id));
}
