//! Presence (I-MQTT-11) while nodes die, stall and lose each other, and devices move between them.

use std::{cell::Cell, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_admin_types::mqtt::{Presence, PresenceEvent, Selection};
use mainstem_broker::{Caller, Protocol};
use mainstem_broker_core::{
    codec::Writer,
    coordinator::{InternalTopic, KeyValue},
    query::page::Paging,
};
use mainstem_log::Read;
use mainstem_metadata::PRESENCE_TOPIC;
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use mainstem_simulation::{Dice, Seeds, SimFs, World};
use parking_lot::Mutex;

use super::{HEALS, LOOK, Run, clients::PATIENCE, is_always, steps, until_well};
use crate::{
    kafka::records_of,
    mqtt::{Mqtt, Packet},
    node::{self, Door, Node},
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 2, long: 16 };
const FAULTS: Duration = Duration::from_secs(20);
/// A node has found by then what has happened to it, so what is true afterwards stays true.
const SETTLES: Duration = Duration::from_secs(12);
/// A connection's keep alive is this plus its number, so the records name it. None runs out.
const KEEP_ALIVE_S: u16 = 1000;
const DEVICES: u64 = 12;

/// A client id that connects to any node again and again, until some moment during the faults.
struct Device {
    id: String,
    dice: Dice,
    attempts: u16,
    /// The keep alives of the connections that got a CONNACK, in order.
    accepted: Vec<u16>,
    /// The last of them, unless it has ended.
    present: Option<Mqtt>,
}

type History = BTreeMap<String, Vec<Presence>>;

impl Device {
    async fn live(&mut self, door: &Door) {
        let env = &door.clients;
        let ends = env.now() + FAULTS / 4 + Duration::from_millis(self.dice.below(15_000));
        let mostly_clean = self.dice.one_in(2);
        while env.now() < ends {
            self.attempts += 1;
            let keep_alive_s = KEEP_ALIVE_S + self.attempts;
            let clean = mostly_clean != self.dice.one_in(8);
            let connecting = Mqtt::connect_with(door, &self.id, clean, keep_alive_s);
            if let Ok(Ok((mqtt, _))) = env.timeout(PATIENCE, connecting).await {
                self.accepted.push(keep_alive_s);
                self.present = Some(mqtt);
            }
            let stays_ms = if self.dice.one_in(3) { 3 } else { 1500 };
            env.sleep(Duration::from_millis(self.dice.below(stays_ms)))
                .await;
            // Otherwise the next connection takes it over.
            if self.dice.one_in(2)
                && let Some(mut mqtt) = self.present.take()
                && self.dice.one_in(2)
            {
                let _ = env.timeout(PATIENCE, mqtt.disconnect()).await;
            }
        }
    }

    /// Forgets a connection that does not answer a ping.
    async fn probe(&mut self, door: &Door) {
        if let Some(mqtt) = &mut self.present
            && mqtt.receive_or_ping(&door.clients, LOOK).await != Ok(Packet::PingResp)
        {
            self.present = None;
        }
    }

    /// Its records alternate, `seq` rises, and each accepted connection is among them, in its order.
    fn check_order(&self, records: &[Presence]) -> Result<(), String> {
        let alternates = records.chunks(2).all(|pair| {
            let is_end = |end: &Presence| {
                end.event == PresenceEvent::Disconnected
                    && (end.node, end.connected_at) == (pair[0].node, pair[0].connected_at)
            };
            pair[0].event == PresenceEvent::Connected && pair.get(1).is_none_or(is_end)
        });
        // A CONNECT that the device has given up on may be served at any time.
        let numbers = records.iter().filter_map(|record| record.keepalive);
        let accepted = numbers.filter(|number| self.accepted.contains(number));
        let is_ordered = accepted.eq(self.accepted.iter().copied())
            && records.is_sorted_by(|one, next| one.seq < next.seq);
        if alternates && is_ordered {
            Ok(())
        } else {
            Err(format!(
                "{} is out of order, with {:?} accepted: {records:#?}",
                self.id, self.accepted
            ))
        }
    }
}

/// All of `mqtt.presence`, as far as a node has it.
async fn history(node: &Node) -> Result<History, String> {
    let (core, mut history) = (node.broker.core(), History::new());
    let image = core.image();
    let topic = image.topic(PRESENCE_TOPIC).ok_or("no topic")?;
    for index in (0..).take(topic.partitions.len()).map(PartitionIndex) {
        let (topic, mut from) = (topic.id, Offset::ZERO);
        let reader = core
            .routing
            .reader_when_open(PartitionId { topic, index })
            .await;
        let reader = reader.map_err(|code| code.to_string())?;
        let end = reader.ends().committed_end;
        while from < end {
            let read = Read {
                from,
                bytes_max: 1 << 20,
                at_least_one_batch: true,
                end,
            };
            let chunk = reader.read(read).await.map_err(|error| error.to_string())?;
            for (_, value) in chunk.batches.into_iter().flat_map(records_of) {
                let record: Presence = serde_json::from_str(&value).expect("a record");
                history
                    .entry(record.clientid.clone())
                    .or_default()
                    .push(record);
            }
            from = chunk.next;
        }
    }
    Ok(history)
}

/// The whole promise: the order, and last records that agree with the devices, the nodes and the retained
/// messages.
async fn check(node: &Node, devices: &[Device]) -> Result<History, String> {
    let (history, admin) = (history(node).await?, node.broker.mqtt().admin());
    let paging = Paging {
        cursor: None,
        limit: 100,
    };
    let listed = admin.clients(Selection::default(), &paging).await;
    let listed = listed.map_err(|error| error.to_string())?.items;
    let caller = Caller::anonymous(Protocol::Admin, ([127, 0, 0, 1], 1).into(), "");
    for device in devices {
        let records = history.get(&device.id).map_or(&[][..], Vec::as_slice);
        device.check_order(records)?;
        let last = records.last();
        let reported = last.and_then(|it| Some((it.node, it.keepalive?)));
        let at_nodes = listed.iter().filter(|it| it.client_id == device.id);
        let at_nodes: Vec<_> = at_nodes
            .map(|it| (it.node, it.keep_alive_seconds))
            .collect();
        let alive = device.present.as_ref().and_then(|_| device.accepted.last());
        let retained = admin.presence(&caller, &device.id).await.ok();
        if at_nodes != reported.as_slice()
            || alive.is_some_and(|alive| reported.is_none_or(|(_, number)| number != *alive))
            || retained.as_ref() != last
        {
            let id = &device.id;
            return Err(format!(
                "{id}: last {last:?}, retained {retained:?}, at nodes {at_nodes:?}, alive {alive:?}"
            ));
        }
    }
    Ok(history)
}

/// Stores an old event again without a claim, as a former owner would if nothing fenced it.
async fn plant_stale_event(node: &Node, devices: &[Device], history: &History) {
    let sessions = InternalTopic::find(node.broker.core(), "__mqtt_sessions").expect("the topic");
    // From the history, because compaction may have removed the event itself.
    let stale = devices.iter().find_map(|device| {
        let records = history.get(&device.id)?;
        let last = records.last()?;
        records.iter().find(|it| {
            it.node != last.node
                && it
                    .keepalive
                    .is_some_and(|number| device.accepted.contains(&number))
        })
    });
    let stale = stale.expect("a connection at a former owner");
    // The format, the node, its incarnation and the connection's number.
    let mut value = Writer::new(1);
    value.u32(stale.node.cast_unsigned()).varint(1).varint(1);
    value.raw(&serde_json::to_vec(stale).expect("JSON"));
    let record = KeyValue {
        key: Bytes::from_static(&[12]),
        value: Some(value.finish()),
    };
    let index = sessions.partition_of(stale.clientid.as_bytes());
    let ticket = sessions.append_anywhere(index, vec![record]).await;
    ticket.expect("a leader").await.expect("stored");
}

fn devices(world: &World) -> Vec<Device> {
    let device = |number: u64| Device {
        id: format!("device-{number}"),
        dice: world.dice(9000 + number),
        attempts: 0,
        accepted: Vec::new(),
        present: None,
    };
    (0..DEVICES).map(device).collect()
}

/// Waits until the promise holds at some node, after all has become well.
async fn settle(
    run: &Run,
    door: &Door,
    devices: &mut [Device],
) -> Result<(Arc<Node>, History), String> {
    let env = &door.clients;
    env.sleep(SETTLES).await;
    let node: Arc<Node> = run.nodes.borrow().living().remove(0).2;
    let deadline = env.now() + HEALS;
    loop {
        for device in &mut *devices {
            device.probe(door).await;
        }
        match Box::pin(check(&node, devices)).await {
            Err(_) if env.now() < deadline => env.sleep(LOOK * 4).await,
            checked => return Ok((node, checked?)),
        }
    }
}

/// The devices come and go, and the promise is checked once the run has stopped.
pub(super) async fn work(run: &Run, door: &Door) {
    let mut devices = devices(&run.nodes.borrow().world);
    futures_util::future::join_all(devices.iter_mut().map(|device| device.live(door))).await;
    while !run.stops.get() {
        door.clients.sleep(LOOK).await;
    }
    if let Err(breach) = Box::pin(settle(run, door, &mut devices)).await {
        panic!("{breach}");
    }
}

/// One seed; every third has gateways. Returns the records, or the breach of the promise.
fn run(seed: u64, plants: bool) -> Result<History, String> {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::with_configs(&world, seed, |count, flags| {
            let flags = [flags, &[("mqtt.presence.enable", "true")]].concat();
            let gateways = if seed % 3 == 2 { 2 } else { 0 };
            [
                node::configs(count, &flags),
                node::gateways(count, gateways, &flags),
            ]
            .concat()
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env.clone());
        let hosts = run.nodes.borrow().hosts();
        let mut devices = devices(&world);
        let is_over = Cell::new(false);
        let faults = async {
            Box::pin(run.inject(steps(&world, &hosts, FAULTS, is_always(seed)))).await;
            is_over.set(true);
        };
        let supervise = async {
            while !is_over.get() {
                run.nodes.borrow_mut().start_again();
                env.sleep(LOOK).await;
            }
        };
        let lives = futures_util::future::join_all(devices.iter_mut().map(|it| it.live(&door)));
        tokio::join!(faults, supervise, lives);
        until_well(&run.nodes, HEALS).await;
        let (node, history) = Box::pin(settle(&run, &door, &mut devices)).await?;
        if plants {
            Box::pin(plant_stale_event(&node, &devices, &history)).await;
            env.sleep(PATIENCE).await;
        }
        Box::pin(check(&node, &devices)).await
    })
}

mod slow {
    mod seeded {
        use super::super::*;

        /// I-MQTT-11: the events of a client alternate in the order of its connections, and the last one is true.
        #[test]
        fn clusters_keep_the_promise_of_presence() {
            let reasons = Mutex::new(BTreeMap::<String, u64>::new());
            let seeds = seeds::all("presence", SEEDS.count(), |seed| {
                let history = run(seed, false).unwrap_or_else(|breach| panic!("{breach}"));
                let ends = history.into_values().flatten().filter_map(|it| it.reason);
                for reason in ends {
                    *reasons.lock().entry(reason).or_default() += 1;
                }
            });
            let reasons = reasons.into_inner();
            println!("{seeds} seeds: {reasons:#?}");
            for reason in ["client", "connection_lost", "taken_over", "node_lost"] {
                assert!(
                    reasons.contains_key(reason) || seeds < SEEDS.short,
                    "no {reason}"
                );
            }
        }
    }
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn stale_presence_event_is_caught() {
    let breach = run(0, true).expect_err("the stale event must be noticed");
    assert!(breach.contains("is out of order"), "{breach}");
}

/// After a compaction, this tombstone is all that a returning node sees of a session that was adopted and ended.
#[test]
fn a_connection_ends_with_the_claim_of_its_session() {
    const CLAIM_KEY: u8 = 5;
    mainstem_simulation::run(1, |world| async move {
        let run = Run::new(&world, 1);
        run.begin().await;
        let (host, _, node) = run.nodes.borrow().living().remove(0);
        let door = run.nodes.borrow().door(host);
        let (mut device, _) = Mqtt::connect(&door, "device", true).await.unwrap();
        let mut key = Writer::new(CLAIM_KEY);
        key.text("device");
        let tombstone = KeyValue {
            key: key.finish(),
            value: None,
        };
        let sessions = InternalTopic::find(node.broker.core(), "__mqtt_sessions").unwrap();
        let ticket = sessions.append_anywhere(sessions.partition_of(b"device"), vec![tombstone]);
        ticket.await.unwrap().await.unwrap();
        assert!(
            device
                .receive_or_ping(&door.clients, PATIENCE)
                .await
                .is_err()
        );
    });
}
