//! The `$SYS` topics, with Mosquitto's names and formats. A node samples its counters every
//! `mqtt.sys.interval`, and broadcasts the values that have changed to its own subscribers.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker::{Mqtt, MqttStats, MqttTotals};
use mainstem_env::Env;
use mainstem_net::{NetMetrics, Traffic};

use super::{Context, metrics::Totals};

/// The last level of each load average, and its time constant in seconds.
const LOAD_PERIODS: [(&str, f64); 3] = [("1min", 60.0), ("5min", 300.0), ("15min", 900.0)];

/// The counters at one time.
#[derive(Debug, Clone, Copy)]
struct Sample {
    uptime: Duration,
    stats: MqttStats,
    broker: MqttTotals,
    packets: Totals,
    traffic: Traffic,
}

/// The state of the `$SYS` tree that is kept between samples.
#[derive(Debug, Default)]
struct SysTree {
    uptime: Duration,
    clients_max: usize,
    loads: [Load; 9],
    /// The last payload of each topic.
    published: HashMap<String, String>,
}

/// Exponential moving averages of a counter's increase per minute.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    total: u64,
    averages: [f64; LOAD_PERIODS.len()],
}

/// Publishes the first values, and updates them until the protocol is dropped.
pub(crate) fn start(context: &Arc<Context>, net: NetMetrics) {
    let interval = Duration::from_secs(context.config.mqtt.sys_interval_s);
    if interval.is_zero() {
        return;
    }
    let mut tree = SysTree::default();
    let first = Sample::take(context, &net, Duration::ZERO);
    tree.publish(context.broker.mqtt(), &first);
    let env = context.env.clone();
    let run = run(env, Arc::downgrade(context), net, tree, interval);
    context.env.spawn("mqtt $SYS", run);
}

async fn run(
    env: Env,
    context: Weak<Context>,
    net: NetMetrics,
    mut tree: SysTree,
    interval: Duration,
) {
    let began = env.now();
    loop {
        env.sleep_until_tick(interval).await;
        let Some(context) = context.upgrade() else {
            return;
        };
        let sample = Sample::take(&context, &net, env.now().saturating_sub(began));
        tree.publish(context.broker.mqtt(), &sample);
    }
}

// === impl Sample ===

impl Sample {
    fn take(context: &Context, net: &NetMetrics, uptime: Duration) -> Self {
        let mqtt = context.broker.mqtt();
        Self {
            uptime,
            stats: mqtt.stats(),
            broker: mqtt.totals(),
            packets: context.metrics.totals(),
            traffic: net.traffic("mqtt"),
        }
    }

    fn clients(&self) -> usize {
        self.stats.sessions_online + self.stats.sessions_offline
    }

    fn dropped(&self) -> u64 {
        self.broker.messages_dropped + self.packets.publishes_unsent
    }

    /// The integers, by their topics below `$SYS/broker/`.
    fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let stats = self.stats;
        let broker = self.broker;
        let packets = self.packets;
        let traffic = self.traffic;
        [
            ("clients/total", self.clients() as u64),
            ("clients/connected", stats.sessions_online as u64),
            ("clients/active", stats.sessions_online as u64),
            ("clients/disconnected", stats.sessions_offline as u64),
            ("clients/inactive", stats.sessions_offline as u64),
            ("clients/expired", broker.sessions_expired),
            ("subscriptions/count", stats.subscriptions as u64),
            ("retained messages/count", stats.retained as u64),
            ("messages/stored", broker.stored_records),
            ("store/messages/count", broker.stored_records),
            ("store/messages/bytes", broker.stored_bytes),
            ("messages/received", packets.packets_received),
            ("messages/sent", packets.packets_sent),
            ("publish/messages/received", packets.publishes_received),
            ("publish/messages/sent", packets.publishes_sent),
            ("publish/messages/dropped", self.dropped()),
            ("publish/bytes/received", packets.payload_bytes_received),
            ("publish/bytes/sent", packets.payload_bytes_sent),
            ("bytes/received", traffic.received_bytes),
            ("bytes/sent", traffic.sent_bytes),
            ("connections/socket/count", traffic.connections),
        ]
        .into_iter()
    }

    /// The counters that have load averages, by their topics below `$SYS/broker/load/`.
    fn loads(&self) -> [(&'static str, u64); 9] {
        [
            ("messages/received", self.packets.packets_received),
            ("messages/sent", self.packets.packets_sent),
            ("publish/received", self.packets.publishes_received),
            ("publish/sent", self.packets.publishes_sent),
            ("publish/dropped", self.dropped()),
            ("bytes/received", self.traffic.received_bytes),
            ("bytes/sent", self.traffic.sent_bytes),
            ("sockets", self.traffic.connections),
            ("connections", self.packets.connects),
        ]
    }
}

// === impl SysTree ===

impl SysTree {
    fn publish(&mut self, mqtt: &Mqtt, sample: &Sample) {
        let elapsed = sample.uptime.saturating_sub(self.uptime);
        self.uptime = sample.uptime;
        self.clients_max = self.clients_max.max(sample.clients());

        let mut set = |name: &str, payload: String| {
            let topic = format!("$SYS/broker/{name}");
            if self.published.get(&topic) != Some(&payload) {
                mqtt.broadcast(&topic, payload.clone().into());
                self.published.insert(topic, payload);
            }
        };

        let version = concat!("mainstem version ", env!("CARGO_PKG_VERSION"));
        set("version", version.to_owned());
        set("uptime", format!("{} seconds", sample.uptime.as_secs()));
        set("clients/maximum", self.clients_max.to_string());
        for (name, count) in sample.counts() {
            set(name, count.to_string());
        }

        for ((name, total), load) in sample.loads().into_iter().zip(&mut self.loads) {
            load.update(total, elapsed);
            for ((period, _), average) in LOAD_PERIODS.iter().zip(load.averages) {
                set(&format!("load/{name}/{period}"), format!("{average:.2}"));
            }
        }
    }
}

// === impl Load ===

impl Load {
    fn update(&mut self, total: u64, elapsed: Duration) {
        if elapsed.is_zero() {
            return;
        }
        let seconds = elapsed.as_secs_f64();
        let per_minute = total.saturating_sub(self.total) as f64 * 60.0 / seconds;
        self.total = total;
        for (average, (_, period)) in self.averages.iter_mut().zip(LOAD_PERIODS) {
            *average = per_minute + (*average - per_minute) * (-seconds / period).exp();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_approaches_the_rate_per_minute_with_its_time_constant() {
        for step_s in [1, 10, 60] {
            let mut load = Load::default();
            for now_s in (step_s..=60).step_by(step_s) {
                load.update(10 * now_s as u64, Duration::from_secs(step_s as u64));
            }
            let shown = load.averages.map(|average| format!("{average:.2}"));
            assert_eq!(shown, ["379.27", "108.76", "38.70"], "steps of {step_s} s");
        }
    }
}
