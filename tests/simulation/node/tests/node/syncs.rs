//! A single node waits for few syncs before it acknowledges, and loses nothing by that.

use std::{sync::Arc, time::Duration};

use mainstem_admin_backup::Store;
use mainstem_broker::{Caller, Protocol, TopicError};
use mainstem_config::Config;
use mainstem_env::Clock as _;
use mainstem_metadata::Command;
use mainstem_simulation::{HostId, SimFs, World};

use crate::{
    kafka::{Kafka, NONE},
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::{DISK_BYTES, Nodes},
    world::CLIENTS,
};

const ONE: HostId = HostId(1);
const TWO: HostId = HostId(2);
const TOPIC: &str = "state";
const LAMP: &str = "state/lamp";
const SEEDS: u64 = 4;
const FLAGS: &[(&str, &str)] = &[
    ("log.retention.check.interval.ms", "1000"),
    ("mainstem.low.space.bytes", "1048576"),
];

struct Site {
    world: World,
    nodes: Nodes,
    door: Door,
}

impl Site {
    /// Starts a node that has [`TOPIC`] with `configs`, and a first retained message in it.
    async fn start(world: World, configs: &[(&str, &str)]) -> Self {
        Self::start_first(world, vec![node::config(FLAGS)], configs).await
    }

    /// Like [`Site::start`], for the first of `members`. A second one may join later.
    async fn start_first(
        world: World,
        members: Vec<Arc<Config>>,
        configs: &[(&str, &str)],
    ) -> Self {
        let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = Door::of_cluster(clients, &[(ONE, &*members[0])]);
        let has_spare = members.len() > 1;
        let mut nodes = Nodes::new(&world, members);
        if has_spare {
            nodes.hold_back_last();
        }

        let mut site = Self { world, nodes, door };
        site.nodes.start(ONE);
        site.sleep(15_000).await;

        let mut kafka = Kafka::connect(&site.door).await.unwrap();
        assert_eq!(kafka.create(TOPIC, configs).await, Ok(NONE));
        retain(&mut site.device().await, LAMP, "first").await;
        site.sleep(3000).await;
        site
    }

    async fn sleep(&self, ms: u64) {
        self.world.clock().sleep(Duration::from_millis(ms)).await;
    }

    async fn device(&self) -> Mqtt {
        Mqtt::connect(&self.door, "device", true).await.unwrap().0
    }

    async fn cut_power(&mut self) {
        self.nodes.power_cut(ONE);
        self.nodes.start(ONE);
        self.sleep(15_000).await;
    }

    /// Leaves enough space to start and to roll a segment, but too little for retained state.
    async fn fill_disk(&mut self) {
        self.nodes.set_available(ONE, 0);
        self.sleep(3000).await;
        self.nodes.set_available(ONE, 100_000);
    }

    /// Reads the first page of retained messages, as a backup does.
    async fn back_up_retained(&self) -> Result<(), TopicError> {
        let (.., node) = self.nodes.living().remove(0);
        let caller = Caller::anonymous(Protocol::Kafka, (CLIENTS.ip(), 1).into(), "backup");
        let page = node.backups().backup_page(&caller, (Store::Retained, 0), 0);
        page.await.map(drop)
    }

    fn syncs(&self) -> u64 {
        self.nodes.disk(ONE).unwrap().syncs()
    }

    /// The offset after the last record that was written to `topic`.
    fn log_end(&self, topic: &str) -> i64 {
        let (.., node) = self.nodes.living().remove(0);
        let id = node.metadata().image().topic(topic).unwrap().id;
        let partitions = node.broker.core().partitions.led_partitions();
        let partition = partitions.iter().find(|one| one.id().topic == id);
        partition.unwrap().ends().log_end.0
    }

    fn entries(&self) -> i64 {
        self.log_end("__mqtt_retained")
    }

    async fn log_start(&self) -> i64 {
        let mut kafka = Kafka::connect(&self.door).await.unwrap();
        kafka.log_start(TOPIC).await.unwrap()
    }

    /// The payloads that `viewer` gets until half a minute passes without a packet.
    async fn payloads(&self, viewer: &mut Mqtt) -> Vec<String> {
        let quiet = Duration::from_secs(30);
        let mut payloads = Vec::new();
        while let Some(packet) = viewer
            .receive_within(&self.door.clients, quiet)
            .await
            .unwrap()
        {
            if let Packet::Publish { payload, .. } = packet {
                payloads.push(payload);
            }
        }
        payloads
    }

    /// The retained message that a new subscriber of `topic` gets.
    async fn retained(&self, topic: &str) -> Option<String> {
        let (mut viewer, _) = Mqtt::connect(&self.door, "viewer", true).await.unwrap();
        viewer.subscribe(1, topic, 0).await.unwrap();
        loop {
            let packet = viewer.receive_within(&self.door.clients, Duration::from_secs(2));
            if let Packet::Publish {
                payload, retain, ..
            } = packet.await.unwrap()?
            {
                assert!(retain, "{payload} came as a live message");
                return Some(payload);
            }
        }
    }
}

async fn retain(device: &mut Mqtt, topic: &str, payload: &str) {
    device.retain(topic, 1, payload).await.unwrap();
    assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
}

#[test]
fn retained_publishes_in_a_row_take_about_one_sync_each() {
    const PUBLISHES: u64 = 100;
    mainstem_simulation::run(1, |world| async move {
        let site = Site::start(world, &[]).await;
        let mut device = site.device().await;

        let before = site.syncs();
        for number in 0..PUBLISHES {
            retain(&mut device, LAMP, &number.to_string()).await;
        }
        let syncs = site.syncs() - before;
        assert!((PUBLISHES..PUBLISHES * 3 / 2).contains(&syncs), "{syncs}");
    });
}

#[test]
fn message_without_an_entry_reaches_a_new_subscriber_and_survives_a_power_cut() {
    for seed in 0..SEEDS {
        mainstem_simulation::run(seed, |world| async move {
            let mut site = Site::start(world, &[]).await;
            for (topic, is_cut) in [(LAMP, false), (LAMP, true), ("state/new", true)] {
                let value = format!("{topic} {is_cut}");
                let entries = site.entries();
                retain(&mut site.device().await, topic, &value).await;
                assert_eq!(site.entries(), entries, "the entry came first");

                if is_cut {
                    site.cut_power().await;
                }
                assert_eq!(site.retained(topic).await, Some(value));
            }

            retain(&mut site.device().await, LAMP, "").await;
            site.cut_power().await;
            assert_eq!(site.retained(LAMP).await, None);
        });
    }
}

#[test]
fn acknowledgement_waits_for_the_entry_if_the_record_is_not_synced() {
    for seed in 0..SEEDS {
        mainstem_simulation::run(seed, |world| async move {
            let mut site = Site::start(world, &[("mainstem.flush", "os")]).await;
            let entries = site.entries();
            retain(&mut site.device().await, "state/new", "on").await;
            assert!(site.entries() > entries);

            site.cut_power().await;
            assert_eq!(site.retained("state/new").await.as_deref(), Some("on"));
        });
    }
}

#[test]
fn full_disk_deletes_old_segments_but_no_acknowledged_message_without_an_entry() {
    for is_cut_while_full in [false, true] {
        mainstem_simulation::run(1, |world| async move {
            let configs = [("retention.ms", "20000"), ("segment.bytes", "16384")];
            let mut site = Site::start(world, &configs).await;
            let mut device = site.device().await;
            let filler = "x".repeat(10_000);
            for _ in 0..6 {
                let publish = device.publish(("state/filler", 1, 1), &filler, false);
                publish.await.unwrap();
                assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
            }

            let offset = site.log_end(TOPIC);
            let entries = site.entries();
            retain(&mut device, LAMP, "last").await;
            site.fill_disk().await;
            if is_cut_while_full {
                site.cut_power().await;
            }
            site.sleep(90_000).await;
            assert_eq!(site.entries(), entries, "the disk was not full in time");
            let start = site.log_start().await;
            assert!((1..=offset).contains(&start), "{start} of {offset}");

            site.nodes.set_available(ONE, DISK_BYTES);
            site.sleep(30_000).await;
            assert!(site.log_start().await > offset);
            assert_eq!(site.retained(LAMP).await.as_deref(), Some("last"));
        });
    }
}

#[test]
fn subscriber_on_a_full_disk_waits_for_the_acknowledged_message_and_gets_no_older_one() {
    for is_cut_while_full in [false, true] {
        mainstem_simulation::run(1, |world| async move {
            let mut site = Site::start(world, &[]).await;
            let mut device = site.device().await;
            retain(&mut device, "state/other", "unchanged").await;
            site.sleep(3000).await;

            let entries = site.entries();
            retain(&mut device, LAMP, "last").await;
            site.fill_disk().await;
            if is_cut_while_full {
                site.cut_power().await;
            }

            let (mut viewer, _) = Mqtt::connect(&site.door, "viewer", true).await.unwrap();
            viewer.subscribe(1, "state/#", 0).await.unwrap();
            assert_eq!(site.payloads(&mut viewer).await, ["unchanged"]);
            assert_eq!(site.entries(), entries, "the disk was not full in time");

            site.nodes.set_available(ONE, DISK_BYTES);
            assert_eq!(site.payloads(&mut viewer).await, ["last"]);
        });
    }
}

#[test]
fn broker_that_joins_a_full_node_lets_no_acknowledged_message_be_deleted() {
    for is_cut_while_full in [false, true] {
        mainstem_simulation::run(1, |world| async move {
            let mut members = node::configs(1, FLAGS);
            members.push(node::joining(1, FLAGS));
            let configs = [("retention.ms", "60000"), ("mainstem.flush", "always")];
            let mut site = Site::start_first(world, members, &configs).await;

            let entries = site.entries();
            retain(&mut site.device().await, LAMP, "last").await;
            site.fill_disk().await;
            assert_eq!(site.entries(), entries, "the disk was not full in time");

            site.nodes.join(TWO);
            site.nodes.started(TWO).await;
            if is_cut_while_full {
                site.cut_power().await;
            }
            site.sleep(120_000).await;

            site.nodes.set_available(ONE, DISK_BYTES);
            site.sleep(30_000).await;
            assert_eq!(site.retained(LAMP).await.as_deref(), Some("last"));
        });
    }
}

#[test]
fn backup_fails_while_an_acknowledged_message_has_no_entry() {
    for is_cut_while_full in [false, true] {
        mainstem_simulation::run(1, |world| async move {
            let mut site = Site::start(world, &[]).await;
            let entries = site.entries();
            retain(&mut site.device().await, LAMP, "last").await;
            site.fill_disk().await;
            if is_cut_while_full {
                site.cut_power().await;
            }
            assert_eq!(site.entries(), entries, "the disk was not full in time");

            let error = site.back_up_retained().await.unwrap_err();
            let expected = "partition state-0 has acknowledged retained messages";
            assert!(error.message.contains(expected), "{}", error.message);

            site.nodes.set_available(ONE, DISK_BYTES);
            site.sleep(10_000).await;
            site.back_up_retained().await.unwrap();
            assert!(site.entries() > entries);
        });
    }
}

#[test]
fn backup_on_a_full_disk_does_without_the_entries_of_qos_0() {
    for is_cut_while_full in [false, true] {
        mainstem_simulation::run(1, |world| async move {
            let mut site = Site::start(world, &[]).await;
            let entries = site.entries();
            let mut device = site.device().await;
            device.retain_at_qos_0(LAMP, "deferred").await.unwrap();
            device
                .publish(("state/plain", 1, 1), "21", false)
                .await
                .unwrap();
            assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
            site.fill_disk().await;
            if is_cut_while_full {
                site.cut_power().await;
            }

            site.back_up_retained().await.unwrap();
            assert_eq!(site.entries(), entries, "the disk was not full in time");
        });
    }
}

#[test]
fn new_first_level_takes_one_metadata_command_and_survives_a_power_cut() {
    for seed in 0..SEEDS {
        mainstem_simulation::run(seed, |world| async move {
            let mut site = Site::start(world, &[]).await;
            let mut device = site.device().await;
            let before = site.nodes.commands().len();
            device.publish(("new/a", 1, 1), "21", false).await.unwrap();
            assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));

            let commands = site.nodes.commands().split_off(before);
            let is_creation = matches!(commands[..], [Command::WithChoices { .. }]);
            assert!(is_creation, "{commands:?}");

            site.cut_power().await;
            let mut kafka = Kafka::connect(&site.door).await.unwrap();
            let records = kafka.read_all("new").await.unwrap();
            assert!(records.into_values().eq(["21"]));
        });
    }
}
