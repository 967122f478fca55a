//! The Kafka protocol: what unmodified Kafka clients speak to the broker.
//!
//! A connection is framed ([`frame`]), each request is found in the table of what is served
//! ([`api`]), bounded before anything is decoded ([`bounded`]), decoded, and answered by one file
//! per API family ([`handlers`]). Responses leave in the order of the requests ([`connection`]).
//! Handlers check the caller's rights ([`access`]) and charge its quotas ([`throttle`]).
//! The hot paths are our own: Produce is decoded into slices of its frame ([`produce`]), Fetch
//! responses are chains of slices of the log ([`fetch`]). A gateway relays what it cannot serve
//! to the same handlers at the brokers ([`gateway`]).
//!
//! Invariants:
//! - Nothing is allocated for a claim: lengths and counts are checked against bytes that are there.
//! - A response leaves only after those of all earlier requests of its connection.
//! - What outlives its request never keeps a frame alive.
//! - Nothing waits by polling: long polls sleep on the partitions' own wake-ups.
//! - Before its login, a connection has only ApiVersions and SASL decoded, and no shared memory.
//! - A connection yields after a bounded amount of work, and small requests wait for no shared memory.
//! - Only what works is advertised.
//!
//! What may not live here: anything that MQTT would need too (that is the broker's), storage, and
//! decisions about topics, groups or offsets.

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
mod rejections;
mod share;
mod throttle;
mod wire;

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_kafka::{GatewayFence, KafkaBroker};
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_net::{ByteBudget, Handler};

use crate::{
    context::Context, fetch::session::FetchSessions, memory::MemoryPool, metrics::Metrics,
};

pub use crate::wire::DecodeError;

/// Why the protocol does not start.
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
    /// Prepares the protocol; nothing runs until a connection comes, from a client or a gateway.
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
            requests: MemoryPool::new(kafka.inflight_bytes_max),
            matching: Arc::default(),
            responses: ByteBudget::new(kafka.inflight_bytes_max),
            tunnels: broker.tunnels(),
            fence: GatewayFence::default(),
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

    /// What the listener of this name hands its connections to: their clients are told where brokers
    /// have the listener of the same name.
    pub fn handler(&self, listener: &str) -> Handler {
        let context = self.context.clone();
        let listener: Arc<str> = Arc::from(listener);
        Arc::new(move |connection| {
            let (context, listener) = (context.clone(), listener.clone());
            Box::pin(async move { connection::serve(context, listener, connection).await })
        })
    }
}

/// Reads a request as a connection would, and throws it away: the entry point of fuzzing, and of
/// the test that counts allocations.
///
/// `frame` is a frame without its length.
pub fn decode_request(frame: Bytes) -> Result<(), DecodeError> {
    handlers::decode_only(frame)
}
