//! Tracks recently rejected idempotent batches, which the producer will send again.
//!
//! A producer sends further batches before the first is answered. The log keeps the batches of a
//! known producer in order, but an unknown producer may begin with any sequence. Suppose that the
//! first batch is rejected, because the partition has no leader yet or too few in-sync replicas. If
//! the second batch were then accepted, the first could never be stored. This module covers only
//! rejections that the log never sees, because the log tracks its own (decision 0045).

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mainstem_record::{BatchHeader, PartitionId, ProducerEpoch, ProducerId, Sequence};
use parking_lot::Mutex;

use crate::error_code::ErrorCode;

/// The time for which later batches are held back behind a rejected batch. Clients retry within a
/// second. After this time, a later batch is rejected once and replaces the entry, so a client that
/// has abandoned the first batch can continue.
const REJECTION_LIFETIME: Duration = Duration::from_secs(10);

/// The maximum number of tracked rejections. Beyond this limit, only the log enforces the order.
const REJECTIONS_MAX: usize = 10_000;

/// The partition and the producer that a sequence belongs to.
type ProducerStream = (PartitionId, ProducerId, ProducerEpoch);

#[derive(Debug, Clone, Copy)]
struct Rejection {
    sequence: Sequence,
    code: ErrorCode,
    until: Duration,
}

/// The first rejected batch of each producer and partition.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// Whether the map has entries. The map is nearly always empty, and this flag then avoids the
    /// lock.
    any: AtomicBool,
    map: Mutex<HashMap<ProducerStream, Rejection>>,
}

/// The position of a batch in a producer's sequence.
#[derive(Debug, Clone, Copy)]
pub(super) struct SequencedBatch {
    stream: ProducerStream,
    sequence: Sequence,
}

// === impl SequencedBatch ===

impl SequencedBatch {
    /// Returns `None` for a batch without a producer id, because such a batch has no sequence.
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
    /// Returns the rejection of an earlier batch of the same producer that has not been sent again
    /// yet.
    pub(super) fn before(&self, sequenced: SequencedBatch) -> Option<ErrorCode> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let rejections = self.map.lock();
        let before = rejections.get(&sequenced.stream)?;
        let waits = sequenced.sequence.is_after(before.sequence);
        waits.then_some(before.code)
    }

    /// Records the outcome of a batch. `rejected` is set if the producer must send the batch again.
    pub(super) fn note(
        &self,
        sequenced: SequencedBatch,
        rejected: Option<ErrorCode>,
        now: Duration,
    ) {
        if rejected.is_none() && !self.any.load(Ordering::Acquire) {
            return;
        }

        let mut rejections = self.map.lock();
        let first = rejections.get(&sequenced.stream);
        if first
            .is_some_and(|first| first.until > now && sequenced.sequence.is_after(first.sequence))
        {
            return;
        }

        let Some(code) = rejected else {
            rejections.remove(&sequenced.stream);
            self.any.store(!rejections.is_empty(), Ordering::Release);
            return;
        };

        if rejections.len() >= REJECTIONS_MAX {
            rejections.retain(|_, rejection| rejection.until > now);
        }
        if rejections.len() < REJECTIONS_MAX {
            let rejection = Rejection {
                sequence: sequenced.sequence,
                code,
                until: now + REJECTION_LIFETIME,
            };
            rejections.insert(sequenced.stream, rejection);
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
        let sequenced = |index, producer, sequence| {
            SequencedBatch::of(partition(index), &batch(producer, sequence)).expect("a producer")
        };
        let rejected = Some(ErrorCode::NotEnoughReplicas);
        let first = sequenced(0, 7, i32::MAX);
        rejections.note(first, rejected, START);
        for later in [0, 5] {
            assert_eq!(rejections.before(sequenced(0, 7, later)), rejected);
            rejections.note(sequenced(0, 7, later), rejected, START);
            rejections.note(sequenced(0, 7, later), None, START);
        }
        assert_eq!(rejections.before(first), None, "sent again");
        assert_eq!(rejections.before(sequenced(0, 8, 0)), None);
        assert_eq!(rejections.before(sequenced(1, 7, 0)), None);
        let later = START + REJECTION_LIFETIME;
        rejections.note(sequenced(0, 7, 0), rejected, later);
        assert_eq!(rejections.before(sequenced(0, 7, 0)), None, "given up");
        assert_eq!(rejections.before(sequenced(0, 7, 1)), rejected);
        rejections.note(first, None, START);
        assert_eq!(rejections.before(sequenced(0, 7, 1)), None);
        assert!(SequencedBatch::of(partition(0), &batch(-1, -1)).is_none());
    }
}
