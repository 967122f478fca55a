//! `read_committed` at leaders that hold no earlier segment.

use std::time::Duration;

use mainstem_broker::{
    Acks, Broker, Chunk, ErrorCode, FetchPartition, Isolation, OffsetQuery, Producer, QoS,
    SessionEvent, SubscribeFilter, TransactionRef, op,
};
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, Batches, BrokerId, LeaderEpoch, Offset, Sequence,
    TimestampMs, UNCLEAN_GAP,
};
use mainstem_simulation::run;

use super::{
    node::{Cluster, Flags, INDEX, TOPIC, caller},
    publishes::connect,
    remote_read::{SLOW_COPIES, create_single, move_away},
};

const TIMEOUT_MS: i32 = 100_000;
const SHORT_TIMEOUT: Flags = &[("transaction.max.timeout.ms", "100000")];

async fn begin<'a>(cluster: &Cluster, id: &'a str) -> TransactionRef<'a> {
    let initialized = cluster.ask("initialized", |broker| async move {
        let transactions = broker.transactions();
        transactions.coordinator_of(id).await.ok()?;
        transactions.init_producer(id, TIMEOUT_MS, None).await.ok()
    });
    let (_, producer): (i32, Producer) = initialized.await;
    let adds = true;
    TransactionRef { id, producer, adds }
}

/// Produces one record, whose value repeats `offset`, and returns the leader.
async fn produce(cluster: &Cluster, to: TransactionRef<'_>, sequence: i32, offset: i64) -> i32 {
    let mut builder = BatchBuilder::new(BatchOptions {
        attributes: Attributes(0).with_transactional(true),
        producer_id: to.producer.id,
        producer_epoch: to.producer.epoch,
        base_sequence: Sequence(sequence),
        ..BatchOptions::default()
    });
    // Later than that of any marker.
    let timestamp = TimestampMs(cluster.env.wall_ms() + 1_800_000 + offset);
    let value = [u8::try_from(offset).expect("small"); 4000];
    builder.push_record(0, timestamp, None, Some(&value), []);
    let (batch, env) = (&builder.finish().expect("a batch").freeze(), &cluster.env);
    let produced = cluster.ask("produced", |broker| async move {
        partition(&broker)?;
        let verified = broker
            .kafka()
            .verify_transaction(to, &[(TOPIC, INDEX)])
            .await;
        let kafka = broker.kafka();
        let topic = kafka.rights(&caller()).topic(op::Write, TOPIC).ok()?;
        let ticket = kafka.produce(Some(&verified), topic, INDEX, batch.clone(), Acks::All);
        let ticket = ticket.await.ok()?;
        env.timeout(Duration::from_secs(2), ticket).await.ok()?.ok()
    });
    let (leader, produced) = produced.await;
    assert_eq!(produced.base_offset, Offset(offset));
    leader
}

/// Ends a transaction, and waits for its marker at `offset`.
async fn end(cluster: &Cluster, ended: TransactionRef<'_>, commit: bool, offset: i64) {
    let ending = cluster.ask("ended", |broker| async move {
        let transactions = broker.transactions();
        transactions
            .end(ended.id, ended.producer, commit, true)
            .await
            .ok()
    });
    ending.await;
    let marked = cluster.ask("marked", |broker| async move {
        (partition(&broker)?.high_watermark().0 > offset).then_some(())
    });
    marked.await;
}

fn partition(broker: &Broker) -> Option<FetchPartition> {
    let (epoch, isolation) = (LeaderEpoch::NONE, Isolation::ReadCommitted);
    let kafka = broker.kafka();
    let topic = kafka.rights(&caller()).topic(op::Read, TOPIC).ok()?;
    kafka.fetch_partition(topic, INDEX, epoch, isolation).ok()
}

/// What the leader serves.
#[derive(Debug, Default, PartialEq, Eq)]
struct Served {
    last_stable_offset: i64,
    committed: Vec<i64>,
    /// The first offsets that each fetch lists, one fetch after the other.
    aborted: Vec<i64>,
    remote_reads: usize,
}

async fn served(cluster: &Cluster) -> (i32, Served) {
    let led = cluster.ask("led", |broker| async move { partition(&broker) });
    let (leader, part) = led.await;
    let end = part.last_stable_offset();
    let mut served = Served {
        last_stable_offset: end.0,
        ..Served::default()
    };
    let mut from = Offset(0);
    while from < end {
        let local = part.read(from, LeaderEpoch::NONE, 1 << 20, true).await;
        let chunk = match local.expect("readable") {
            Some(chunk) => chunk,
            None => {
                served.remote_reads += 1;
                part.read_remote(from, 1 << 20).await.expect("a holder")
            }
        };
        assert!(from < chunk.next && chunk.next <= end);
        let firsts = chunk.aborted.iter().map(|it| it.first_offset.0);
        served.aborted.extend(firsts);
        for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
            let (header, _) = batch.expect("whole");
            if !header.attributes.is_control() && !chunk.is_aborted(&header) {
                served.committed.push(header.base_offset.0);
            }
        }
        from = chunk.next;
    }
    let beyond = part.read(end, LeaderEpoch::NONE, 1 << 20, true).await;
    assert_eq!(beyond, Ok(Some(Chunk::empty(end))));
    (leader, served)
}

async fn list(broker: &Broker, isolation: Isolation, query: OffsetQuery) -> i64 {
    let kafka = broker.kafka();
    let topic = kafka
        .rights(&caller())
        .topic(op::Describe, TOPIC)
        .expect("allowed");
    let listed = kafka.list_offset(topic, INDEX, LeaderEpoch::NONE, isolation, query);
    listed.await.expect("listed").offset.0
}

#[test]
fn open_and_aborted_transactions_reach_a_leader_without_earlier_segments() {
    run(21, |world| async move {
        let cluster = Cluster::start_with(world, SLOW_COPIES).await;
        create_single(&cluster).await;
        let inside = begin(&cluster, "aborted inside a segment").await;
        let across = begin(&cluster, "aborted across segments").await;
        let long = begin(&cluster, "committed two leaders later").await;
        produce(&cluster, inside, 0, 0).await;
        end(&cluster, inside, false, 1).await;
        produce(&cluster, across, 0, 2).await;
        let first = produce(&cluster, long, 0, 3).await;
        move_away(&cluster, first).await;

        let (second, found) = served(&cluster).await;
        let expected = Served {
            last_stable_offset: 2,
            committed: vec![],
            aborted: vec![0],
            remote_reads: 1,
        };
        assert_eq!(found, expected);
        let broker = &cluster.nodes[&second].broker;

        let levels = [
            (Isolation::ReadCommitted, 2, -1),
            (Isolation::ReadUncommitted, 4, 3),
        ];
        for (isolation, latest, by_time) in levels {
            assert_eq!(list(broker, isolation, OffsetQuery::Latest).await, latest);
            assert_eq!(
                list(broker, isolation, OffsetQuery::MaxTimestamp).await,
                by_time
            );
        }

        produce(&cluster, across, 1, 4).await;
        end(&cluster, across, false, 5).await;
        move_away(&cluster, second).await;
        assert_eq!(served(&cluster).await.1.last_stable_offset, 3);
        end(&cluster, long, true, 6).await;
        let (third, found) = served(&cluster).await;
        assert!(third != first && third != second);
        assert!(found.last_stable_offset >= 7 && found.remote_reads == 2);
        assert_eq!((found.committed, found.aborted), (vec![3], vec![0, 2, 2]));
    });
}

/// Gives up the only replica of the open segment, and waits for a marker behind the gap.
async fn recover_without(cluster: &Cluster, lost: i32) {
    let unregistered = cluster.ask("unregistered", |broker| async move {
        broker
            .kafka()
            .unregister(&caller(), BrokerId(lost))
            .await
            .ok()
    });
    unregistered.await;
    let recovered = cluster.ask("recovered", |broker| async move {
        partition(&broker).filter(|part| part.high_watermark().0 > UNCLEAN_GAP)
    });
    recovered.await;
}

/// The final answer to EndTxn.
async fn outcome(cluster: &Cluster, of: TransactionRef<'_>, commit: bool) -> Result<(), ErrorCode> {
    let ending = cluster.ask("answered", |broker| async move {
        let transactions = broker.transactions();
        let answer = transactions.end(of.id, of.producer, commit, true).await;
        Some(answer.map(drop)).filter(|it| !it.is_err_and(ErrorCode::is_retriable))
    });
    ending.await.1
}

/// Whether a node names the transactional id as torn.
fn is_torn(broker: &Broker, id: &str) -> bool {
    let families = broker.core().registry.gather();
    let name = "mainstem_transaction_torn_timestamp_seconds";
    let torn = families.iter().filter(|family| family.name() == name);
    let series = torn.flat_map(|family| family.get_metric().iter());
    let mut labels = series.flat_map(|one| one.get_label().iter());
    labels.any(|label| label.value() == id)
}

#[test]
fn transaction_that_may_have_lost_records_is_aborted_or_named() {
    run(22, |world| async move {
        let mut cluster = Cluster::start_nodes(world, 4, &[]).await;
        create_single(&cluster).await;
        let (open, decided) = (begin(&cluster, "open").await, begin(&cluster, "late").await);
        produce(&cluster, open, 0, 0).await;
        let first = produce(&cluster, decided, 0, 1).await;
        move_away(&cluster, first).await;
        produce(&cluster, open, 1, 2).await;
        let second = produce(&cluster, decided, 1, 3).await;
        cluster.nodes.remove(&second).expect("known").process.end();

        assert_eq!(outcome(&cluster, decided, true).await, Ok(()));
        recover_without(&cluster, second).await;
        let named = cluster.ask("named", |broker| async move {
            is_torn(&broker, "late").then_some(())
        });
        named.await;

        let rejected = outcome(&cluster, open, true).await;
        assert_eq!(rejected, Err(ErrorCode::TransactionAbortable));
        assert_eq!(outcome(&cluster, open, false).await, Ok(()));
        cluster.env.sleep(Duration::from_secs(30)).await;
        let (_, found) = served(&cluster).await;
        assert!(found.last_stable_offset > UNCLEAN_GAP);
        assert_eq!(found.committed, [1]);
        assert!(!(cluster.nodes.values()).any(|node| is_torn(&node.broker, "open")));
    });
}

#[test]
fn transaction_whose_marker_was_lost_with_its_disk_stays_committed() {
    run(22, |world| async move {
        // One drains and one is lost, and the coordinator needs two.
        let mut cluster = Cluster::start_nodes(world, 4, SHORT_TIMEOUT).await;
        create_single(&cluster).await;
        let lost = begin(&cluster, "lost").await;
        let first = produce(&cluster, lost, 0, 0).await;
        move_away(&cluster, first).await;
        end(&cluster, lost, true, 1).await;
        let (second, found) = served(&cluster).await;
        assert_eq!(found.committed, [0]);

        cluster.nodes.remove(&second).expect("known").process.end();
        recover_without(&cluster, second).await;
        cluster.env.sleep(Duration::from_secs(30)).await;
        let (_, found) = served(&cluster).await;
        assert!(found.last_stable_offset > UNCLEAN_GAP);
        assert_eq!((found.committed, found.aborted), (vec![0], vec![]));
    });
}

#[test]
fn subscribers_at_nodes_without_a_replica_get_only_committed_records() {
    run(23, |world| async move {
        let cluster = Cluster::start_with(world, SLOW_COPIES).await;
        create_single(&cluster).await;
        let mut sessions = Vec::new();
        for (id, node) in &cluster.nodes {
            let session = connect(&node.broker, &format!("device-{id}")).await;
            let filter = SubscribeFilter {
                filter: "t/#".to_owned(),
                qos: QoS::AtLeastOnce,
                no_local: false,
                retain_as_published: false,
                retain_handling: 0,
                subscription_id: None,
            };
            session.subscribe(vec![filter]).await.expect("subscribed");
            sessions.push(session);
        }
        let aborted = begin(&cluster, "aborted").await;
        let committed = begin(&cluster, "committed").await;
        produce(&cluster, aborted, 0, 0).await;
        let first = produce(&cluster, committed, 0, 1).await;
        move_away(&cluster, first).await;
        produce(&cluster, aborted, 1, 2).await;
        produce(&cluster, committed, 1, 3).await;
        end(&cluster, committed, true, 4).await;
        end(&cluster, aborted, false, 5).await;
        for session in sessions {
            let mut got = Vec::new();
            while got.len() < 2 {
                let next = cluster
                    .env
                    .timeout(Duration::from_secs(60), session.next(100));
                let event = next.await.unwrap_or_else(|_| panic!("only {got:?}"));
                let SessionEvent::Deliveries(deliveries) = event else {
                    panic!("{event:?}");
                };
                got.extend(deliveries.iter().map(|it| it.message.payload[0]));
            }
            assert_eq!(got, [1, 3]);
        }
    });
}
