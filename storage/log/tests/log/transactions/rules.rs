//! Which appends of transactional producers are rejected.

use std::{sync::Arc, time::Duration};

use mainstem_log::{
    Ack, Append, AppendError, Flush, Log, OpenOptions, Partition, VerificationGuard,
};
use mainstem_record::{Codec, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};
use mainstem_simulation::{SimClock, SimFs};

use super::{data_batch, marker, put};
use crate::support::{append, batch_of, encoded, inline_env, options, run, spec};

const ID: i64 = 7;

async fn open(clock: &SimClock) -> (Log, Partition) {
    let mut env = inline_env(Arc::new(SimFs::new()));
    env.clock = Arc::new(clock.clone());
    let registry = prometheus::Registry::new();
    let (log, _events) = Log::start(env, options(), &registry).await.unwrap();
    let partition = log
        .open_partition(spec(Flush::Os), OpenOptions::default())
        .await
        .unwrap();
    (log, partition)
}

fn data(epoch: i16, sequence: i32, guard: Option<VerificationGuard>) -> Append {
    Append::TransactionalBatch {
        batch: data_batch(ID, epoch, sequence),
        guard,
        ack: Ack::Written,
    }
}

fn guard(partition: &Partition, epoch: i16) -> Option<VerificationGuard> {
    Some(partition.verification_guard(ProducerId(ID), ProducerEpoch(epoch)))
}

fn records(id: i64) -> Append {
    Append::TransactionalRecords {
        records: vec![(encoded(b"offset", &[]), TimestampMs(1))],
        producer: (ProducerId(id), ProducerEpoch(0)),
        guard: None,
        ack: Ack::Written,
    }
}

#[test]
fn remnant_of_a_segment_delivers_only_the_transactions_that_commit_in_it() {
    run(async {
        let (_log, partition) = open(&SimClock::new()).await;
        for (id, commit) in [(1, Some(true)), (2, Some(false)), (3, None), (1, None)] {
            put(&partition, records(id)).await.unwrap();
            if let Some(commit) = commit {
                put(&partition, marker((id, 0), commit, 0, false))
                    .await
                    .unwrap();
            }
        }
        let id = partition.seal_begin().await.unwrap().segment;
        let next = crate::support::segment_spec(1, 6);
        partition.seal_commit(next).await.unwrap();
        partition.remove_copy(id).await.unwrap();
        let remnant = partition.remnant(id).await.unwrap();
        for (from, committed) in [(0, vec![0]), (3, vec![])] {
            let chunk = remnant.read(Offset(from), 1 << 20).await.unwrap().unwrap();
            assert_eq!(
                (super::delivered(&chunk), chunk.next),
                (committed, Offset(6))
            );
        }
    });
}

#[test]
fn batch_that_a_marker_overtook_begins_no_transaction() {
    run(async {
        let (_log, partition) = open(&SimClock::new()).await;
        let rejected = Err(AppendError::InvalidTransactionState);
        let before_any = guard(&partition, 0);
        assert_eq!(
            put(&partition, marker((ID, 0), false, 0, false)).await,
            Ok(0)
        );
        assert_eq!(put(&partition, data(0, 0, before_any)).await, rejected);
        assert_eq!(
            put(&partition, data(0, 0, guard(&partition, 0))).await,
            Ok(1)
        );
        let while_open = guard(&partition, 0);
        assert!(while_open.unwrap().is_open() && !guard(&partition, 1).unwrap().is_open());
        let outside = batch_of(&[(b"v".to_vec(), 1)], Some((ID, 0, 1)), Codec::None);
        assert_eq!(put(&partition, append(outside)).await, rejected);
        assert_eq!(
            put(&partition, marker((ID, 0), true, 0, false)).await,
            Ok(2)
        );
        assert_eq!(put(&partition, data(0, 1, while_open)).await, rejected);
        assert_eq!(partition.ends().stable_end, Offset(3));
    });
}

/// Appends a batch of transaction version 1, with a guard that was taken just before.
async fn put_verified(partition: &Partition, sequence: i32) -> Result<i64, AppendError> {
    put(partition, data(0, sequence, guard(partition, 0))).await
}

#[test]
fn sequences_from_before_the_last_marker_are_no_duplicates() {
    for commit in [false, true] {
        run(async {
            let (_log, partition) = open(&SimClock::new()).await;
            for sequence in 0..8 {
                put_verified(&partition, sequence).await.unwrap();
            }
            let ended = put(&partition, marker((ID, 0), commit, 0, false)).await;
            assert_eq!(ended, Ok(8));

            // The marks of the ended transaction are merged and dropped as the next one grows.
            for next in 8..20 {
                for reused in 0..8 {
                    let rejected = AppendError::SequenceReused {
                        producer: ProducerId(ID),
                        got: Sequence(reused),
                    };
                    assert_eq!(put_verified(&partition, reused).await, Err(rejected));
                }

                let offset = i64::from(next) + 1;
                assert_eq!(put_verified(&partition, next).await, Ok(offset));

                // Retries within the transaction are still duplicates.
                assert_eq!(put_verified(&partition, next).await, Ok(offset));
                assert!(put_verified(&partition, 8).await.is_ok());
                assert_eq!(partition.ends().log_end, Offset(offset + 1));
            }
        });
    }
}

#[test]
fn version_2_marker_bumps_the_epoch_and_its_retry_ends_no_later_transaction() {
    run(async {
        let (_log, partition) = open(&SimClock::new()).await;
        let stale = Err(AppendError::InvalidProducerEpoch);
        let out_of_order = Err(AppendError::OutOfOrderSequence {
            producer: ProducerId(ID),
            expected: Sequence(0),
            got: Sequence(1),
        });
        assert_eq!(put(&partition, data(0, 1, None)).await, out_of_order);
        assert_eq!(put(&partition, data(0, 0, None)).await, Ok(0));
        assert_eq!(put(&partition, marker((ID, 1), true, 5, true)).await, Ok(1));
        assert_eq!(put(&partition, marker((ID, 1), true, 5, true)).await, Ok(2));
        assert_eq!(put(&partition, data(0, 1, None)).await, stale);
        assert_eq!(put(&partition, data(1, 1, None)).await, out_of_order);
        assert_eq!(put(&partition, data(1, 0, None)).await, Ok(3));
        assert_eq!(put(&partition, marker((ID, 1), true, 5, true)).await, stale);
        let zombie = put(&partition, marker((ID, 2), false, 4, true)).await;
        assert_eq!(zombie, Err(AppendError::CoordinatorFenced));
        let producer = partition.producers()[0];
        assert_eq!(producer.coordinator_epoch, 5);
        assert_eq!(producer.transaction_start, Some(Offset(3)));
    });
}

#[test]
fn unknown_producer_is_asked_once_for_the_batch_before_its_first() {
    run(async {
        let (_log, partition) = open(&SimClock::new()).await;
        let early = put(&partition, data(0, 1, guard(&partition, 0))).await;
        assert_eq!(early, Err(AppendError::EarlierMissing));
        // There is none: its state has expired.
        assert_eq!(
            put(&partition, data(0, 1, guard(&partition, 0))).await,
            Ok(0)
        );
    });
}

#[test]
fn open_transactions_are_limited_and_neither_expire_nor_are_evicted() {
    const OPEN_MAX: i64 = 32_768;
    run(async {
        let clock = SimClock::new();
        let (_log, partition) = open(&clock).await;
        for id in 0..OPEN_MAX {
            drop(partition.append(records(id)).await.unwrap());
        }
        let beyond = put(&partition, records(OPEN_MAX)).await;
        assert_eq!(beyond, Err(AppendError::TooManyTransactions));
        clock.advance(options().producer_expiry + Duration::from_secs(1));
        for id in OPEN_MAX..=2 * OPEN_MAX {
            let batch = batch_of(&[(Vec::new(), 1)], Some((id, 0, 0)), Codec::None);
            drop(partition.append(append(batch)).await.unwrap());
        }
        assert!(put(&partition, records(0)).await.is_ok());
        let producers = partition.producers();
        let open = producers.iter().filter_map(|it| it.transaction_start);
        assert!(open.map(|first| first.0).eq(0..OPEN_MAX));
        assert!(
            (producers.len() as i64) < 2 * OPEN_MAX,
            "others were evicted"
        );
    });
}
