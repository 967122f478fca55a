use std::collections::BTreeSet;

use mainstem_record::{PartitionIndex, TopicId};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;

const P: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(1)),
    index: PartitionIndex(0),
};
const A: MemberId = MemberId(1);
const B: MemberId = MemberId(2);

fn at(offset: i64) -> (PartitionId, Offset) {
    (P, Offset(offset))
}

fn ledger(in_flight_max: usize) -> Ledger {
    Ledger::new(&[Progress::at(P, Offset::ZERO)], in_flight_max)
}

#[test]
fn only_the_holder_settles_a_record() {
    let mut ledger = ledger(10);
    assert!(ledger.acquire(at(3), A, 0));
    assert!(!ledger.acquire(at(3), B, 0) && !ledger.acquire(at(2), B, 0));
    assert!(!ledger.settle(at(3), B, Outcome::Acknowledged));
    assert_eq!(ledger.progress()[0].start(), Offset(3));
    assert!(ledger.settle(at(3), A, Outcome::Acknowledged));
    assert!(!ledger.settle(at(3), A, Outcome::Released));
    assert_eq!(ledger.progress(), [Progress::at(P, Offset(4))]);
}

#[test]
fn only_a_record_that_is_done_is_reopened() {
    let mut ledger = ledger(10);
    assert!(ledger.acquire(at(0), A, 0) && ledger.acquire(at(1), A, 1));
    assert!(ledger.settle(at(1), A, Outcome::Acknowledged));
    for offset in [0, 1, 1, 2] {
        ledger.reopen(P, Offset(offset));
    }
    assert!(ledger.holds(A, at(0)));
    assert_eq!(ledger.fetch_offset(P), Some(Offset(1)));
    assert_eq!(ledger.progress()[0].pending, [Offset(0), Offset(1)]);
    assert_eq!(ledger.in_flight(), 2);
}

#[test]
fn a_kept_record_is_passed_and_not_done() {
    let mut ledger = ledger(10);
    assert!(ledger.acquire(at(0), A, 0) && ledger.settle(at(0), A, Outcome::Declined));
    ledger.keep(P, Offset(0));
    assert_eq!(ledger.fetch_offset(P), Some(Offset(1)));
    assert!(ledger.acquire(at(1), A, 1) && ledger.settle(at(1), A, Outcome::Acknowledged));
    assert_eq!(ledger.progress()[0].pending, [Offset(0)]);
    ledger.release_kept(P);
    assert!(ledger.acquire(at(0), B, 0) && ledger.settle(at(0), B, Outcome::Declined));
    ledger.keep(P, Offset(0));
    assert_eq!((ledger.skip_kept(), ledger.in_flight()), (1, 0));
    assert_eq!(ledger.progress(), [Progress::at(P, Offset(2))]);
}

#[test]
fn full_window_admits_only_released_records() {
    let mut ledger = ledger(2);
    assert!(ledger.acquire(at(0), A, 0) && ledger.acquire(at(1), A, 1));
    assert!(!ledger.acquire(at(2), B, 0));
    assert_eq!(ledger.held_by(A, 1), [at(1)]);
    assert!(ledger.settle(at(1), A, Outcome::Declined));
    assert_eq!(ledger.available(P, Offset(1)), Some(&[A][..]));
    assert!(ledger.acquire(at(1), B, 0) && !ledger.acquire(at(2), B, 1));
    assert!(ledger.settle(at(1), B, Outcome::Acknowledged));
    assert!(ledger.acquire(at(2), B, 1));
}

#[test]
fn rewinding_repeats_what_is_done_and_not_what_is_held() {
    let mut ledger = ledger(10);
    assert!(ledger.acquire(at(5), A, 0));
    ledger.rewind(P, Offset(2));
    assert_eq!(ledger.fetch_offset(P), Some(Offset(2)));
    assert!(ledger.available(P, Offset(4)).is_some());
    assert!(ledger.available(P, Offset(5)).is_none());
}

proptest! {
    /// I-SHARE-1, against a set of the records that are not acknowledged.
    #[test]
    fn every_record_is_acknowledged_exactly_once(
        steps in prop::collection::vec((0..6u8, 0..3u64, any::<usize>()), 0..300),
    ) {
        let mut ledger = ledger(8);
        let mut open: BTreeSet<i64> = (0..300).collect();
        for (sequence, (step, member, pick)) in (0..).zip(steps) {
            let member = MemberId(member);
            let held = ledger.held_by(member, 0);
            let picked = held.get(pick % held.len().max(1)).copied();
            match (step, picked) {
                (0..=2, _) => {
                    let next = ledger.fetch_offset(P).unwrap();
                    prop_assert!(open.contains(&next.0));
                    ledger.acquire((P, next), member, sequence);
                }
                (3, Some(record)) => {
                    prop_assert!(ledger.settle(record, member, Outcome::Acknowledged));
                    prop_assert!(open.remove(&record.1.0));
                }
                (4, Some(record)) => prop_assert!(ledger.settle(record, member, Outcome::Released)),
                (5, _) if pick % 8 == 0 => ledger = Ledger::new(&ledger.progress(), 8),
                _ => {}
            }
            let progress = ledger.progress().remove(0);
            let pending = progress.pending.iter().map(|offset| offset.0);
            prop_assert_eq!(&pending.chain(progress.next.0..300).collect::<BTreeSet<_>>(), &open);
            prop_assert_eq!(ledger.in_flight(), progress.pending.len());
            prop_assert!(ledger.in_flight() <= 8);
        }
    }
}

fn offsets(start: i64, end: i64) -> Range<Offset> {
    Offset(start)..Offset(end)
}

#[test]
fn skipping_a_range_leaves_what_was_released_below_it() {
    let mut ledger = Ledger::restore(P, &Snapshot::at(Offset(0)));
    ledger.acquire_range(P, &offsets(0, 4), A);
    ledger.settle_range(P, &offsets(0, 4), Settlement::Released(5));
    ledger.skip_range(P, &offsets(3, 1 << 32));
    // New records are not passed over from a distance.
    ledger.skip_range(P, &offsets(1 << 33, 1 << 34));
    let snapshot = ledger.snapshot(P).unwrap();
    assert_eq!(snapshot.next, Offset(1 << 32));
    assert_eq!(snapshot.pending[0].offsets, offsets(0, 3));
    assert_eq!(ledger.in_flight(), 3);
}

#[test]
fn a_renewed_lock_outlasts_its_neighbours() {
    let until = |seconds| Settlement::LockedUntil(Duration::from_secs(seconds));
    let mut ledger = Ledger::restore(P, &Snapshot::at(Offset(0)));
    ledger.acquire_range(P, &offsets(0, 10), A);
    assert_eq!(ledger.snapshot(P), Some(Snapshot::at(Offset(0))));
    ledger.settle_range(P, &offsets(0, 10), until(1));
    ledger.settle_range(P, &offsets(4, 5), until(2));
    assert_eq!(ledger.deadline(), Duration::from_secs(1));
    let expired = ledger.locks(P, &offsets(0, 99), |_, deadline| deadline.as_secs() <= 1);
    assert_eq!(expired, [offsets(0, 4), offsets(5, 10)]);
    assert!(ledger.holds_range(P, &offsets(0, 10), A));
    assert!(!ledger.holds_range(P, &offsets(0, 11), A));
    assert!(!ledger.holds_range(P, &offsets(4, 5), B));
}

mod slow {
    use super::*;

    proptest! {
        /// I-SHARE-1 for ranges, against the delivery count and the holder of each open record.
        #[test]
        fn ranges_behave_as_their_single_records(
            steps in prop::collection::vec((0..7u8, 0..2u64, 0..60i64, 1..9i64), 0..200),
        ) {
            let mut ledger = Ledger::restore(P, &Snapshot::at(Offset(0)));
            let mut open: BTreeMap<i64, (i16, Option<MemberId>)> =
                (0..2000).map(|offset| (offset, (0, None))).collect();
            for (step, member, start, length) in steps {
                let (member, range) = (MemberId(member), offsets(start, start + length));
                let holds = |at| open.get(&at).is_some_and(|it| it.1 == Some(member));
                let holds = (start..start + length).all(holds);
                prop_assert_eq!(ledger.holds_range(P, &range, member), holds);
                if step < 3 {
                    let found = ledger.first_available(P, Offset(0)).unwrap();
                    let first = found.offsets.start.0;
                    let end = found.offsets.end.0.min(first + length);
                    ledger.acquire_range(P, &offsets(first, end), member);
                    for at in first..end {
                        let before = open.insert(at, (found.deliveries, Some(member)));
                        prop_assert_eq!(before, Some((found.deliveries, None)));
                    }
                } else if step < 6 {
                    let settlement = [Settlement::Released(3), Settlement::Done][usize::from(step == 3)];
                    ledger.settle_range(P, &range, settlement);
                    open.retain(|at, record| {
                        if !range.contains(&Offset(*at)) || record.1.take().is_none() {
                            return true;
                        }
                        record.0 += 1;
                        step != 3 && record.0 < 3
                    });
                } else if length == 1 {
                    ledger = Ledger::restore(P, &ledger.snapshot(P).unwrap());
                    open.values_mut().for_each(|record| record.1 = None);
                }
                prop_assert_eq!(ledger.check_snapshot(P, &ledger.snapshot(P).unwrap()), Ok(()));
                let Snapshot { next, pending } = ledger.snapshot(P).unwrap();
                let pending = pending.iter().flat_map(|it| {
                    (it.offsets.start.0..it.offsets.end.0).map(|at| (at, it.deliveries))
                });
                let all = pending.chain((next.0..2000).map(|at| (at, 0)));
                prop_assert!(all.eq(open.iter().map(|(at, record)| (*at, record.0))));
                let new = ledger.window(P).unwrap().end.0;
                prop_assert_eq!(ledger.in_flight(), open.range(..new).count());
            }
        }
    }
}

#[test]
fn a_progress_that_skips_a_record_fails_the_check() {
    let mut ledger = ledger(10);
    assert!(ledger.acquire(at(3), A, 0) && ledger.acquire(at(5), A, 1));
    let check = |next, pending: &[i64]| {
        let mut progress = Progress::at(P, Offset(next));
        progress.pending = pending.iter().copied().map(Offset).collect();
        ledger.check_progress(&[progress])
    };
    assert_eq!(check(6, &[3, 5]), Ok(()));
    assert_eq!(check(4, &[3]), Ok(()));
    let miscounted = |found| Err(LedgerViolation::Miscounted { expected: 2, found });
    assert_eq!(check(6, &[5]), miscounted(1));
    assert_eq!(ledger.check_progress(&[]), miscounted(0));
    assert_eq!(
        check(6, &[5, 5]),
        Err(LedgerViolation::Misplaced(Offset(5)))
    );
    assert_eq!(
        check(6, &[3, 6]),
        Err(LedgerViolation::Misplaced(Offset(6)))
    );
    assert!(matches!(
        check(7, &[3, 5]),
        Err(LedgerViolation::Unread { .. })
    ));
}

#[test]
fn a_ledger_that_has_lost_records_fails_the_checks() {
    let mut ledger = Ledger::restore(P, &Snapshot::at(Offset(0)));
    ledger.acquire_range(P, &offsets(0, 10), A);
    let partition = ledger.partitions.get_mut(&P).unwrap();
    partition.acquired.pop(&offsets(2, 5));
    ledger.retain_partitions(|_| true);
    let lost = Err(LedgerViolation::Miscounted {
        expected: 10,
        found: 7,
    });
    assert_eq!(ledger.check_snapshot(P, &ledger.snapshot(P).unwrap()), lost);
    assert_eq!(ledger.check_progress(&ledger.progress()), lost);
}

proptest! {
    /// The stored progress is arbitrary, so no checkpoint can make its group reload without end.
    #[test]
    fn no_stored_progress_and_no_operation_fails_the_check(
        next in 0..20i64,
        pending in prop::collection::vec(0..20i64, 0..8),
        steps in prop::collection::vec((0..13u8, 0..20i64), 0..200),
    ) {
        let mut stored = Progress::at(P, Offset(next));
        stored.pending = pending.into_iter().map(Offset).collect();
        let mut ledger = Ledger::new(&[stored], 8);
        for (sequence, (step, offset)) in (0..).zip(steps) {
            prop_assert_eq!(ledger.check_progress(&ledger.progress()), Ok(()));
            match step {
                0..=2 => _ = ledger.acquire(at(offset), A, sequence),
                3 => _ = ledger.settle(at(offset), A, Outcome::Acknowledged),
                4 => _ = ledger.settle(at(offset), A, Outcome::Declined),
                5 => ledger.keep(P, Offset(offset)),
                6 => ledger.release_kept(P),
                7 => _ = ledger.skip_kept(),
                8 => ledger.rewind(P, Offset(offset)),
                9 => ledger.reopen(P, Offset(offset)),
                10 => ledger.skip_to(P, Offset(offset)),
                11 => ledger.retain_partitions(|_| offset > 2),
                _ => ledger.add_partition(P, Offset(offset)),
            }
        }
    }
}
