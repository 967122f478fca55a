//! A wrong wall clock deletes nothing, and time that has really passed still counts.

use std::{cell::RefCell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_log::{Ack, Append};
use mainstem_record::{EncodedRecord, PartitionId, PartitionIndex, TimestampMs};
use mainstem_simulation::{HostId, SimFs, World};

use crate::{
    cluster::until_well,
    kafka::{self, Kafka, NONE},
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::Nodes,
    world::CLIENTS,
};

const DAY_MS: i64 = 86_400_000;
/// Every check of an age has run several times by then.
const CHECKS: Duration = Duration::from_secs(45);
const STARTS: Duration = Duration::from_secs(30);
/// The length of a pause of a virtual machine.
const PAUSE: Duration = Duration::from_secs(15);
const ONE: HostId = HostId(1);
const TWO: HostId = HostId(2);
const THREE: HostId = HostId(3);
const TOPIC: &str = "meter";
const FLAGS: &[(&str, &str)] = &[
    ("log.retention.check.interval.ms", "500"),
    ("offsets.retention.check.interval.ms", "500"),
    ("mqtt.emqx.topics", "true"),
    ("offsets.retention.minutes", "10080"),
    ("mqtt.persistent.client.expiration", "7d"),
];

/// What is left of the data that [`Site::fill`] has written.
#[derive(Debug, PartialEq, Eq)]
struct Left {
    record: bool,
    offset: bool,
    session: bool,
    delayed_message: bool,
}

const ALL: Left = Left {
    record: true,
    offset: true,
    session: true,
    delayed_message: true,
};

const NOTHING: Left = Left {
    record: false,
    offset: false,
    session: false,
    delayed_message: false,
};

/// A delayed message is due in real time.
const ALL_BUT_DELAYED: Left = Left {
    delayed_message: false,
    ..ALL
};

struct Site {
    world: World,
    nodes: RefCell<Nodes>,
    door: Door,
}

impl Site {
    async fn start(world: &World, count: u16, flags: &[(&str, &str)]) -> Self {
        let flags = [FLAGS, flags].concat();
        let configs = match count {
            1 => vec![node::config(&flags)],
            _ => node::configs(count, &flags),
        };
        let nodes = Nodes::new(world, configs);
        let door = nodes.cluster_door(world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env);
        let site = Self {
            world: world.clone(),
            nodes: RefCell::new(nodes),
            door,
        };
        site.start_all().await;
        if count > 1 {
            until_well(&site.nodes, STARTS).await;
        }
        site
    }

    async fn start_all(&self) {
        let hosts = self.nodes.borrow().hosts();
        for host in hosts {
            self.nodes.borrow_mut().start(host);
        }
        self.world.clock().sleep(STARTS).await;
    }

    fn kill_all(&self) {
        let hosts = self.nodes.borrow().hosts();
        for host in hosts {
            self.nodes.borrow_mut().kill(host);
        }
    }

    async fn jump(&self, host: HostId, days: i64) {
        self.world.host_clock(host).jump(days * DAY_MS);
        self.world.clock().sleep(CHECKS).await;
    }

    /// Restarts all nodes after `days` without power.
    async fn switch_off_for(&self, days: i64) {
        self.kill_all();
        for host in self.nodes.borrow().hosts() {
            self.world.host_clock(host).jump(days * DAY_MS);
        }
        self.start_all().await;
        self.world.clock().sleep(CHECKS).await;
    }

    /// Lets time pass that the nodes witness, by a suspend of all machines.
    async fn suspend_for(&self, hours: u64) {
        let hosts = self.nodes.borrow().hosts();
        for host in &hosts {
            self.world.host_clock(*host).suspend_in_pauses();
            self.nodes.borrow_mut().pause(*host);
        }
        self.world
            .clock()
            .sleep(Duration::from_secs(hours * 3600))
            .await;
        for host in hosts {
            self.nodes.borrow_mut().resume(host);
        }
        self.world.clock().sleep(CHECKS).await;
    }

    /// Stops the virtual machine of `host` for [`PAUSE`], and leaves it stopped. The other nodes
    /// close their connections meanwhile, and no sign of that reaches the machine.
    async fn pause_machine(&self, host: HostId) {
        self.world.host_clock(host).stand_still_in_pauses();
        self.nodes.borrow_mut().pause(host);
        for other in self.nodes.borrow().hosts() {
            self.world.net().cut(host, other);
            self.world.net().cut(other, host);
        }
        self.world.clock().sleep(PAUSE).await;
    }

    fn resume_machine(&self, host: HostId) {
        self.world.net().heal_all();
        self.nodes.borrow_mut().resume(host);
    }

    /// Resumes the machine once a request waits in its socket's buffer.
    async fn resume_machine_soon(&self, host: HostId) {
        self.world.clock().sleep(Duration::from_secs(1)).await;
        self.resume_machine(host);
    }

    /// Creates the topic, and returns its leader with a connection to it.
    async fn create(&self, replicas: i16, configs: &[(&str, &str)]) -> (HostId, Kafka) {
        let mut any = Kafka::connect(&self.door).await.unwrap();
        assert_eq!(
            any.create_replicated(TOPIC, replicas, configs).await,
            Ok(NONE)
        );
        self.world.clock().sleep(Duration::from_secs(1)).await;
        let image = self.nodes.borrow().living()[0].2.metadata().image();
        let segment = image.topic(TOPIC).unwrap().partitions[0].active().unwrap();
        let host = HostId(segment.leader.0.try_into().unwrap());
        (host, Kafka::connect(&self.door_of(host)).await.unwrap())
    }

    /// Where clients find only `host`.
    fn door_of(&self, host: HostId) -> Door {
        self.door.each().nth(usize::from(host.0 - 1)).unwrap()
    }

    /// The milliseconds by which the time of the node at `host` is behind the true time.
    fn lag_ms(&self, host: HostId) -> i64 {
        let living = self.nodes.borrow().living();
        let (.., node) = living.iter().find(|(at, ..)| *at == host).unwrap();
        self.world.clock().wall_ms() - node.env.wall_ms()
    }

    /// Publishes at `host` as a device does, which connects again until it has a PUBACK.
    async fn publish(&self, host: HostId, mut device: Option<Mqtt>) {
        loop {
            if let Some(mut device) = device
                && device.publish(("meter/1", 1, 1), "on", false).await.is_ok()
                && device.receive().await == Ok(Packet::PubAck(1))
            {
                return;
            }
            self.world.clock().sleep(Duration::from_millis(100)).await;
            let connected = Mqtt::connect(&self.door_of(host), "device", true).await;
            device = connected.ok().map(|(device, _)| device);
        }
    }

    /// Whether the topic has a record with a timestamp from `since_ms` on.
    async fn has_record_since(&self, since_ms: i64) -> bool {
        loop {
            if let Ok(mut leader) = Kafka::leading(&self.door, TOPIC, &[]).await
                && let Ok(Ok(offset)) = leader.list_offset(TOPIC, since_ms).await
            {
                return offset >= 0;
            }
            self.world.clock().sleep(Duration::from_millis(100)).await;
        }
    }

    /// Writes one of each thing that is gone within a week.
    async fn fill(&self) {
        let (mut device, _) = Mqtt::connect(&self.door, "device", false).await.unwrap();
        for topic in ["meter/1", "$delayed/86400/later/1"] {
            device
                .publish((topic, 1, 1), "reading", false)
                .await
                .unwrap();
            assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
        }
        device.disconnect().await.unwrap();
        loop {
            let mut kafka = Kafka::connect(&self.door).await.unwrap();
            if kafka.commit("group", TOPIC, 1).await == Ok(NONE) {
                break;
            }
        }
        self.world.clock().sleep(CHECKS).await;
    }

    async fn left(&self) -> Left {
        let mut leader = Kafka::leading(&self.door, TOPIC, &[]).await.unwrap();
        let committed = loop {
            let mut kafka = Kafka::connect(&self.door).await.unwrap();
            if let Ok(Ok(committed)) = kafka.committed("group", TOPIC).await {
                break committed;
            }
        };
        let (device, session) = Mqtt::connect(&self.door, "device", false).await.unwrap();
        drop(device);
        Left {
            record: leader.log_start(TOPIC).await.unwrap() == 0,
            offset: committed == 1,
            session,
            delayed_message: self.metric("mainstem_mqtt_delayed_messages").contains(&1),
        }
    }

    /// A metric of each node, rounded down.
    fn metric(&self, name: &str) -> Vec<i64> {
        let living = self.nodes.borrow().living();
        living
            .iter()
            .map(|(.., node)| node.metric(name) as i64)
            .collect()
    }
}

#[test]
fn a_node_that_learns_the_time_keeps_its_data_also_after_a_restart() {
    mainstem_simulation::run(1, |world| async move {
        world.host_clock(ONE).jump(-30 * DAY_MS);
        let site = Site::start(&world, 1, &[]).await;
        site.fill().await;
        site.jump(ONE, 30).await;
        assert_eq!(site.metric("mainstem_clock_steps_total"), [1]);
        site.kill_all();
        site.start_all().await;
        site.jump(ONE, 0).await;
        assert_eq!(site.left().await, ALL);
        let node = site.nodes.borrow().living().remove(0).2;
        assert_eq!(node.env.wall_ms(), world.clock().wall_ms());
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_start_with_a_clock_that_is_ahead_deletes_nothing_before_its_correction() {
        for count in [1, 3] {
            mainstem_simulation::run(3, |world| async move {
                let flags = [("log.retention.check.interval.ms", "100000")];
                let site = Site::start(&world, count, &flags).await;
                let set_clocks = |days: i64| {
                    for host in 1..=count {
                        world.host_clock(HostId(host)).jump(days * DAY_MS);
                    }
                };
                site.fill().await;
                set_clocks(30);
                // The step is lost with the processes, and a restart during the wait begins the wait again.
                for _ in 0..2 {
                    site.kill_all();
                    site.start_all().await;
                    site.jump(ONE, 0).await;
                }
                set_clocks(-30);
                world.clock().sleep(5 * CHECKS).await;
                // The corrected jump does not count when the clock is ahead again.
                site.kill_all();
                set_clocks(30);
                site.start_all().await;
                world.clock().sleep(5 * CHECKS).await;
                let left = site.left().await;
                assert!(left.record && left.offset && left.session, "{left:?}");
            });
        }
    }

    #[test]
    fn a_start_with_a_clock_that_is_ahead_deletes_nothing_however_late_its_correction_is() {
        mainstem_simulation::run(3, |world| async move {
            let site = Site::start(&world, 1, &[]).await;
            site.fill().await;
            site.switch_off_for(365).await;
            site.jump(ONE, -365).await;
            assert_eq!(site.left().await, ALL_BUT_DELAYED);

            site.suspend_for(8 * 24).await;
            assert_eq!(site.left().await, NOTHING);
        });
    }

    #[test]
    fn one_clock_of_three_is_overruled_and_reported_also_when_its_node_starts() {
        for (seed, days) in [(4, 8), (5, -30)] {
            mainstem_simulation::run(seed, |world| async move {
                let site = Site::start(&world, 3, &[]).await;
                site.fill().await;
                for (index, host) in (1..=3).map(HostId).enumerate() {
                    site.jump(host, days).await;
                    site.nodes.borrow_mut().kill(host);
                    site.start_all().await;
                    let mut skews = vec![0; 3];
                    skews[index] = days * DAY_MS / 1000;
                    assert_eq!(site.metric("mainstem_clock_skew_seconds"), skews);
                    let node = site.nodes.borrow().living().remove(index).2;
                    assert!(node.broker.degraded()[0].to_string().starts_with("clock: "));
                    assert!(node.env.wall_ms().abs_diff(world.clock().wall_ms()) < 100);
                    assert_eq!(node.env.host_wall_ms(), world.host_clock(host).wall_ms());
                    site.jump(host, -days).await;
                }
                until_well(&site.nodes, STARTS).await;
                assert_eq!(site.left().await, ALL);
                assert_eq!(site.metric("mainstem_clock_steps_total"), [0; 3]);
            });
        }
    }

    #[test]
    fn a_cluster_whose_clocks_are_all_set_follows_them_and_keeps_its_data() {
        mainstem_simulation::run(6, |world| async move {
            let site = Site::start(&world, 3, &[]).await;
            site.fill().await;
            for host in 1..=3 {
                site.jump(HostId(host), 30).await;
            }
            assert_eq!(site.metric("mainstem_clock_steps_total"), [1; 3]);
            site.kill_all();
            site.start_all().await;
            site.jump(ONE, 0).await;
            assert_eq!(site.metric("mainstem_clock_skew_seconds"), [0; 3]);
            assert_eq!(site.left().await, ALL);
        });
    }
}

#[test]
fn a_node_that_has_run_for_a_moment_distrusts_a_start_with_a_clock_that_is_ahead() {
    mainstem_simulation::run(3, |world| async move {
        let mut nodes = Nodes::new(&world, vec![node::config(&[])]);
        let moment = Duration::from_millis(100);
        for days in [0, 30] {
            world.host_clock(ONE).jump(days * DAY_MS);
            nodes.start(ONE);
            while nodes.living().is_empty() {
                world.clock().sleep(moment).await;
            }
            world.clock().sleep(moment).await;
            let time = nodes.living()[0].2.env.deletion_timeline();
            assert_eq!(time.steps().as_slice().len(), usize::from(days > 0));
            nodes.kill(ONE);
        }
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn a_month_without_power_counts_as_one_day_with_and_without_an_earlier_step() {
    for (count, earlier_days) in [(1, 0), (1, 30), (3, 0)] {
        mainstem_simulation::run(3, |world| async move {
            let site = Site::start(&world, count, &[]).await;
            let (mut sleeper, _) = Mqtt::connect(&site.door, "sleeper", false).await.unwrap();
            sleeper.disconnect().await.unwrap();
            site.fill().await;
            site.jump(ONE, earlier_days).await;
            // The record of a segment that was active at a crash counts as stored at the restart.
            site.switch_off_for(0).await;

            site.switch_off_for(30).await;
            site.switch_off_for(0).await;
            site.suspend_for(6 * 24 - 1).await;
            assert_eq!(site.left().await, ALL_BUT_DELAYED);

            // The look at what is left has renewed the device's session.
            site.suspend_for(2).await;
            let renewed = Left {
                session: true,
                ..NOTHING
            };
            assert_eq!(site.left().await, renewed);
            let (_, has_session) = Mqtt::connect(&site.door, "sleeper", false).await.unwrap();
            assert!(!has_session);
        });
    }
}

#[test]
fn a_small_correction_during_the_wait_does_not_let_the_downtime_count() {
    for correction_ms in [-60_000, 60_000] {
        mainstem_simulation::run(3, |world| async move {
            let flags = [("log.retention.check.interval.ms", "100000")];
            let site = Site::start(&world, 1, &flags).await;
            site.fill().await;
            site.switch_off_for(30).await;
            world.host_clock(ONE).jump(correction_ms);
            world.clock().sleep(5 * CHECKS).await;
            assert_eq!(site.left().await, ALL_BUT_DELAYED);
        });
    }
}

#[test]
fn a_record_with_an_old_timestamp_ages_from_its_write_and_a_failover_does_not_renew_it() {
    mainstem_simulation::run(18, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        let (host, mut producer) = site.create(3, &[]).await;
        let timestamp = world.clock().wall_ms() - 30 * DAY_MS;
        let batch = kafka::batch(&["on".to_owned()], None, timestamp);
        producer.send_batch(TOPIC, -1, batch).await.unwrap();
        assert_eq!(producer.produced().await.unwrap().0, NONE);

        site.suspend_for(4 * 24).await;
        site.nodes.borrow_mut().kill(host);
        world.clock().sleep(CHECKS).await;
        site.start_all().await;

        for (hours, log_start) in [(3 * 24 - 1, 0), (2, 1)] {
            site.suspend_for(hours).await;
            let mut leader = Kafka::leading(&site.door, TOPIC, &[]).await.unwrap();
            assert_eq!(leader.log_start(TOPIC).await.unwrap(), log_start);
        }
    });
}

#[test]
fn a_start_in_the_past_and_its_correction_at_the_next_start_delete_nothing() {
    for count in [1, 3] {
        mainstem_simulation::run(7, |world| async move {
            let site = Site::start(&world, count, &[]).await;
            site.kill_all();
            // Of three nodes, only the first two start.
            let wrong = HostId(count.min(2));
            world.host_clock(wrong).jump(-30 * DAY_MS);
            for host in 1..=wrong.0 {
                site.nodes.borrow_mut().start(HostId(host));
            }
            world.clock().sleep(STARTS).await;
            if count > 1 {
                let node = site.nodes.borrow().living().remove(1).2;
                assert!(node.env.wall_ms().abs_diff(world.clock().wall_ms()) < 100);
                site.nodes.borrow_mut().start(HostId(count));
                world.clock().sleep(STARTS).await;
            }
            site.fill().await;
            site.kill_all();
            world.host_clock(wrong).jump(30 * DAY_MS);
            site.start_all().await;
            site.jump(ONE, 0).await;
            assert_eq!(site.left().await, ALL);
        });
    }
}

#[test]
fn a_suspend_is_time_that_has_passed() {
    mainstem_simulation::run(8, |world| async move {
        let site = Site::start(&world, 1, &[]).await;
        // An unreleased QoS 2 publish keeps this session in memory, where a timer ends it.
        let (mut loaded, _) = Mqtt::connect(&site.door, "loaded", false).await.unwrap();
        let publish = loaded.publish(("other/1", 2, 1), "reading", false);
        publish.await.unwrap();
        assert_eq!(loaded.receive().await, Ok(Packet::PubRec(1)));
        loaded.disconnect().await.unwrap();
        site.fill().await;
        assert_eq!(site.metric("mainstem_mqtt_sessions_loaded"), [1]);
        world.host_clock(ONE).suspend_in_pauses();
        site.nodes.borrow_mut().pause(ONE);
        world.clock().sleep(Duration::from_secs(30 * 86_400)).await;
        site.nodes.borrow_mut().resume(ONE);
        world.clock().sleep(CHECKS).await;
        let (_, has_session) = Mqtt::connect(&site.door, "loaded", false).await.unwrap();
        assert!(!has_session);
        assert_eq!(site.left().await, NOTHING);
        assert_eq!(site.metric("mainstem_clock_steps_total"), [0]);
    });
}

#[test]
fn a_resumed_machine_stamps_no_acknowledged_publish_with_its_old_time() {
    mainstem_simulation::run(9, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        site.publish(ONE, None).await;
        for (host, is_connected) in [(ONE, false), (TWO, true)] {
            let door = site.door_of(host);
            let (device, _) = Mqtt::connect(&door, "device", true).await.unwrap();
            site.pause_machine(host).await;
            let since_ms = world.clock().wall_ms();
            let resume = site.resume_machine_soon(host);
            tokio::join!(site.publish(host, is_connected.then_some(device)), resume);
            assert!(site.has_record_since(since_ms).await, "at {host:?}");
            let clock = world.host_clock(host);
            clock.jump(world.clock().wall_ms() - clock.wall_ms());
            until_well(&site.nodes, STARTS).await;
        }
        assert_eq!(site.metric("mainstem_clock_steps_total"), [0; 3]);
    });
}

#[test]
fn a_resumed_machine_fails_a_forwarded_record_that_has_its_old_time() {
    mainstem_simulation::run(10, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        site.publish(THREE, None).await;
        let node = site.nodes.borrow().living().remove(2).2;
        let id = PartitionId {
            topic: node.metadata().image().topic(TOPIC).unwrap().id,
            index: PartitionIndex(0),
        };
        site.pause_machine(THREE).await;
        site.resume_machine(THREE);
        // No session's claim guards this record, as with a publish through the admin API.
        let record = EncodedRecord::new(None, Some(b"on".as_slice()), []);
        let append = Append::Records {
            records: vec![(record, TimestampMs(node.env.wall_ms()))],
            ack: Ack::Durable,
        };
        let writer = node.broker.core().routing.queued_writer(id).unwrap();
        assert!(writer.append(append).await.unwrap().await.is_err());
        assert!(site.lag_ms(THREE).abs() < 100);
    });
}

#[test]
fn a_resumed_leader_does_not_reject_a_timestamp_by_its_old_time() {
    for replicas in [3, 1] {
        mainstem_simulation::run(11, |world| async move {
            let site = Site::start(&world, 3, &[]).await;
            let configs = [("message.timestamp.after.max.ms", "10000")];
            let (host, mut producer) = site.create(replicas, &configs).await;
            site.pause_machine(host).await;
            let batch = kafka::batch(&["on".to_owned()], None, world.clock().wall_ms());
            producer.send_batch(TOPIC, -1, batch).await.unwrap();
            site.resume_machine_soon(host).await;
            let (code, _) = producer.produced().await.unwrap();
            assert!(kafka::is_retriable(code), "error {code}");
        });
    }
}

#[test]
fn a_resumed_only_replica_acknowledges_no_publish_with_its_old_time() {
    mainstem_simulation::run(15, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        let (host, _) = site.create(1, &[]).await;
        let (mut device, _) = Mqtt::connect(&site.door_of(host), "device", true)
            .await
            .unwrap();
        device
            .publish(("meter/1", 1, 1), "off", false)
            .await
            .unwrap();
        assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
        site.pause_machine(host).await;
        let since_ms = world.clock().wall_ms();
        tokio::join!(
            site.publish(host, Some(device)),
            site.resume_machine_soon(host)
        );
        assert!(site.has_record_since(since_ms).await);
    });
}

#[test]
fn a_resumed_only_replica_stores_no_publish_of_qos_0_with_its_old_time() {
    mainstem_simulation::run(17, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        let (host, _) = site.create(1, &[]).await;
        let door = site.door_of(host);
        let (mut device, _) = Mqtt::connect(&door, "device", true).await.unwrap();
        device
            .publish(("meter/1", 0, 0), "off", false)
            .await
            .unwrap();
        world.clock().sleep(Duration::from_secs(1)).await;
        site.pause_machine(host).await;
        let since_ms = world.clock().wall_ms();
        device
            .publish(("meter/1", 0, 0), "on", false)
            .await
            .unwrap();
        site.resume_machine_soon(host).await;
        world.clock().sleep(CHECKS).await;
        let mut leader = Kafka::connect(&door).await.unwrap();
        let is_stored = leader.read_all(TOPIC).await.unwrap().len() == 2;
        assert_eq!(site.has_record_since(since_ms).await, is_stored);
    });
}

#[test]
fn a_resumed_only_replica_stamps_no_batch_with_its_old_time() {
    mainstem_simulation::run(16, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        let configs = [("message.timestamp.type", "LogAppendTime")];
        let (host, mut producer) = site.create(1, &configs).await;
        site.pause_machine(host).await;
        let since_ms = world.clock().wall_ms();
        let batch = kafka::batch(&["on".to_owned()], None, since_ms);
        producer.send_batch(TOPIC, -1, batch).await.unwrap();
        site.resume_machine_soon(host).await;
        let (code, _) = producer.produced().await.unwrap();
        assert!(kafka::is_retriable(code) || site.has_record_since(since_ms).await);
    });
}

#[test]
fn a_resumed_machine_takes_the_time_of_the_only_other_node() {
    mainstem_simulation::run(12, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        site.nodes.borrow_mut().kill(TWO);
        site.pause_machine(THREE).await;
        site.resume_machine(THREE);
        world.clock().sleep(Duration::from_secs(5)).await;
        assert_eq!([site.lag_ms(ONE), site.lag_ms(THREE)], [0; 2]);
    });
}

#[test]
fn one_node_whose_time_has_leapt_ahead_takes_no_other_node_along() {
    mainstem_simulation::run(13, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        site.nodes.borrow_mut().pause(THREE);
        world.host_clock(THREE).set_rate(1_000_000_000);
        world.clock().sleep(PAUSE).await;
        world.host_clock(THREE).set_rate(0);
        site.nodes.borrow_mut().resume(THREE);
        for _ in 0..120 {
            world.clock().sleep(Duration::from_millis(100)).await;
            assert_eq!([site.lag_ms(ONE), site.lag_ms(TWO)], [0; 2]);
        }
    });
}

#[test]
fn a_node_that_reaches_no_other_holds_its_work_back_only_for_a_moment() {
    mainstem_simulation::run(14, |world| async move {
        let site = Site::start(&world, 3, &[]).await;
        let node = site.nodes.borrow().living().remove(0).2;
        world.net().isolate(ONE);
        let mut held = Duration::ZERO;
        for _ in 0..150 {
            world.clock().sleep(Duration::from_millis(100)).await;
            let began = world.clock().now();
            node.env.clocks_compared().await;
            held += world.clock().now() - began;
        }
        assert!(
            !held.is_zero() && held <= Duration::from_secs(3),
            "{held:?}"
        );
    });
}
