use ErrorCode::{
    ConcurrentTransactions, InvalidProducerIdMapping, InvalidTxnState, ProducerFenced,
    TransactionAbortable,
};
use Outcome::{Abort, Commit};
use mainstem_record::{Offset, ProducerEpoch};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::transactions::store;

const TIMEOUT_MS: i32 = 1000;

/// A coordinator of one id. Each state goes through its stored form, as in a fail-over.
#[derive(Default)]
struct Bench {
    state: Option<TransactionState>,
    now_ms: i64,
    issued: i64,
    /// Whether markers stay outstanding until [`Bench::complete`].
    holds_markers: bool,
    markers: Vec<(Producer, Outcome, Vec<PartitionId>)>,
    /// What the leaders answer to markers.
    spans: Vec<(PartitionId, Span)>,
}

fn partition(index: i32) -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::from_u128(u128::from(index.unsigned_abs() % 2))),
        index: PartitionIndex(index),
    }
}

fn producer(id: i64, epoch: i16) -> Producer {
    Producer {
        id: ProducerId(id),
        epoch: ProducerEpoch(epoch),
    }
}

impl Bench {
    /// With an id whose producer is `producer(1, epoch)`.
    fn at(epoch: i16) -> (Self, Producer) {
        let mut bench = Self::default();
        bench.init(None).expect("a new id");
        bench.state.as_mut().expect("stored").producer = producer(1, epoch);
        (bench, producer(1, epoch))
    }

    fn state(&self) -> &TransactionState {
        self.state.as_ref().expect("initialized")
    }

    fn store(&mut self, state: &TransactionState) {
        let (key, value) = (store::key("id"), store::value(state));
        let (key, value) = (key.expect("a key"), value.expect("a value"));
        let (id, read) = store::decode(&key, Some(&value)).expect("readable");
        assert_eq!((id.as_str(), read.as_ref()), ("id", Some(state)));
        self.state = read;
    }

    fn complete(&mut self) {
        if let Some(state) = self.state.clone()
            && let Status::Prepare(outcome) = state.status
        {
            let partitions = state.partitions.ids().collect();
            self.markers.push((state.producer, outcome, partitions));
            self.store(&state.completed(&self.spans, self.now_ms).expect("prepared"));
        }
    }

    fn serve(&mut self, request: &Request) -> Result<Producer, ErrorCode> {
        let (now_ms, mut new_id) = (self.now_ms, None);
        loop {
            let step = step(self.state.as_ref(), request, Inputs { now_ms, new_id })?;
            match &step {
                Step::NeedsId => {
                    assert_eq!(new_id, None, "one id is enough");
                    self.issued += 1;
                    new_id = Some(ProducerId(self.issued));
                    continue;
                }
                Step::Done => {}
                Step::Store(next) | Step::Fence(next) => self.store(next),
            }
            let answer = self.state().successor();
            if !self.holds_markers {
                self.complete();
            }
            match step {
                Step::Fence(_) => new_id = None,
                _ => return Ok(answer),
            }
        }
    }

    fn init(&mut self, current: Option<Producer>) -> Result<Producer, ErrorCode> {
        self.serve(&Request::Init {
            timeout_ms: TIMEOUT_MS,
            current,
        })
    }

    fn add(
        &mut self,
        producer: Producer,
        indexes: impl IntoIterator<Item = i32>,
    ) -> Result<(), ErrorCode> {
        let mut partitions = Partitions::default();
        for index in indexes {
            partitions.insert(partition(index), "t");
        }
        self.serve(&Request::Add(producer, partitions)).map(drop)
    }

    fn verify(&self, producer: Producer, index: i32) -> Result<(), ErrorCode> {
        self.state().verify(producer, partition(index))
    }

    fn end(&mut self, by: Producer, outcome: Outcome, bumps: bool) -> Result<Producer, ErrorCode> {
        self.serve(&Request::End {
            producer: by,
            outcome,
            bumps,
        })
    }
}

#[test]
fn the_original_flow_keeps_its_epoch_and_accepts_retries() {
    let (mut bench, me) = Bench::at(0);
    assert_eq!(bench.end(me, Abort, false), Err(InvalidTxnState));
    assert_eq!(bench.verify(me, 0), Err(TransactionAbortable));
    assert_eq!(bench.add(me, [0]), Ok(()));
    assert_eq!(bench.verify(me, 0), Ok(()));
    assert_eq!(bench.verify(me, 2), Err(TransactionAbortable));
    for _ in 0..2 {
        assert_eq!(bench.end(me, Commit, false), Ok(me));
    }
    assert_eq!(bench.end(me, Abort, false), Err(InvalidTxnState));
    assert_eq!(bench.verify(me, 0), Err(TransactionAbortable));
    assert_eq!(bench.markers, [(me, Commit, vec![partition(0)])]);
    assert_eq!(
        bench.add(producer(9, 0), [0]),
        Err(InvalidProducerIdMapping)
    );
}

#[test]
fn version_2_bumps_at_each_end_so_a_late_end_misses_the_next_transaction() {
    let (mut bench, first) = Bench::at(0);
    let second = producer(1, 1);
    bench.add(first, [0]).expect("added");
    for bumps in [true, true, false] {
        assert_eq!(bench.end(first, Commit, bumps), Ok(second));
    }
    assert_eq!(bench.end(first, Abort, true), Err(InvalidTxnState));
    assert_eq!(bench.end(second, Commit, true), Err(InvalidTxnState));
    bench.add(second, [1]).expect("added");
    assert_eq!(bench.end(first, Commit, true), Err(ProducerFenced));
    assert_eq!(bench.end(second, Abort, true), Ok(producer(1, 2)));
    assert_eq!(bench.end(producer(1, 2), Abort, true), Ok(producer(1, 3)));
    assert_eq!(bench.markers[0], (second, Commit, vec![partition(0)]));
}

#[test]
fn a_new_producer_aborts_the_open_transaction_and_the_old_one_stays_fenced() {
    let (mut bench, zombie) = Bench::at(0);
    bench.add(zombie, [0]).expect("added");
    let new = bench.init(None).expect("initialized");
    assert_eq!(bench.markers, [(producer(1, 1), Abort, vec![partition(0)])]);
    bench.add(new, [0]).expect("added");
    assert_eq!(bench.init(Some(zombie)), Err(ProducerFenced));
    assert_eq!(bench.add(zombie, [1]), Err(ProducerFenced));
    assert_eq!(bench.end(zombie, Abort, true), Err(ProducerFenced));
    assert_eq!(bench.state().status, Status::Ongoing);
}

#[test]
fn a_retried_bump_returns_the_same_epoch() {
    let (mut bench, me) = Bench::at(4);
    bench.add(me, [0]).expect("added");
    for _ in 0..2 {
        assert_eq!(bench.init(Some(me)), Ok(producer(1, 5)));
    }
    assert_eq!(bench.init(Some(producer(1, 3))), Err(ProducerFenced));
}

#[test]
fn a_timeout_counts_from_the_first_partition_and_prevents_the_commit() {
    let (mut bench, me) = Bench::at(0);
    bench.add(me, [0]).expect("added");
    bench.now_ms = 600;
    bench.add(me, [1]).expect("added");
    let remaining = [-5000, 600, 5000].map(|now_ms| bench.state().remaining_ms(now_ms));
    assert_eq!(remaining, [1000, 400, 0]);
    assert!(!bench.state().is_expired(i64::MAX, 10));
    bench.serve(&Request::TimeOut).expect("aborted");
    assert_eq!(bench.end(me, Commit, false), Err(ProducerFenced));
    assert_eq!(bench.end(me, Commit, true), Err(InvalidTxnState));
    assert_eq!(bench.end(me, Abort, true), Ok(producer(1, 1)));
    assert!(!bench.state().is_expired(609, 10) && bench.state().is_expired(610, 10));
}

#[test]
fn nothing_begins_while_markers_are_outstanding() {
    let (mut bench, me) = Bench::at(0);
    bench.holds_markers = true;
    bench.add(me, [0]).expect("added");
    bench.end(me, Commit, false).expect("prepared");
    assert_eq!(bench.add(me, [0]), Err(ConcurrentTransactions));
    assert_eq!(bench.verify(me, 0), Err(ConcurrentTransactions));
    assert_eq!(bench.init(None), Err(ConcurrentTransactions));
    bench.serve(&Request::TimeOut).expect("ignored");
    assert_eq!(bench.state().status, Status::Prepare(Commit));
}

#[test]
fn the_last_epoch_is_only_for_markers() {
    let (mut bench, me) = Bench::at(i16::MAX - 1);
    bench.add(me, [0]).expect("added");
    for _ in 0..2 {
        assert_eq!(bench.end(me, Commit, true), Ok(producer(2, 0)));
    }
    assert_eq!(bench.markers[0].0, producer(1, i16::MAX));

    let (mut bench, me) = Bench::at(i16::MAX - 1);
    for _ in 0..2 {
        assert_eq!(bench.init(Some(me)), Ok(producer(2, 0)));
    }
}

#[test]
fn partitions_beyond_the_limit_are_rejected_together() {
    let (mut bench, me) = Bench::at(0);
    let limit = i32::try_from(TRANSACTION_PARTITIONS_MAX).expect("small");
    assert_eq!(bench.add(me, 1..limit), Ok(()));
    assert_eq!(bench.add(me, [0, limit]), Err(ErrorCode::PolicyViolation));
    assert_eq!(bench.verify(me, 0), Err(TransactionAbortable));
    assert_eq!(bench.add(me, [0, 1]), Ok(()));
}

#[test]
fn orphan_gets_only_the_outcome_of_its_own_transaction() {
    let (mut bench, me) = Bench::at(0);
    let fate = |bench: &Bench, producer, first| {
        bench.state().fate(Orphan {
            partition: partition(0),
            producer,
            first: Offset(first),
        })
    };
    for (first, outcome, expected) in [
        (10, Abort, Fate::Aborted),
        (20, Commit, Fate::Committed(Offset(25))),
    ] {
        bench.add(me, [0]).expect("added");
        assert_eq!(fate(&bench, me, first), Some(Fate::Open));
        let (start, last) = (Offset(first), Offset(first + 5));
        bench.spans = vec![(partition(0), Span { first: start, last })];
        bench.end(me, outcome, false).expect("ended");
        assert_eq!(fate(&bench, me, first), Some(expected));
    }
    bench.add(me, [0]).expect("added");
    assert_eq!(fate(&bench, me, 10), Some(Fate::Forgotten));
    assert_eq!(fate(&bench, producer(2, 0), 10), None);
    bench.spans.clear();
    bench.init(None).expect("a new epoch");
    assert_eq!(fate(&bench, me, 20), Some(Fate::Committed(Offset(25))));
    assert_eq!(fate(&bench, me, 30), Some(Fate::Forgotten));
}

#[test]
fn orphan_is_not_taken_for_a_later_transaction_of_its_epoch() {
    let (mut bench, me) = Bench::at(0);
    let begin = |bench: &mut Bench, producer, base| {
        bench.add(producer, [0]).expect("added");
        let state = bench.state.as_mut().expect("stored");
        state.bases.insert(partition(0), Offset(base));
    };
    let fate = |bench: &Bench, producer, first| {
        bench.state().fate(Orphan {
            partition: partition(0),
            producer,
            first: Offset(first),
        })
    };
    begin(&mut bench, me, 10);
    assert_eq!(fate(&bench, me, 10), Some(Fate::Open));
    assert_eq!(fate(&bench, me, 9), Some(Fate::Forgotten));
    // The response to its marker is lost, and the next transaction begins in the same segment.
    bench.end(me, Abort, false).expect("ended");
    begin(&mut bench, me, 10);
    assert_eq!(fate(&bench, me, 10), Some(Fate::Forgotten));
    let next = bench.init(None).expect("a new epoch");
    begin(&mut bench, next, 10);
    assert_eq!(fate(&bench, next, 20), Some(Fate::Open));
}

#[test]
fn truncated_records_are_errors() {
    let (mut bench, me) = Bench::at(0);
    bench.add(me, [0, 1]).expect("added");
    let key = store::key("id").expect("a key");
    let value = store::value(bench.state()).expect("a value");
    assert!((0..value.len()).all(|end| store::decode(&key, Some(&value[..end])).is_err()));
}

/// A request by the producer that was issued so many answers ago: late, retried or a zombie's.
#[derive(Clone, Debug)]
enum Op {
    Init(Option<usize>),
    Add(usize, i32),
    End(usize, bool),
    TimeOut,
    Markers,
}

fn op() -> impl Strategy<Value = Op> {
    let age = || prop_oneof![4 => Just(0usize), 1 => 0usize..4];
    prop_oneof![
        1 => proptest::option::of(age()).prop_map(Op::Init),
        4 => (age(), 0..4).prop_map(|(age, index)| Op::Add(age, index)),
        3 => (age(), any::<bool>()).prop_map(|(age, commit)| Op::End(age, commit)),
        1 => Just(Op::TimeOut),
        4 => Just(Op::Markers),
    ]
}

proptest! {
    /// Each partition that was added gets one marker, with the outcome that its producer was told and
    /// an epoch that the partition accepts. Only the latest producer adds partitions.
    #[test]
    fn markers_agree_with_every_answer(
        ops in proptest::collection::vec(op(), 1..80),
        bumps in any::<bool>(),
        epoch in prop_oneof![Just(0), Just(i16::MAX - 4)],
    ) {
        let (mut bench, first) = Bench::at(epoch);
        bench.holds_markers = true;
        let mut issued = vec![first];
        let mut open: Option<(Producer, BTreeSet<PartitionId>)> = None;
        let mut told = None;
        for op in ops.into_iter().chain([Op::TimeOut, Op::Markers]) {
            let aged = |age: usize| issued[issued.len().saturating_sub(age + 1)];
            let answer = match op {
                Op::Init(age) => bench.init(age.map(aged)).ok(),
                Op::Add(age, index) => {
                    if bench.add(aged(age), [index]).is_ok() {
                        prop_assert_eq!(aged(age), aged(0));
                        prop_assert_eq!(told, None);
                        let (owner, partitions) = open.get_or_insert((aged(age), BTreeSet::new()));
                        prop_assert_eq!(*owner, aged(age));
                        partitions.insert(partition(index));
                    }
                    None
                }
                Op::End(age, commit) => {
                    let outcome = if commit { Commit } else { Abort };
                    let answer = bench.end(aged(age), outcome, bumps).ok();
                    if answer.is_some() && let Some((owner, _)) = &open {
                        prop_assert_eq!(*owner, aged(age));
                        prop_assert_eq!(*told.get_or_insert(outcome), outcome);
                    }
                    answer
                }
                Op::TimeOut => bench.serve(&Request::TimeOut).ok().and(None),
                Op::Markers => {
                    bench.complete();
                    None
                }
            };
            if let Some(answer) = answer.filter(|answer| *answer != aged(0)) {
                prop_assert!(!answer.is_exhausted() && !issued.contains(&answer));
                issued.push(answer);
            }
            if let Some((marker, outcome, partitions)) = bench.markers.pop() {
                let (owner, added) = open.take().unwrap_or((marker, BTreeSet::new()));
                prop_assert_eq!(partitions, Vec::from_iter(added));
                prop_assert_eq!(outcome, told.take().unwrap_or(Abort));
                prop_assert!(marker == owner || marker == owner.bumped());
            }
        }
        prop_assert_eq!(open, None);
    }
}
