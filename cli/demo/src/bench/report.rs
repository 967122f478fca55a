//! The result of a run, as text and as JSON.

use mainstem_links::client::Endpoint;
use mainstem_process::escape;
use serde::Serialize;

use super::{
    arguments::Route,
    cpu::Cpu,
    histogram::Percentiles,
    ledger::Figures,
    load::{Load, TOPIC},
};

#[derive(Serialize)]
pub(super) struct Report<'a> {
    mqtt: Option<&'a str>,
    kafka: Option<&'a str>,
    topic: &'static str,
    devices: u64,
    scheduled_per_second: u64,
    payload_bytes: usize,
    duration_seconds: f64,
    #[serde(flatten)]
    figures: Figures,
    cpu: Option<Cpu>,
}

/// Formats a number with commas between thousands.
pub(super) fn grouped(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), number % 1000),
    }
}

/// Says what a run leaves at the brokers.
pub(super) fn leftovers(load: &Load, route: &Route) -> String {
    let messages = grouped(load.messages);
    let megabytes = load.messages as f64 * load.payload_bytes as f64 / 1e6;
    let sent = format!("This run sends {messages} messages ({megabytes:.1} MB)");
    match route.kafka() {
        Some(_) => format!(
            "{sent} to the Kafka topic {TOPIC}, which it creates if needed.\n\
             The topic and its records stay until you delete the topic. Nothing else is left."
        ),
        None => format!(
            "{sent} to {TOPIC}/#, and leaves no session or retained message.\n\
             A broker that stores messages keeps them, as Mainstem does in the Kafka topic {TOPIC}."
        ),
    }
}

fn percentiles(percentiles: Option<Percentiles>) -> String {
    let Some(Percentiles {
        p50,
        p99,
        p999,
        max,
    }) = percentiles
    else {
        return "-".to_owned();
    };
    format!("p50 {p50} ms, p99 {p99} ms, p99.9 {p999} ms, max {max} ms")
}

impl<'a> Report<'a> {
    pub(super) fn new(load: &Load, route: &'a Route, figures: Figures, cpu: Option<Cpu>) -> Self {
        Self {
            mqtt: route.mqtt().map(Endpoint::url),
            kafka: route.kafka().map(Endpoint::url),
            topic: TOPIC,
            devices: load.devices,
            scheduled_per_second: load.rate,
            payload_bytes: load.payload_bytes,
            duration_seconds: load.duration().as_secs_f64(),
            figures,
            cpu,
        }
    }

    /// Whether every scheduled message has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.figures.messages.received == self.figures.messages.scheduled
    }

    pub(super) fn json(&self) -> String {
        let json = serde_json::to_string(self).expect("a report has only text and numbers");
        escape::json(&json)
    }

    pub(super) fn text(&self, shows_cpu: bool) -> String {
        let figures = &self.figures;
        let counts = &figures.messages;
        let senders = match self.mqtt {
            Some(url) => format!("MQTT devices at {url}, with QoS 1"),
            None => "a Kafka producer, with acks=all".to_owned(),
        };
        let receiver = match self.kafka {
            Some(url) => format!("a Kafka consumer at {url}"),
            None => "an MQTT subscriber, with QoS 1".to_owned(),
        };
        let load = format!(
            "{} devices, {} messages/s of {} bytes, for {} s",
            grouped(self.devices),
            grouped(self.scheduled_per_second),
            grouped(self.payload_bytes as u64),
            self.duration_seconds,
        );
        let rate = grouped(figures.received_per_second.round() as u64);
        let received = format!(
            "{} of {}",
            grouped(counts.received),
            grouped(counts.scheduled)
        );
        let mut rows = vec![
            ("From", senders),
            ("To", receiver),
            ("Load", load),
            ("Rate", format!("{rate} messages/s received")),
            ("Latency", percentiles(figures.latency_ms)),
            ("Send delay", percentiles(figures.send_delay_ms)),
            ("Received", received),
            ("Lost", grouped(counts.lost)),
            ("Duplicated", grouped(counts.duplicated)),
            ("Reordered", grouped(counts.reordered)),
        ];
        rows.extend(self.shortfalls());
        if shows_cpu && let Some(cpu) = &self.cpu {
            let time = cpu.microseconds_per_message;
            let nodes = cpu.nodes.join(" and ");
            rows.push((
                "CPU",
                format!("{time} µs per message, counting only Mainstem at {nodes}"),
            ));
        }
        let rows = rows
            .iter()
            .map(|(name, value)| format!("{name:<12}{value}\n"));
        let mut text: String = rows.collect();
        text.push_str(
            "\nLatency counts from the scheduled send time, so it includes the send delay.",
        );
        text
    }

    /// Returns a row for each reason, other than loss, for which messages have not arrived.
    fn shortfalls(&self) -> impl Iterator<Item = (&'static str, String)> {
        let counts = &self.figures.messages;
        let rejection = escape::line(self.figures.first_rejection.as_deref().unwrap_or_default());
        let too_slow = "the broker or this machine is too slow for --rate".to_owned();
        let silent = "the broker sent no acknowledgement".to_owned();
        let all = [
            ("Not sent", counts.scheduled - counts.sent, too_slow),
            ("Rejected", counts.rejected, rejection),
            ("Unanswered", counts.unanswered(), silent),
        ];
        let occurred = all.into_iter().filter(|(_, count, _)| *count > 0);
        occurred.map(|(name, count, why)| (name, format!("{}: {why}", grouped(count))))
    }
}
