//! Offsets in transactions.

use mainstem_broker_core::{
    ErrorCode, Producer,
    coordinator::StateLog,
    rights::{UNCHECKED, op},
    transaction::TransactionMarker,
};
use mainstem_record::{Offset, PartitionIndex, ProducerEpoch, ProducerId};

use super::world::{TestWorld, caller, commit, commit_request, config, fetch, lone_member, settle};
use crate::{
    Groups,
    groups::{requests::CommitRequest, transactional::Committer},
};

const GROUP: &str = "g";
const PRODUCER: Producer = Producer {
    id: ProducerId(7),
    epoch: ProducerEpoch(0),
};
const UNSTABLE: Result<i64, ErrorCode> = Err(ErrorCode::UnstableOffsetCommit);

async fn commit_in(groups: &Groups, request: CommitRequest) -> ErrorCode {
    let committer = Committer {
        producer: PRODUCER,
        guard: None,
    };
    let (caller, group) = (caller(), request.group.clone());
    let permit = UNCHECKED.group(op::Read, &group).expect("allowed");
    groups.commit_in(&caller, permit, committer, request).await[0].partitions[0].1
}

async fn end(world: &TestWorld, groups: &Groups, commit: bool) {
    let marker = TransactionMarker {
        producer: PRODUCER,
        commit,
        coordinator_epoch: 0,
        bumps_epoch: false,
    };
    let enqueued = groups.end_transaction(world.partition_of(GROUP), marker);
    let written = enqueued.await.expect("served");
    written.await.expect("durable");
}

async fn stable(groups: &Groups) -> Result<i64, ErrorCode> {
    let topics = Some(vec![("t".to_owned(), vec![PartitionIndex(0)])]);
    let fetched = groups
        .fetch_offsets(&caller(), GROUP, None, topics, true)
        .await;
    let partition = fetched?.remove(0).partitions.remove(0);
    match partition.error {
        ErrorCode::None => Ok(partition.offset.0),
        error => Err(error),
    }
}

async fn reload(world: &TestWorld) {
    world.lead(GROUP, true);
    settle().await;
}

#[tokio::test]
async fn offsets_are_pending_until_the_marker_also_across_a_reload() {
    for (commits, reloads) in [(true, false), (true, true), (false, false), (false, true)] {
        let world = TestWorld::new();
        let groups = world.start(config());
        commit(&groups, commit_request(GROUP, 1)).await;
        let code = commit_in(&groups, commit_request(GROUP, 2)).await;
        assert_eq!(code, ErrorCode::None);
        if reloads {
            reload(&world).await;
        }
        assert_eq!(stable(&groups).await, UNSTABLE);
        assert_eq!(fetch(&groups, GROUP).await.offset, Offset(1));
        end(&world, &groups, commits).await;
        for _ in 0..2 {
            assert_eq!(stable(&groups).await, Ok(1 + i64::from(commits)));
            reload(&world).await;
        }
    }
}

#[tokio::test]
async fn a_later_plain_commit_or_deletion_wins_over_an_earlier_transactional_one() {
    for (deletes, expected) in [(false, 3), (true, -1)] {
        let world = TestWorld::new();
        let groups = world.start(config());
        commit_in(&groups, commit_request(GROUP, 2)).await;
        if deletes {
            assert_eq!(groups.delete(&caller(), GROUP).await, ErrorCode::None);
        } else {
            commit(&groups, commit_request(GROUP, 3)).await;
        }
        end(&world, &groups, true).await;
        for _ in 0..2 {
            assert_eq!(stable(&groups).await, Ok(expected));
            reload(&world).await;
        }
    }
}

#[tokio::test]
async fn an_offset_is_unstable_while_it_is_appended_and_its_marker_waits_for_it() {
    let world = TestWorld::new();
    let groups = world.start(config());
    world.stalled.send_replace([GROUP.to_owned()].into());
    let others = async {
        settle().await;
        assert_eq!(stable(&groups).await, UNSTABLE);
        let release = async {
            settle().await;
            world.stalled.send_replace([].into());
        };
        tokio::join!(end(&world, &groups, true), release);
    };
    tokio::join!(commit_in(&groups, commit_request(GROUP, 2)), others);
    assert_eq!(stable(&groups).await, Ok(2));
}

#[tokio::test]
async fn only_the_current_generation_or_an_anonymous_producer_commits() {
    let world = TestWorld::new();
    let groups = world.start(config());
    let member = lone_member(&groups, GROUP).await;
    let (id, generation) = (member.member_id.as_str(), member.generation);
    for (group, member_id, generation, expected) in [
        (GROUP, id, generation, ErrorCode::None),
        (GROUP, "", -1, ErrorCode::None),
        (GROUP, id, generation + 1, ErrorCode::IllegalGeneration),
        (GROUP, "other", generation, ErrorCode::UnknownMemberId),
        ("absent", id, generation, ErrorCode::IllegalGeneration),
    ] {
        let request = CommitRequest {
            generation,
            member_id: member_id.to_owned(),
            ..commit_request(group, 2)
        };
        assert_eq!(commit_in(&groups, request).await, expected);
    }
}
