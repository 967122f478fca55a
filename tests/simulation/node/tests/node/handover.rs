//! A device publishes at QoS 0 while the leaderships move around, and two nodes are restarted. Kafka, a
//! subscriber and shared subscriptions get each reading once, in order.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use mainstem_env::Clock as _;
use mainstem_record::BrokerId;
use mainstem_simulation::{HostId, Seeds, SimFs, World};

use crate::{
    kafka::{Kafka, NONE},
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::Nodes,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds {
    short: 2,
    long: 100,
};
const TOPIC: &str = "tele";
const READING: &str = "tele/reading";
const BROKER: HostId = HostId(1);
const GATEWAY: HostId = HostId(4);

/// The readings that each reader has got, in the order of their arrival.
struct Received {
    sent: Vec<u32>,
    kafka: Vec<u32>,
    subscriber: Vec<u32>,
    /// The only member of a shared subscription.
    only_member: Vec<u32>,
    /// The two members of another shared subscription.
    pair: [Vec<u32>; 2],
}

struct Scenario {
    world: World,
    /// The node at which all MQTT clients are connected, and which is never restarted.
    home: Door,
    /// True while leaderships move. The devices are silent otherwise, which keeps the test short.
    is_moving: Cell<bool>,
    sent: Cell<u32>,
}

struct Listener {
    connection: Mqtt,
    readings: Vec<u32>,
}

// === impl Listener ===

impl Listener {
    async fn subscribe(door: &Door, client: &str, prefix: &str) -> Self {
        let (mut connection, _) = Mqtt::connect(door, client, true).await.unwrap();
        let filter = format!("{prefix}{READING}");
        connection.subscribe(1, &filter, 0).await.unwrap();
        assert_eq!(connection.receive().await, Ok(Packet::SubAck(1, 0)));
        Self {
            connection,
            readings: Vec::new(),
        }
    }

    async fn listen(&mut self) {
        while let Ok(Packet::Publish { payload, .. }) = self.connection.receive().await {
            self.readings.push(payload.parse().unwrap());
        }
    }
}

// === impl Scenario ===

impl Scenario {
    async fn sleep(&self, ms: u64) {
        self.world.clock().sleep(Duration::from_millis(ms)).await;
    }

    async fn until_moving(&self) {
        while !self.is_moving.get() {
            self.sleep(20).await;
        }
    }

    async fn publish_readings(&self, is_retained: bool) {
        let (mut device, _) = Mqtt::connect(&self.home, "robot", true).await.unwrap();
        loop {
            self.until_moving().await;
            let reading = self.sent.replace(self.sent.get() + 1).to_string();
            let sent = if is_retained {
                device.retain_at_qos_0(READING, &reading).await
            } else {
                device.publish((READING, 0, 0), &reading, false).await
            };
            sent.unwrap();
            self.sleep(2).await;
        }
    }

    /// Retains a status at QoS 1 among the readings. A hand-over leaves the outcome of such a publish open.
    async fn publish_statuses(&self) {
        let (mut device, _) = Mqtt::connect(&self.home, "status", true).await.unwrap();
        loop {
            self.until_moving().await;
            device.retain("tele/status", 1, "online").await.unwrap();
            assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
            self.sleep(2).await;
        }
    }

    /// Runs `change` while the devices publish, and then lets the cluster settle.
    async fn under_load(&self, change: impl Future<Output = ()>) {
        self.is_moving.set(true);
        self.sleep(50).await;
        change.await;
        self.sleep(200).await;
        self.is_moving.set(false);
        self.sleep(2000).await;
    }

    async fn move_and_restart(&self, nodes: &RefCell<Nodes>) {
        let living = nodes.borrow().living();
        let mut dice = self.world.dice(1);
        // Each broker passes on what it has just got, before all members have joined there.
        let rotate = async {
            for (from, to) in [(0, 2), (1, 3), (2, 1), (0, 3)] {
                let core = living[from].2.broker.core();
                let image = core.image();
                let all = image.partitions().map(|(id, ..)| id);
                let led = all.filter(|id| core.replication.led(*id).is_ok());
                let moves = led.map(|id| (id, BrokerId(to))).collect();
                core.replication.transfer_leadership(moves).await;
                self.sleep(dice.below(200)).await;
            }
        };
        self.under_load(rotate).await;
        for (host, _, node) in [&living[2], &living[1]] {
            let stop = async {
                node.drain().await;
                nodes.borrow_mut().kill(*host);
            };
            self.under_load(stop).await;
            nodes.borrow_mut().start(*host);
            self.sleep(5000).await;
        }
    }
}

/// The seed decides whether the clients are at a gateway, and whether the readings are retained.
async fn run(world: World, seed: u64) -> Received {
    let (has_gateway, is_retained) = (seed % 2 == 1, seed % 3 == 1);
    let mut configs = node::configs(3, &[]);
    configs.extend(node::gateways(3, has_gateway.into(), &[]));
    let mut nodes = Nodes::new(&world, configs);
    for host in nodes.hosts() {
        nodes.start(host);
    }
    let door = nodes.cluster_door(world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env);
    let scenario = Scenario {
        world,
        home: nodes.door(if has_gateway { GATEWAY } else { BROKER }),
        is_moving: Cell::new(false),
        sent: Cell::new(0),
    };
    let nodes = RefCell::new(nodes);
    scenario.sleep(15_000).await;
    let mut any = Kafka::connect(&door).await.unwrap();
    assert_eq!(any.create_replicated(TOPIC, 3, &[]).await, Ok(NONE));
    scenario.sleep(1000).await;

    let home = &scenario.home;
    let mut subscriber = Listener::subscribe(home, "subscriber", "").await;
    let mut only_member = Listener::subscribe(home, "only", "$share/one/").await;
    let mut first = Listener::subscribe(home, "first", "$share/two/").await;
    let mut second = Listener::subscribe(home, "second", "$share/two/").await;
    let has_ended = tokio::select! {
        biased;
        () = Box::pin(scenario.move_and_restart(&nodes)) => true,
        () = scenario.publish_readings(is_retained) => false,
        () = scenario.publish_statuses(), if !is_retained => false,
        () = subscriber.listen() => false,
        () = only_member.listen() => false,
        () = first.listen() => false,
        () = second.listen() => false,
    };
    assert!(has_ended, "a subscriber was disconnected");

    let mut leader = Kafka::leading(&door, TOPIC, &[]).await.unwrap();
    let records = leader.read_all(TOPIC).await.unwrap();
    let stored = records.values().filter_map(|value| value.parse().ok());
    Received {
        sent: (0..scenario.sent.get()).collect(),
        kafka: stored.collect(),
        subscriber: subscriber.readings,
        only_member: only_member.readings,
        pair: [first.readings, second.readings],
    }
}

fn assert_same(reader: &str, got: &[u32], sent: &[u32]) {
    let agreed = got.iter().zip(sent).take_while(|(got, sent)| got == sent);
    let count = agreed.count();
    let next: Vec<_> = got.iter().skip(count).take(5).collect();
    assert!(got == sent, "{reader} has {next:?} after {count} readings");
}

mod seeded {
    use super::*;

    #[test]
    fn planned_handovers_neither_lose_nor_repeat_nor_reorder_a_reading() {
        seeds::all("handover", SEEDS.count(), |seed| {
            let got = mainstem_simulation::run(seed, |world| run(world, seed));
            assert_same("Kafka", &got.kafka, &got.sent);
            assert_same("the subscriber", &got.subscriber, &got.sent);
            assert_same("the only member", &got.only_member, &got.sent);
            assert!(got.pair.iter().all(|member| member.is_sorted()));
            let mut together = got.pair.concat();
            together.sort_unstable();
            assert_same("the pair", &together, &got.sent);
        });
    }
}
