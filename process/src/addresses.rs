//! Where a node listens; ports are the real ones where 0 was asked for.

use std::net::SocketAddr;

use mainstem_broker_core::KAFKA_LISTENER;
use mainstem_config::HostPort;

/// The addresses of all listeners of a node.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// For other nodes, if there are to be any.
    pub cluster: Option<SocketAddr>,
    /// For clients, if it serves any.
    pub clients: Option<ClientAddresses>,
    /// For admin HTTP, unless it is switched off.
    pub admin: Option<SocketAddr>,
}

/// The addresses of all client listeners.
#[derive(Debug, Clone)]
pub struct ClientAddresses {
    /// The Kafka listeners.
    pub kafka: Vec<KafkaAddress>,
    /// MQTT over TCP, unless it is switched off.
    pub mqtt: Option<SocketAddr>,
    /// MQTT over WebSocket, unless it is switched off.
    pub mqtt_ws: Option<SocketAddr>,
    /// MQTT over TLS, if it is switched on.
    pub mqtt_tls: Option<SocketAddr>,
    /// MQTT over secure WebSocket, if it is switched on.
    pub mqtt_wss: Option<SocketAddr>,
    /// The listeners of `mqtt.listeners`.
    pub mqtt_named: Vec<MqttAddress>,
}

/// A named listener for MQTT clients.
#[derive(Debug, Clone)]
pub struct MqttAddress {
    /// Its name.
    pub listener: String,
    /// `tcp`, `ws`, `tls` or `wss`.
    pub transport: &'static str,
    /// Where it listens.
    pub address: SocketAddr,
}

/// A listener for Kafka clients.
#[derive(Debug, Clone)]
pub struct KafkaAddress {
    /// Its name.
    pub listener: String,
    /// Where it listens.
    pub address: SocketAddr,
    /// What it advertises to its clients.
    pub advertised: HostPort,
}

// === impl ClientAddresses ===

impl ClientAddresses {
    /// A listener for Kafka clients by its name.
    pub fn kafka(&self, listener: &str) -> Option<&KafkaAddress> {
        self.kafka.iter().find(|kafka| kafka.listener == listener)
    }

    /// The listeners of `kafka.listeners`.
    pub fn named(&self) -> impl Iterator<Item = &KafkaAddress> {
        let kafka = self.kafka.iter();
        kafka.filter(|kafka| kafka.listener != KAFKA_LISTENER)
    }
}
