//! The connection shell: sockets, clocks and the broker around the codec and the machine.
//!
//! ```text
//!  bytes ─► Input ─► codec ─► Machine ─► effects ─┬─► publish, subscribe, release ─► broker
//!                                ▲                └─► sent, received, completed  ─► broker
//!            answers, deliveries └──────────────────────────────────────────────── broker
//!  bytes ◄─ Output ◄─ codec ◄─ effects
//! ```
//!
//! - `connect`: from the accepted stream through the login to CONNACK; `websocket` puts a WebSocket
//!   under it, and `client_id` says which ids a user may choose.
//! - `connection`: the loop of one connection; `inbound` and `outbound` are its two halves,
//!   `deadlines` its clock, `guard` its login and `throttle` its quotas.
//! - `input`, `output`: bytes in, bytes out; both hold nothing while a connection is idle.
//! - `deliver`: one PUBLISH to a client, encoded once per message and shared; `aliases` shortens its topic.
//! - `unacked`: QoS 0 publishes, whose failures nobody is told of.
//! - `trace`: what operators see of the packets of a traced client.
//! - `end`: how connections end, and what is said then; `sys`: what the node tells of itself.
//!
//! Invariants:
//! - a connection is one task; nothing of it waits in a queue without a bound: it reads no further
//!   while the broker has not taken what was read, and asks the broker for no more messages while
//!   the client has not taken what was written;
//! - a PUBLISH is answered only when the broker has answered, and what may pass is never refused:
//!   the acknowledgement is held back and the connection closed in the end;
//! - nothing that a client sends is acted on before its login has succeeded;
//! - a connection that is alive is never closed for being silent while it is we who do not read.
//!
//! What may not live here: rules of the protocol (`codec`, `machine`), what a topic or a session is
//! (the broker).

mod aliases;
mod client_id;
mod connect;
mod connection;
pub(crate) mod convert;
mod deadlines;
mod deliver;
mod end;
mod guard;
mod inbound;
mod input;
mod metrics;
mod outbound;
mod output;
mod sys;
mod throttle;
mod trace;
mod unacked;
mod websocket;

use std::sync::Arc;

use mainstem_broker::{Broker, STORED_PACKET_BYTES_MAX, USER_PROPERTIES_MAX};
use mainstem_config::{Config, MqttListener, MqttTransport, UserFrom};
use mainstem_env::{Env, Pacer};
use mainstem_net::{Connection, Handler, NetMetrics};

use crate::codec::Limits;
use client_id::ClientIdPattern;
use connect::Opened;
use connection::Shell;
use metrics::Metrics;

/// Bytes of a CONNECT beside its will.
const CONNECT_BYTES_WITHOUT_WILL: usize = 64 << 10;

/// What the protocol is started with.
pub struct MqttDeps {
    /// The outside world.
    pub env: Env,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// What stores and delivers.
    pub broker: Broker,
    /// What the listeners count, for `$SYS`.
    pub net: NetMetrics,
    /// Where metrics are registered.
    pub registry: prometheus::Registry,
}

/// What carries the packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// The byte stream itself.
    Tcp,
    /// Binary frames of a WebSocket (MQTT 5.0, chapter 6).
    WebSocket,
    /// The byte stream of a TLS listener.
    Tls,
    /// A WebSocket of a TLS listener.
    SecureWebSocket,
}

/// The MQTT protocol of one node. Cheap to clone.
#[derive(Clone)]
pub struct MqttProtocol {
    context: Arc<Context>,
}

/// What all connections share.
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) config: Arc<Config>,
    pub(crate) broker: Broker,
    pub(crate) metrics: Metrics,
    /// What the codec lets through.
    pub(crate) limits: Limits,
    /// In force with security on.
    pub(crate) client_id_pattern: ClientIdPattern,
    /// After this long without an answer from the broker, a connection is closed if the node has lost the
    /// controller. `None` if the node takes no others.
    pub(crate) answer_limit: Option<std::time::Duration>,
    /// Bytes of the largest CONNECT.
    pub(crate) connect_bytes_max: u32,
    /// Bytes of the largest other packet.
    pub(crate) packet_bytes_max: u32,
    /// `None` if every packet is read at once.
    pub(crate) pacer: Option<Pacer>,
}

fn start_pacer(env: &Env, linger_ms: u64) -> Option<Pacer> {
    if linger_ms == 0 {
        return None;
    }
    let period = std::time::Duration::from_millis(linger_ms);
    env.net.pacer(env, period).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to set up mqtt.linger.ms: every packet is read at once");
        None
    })
}

// === impl Transport ===

impl Transport {
    fn is_websocket(self) -> bool {
        matches!(self, Self::WebSocket | Self::SecureWebSocket)
    }

    /// As operators see it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::WebSocket => "ws",
            Self::Tls => "tls",
            Self::SecureWebSocket => "wss",
        }
    }
}

impl From<MqttTransport> for Transport {
    fn from(transport: MqttTransport) -> Self {
        match transport {
            MqttTransport::Tcp => Self::Tcp,
            MqttTransport::WebSocket => Self::WebSocket,
            MqttTransport::Tls => Self::Tls,
            MqttTransport::SecureWebSocket => Self::SecureWebSocket,
        }
    }
}

// === impl MqttProtocol ===

impl MqttProtocol {
    /// Prepares the protocol, and starts to say the `$SYS` topics. Must be called within a runtime.
    ///
    /// # Errors
    /// The metrics are registered already.
    pub fn new(deps: MqttDeps) -> Result<Self, prometheus::Error> {
        let mqtt = &deps.config.mqtt;
        let connect_bytes_max = CONNECT_BYTES_WITHOUT_WILL + mqtt.will_bytes_max;
        let packet_bytes_max = mqtt.packet_bytes_max.min(STORED_PACKET_BYTES_MAX);
        if packet_bytes_max < mqtt.packet_bytes_max {
            tracing::warn!(
                configured = mqtt.packet_bytes_max,
                effective = packet_bytes_max,
                "mqtt.max.packet.size exceeds the largest packet that can be stored"
            );
        }
        let wire = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        let context = Context {
            metrics: Metrics::register(&deps.registry)?,
            limits: Limits {
                topic_levels_max: mqtt.topic_levels_max,
                user_properties_max: USER_PROPERTIES_MAX,
            },
            client_id_pattern: ClientIdPattern::new(&deps.config.security.mqtt_client_id_pattern),
            answer_limit: deps
                .config
                .cluster
                .listen_address()
                .map(|_| std::time::Duration::from_millis(deps.config.cluster.session_timeout_ms)),
            connect_bytes_max: wire(connect_bytes_max.min(packet_bytes_max)),
            packet_bytes_max: wire(packet_bytes_max),
            pacer: start_pacer(&deps.env, mqtt.linger_ms),
            env: deps.env,
            config: deps.config,
            broker: deps.broker,
        };
        let context = Arc::new(context);
        sys::start(&context, deps.net);
        Ok(Self { context })
    }

    /// What its listeners [pace](mainstem_net::Bound::pace) their connections with.
    pub fn pacer(&self) -> Option<&Pacer> {
        self.context.pacer.as_ref()
    }

    /// What a listener with the node's rules for logins hands its connections to.
    pub fn handler(&self, transport: Transport) -> Handler {
        let config = &self.context.config;
        let allow_anonymous = config.security.mqtt_allow_anonymous;
        self.handler_with(transport, allow_anonymous, config.tls.mqtt_user_from)
    }

    /// What this listener hands its connections to.
    pub fn handler_of(&self, listener: &MqttListener) -> Handler {
        let (transport, user_from) = (listener.transport.into(), listener.tls.mqtt_user_from);
        self.handler_with(transport, listener.allow_anonymous, user_from)
    }

    fn handler_with(
        &self,
        transport: Transport,
        allow_anonymous: bool,
        user_from: UserFrom,
    ) -> Handler {
        let context = self.context.clone();
        Arc::new(move |connection| {
            // An argument would take its room in the task for as long as the connection lives.
            let mut connection: Box<Connection> = Box::new(connection);
            if user_from == UserFrom::Password {
                connection.pending.certificate_user = None;
            }
            Box::pin(serve(
                context.clone(),
                connection,
                transport,
                allow_anonymous,
            ))
        })
    }
}

impl std::fmt::Debug for MqttProtocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MqttProtocol")
    }
}

/// Serves one connection from its first byte to its last.
async fn serve(
    context: Arc<Context>,
    connection: Box<Connection>,
    transport: Transport,
    allow_anonymous: bool,
) {
    let (id, drain) = (connection.id, connection.drain.clone());
    // Boxed, as is the end: what an idle connection keeps is only what lies between.
    let opening = Box::pin(connect::open(
        &context,
        connection,
        transport,
        allow_anonymous,
    ));
    let Some(Opened {
        peer,
        session,
        start,
    }) = opening.await
    else {
        return;
    };
    tracing::debug!(connection = id, peer = %start.address, "mqtt client connected");
    let live = context.metrics.live(peer.version);
    let mut remains = {
        let mut shell = Shell::new(&context, &session, start);
        shell.run(&drain).await;
        Box::pin(shell.settle()).await;
        Box::new(shell.into_remains())
    };
    remains.explain_drain(&context);
    remains.log(session.client_id(), id);
    Box::pin(end::finish(&context, session, remains, transport)).await;
    drop(live);
}
