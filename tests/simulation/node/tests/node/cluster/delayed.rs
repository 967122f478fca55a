//! Delayed publishes while nodes are killed, stopped and cut off: each is published once, in order, and none
//! early (I-MQTT-12). No clock is set, because a delay is measured by the clocks of two nodes.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use mainstem_record::Batches;
use mainstem_simulation::{Fault, Seeds, SimFs};

use super::{
    FAULTS, Run,
    clients::{FINISHES, PATIENCE, PAUSE, read},
    is_always, steps,
};
use crate::{
    actors::Publisher,
    kafka::{Gone, Kafka},
    node::{self, Door},
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 1, long: 8 };
/// Each device's Kafka topic, and its delay in seconds.
const DEVICES: [(&str, i64); 3] = [("now", 0), ("soon", 2), ("later", 9)];
/// The pause between two bursts of a device in half of the seeds, so that faults hit many rounds.
const SHORT_PAUSE: Duration = Duration::from_millis(40);
const MESSAGES_MIN: usize = 200;

/// Publishes at QoS 2 with one delay.
struct Device {
    topic: &'static str,
    delay_ms: i64,
    pause: Duration,
    publisher: Publisher,
    /// For each message, a time before it was sent.
    sent_after_ms: Vec<i64>,
}

impl Device {
    fn new((topic, seconds): (&'static str, i64), seed: u64) -> Self {
        let delayed = format!("$delayed/{seconds}/{topic}");
        Self {
            topic,
            delay_ms: seconds * 1000,
            pause: if seed % 4 < 2 { PAUSE } else { SHORT_PAUSE },
            publisher: Publisher::new(topic, &delayed, 2, seed),
            sent_after_ms: Vec::new(),
        }
    }

    async fn live(&mut self, door: &Door, stops: &Cell<bool>) {
        let env = &door.clients;
        while !stops.get() {
            let began_ms = env.wall_ms();
            let _ = env.timeout(PATIENCE, self.publisher.live(door, 8)).await;
            let sent = self.publisher.sent().len();
            self.sent_after_ms.resize(sent, began_ms);
            env.sleep(self.pause).await;
        }
        let finished = env.timeout(FINISHES, self.publisher.live(door, 0)).await;
        finished.expect("everything is answered when all is well");
    }

    async fn check_times(&self, door: &Door) {
        let times = loop {
            match timestamps(door, self.topic).await {
                Ok(times) => break times,
                Err(Gone) => door.clients.sleep(PAUSE).await,
            }
        };
        assert_eq!(times.len(), self.sent_after_ms.len());
        for ((offset, time_ms), sent_ms) in times.iter().zip(&self.sent_after_ms) {
            let early_ms = sent_ms + self.delay_ms - time_ms;
            assert!(
                early_ms <= 0,
                "{}: offset {offset} is {early_ms} ms early",
                self.topic
            );
        }
    }
}

/// When each record of a topic was appended, by offset.
async fn timestamps(door: &Door, topic: &str) -> Result<BTreeMap<i64, i64>, Gone> {
    let mut leader = Kafka::leading(door, topic, &[]).await?;
    let (mut times, mut next) = (BTreeMap::new(), 0);
    loop {
        let (batches, end) = leader.fetch(topic, next).await?.map_err(|_| Gone)?;
        for (header, batch) in Batches::new(batches).flatten() {
            let records = mainstem_record::records(&batch, 1 << 20).expect("records");
            for record in records.iter() {
                let record = record.expect("a record");
                times.insert(record.offset.0, record.timestamp.0);
            }
            next = header.next_offset().0;
        }
        if next >= end {
            return Ok(times);
        }
    }
}

/// The devices publish until the run stops. Returns the fewest messages of any. `checks_times` needs clocks
/// that agree with the devices'.
pub(super) async fn work(run: &Run, door: &Door, checks_times: bool) -> usize {
    let seed = run.nodes.borrow().world.seed();
    let mut devices = DEVICES.map(|device| Device::new(device, seed));
    join_all(
        devices
            .iter_mut()
            .map(|device| Box::pin(device.live(door, &run.stops))),
    )
    .await;
    door.clients.sleep(FINISHES).await;
    for (host, _, node) in run.nodes.borrow().living() {
        let waiting = node.metric("mainstem_mqtt_delayed_messages");
        assert!(waiting < 1.0, "{waiting} messages still wait at {host:?}");
    }
    for device in &devices {
        device.publisher.check(&read(door, device.topic).await);
        if checks_times {
            Box::pin(device.check_times(door)).await;
        }
    }
    let counts = devices.iter().map(|device| device.sent_after_ms.len());
    counts.min().unwrap_or(0)
}

fn run(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::with_configs(&world, seed, |count, flags| {
            node::configs(count, &[flags, &[("mqtt.emqx.topics", "true")]].concat())
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let hosts = run.nodes.borrow().hosts();
        let mut steps = steps(&world, &hosts, FAULTS, is_always(seed));
        steps.retain(|step| !matches!(step.fault, Fault::Drift(..) | Fault::Jump(..)));
        let (.., messages) = tokio::join!(
            Box::pin(run.happen(steps)),
            Box::pin(run.watch(is_always(seed))),
            Box::pin(work(&run, &door, true)),
        );
        assert!(messages >= MESSAGES_MIN, "{messages} messages");
    });
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn clusters_keep_delayed_messages_and_publish_each_once_and_none_early() {
            seeds::all("delayed", SEEDS.count(), run);
        }
    }
}
