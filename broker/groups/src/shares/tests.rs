use std::{ops::Range, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::share::{Ledger, Settlement, Snapshot};
use mainstem_log::{AbortedTransaction, Chunk};
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, LeaderEpoch, Offset, PartitionIndex, ProducerId,
    TimestampMs, TopicId, stamp,
};

use super::{
    acknowledge::{Acknowledger, check_form},
    partition::BEGINNING,
    select::{Batches, Selection},
    *,
};

const P: PartitionId = PartitionId {
    topic: TopicId(uuid::Uuid::from_u128(1)),
    index: PartitionIndex(0),
};
const A: MemberId = MemberId(1);

fn ledger() -> Ledger {
    Ledger::restore(P, &Snapshot::at(Offset::ZERO))
}

fn batch_with(offsets: Range<i64>, options: BatchOptions) -> Bytes {
    let mut builder = BatchBuilder::new(options);
    for _ in offsets.clone() {
        builder.push_record(0, TimestampMs(1), None, Some(b"v"), []);
    }
    let mut batch = builder.finish().unwrap();
    stamp(&mut batch, Offset(offsets.start), LeaderEpoch(0));
    batch.freeze()
}

fn batch(offsets: Range<i64>) -> Bytes {
    batch_with(offsets, BatchOptions::default())
}

/// One run, as it is read from a file.
fn chunk(batches: &[Bytes], next: i64) -> Chunk {
    Chunk {
        batches: vec![batches.concat().into()],
        ..Chunk::empty(Offset(next))
    }
}

fn selection(records_left: usize, is_exact: bool) -> Selection {
    Selection {
        id: P,
        member: A,
        deliveries_max: 5,
        locks_max: 100,
        is_exact,
        records_left,
        batches_end: BEGINNING,
        taken: ShareOutcome::default(),
    }
}

/// The acquired ranges with their delivery counts, and the bytes that carry them.
fn take(ledger: &mut Ledger, chunk: &Chunk, mut selection: Selection) -> (Vec<[i64; 3]>, Vec<u8>) {
    selection.take(ledger, &Batches::of(chunk, Offset::ZERO).unwrap());
    let acquired = selection.taken.acquired.iter();
    let acquired = acquired.map(|(at, count)| [at.start.0, at.end.0, i64::from(*count)]);
    (acquired.collect(), selection.taken.batches.concat())
}

fn release_all(ledger: &mut Ledger) -> usize {
    ledger.settle_range(P, &(BEGINNING..Offset(i64::MAX)), Settlement::Released(5))
}

fn ack(first: i64, last: i64, kinds: &'static [u8]) -> Acknowledgement {
    Acknowledgement {
        first: Offset(first),
        last: Offset(last),
        kinds: Bytes::from_static(kinds),
    }
}

#[test]
fn the_last_batch_is_acquired_whole_unless_the_limit_is_exact() {
    let batches = [batch(0..3), batch(3..20), batch(20..150), batch(150..151)];
    let (ledger, chunk) = (&mut ledger(), chunk(&batches, 151));
    let first = take(ledger, &chunk, selection(5, true));
    assert_eq!(first, (vec![[0, 5, 1]], batches[..2].concat()));
    let second = take(ledger, &chunk, selection(5, false));
    assert_eq!(second, (vec![[5, 20, 1]], batches[1].to_vec()));
    // The limit of locks also lets a batch finish, and then admits nothing new.
    assert_eq!(
        take(ledger, &chunk, selection(500, false)).0,
        [[20, 150, 1]]
    );
    assert!(take(ledger, &chunk, selection(500, false)).0.is_empty());
}

#[test]
fn markers_aborted_records_and_gaps_are_passed_and_not_sent() {
    let of_producer = |attributes| BatchOptions {
        attributes,
        producer_id: ProducerId(7),
        ..BatchOptions::default()
    };
    let transactional = Attributes::default().with_transactional(true);
    let batches = [
        batch(2..4),
        batch_with(4..6, of_producer(transactional)),
        batch_with(6..7, of_producer(transactional.with_control(true))),
        batch(9..10),
    ];
    let (ledger, mut chunk) = (&mut ledger(), chunk(&batches, 1 << 32));
    chunk.aborted.push(AbortedTransaction {
        producer_id: ProducerId(7),
        first_offset: Offset(4),
        last_offset: Offset(6),
    });
    let (acquired, bytes) = take(ledger, &chunk, selection(3, true));
    assert_eq!(acquired, [[2, 4, 1], [9, 10, 1]]);
    assert_eq!(bytes, [&batches[0][..], &batches[3][..]].concat());
    ledger.settle_range(P, &(Offset(0)..Offset(10)), Settlement::Done);
    assert_eq!(ledger.snapshot(P), Some(Snapshot::at(Offset(1 << 32))));
    chunk.batches[0].truncate(bytes.len() - 1);
    assert!(Batches::of(&chunk, Offset::ZERO).is_none());
}

#[test]
fn released_records_return_from_batches_with_other_boundaries() {
    let ledger = &mut ledger();
    take(
        ledger,
        &chunk(&[batch(0..2), batch(2..6)], 6),
        selection(9, false),
    );
    ledger.settle_range(P, &(Offset(2)..Offset(4)), Settlement::Done);
    release_all(ledger);
    let repacked = chunk(&[batch(0..8)], 8);
    let (acquired, bytes) = take(ledger, &repacked, selection(9, false));
    assert_eq!(acquired, [[0, 2, 2], [4, 6, 2], [6, 8, 1]]);
    assert_eq!(bytes, repacked.batches[0]);
}

#[test]
fn records_near_their_limit_come_in_halves_and_then_singly() {
    let (ledger, chunk) = (&mut ledger(), chunk(&[batch(0..4)], 4));
    let (mut deliveries, mut exhausted) = (Vec::new(), 0);
    while exhausted < 4 {
        deliveries.extend(take(ledger, &chunk, selection(500, false)).0);
        exhausted += release_all(ledger);
    }
    assert_eq!(deliveries[..3], [[0, 4, 1], [0, 4, 2], [0, 4, 3]]);
    let halves = [
        [0, 2, 4],
        [0, 1, 5],
        [1, 2, 5],
        [2, 4, 4],
        [2, 3, 5],
        [3, 4, 5],
    ];
    assert_eq!(deliveries[3..], halves);
    assert_eq!(ledger.snapshot(P), Some(Snapshot::at(Offset(4))));
}

#[test]
fn malformed_acknowledgements_are_rejected() {
    for all in [
        vec![ack(0, 3, &[1]), ack(3, 4, &[1])],
        vec![ack(3, 2, &[1])],
        vec![ack(-1, 2, &[1])],
        vec![ack(0, i64::MAX, &[1])],
        vec![ack(0, 2, &[1, 1])],
        vec![ack(0, 0, &[])],
        vec![ack(0, 0, &[4])],
    ] {
        assert_eq!(
            check_form(&all, false),
            Err(ErrorCode::InvalidRequest),
            "{all:?}"
        );
    }
    assert_eq!(
        check_form(&[ack(0, 1, &[4, 0]), ack(2, 9, &[3])], true),
        Ok(())
    );
}

#[test]
fn acknowledgements_apply_together_or_not_at_all() {
    let ledger = &mut ledger();
    ledger.acquire_range(P, &(Offset(0)..Offset(6)), A);
    ledger.acquire_range(P, &(Offset(6)..Offset(8)), MemberId(2));
    let deadline = Duration::from_secs(9);
    let mut member = Acknowledger {
        member: A,
        deliveries_max: 5,
        renewed_until: None,
    };
    let unsent = member.apply(ledger, P, &[ack(0, 1, &[1])]);
    assert_eq!(unsent, Err(ErrorCode::InvalidRecordState));
    let sent = Settlement::LockedUntil(deadline * 2);
    ledger.settle_range(P, &(Offset(0)..Offset(8)), sent);
    for (second, code) in [
        (ack(5, 6, &[1]), ErrorCode::InvalidRecordState),
        (ack(5, 5, &[4]), ErrorCode::InvalidRecordState),
        (ack(8, 8, &[1]), ErrorCode::InvalidRequest),
    ] {
        assert_eq!(
            member.apply(ledger, P, &[ack(0, 1, &[1]), second]),
            Err(code)
        );
        assert_eq!(ledger.in_flight(), 8);
    }
    member.renewed_until = Some(deadline);
    let counts = member
        .apply(ledger, P, &[ack(0, 5, &[1, 1, 2, 3, 0, 4])])
        .unwrap();
    assert_eq!(
        [counts.accepted, counts.released, counts.rejected],
        [2, 1, 1]
    );
    assert_eq!(ledger.deadline(), deadline);
    assert_eq!(ledger.window(P), Some(Offset(2)..Offset(8)));
    assert_eq!(
        member.apply(ledger, P, &[ack(0, 1, &[2])]),
        Ok(Default::default())
    );
    let again = member.apply(ledger, P, &[ack(3, 3, &[1])]);
    assert_eq!(again, Err(ErrorCode::InvalidRecordState));
}

#[test]
fn a_wrong_epoch_leaves_the_session_as_it_is() {
    let mut session = ShareSession::default();
    let mut request = ShareRequest {
        partitions: [(P, Vec::new())].into(),
        fetch: Some(ShareLimits::default()),
        ..ShareRequest::default()
    };
    assert_eq!(session.advance(&request), Ok(vec![P]));
    (request.epoch, request.forgotten) = (2, vec![P]);
    assert_eq!(
        session.advance(&request),
        Err(ErrorCode::InvalidShareSessionEpoch)
    );
    assert_eq!(session.wanted(), [P]);
    request.epoch = 1;
    assert_eq!(session.advance(&request), Ok(vec![]));
    assert!(session.wanted().is_empty());
    assert_eq!(ShareSession::next_epoch(i32::MAX), 1);
}
