//! The order of MQTT publishes that are in flight together, when one of them fails.

use std::{io, ops::Range, time::Duration};

use bytes::Bytes;
use mainstem_broker::{BurstPublish, MessageProperties, Publish, PublishTicket, QoS, Session};
use mainstem_record::Offset;
use mainstem_simulation::{FaultKind, Faults, LinkOptions, World, run};

use crate::{
    create_topic,
    node::{Cluster, host},
    publishes::{connect, create_beside_the_controller, leader, payload},
    remote_read::{fetch_partition, read_all},
};

/// Each way between the publisher's node and the leader.
const DELAY: Duration = Duration::from_millis(10);
/// The publishes of a test, and the one before which its fault comes. Their payloads are equally long.
const NUMBERS: Range<u16> = 100..160;
const FAULT_AT: u16 = 130;

/// Where the publisher is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    SingleNode,
    Leader,
    Follower,
}

/// A publisher, and the partition that it publishes to.
struct Scene {
    world: World,
    cluster: Cluster,
    leader: i32,
    sender: i32,
    session: Session,
    qos: QoS,
}

impl Scene {
    /// Even seeds publish with QoS 1, and odd ones with QoS 2.
    async fn new(world: World, place: Place) -> Self {
        let (cluster, min_insync) = match place {
            Place::SingleNode => (Cluster::start_single(world.clone()).await, "1"),
            Place::Leader | Place::Follower => (Cluster::start(world.clone()).await, "2"),
        };
        create_topic(&cluster.nodes[&1].broker, min_insync).await;
        Self::on(world, cluster, place).await
    }

    /// A follower's publisher, where the third node is the controller. So the publisher's node is not fenced,
    /// and keeps the session, when it loses the leader.
    async fn beside_the_controller(world: World) -> Self {
        let cluster = Cluster::start_without_sidelining(world.clone()).await;
        create_beside_the_controller(&cluster).await;
        Self::on(world, cluster, Place::Follower).await
    }

    async fn on(world: World, cluster: Cluster, place: Place) -> Self {
        let led = cluster.ask("led", |broker| async move { leader(&broker) });
        let leader = led.await.1.0;
        let sender = match place {
            Place::SingleNode | Place::Leader => leader,
            Place::Follower => leader % 3 + 1,
        };
        let session = connect(&cluster.nodes[&sender].broker, "device").await;
        let qos = match world.seed() % 2 {
            0 => QoS::AtLeastOnce,
            _ => QoS::ExactlyOnce,
        };
        if place == Place::Follower {
            let slow = LinkOptions {
                delay: DELAY,
                ..LinkOptions::default()
            };
            world.net().set_link(host(sender), host(leader), Some(slow));
            world.net().set_link(host(leader), host(sender), Some(slow));
        }
        let scene = Self {
            world,
            cluster,
            leader,
            sender,
            session,
            qos,
        };
        assert_eq!(scene.publish(1).await.expect("taken").await, Ok(()));
        scene.sleep(Duration::from_secs(1)).await;
        scene
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster.env.sleep(duration).await;
    }

    async fn publish(&self, number: u16) -> Option<PublishTicket> {
        self.publish_burst(number, &[]).await
    }

    async fn publish_burst(&self, number: u16, followers: &[String]) -> Option<PublishTicket> {
        let topic = "t/device";
        let first = Publish {
            topic: topic.into(),
            payload: Bytes::from(payload(number)),
            qos: self.qos,
            retain: false,
            packet_id: number,
            properties: MessageProperties::default(),
        };
        let followers = followers.iter().map(|payload| BurstPublish {
            topic,
            payload: payload.as_bytes(),
            properties: MessageProperties::default(),
        });
        self.session.publish_burst(first, followers).await.ok()
    }

    /// Publishes [`NUMBERS`] without waiting for outcomes, until one is not taken. With QoS 1, every tenth
    /// begins a burst of three.
    async fn publish_through(&self, fault: impl Fn()) -> Vec<PublishTicket> {
        let mut tickets = Vec::new();
        let mut number = NUMBERS.start;
        while number < NUMBERS.end {
            if number == FAULT_AT {
                fault();
            }
            let is_burst = number.is_multiple_of(10) && self.qos == QoS::AtLeastOnce;
            let next = number + if is_burst { 3 } else { 1 };
            let followers: Vec<_> = (number + 1..next).map(payload).collect();
            let Some(ticket) = self.publish_burst(number, &followers).await else {
                break;
            };
            assert_eq!(ticket.count(), usize::from(next - number));
            tickets.push(ticket);
            number = next;
            self.sleep(Duration::from_millis(3)).await;
        }
        tickets
    }

    fn fail_next_write(&self, kind: io::ErrorKind) {
        self.cluster.nodes[&self.leader].fs.set_faults(Faults {
            write: Some((0, kind)),
            ..Faults::default()
        });
    }

    /// Checks that all of [`NUMBERS`] are stored, with their first copies in order. Returns how many
    /// further copies there are.
    async fn assert_order(&self) -> usize {
        let sender = &self.cluster.nodes[&self.sender].broker;
        let readable = self.cluster.ask("readable", |broker| async move {
            fetch_partition(&broker)
                .ok()
                .filter(|_| leader(&broker) == leader(sender))
        });
        let (_, part) = readable.await;
        let (batches, _) = read_all(&part, Offset::ZERO, part.high_watermark()).await;
        let all = batches.concat();
        let text = String::from_utf8_lossy(&all);
        let places: Vec<_> = NUMBERS.map(|number| text.find(&payload(number))).collect();
        assert!(places[0].is_some() && places.is_sorted(), "{places:?}");
        let copies = NUMBERS.map(|number| text.matches(&payload(number)).count());
        let repeats = copies.sum::<usize>() - NUMBERS.len();
        assert!(repeats == 0 || self.qos == QoS::AtLeastOnce, "{repeats}");
        repeats
    }
}

async fn assert_acknowledged(tickets: Vec<PublishTicket>) {
    let taken = tickets.iter().map(PublishTicket::count);
    assert_eq!(taken.sum::<usize>(), NUMBERS.len());
    for ticket in tickets {
        assert_eq!(ticket.await, Ok(()));
    }
}

#[test]
fn pipelined_publishes_keep_their_order_across_a_failover() {
    for seed in 0..4 {
        run(seed, |world| async move {
            let scene = Scene::new(world, Place::Follower).await;
            let isolate = || scene.world.net().isolate(host(scene.leader));
            assert_acknowledged(scene.publish_through(isolate).await).await;
            scene.assert_order().await;
        });
    }
}

#[test]
fn pipelined_publishes_keep_their_order_when_responses_are_lost() {
    for seed in 0..2 {
        run(seed, |world| async move {
            let scene = Scene::beside_the_controller(world).await;
            let (net, from, to) = (scene.world.net(), host(scene.leader), host(scene.sender));
            let tickets = scene.publish_through(|| net.cut(from, to)).await;
            // Longer than a call may take.
            scene.sleep(Duration::from_secs(11)).await;
            net.heal(from, to);
            assert_acknowledged(tickets).await;
            let repeats = scene.assert_order().await;
            assert!(
                repeats > 0 || scene.qos == QoS::ExactlyOnce,
                "none was lost"
            );
        });
    }
}

#[test]
fn forwarding_queue_retries_a_failed_write_before_later_publishes() {
    for (seed, place) in (0..).zip([Place::Follower, Place::Follower, Place::Leader]) {
        run(seed, |world| async move {
            let scene = Scene::new(world, place).await;
            let fail = || scene.fail_next_write(io::ErrorKind::Other);
            assert_acknowledged(scene.publish_through(fail).await).await;
            assert_eq!(scene.assert_order().await, 0);
            let counts = scene.cluster.nodes[&scene.leader].fs.counts();
            assert_eq!(counts.get(FaultKind::WriteError), 1);
        });
    }
}

/// The connection retries these, once it knows all outcomes.
#[test]
fn publishes_behind_one_that_found_the_disk_full_fail_with_it() {
    for (seed, place) in (1..).zip([Place::SingleNode, Place::Leader, Place::Follower]) {
        run(seed, |world| async move {
            let scene = Scene::new(world, place).await;
            let fail = || scene.fail_next_write(io::ErrorKind::StorageFull);
            let mut is_stored = Vec::new();
            for ticket in scene.publish_through(fail).await {
                let count = ticket.count();
                is_stored.extend(vec![ticket.await.is_ok(); count]);
            }
            let stored = is_stored.iter().take_while(|it| **it).count();
            assert!(stored < is_stored.len(), "{place:?}: none failed");
            assert!(!is_stored[stored..].contains(&true), "{place:?}");
            scene.sleep(Duration::from_secs(1)).await;
            for number in NUMBERS.skip(stored) {
                assert_eq!(scene.publish(number).await.expect("taken").await, Ok(()));
            }
            assert_eq!(scene.assert_order().await, 0);
        });
    }
}

/// A connection that waits for an older publish to another partition sees a failure late.
#[test]
fn publish_behind_a_failure_that_its_connection_has_not_seen_is_not_stored() {
    for (seed, place) in (1..).zip([Place::SingleNode, Place::Leader, Place::Follower]) {
        run(seed, |world| async move {
            let scene = Scene::new(world, place).await;
            scene.fail_next_write(io::ErrorKind::StorageFull);
            let unseen = scene.publish(FAULT_AT).await.expect("taken");
            scene.sleep(Duration::from_secs(2)).await;
            if let Some(later) = scene.publish(FAULT_AT + 1).await {
                assert!(later.await.is_err(), "{place:?}");
            }
            assert!(unseen.await.is_err(), "{place:?}");
            for number in [FAULT_AT, FAULT_AT + 1] {
                assert_eq!(scene.publish(number).await.expect("taken").await, Ok(()));
            }
        });
    }
}

/// The time from each of `count` publishes to its acknowledgement, in virtual time.
async fn latencies(scene: &Scene, count: u16, interval: Duration) -> Vec<Duration> {
    let mut waiting = Vec::new();
    for number in 1..=count {
        let env = scene.cluster.env.clone();
        let began = env.now();
        let ticket = scene.publish(number).await.expect("taken");
        waiting.push(scene.cluster.env.start("ticket", async move {
            assert_eq!(ticket.await, Ok(()));
            env.now() - began
        }));
        if !interval.is_zero() {
            scene.sleep(interval).await;
        }
    }
    let mut latencies = Vec::new();
    for latency in waiting {
        latencies.push(latency.await.expect("acknowledged"));
    }
    latencies
}

/// With one batch in flight, a publish that just misses it would take two round trips.
#[test]
fn publish_does_not_wait_for_the_response_to_earlier_ones() {
    run(0, |world| async move {
        let scene = Scene::new(world, Place::Follower).await;
        let round_trip = latencies(&scene, 1, Duration::ZERO).await[0];
        let all = latencies(&scene, 200, Duration::from_millis(1)).await;
        let longest = all.iter().max().expect("some");
        assert!(*longest < round_trip * 3 / 2, "{longest:?}, {round_trip:?}");
    });
}

#[test]
fn a_busy_clients_publish_follows_a_quiet_batch_without_the_spacing() {
    run(0, |world| async move {
        let scene = Scene::new(world, Place::Follower).await;
        let delay = 5 * DELAY;
        for (from, to) in [(scene.sender, scene.leader), (scene.leader, scene.sender)] {
            let slow = LinkOptions {
                delay,
                ..LinkOptions::default()
            };
            scene.world.net().set_link(host(from), host(to), Some(slow));
        }
        // A call and its replication cross the link four times, so the spacing becomes `delay`.
        assert_eq!(scene.publish(2).await.expect("taken").await, Ok(()));
        scene.sleep(Duration::from_secs(1)).await;
        let quiet = scene.publish(3).await.expect("taken");
        scene.sleep(Duration::from_millis(1)).await;
        let busy = scene.publish(4).await.expect("taken");
        assert_eq!(quiet.await, Ok(()));
        assert_eq!(scene.cluster.env.timeout(delay / 2, busy).await, Ok(Ok(())));
    });
}
