//! Scripted faults in a cluster of three nodes.

use std::{cell::RefCell, sync::Arc, time::Duration};

use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_simulation::{HostId, LinkOptions, SimFs, World};

use super::{FLAGS, LOOK, STARTS, placement::host_of, until_well};
use crate::{
    kafka::{KAFKA_STORAGE_ERROR, Kafka, NONE, NOT_LEADER, batch, records_of},
    node,
    nodes::{DISK_BYTES, Nodes},
    world::CLIENTS,
};

const TOPIC: &str = "scene";

/// Nodes that have started and have the topic, and the process of their clients.
async fn start(world: &World, configs: Vec<Arc<Config>>) -> (Nodes, Env) {
    let mut nodes = Nodes::new(world, configs);
    for host in nodes.hosts() {
        nodes.start(host);
    }
    let nodes = RefCell::new(nodes);
    until_well(&nodes, STARTS).await;
    let door = nodes.borrow().door(HostId(1));
    let mut kafka = Kafka::connect(&door).await.unwrap();
    assert_eq!(kafka.create(TOPIC, &[]).await, Ok(NONE));
    door.clients.sleep(LOOK).await;
    until_well(&nodes, STARTS).await;
    let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
    (nodes.into_inner(), clients)
}

async fn leader(nodes: &Nodes, asked: HostId) -> HostId {
    let image = nodes.started(asked).await.broker.image();
    let segments = &image.topic(TOPIC).unwrap().partitions[0].segments;
    host_of(segments.last().unwrap().leader)
}

async fn produce(kafka: &mut Kafka, clients: &Env) {
    let batch = batch(&["value".to_owned()], None, clients.wall_ms());
    kafka.send_batch(TOPIC, -1, batch).await.unwrap();
    assert_eq!(kafka.produced().await.unwrap().0, NONE);
}

/// The gateway reads the first record from the leader, which has more records by then than the
/// gateway's tail knows of.
#[test]
fn gateway_reports_no_high_watermark_below_the_records_that_it_returns() {
    mainstem_simulation::run(1, |world| async move {
        let configs = [node::configs(3, FLAGS), node::gateways(3, 1, FLAGS)].concat();
        let (nodes, clients) = Box::pin(start(&world, configs)).await;
        let (leader, gateway) = (leader(&nodes, HostId(1)).await, HostId(4));
        let distant = LinkOptions {
            delay: Duration::from_millis(50),
            jitter: Duration::ZERO,
            loss_per_10_000: 0,
        };
        world.net().set_link(gateway, leader, Some(distant));
        let mut producer = Kafka::connect(&nodes.door(leader)).await.unwrap();
        let mut consumer = Kafka::connect(&nodes.door(gateway)).await.unwrap();
        produce(&mut producer, &clients).await;
        let producing = async {
            loop {
                produce(&mut producer, &clients).await;
                clients.sleep(Duration::from_millis(10)).await;
            }
        };
        let consuming = async {
            for _ in 0..5 {
                let (batches, end) = consumer.fetch(TOPIC, 0).await.unwrap().unwrap();
                let (last, _) = records_of(batches).pop().expect("records");
                assert!(last < end, "offset {last}, high watermark {end}");
                clients.sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            biased;
            () = consuming => {}
            _ = producing => {}
        }
    });
}

/// In its old term it would write other entries at indexes that the followers have, and Raft would take them
/// for the same.
#[test]
fn metadata_leader_that_returns_on_a_snapshot_does_not_resume_its_term() {
    mainstem_simulation::run(1, |world| async move {
        let (mut nodes, clients) = Box::pin(start(&world, node::configs(3, FLAGS))).await;
        let before = nodes.started(HostId(1)).await.metadata().status();
        let host = host_of(before.leader.unwrap());
        let snapshot = nodes.snapshot(host).unwrap();
        let mut kafka = Kafka::connect(&nodes.door(host)).await.unwrap();
        assert_eq!(kafka.create("later", &[]).await, Ok(NONE));
        clients.sleep(LOOK).await;
        nodes.roll_back(host, snapshot);
        nodes.start(host);
        let nodes = RefCell::new(nodes);
        until_well(&nodes, STARTS).await;
        for (host, _, node) in nodes.borrow().living() {
            assert!(node.broker.image().topic("later").is_some(), "{host:?}");
            assert!(node.metadata().status().term > before.term, "{host:?}");
        }
    });
}

/// A follower that has restarted does not know the high watermark, and with a full disk it cannot begin the
/// segment whose base would tell it.
#[test]
fn new_leader_with_a_full_disk_reports_no_lower_high_watermark() {
    mainstem_simulation::run(1, |world| async move {
        let (mut nodes, clients) = Box::pin(start(&world, node::configs(3, FLAGS))).await;
        let former = leader(&nodes, HostId(1)).await;
        let mut producer = Kafka::connect(&nodes.door(former)).await.unwrap();
        produce(&mut producer, &clients).await;
        let mut hosts = nodes.hosts().into_iter();
        let next = hosts.find(|host| *host != former).unwrap();
        nodes.kill(former);
        nodes.kill(next);
        nodes.start(next);
        nodes.started(next).await;
        nodes.set_available(next, 0);
        let mut consumer = Kafka::connect(&nodes.door(next)).await.unwrap();
        let mut response_after = async |error| {
            for _ in 0..300 {
                let end = consumer.fetch(TOPIC, 0).await.unwrap().map(|(_, end)| end);
                if end != Err(error) {
                    return end;
                }
                clients.sleep(Duration::from_millis(100)).await;
            }
            Err(error)
        };
        assert_eq!(response_after(NOT_LEADER).await, Err(KAFKA_STORAGE_ERROR));
        nodes.set_available(next, DISK_BYTES);
        assert_eq!(response_after(KAFKA_STORAGE_ERROR).await, Ok(1));
    });
}
