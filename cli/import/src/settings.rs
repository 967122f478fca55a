//! Converts Mosquitto's options to the keys of `mainstem.toml`.

use std::{collections::BTreeMap, ops::RangeInclusive, path::Path};

use serde_json::Value;

use super::{
    DATA, Failure, PASSWORD, SUPER_USER, at,
    conf::{Conf, Line},
    listeners,
    source::{MosquittoData, USER_EXCEPTION},
};

const NEVER: i64 = u32::MAX as i64;
/// The largest packet that a node stores.
const PACKET_BYTES_MAX: i64 = 15_000_000;
/// The largest value of `mqtt.write.stall.ms`.
const WRITE_STALL_MS_MAX: i64 = 3_600_000;
/// The largest value of `mqtt.qos0.backlog.messages`.
const QOS0_BACKLOG_MAX: i64 = 1_000_000;
const DENIED_NOTE: &str = "as in Mosquitto, an MQTT 3 publish that the ACLs deny is acknowledged \
    and dropped. mqtt.v3.refusal = \"disconnect\" closes the connection instead";
const HISTORY_NOTE: &str = "as in Mosquitto, a subscriber gets no history. To allow $replay/FROM/FILTER, \
    remove mqtt.max.replays.per.client = 0: without security, every client can then read the \
    messages that were published before its subscription";

/// Numeric options, each with the corresponding key and the key's range. To Mosquitto, a value that
/// is below the range and not positive means "no limit".
const NUMBERS: [(&str, &str, RangeInclusive<i64>); 9] = [
    ("max_inflight_messages", "mqtt.max.inflight", 1..=65_535),
    ("max_inflight_messages", "mqtt.receive.maximum", 1..=65_535),
    ("max_keepalive", "mqtt.max.keepalive", 1..=65_535),
    (
        "max_packet_size",
        "mqtt.max.packet.size",
        1024..=PACKET_BYTES_MAX,
    ),
    ("max_queued_bytes", "mqtt.max.backlog.bytes", 0..=i64::MAX),
    (
        "max_queued_messages",
        "mqtt.max.backlog.messages",
        0..=i64::MAX,
    ),
    ("max_topic_alias", "mqtt.topic.alias.maximum", 0..=65_535),
    (
        "max_topic_alias_broker",
        "mqtt.topic.alias.outgoing.maximum",
        0..=65_535,
    ),
    ("sys_interval", "mqtt.sys.interval", 0..=86_400),
];

/// Options without a key, each with the value at which Mosquitto behaves like Mainstem.
const EQUIVALENT_VALUES: [(&str, &str); 10] = [
    ("allow_duplicate_messages", "false"),
    ("allow_zero_length_clientid", "true"),
    ("max_qos", "2"),
    ("message_size_limit", "0"),
    ("per_listener_settings", "false"),
    ("queue_qos0_messages", "false"),
    ("retain_available", "true"),
    ("set_tcp_nodelay", "true"),
    ("tls_version", "tlsv1.2"),
    ("upgrade_outgoing_qos", "false"),
];

/// Options without a key, each with a specific explanation for the report.
const EXPLAINED: [(&[&str], &str); 4] = [
    (
        &["autosave_interval", "autosave_on_changes"],
        "not needed: a message is stored before it is acknowledged",
    ),
    (
        &[
            "log_dest",
            "log_type",
            "log_timestamp",
            "log_timestamp_format",
            "connection_messages",
        ],
        "the node logs to standard error; see mainstem.log.level",
    ),
    (
        &["pid_file", "user"],
        "this is up to the service that starts the node",
    ),
    (
        &["per_listener_settings"],
        "one set of users and ACLs applies to all listeners",
    ),
];

/// The node's configuration.
#[derive(Default)]
pub(super) struct Settings {
    keys: BTreeMap<String, Value>,
    /// Whether clients log in.
    pub(super) has_security: bool,
    /// Differences from Mosquitto that belong to no single line.
    pub(super) notes: Vec<String>,
}

impl Settings {
    pub(super) fn of(conf: &Conf, source: &MosquittoData, dir: &Path) -> Result<Self, Failure> {
        let mut settings = Self::default();
        settings.set_path("data.dir", &dir.join(DATA))?;
        for (names, reason) in EXPLAINED {
            for line in conf.all(names) {
                line.leave_out(reason);
            }
        }
        for (name, value) in EQUIVALENT_VALUES {
            for line in conf.all(&[name]).iter().filter(|line| line.word() == value) {
                line.carry_over();
            }
        }
        settings.limits(conf, source)?;
        listeners::map(conf, source, &mut settings)?;
        if settings.has_security {
            settings.security(source, dir)?;
            settings.notes.push(DENIED_NOTE.to_owned());
        } else {
            settings.set("mqtt.max.replays.per.client", 0);
            settings.notes.push(HISTORY_NOTE.to_owned());
        }
        Ok(settings)
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.keys.insert(key.to_owned(), value.into());
    }

    pub(super) fn set_path(&mut self, key: &str, path: &Path) -> Result<(), Failure> {
        let text = path.to_str().ok_or("the path is not valid UTF-8");
        self.set(key, text.map_err(at(path))?);
        Ok(())
    }

    fn limits(&mut self, conf: &Conf, source: &MosquittoData) -> Result<(), Failure> {
        // Mosquitto's defaults are kept where Mainstem's defaults would be stricter for a device.
        self.set("mqtt.max.inflight", 20);
        self.set("mqtt.max.keepalive", 65_535);
        self.set("mqtt.max.packet.size", PACKET_BYTES_MAX);
        self.set("mqtt.max.session.expiry.interval", NEVER);
        self.set("mqtt.persistent.client.expiration", NEVER);
        self.set("mqtt.v3.refusal", "drop-denied");
        self.qos0_limits(conf)?;

        for (name, key, range) in NUMBERS {
            let Some(line) = conf.take(&[name]) else {
                continue;
            };
            // A backlog limit skips the oldest messages. Imported queues are exempt because they
            // count as in flight, but unreleased QoS 2 messages are not.
            if name.starts_with("max_queued_") && source.has_unreleased() {
                line.leave_out(
                    "it could drop imported QoS 2 messages: set mqtt.max.backlog.* once the \
                     clients are back",
                );
                continue;
            }

            let number = line.number::<i64>()?;
            let least = *range.start();
            let most = *range.end();
            let is_unlimited = number <= 0 && number < least;
            if !is_unlimited && !range.contains(&number) {
                line.leave_out("the value is out of Mainstem's range, and the nearest one applies");
            }
            self.set(
                key,
                if is_unlimited {
                    most
                } else {
                    number.clamp(least, most)
                },
            );
        }

        if let Some(line) = conf.take(&["persistent_client_expiration"]) {
            let bad = || line.bad("expected a number and one of s, h, d, w, m and y");
            let seconds = seconds(line.word()).ok_or_else(bad)?;
            if seconds > 0 {
                self.set("mqtt.max.session.expiry.interval", seconds);
                self.set("mqtt.persistent.client.expiration", seconds);
            }
        }
        Ok(())
    }

    /// Mosquitto drops QoS 0 for a subscriber for which `max_queued_messages` wait, unless that is 0.
    /// `max_queued_bytes` limits only QoS 1 and 2.
    fn qos0_limits(&mut self, conf: &Conf) -> Result<(), Failure> {
        let line = conf.all(&["max_queued_messages"]).pop();
        let mut count: i64 = line.map_or(Ok(1000), Line::number)?;
        if count > 0 {
            self.set("mqtt.qos0.lag.max.ms", 10_000);
        } else {
            count = QOS0_BACKLOG_MAX;
        }
        self.set("mqtt.qos0.backlog.messages", count.min(QOS0_BACKLOG_MAX));
        // Mosquitto keeps a client that pings but does not read, and so keeps its QoS 0 messages.
        self.set("mqtt.write.stall.ms", WRITE_STALL_MS_MAX);
        Ok(())
    }

    fn security(&mut self, source: &MosquittoData, dir: &Path) -> Result<(), Failure> {
        self.set("mainstem.security.enable", true);
        self.set("mainstem.bootstrap.user", SUPER_USER);
        self.set("mqtt.allow.without.acl", !source.has_rules);
        self.set("mqtt.allow.denied.will", true);
        self.set("mqtt.allow.user.change", true);
        self.set(USER_EXCEPTION, true);
        // Only dynamic security rejects subscriptions.
        self.set(
            "mqtt.allow.denied.subscription",
            !source.has_dynamic_security,
        );
        self.set_path("mainstem.bootstrap.password.file", &dir.join(PASSWORD))
    }

    /// Renders `mainstem.toml`.
    pub(super) fn toml(&self) -> String {
        let head = "# Imported from Mosquitto. `mainstem config show --config THIS_FILE` prints every key.\n";
        // JSON strings, numbers and booleans are also valid TOML.
        let lines: Vec<_> = self
            .keys
            .iter()
            .map(|(key, value)| format!("{key} = {value}\n"))
            .collect();
        format!("{head}\n{}", lines.concat())
    }
}

/// Parses a duration such as `14d` into seconds. The unit `m` is a month.
fn seconds(text: &str) -> Option<u32> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "s" => 1,
        "h" => 3600,
        "d" => 86_400,
        "w" => 7 * 86_400,
        "m" => 30 * 86_400,
        "y" => 365 * 86_400,
        _ => return None,
    };
    Some(count.parse::<u32>().ok()?.saturating_mul(unit))
}
