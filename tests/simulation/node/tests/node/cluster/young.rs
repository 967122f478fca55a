//! A cluster loses a node in its first seconds, while it still creates and places its topics.

use std::{cell::RefCell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{HostId, Seeds, SimFs};

use super::until_well;
use crate::{
    kafka::{Kafka, NONE},
    node,
    nodes::Nodes,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 6, long: 48 };

#[test]
fn a_node_that_is_killed_right_after_the_first_topic_returns_to_every_partition() {
    seeds::all("young", SEEDS.count(), |seed| {
        mainstem_simulation::run(seed, |world| async move {
            let sleep = |ms| world.clock().sleep(Duration::from_millis(ms));
            let mut dice = world.dice(1);
            let flags = [
                ("offsets.topic.num.partitions", "6"),
                ("mqtt.sessions.partitions", "6"),
            ];
            let nodes = RefCell::new(Nodes::new(&world, node::configs(3, &flags)));
            let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
            let door = nodes.borrow().cluster_door(clients);
            for host in [1, 2, 3].map(HostId) {
                let latency = [0, 0, 2, 20][dice.index(4)];
                nodes
                    .borrow_mut()
                    .set_disk_latency(host, Duration::from_millis(latency));
                nodes.borrow_mut().start(host);
                let longest_ms = [50, 500, 5000][dice.index(3)];
                sleep(dice.below(longest_ms)).await;
            }
            while nodes.borrow().living().len() < 3 {
                sleep(10).await;
            }
            loop {
                let mut any = Kafka::connect(&door).await.unwrap();
                let name = format!("t{}", dice.next_u64());
                if any.create_replicated(&name, 3, &[]).await == Ok(NONE) {
                    break;
                }
                sleep(50).await;
            }
            let longest_ms = [1, 30, 3000][dice.index(3)];
            sleep(dice.below(longest_ms)).await;
            let victim = HostId([1, 1, 2, 3][dice.index(4)]);
            nodes.borrow_mut().kill(victim);
            sleep(dice.below(20_000)).await;
            nodes.borrow_mut().start(victim);
            until_well(&nodes, Duration::from_secs(60)).await;
        });
    });
}
