//! The server of the Kafka protocol, for unmodified Kafka clients.
//!
//! A connection is split into frames ([`frame`]). Each request is looked up in the table of served
//! APIs ([`api`]), bounded before anything is decoded ([`bounded`]), decoded, and answered by one
//! file per API family ([`handlers`]). Responses leave in the order of the requests
//! ([`connection`]). Handlers check the caller's rights ([`access`]) and charge the caller's quotas
//! ([`throttle`]). The hot paths have their own codecs: Produce is decoded into slices of the frame
//! ([`produce`]), and Fetch responses are chains of slices of the log ([`fetch`]). A gateway relays
//! the requests that it cannot serve to the same handlers at the brokers ([`gateway`]).
//!
//! Invariants:
//! - No memory is allocated for a claim: lengths and counts are checked against the actual bytes.
//! - A response leaves only after the responses to all earlier requests of the connection.
//! - Data that outlives a request never keeps the frame alive.
//! - Nothing waits by polling: long polls sleep on the partitions' own wake-ups.
//! - Before the login, only ApiVersions and SASL are decoded, in the node's memory for logins.
//! - A connection yields after a bounded amount of work, and a heartbeat waits for no shared
//!   memory.
//! - Only APIs and versions that work are advertised.
//!
//! This crate must not contain storage, decisions about topics, groups or offsets, or anything that
//! MQTT would need too. All of that belongs to the broker.

mod access;
mod api;
mod bounded;
mod chain;
pub mod client;
mod connection;
mod context;
mod fetch;
mod frame;
mod gateway;
mod handlers;
mod header;
mod memory;
mod metrics;
mod produce;
mod prompt_acks;
mod record_memory;
mod rejections;
mod share;
mod throttle;
mod wire;

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_kafka::KafkaBroker;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_net::Handler;

use crate::{
    context::Context, fetch::session::FetchSessions, memory::MemoryPool, metrics::Metrics,
    record_memory::RecordPool,
};

pub use crate::wire::DecodeError;

/// The reason why the server does not start.
#[derive(Debug, thiserror::Error)]
pub enum KafkaError {
    /// A metric could not be registered.
    #[error("failed to register metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The Kafka protocol of one node. Cheap to clone.
#[derive(Clone)]
pub struct KafkaServer {
    context: Arc<Context>,
}

// === impl KafkaServer ===

impl KafkaServer {
    /// Creates the server. Nothing runs until a client or a gateway connects.
    pub fn new(
        env: Env,
        config: Arc<Config>,
        broker: KafkaBroker,
        registry: &prometheus::Registry,
    ) -> Result<Self, KafkaError> {
        let metrics = Metrics::register(registry)?;
        let kafka = &config.kafka;
        let context = Context {
            sessions: FetchSessions::new(
                env.clone(),
                kafka.fetch_sessions_max,
                metrics.fetch_sessions.clone(),
            ),
            requests: MemoryPool::new(&env, kafka.inflight_bytes_max),
            matching: Arc::default(),
            responses: RecordPool::new(&env, kafka.inflight_bytes_max),
            tunnels: broker.tunnels(),
            env,
            broker,
            metrics,
            config,
        };
        let context = Arc::new(context);

        if !context.broker.is_gateway() {
            connection::serve_gateways(&context);
        }
        Ok(Self { context })
    }

    /// Returns the connection handler for the named listener. Responses advertise the brokers'
    /// addresses for the listener of the same name.
    pub fn handler(&self, listener: &str) -> Handler {
        let context = self.context.clone();
        let listener: Arc<str> = Arc::from(listener);
        Arc::new(move |connection| {
            let context = context.clone();
            let listener = listener.clone();
            Box::pin(async move { connection::serve(context, listener, connection).await })
        })
    }
}

/// Decodes a request as a connection would, and discards the result. This is the entry point for
/// fuzzing, and for the test that counts allocations.
///
/// `frame` excludes the length prefix.
pub fn decode_request(frame: Bytes) -> Result<(), DecodeError> {
    handlers::decode_only(frame)
}
