//! Idempotent batches that were rejected a moment ago, and are to be sent again.
//!
//! A producer sends the next batches before the first is answered. The log keeps those of a producer that
//! it knows in order; one that it does not know may begin with any sequence. If its first batch were
//! rejected, since the partition had no leader yet or too few replicas in sync, and the second one
//! taken, the first could never be stored any more. These are rejections that the log never sees:
//! it looks after its own (decision 0045).

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mainstem_record::{BatchHeader, PartitionId, ProducerEpoch, ProducerId, Sequence};
use parking_lot::Mutex;

use crate::error_code::ErrorCode;

/// How long later batches wait for one that was rejected: clients try again after a second at most.
/// After that, a later batch is rejected once and takes its place, so a client that gave it up goes on.
const KEPT: Duration = Duration::from_secs(10);

/// Rejected batches that are remembered; of further ones the log alone sees to the order.
const REJECTIONS_MAX: usize = 10_000;

/// Who sends to where.
type Stream = (PartitionId, ProducerId, ProducerEpoch);

#[derive(Debug, Clone, Copy)]
struct Rejection {
    sequence: Sequence,
    code: ErrorCode,
    until: Duration,
}

/// The first rejected batch of each producer and partition.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// Whether there are any: nearly always there are none, and nobody waits for another then.
    any: AtomicBool,
    map: Mutex<HashMap<Stream, Rejection>>,
}

/// A batch in the order of its producer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Turn {
    stream: Stream,
    sequence: Sequence,
}

// === impl Turn ===

impl Turn {
    /// `None` for a batch without a producer, which has no order.
    pub(super) fn of(partition: PartitionId, batch: &[u8]) -> Option<Self> {
        let header = BatchHeader::parse(batch).ok()?;
        header.has_producer().then_some(Self {
            stream: (partition, header.producer_id, header.producer_epoch),
            sequence: header.base_sequence,
        })
    }

    pub(super) fn producer(&self) -> ProducerId {
        self.stream.1
    }
}

// === impl Rejections ===

impl Rejections {
    /// What an earlier batch of the producer was rejected with that was not sent again yet.
    pub(super) fn before(&self, turn: Turn) -> Option<ErrorCode> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let rejections = self.map.lock();
        let before = rejections.get(&turn.stream)?;
        let waits = turn.sequence.is_after(before.sequence);
        waits.then_some(before.code)
    }

    /// Takes note of how the batch has fared: `rejected` if it is to be sent again.
    pub(super) fn note(&self, turn: Turn, rejected: Option<ErrorCode>, now: Duration) {
        if rejected.is_none() && !self.any.load(Ordering::Acquire) {
            return;
        }
        let mut rejections = self.map.lock();
        let first = rejections.get(&turn.stream);
        if first.is_some_and(|it| it.until > now && turn.sequence.is_after(it.sequence)) {
            return;
        }
        let Some(code) = rejected else {
            rejections.remove(&turn.stream);
            self.any.store(!rejections.is_empty(), Ordering::Release);
            return;
        };
        if rejections.len() >= REJECTIONS_MAX {
            rejections.retain(|_, rejection| rejection.until > now);
        }
        if rejections.len() < REJECTIONS_MAX {
            let rejection = Rejection {
                sequence: turn.sequence,
                code,
                until: now + KEPT,
            };
            rejections.insert(turn.stream, rejection);
            self.any.store(true, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{BatchBuilder, BatchOptions, PartitionIndex, TimestampMs, TopicId};

    use super::*;

    const START: Duration = Duration::from_secs(100);

    fn batch(producer: i64, sequence: i32) -> Vec<u8> {
        let mut builder = BatchBuilder::new(BatchOptions {
            producer_id: ProducerId(producer),
            producer_epoch: ProducerEpoch(0),
            base_sequence: Sequence(sequence),
            ..BatchOptions::default()
        });
        builder.push_record(0, TimestampMs(1), None, Some(b"v"), []);
        builder.finish().expect("a batch").to_vec()
    }

    #[test]
    fn batches_after_a_refused_one_wait_until_it_was_taken_or_given_up() {
        let rejections = Rejections::default();
        let partition = |index| PartitionId {
            topic: TopicId(uuid::Uuid::from_u128(1)),
            index: PartitionIndex(index),
        };
        let turn = |index, producer, sequence| {
            Turn::of(partition(index), &batch(producer, sequence)).expect("a producer")
        };
        let rejected = Some(ErrorCode::NotEnoughReplicas);
        let first = turn(0, 7, i32::MAX);
        rejections.note(first, rejected, START);
        for later in [0, 5] {
            assert_eq!(rejections.before(turn(0, 7, later)), rejected);
            rejections.note(turn(0, 7, later), rejected, START);
            rejections.note(turn(0, 7, later), None, START);
        }
        assert_eq!(rejections.before(first), None, "sent again");
        assert_eq!(rejections.before(turn(0, 8, 0)), None);
        assert_eq!(rejections.before(turn(1, 7, 0)), None);
        let later = START + KEPT;
        rejections.note(turn(0, 7, 0), rejected, later);
        assert_eq!(rejections.before(turn(0, 7, 0)), None, "given up");
        assert_eq!(rejections.before(turn(0, 7, 1)), rejected);
        rejections.note(first, None, START);
        assert_eq!(rejections.before(turn(0, 7, 1)), None);
        assert!(Turn::of(partition(0), &batch(-1, -1)).is_none());
    }
}
