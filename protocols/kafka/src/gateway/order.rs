//! Keeps a client's batches in order when the path to their leader changes.
//!
//! A client that talks to brokers has one connection to each leader. After losing that connection
//! or learning of a new leader, the client decides which batch the new leader gets first. Behind a
//! gateway the client's connection stays open, and may already carry later batches. So, for each
//! partition:
//!
//! 1. A batch is not sent on one channel while an earlier batch is in flight on another.
//! 2. After a retriable failure, another channel first gets the retry of the failed batch. If a
//!    later batch comes first, the client's connection is closed, as a connection to the lost
//!    leader would have been.
//!
//! On one channel the broker keeps the order, as on any connection.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker_kafka::{Channel, ErrorCode};
use mainstem_record::{BatchHeader, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The longest wait for the retry of a failed batch. After that, a client that has given up on the
/// batch may continue.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The path of a batch: a channel, or `None` if the gateway itself rejects the batch.
#[derive(Clone)]
pub(super) struct BatchPath(Option<Weak<Channel>>);

/// One batch of a request, for a partition that exists.
#[derive(Clone, Copy)]
pub(super) struct Batch {
    pub(super) partition: PartitionId,
    /// `None` if the batch is malformed.
    pub(super) header: Option<BatchHeader>,
}

/// The batch would overtake an earlier one that has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Overtakes;

/// The partitions of one client connection that have a batch in flight or a recent failure.
#[derive(Default)]
pub(super) struct ProduceOrder {
    partitions: Mutex<BTreeMap<PartitionId, PartitionOrder>>,
    settled: Notify,
}

struct PartitionOrder {
    /// The path of the batches in flight.
    way: BatchPath,
    in_flight: usize,
    failed: Option<Failure>,
}

/// The first batch that the client has to send again.
struct Failure {
    way: BatchPath,
    header: BatchHeader,
    until: Duration,
}

// === impl BatchPath ===

impl BatchPath {
    pub(super) fn of(channel: Option<&Arc<Channel>>) -> Self {
        Self(channel.map(Arc::downgrade))
    }
}

impl PartialEq for BatchPath {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Weak::as_ptr) == other.0.as_ref().map(Weak::as_ptr)
    }
}

// === impl Failure ===

impl Failure {
    /// Whether `batch` shows that the client has seen the failure.
    fn is_retried_by(&self, batch: &BatchHeader) -> bool {
        let failed = &self.header;
        if !failed.has_producer() {
            return batch.crc == failed.crc;
        }
        (batch.producer_id, batch.producer_epoch) != (failed.producer_id, failed.producer_epoch)
            || !batch.base_sequence.is_after(failed.base_sequence)
    }
}

// === impl ProduceOrder ===

impl ProduceOrder {
    /// Waits until no batch of the partition is in flight on another path.
    pub(super) async fn turn(&self, partition: PartitionId, way: &BatchPath) {
        let is_blocked = |lane: &PartitionOrder| lane.in_flight > 0 && lane.way != *way;
        let must_wait = || {
            self.partitions
                .lock()
                .get(&partition)
                .is_some_and(is_blocked)
        };
        while must_wait() {
            self.settled.notified().await;
        }
    }

    /// Counts a batch as in flight, after its [`ProduceOrder::turn`].
    pub(super) fn begin(
        &self,
        batch: &Batch,
        way: &BatchPath,
        now: Duration,
    ) -> Result<(), Overtakes> {
        let mut partitions = self.partitions.lock();
        let lane = partitions
            .entry(batch.partition)
            .or_insert_with(|| PartitionOrder {
                way: way.clone(),
                in_flight: 0,
                failed: None,
            });
        lane.failed.take_if(|failed| failed.until <= now);
        if let (Some(failed), Some(header), Some(_)) = (&lane.failed, &batch.header, &way.0) {
            if failed.is_retried_by(header) {
                lane.failed = None;
            } else if failed.way != *way {
                return Err(Overtakes);
            }
        }
        lane.way = way.clone();
        lane.in_flight += 1;
        Ok(())
    }

    /// Records the result of a batch. Results must be passed in the order in which the batches
    /// began.
    pub(super) fn end(&self, batch: &Batch, code: i16, now: Duration) {
        let mut partitions = self.partitions.lock();
        let Some(lane) = partitions.get_mut(&batch.partition) else {
            return;
        };
        lane.in_flight -= 1;
        let is_retriable = ErrorCode::from_code(code).is_some_and(ErrorCode::is_retriable);
        if code == 0 {
            lane.failed = None;
        } else if is_retriable && let Some(header) = batch.header {
            let way = lane.way.clone();
            let until = now + RETRY_WAIT_MAX;
            let failed = lane.failed.get_or_insert(Failure { way, header, until });
            // The client retries all failed batches, starting with the first.
            failed.until = until;
        }
        if lane.in_flight == 0 {
            if lane.failed.is_none() {
                partitions.remove(&batch.partition);
            }
            self.settled.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use mainstem_record::{
        BatchBuilder, BatchOptions, PartitionIndex, ProducerEpoch, ProducerId, Sequence,
        TimestampMs, TopicId,
    };

    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const NOT_LEADER: i16 = ErrorCode::NotLeaderOrFollower.code();
    const NO_LEADER: BatchPath = BatchPath(None);
    const LEADER: BatchPath = BatchPath(Some(Weak::new()));

    fn batch(producer: i64, number: u8) -> Batch {
        let mut builder = BatchBuilder::new(BatchOptions {
            producer_id: ProducerId(producer),
            producer_epoch: ProducerEpoch(0),
            base_sequence: Sequence(number.into()),
            ..BatchOptions::default()
        });
        builder.push_record(0, TimestampMs(1), None, Some(&[number]), []);
        Batch {
            partition: PartitionId {
                topic: TopicId(uuid::Uuid::from_u128(1)),
                index: PartitionIndex(0),
            },
            header: BatchHeader::parse(&builder.finish().unwrap()).ok(),
        }
    }

    #[test]
    fn a_new_way_waits_for_the_old_one_and_takes_the_failed_batch_first() {
        for producer in [-1, 7] {
            let (order, leader) = (ProduceOrder::default(), LEADER);
            let mut context = Context::from_waker(Waker::noop());
            let (first, second) = (batch(producer, 0), batch(producer, 1));
            order.begin(&first, &NO_LEADER, NOW).unwrap();
            order.begin(&second, &NO_LEADER, NOW).unwrap();
            let mut turn = pin!(order.turn(first.partition, &leader));
            order.end(&first, NOT_LEADER, NOW);
            assert!(turn.as_mut().poll(&mut context).is_pending());
            order.end(&second, NOT_LEADER, NOW);
            assert!(turn.poll(&mut context).is_ready());
            assert_eq!(order.begin(&second, &leader, NOW), Err(Overtakes));
            assert_eq!(order.begin(&first, &leader, NOW), Ok(()));
            assert_eq!(order.begin(&second, &leader, NOW), Ok(()));
            order.end(&first, 0, NOW);
            order.end(&second, 0, NOW);
            assert!(order.partitions.lock().is_empty());
        }
    }

    #[test]
    fn a_batch_that_is_not_retried_blocks_only_for_a_while() {
        let order = ProduceOrder::default();
        order.begin(&batch(7, 0), &NO_LEADER, NOW).unwrap();
        order.end(&batch(7, 0), NOT_LEADER, NOW);
        let later = NOW + RETRY_WAIT_MAX;
        assert_eq!(order.begin(&batch(7, 1), &LEADER, later), Ok(()));
    }
}
