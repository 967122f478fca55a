//! Transfers on a line so thin that one batch outlasts the timeouts of its reader.

use std::time::Duration;

use mainstem_broker::{Broker, QoS, Session, SessionEvent, SubscribeFilter};
use mainstem_record::{BatchBuilder, BatchOptions, Offset, TimestampMs};
use mainstem_simulation::{World, run};

use crate::{
    node::{Cluster, INDEX, enqueue, host},
    publishes::connect,
    remote_read::{SLOW_COPIES, create_single, fetch_partition, move_away},
};

const LARGE_BYTES: usize = 900_000;
const THIN_BYTES_PER_SECOND: u32 = 25_000;
/// The time that one large batch needs beside the other traffic. Two need at least 72 s.
const ONE_COPY: Duration = Duration::from_secs(65);

async fn produce(broker: &Broker, bytes: usize) {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push_record(0, TimestampMs(1), None, Some(&vec![7; bytes]), []);
    let batch = builder.finish().expect("a batch").freeze();
    let ticket = enqueue(broker, INDEX, batch);
    ticket.await.expect("led").await.expect("stored");
}

async fn leader(cluster: &Cluster) -> i32 {
    let leads = |broker| async move { fetch_partition(&broker).ok() };
    cluster.ask("a leader", leads).await.0
}

fn narrow(world: &World, from: i32, to: i32) {
    let rate = Some(THIN_BYTES_PER_SECOND);
    world.net().set_bandwidth(host(from), host(to), rate);
}

/// Returns the leader, and a subscriber with its node, to which a large batch is on its way.
async fn feed_subscriber(world: &World, cluster: &Cluster) -> (Broker, Broker, Session) {
    create_single(cluster).await;
    let leader = leader(cluster).await;
    let other = leader % 3 + 1;
    let [source, sink] = [leader, other].map(|id| cluster.nodes[&id].broker.clone());
    let session = connect(&sink, "device").await;
    let filter = SubscribeFilter {
        filter: "t/#".to_owned(),
        qos: QoS::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: 0,
        subscription_id: None,
    };
    session.subscribe(vec![filter]).await.expect("subscribed");
    narrow(world, leader, other);
    produce(&source, LARGE_BYTES).await;
    (source, sink, session)
}

async fn next_bytes(session: &Session) -> usize {
    match session.next(1).await {
        SessionEvent::Deliveries(deliveries) => deliveries[0].message.payload.len(),
        event => panic!("{event:?}"),
    }
}

#[test]
fn tail_gets_a_large_batch_once() {
    run(1, |world| async move {
        let cluster = Cluster::start(world.clone()).await;
        let (source, _, session) = feed_subscriber(&world, &cluster).await;
        let both = async {
            assert_eq!(next_bytes(&session).await, LARGE_BYTES);
            produce(&source, 1).await;
            assert_eq!(next_bytes(&session).await, 1);
        };
        let both = cluster.env.timeout(ONE_COPY, both).await;
        both.expect("the second batch waits behind one copy of the first");
    });
}

#[test]
fn operator_query_waits_behind_a_large_batch() {
    run(1, |world| async move {
        let cluster = Cluster::start(world.clone()).await;
        let (_, sink, _session) = feed_subscriber(&world, &cluster).await;
        cluster.env.sleep(Duration::from_secs(1)).await;
        let fleet = sink.mqtt().admin().fleet().await;
        assert!(fleet.unreachable.is_empty(), "{:?}", fleet.unreachable);
    });
}

#[test]
fn repeated_fetches_share_one_remote_read() {
    run(1, |world| async move {
        let cluster = Cluster::start_with(world.clone(), SLOW_COPIES).await;
        create_single(&cluster).await;
        let holder = leader(&cluster).await;
        produce(&cluster.nodes[&holder].broker, LARGE_BYTES).await;
        move_away(&cluster, holder).await;
        let next = leader(&cluster).await;
        narrow(&world, holder, next);
        let fetching = cluster.ask("fetched", |broker| async move {
            let part = fetch_partition(&broker).ok()?;
            part.read_remote(Offset(0), 1 << 20).await.ok()
        });
        let (_, chunk) = cluster.env.timeout(ONE_COPY, fetching).await.expect("read");
        assert!(chunk.bytes > LARGE_BYTES);
    });
}
