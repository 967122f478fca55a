//! The connection shell: sockets, clocks and the broker around the codec and the machine.
//!
//! ```text
//!  bytes ─► Input ─► codec ─► Machine ─► effects ─┬─► publish, subscribe, release ─► broker
//!                                ▲                └─► sent, received, completed  ─► broker
//!            answers, deliveries └──────────────────────────────────────────────── broker
//!  bytes ◄─ Output ◄─ codec ◄─ effects
//! ```
//!
//! - `connect` leads from the accepted stream through the login to CONNACK. `websocket` adds the
//!   WebSocket framing, and `client_id` binds client ids to users.
//! - `connection` is the loop of one connection. `inbound` and `outbound` are the two directions,
//!   `deadlines` has the timers, `guard` watches the login, and `throttle` applies the quotas.
//! - `input` and `output` buffer bytes, and hold no memory while a connection is idle. `spare` lends
//!   queues to a connection that is awake. `input_budget` pauses reading when the node's memory for
//!   input is short.
//! - `deliver` encodes a PUBLISH, sharing the parts that all receivers get. `aliases` shortens the
//!   topic, and `mount` adds and strips the prefix of a mount point.
//! - `unacked` tracks QoS 0 publishes, whose failures the client never learns.
//! - `trace` describes the packets of a traced client for operators.
//! - `end` closes connections, and `sys` publishes the `$SYS` topics.
//!
//! Invariants:
//! - A connection is one task, and has no unbounded queue. It stops reading until the broker has
//!   accepted the packets already read, and requests no more messages until the client has accepted
//!   the bytes already written.
//! - A PUBLISH is acknowledged only after the broker has answered. A transient failure never
//!   becomes a rejection: the acknowledgement is held back, and the connection is eventually
//!   closed.
//! - No request of a client is acted on before the login has succeeded.
//! - The keep alive never closes a connection while the server has paused reading.
//!
//! The protocol's rules belong in `codec` and `machine`, and the meaning of topics and sessions
//! belongs in the broker.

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
mod input_budget;
mod metrics;
mod mount;
mod outbound;
mod output;
mod spare;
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
use client_id::{ClientIdOverride, ClientIdPattern};
use connect::Opened;
use connection::Shell;
use metrics::Metrics;

/// The bytes allowed for a CONNECT in addition to its will.
const CONNECT_BYTES_WITHOUT_WILL: usize = 64 << 10;

/// The dependencies of [`MqttProtocol`].
pub struct MqttDeps {
    pub env: Env,
    pub config: Arc<Config>,
    pub broker: Broker,
    /// The listeners' metrics, for `$SYS`.
    pub net: NetMetrics,
    pub registry: prometheus::Registry,
}

/// The transport that carries a listener's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// A plain TCP stream.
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

/// The state that all connections share.
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) config: Arc<Config>,
    pub(crate) broker: Broker,
    pub(crate) metrics: Metrics,
    pub(crate) limits: Limits,
    /// Applies only with security on.
    pub(crate) client_id_pattern: ClientIdPattern,
    /// The time without an answer from the broker after which a connection is closed, if the node
    /// has lost the controller. `None` if the node has no cluster listener.
    pub(crate) answer_limit: Option<std::time::Duration>,
    /// True unless `mqtt.write.stall.ms` is set. A client that does not read may then stay for as
    /// long as its keep alive allows.
    pub(crate) stall_follows_keep_alive: bool,
    /// The maximum size of a CONNECT.
    pub(crate) connect_bytes_max: u32,
    /// The maximum size of any other packet.
    pub(crate) packet_bytes_max: u32,
    /// `None` if every packet is read at once.
    pub(crate) pacer: Option<Pacer>,
}

/// The settings by which one listener admits clients.
pub(crate) struct ListenerRules {
    pub(crate) allow_anonymous: bool,
    /// Whether a WebSocket upgrade by the page of another site is rejected.
    pub(crate) checks_origins: bool,
    /// `None` if clients keep their own ids.
    pub(crate) client_id_override: Option<ClientIdOverride>,
    /// The template of the clients' mount points. `None` if clients use the full topics.
    pub(crate) mount_point: Option<String>,
    /// True for the first listener of each transport, which is the one that a broker advertises.
    pub(crate) is_advertised: bool,
}

fn start_pacer(env: &Env, config: &Config) -> Option<Pacer> {
    if config.mqtt.linger_ms == 0 {
        return None;
    }

    let period = std::time::Duration::from_millis(config.mqtt.linger_ms);
    let pacer = env.net.pacer(env, period).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to set up mqtt.linger.ms: every packet is read at once");
        None
    })?;
    if !config.is_set("mqtt.linger.ms") {
        pacer.follow_load();
    }
    Some(pacer)
}

// === impl Transport ===

impl Transport {
    fn is_websocket(self) -> bool {
        matches!(self, Self::WebSocket | Self::SecureWebSocket)
    }

    /// The transport's name as shown to operators.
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
    /// Creates the protocol, and starts to publish the `$SYS` topics. Must be called within a
    /// runtime.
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
            stall_follows_keep_alive: !deps.config.is_set("mqtt.write.stall.ms"),
            connect_bytes_max: wire(connect_bytes_max.min(packet_bytes_max)),
            packet_bytes_max: wire(packet_bytes_max),
            pacer: start_pacer(&deps.env, &deps.config),
            env: deps.env,
            config: deps.config,
            broker: deps.broker,
        };

        let context = Arc::new(context);
        sys::start(&context, deps.net);
        Ok(Self { context })
    }

    /// The pacer with which the MQTT listeners [pace](mainstem_net::Bound::pace) their connections,
    /// if there is one.
    pub fn pacer(&self) -> Option<&Pacer> {
        self.context.pacer.as_ref()
    }

    /// Returns the connection handler for a listener that uses the node's default login rules.
    pub fn handler(&self, transport: Transport) -> Handler {
        let config = &self.context.config;
        let template = config.security.mqtt_client_id_override.as_deref();
        let rules = ListenerRules {
            client_id_override: template.map(ClientIdOverride::new),
            allow_anonymous: config.security.mqtt_allow_anonymous,
            checks_origins: false,
            mount_point: config.mqtt.mount_point.clone(),
            is_advertised: true,
        };
        self.handler_with(transport, rules, config.tls.mqtt_user_from)
    }

    /// Returns the connection handler for `listener`, with that listener's login rules.
    pub fn handler_of(&self, listener: &MqttListener) -> Handler {
        let transport = listener.transport.into();
        let user_from = listener.tls.mqtt_user_from;
        let template = listener.client_id_override.as_deref();
        let all = self.context.config.mqtt_listeners();
        let first = all.iter().find(|one| one.transport == listener.transport);
        let rules = ListenerRules {
            client_id_override: template.map(ClientIdOverride::new),
            allow_anonymous: listener.allow_anonymous,
            checks_origins: self.context.config.checks_origins(listener),
            mount_point: listener.mount_point.clone(),
            is_advertised: first.is_none_or(|first| first.name == listener.name),
        };
        self.handler_with(transport, rules, user_from)
    }

    fn handler_with(
        &self,
        transport: Transport,
        rules: ListenerRules,
        user_from: UserFrom,
    ) -> Handler {
        let context = self.context.clone();
        let rules = Arc::new(rules);
        Arc::new(move |connection| {
            // An unboxed argument would occupy space in the task for the whole life of the
            // connection.
            let mut connection: Box<Connection> = Box::new(connection);
            if user_from == UserFrom::Password {
                connection.pending.certificate_user = None;
            }
            Box::pin(serve(context.clone(), connection, transport, rules.clone()))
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
    rules: Arc<ListenerRules>,
) {
    let id = connection.id;
    let drain = connection.drain.clone();

    // The opening and closing futures are boxed, so that an idle connection keeps only the memory
    // of the loop.
    let opening = Box::pin(connect::open(&context, connection, transport, &rules));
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
        shell.settle();
        Box::new(shell.into_ended())
    };

    remains.explain_drain(&context, &session);
    remains.log(session.client_id(), id);
    Box::pin(end::finish(&context, session, remains, transport, &rules)).await;
    drop(live);
}
