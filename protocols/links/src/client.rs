//! The clients of both protocols, for programs that are not links: `mainstem demo` and
//! `mainstem bench`.
//!
//! These clients connect and log in as a link does, but keep no checkpoint and never reconnect. A
//! client must be dropped after an error.

use std::{fmt, sync::Arc};

use mainstem_env::Env;

use crate::{LinkSpec, failure::Failure, remote::Remote};
pub use crate::{
    kafka::client::{KafkaConnection, KafkaRecord, KafkaTopic},
    mqtt::client::{MqttClient, MqttEvent, MqttSession},
};

/// The reason that a client cannot continue. The text may quote the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientError(pub String);

/// An MQTT broker or a Kafka cluster, with the login to use. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    pub(crate) remote: Arc<Remote>,
}

impl Endpoint {
    /// `spec` must have passed [`validate`](crate::validate), and its files must have absolute
    /// paths.
    pub fn new(env: &Env, spec: &LinkSpec) -> Self {
        Self {
            remote: Arc::new(Remote::without_node(env, spec)),
        }
    }

    pub fn url(&self) -> &str {
        &self.remote.spec.url
    }
}

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> Self {
        Self(failure.reason.to_string())
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for ClientError {}
