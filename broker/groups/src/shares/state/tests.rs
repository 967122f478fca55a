use mainstem_broker_core::share::Pending;
use mainstem_record::{BrokerId, PartitionIndex};

use super::{table::ShareStateTable, *};

const P: PartitionId = PartitionId {
    topic: TopicId(uuid::Uuid::from_u128(1)),
    index: PartitionIndex(0),
};

fn open(owner: u64, start: Option<i64>) -> Request {
    Request::Open {
        leader: BrokerId(1),
        partition: P,
        owner,
        start: start.map(Offset),
    }
}

fn write(owner: u64, version: u64, snapshot: Snapshot) -> Request {
    let entry = Entry {
        owner,
        version,
        snapshot,
        partitions: 0,
    };
    Request::Write(vec![(P, entry)])
}

fn at(next: i64) -> Snapshot {
    Snapshot::at(Offset(next))
}

/// Serves a request of the group `g`. Returns the answer's states, and how many records it appends.
fn serve(table: &mut ShareStateTable, request: Request) -> (Vec<Snapshot>, usize) {
    let states = table.stage(&Arc::from("g"), request, |_| 2).unwrap();
    let staged = std::mem::take(&mut table.staged);
    let appended = staged.len();
    for (key, entry) in staged {
        let record = store::encode(&key, entry.as_ref());
        let (key, entry) = store::decode(&record.key, record.value.as_deref()).unwrap();
        table.commit(key, entry);
    }
    (states.into_iter().map(|it| it.1).collect(), appended)
}

#[test]
fn a_partition_that_is_added_later_starts_at_its_beginning() {
    let table = &mut ShareStateTable::default();
    serve(table, open(7, Some(3)));
    serve(table, write(7, 1, at(9)));
    for (index, start) in [(1, 5), (2, 0)] {
        let opening = Request::Open {
            leader: BrokerId(1),
            partition: PartitionId {
                index: PartitionIndex(index),
                ..P
            },
            owner: 7,
            start: Some(Offset(5)),
        };
        assert_eq!(serve(table, opening).0, [at(start)]);
    }
}

#[test]
fn only_the_newest_write_of_the_last_owner_counts() {
    let table = &mut ShareStateTable::default();
    assert_eq!(serve(table, open(7, None)), (vec![], 0));
    assert_eq!(serve(table, open(7, Some(3))), (vec![at(3)], 1));
    assert_eq!(serve(table, write(7, 2, at(9))), (vec![], 1));
    assert!(serve(table, write(7, 1, at(5))).0.is_empty());
    assert_eq!(serve(table, open(8, Some(0))), (vec![at(9)], 1));
    assert_eq!(serve(table, write(7, 3, at(20))).0.len(), 1);
    serve(table, Request::Mark(5));
    serve(table, Request::Alter(5, vec![(P, Offset(1))]));
    assert_eq!(serve(table, write(8, 1, at(20))).0.len(), 1);
    assert_eq!(serve(table, Request::Read), (vec![at(1)], 0));
    serve(table, Request::Mark(6));
    // It deletes nothing, and still proves the term.
    assert_eq!(serve(table, Request::Delete(6, Some(vec![]))), (vec![], 1));
    assert_eq!(serve(table, Request::Delete(6, None)).1, 1);
    assert_eq!(serve(table, Request::Read), (vec![], 0));
}

#[test]
fn a_change_that_was_overtaken_is_rejected() {
    // The write changes nothing, like the one before a delivery from a partition that is still open.
    for overtaking in [open(8, None), write(7, 1, at(3)), Request::Mark(6)] {
        let table = &mut ShareStateTable::default();
        table.is_only_replica = true;
        serve(table, open(7, Some(3)));
        serve(table, Request::Mark(5));
        serve(table, overtaking);
        for late in [
            Request::Alter(5, vec![(P, Offset(9))]),
            Request::Delete(5, None),
        ] {
            let answer = table.stage(&Arc::from("g"), late, |_| 2);
            assert_eq!(answer, Err(ErrorCode::NonEmptyGroup));
        }
        assert_eq!(serve(table, Request::Read), (vec![at(3)], 0));
    }
    assert!(!ErrorCode::NonEmptyGroup.is_retriable());
}

#[test]
fn an_unchanged_state_is_appended_only_where_another_node_could_coordinate() {
    let table = &mut ShareStateTable::default();
    serve(table, open(7, Some(3)));
    assert_eq!(serve(table, write(7, 1, at(3))).1, 1);
    table.is_only_replica = true;
    assert_eq!(serve(table, write(7, 2, at(3))).1, 0);
    assert_eq!(serve(table, write(7, 3, at(4))).1, 1);
    table.sweep(|_| false);
    assert_eq!(serve(table, Request::Read), (vec![], 1));
}

#[test]
fn calls_round_trip_and_truncated_ones_are_rejected() {
    let pending = |start, end, deliveries| Pending {
        offsets: Offset(start)..Offset(end),
        deliveries,
    };
    let state = Snapshot {
        next: Offset(1 << 40),
        pending: vec![pending(4, 6, 2), pending(6, 7, 0), pending(90, 99, 1)],
    };
    for request in [
        open(7, Some(3)),
        write(7, 2, state.clone()),
        Request::Read,
        Request::Mark(5),
        Request::Alter(5, vec![(P, Offset(1))]),
        Request::Delete(5, Some(vec![P.topic])),
    ] {
        let body = rpc::encode_call("g", &request);
        assert_eq!(rpc::decode_call(&body), Some((Arc::from("g"), request)));
        assert!((0..body.len()).all(|end| rpc::decode_call(&body[..end]).is_none()));
    }
    for answer in [Ok(vec![(P, state)]), Err(ErrorCode::NotCoordinator)] {
        assert_eq!(
            rpc::decode_answer(&rpc::encode_answer(&answer)),
            Some(answer)
        );
    }
}
