//! Callers that need the ends of partitions share their requests to the leader.

use std::time::Duration;

use mainstem_broker::{Broker, NewTopicRequest, QoS, SubscribeFilter};
use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex, ProducerId};
use mainstem_simulation::{LinkOptions, World, run};

use crate::{
    node::{Cluster, batch, caller, enqueue, host},
    publishes::connect,
};

const PARTITIONS: i32 = 48;
const LEADER: i32 = 1;
/// The node that asks, which has no replica.
const ASKER: i32 = 2;
/// The time that a message takes between the two nodes.
const DELAY: Duration = Duration::from_millis(10);

/// Starts a cluster in which one node alone holds all partitions of `t`.
async fn start(world: &World) -> Cluster {
    let cluster = Cluster::start_with(world.clone(), &[]).await;
    let new = NewTopicRequest {
        name: "t".to_owned(),
        partitions: -1,
        replication_factor: -1,
        assignments: (0..PARTITIONS)
            .map(|index| (PartitionIndex(index), vec![BrokerId(LEADER)]))
            .collect(),
        configs: Vec::new(),
    };
    let leader = &cluster.nodes[&LEADER].broker;
    let created = leader
        .kafka()
        .create_topics(&caller(), vec![new], false)
        .await;
    created.into_iter().next().expect("one").expect("created");
    cluster.env.sleep(Duration::from_secs(5)).await;

    let link = LinkOptions {
        delay: DELAY,
        ..LinkOptions::default()
    };
    for (from, to) in [(LEADER, ASKER), (ASKER, LEADER)] {
        world.net().set_link(host(from), host(to), Some(link));
    }

    // The first request dials.
    assert_eq!(end(&cluster.nodes[&ASKER].broker, 0).await, Some(Offset(0)));
    cluster
}

async fn end(broker: &Broker, index: i32) -> Option<Offset> {
    let id = PartitionId {
        topic: broker.image().topic("t").expect("created").id,
        index: PartitionIndex(index),
    };
    broker.core().routing.leader_end(id).await.ok()
}

async fn produce(cluster: &Cluster, index: i32) {
    let leader = &cluster.nodes[&LEADER].broker;
    let batch = batch(ProducerId(index.into()), 0);
    let ticket = enqueue(leader, PartitionIndex(index), batch);
    ticket.await.expect("led").await.expect("stored");
}

/// Subscribes a new client, and returns the calls and the time that the SUBSCRIBE has taken.
async fn subscribe(cluster: &Cluster, client: &str, filter: &str) -> (u64, Duration) {
    let asker = &cluster.nodes[&ASKER];
    let session = connect(&asker.broker, client).await;
    let filter = SubscribeFilter {
        filter: filter.to_owned(),
        qos: QoS::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: 2,
        subscription_id: None,
    };

    let calls_before = (asker.data_calls)();
    let began = cluster.env.now();
    session.subscribe(vec![filter]).await.expect("subscribed");
    (
        (asker.data_calls)() - calls_before,
        cluster.env.now() - began,
    )
}

#[test]
fn subscribe_asks_a_leader_once_for_all_its_partitions() {
    run(1, |world| async move {
        let cluster = start(&world).await;
        subscribe(&cluster, "first", "t/first").await;

        for filter in ["t/device", "t/#"] {
            let (calls, time) = subscribe(&cluster, filter, filter).await;
            assert!(calls <= 4, "{filter}: {calls} calls");
            assert!(time <= 8 * DELAY, "{filter}: {time:?}");
        }
    });
}

#[test]
fn many_callers_share_one_call() {
    run(1, |world| async move {
        let cluster = start(&world).await;
        let asker = &cluster.nodes[&ASKER];
        produce(&cluster, 7).await;

        let calls_before = (asker.data_calls)();
        let mut callers = Vec::new();
        for index in (0..PARTITIONS).cycle().take(1000) {
            let broker = asker.broker.clone();
            let asking = async move { end(&broker, index).await };
            callers.push((index, asker.process.env.start("test", asking)));
        }
        for (index, answer) in callers {
            let expected = Offset((index == 7).into());
            assert_eq!(answer.await, Ok(Some(expected)), "partition {index}");
        }

        let calls = (asker.data_calls)() - calls_before;
        assert!((1..=3).contains(&calls), "{calls} calls");
    });
}

#[test]
fn caller_gets_no_answer_that_is_older_than_its_question() {
    run(1, |world| async move {
        let cluster = start(&world).await;
        let asker = &cluster.nodes[&ASKER].broker;
        let began = cluster.env.now();

        let later = async {
            cluster.env.sleep(DELAY + DELAY / 10).await;
            produce(&cluster, 0).await;
            let waited = cluster.env.now() - began;
            assert!(waited < 2 * DELAY, "the first answer is still on its way");
            end(asker, 0).await
        };
        let ends = tokio::join!(end(asker, 0), later);
        assert_eq!(ends, (Some(Offset(0)), Some(Offset(1))));
    });
}

#[test]
fn cancelled_caller_strands_no_other() {
    run(1, |world| async move {
        let cluster = start(&world).await;
        let asker = &cluster.nodes[&ASKER].broker;
        let env = &cluster.env;
        let impatient = || env.timeout(DELAY, end(asker, 0));
        let later = || async {
            env.sleep(DELAY / 2).await;
            env.timeout(4 * DELAY, end(asker, 0)).await.ok()
        };

        let (first, beside, after) = tokio::join!(impatient(), end(asker, 0), later());
        assert!(first.is_err());
        assert_eq!((beside, after), (Some(Offset(0)), Some(Some(Offset(0)))));

        let (only, after) = tokio::join!(impatient(), later());
        assert!(only.is_err());
        assert_eq!(after, Some(Some(Offset(0))));
    });
}

#[test]
fn callers_behind_a_request_to_a_paused_leader_fail_with_that_request() {
    run(1, |world| async move {
        let cluster = start(&world).await;
        let asker = &cluster.nodes[&ASKER].broker;
        cluster.nodes[&LEADER].process.pause();

        let ended_after = async |pause| {
            cluster.env.sleep(pause).await;
            assert_eq!(end(asker, 0).await, None);
            cluster.env.now()
        };
        let (first, second) = tokio::join!(ended_after(Duration::ZERO), ended_after(DELAY));
        assert_eq!(first, second);
    });
}
