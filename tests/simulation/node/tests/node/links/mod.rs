//! A site of three nodes, or of one, has a two-way link to a centre, while the line and all nodes fail. Each
//! side gets what the other has stored, in order, and never its own messages back.

mod cloud;
mod stalled_owner;
#[cfg(debug_assertions)]
mod violations;

use std::{
    cell::Cell,
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_admin_types::{common::Error, links::State};
use mainstem_broker::{Caller, Protocol};
use mainstem_env::Clock as _;
use mainstem_links::{AddOptions, LinkSpec};
use mainstem_record::{Batches, records};
use mainstem_simulation::{
    ChaosOptions, Dice, Fault, FaultClass, HostId, LinkOptions, Seeds, SimFs, Step, World, schedule,
};

use crate::{
    kafka::{Gone, Kafka},
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::Nodes,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds {
    short: 2,
    long: 200,
};
/// The Kafka topic of all messages, at both sides.
const TOPIC: &str = "both";
const FAULTS: Duration = Duration::from_secs(20);
/// All has arrived by then, after the longest back-off.
const HEALS: Duration = Duration::from_secs(150);
const PATIENCE: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(500);
const FLAGS: &[(&str, &str)] = &[
    ("mainstem.flush", "always"),
    ("min.insync.replicas", "2"),
    ("log.segment.bytes", "65536"),
    ("mainstem.io.shards", "1"),
    ("mqtt.cursor.checkpoint.ms", "500"),
];
const CLASSES: [FaultClass; 8] = [
    FaultClass::Partition,
    FaultClass::Isolate,
    FaultClass::Hold,
    FaultClass::Stall,
    FaultClass::Pause,
    FaultClass::Restart,
    FaultClass::Kill,
    FaultClass::PowerCut,
];

/// One end of the link, with its device. The device never repeats a number.
struct Side {
    name: &'static str,
    door: Door,
    dice: Dice,
    next: u64,
    acknowledged: Vec<String>,
}

impl Side {
    fn new(name: &'static str, door: Door, dice: Dice) -> Self {
        Self {
            name,
            door,
            dice,
            next: 0,
            acknowledged: Vec::new(),
        }
    }

    async fn burst(&mut self, mqtt: &mut Option<Mqtt>) -> Result<(), Gone> {
        if mqtt.is_none() {
            *mqtt = Some(Mqtt::connect(&self.door, self.name, true).await?.0);
        }
        let mqtt = mqtt.as_mut().ok_or(Gone)?;
        let (topic, mut sent) = (format!("{TOPIC}/{}", self.name), Vec::new());
        for id in (1..).take(1 + self.dice.index(8)) {
            self.next += 1;
            let payload = format!("{} {}", self.name, self.next);
            mqtt.publish((&topic, 1, id), &payload, false).await?;
            sent.push((id, payload));
        }
        for (id, payload) in sent {
            assert_eq!(mqtt.receive().await?, Packet::PubAck(id));
            self.acknowledged.push(payload);
        }
        Ok(())
    }

    async fn publish_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let (env, mut mqtt) = (self.door.clients.clone(), None);
        while !is_done(self) {
            if !matches!(
                env.timeout(PATIENCE, self.burst(&mut mqtt)).await,
                Ok(Ok(()))
            ) {
                mqtt = None;
            }
            env.sleep(Duration::from_millis(self.dice.below(400))).await;
        }
    }

    /// The payloads in its log of [`TOPIC`], each with the client or link that has stored it.
    async fn read(&self) -> Result<Vec<(String, String)>, Gone> {
        let mut leader = Kafka::leading(&self.door, TOPIC, &[]).await?;
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap()).into_owned();
        let (mut all, mut next) = (Vec::new(), 0);
        loop {
            let (batches, end) = leader.fetch(TOPIC, next).await?.map_err(|_| Gone)?;
            if next >= end {
                return Ok(all);
            }
            for (header, batch) in Batches::new(batches).flatten() {
                next = header.next_offset().0;
                if header.attributes.is_control() {
                    continue;
                }
                for record in records(&batch, 1 << 20).unwrap().iter() {
                    let record = record.unwrap();
                    // A Kafka link keeps the header of the client, and adds its own.
                    let header = |name: &[u8]| record.headers.last(name);
                    let by = header(b"mqtt.link").or_else(|| header(b"mqtt.client"));
                    all.push((text(record.value), text(by)));
                }
            }
        }
    }

    /// What its log has of the messages of the device at `origin`.
    async fn log(&self, origin: &str) -> Vec<String> {
        let env = &self.door.clients;
        for _ in 0..HEALS.as_secs() {
            if let Ok(Ok(mut all)) = env.timeout(PATIENCE, Box::pin(self.read())).await {
                let name = self.name;
                let echo = all
                    .iter()
                    .find(|(text, by)| text.starts_with(name) && by != name);
                assert_eq!(echo, None, "the {name} got an echo");
                all.retain(|(text, _)| text.starts_with(origin));
                return all.into_iter().map(|(text, _)| text).collect();
            }
            env.sleep(LOOK).await;
        }
        panic!("the log of the {} cannot be read", self.name);
    }

    /// Waits until `other` has all of this side's messages. Returns how many repeats the link has added.
    async fn check_copied_to(&self, other: &Self) -> isize {
        let env = &self.door.clients;
        let deadline = env.now() + HEALS;
        loop {
            let (source, copies) = (self.log(self.name).await, other.log(self.name).await);
            // A failover can store a publish of QoS 1 twice at its own side too.
            let (stored, arrived) = (first_arrivals(&source), first_arrivals(&copies));
            assert!(self.acknowledged.iter().all(|it| stored.contains(&it)));
            for (copy, original) in arrived.iter().zip(&stored) {
                assert_eq!(
                    copy, original,
                    "missing or out of order at the {}",
                    other.name
                );
            }
            if arrived.len() == stored.len() {
                return copies.len().cast_signed() - source.len().cast_signed();
            }
            assert!(
                env.now() < deadline,
                "the {} lacks the last messages",
                other.name
            );
            env.sleep(LOOK * 2).await;
        }
    }
}

fn first_arrivals(log: &[String]) -> Vec<&String> {
    let mut seen = BTreeSet::new();
    log.iter().filter(|text| seen.insert(*text)).collect()
}

/// Faults of all nodes, and outages of the line in one direction or both.
fn steps(world: &World, site: &[HostId], centre: HostId) -> Vec<Step> {
    let (hosts, mut dice) = ([site, &[centre]].concat(), world.dice(5000));
    let options = ChaosOptions {
        hosts: hosts.clone(),
        processes: hosts,
        classes: CLASSES.to_vec(),
        ends: FAULTS,
        pause_max: Duration::from_secs(5),
        lasts_max: Duration::from_secs(6),
    };
    let mut steps = schedule(&mut dice, &options);
    for _ in 0..2 {
        let from = Duration::from_millis(dice.below(14_000));
        let until = from + Duration::from_millis(dice.below(6_000));
        let direction = dice.index(3);
        for host in site.iter().copied() {
            let (up, down) = (Fault::Cut(host, centre), Fault::Cut(centre, host));
            let fault = [up, down, Fault::Partition(host, centre)][direction];
            steps.extend([(from, true), (until, false)].map(|(at, begins)| Step {
                at,
                fault,
                begins,
            }));
        }
    }
    steps.sort_by_key(|step| step.at);
    steps
}

fn mqtt_link(centre: HostId, seed: u64) -> LinkSpec {
    let both = vec![format!("{TOPIC}/#")];
    LinkSpec {
        url: format!("mqtt://{}", centre.ip()),
        out: both.clone(),
        inbound: both,
        protocol: (seed % 2 == 1).then(|| "3.1.1".to_owned()),
        qos: (seed % 3 == 2).then_some(2),
        max_inflight: (seed % 5 == 4).then_some(3),
        keep_alive: Some(2),
        ..LinkSpec::default()
    }
}

fn kafka_link(remote: &[HostId]) -> LinkSpec {
    let hosts: Vec<_> = remote.iter().map(|host| host.ip().to_string()).collect();
    LinkSpec {
        url: format!("kafka://{}", hosts.join(",")),
        out: vec![TOPIC.to_owned()],
        inbound: vec![TOPIC.to_owned()],
        from: Some("earliest".to_owned()),
        ..LinkSpec::default()
    }
}

async fn add_link(nodes: &Nodes, at: HostId, spec: LinkSpec) {
    let options = AddOptions {
        paused: false,
        check: true,
    };
    let caller = Caller::anonymous(Protocol::Admin, (CLIENTS.ip(), 1).into(), "");
    let node = nodes.started(at).await;
    for _ in 0..20 {
        match node
            .links()
            .add(&caller, "centre", spec.clone(), options)
            .await
        {
            Ok(_) => return,
            Err(Error::Unavailable(_)) => nodes.world.clock().sleep(LOOK).await,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the link cannot be added");
}

async fn fail(nodes: &mut Nodes, steps: Vec<Step>) {
    let world = nodes.world.clone();
    let began = world.clock().now();
    for step in steps {
        let left = (began + step.at).saturating_sub(world.clock().now());
        world.clock().sleep(left).await;
        if let Some(stopping) = nodes.stopping(step) {
            stopping.await;
        }
        tracing::warn!(at = ?world.clock().now(), ?step, "fault");
        nodes.apply(step);
    }
    world.net().heal_all();
}

/// Waits until all nodes run, and the link has been connected and idle at one of them for a while.
async fn settle(nodes: &mut Nodes, at: HostId) {
    let (world, mut quiet, mut last) = (nodes.world.clone(), 0, None);
    let deadline = world.clock().now() + HEALS;
    while quiet < 8 {
        assert!(
            world.clock().now() < deadline,
            "the link does not settle: {last:?}"
        );
        world.clock().sleep(LOOK).await;
        nodes.start_again();
        let living = nodes.living();
        if living.len() < nodes.hosts().len() {
            continue;
        }
        let asked = living.iter().find(|it| it.0 == at).expect("it lives");
        let link = asked.2.links().list().await.remove(0);
        let up: f64 = living
            .iter()
            .map(|it| it.2.metric("mainstem_link_up"))
            .sum();
        assert!(link.status.skipped.is_empty(), "{link:?}");
        let now = Some((link.node, link.status.sent, link.status.received));
        let is_idle = link.status.state == State::Connected && link.status.lag_records == Some(0);
        quiet = if is_idle && up == 1.0 && now == last {
            quiet + 1
        } else {
            0
        };
        last = now;
    }
}

/// A site and a centre, with a lossy line between them.
struct Scene {
    nodes: Nodes,
    /// The site's hosts, and the centre's.
    hosts: Vec<HostId>,
    far: HostId,
    site: Side,
    centre: Side,
}

impl Scene {
    /// The site has `count` nodes.
    async fn start(world: &World, count: u16) -> Self {
        let mut configs = match count {
            1 => vec![node::config(FLAGS)],
            _ => node::configs(count, FLAGS),
        };
        configs.push(node::config(FLAGS));
        let mut nodes = Nodes::new(world, configs.clone());
        let mut hosts = nodes.hosts();
        hosts.iter().for_each(|host| nodes.start(*host));
        for host in &hosts {
            nodes.started(*host).await;
        }
        let far = hosts.pop().expect("the centre");
        let line = LinkOptions {
            delay: Duration::from_millis(20),
            jitter: Duration::from_millis(10),
            loss_per_10_000: 100,
        };
        for host in &hosts {
            world.net().set_link(*host, far, Some(line));
            world.net().set_link(far, *host, Some(line));
        }
        let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let members: Vec<_> = hosts
            .iter()
            .copied()
            .zip(configs.iter().map(|it| &**it))
            .collect();
        let site = Side::new("site", Door::of_cluster(clients, &members), world.dice(1));
        let centre = Side::new("centre", nodes.door(far), world.dice(2));
        Self {
            nodes,
            hosts,
            far,
            site,
            centre,
        }
    }
}

/// Returns how many messages were acknowledged.
fn run(seed: u64, protocol: Protocol) -> usize {
    mainstem_simulation::run(seed, |world| async move {
        let count = if seed % 4 == 3 { 1 } else { 3 };
        let Scene {
            mut nodes,
            hosts,
            far,
            mut site,
            mut centre,
        } = Box::pin(Scene::start(&world, count)).await;
        let (at, spec) = match protocol {
            // The centre's link follows the leaders of the site.
            Protocol::Kafka if seed % 2 == 1 => (far, kafka_link(&hosts)),
            Protocol::Kafka => (hosts[0], kafka_link(&[far])),
            _ => (hosts[0], mqtt_link(far, seed)),
        };
        if protocol == Protocol::Kafka {
            // Reading creates the topic.
            tokio::join!(
                Box::pin(site.log(site.name)),
                Box::pin(centre.log(centre.name))
            );
        }
        Box::pin(add_link(&nodes, at, spec)).await;
        let stops = Cell::new(false);
        let faults = async {
            fail(&mut nodes, steps(&world, &hosts, far)).await;
            stops.set(true);
        };
        let is_over = |_: &Side| stops.get();
        let publishing =
            async { tokio::join!(site.publish_until(is_over), centre.publish_until(is_over)) };
        tokio::join!(Box::pin(faults), Box::pin(publishing));
        Box::pin(settle(&mut nodes, at)).await;
        Box::pin(check(&mut site, &centre)).await;
        Box::pin(check(&mut centre, &site)).await;
        site.acknowledged.len() + centre.acknowledged.len()
    })
}

/// All has arrived, and without faults each further message arrives once.
async fn check(from: &mut Side, to: &Side) {
    let repeats = from.check_copied_to(to).await;
    let acknowledged = from.acknowledged.len();
    from.publish_until(|it| it.acknowledged.len() >= acknowledged + 10)
        .await;
    from.door.clients.sleep(LOOK * 2).await;
    let then = from.check_copied_to(to).await;
    assert_eq!(then, repeats, "further copies at the {}", to.name);
}

mod seeded {
    use super::*;

    #[test]
    fn links_copy_everything_in_order_and_without_echo() {
        let acknowledged = AtomicUsize::new(0);
        let count = seeds::all("links", SEEDS.count(), |seed| {
            acknowledged.fetch_add(run(seed, Protocol::Mqtt), Ordering::Relaxed);
        });
        println!("{acknowledged:?} acknowledged in {count} seeds");
    }

    #[test]
    fn links_copy_everything_by_kafka_too() {
        seeds::all("kafka-links", SEEDS.count(), |seed| {
            run(seed, Protocol::Kafka);
        });
    }
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "long: run by `make test-long`"]
fn a_link_that_advances_before_the_acknowledgement_is_caught() {
    let found = seeds::first_failure(8, |seed| {
        mainstem_links::planted::advance_before_acknowledgement(true);
        run(seed, Protocol::Mqtt);
    });
    mainstem_links::planted::advance_before_acknowledgement(false);
    // The same seed passes without the bug.
    run(
        found.expect("the planted bug was not found"),
        Protocol::Mqtt,
    );
}
