//! QoS 0 messages are read before they are synced, among acknowledged writes, a consumer that commits
//! and a persistent session. No power cut lets an offset be used twice, or a reader skip a record.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mainstem_env::Clock as _;
use mainstem_log::Partition;
use mainstem_metadata::Command;
use mainstem_record::{Batches, PartitionId, PartitionIndex, UNCLEAN_GAP};
use mainstem_simulation::{Dice, Faults, HostId, Seeds, SimFs, World};

use crate::{
    actors::Subscriber,
    kafka::{self, Gone, Kafka, NONE},
    mqtt::{Mqtt, Packet},
    node::{self, Door, Node},
    nodes::Nodes,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds {
    short: 12,
    long: 60,
};
const TOPIC: &str = "tele";
const STATE: &str = "tele/state";
const ONE: HostId = HostId(1);

struct Site {
    world: World,
    nodes: RefCell<Nodes>,
    door: Door,
}

/// A Kafka consumer that either keeps its position through a crash, or starts at its commit.
#[derive(Default)]
struct Reader {
    position: Option<i64>,
    seen: BTreeMap<i64, String>,
}

struct Writer {
    dice: Dice,
    count: u64,
    acknowledged: Vec<String>,
}

impl Site {
    async fn start(world: &World, count: u16, replicas: i16, configs: &[(&str, &str)]) -> Self {
        let nodes = match count {
            1 => vec![node::config(&[])],
            _ => node::configs(count, &[]),
        };
        let nodes = Nodes::new(world, nodes);
        let site = Self {
            world: world.clone(),
            door: nodes.cluster_door(world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env),
            nodes: RefCell::new(nodes),
        };
        site.start_all().await;
        let mut any = Kafka::connect(&site.door).await.unwrap();
        assert_eq!(
            any.create_replicated(TOPIC, replicas, configs).await,
            Ok(NONE)
        );
        site.sleep(1000).await;
        site
    }

    async fn sleep(&self, ms: u64) {
        self.world.clock().sleep(Duration::from_millis(ms)).await;
    }

    async fn start_all(&self) {
        let hosts = self.nodes.borrow().hosts();
        for host in hosts {
            self.nodes.borrow_mut().start(host);
        }
        self.sleep(15_000).await;
    }

    fn leader(&self) -> HostId {
        let image = self.nodes.borrow().living()[0].2.metadata().image();
        let segment = image.topic(TOPIC).unwrap().partitions[0].segments.last();
        HostId(segment.unwrap().leader.0.try_into().unwrap())
    }

    async fn records(&self) -> BTreeMap<i64, String> {
        let mut leader = Kafka::leading(&self.door, TOPIC, &[]).await.unwrap();
        leader.read_all(TOPIC).await.unwrap()
    }

    async fn retained(&self) -> Option<String> {
        let (mut viewer, _) = Mqtt::connect(&self.door, "viewer", true).await.unwrap();
        viewer.subscribe(1, STATE, 0).await.unwrap();
        loop {
            let packet = viewer.receive_within(&self.door.clients, Duration::from_secs(2));
            if let Packet::Publish { payload, .. } = packet.await.unwrap()? {
                return Some(payload);
            }
        }
    }

    /// Publishes a reading every 50 ms.
    async fn publish(&self, qos: u8, count: u16) {
        let (mut device, _) = Mqtt::connect(&self.door, "meter", true).await.unwrap();
        for id in 1..=count {
            device
                .publish(("tele/1", qos, id), "21", false)
                .await
                .unwrap();
            self.sleep(50).await;
        }
    }

    /// Replaces a retained state at QoS 0, so that its entry is deferred until somebody needs it.
    async fn retain_deferred(&self, value: &str) {
        let (mut device, _) = Mqtt::connect(&self.door, "meter", true).await.unwrap();
        for value in ["replaced", value] {
            device.retain_at_qos_0(STATE, value).await.unwrap();
            self.sleep(1000).await;
        }
    }

    /// Returns the topic's leader, and its replica.
    fn leading_replica(&self) -> (Arc<Node>, Partition) {
        let mut living = self.nodes.borrow().living().into_iter();
        let (.., node) = living.find(|(host, ..)| *host == self.leader()).unwrap();
        let topic = node.metadata().image().topic(TOPIC).unwrap().id;
        let index = PartitionIndex(0);
        let partition = node.log.partition(PartitionId { topic, index }).unwrap();
        (node, partition)
    }

    fn registrations(&self) -> usize {
        let commands = self.nodes.borrow().commands();
        commands
            .iter()
            .filter(|command| matches!(command, Command::RegisterBroker { .. }))
            .count()
    }

    async fn cut_power(&self) {
        self.nodes.borrow_mut().power_cut(ONE);
        self.start_all().await;
    }
}

impl Reader {
    /// Fetches and commits once. Returns whether the reader is at the end.
    async fn poll(&mut self, door: &Door) -> Result<bool, Gone> {
        let mut any = Kafka::connect(door).await?;
        let is_resuming = self.position.is_none();
        let position = match self.position {
            Some(position) => position,
            None => any
                .committed("group", TOPIC)
                .await?
                .map_err(|_| Gone)?
                .max(0),
        };
        let mut leader = Kafka::leading(door, TOPIC, &[]).await?;
        let (batches, end) = leader.fetch(TOPIC, position).await?.map_err(|code| {
            assert!(kafka::is_retriable(code), "error {code} at {position}");
            Gone
        })?;
        // Some clients reset a commit that lies beyond the end.
        assert!(
            !is_resuming || position <= end,
            "{position} is beyond {end}"
        );
        for (offset, value) in kafka::records_of(batches.clone()) {
            if offset >= position {
                let first = self.seen.entry(offset).or_insert_with(|| value.clone());
                assert_eq!(*first, value, "offset {offset} is used twice");
            }
        }
        let last = Batches::new(batches).flatten().last();
        let next = last.map_or(position, |(header, _)| header.next_offset().0);
        self.position = Some(next);
        any.commit("group", TOPIC, next).await?;
        // A reader that has read lost records stands beyond the end of a hidden gap.
        Ok(next >= end)
    }
}

impl Writer {
    /// Writes until a connection fails.
    async fn write(&mut self, site: &Site) -> Result<(), Gone> {
        let (mut device, _) = Mqtt::connect(&site.door, "device", true).await?;
        loop {
            self.count += 1;
            let kind = self.dice.below(30);
            let name = if matches!(kind, 2..12) {
                "state"
            } else {
                "value"
            };
            let value = format!("{name}-{:06}", self.count);
            match kind {
                0 => {
                    let mut leader = Kafka::leading(&site.door, TOPIC, &[]).await?;
                    let now_ms = site.world.clock().wall_ms();
                    let value = format!("produced-{}", self.count);
                    let batch = kafka::keyed_batch(std::slice::from_ref(&value), now_ms);
                    leader.send_batch(TOPIC, -1, batch).await?;
                    if leader.produced().await?.0 == NONE {
                        self.acknowledged.push(value);
                    }
                }
                1 => device.publish(("tele/1", 1, 1), &value, false).await?,
                2 => device.retain(STATE, 1, &value).await?,
                3..12 => device.retain_at_qos_0(STATE, &value).await?,
                _ => device.publish(("tele/1", 0, 0), &value, false).await?,
            }
            if matches!(kind, 1 | 2) {
                assert_eq!(device.receive().await?, Packet::PubAck(1));
                self.acknowledged.push(value);
            }
            site.sleep([0, 1, 20, 200][self.dice.index(4)]).await;
        }
    }
}

/// Runs one seed, and returns the number of records that were read and then lost.
async fn run(world: World, seed: u64) -> usize {
    let (count, replicas) = [(1, 1), (1, 1), (3, 1), (3, 3)][(seed % 4) as usize];
    let site = Site::start(&world, count, replicas, &[]).await;
    let mut dice = world.dice(1);
    let mut session = Subscriber::new("session", &[(TOPIC, 1)]);
    session.begin(&site.door).await;
    let mut reader = Reader::default();
    let mut writer = Writer {
        dice: dice.fork(),
        count: 0,
        acknowledged: Vec::new(),
    };
    for _ in 0..5 {
        let is_session_online = !dice.one_in(3);
        let write = async {
            while writer.write(&site).await.is_err() {
                site.sleep(20).await;
            }
        };
        let read = async {
            loop {
                reader.poll(&site.door).await.ok();
                site.sleep(40).await;
            }
        };
        tokio::select! {
            biased;
            () = site.sleep(dice.below(8000)) => {}
            () = write => {}
            () = read => {}
            () = session.live(&site.door, |_| false), if is_session_online => {}
        }
        let leader = site.leader();
        if dice.one_in(4) {
            site.nodes.borrow_mut().kill(leader);
        } else {
            site.nodes.borrow_mut().power_cut(leader);
        }
        // The power can fail again during the recovery.
        while dice.one_in(2) {
            site.nodes.borrow_mut().start(leader);
            let longest_ms = [30, 200, 2000][dice.index(3)];
            site.sleep(dice.below(longest_ms)).await;
            site.nodes.borrow_mut().power_cut(leader);
        }
        site.start_all().await;
        reader.position.take_if(|_| dice.one_in(2));
        let states = site.records().await.into_values();
        let newest = states.filter(|value| value.starts_with("state")).max();
        assert!(
            site.retained().await >= newest,
            "{newest:?} is not retained"
        );
    }
    let catch_up = async {
        while reader.poll(&site.door).await != Ok(true) {
            site.sleep(40).await;
        }
        session
            .live(&site.door, |it| it.has(TOPIC, &writer.acknowledged))
            .await;
    };
    let caught_up = site
        .door
        .clients
        .timeout(Duration::from_secs(60), catch_up)
        .await;
    assert!(caught_up.is_ok(), "a reader misses records");

    let records = site.records().await;
    for (offset, value) in &records {
        assert_eq!(reader.seen.get(offset), Some(value), "at offset {offset}");
    }
    let values: BTreeSet<&String> = records.values().collect();
    for value in &writer.acknowledged {
        assert!(values.contains(value), "{value} is lost");
    }
    let published = records
        .values()
        .filter(|value| !value.starts_with("produced"));
    assert!(replicas > 1 || published.map(|value| &value[6..]).is_sorted());
    assert!(records.keys().all(|offset| *offset < 1 << 20));
    for (.., node) in site.nodes.borrow().living() {
        assert!(node.metric("mainstem_cluster_lossy_seals_total") < 1.0);
    }
    reader.seen.len() - records.len()
}

mod slow {
    use super::*;

    #[test]
    fn no_offset_is_used_twice_and_no_acknowledged_record_is_lost_or_skipped() {
        let lost = AtomicUsize::new(0);
        let count = seeds::all("qos0", SEEDS.count(), |seed| {
            let count = mainstem_simulation::run(seed, |world| run(world, seed));
            lost.fetch_add(count, Ordering::Relaxed);
        });
        let lost = lost.into_inner();
        println!("{lost} records of QoS 0 were read and then lost");
        assert!(lost > 0 || count < SEEDS.short);
    }
}

#[test]
fn readings_are_synced_within_seconds() {
    mainstem_simulation::run(1, |world| async move {
        let site = Site::start(&world, 1, 1, &[]).await;
        site.publish(0, 30).await;
        site.sleep(5200).await;
        site.cut_power().await;
        assert_eq!(site.records().await.len(), 30);
    });
}

#[test]
fn a_partition_that_syncs_everything_loses_nothing_and_gets_no_gap() {
    for (qos, flush) in [(1, "auto"), (0, "always")] {
        mainstem_simulation::run(2, |world| async move {
            let site = Site::start(&world, 1, 1, &[("mainstem.flush", flush)]).await;
            site.publish(qos, 30).await;
            site.cut_power().await;
            site.publish(qos, 1).await;
            assert!(site.records().await.into_keys().eq(0..31), "{flush}");
        });
    }
}

#[test]
fn dropped_journal_records_leave_a_gap_also_if_the_start_is_killed() {
    for killed_after_ms in (0..30).step_by(3) {
        mainstem_simulation::run(2, |world| async move {
            let site = Site::start(&world, 1, 1, &[]).await;
            site.publish(1, 3).await;
            let topic = site.leading_replica().1.id().topic;
            site.nodes.borrow_mut().power_cut(ONE);

            // The log's own tests show when a replay leaves this mark.
            let mark = format!("/data/log/partitions/{}/0/journal-dropped", topic.0);
            site.nodes.borrow().install(&mark, &[]);
            let latency = Duration::from_millis(2);
            site.nodes.borrow_mut().set_disk_latency(ONE, latency);
            site.nodes.borrow_mut().start(ONE);
            // From its registration on, the node takes a kill for an intact restart.
            while site.registrations() < 2 {
                site.sleep(1).await;
            }
            site.sleep(killed_after_ms).await;
            site.nodes.borrow_mut().kill(ONE);
            site.start_all().await;

            site.publish(1, 1).await;
            let offsets: Vec<i64> = site.records().await.into_keys().collect();
            assert_eq!(offsets, [0, 1, 2, UNCLEAN_GAP], "{killed_after_ms}");
        });
    }
}

/// A task that spins stops the simulated time, so this test and the next one fail by not ending.
#[test]
fn deferred_retained_message_outlasts_the_roll_of_an_empty_segment() {
    mainstem_simulation::run(3, |world| async move {
        let site = Site::start(&world, 3, 3, &[]).await;
        site.retain_deferred("first").await;

        // The next leader begins an empty segment, and defers the entry again.
        let former = site.leader();
        site.nodes.borrow_mut().kill(former);
        site.sleep(15_000).await;
        let leader = site.leader();

        // The log follows the metadata only after some writes.
        let latency = Duration::from_millis(5);
        site.nodes.borrow_mut().set_disk_latency(leader, latency);
        let (node, partition) = site.leading_replica();
        let empty = partition.segments().pop().unwrap();
        assert_eq!(empty.bytes, 0);
        let partitions = &node.broker.core().partitions;
        partitions.roll(partition.id(), empty.id).await.unwrap();

        site.start_all().await;
        assert_eq!(site.retained().await.as_deref(), Some("first"));
    });
}

#[test]
fn deferred_retained_message_outlasts_a_failed_partition() {
    mainstem_simulation::run(4, |world| async move {
        let site = Site::start(&world, 1, 1, &[]).await;
        site.retain_deferred("first").await;
        site.sleep(5200).await;

        let disk = site.nodes.borrow().disk(ONE).unwrap();
        disk.set_faults(Faults {
            write: Some((10, io::ErrorKind::Other)),
            set_len: true,
            ..Faults::default()
        });
        site.publish(1, 1).await;
        site.sleep(3000).await;
        assert!(site.leading_replica().1.has_failed());

        disk.set_faults(Faults::default());
        site.cut_power().await;
        assert_eq!(site.retained().await.as_deref(), Some("first"));
    });
}
