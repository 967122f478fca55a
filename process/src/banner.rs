//! The banner that a node prints when ready.

use std::fmt::Write as _;

use mainstem_broker_core::KAFKA_LISTENER;
use mainstem_config::{Config, FlushPolicy, SecurityProtocol};

use crate::addresses::{Addresses, ClientAddresses, KafkaAddress};

fn client_rows(config: &Config, clients: &ClientAddresses) -> Vec<(String, String)> {
    let row = |kafka: &KafkaAddress| {
        let protocol = match config.listener_protocol(&kafka.listener) {
            SecurityProtocol::Plaintext if !config.security.enable => String::new(),
            protocol => format!("  {protocol}"),
        };
        format!(
            "{}  (advertised as {}){protocol}",
            kafka.address, kafka.advertised
        )
    };

    let mut rows: Vec<_> = clients
        .kafka(KAFKA_LISTENER)
        .into_iter()
        .map(|kafka| ("Kafka".to_owned(), row(kafka)))
        .collect();
    rows.extend(
        clients
            .named()
            .map(|kafka| (format!("Kafka {}", kafka.listener), row(kafka))),
    );

    let path = config.mqtt.ws_path.as_deref().unwrap_or("/mqtt");
    for (name, scheme, address, path) in [
        ("MQTT", "", clients.mqtt, ""),
        ("MQTT/TLS", "", clients.mqtt_tls, ""),
        ("MQTT/WebSocket", "ws://", clients.mqtt_ws, path),
        ("MQTT/WSS", "wss://", clients.mqtt_wss, path),
    ] {
        rows.extend(address.map(|address| (name.to_owned(), format!("{scheme}{address}{path}"))));
    }
    rows.extend(clients.mqtt_named.iter().map(|one| {
        let value = format!("{}  ({})", one.address, one.transport);
        (format!("MQTT {}", one.listener), value)
    }));

    rows
}

/// Returns example commands, or `None` unless both protocols are served in plain text and without a
/// login.
fn examples(config: &Config, clients: &ClientAddresses) -> Option<String> {
    if config.security.enable || config.listener_protocol(KAFKA_LISTENER).has_tls() {
        return None;
    }
    let mqtt = clients.mqtt?;
    let kafka = clients.kafka(KAFKA_LISTENER)?;
    Some(format!(
        "\nTry it:\n  \
         mosquitto_pub -h {} -p {} -q 1 -t sensors/kitchen/temp -m 21.5\n  \
         kcat -b {} -C -t sensors -o beginning -e -f '%k %s\\n'\n\n  \
         An MQTT topic is the Kafka topic + '/' + the key. Topics whose first level is empty or\n  \
         not a valid Kafka name go to the Kafka topic 'mqtt.messages', keyed by the full name.\n  \
         To choose the Kafka topic and the key, add a route: mainstem mqtt route add --help\n",
        mqtt.ip(),
        mqtt.port(),
        kafka.address,
    ))
}

/// Describes the flush policy, which decides how durable acknowledged data is.
pub fn flush_policy(config: &Config) -> String {
    if config.cluster.roles.is_gateway() {
        return "none: the brokers store the records".to_owned();
    }
    match config.topic.flush {
        None if config.cluster.listen_address().is_none() => {
            "always (one replica: acknowledged means synced to disk)".to_owned()
        }
        None | Some(FlushPolicy::Always) => "always (acknowledged means synced to disk)".to_owned(),
        Some(FlushPolicy::Interval) => format!(
            "interval ({} bytes or {} ms)",
            config.topic.flush_interval_bytes, config.topic.flush_interval_ms
        ),
        Some(FlushPolicy::Os) => "os (acknowledged means in the page cache)".to_owned(),
    }
}

/// Describes the risk that `--insecure` allows on this node. Returns `None` without that flag.
pub fn insecure_risk(config: &Config) -> Option<&'static str> {
    config.insecure.then_some(if config.security.enable {
        "passwords and data cross the network in plain text on listeners without TLS"
    } else {
        "anyone who can reach the listeners can read and write all data"
    })
}

/// Returns the line that replaces the banner for programs.
pub fn json(config: &Config, addresses: &Addresses) -> String {
    let data_dir = config.data_dir.display().to_string();
    let line = serde_json::json!({ "listeners": addresses.to_json(), "data_dir": data_dir });
    crate::escape::json(&line.to_string())
}

/// Returns the banner: the listeners, the data directory, the flush policy and commands to try.
pub fn text(config: &Config, addresses: &Addresses) -> String {
    let mut rows: Vec<(String, String)> = Vec::new();
    if config.cluster.roles.is_gateway() {
        let role = "gateway (serves clients; its data directory may be discarded)";
        rows.push(("Role".to_owned(), role.to_owned()));
    }
    if let Some(address) = addresses.cluster {
        let nodes = format!("{address}  (node {}; inter-node listener)", config.node_id);
        rows.push(("Cluster".to_owned(), nodes));
    }
    match &addresses.clients {
        Some(clients) => rows.extend(client_rows(config, clients)),
        None => rows.push((
            "Clients".to_owned(),
            "none: process.roles is controller".to_owned(),
        )),
    }
    if let Some(admin) = addresses.admin {
        let scheme = if config.tls.admin { "https" } else { "http" };
        let routes = format!("{scheme}://{admin}/metrics  /healthz  /readyz  /status");
        rows.push(("Admin".to_owned(), routes));
        rows.push(("Console".to_owned(), format!("{scheme}://{admin}/")));
    }
    if config.security.enable {
        let user = &config.security.bootstrap_user;
        let state = format!("on: what no ACL allows is denied (bootstrap user '{user}')");
        rows.push(("Security".to_owned(), state));
    }
    rows.extend([
        ("Data".to_owned(), config.data_dir.display().to_string()),
        ("Flush".to_owned(), flush_policy(config)),
    ]);

    let mut out = String::new();
    // Writing to a string does not fail.
    let _ = writeln!(out, "\nMainstem {} is ready.\n", env!("CARGO_PKG_VERSION"));
    for (name, value) in rows {
        let _ = writeln!(out, "  {name:<15} {value}");
    }

    if let Some(examples) = addresses
        .clients
        .as_ref()
        .and_then(|clients| examples(config, clients))
    {
        out.push_str(&examples);
    }
    if let Some(risk) = insecure_risk(config) {
        let _ = writeln!(out, "\n  WARNING: --insecure: {risk}.");
    }
    out
}
