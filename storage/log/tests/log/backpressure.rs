//! A full inbox or a rolling partition makes producers wait. It rejects nothing and keeps the order.

use std::sync::Arc;

use mainstem_env::{Env, Fs, MemFs};
use mainstem_log::{
    Ack, AppendError, Commit, Flush, Log, LogOptions, OpenOptions, Partition, PartitionSpec,
    ROLL_STALL_MAX, ReplicaAppend, Role,
};
use mainstem_record::{Codec, LeaderEpoch, Offset, stamp};
use tokio::task::yield_now;

use crate::{
    clock::SharedClock,
    support::{
        append, at_once, batch, batch_of, inline_env, options, partition_id, run, segment_spec,
        spec, values,
    },
};

const INBOX_BYTES: usize = 4000;

/// A log of one shard with a small inbox.
async fn small_log(clock: &SharedClock) -> (Log, Env) {
    let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
    let mut env = inline_env(fs);
    env.clock = Arc::new(clock.clone());
    let options = LogOptions {
        shard_inflight_bytes_max: INBOX_BYTES,
        shards: 1,
        ..options()
    };
    let registry = prometheus::Registry::new();
    let (log, _) = Log::start(env.clone(), options, &registry).await.unwrap();
    (log, env)
}

fn spec_of(index: i32) -> PartitionSpec {
    let mut spec = spec(Flush::Os);
    spec.id = partition_id(index);
    spec.segments[0].id = segment_spec(100 * index, 0).id;
    spec
}

/// Appends "0", "1", ... until that has to wait although the shard is idle.
async fn fill(partition: &Partition) -> Vec<mainstem_log::AppendTicket> {
    let mut tickets = Vec::new();
    while let Some(ticket) = at_once(partition, append(batch(&[&tickets.len().to_string()]))) {
        tickets.push(ticket);
        assert!(tickets.len() < 100, "nothing bounds the appends that wait");
        yield_now().await;
    }
    tickets
}

#[test]
fn inbox_is_bounded_in_bytes() {
    run(async {
        let (log, _) = small_log(&SharedClock::default()).await;
        let partition = log
            .open_partition(spec_of(0), OpenOptions::default())
            .await
            .unwrap();
        let batch = batch_of(&[(vec![b'x'; 1000], 1)], None, Codec::None);
        let mut tickets: Vec<_> =
            std::iter::from_fn(|| at_once(&partition, append(batch.clone()))).collect();
        assert_eq!(tickets.len(), 3);
        tickets.push(partition.append(append(batch)).await.unwrap());
        for (offset, ticket) in (0..).zip(tickets) {
            assert_eq!(ticket.await.unwrap().base_offset, Offset(offset));
        }
        // Larger than the whole inbox: it gets the inbox for itself.
        let large = batch_of(&[(vec![b'x'; 100_000], 1)], None, Codec::None);
        let ticket = partition.append(append(large)).await.unwrap();
        assert_eq!(ticket.await.unwrap().base_offset, Offset(4));
    });
}

#[test]
fn rolling_partitions_pause_their_producers_and_nobody_else() {
    run(async {
        let (log, env) = small_log(&SharedClock::default()).await;
        let mut rolling = Vec::new();
        for index in 0..3 {
            let partition = log
                .open_partition(spec_of(index), OpenOptions::default())
                .await
                .unwrap();
            partition.seal_begin().await.unwrap();
            let tickets = fill(&partition).await;
            let (paused, next) = (partition.clone(), tickets.len().to_string());
            let last = env.start("producer", async move {
                paused.append(append(batch(&[&next]))).await?.await
            });
            rolling.push((partition, tickets, last));
        }
        let lively = log
            .open_partition(spec_of(3), OpenOptions::default())
            .await
            .unwrap();
        let whole_inbox = batch_of(&[(vec![b'x'; INBOX_BYTES], 1)], None, Codec::None);
        let ticket = at_once(&lively, append(whole_inbox)).expect("the inbox is free");
        ticket.await.unwrap();

        for (index, (partition, tickets, last)) in (0..).zip(rolling) {
            let next = segment_spec(100 * index + 1, 0);
            partition.seal_commit(next).await.unwrap();
            let expected: Vec<String> = (0..=tickets.len()).map(|n| n.to_string()).collect();
            for ticket in tickets {
                ticket.await.unwrap();
            }
            last.await.unwrap().unwrap();
            assert_eq!(values(&partition).await, expected);
        }
    });
}

#[test]
fn stalled_roll_rejects_all_further_appends_until_it_ends() {
    run(async {
        let clock = SharedClock::default();
        let (log, env) = small_log(&clock).await;
        let partition = log
            .open_partition(spec_of(0), OpenOptions::default())
            .await
            .unwrap();
        partition.seal_begin().await.unwrap();
        let tickets = fill(&partition).await;
        let paused = partition.clone();
        let waiting = env.start("producer", async move {
            paused.append(append(batch(&["late"]))).await.err()
        });
        yield_now().await;
        clock.advance(ROLL_STALL_MAX.as_millis() as u64);
        assert_eq!(waiting.await, Ok(Some(AppendError::RollStalled)));
        let behind = partition.append(append(batch(&["later"]))).await;
        assert_eq!(behind.err(), Some(AppendError::RollStalled));

        partition.seal_abort().await;
        let ticket = partition.append(append(batch(&["again"]))).await.unwrap();
        let offset = ticket.await.unwrap().base_offset;
        assert_eq!(offset, Offset(tickets.len() as i64));
    });
}

/// Else two nodes whose inboxes are full of appends that wait for each other would never go on.
#[test]
fn follower_appends_while_producers_that_wait_for_replicas_fill_the_inbox() {
    run(async {
        let (log, _) = small_log(&SharedClock::default()).await;
        let with_role = |index, role| PartitionSpec {
            role,
            ..spec_of(index)
        };
        let led = log.open_partition(
            with_role(1, Role::Leader(Commit::External)),
            OpenOptions::default(),
        );
        let waiting = fill(&led.await.unwrap()).await;
        assert!(!waiting.is_empty());

        let followed = log
            .open_partition(with_role(0, Role::Follower), OpenOptions::default())
            .await;
        let mut batches = bytes::BytesMut::from(&batch(&["copied"])[..]);
        stamp(&mut batches, Offset(0), LeaderEpoch(0));
        let copy = ReplicaAppend {
            segment: segment_spec(0, 0).id,
            at: Offset(0),
            batches: batches.freeze(),
            ack: Ack::Written,
        };
        let followed = followed.unwrap();
        let appending = async { followed.append_replica(copy).await?.await };
        let limit = std::time::Duration::from_secs(60);
        let appended = Env::real().timeout(limit, appending).await;
        assert_eq!(appended.expect("room").unwrap().base_offset, Offset(0));
    });
}
