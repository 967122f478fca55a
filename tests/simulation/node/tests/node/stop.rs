//! A node's stop stores the sessions first and then the wills, and leaves the rest to the next
//! start when its time is up.

use std::{collections::BTreeMap, fmt, path::Path, sync::Arc, time::Duration};

use futures_util::future::join;
use mainstem::Stopped;
use mainstem_env::{Clock as _, Fs as _};
use mainstem_log::{Partition, Read};
use mainstem_record::{Batches, Offset};
use mainstem_simulation::{HostId, SimClock, SimFs, World};
use mainstem_tests::mqtt::{packet, string};
use parking_lot::Mutex;
use tracing::{Event, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context, prelude::*};

use crate::{
    kafka::{Kafka, NONE},
    mqtt::{Mqtt, Packet},
    node::{self, Door, Node},
    nodes::Nodes,
    world::CLIENTS,
};

const ONE: HostId = HostId(1);
const DEVICES: usize = 200;
const SESSIONS: &str = "__mqtt_sessions";
const WILLS: &str = "wills";
const COMMANDS: &str = "cmd";
/// No checkpoint runs, so only the stop stores the positions.
const FLAGS: &[(&str, &str)] = &[
    ("mqtt.sessions.partitions", "1"),
    ("mqtt.cursor.checkpoint.ms", "3600000"),
    ("log.segment.bytes", "1048576"),
    ("mainstem.journal.bytes", "4194304"),
    ("mainstem.io.shards", "1"),
];
/// A latency of the disk with which a stop needs between 30 and 80 s.
const VERY_SLOW: Duration = Duration::from_secs(4);

/// A node with [`DEVICES`] devices. Each has a persistent session and a will, and has acknowledged a
/// command.
struct Site {
    clock: SimClock,
    nodes: Nodes,
    door: Door,
    node: Arc<Node>,
    devices: Vec<Mqtt>,
}

/// Collects the node's warning about the work that its stop has left.
#[derive(Clone)]
struct Leftovers {
    clock: SimClock,
    logged: Arc<Mutex<Option<Leftover>>>,
}

#[derive(Debug, PartialEq)]
struct Leftover {
    at: Duration,
    fields: BTreeMap<&'static str, String>,
}

impl<S: Subscriber> Layer<S> for Leftovers {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        if event.metadata().fields().field("wills").is_none() {
            return;
        }

        let mut fields = BTreeMap::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            fields.insert(field.name(), format!("{value:?}"));
        });
        let at = self.clock.now();
        *self.logged.lock() = Some(Leftover { at, fields });
    }
}

/// Connects with a persistent session, and a will of QoS 1 whose payload is the client id.
async fn connect(door: &Door, client: &str) -> (Mqtt, bool) {
    let topic = format!("{WILLS}/{client}");
    let fields = [client, &topic, client].map(|field| string(field.as_bytes()));
    let body = [string(b"MQTT"), vec![4, 0x0c, 0, 0], fields.concat()].concat();
    let connect = packet(0x10, &body);
    Mqtt::open(door, client, &connect).await.unwrap()
}

async fn command(sender: &mut Mqtt, client: &str, payload: &str) {
    let topic = format!("{COMMANDS}/{client}");
    let sent = sender.publish((&topic, 1, 1), payload, false);
    sent.await.unwrap();
    assert_eq!(sender.receive().await, Ok(Packet::PubAck(1)));
}

async fn expect_command(device: &mut Mqtt, expected: &str) {
    let Ok(Packet::Publish { id, payload, .. }) = device.receive().await else {
        panic!("no command");
    };
    assert_eq!(payload, expected);
    device.pub_ack(id).await.unwrap();
}

fn clients() -> impl Iterator<Item = String> {
    (0..DEVICES).map(|number| format!("d{number:03}"))
}

impl Site {
    async fn start(world: &World, flags: &[(&str, &str)]) -> Self {
        let config = node::config(&[FLAGS, flags].concat());
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = Door::of_cluster(env, &[(ONE, &*config)]);
        let mut nodes = Nodes::new(world, vec![config]);
        nodes.start(ONE);
        let node = nodes.started(ONE).await;
        let clock = world.clock().clone();
        clock.sleep(Duration::from_secs(15)).await;

        let mut kafka = Kafka::connect(&door).await.unwrap();
        for topic in [WILLS, COMMANDS] {
            assert_eq!(kafka.create(topic, &[]).await, Ok(NONE));
        }

        let (mut sender, _) = Mqtt::connect(&door, "sender", true).await.unwrap();
        let mut devices = Vec::new();
        for client in clients() {
            let (mut device, _) = connect(&door, &client).await;
            let filter = format!("{COMMANDS}/{client}");
            device.subscribe(1, &filter, 1).await.unwrap();
            assert_eq!(device.receive().await, Ok(Packet::SubAck(1, 1)));
            command(&mut sender, &client, "before").await;
            expect_command(&mut device, "before").await;
            devices.push(device);
        }
        clock.sleep(Duration::from_secs(1)).await;

        Self {
            clock,
            nodes,
            door,
            node,
            devices,
        }
    }

    fn partition(&self, topic: &str) -> Partition {
        let id = self.node.metadata().image().topic(topic).unwrap().id;
        let mut partitions = self
            .node
            .broker
            .core()
            .partitions
            .led_partitions()
            .into_iter();
        partitions.find(|one| one.id().topic == id).unwrap()
    }

    /// Stops the node while `meanwhile` runs. Returns the warning about the work that is left, with
    /// the time since the stop began.
    async fn stop_while(node: &Node, clock: &SimClock, meanwhile: impl Future) -> Option<Leftover> {
        let stopping = Box::pin(join(node.try_drain(), meanwhile));
        let ((closed, _), leftover) = Self::with_warning(clock, stopping).await;
        assert_eq!(closed, Ok(()), "the log closes cleanly");
        leftover
    }

    /// Runs a stop. Returns its result, and its warning with the time since it began.
    async fn with_warning<T>(
        clock: &SimClock,
        stopping: impl Future<Output = T>,
    ) -> (T, Option<Leftover>) {
        let leftovers = Leftovers {
            clock: clock.clone(),
            logged: Arc::default(),
        };
        let subscriber = || tracing_subscriber::registry().with(leftovers.clone());
        // While only one subscriber exists, another test's thread that reaches a log statement first
        // switches that statement off for the whole process.
        let _second = tracing::Dispatch::new(subscriber());
        let _logging = tracing::subscriber::set_default(subscriber());

        let began = clock.now();
        let result = stopping.await;

        let mut leftover = leftovers.logged.lock().take();
        if let Some(leftover) = &mut leftover {
            leftover.at -= began;
        }
        (result, leftover)
    }

    async fn stop(&self) -> Option<Leftover> {
        Self::stop_while(&self.node, &self.clock, async {}).await
    }

    /// Stops the node while the first device sends a DISCONNECT, behind a publish that waits for the
    /// slow disk.
    async fn stop_as_a_device_leaves(&mut self) -> Option<Leftover> {
        let device = &mut self.devices[0];
        // A slow disk that was idle delays only the second write.
        for id in [1, 2] {
            let sent = device.publish(("cmd/nobody", 1, id), "last", false);
            sent.await.unwrap();
            self.clock.sleep(Duration::from_millis(20)).await;
        }

        let leaving = async {
            self.clock.sleep(Duration::from_millis(50)).await;
            device.disconnect().await.unwrap();
        };
        Self::stop_while(&self.node, &self.clock, leaving).await
    }

    /// Starts the stopped node again, after a loss of everything that it has not synced.
    async fn restart(&mut self) {
        self.nodes.power_cut(ONE);
        self.nodes.set_disk_latency(ONE, Duration::ZERO);
        self.nodes.set_available(ONE, 1 << 39);
        self.nodes.start(ONE);
        self.node = self.nodes.started(ONE).await;
        self.clock.sleep(Duration::from_secs(15)).await;
    }

    /// The client ids of the published wills, sorted, with any repeats.
    async fn wills(&self) -> Vec<String> {
        let mut kafka = Kafka::connect(&self.door).await.unwrap();
        let records = kafka.read_all(WILLS).await.unwrap();
        let mut wills: Vec<_> = records.into_values().collect();
        wills.sort();
        wills
    }

    /// Checks that each device finds its session, and gets only the command that is sent now.
    async fn assert_positions_are_stored(&self) {
        let (mut sender, _) = Mqtt::connect(&self.door, "sender", true).await.unwrap();
        for client in clients() {
            command(&mut sender, &client, "after").await;
            let (mut device, has_session) = connect(&self.door, &client).await;
            assert!(has_session, "{client}");
            expect_command(&mut device, "after").await;
        }
    }

    async fn batches_of_sessions(&self, mut from: Offset) -> usize {
        let partition = self.partition(SESSIONS);
        let end = partition.ends().committed_end;
        let mut count = 0;
        while from < end {
            let read = Read {
                from,
                bytes_max: 1 << 20,
                at_least_one_batch: true,
                end,
            };
            let chunk = partition.read(read).await.unwrap();
            count += chunk.batches.into_iter().flat_map(Batches::new).count();
            from = chunk.next;
        }
        count
    }
}

#[test]
fn stop_stores_every_position_and_will_in_few_batches() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[]).await;
        let before = site.partition(SESSIONS).ends().log_end;
        let wills = site.partition(WILLS);
        assert_eq!(site.stop().await, None);
        assert_eq!(wills.ends().log_end.0, DEVICES as i64);

        site.restart().await;
        let batches = site.batches_of_sessions(before).await;
        assert!(batches < DEVICES / 5, "{batches} batches");
        assert_eq!(site.wills().await, Vec::from_iter(clients()));
        site.assert_positions_are_stored().await;
    });
}

#[test]
fn no_will_is_written_before_all_positions_are_durable() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[]).await;
        site.nodes.set_disk_latency(ONE, Duration::from_millis(100));
        let (sessions, wills) = (site.partition(SESSIONS), site.partition(WILLS));
        let before = sessions.ends().log_end;

        let watching = async {
            while wills.ends().log_end == Offset::ZERO {
                site.clock.sleep(Duration::from_millis(1)).await;
            }
            // A session's end is at least two records: the session, and its positions.
            let durable = sessions.ends().committed_end.0 - before.0;
            assert!(durable >= 2 * DEVICES as i64, "{durable} records");
        };
        let leftover = Site::stop_while(&site.node, &site.clock, watching).await;
        assert_eq!(leftover, None);
    });
}

#[test]
fn disconnect_that_arrives_before_the_close_cancels_the_will() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[]).await;
        site.nodes.set_disk_latency(ONE, Duration::from_millis(200));
        assert_eq!(site.stop_as_a_device_leaves().await, None);

        site.restart().await;
        assert_eq!(site.wills().await, Vec::from_iter(clients().skip(1)));
    });
}

#[test]
fn stop_that_runs_out_of_time_leaves_the_wills_to_the_next_start() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[]).await;
        site.nodes.set_disk_latency(ONE, VERY_SLOW);
        let left = site.stop_as_a_device_leaves().await.expect("a warning");
        let in_time = Duration::from_secs(25)..Duration::from_secs(27);
        assert!(in_time.contains(&left.at), "{:?}", left.at);
        assert_eq!(left.fields["reason"], "\"out_of_time\"");
        assert_eq!(left.fields["sessions"], "0");
        assert_eq!(left.fields["wills"], (DEVICES - 1).to_string());

        // As after a crash, a will that was in flight may be published twice.
        site.restart().await;
        let mut wills = site.wills().await;
        wills.dedup();
        assert_eq!(wills, Vec::from_iter(clients().skip(1)));
        site.assert_positions_are_stored().await;
    });
}

#[test]
fn stop_on_a_stalled_disk_ends_at_its_deadline_and_records_no_clean_stop() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[]).await;
        let disk = site.nodes.disk(ONE).unwrap();
        let incarnation = || disk.read(Path::new("/data/life.json"), 1 << 16).unwrap();
        let before = incarnation();
        site.nodes.set_disk_latency(ONE, Duration::from_secs(60));
        // The simulated disk delays a thread only after its first write.
        let unread = format!("{COMMANDS}/nobody");
        let sent = site.devices[0].publish((&unread, 1, 1), "stall", false);
        sent.await.unwrap();
        site.clock.sleep(Duration::from_millis(100)).await;

        let began = site.clock.now();
        let (stopped, left) = Site::with_warning(&site.clock, Box::pin(site.node.stop())).await;
        assert_eq!(stopped, Stopped::OutOfTime);
        assert!(site.clock.now() - began < Duration::from_secs(30));
        let left = left.expect("a warning");
        assert_eq!(left.fields["sessions"], DEVICES.to_string());
        assert_eq!(left.fields["wills"], DEVICES.to_string());

        site.nodes.set_disk_latency(ONE, Duration::ZERO);
        site.clock.sleep(Duration::from_secs(600)).await;
        assert_eq!(incarnation(), before);

        site.restart().await;
        let mut wills = site.wills().await;
        wills.dedup();
        assert_eq!(wills, Vec::from_iter(clients()));
    });
}

#[test]
fn stop_without_a_majority_counts_the_connections_that_ended_before_it() {
    mainstem_simulation::run(1, |world| async move {
        let clock = world.clock();
        let mut nodes = Nodes::new(&world, node::configs(3, &[]));
        for host in nodes.hosts() {
            nodes.start(host);
        }
        clock.sleep(Duration::from_secs(30)).await;

        let door = nodes.door(ONE);
        let mut kafka = Kafka::connect(&door).await.unwrap();
        assert_eq!(kafka.create(WILLS, &[]).await, Ok(NONE));
        let mut devices = Vec::new();
        for client in clients().take(10) {
            devices.push(connect(&door, &client).await);
        }

        nodes.kill(HostId(2));
        nodes.kill(HostId(3));
        devices.truncate(4);
        clock.sleep(Duration::from_secs(1)).await;

        let node = nodes.started(ONE).await;
        let (_, left) = Site::with_warning(clock, Box::pin(node.stop())).await;
        let left = left.expect("a warning");
        assert_eq!(left.fields["sessions"], "10");
        assert_eq!(left.fields["wills"], "10");
    });
}

#[test]
fn longer_drain_time_gives_a_slow_stop_longer() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[("mainstem.drain.ms", "60000")]).await;
        site.nodes.set_disk_latency(ONE, VERY_SLOW);
        assert_eq!(site.stop_as_a_device_leaves().await, None);

        site.restart().await;
        assert_eq!(site.wills().await, Vec::from_iter(clients().skip(1)));
    });
}

#[test]
fn connections_that_are_aborted_at_once_are_stored_too() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[("mainstem.drain.ms", "0")]).await;
        let wills = site.partition(WILLS);
        assert_eq!(site.stop().await, None);
        assert_eq!(wills.ends().log_end.0, DEVICES as i64);

        site.restart().await;
        assert_eq!(site.wills().await, Vec::from_iter(clients()));
        site.assert_positions_are_stored().await;
    });
}

#[test]
fn stop_does_not_wait_for_wills_that_cannot_be_stored() {
    mainstem_simulation::run(1, |world| async move {
        let mut site = Site::start(&world, &[("mainstem.low.space.bytes", "1048576")]).await;
        site.nodes.set_available(ONE, 500_000);
        site.clock.sleep(Duration::from_secs(15)).await;
        let left = site.stop().await.expect("a warning");
        assert!(left.at < Duration::from_secs(6), "{:?}", left.at);
        assert_eq!(left.fields["reason"], "\"unavailable\"");
        assert_eq!(left.fields["wills"], DEVICES.to_string());

        site.restart().await;
        assert_eq!(site.wills().await, Vec::from_iter(clients()));
    });
}
