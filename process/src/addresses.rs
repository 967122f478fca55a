//! The addresses that a node listens on. A listener that was configured with port 0 shows the real
//! port.

use std::net::SocketAddr;

use mainstem_broker_core::KAFKA_LISTENER;
use mainstem_config::HostPort;
use serde_json::{Map, Value, json};

/// The addresses of all listeners of a node.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// The inter-node listener. `None` if the node accepts no peers.
    pub cluster: Option<SocketAddr>,
    /// The client listeners. `None` if the node serves no clients.
    pub clients: Option<ClientAddresses>,
    /// The admin HTTP listener. `None` if disabled.
    pub admin: Option<SocketAddr>,
}

/// The addresses of all client listeners.
#[derive(Debug, Clone)]
pub struct ClientAddresses {
    pub kafka: Vec<KafkaAddress>,
    /// MQTT over TCP. `None` if disabled.
    pub mqtt: Option<SocketAddr>,
    /// MQTT over WebSocket. `None` if disabled.
    pub mqtt_ws: Option<SocketAddr>,
    /// MQTT over TLS. `None` unless enabled.
    pub mqtt_tls: Option<SocketAddr>,
    /// MQTT over secure WebSocket. `None` unless enabled.
    pub mqtt_wss: Option<SocketAddr>,
    /// The listeners of `mqtt.listeners`.
    pub mqtt_named: Vec<MqttAddress>,
}

/// A named listener for MQTT clients.
#[derive(Debug, Clone)]
pub struct MqttAddress {
    /// The listener's name.
    pub listener: String,
    /// `tcp`, `ws`, `tls` or `wss`.
    pub transport: &'static str,
    /// The bound address.
    pub address: SocketAddr,
}

/// A listener for Kafka clients.
#[derive(Debug, Clone)]
pub struct KafkaAddress {
    /// The listener's name.
    pub listener: String,
    /// The bound address.
    pub address: SocketAddr,
    /// The address that is advertised to clients.
    pub advertised: HostPort,
}

// === impl Addresses ===

impl Addresses {
    /// Returns the `listeners` of `/status`.
    pub fn to_json(&self) -> Value {
        let clients = self.clients.as_ref();
        let kafka = clients.and_then(|clients| clients.kafka(KAFKA_LISTENER));
        let named = clients
            .into_iter()
            .flat_map(ClientAddresses::named)
            .map(|one| {
                let shown =
                    json!({ "address": one.address, "advertised": one.advertised.to_string() });
                (one.listener.clone(), shown)
            });
        let mqtt_named = clients
            .into_iter()
            .flat_map(|clients| &clients.mqtt_named)
            .map(|one| {
                let shown = json!({ "address": one.address, "transport": one.transport });
                (one.listener.clone(), shown)
            });

        json!({
            "kafka": kafka.map(|kafka| kafka.address),
            "kafka_advertised": kafka.map(|kafka| kafka.advertised.to_string()),
            "kafka_named": named.collect::<Map<_, _>>(),
            "mqtt": clients.and_then(|clients| clients.mqtt),
            "mqtt_ws": clients.and_then(|clients| clients.mqtt_ws),
            "mqtt_tls": clients.and_then(|clients| clients.mqtt_tls),
            "mqtt_wss": clients.and_then(|clients| clients.mqtt_wss),
            "mqtt_named": mqtt_named.collect::<Map<_, _>>(),
            "admin": self.admin,
            "cluster": self.cluster,
        })
    }
}

// === impl ClientAddresses ===

impl ClientAddresses {
    /// Returns the Kafka listener with the name `listener`.
    pub fn kafka(&self, listener: &str) -> Option<&KafkaAddress> {
        self.kafka.iter().find(|kafka| kafka.listener == listener)
    }

    /// The listeners of `kafka.listeners`.
    pub fn named(&self) -> impl Iterator<Item = &KafkaAddress> {
        self.kafka
            .iter()
            .filter(|kafka| kafka.listener != KAFKA_LISTENER)
    }
}
