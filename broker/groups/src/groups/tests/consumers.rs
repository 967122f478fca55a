//! Consumer groups through the service: durability, timeouts, conversions, limits and offsets.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{ErrorCode, coordinator::wire::Reader};
use mainstem_config::{GroupConfig, MigrationPolicy};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::oneshot;

use super::{
    clients::metadata,
    world::{
        TestWorld, caller, commit, commit_request, config, fetch, join_request, settle,
        sync_request,
    },
};
use crate::{
    CommitRequest, ConsumerHeartbeat, ConsumerHeartbeatAnswer, Groups, JoinAnswer, JoinRequest,
    groups::{store, subscription},
};

fn joining(member: &str) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        rebalance_timeout_ms: Some(20_000),
        topics: Some(vec!["t".to_owned()]),
        ..owning(member, 0, &[])
    }
}

fn owning(member: &str, epoch: i32, owned: &[PartitionId]) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        group: "g".to_owned(),
        member_id: member.to_owned(),
        epoch,
        owned: Some(owned.to_vec()),
        ..ConsumerHeartbeat::default()
    }
}

async fn beat(
    groups: &Groups,
    request: ConsumerHeartbeat,
) -> Result<ConsumerHeartbeatAnswer, ErrorCode> {
    let answer = groups.consumer_heartbeat(&caller(), request).await;
    answer.map_err(|error| error.code)
}

async fn members(groups: &Groups) -> Vec<String> {
    let described = groups.describe_consumer_group(&caller(), "g").await;
    let members = described.expect("a consumer group").members.into_iter();
    members.map(|member| member.member_id).collect()
}

fn group_type(groups: &Groups) -> &'static str {
    groups.list(&caller(), &[], &[]).expect("loaded")[0].group_type
}

/// The only member of a stable classic group, with an empty assignment.
async fn classic_member(groups: &Groups) -> JoinAnswer {
    let subscription = metadata(&["t".to_owned()], &Default::default());
    let request = JoinRequest {
        protocols: vec![("range".to_owned(), subscription)],
        ..join_request("g", "")
    };
    let joined = groups.join(&caller(), request).await;
    let mut request = sync_request("g", &joined);
    request.assignments.clear();
    assert_eq!(groups.sync(&caller(), request).await.error, ErrorCode::None);
    joined
}

async fn fail_over(world: &Arc<TestWorld>) {
    world.compact();
    world.lead("g", true);
    settle().await;
}

#[tokio::test]
async fn no_response_leaves_before_its_assignment_is_durable() {
    let world = TestWorld::new();
    let groups = world.start(config());
    world.stalled.send_replace(["g".to_owned()].into());
    // The second request changes nothing, but reveals what the first has changed.
    let mut answers = [joining("a"), joining("a")].map(|request| {
        let ((sender, receiver), groups) = (oneshot::channel(), groups.clone());
        world.env_spawn(async move { drop(sender.send(beat(&groups, request).await)) });
        receiver
    });
    settle().await;
    assert!(answers.iter_mut().all(|answer| answer.try_recv().is_err()));
    world.stalled.send_replace(Default::default());
    for answer in answers {
        assert_eq!(answer.await.unwrap().unwrap().assignment.unwrap().len(), 4);
    }
}

#[tokio::test]
async fn a_failed_write_leaves_no_trace_and_stable_members_go_on() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let failure = Some(ErrorCode::NotEnoughReplicas);
    let unavailable = Err(ErrorCode::CoordinatorNotAvailable);
    *world.failure.lock() = failure;
    assert_eq!(beat(&groups, joining("a")).await, unavailable);
    settle().await;
    assert_eq!(groups.count(), 0);

    *world.failure.lock() = None;
    let first = beat(&groups, joining("a")).await.unwrap();
    *world.failure.lock() = failure;
    assert_eq!(beat(&groups, joining("b")).await, unavailable);
    let again = beat(
        &groups,
        owning("a", first.epoch, &first.assignment.unwrap()),
    )
    .await;
    assert_eq!(again.map(|it| (it.epoch, it.assignment)), Ok((2, None)));
    assert_eq!(members(&groups).await, ["a"]);
}

#[tokio::test]
async fn heartbeats_of_a_stable_group_write_nothing_even_after_a_failover() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let first = beat(&groups, joining("a")).await.unwrap();
    let request = owning("a", first.epoch, &first.assignment.unwrap());
    fail_over(&world).await;
    let written = world.log.lock().len();
    world.make_topic("unrelated", 9);
    assert_eq!(beat(&groups, request).await.unwrap().epoch, first.epoch);
    assert_eq!(world.log.lock().len(), written);
}

#[tokio::test]
async fn members_are_removed_after_the_rebalance_timeout_and_the_session_timeout() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let all = beat(&groups, joining("a"))
        .await
        .unwrap()
        .assignment
        .unwrap();
    beat(&groups, joining("b")).await.unwrap();
    for _ in 0..2 {
        assert_eq!(beat(&groups, owning("a", 2, &all)).await.unwrap().epoch, 2);
        assert_eq!(members(&groups).await, ["a", "b"]);
        world.advance(Duration::from_secs(10)).await;
    }
    let late = beat(&groups, owning("a", 2, &all)).await;
    assert_eq!(late, Err(ErrorCode::UnknownMemberId));
    let heir = beat(&groups, owning("b", 3, &[])).await.unwrap();
    assert_eq!(heir.assignment, Some(all));
    world.advance(Duration::from_millis(44_999)).await;
    assert_eq!(members(&groups).await, ["b"]);
    world.advance(Duration::from_millis(1)).await;
    assert!(members(&groups).await.is_empty());
    assert_eq!(groups.coordinator.metrics.members_expired.get(), 2);
}

#[tokio::test]
async fn a_recreated_topic_is_revoked_and_assigned_again() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let old = beat(&groups, joining("a"))
        .await
        .unwrap()
        .assignment
        .unwrap();
    world.make_topic("t", 2);
    let revoking = beat(&groups, owning("a", 2, &old)).await.unwrap();
    assert_eq!((revoking.epoch, revoking.assignment), (2, Some(Vec::new())));
    let new = beat(&groups, owning("a", 2, &[])).await.unwrap().assignment;
    let ids: Vec<_> = new.unwrap().iter().map(|it| it.topic.0.as_u128()).collect();
    assert_eq!(ids, [2; 4]);
}

#[tokio::test]
async fn offsets_expire_a_retention_after_the_last_member_left_and_the_group_with_them() {
    let world = TestWorld::new();
    let groups = world.start(GroupConfig {
        consumer_session_ms: 3_600_000,
        ..config()
    });
    let generation = beat(&groups, joining("a")).await.unwrap().epoch;
    let request = CommitRequest {
        generation,
        member_id: "a".to_owned(),
        ..commit_request("g", 7)
    };
    assert_eq!(commit(&groups, request).await, ErrorCode::None);
    settle().await;
    world.advance(Duration::from_secs(1200)).await;
    assert_eq!(fetch(&groups, "g").await.offset, Offset(7));
    beat(&groups, owning("a", -1, &[])).await.unwrap();
    world.advance(Duration::from_secs(540)).await;
    assert_eq!(fetch(&groups, "g").await.offset, Offset(7));
    world.advance(Duration::from_secs(60)).await;
    assert_eq!((groups.count(), world.survivors().len()), (0, 0));
}

#[tokio::test]
async fn a_downgraded_group_still_rebalances_after_a_failover() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let id = classic_member(&groups).await.member_id;
    let generation = beat(&groups, joining("a")).await.unwrap().epoch;
    fail_over(&world).await;
    assert_eq!(members(&groups).await, ["a", &id]);
    beat(&groups, owning("a", -1, &[])).await.unwrap();
    fail_over(&world).await;
    assert_eq!(
        (group_type(&groups), world.survivors().len()),
        ("classic", 1)
    );
    let code = groups
        .heartbeat(&caller(), "g", generation, &id, None)
        .await;
    assert_eq!(code, ErrorCode::RebalanceInProgress);
}

#[tokio::test]
async fn the_migration_policy_decides_which_conversions_happen() {
    for (policy, upgrades, downgrades) in [
        (MigrationPolicy::Bidirectional, true, true),
        (MigrationPolicy::Upgrade, true, false),
        (MigrationPolicy::Downgrade, false, true),
        (MigrationPolicy::Disabled, false, false),
    ] {
        let config = || GroupConfig {
            consumer_migration: policy,
            ..config()
        };
        let groups = TestWorld::new().start(config());
        classic_member(&groups).await;
        let error = beat(&groups, joining("a")).await.err();
        assert_eq!(error, (!upgrades).then_some(ErrorCode::GroupIdNotFound));

        let groups = TestWorld::new().start(config());
        beat(&groups, joining("a")).await.unwrap();
        classic_member(&groups).await;
        beat(&groups, owning("a", -1, &[])).await.unwrap();
        assert_eq!(group_type(&groups) == "classic", downgrades);
    }
}

#[tokio::test]
async fn limits_reject_the_request_and_keep_the_group() {
    let groups = TestWorld::new().start(GroupConfig {
        consumer_size_max: 1,
        ..config()
    });
    beat(&groups, joining("a")).await.unwrap();
    let full = beat(&groups, joining("b")).await;
    assert_eq!(full, Err(ErrorCode::GroupMaxSizeReached));
    let subscribing = |count, bytes| ConsumerHeartbeat {
        topics: Some(vec!["x".repeat(bytes); count]),
        ..joining("a")
    };
    let long_id = joining(&"x".repeat(32_768));
    for request in [subscribing(20_001, 1), subscribing(5000, 249), long_id] {
        assert_eq!(beat(&groups, request).await, Err(ErrorCode::InvalidRequest));
    }
    assert_eq!(beat(&groups, joining("a")).await.unwrap().epoch, 2);
}

#[tokio::test]
async fn truncated_records_and_subscriptions_are_errors() {
    let world = TestWorld::new();
    let groups = world.start(config());
    beat(&groups, joining("a")).await.unwrap();
    classic_member(&groups).await;
    let records = world.survivors();
    let kinds = records.keys().map(|key| Reader::new(key).i16().unwrap());
    assert_eq!(kinds.sum::<i16>(), 3 + 6 + 2 * (5 + 7 + 8));
    for (key, value) in records {
        assert!(store::decode(&key, Some(&value)).is_ok());
        assert!((0..value.len()).all(|cut| store::decode(&key, Some(&value[..cut])).is_err()));
    }
    let whole: Bytes = metadata(&["t".to_owned()], &Default::default());
    assert!((0..whole.len()).all(|cut| subscription::parse(&whole[..cut]).is_none()));
}

#[tokio::test]
async fn distinct_subscriptions_are_limited_in_their_sum_and_equal_ones_are_not() {
    let groups = TestWorld::new().start(config());
    let subscribing = |member: usize, first: usize| ConsumerHeartbeat {
        topics: Some((first..first + 20_000).map(|it| it.to_string()).collect()),
        ..joining(&member.to_string())
    };
    for member in 0..10 {
        beat(&groups, subscribing(member, member)).await.unwrap();
    }
    let over = beat(&groups, subscribing(10, 10)).await;
    assert_eq!(over, Err(ErrorCode::InvalidRequest));
    beat(&groups, subscribing(10, 0)).await.unwrap();
}

#[tokio::test]
async fn a_classic_group_that_is_too_large_to_convert_stays_as_it_is() {
    let groups = TestWorld::new().start(config());
    let subscription = metadata(&vec!["x".repeat(30_000); 300], &Default::default());
    let request = JoinRequest {
        protocols: vec![("range".to_owned(), subscription)],
        ..join_request("g", "")
    };
    groups.join(&caller(), request).await;
    let rejected = beat(&groups, joining("a")).await;
    assert_eq!(rejected, Err(ErrorCode::GroupIdNotFound));
    assert_eq!(group_type(&groups), "classic");
}

#[tokio::test]
async fn an_expiry_that_is_not_stored_is_tried_again_without_a_new_session() {
    let world = TestWorld::new();
    let groups = world.start(config());
    beat(&groups, joining("a")).await.unwrap();
    *world.failure.lock() = Some(ErrorCode::NotEnoughReplicas);
    world.advance(Duration::from_secs(45)).await;
    assert_eq!(members(&groups).await, ["a"]);
    *world.failure.lock() = None;
    world.advance(Duration::from_secs(1)).await;
    assert!(members(&groups).await.is_empty());
}

#[tokio::test]
async fn a_deletion_that_overtakes_the_last_leave_leaves_nothing() {
    let world = TestWorld::new();
    let groups = world.start(config());
    beat(&groups, joining("a")).await.unwrap();
    let group = groups.coordinator.group_unchecked("g").unwrap().unwrap();
    let held = group.order.write().await;
    let (deleting, leaving) = (groups.clone(), groups.clone());
    world.env_spawn(async move {
        deleting.delete(&caller(), "g").await;
    });
    settle().await;
    world.env_spawn(async move { drop(beat(&leaving, owning("a", -1, &[])).await) });
    settle().await;
    drop(held);
    settle().await;
    assert_eq!((groups.count(), world.survivors().len()), (0, 0));
    assert!(group.data.lock().consumer.is_none());
}
