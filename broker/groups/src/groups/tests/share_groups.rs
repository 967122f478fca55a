//! Share groups through the service: assignments, durability, timeouts, types and start offsets.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::ErrorCode;
use mainstem_config::GroupConfig;
use mainstem_record::Offset;

use super::world::{TestWorld, caller, commit, commit_request, config, join_request, settle};
use crate::{ConsumerHeartbeat, ConsumerHeartbeatAnswer, Groups, ShareHeartbeat};

/// Epoch 0 also subscribes to `t`, which has four partitions.
async fn beat(
    groups: &Groups,
    member: &str,
    epoch: i32,
) -> Result<ConsumerHeartbeatAnswer, ErrorCode> {
    let request = ShareHeartbeat {
        group: "g".to_owned(),
        member_id: member.to_owned(),
        epoch,
        topics: (epoch == 0).then(|| vec!["t".to_owned()]),
        ..ShareHeartbeat::default()
    };
    let answer = groups.share_heartbeat(&caller(), request).await;
    answer.map_err(|error| error.code)
}

async fn members(groups: &Groups) -> Vec<String> {
    let described = groups.describe_share_group(&caller(), "g").await;
    let members = described.expect("a share group").members.into_iter();
    members.map(|member| member.member_id).collect()
}

async fn alter(groups: &Groups, offset: i64) -> Result<ErrorCode, ErrorCode> {
    let topics = commit_request("g", offset).topics;
    let answers = groups.alter_share_offsets(&caller(), "g", topics).await;
    Ok(answers.map_err(|error| error.code)?[0].partitions[0].1)
}

async fn starts(groups: &Groups) -> Vec<Offset> {
    let offsets = groups.share_offsets(&caller(), "g").await.unwrap();
    offsets.into_values().flatten().map(|it| it.start).collect()
}

async fn fail_over(world: &Arc<TestWorld>) {
    world.compact();
    world.lead("g", true);
    settle().await;
}

#[tokio::test]
async fn a_new_member_gets_partitions_that_others_still_have() {
    let groups = TestWorld::new().start(config());
    let first = beat(&groups, "a", 0).await.unwrap();
    assert_eq!(first.assignment.unwrap().len(), 4);
    assert_eq!(
        beat(&groups, "b", 0)
            .await
            .unwrap()
            .assignment
            .unwrap()
            .len(),
        2
    );
    let second = beat(&groups, "a", first.epoch).await.unwrap();
    assert_eq!(second.assignment.as_ref().unwrap().len(), 2);
    // The response was lost.
    assert_eq!(beat(&groups, "a", first.epoch).await.unwrap(), second);
    assert_eq!(
        beat(&groups, "a", second.epoch + 1).await,
        Err(ErrorCode::FencedMemberEpoch)
    );
    assert_eq!(beat(&groups, "c", 1).await, Err(ErrorCode::UnknownMemberId));
}

#[tokio::test]
async fn members_survive_a_failover_and_expire_by_the_timeout_of_share_groups() {
    let world = TestWorld::new();
    let groups = world.start(GroupConfig {
        share_session_ms: 10_000,
        share_session_ms_min: 10_000,
        share_size_max: 2,
        ..config()
    });
    beat(&groups, "a", 0).await.unwrap();
    let epoch = beat(&groups, "b", 0).await.unwrap().epoch;
    assert_eq!(
        beat(&groups, "c", 0).await,
        Err(ErrorCode::GroupMaxSizeReached)
    );
    let before = groups.describe_share_group(&caller(), "g").await;
    fail_over(&world).await;
    assert_eq!(groups.describe_share_group(&caller(), "g").await, before);
    let written = world.log.lock().len();
    world.advance(Duration::from_secs(6)).await;
    assert_eq!(beat(&groups, "b", epoch).await.unwrap().assignment, None);
    assert_eq!(world.log.lock().len(), written);
    world.advance(Duration::from_secs(6)).await;
    assert_eq!(members(&groups).await, ["b"]);
    assert_eq!(
        beat(&groups, "b", epoch)
            .await
            .unwrap()
            .assignment
            .unwrap()
            .len(),
        4
    );
}

#[tokio::test]
async fn a_join_that_is_not_stored_leaves_no_trace() {
    let world = TestWorld::new();
    let groups = world.start(config());
    beat(&groups, "a", 0).await.unwrap();
    *world.failure.lock() = Some(ErrorCode::NotEnoughReplicas);
    assert_eq!(
        beat(&groups, "b", 0).await,
        Err(ErrorCode::CoordinatorNotAvailable)
    );
    assert_eq!(members(&groups).await, ["a"]);
}

#[tokio::test]
async fn an_id_belongs_to_one_type_until_its_group_is_deleted() {
    let world = TestWorld::new();
    let groups = world.start(config());
    beat(&groups, "a", 0).await.unwrap();
    beat(&groups, "a", -1).await.unwrap();
    // An empty share group does not expire.
    world.advance(Duration::from_secs(3600)).await;
    let joined = groups.join(&caller(), join_request("g", "")).await;
    assert_eq!(joined.error, ErrorCode::InconsistentGroupProtocol);
    assert_eq!(
        commit(&groups, commit_request("g", 1)).await,
        ErrorCode::GroupIdNotFound
    );
    let consumer = ConsumerHeartbeat {
        group: "g".to_owned(),
        rebalance_timeout_ms: Some(1),
        topics: Some(Vec::new()),
        owned: Some(Vec::new()),
        ..ConsumerHeartbeat::default()
    };
    let answer = groups.consumer_heartbeat(&caller(), consumer.clone()).await;
    assert_eq!(answer.unwrap_err().code, ErrorCode::GroupIdNotFound);
    assert_eq!(
        groups.list(&caller(), &[], &[]).unwrap()[0].group_type,
        "share"
    );

    assert_eq!(groups.delete(&caller(), "g").await, ErrorCode::None);
    groups
        .consumer_heartbeat(&caller(), consumer)
        .await
        .unwrap();
    fail_over(&world).await;
    assert_eq!(
        groups.list(&caller(), &[], &[]).unwrap()[0].group_type,
        "consumer"
    );
    assert_eq!(beat(&groups, "a", 0).await, Err(ErrorCode::GroupIdNotFound));
    assert_eq!(alter(&groups, 1).await, Err(ErrorCode::GroupIdNotFound));
}

#[tokio::test]
async fn start_offsets_change_only_without_members_and_go_with_the_group() {
    let groups = TestWorld::new().start(config());
    assert_eq!(alter(&groups, 7).await, Ok(ErrorCode::None));
    assert_eq!(alter(&groups, -1).await, Ok(ErrorCode::InvalidRequest));
    beat(&groups, "a", 0).await.unwrap();
    assert_eq!(alter(&groups, 9).await, Err(ErrorCode::NonEmptyGroup));
    let deleted = groups
        .delete_share_offsets(&caller(), "g", &["t".to_owned()])
        .await;
    assert_eq!(deleted.unwrap_err().code, ErrorCode::NonEmptyGroup);
    assert_eq!(
        groups.delete(&caller(), "g").await,
        ErrorCode::NonEmptyGroup
    );
    assert_eq!(starts(&groups).await, [Offset(7)]);
    beat(&groups, "a", -1).await.unwrap();
    assert_eq!(groups.delete(&caller(), "g").await, ErrorCode::None);
    assert!(starts(&groups).await.is_empty());
}

#[tokio::test]
async fn a_group_whose_id_cannot_be_cleared_is_not_created() {
    let world = TestWorld::new();
    let groups = world.start(config());
    *world.overtaken.lock() = usize::MAX;
    let unavailable = ErrorCode::CoordinatorNotAvailable;
    assert_eq!(beat(&groups, "a", 0).await, Err(unavailable));
    assert_eq!(alter(&groups, 7).await, Err(unavailable));
    assert!(groups.list(&caller(), &[], &[]).unwrap().is_empty());
}

#[tokio::test]
async fn the_first_members_wait_for_the_creation_of_their_group() {
    let world = TestWorld::new();
    let groups = world.start(config());
    world.stalled.send_replace(["g".to_owned()].into());
    for member in ["a", "b"] {
        let groups = groups.clone();
        world.env_spawn(async move { drop(beat(&groups, member, 0).await) });
    }
    settle().await;
    world.stalled.send_replace(Default::default());
    settle().await;
    assert_eq!(members(&groups).await, ["a", "b"]);
}

#[tokio::test]
async fn no_member_joins_while_start_offsets_change() {
    let world = TestWorld::new();
    let groups = world.start(config());
    alter(&groups, 7).await.unwrap();
    world.stalled.send_replace(["g".to_owned()].into());
    let resetting = groups.clone();
    world.env_spawn(async move { assert_eq!(alter(&resetting, 9).await, Ok(ErrorCode::None)) });
    settle().await;
    assert_eq!(
        beat(&groups, "a", 0).await,
        Err(ErrorCode::CoordinatorLoadInProgress)
    );
    world.stalled.send_replace(Default::default());
    settle().await;
    beat(&groups, "a", 0).await.unwrap();
    assert_eq!(starts(&groups).await, [Offset(9)]);
}

#[tokio::test]
async fn a_coordinator_that_cannot_append_changes_no_start_offset() {
    let world = TestWorld::new();
    let groups = world.start(config());
    alter(&groups, 7).await.unwrap();
    *world.failure.lock() = Some(ErrorCode::NotEnoughReplicas);
    let unavailable = ErrorCode::CoordinatorNotAvailable;
    assert_eq!(alter(&groups, 9).await, Err(unavailable));
    assert_eq!(groups.delete(&caller(), "g").await, unavailable);
    assert_eq!(starts(&groups).await, [Offset(7)]);
}

#[tokio::test]
async fn a_change_that_was_overtaken_begins_again_with_a_new_proof_of_the_term() {
    let world = TestWorld::new();
    let groups = world.start(config());
    *world.overtaken.lock() = 2;
    assert_eq!(alter(&groups, 7).await, Ok(ErrorCode::None));
    *world.overtaken.lock() = usize::MAX;
    let unavailable = ErrorCode::CoordinatorNotAvailable;
    assert_eq!(alter(&groups, 9).await, Err(unavailable));
    assert_eq!(groups.delete(&caller(), "g").await, unavailable);
    assert_eq!(starts(&groups).await, [Offset(7)]);
    *world.overtaken.lock() = 2;
    assert_eq!(groups.delete(&caller(), "g").await, ErrorCode::None);
    assert!(starts(&groups).await.is_empty());
}

/// Bytes as Kafka's own schemas lay them out, written by hand.
#[tokio::test]
async fn the_records_are_kafkas() {
    let world = TestWorld::new();
    beat(&world.start(config()), "a", 0).await.unwrap();
    let log = world.log.lock();
    let value = |key: &[u8]| {
        let (record, _) = log.iter().find(|(record, _)| record.key == key).unwrap();
        record.value.as_ref().unwrap().to_vec()
    };
    let partitions = [
        &[2][..],
        &1_u128.to_be_bytes(),
        b"\x05\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x03\0\0",
    ]
    .concat();
    assert_eq!(value(b"\0\x0a\0\x01g\0\x01a"), b"\0\0\0\x01\x01\x02\x02t\0");
    let group = value(b"\0\x0b\0\x01g");
    assert!(group.starts_with(b"\0\0\0\0\0\x02") && group.len() == 15);
    assert_eq!(value(b"\0\x0c\0\x01g"), b"\0\0\0\0\0\x02\0");
    assert_eq!(
        value(b"\0\x0d\0\x01g\0\x01a"),
        [&[0, 0][..], &partitions].concat()
    );
    let current = [&b"\0\0\0\0\0\x02\0\0\0\0\0"[..], &partitions].concat();
    assert_eq!(value(b"\0\x0e\0\x01g\0\x01a"), current);
}
