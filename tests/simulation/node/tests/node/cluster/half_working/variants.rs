//! Variants of the scenes, most with the controller as the victim.

use std::time::Duration;

use futures_util::future::join_all;
use mainstem_broker::NewRoute;
use mainstem_simulation::{HostId, first_failure};

use super::{
    FAULT, Scene, Stage, THREE,
    defects::{
        Defect,
        LinkFault::{ClosedPort, Cut, Thin, WrongMtu},
        both_ways, one_way,
    },
    play,
    scenes::{EVEN, EVENLY_BAD, FIVE, WITH_GATEWAY, WITH_SCRATCH_TOPICS, hold, run},
};
use crate::cluster::security::{ask, caller};

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_loses_both_peers_beside_a_scratch_topic() {
    hold(WITH_SCRATCH_TOPICS, |nodes| {
        both_ways(Cut, &nodes[..1], &nodes[1..])
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn two_of_five_with_the_controller_lose_the_others() {
    hold(FIVE, |nodes| {
        both_ways(Cut, &[nodes[0], nodes[4]], &nodes[1..4])
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_reaches_only_a_bare_majority_of_five() {
    hold(FIVE, |nodes| both_ways(Cut, &nodes[3..], &[nodes[0]]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn one_way_cut_to_the_controller() {
    hold(THREE, |nodes| one_way(Cut, &[nodes[1]], &[nodes[0]]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_sends_but_receives_nothing() {
    hold(THREE, |nodes| one_way(Cut, nodes, &[nodes[0]]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn nobody_reaches_the_port_of_the_controller_of_five() {
    hold(FIVE, |nodes| one_way(ClosedPort, nodes, &nodes[..1]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn nobody_reaches_the_port_of_a_voter() {
    hold(THREE, |nodes| one_way(ClosedPort, nodes, &[nodes[1]]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn nobody_reaches_the_port_of_the_last_of_five() {
    hold(FIVE, |nodes| one_way(ClosedPort, nodes, &[nodes[4]]));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn nobody_reaches_the_port_of_a_gateway() {
    hold(WITH_GATEWAY, |nodes| {
        one_way(ClosedPort, nodes, &[nodes[3]])
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_reaches_no_port() {
    hold(THREE, |nodes| one_way(ClosedPort, &nodes[..1], nodes));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn voter_reaches_no_port() {
    hold(THREE, |nodes| one_way(ClosedPort, &[nodes[1]], nodes));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn gateway_reaches_no_port() {
    hold(WITH_GATEWAY, |nodes| {
        one_way(ClosedPort, &[nodes[3]], nodes)
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn gateway_loses_the_controller() {
    hold(WITH_GATEWAY, |nodes| {
        both_ways(Cut, &[nodes[3]], &[nodes[0]])
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn gateway_has_a_wrong_mtu() {
    hold(WITH_GATEWAY, |nodes| {
        both_ways(WrongMtu, &[nodes[3]], nodes)
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_has_a_wrong_mtu() {
    hold(THREE, |nodes| both_ways(WrongMtu, &[nodes[0]], nodes));
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn controller_has_a_slow_disk() {
    hold(THREE, |nodes| vec![Defect::SlowDisk(nodes[0])]);
}

/// The route's publishes would wait until the sidelined node confirms the change.
#[test]
#[ignore = "long: run by `make test-long`"]
fn a_route_is_rejected_while_a_node_cannot_confirm_it() {
    run(THREE, async |stage| {
        let cluster = &stage.cluster;
        let nodes = cluster.by_role();
        let defects = both_ways(Cut, &[nodes[1]], &[nodes[2]]);
        let node = cluster
            .run
            .nodes
            .borrow()
            .living()
            .remove(usize::from(nodes[1].0 - 1))
            .2;
        let route = NewRoute {
            filter: "site/#".to_owned(),
            topic: "moved".to_owned(),
            key: None,
            partitions: None,
            from_now: true,
        };
        let change = async {
            cluster.clients.sleep(FAULT / 2).await;
            let error = ask(&node, FAULT, |broker| async move {
                broker
                    .mqtt()
                    .routes()
                    .add(&caller("admin"), &route)
                    .await
                    .err()
            });
            let error = error.await.flatten().expect("an error").to_string();
            assert!(error.contains("is sidelined"), "{error}");
        };
        tokio::join!(stage.hold(&defects, FAULT), change);
    });
}

/// The publishers offer more than the lines to one node can carry, for as long as the fault lasts.
#[test]
#[ignore = "long: run by `make test-long`"]
fn node_is_behind_full_lines() {
    run(THREE, async |stage| {
        let Stage {
            cluster, traffic, ..
        } = stage;
        let defects = one_way(Thin, &cluster.hosts, &[cluster.by_role()[1]]);
        let load = async {
            for publisher in traffic.publishers.iter().cycle() {
                for topic in &traffic.topics {
                    traffic.send(publisher, topic, 50_000);
                }
                cluster.clients.sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            biased;
            () = stage.hold(&defects, FAULT) => {}
            () = load => {}
        }
    });
}

/// The publishers offer more than the lines between the nodes can carry during the fault.
#[test]
#[ignore = "long: run by `make test-long`"]
fn overloaded_lines_sideline_nobody() {
    run(EVENLY_BAD, async |stage| {
        let Stage {
            cluster, traffic, ..
        } = stage;
        for publisher in &traffic.publishers {
            for topic in traffic.topics.iter().cycle().take(45) {
                traffic.send(publisher, topic, 50_000);
            }
        }
        stage
            .hold(&one_way(Thin, &cluster.hosts, &cluster.hosts), FAULT)
            .await;
    });
}

/// All lines are alike, and a publisher at the leader of one topic fills only that leader's lines.
#[test]
#[ignore = "long: run by `make test-long`"]
fn busy_lines_of_one_leader_sideline_nobody() {
    run(EVENLY_BAD, async |stage| {
        let Stage {
            cluster, traffic, ..
        } = stage;
        let topic = &traffic.topics[0];
        let leader = cluster.replicas(topic)[0];
        let mut publishers = traffic.publishers.iter();
        let publisher = publishers.find(|client| client.node.get() == leader);
        for _ in 0..80 {
            traffic.send(publisher.expect("each node has one"), topic, 50_000);
        }
        stage
            .hold(&one_way(Thin, &cluster.hosts, &cluster.hosts), FAULT)
            .await;
    });
}

/// Each node runs for a tenth of the time, and waits for up to a second for its next turn.
#[test]
#[ignore = "long: run by `make test-long`"]
fn overloaded_processors_sideline_nobody() {
    run(EVEN, async |stage| {
        let Stage { cluster, .. } = stage;
        let env = &cluster.clients;
        let ends = env.now() + FAULT;
        let stutter = async |host: &HostId| {
            while env.now() < ends {
                let pause = Duration::from_millis(env.random_u64() % 1000);
                cluster.run.nodes.borrow_mut().pause(*host);
                env.sleep(pause).await;
                cluster.run.nodes.borrow_mut().resume(*host);
                env.sleep(pause / 9).await;
            }
        };
        stage.timeline.note("all nodes stutter".to_owned());
        join_all(cluster.hosts.iter().map(stutter)).await;
    });
}

/// The checks must notice both a client that hangs and one that is only slow.
#[test]
#[ignore = "long: run by `make test-long`"]
fn cut_and_slow_disk_break_the_rule_without_sidelining() {
    let scene = Scene {
        has_sidelining: false,
        ..THREE
    };
    let cut = both_ways(Cut, &[HostId(2)], &[HostId(3)]);
    for defects in [cut, vec![Defect::SlowDisk(HostId(2))]] {
        let fault = async |stage: &Stage| stage.hold(&defects, FAULT).await;
        let failure = first_failure(1, |seed| play("no sidelining", seed, scene, fault));
        assert!(failure.is_some(), "{defects:?} goes unnoticed");
    }
}
