//! One scene for each known way in which a node half works, and for each way in which a cluster only seems to.

use std::time::Duration;

use mainstem_simulation::{Fault, HostId, Seeds, Step};

use super::{
    FAULT, RETURN_MAX, Scene, Stage, THREE, WAIT_MAX,
    client::{Client, Message},
    defects::{
        Defect,
        LinkFault::{ClosedPort, Cut, Thin, WrongMtu},
        both_ways, one_way,
    },
    devices, names, play,
};
use crate::{
    cluster::until_well,
    kafka::{Kafka, NONE, batch},
    mqtt::{Mqtt, Packet},
    seeds,
};

const SEEDS: Seeds = Seeds { short: 1, long: 2 };

pub(super) const FIVE: Scene = Scene {
    brokers: 5,
    ..THREE
};
pub(super) const WITH_GATEWAY: Scene = Scene {
    gateways: 1,
    ..THREE
};
pub(super) const WITH_SCRATCH_TOPICS: Scene = Scene {
    has_scratch_topics: true,
    ..THREE
};
/// No node is worse than the others.
pub(super) const EVEN: Scene = Scene {
    may_sideline: false,
    ..THREE
};
/// The rule promises nothing if no node works well.
pub(super) const EVENLY_BAD: Scene = Scene {
    wait_max: Duration::MAX,
    ..EVEN
};

/// Plays a scene with each seed, under the name of the running test.
pub(super) fn run(scene: Scene, fault: impl AsyncFn(&Stage) + Sync) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let name = test.rsplit_once("::").map_or(test, |(_, name)| name);
    seeds::all(name, SEEDS.count(), |seed| play(name, seed, scene, &fault));
}

/// Holds the defects that `pattern` gives for the nodes, of which the controller is the first and a gateway the last.
pub(super) fn hold(scene: Scene, pattern: fn(&[HostId]) -> Vec<Defect>) {
    run(scene, async |stage| {
        stage.hold(&pattern(&stage.cluster.by_role()), FAULT).await;
    });
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn node_loses_both_peers_beside_a_scratch_topic() {
            hold(WITH_SCRATCH_TOPICS, |nodes| {
                both_ways(Cut, &nodes[2..], &nodes[..2])
            });
        }

        #[test]
        fn two_of_five_lose_the_others() {
            hold(FIVE, |nodes| both_ways(Cut, &nodes[3..], &nodes[..3]));
        }

        #[test]
        fn node_loses_only_the_controller() {
            hold(THREE, |nodes| both_ways(Cut, &[nodes[1]], &[nodes[0]]));
        }

        /// Each broker leads a topic of one replica, whose segments fill up while one of the brokers is sidelined.
        #[test]
        fn no_roll_hands_a_partition_across_a_cut() {
            let scene = Scene {
                rolls_often: true,
                ..THREE
            };
            run(scene, async |stage| {
                let cluster = &stage.cluster;
                let topics = cluster.create_topic_at_each_broker("single", 1).await;
                let nodes = cluster.by_role();
                let defects = both_ways(Cut, &[nodes[1]], &[nodes[2]]);
                let fill = async {
                    cluster.clients.sleep(FAULT / 2).await;
                    let image = cluster.image();
                    assert!(image.brokers.values().any(|node| node.sideline.is_some()));
                    for topic in &topics {
                        let replicas = cluster.replicas(topic);
                        let mut kafka = Kafka::connect(&cluster.door(replicas[0])).await.unwrap();
                        for _ in 0..4 {
                            let records =
                                batch(&["x".repeat(10_000)], None, cluster.clients.wall_ms());
                            kafka.send_batch(topic, -1, records).await.unwrap();
                            assert_eq!(kafka.produced().await.unwrap().0, NONE, "{topic}");
                            cluster.clients.sleep(Duration::from_millis(300)).await;
                        }
                        let image = cluster.image();
                        assert!(image.topic(topic).unwrap().partitions[0].segments.len() > 1);
                        assert_eq!(cluster.replicas(topic), replicas, "{topic}");
                    }
                };
                tokio::join!(stage.hold(&defects, FAULT), fill);
            });
        }

        #[test]
        fn one_way_cut_between_two_nodes() {
            hold(THREE, |nodes| one_way(Cut, &[nodes[1]], &[nodes[2]]));
        }

        #[test]
        fn nobody_reaches_the_controllers_port() {
            hold(THREE, |nodes| one_way(ClosedPort, nodes, &nodes[..1]));
        }

        #[test]
        fn gateway_loses_one_broker() {
            hold(WITH_GATEWAY, |nodes| {
                both_ways(Cut, &[nodes[3]], &[nodes[1]])
            });
        }

        #[test]
        fn node_has_a_wrong_mtu() {
            hold(THREE, |nodes| both_ways(WrongMtu, &[nodes[1]], nodes));
        }

        /// A node without a replica fetches three messages of 900 kB for a session that returns. The messages need 21 s
        /// on the line, and may take twice as long.
        #[test]
        fn thin_line_passes_large_messages() {
            let wait_max = Duration::from_secs(42);
            run(THREE, async |stage| {
                let cluster = &stage.cluster;
                let topics = ["firmware".to_owned()];
                cluster.create_topic(&topics[0], 2).await;
                let replicas = cluster.replicas(&topics[0]);
                let victim = *cluster
                    .hosts
                    .iter()
                    .find(|host| !replicas.contains(host))
                    .unwrap();
                let device = Client::new("device".to_owned(), victim, cluster.world.clock());
                devices::create_session(cluster, &device, &topics).await;
                let (mut builder, _) = Mqtt::connect(&cluster.door(replicas[0]), "builder", true)
                    .await
                    .unwrap();
                for id in 1..=3 {
                    let value = format!("builder-{id}-{}", "x".repeat(900_000));
                    builder
                        .publish(("firmware/1", 1, id), &value, false)
                        .await
                        .unwrap();
                    assert_eq!(builder.receive().await, Ok(Packet::PubAck(id)));
                    device.wait_for(Message {
                        topic: topics[0].clone(),
                        value,
                    });
                }
                let defects = one_way(Thin, &replicas, &[victim]);
                // The line is full until the transfer ends, so the other clients may be slow.
                stage
                    .timeline
                    .note(format!("the fault begins: {defects:?}"));
                tokio::select! {
                    biased;
                    () = cluster.run.hold(&defects, wait_max) => {}
                    () = Box::pin(devices::subscribe(cluster, &device)) => {}
                }
                println!("{device}");
                assert!(device.current_wait().is_none(), "{device}");
            });
        }

        /// All nodes restart. Two get the former address of a sibling, and the third gets a new one.
        #[test]
        fn addresses_pass_to_other_nodes() {
            let scene = Scene {
                has_names: true,
                wait_max: names::LAG + WAIT_MAX,
                ..THREE
            };
            run(scene, async |stage| {
                let cluster = &stage.cluster;
                stage
                    .timeline
                    .note("all nodes restart at other addresses".to_owned());
                for host in &cluster.hosts {
                    cluster.run.nodes.borrow_mut().kill(*host);
                }
                for host in &cluster.hosts {
                    cluster.run.nodes.borrow_mut().start(*host);
                }
                // The fourth host has no node, so the first address stops answering.
                names::pass_addresses(&cluster.world, &[1, 2, 3, 4].map(HostId)).await;
            });
        }

        #[test]
        fn healthy_cluster_sidelines_nobody() {
            let scene = Scene {
                gateways: 1,
                wait_max: Duration::from_secs(3),
                ..EVEN
            };
            hold(scene, |_| Vec::new());
        }

        #[test]
        fn evenly_slow_disks_sideline_nobody() {
            hold(EVENLY_BAD, |nodes| {
                nodes.iter().copied().map(Defect::SlowDisk).collect()
            });
        }

        #[test]
        fn rolling_restart_sidelines_nobody() {
            run(EVEN, async |stage| {
                let run = &stage.cluster.run;
                for host in stage.cluster.by_role() {
                    stage.timeline.note(format!("node {} restarts", host.0));
                    let fault = Fault::Restart(host);
                    let step = |at, begins| Step { at, fault, begins };
                    run.inject(vec![
                        step(Duration::ZERO, true),
                        step(Duration::from_secs(6), false),
                    ])
                    .await;
                    until_well(&run.nodes, RETURN_MAX).await;
                }
            });
        }
    }
}

mod seeded {
    use super::*;

    #[test]
    fn two_nodes_lose_each_other() {
        hold(THREE, |nodes| both_ways(Cut, &[nodes[1]], &[nodes[2]]));
    }

    #[test]
    fn node_has_a_slow_disk() {
        hold(THREE, |nodes| vec![Defect::SlowDisk(nodes[1])]);
    }
}
