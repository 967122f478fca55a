//! The Kafka protocol of a [`Broker`].
//!
//! The protocol itself is `mainstem-kafka-server`, which does not depend on the MQTT engine and so
//! compiles beside it. This crate starts that server on the whole broker, and re-exports its names.

use std::sync::Arc;

use mainstem_broker::Broker;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_kafka_server::KafkaServer;
pub use mainstem_kafka_server::{DecodeError, KafkaError, client, decode_request};
use mainstem_net::Handler;

/// The dependencies of the protocol.
pub struct KafkaDeps {
    pub env: Env,
    pub config: Arc<Config>,
    pub broker: Broker,
    pub registry: prometheus::Registry,
}

/// The Kafka protocol of one node. Cheap to clone.
#[derive(Clone)]
pub struct KafkaProtocol {
    server: KafkaServer,
}

// === impl KafkaProtocol ===

impl KafkaProtocol {
    /// See [`KafkaServer::new`].
    pub fn new(deps: KafkaDeps) -> Result<Self, KafkaError> {
        let broker = deps.broker.kafka().clone();
        let server = KafkaServer::new(deps.env, deps.config, broker, &deps.registry)?;
        Ok(Self { server })
    }

    /// See [`KafkaServer::handler`].
    pub fn handler(&self, listener: &str) -> Handler {
        self.server.handler(listener)
    }
}
