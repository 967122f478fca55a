//! I-MQTT-15: the wills of a lost node do not replace the values that were retained after the loss.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use mainstem_broker::NewRoute;
use mainstem_env::Clock as _;
use mainstem_record::Batches;
use mainstem_simulation::{Fault, HostId, LinkOptions, Seeds, Step, World};
use mainstem_tests::mqtt::{packet, string};

use super::{
    FLAGS, HEALS, STARTS,
    security::{ask, caller},
    until_well,
};
use crate::{
    kafka::{Kafka, records_of},
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::Nodes,
};

/// The number of programs of each kind.
const PROGRAMS: u8 = 6;
/// The number of variants of a scene that are run.
const VARIANTS: Seeds = Seeds { short: 1, long: 3 };
const GATEWAY: HostId = HostId(4);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Loss {
    Kill,
    /// The node is back before it is fenced.
    QuickRestart,
    /// A second node is killed at this time after the first, and both return.
    TwoKills(Duration),
    /// The node is paused for this time, and then finds that its clients have left.
    Pause(Duration),
    /// The node loses the other nodes, closes its clients, and returns.
    CutOff,
    Stop,
}

async fn start(world: &World, has_gateway: bool) -> RefCell<Nodes> {
    let gateways = node::gateways(3, has_gateway.into(), FLAGS);
    let mut nodes = Nodes::new(world, [node::configs(3, FLAGS), gateways].concat());
    for host in nodes.hosts() {
        nodes.start(host);
    }
    let nodes = RefCell::new(nodes);
    until_well(&nodes, STARTS).await;
    // The cluster settles before the first client connects.
    world.clock().sleep(Duration::from_secs(5)).await;
    nodes
}

/// Connects with a retained will of QoS `qos`, and retains `value`. Tries until both succeed.
async fn announce(door: &Door, client: &str, topic: &str, qos: u8, value: &str) -> Mqtt {
    let head = [4, 0x26 | qos << 3, 0, 0];
    let fields = [client, topic, "offline"].map(|field| string(field.as_bytes()));
    let body = [string(b"MQTT"), head.to_vec(), fields.concat()].concat();
    loop {
        if let Ok((mut program, _)) = Mqtt::open(door, client, &packet(0x10, &body)).await
            && program.retain(topic, 1, value).await.is_ok()
            && matches!(program.receive().await, Ok(Packet::PubAck(1)))
        {
            return program;
        }
        door.clients.sleep(Duration::from_millis(50)).await;
    }
}

async fn subscriber(door: &Door, client: &str) -> Mqtt {
    let (mut subscriber, _) = Mqtt::connect(door, client, true).await.unwrap();
    subscriber.subscribe(1, "state/#", 0).await.unwrap();
    assert!(matches!(subscriber.receive().await, Ok(Packet::SubAck(..))));
    subscriber
}

/// Returns the payloads that a subscriber gets until it is quiet, by topic.
async fn received(door: &Door, subscriber: &mut Mqtt) -> BTreeMap<String, Vec<String>> {
    let mut values = BTreeMap::<_, Vec<_>>::new();
    let quiet = Duration::from_secs(1);
    while let Ok(packet) = door.clients.timeout(quiet, subscriber.receive()).await {
        if let Packet::Publish { topic, payload, .. } = packet.unwrap() {
            values.entry(topic).or_default().push(payload);
        }
    }
    values
}

/// Begins a loss, and returns when the clients of the node can notice it.
async fn lose(world: &World, nodes: &RefCell<Nodes>, host: HostId, loss: Loss) {
    match loss {
        Loss::Kill | Loss::QuickRestart | Loss::TwoKills(_) => nodes.borrow_mut().kill(host),
        Loss::Pause(_) => nodes.borrow_mut().pause(host),
        Loss::CutOff => {
            for other in nodes.borrow().hosts() {
                world.net().cut(host, other);
                world.net().cut(other, host);
            }
        }
        Loss::Stop => {}
    }
}

/// Takes the steps of a loss that happen while the programs move.
async fn proceed(world: &World, nodes: &RefCell<Nodes>, host: HostId, loss: Loss) {
    let clock = world.clock();
    match loss {
        Loss::Kill => clock.sleep(Duration::from_secs(15)).await,
        Loss::QuickRestart => clock.sleep(Duration::from_millis(100)).await,
        Loss::TwoKills(after) => {
            clock.sleep(after).await;
            let second = HostId((host.0 + 1) % 3 + 1);
            nodes.borrow_mut().kill(second);
            nodes.borrow_mut().start(second);
        }
        Loss::Pause(lasts) => {
            clock.sleep(lasts).await;
            nodes.borrow_mut().resume(host);
        }
        Loss::CutOff => {
            clock.sleep(Duration::from_secs(6)).await;
            world.net().heal_all();
        }
        Loss::Stop => {
            let step = Step {
                at: Duration::ZERO,
                fault: Fault::Restart(host),
                begins: true,
            };
            let stopping = nodes.borrow().stopping(step);
            stopping.unwrap().await;
            nodes.borrow_mut().kill(host);
        }
    }
    nodes.borrow_mut().start(host);
}

/// Programs at `host` lose their node. Some return under a new client id and retain a value or clear
/// the topic. The others stay away, and another client has written some of their topics before.
fn scene(seed: u64, host: HostId, loss: Loss) {
    mainstem_simulation::run(seed, |world| async move {
        let nodes = Box::pin(start(&world, host == GATEWAY)).await;
        let first = nodes.borrow().door(host);
        let second = nodes.borrow().door(HostId(host.0 % 3 + 1));
        let mut old = Vec::new();
        let mut moving = Vec::new();
        let mut connected = Vec::new();
        let mut expected = BTreeMap::new();
        for number in 0..PROGRAMS {
            for kind in ["back", "cleared", "gone", "written"] {
                let topic = format!("state/{kind}/{number}");
                let program = announce(&first, &topic, &topic, number % 3, "first").await;
                let last = match kind {
                    "back" => "online",
                    "cleared" => "",
                    _ => "offline",
                };
                if kind == "written" {
                    let writer = format!("writer-{number}");
                    connected.push(announce(&second, &writer, &topic, 1, "before").await);
                }
                if last == "offline" {
                    old.push(program);
                } else {
                    moving.push((program, topic.clone(), last));
                }
                expected.insert(topic, last);
            }
        }
        world.clock().sleep(Duration::from_secs(2)).await;
        let mut live = subscriber(&second, "live").await;
        received(&second, &mut live).await;

        lose(&world, &nodes, host, loss).await;
        let second = &second;
        let returning = moving
            .into_iter()
            .map(|(mut program, topic, value)| async move {
                if loss == Loss::Stop {
                    program.receive().await.unwrap_err();
                }
                // A node that is cut off does not learn that the program has left.
                let program = (loss == Loss::CutOff).then_some(program);
                let client = format!("new-{topic}");
                (program, announce(second, &client, &topic, 1, value).await)
            });
        let (_back, ()) = tokio::join!(
            Box::pin(futures_util::future::join_all(returning)),
            Box::pin(proceed(&world, &nodes, host, loss))
        );
        drop(old);
        until_well(&nodes, HEALS).await;
        world.clock().sleep(Duration::from_secs(12)).await;

        let seen = received(second, &mut live).await;
        let kept = received(second, &mut subscriber(second, "late").await).await;
        for (topic, last) in expected {
            let context = format!("{topic} after {loss:?} of {host:?}: {:?}", seen.get(&topic));
            let values = seen.get(&topic).map_or(&[][..], Vec::as_slice);
            assert!(values.iter().any(|value| value == "offline"), "{context}");
            assert_eq!(values.last().unwrap(), last, "{context}");
            assert!(values.len() <= 8, "{context}");
            let retained = kept.get(&topic).map_or("", |values| &values[0]);
            assert_eq!(retained, last, "{context}");
        }
    });
}

/// Runs the variants of a scene at different brokers, since those lead different partitions.
fn at_brokers(losses: [Loss; 3]) {
    for (seed, index) in (0..VARIANTS.count()).zip((0..3_u16).cycle()) {
        scene(seed + 1, HostId(index + 1), losses[usize::from(index)]);
    }
}

#[test]
fn programs_stay_online_after_their_node_is_killed() {
    at_brokers([Loss::Kill; 3]);
}

#[test]
fn programs_stay_online_after_their_gateway_is_killed() {
    scene(1, GATEWAY, Loss::Kill);
}

#[test]
fn programs_stay_online_after_their_node_restarts_quickly() {
    at_brokers([Loss::QuickRestart; 3]);
}

#[test]
fn programs_stay_online_after_the_publisher_of_their_wills_is_killed() {
    let after = [1500, 3100, 4000].map(Duration::from_millis);
    at_brokers(after.map(Loss::TwoKills));
}

#[test]
fn programs_stay_online_after_their_node_was_paused() {
    at_brokers([2, 6, 2].map(Duration::from_secs).map(Loss::Pause));
}

#[test]
fn programs_stay_online_after_their_node_was_cut_off() {
    scene(1, HostId(2), Loss::CutOff);
}

#[test]
fn programs_stay_online_after_their_node_stops() {
    scene(1, HostId(2), Loss::Stop);
}

/// Connects a program for each of `topics` at the gateway, with wills of every QoS, and kills the gateway.
async fn lose_programs(nodes: &RefCell<Nodes>, topics: &[&str]) {
    let gateway = nodes.borrow().door(GATEWAY);
    let mut programs = Vec::new();
    for (number, topic) in (0..).zip(topics) {
        let client = format!("program-{number}");
        programs.push(announce(&gateway, &client, topic, number % 3, "0").await);
    }
    nodes.borrow_mut().kill(GATEWAY);
}

/// Creates the Kafka topic `state` with one partition, and connects to its leader.
async fn leader_of_state(nodes: &RefCell<Nodes>, configs: &[(&str, &str)]) -> Kafka {
    let clients = nodes.borrow().door(HostId(1)).clients;
    let door = nodes.borrow().cluster_door(clients);
    loop {
        if let Ok(leader) = Kafka::leading(&door, "state", configs).await {
            return leader;
        }
        door.clients.sleep(Duration::from_millis(100)).await;
    }
}

/// The wills share their topic with a counter that has publishes in flight.
fn count_beside_wills(retained: &'static str, interval_ms: u16) {
    mainstem_simulation::run(1, |world| async move {
        let nodes = Box::pin(start(&world, true)).await;
        leader_of_state(&nodes, &[("mqtt.retained", retained)]).await;
        let slow = LinkOptions {
            delay: Duration::from_millis(2),
            jitter: Duration::from_millis(2),
            loss_per_10_000: 0,
        };
        world.net().set_links(slow);
        let door = nodes.borrow().door(HostId(1));
        let topic = "state/counter";
        let mut counter = announce(&door, "counter", topic, 1, "0").await;
        let mut live = subscriber(&door, "live").await;
        lose_programs(&nodes, &[topic; PROGRAMS as usize]).await;
        let last = 6000 / interval_ms;
        let counting = async {
            for number in 1..=last {
                let value = number.to_string();
                let sent = match retained {
                    "flagged" => counter.retain(topic, number, &value).await,
                    _ => counter.publish((topic, 1, number), &value, false).await,
                };
                sent.unwrap();
                world
                    .clock()
                    .sleep(Duration::from_millis(interval_ms.into()))
                    .await;
            }
        };
        let (mut seen, ()) = tokio::join!(received(&door, &mut live), counting);
        let values = seen.remove(topic).unwrap();
        let around_wills = values.windows(3).filter(|values| values[1] == "offline");
        let repeats: Vec<bool> = around_wills.map(|values| values[0] == values[2]).collect();
        assert_eq!(repeats, vec![true; PROGRAMS.into()], "{values:?}");
        assert_eq!(*values.last().unwrap(), last.to_string());
    });
}

#[test]
fn no_repeat_follows_a_newer_value() {
    count_beside_wills("flagged", 3);
}

#[test]
fn no_repeat_follows_a_newer_last_value() {
    count_beside_wills("last-value", 50);
}

/// The value is larger than a segment, so two appends would have a roll between them.
#[test]
fn a_will_of_any_qos_and_its_large_repeat_are_one_batch() {
    mainstem_simulation::run(1, |world| async move {
        let nodes = Box::pin(start(&world, true)).await;
        leader_of_state(&nodes, &[]).await;
        let topics = ["state/0", "state/1", "state/2"];
        lose_programs(&nodes, &topics).await;
        let door = nodes.borrow().door(HostId(1));
        let value = "x".repeat(100_000);
        let returning = topics.map(|topic| Box::pin(announce(&door, topic, topic, 1, &value)));
        let _programs = futures_util::future::join_all(returning).await;
        nodes.borrow_mut().start(GATEWAY);
        world.clock().sleep(Duration::from_secs(15)).await;
        let mut leader = leader_of_state(&nodes, &[]).await;
        let mut next = 0;
        let mut pairs = 0;
        loop {
            let (bytes, end) = leader.fetch("state", next).await.unwrap().unwrap();
            for (header, batch) in Batches::new(bytes).map(Result::unwrap) {
                let records = records_of(batch);
                let is_pair =
                    |pair: &&[(i64, String)]| pair[0].1 == "offline" && pair[1].1 == value;
                pairs += records.windows(2).filter(is_pair).count();
                next = header.next_offset().0;
            }
            if next == end {
                break;
            }
        }
        assert_eq!(pairs, topics.len());
    });
}

#[test]
fn programs_stay_online_while_a_route_moves_their_topics() {
    mainstem_simulation::run(1, |world| async move {
        let nodes = Box::pin(start(&world, true)).await;
        let door = nodes.borrow().door(HostId(1));
        let mut live = subscriber(&door, "live").await;
        let topics = ["state/0", "state/1", "state/2"];
        lose_programs(&nodes, &topics).await;
        let returning = topics.map(|topic| Box::pin(announce(&door, topic, topic, 1, "online")));
        let _programs = futures_util::future::join_all(returning).await;
        let route = NewRoute {
            filter: "state/#".to_owned(),
            topic: "moved".to_owned(),
            key: None,
            partitions: None,
            from_now: true,
        };
        let node = nodes.borrow().living().remove(0).2;
        let added = ask(&node, HEALS, |broker| async move {
            broker
                .mqtt()
                .routes()
                .add(&caller("admin"), &route)
                .await
                .is_ok()
        });
        assert_eq!(added.await, Some(true));
        world.clock().sleep(Duration::from_secs(15)).await;
        let seen = received(&door, &mut live).await;
        let kept = received(&door, &mut subscriber(&door, "late").await).await;
        for topic in topics {
            assert_eq!(seen[topic], ["0", "online", "offline", "online"]);
            assert_eq!(kept[topic], ["online"]);
        }
    });
}

#[test]
fn the_wills_of_a_sidelined_node_do_not_wait_for_the_end_of_its_cut() {
    mainstem_simulation::run(1, |world| async move {
        let nodes = Box::pin(start(&world, false)).await;
        let controller = nodes.borrow().living()[0].2.metadata().leader().unwrap();
        let mut hosts = nodes.borrow().hosts();
        hosts.sort_by_key(|host| i32::from(host.0) != controller.0);
        // Of two equal nodes, the one with the higher id is sidelined.
        let [well, victim] = [hosts[0], hosts[2]].map(|host| nodes.borrow().door(host));
        let mut programs = Vec::new();
        for number in 0..3 * PROGRAMS {
            let topic = format!("state/{number}");
            programs.push(announce(&victim, &topic, &topic, number % 3, "online").await);
        }
        world.net().cut(hosts[1], hosts[2]);
        world.net().cut(hosts[2], hosts[1]);
        world.clock().sleep(Duration::from_secs(15)).await;
        let kept = received(&well, &mut subscriber(&well, "late").await).await;
        let offline = kept.values().filter(|values| **values == ["offline"]);
        assert_eq!(offline.count(), programs.len(), "{kept:?}");
    });
}
