//! The start of a connection, from the accepted stream to CONNACK.
//!
//! ```text
//! connection rate ─► WebSocket ─► CONNECT ─► login ─┊─► max_connections ─► queue ─► session ─► CONNACK
//!            within mqtt.connect.timeout.ms         ┊
//! ```
//!
//! The earlier steps do not touch the broker's sessions, so a failed login never takes a session
//! over.

mod handshake;
mod login;
mod rejection;
mod waiting;

use std::{
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use mainstem_broker::{
    Arrival, Caller, ConnectRequest, Connected, ConnectionInfo, Disconnect, MountPoint, Protocol,
    Session, security::Meter,
};
use mainstem_env::{MemoryKind, Stream};
use mainstem_net::{Connection, PendingLogin};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{
    handshake::Handshake,
    login::{Attempt, BAD_METHOD, Identity},
    rejection::{Rejected, session_error},
    waiting::Waiter,
};
use super::{
    Context, ListenerRules, Transport,
    connection::LinkPeer,
    convert,
    deadlines::{DRAIN_MAX, before},
    guard::Guard,
    input::Input,
    mount,
    output::Output,
    trace, websocket,
};
use crate::{
    codec::{
        Auth, ConnAck, Connect, DecodeError, Peer, Properties, PropertyId, PropertyWriter,
        ReasonCode, Utf8Str, Version, Will, packet::PacketType,
    },
    link::{self, ClockReading},
};

/// The window of an MQTT 3 bridge, which cannot announce a Receive Maximum. This is Mosquitto's
/// default: Mosquitto acknowledges QoS 2 messages beyond it, and drops them.
const BRIDGE_WINDOW: u16 = 20;

/// The longest client id while presence is on. Every node keeps each id in memory long after its connection.
const PRESENCE_CLIENT_ID_BYTES_MAX: usize = 1024;

/// An accepted client, whose CONNACK is waiting in the output.
pub(crate) struct Opened {
    pub(crate) peer: Peer,
    pub(crate) session: Session,
    /// Boxed, because the task's future would keep the space after the value is moved out.
    pub(crate) start: Box<LoopStart>,
}

/// The initial state of a connection's loop.
pub(crate) struct LoopStart {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) input: Input,
    pub(crate) output: Output,
    pub(crate) peer: Peer,
    pub(crate) address: SocketAddr,
    pub(crate) is_bridge: bool,
    /// `Some` if the client has declared itself a link.
    pub(crate) link: Option<Box<LinkPeer>>,
    pub(crate) has_tls13_tickets: bool,
    /// The maximum number of QoS 1 and 2 messages in flight to the client, until the session
    /// announces another.
    pub(crate) window: u16,
    /// The maximum number of QoS 1 and 2 messages in flight from the client, as advertised in
    /// CONNACK.
    pub(crate) receive_maximum: u16,
    /// Topic aliases that the client accepts.
    pub(crate) topic_alias_maximum: u16,
    /// The session expiry that the client requested in CONNECT. A DISCONNECT may not raise it from
    /// 0.
    pub(crate) session_expiry_s: u32,
    /// One and a half keep alive periods.
    pub(crate) keep_alive: Option<Duration>,
    pub(crate) inbound_qos2: Vec<u16>,
    pub(crate) outbound: Vec<mainstem_broker::Resume>,
    pub(crate) meter: Meter,
    /// The guard of the connection's login. `None` without security.
    pub(crate) guard: Option<Box<Guard>>,
}

/// The settings that the server grants to a connection.
struct Granted {
    /// The keep alive in seconds. 0 disables it.
    keep_alive_s: u16,
    /// The keep alive to announce in CONNACK. `None` if the client's request was granted.
    server_keep_alive: Option<u16>,
    receive_maximum: u16,
    /// The session expiry to request from the broker.
    session_expiry_s: u32,
}

/// A client whose session is open.
struct OpenedSession {
    connected: Connected,
    granted: Granted,
    meter: Meter,
    guard: Option<Box<Guard>>,
    link: Option<Box<LinkPeer>>,
    auth_success: Option<Auth>,
    /// The value that was chosen for the `%c` of an override, if the client had no id.
    assigned_part: Option<String>,
}

/// The time that a connection has for its CONNECT and its login.
struct TimeLimit<'a> {
    context: &'a Context,
    deadline: Duration,
    drain: &'a CancellationToken,
}

// === impl TimeLimit ===

impl TimeLimit<'_> {
    /// Runs `step` within the deadline. `missing` names the awaited packet or step in the log line
    /// for a timeout. A future that is passed by value would take twice its size in this one.
    async fn run<T>(
        &self,
        missing: &str,
        mut step: Pin<&mut impl Future<Output = Result<T, Rejected>>>,
    ) -> Result<T, Rejected> {
        let env = &self.context.env;
        let timed = before(env, self.deadline, step.as_mut());
        match self.drain.run_until_cancelled(timed).await {
            Some(Some(result)) => result,
            Some(None) => {
                let cause = format!("no {missing} within mqtt.connect.timeout.ms");
                Err(Rejected::Silently("connect_timeout", cause))
            }
            // The step may finish, because only a CONNACK can refer the client of a drained node to
            // another node.
            None if self.context.broker.is_decommissioning() => {
                let deadline = self.deadline.min(env.now() + DRAIN_MAX);
                let result = before(env, deadline, step).await;
                result.unwrap_or(Err(Rejected::Ended("moved")))
            }
            None => Err(Rejected::Ended("shutdown")),
        }
    }
}

/// Reads CONNECT, logs the client in, opens the session and prepares CONNACK. Returns `None` if the
/// connection was closed.
pub(crate) async fn open(
    context: &Context,
    connection: Box<Connection>,
    transport: Transport,
    rules: &ListenerRules,
) -> Option<Opened> {
    let Connection {
        stream,
        peer: address,
        drain,
        pending,
        ..
    } = *connection;
    let timeout = Duration::from_millis(context.config.mqtt.connect_timeout_ms);
    let limit = TimeLimit {
        context,
        deadline: context.env.now() + timeout.saturating_sub(pending.elapsed),
        drain: &drain,
    };
    let port = pending.listener_port;
    let has_tls13_tickets = pending.has_tls13_tickets;
    // A rejected connection counts as a pending login until it is closed.
    let mut pending = context.broker.security().is_some().then_some(pending);
    let accepted = {
        let accepting = pin!(accept(context, stream, address, transport, rules));
        limit.run("CONNECT", accepting).await
    };
    let mut handshake = Handshake {
        context,
        stream: accepted
            .inspect_err(|rejected| rejected.report(context, address))
            .ok()?,
        transport,
        input: Input::default(),
        lease: context.env.memory().share(MemoryKind::Login).lease(),
        address,
        client_id: String::new(),
    };
    let entered = async {
        let connect = limit.run("CONNECT", pin!(handshake.read_connect())).await?;
        let proved = pending.as_ref();
        let identified = identify(&mut handshake, &connect, address, proved, rules);
        let identity = limit.run("login", pin!(identified)).await?;
        pending = None;

        let link = LinkPeer::after_connect(&connect.properties, &context.env);

        // The session may wait for a disk, and must not keep memory from other logins meanwhile.
        let (connect, will) = connect.after_login();
        handshake.release_login_memory();

        let opened = {
            let waiter = Waiter {
                context,
                connect: &connect,
                handshake: Mutex::new(&mut handshake),
                drain: &drain,
            };
            let opening = pin!(open_session(
                &waiter, identity, will, transport, port, rules, link
            ));
            waiter.finish(opening).await?
        };
        Ok::<_, Rejected>((connect, opened))
    };
    match entered.await {
        Ok((connect, entered)) => Some(begin(
            handshake,
            &connect,
            entered,
            transport,
            has_tls13_tickets,
        )),
        Err(rejected) => {
            rejected.report(context, address);
            Box::pin(rejected.answer(handshake, transport, rules)).await;
            None
        }
    }
}

/// Waits for the `connection_creation_rate` quota, and then does the WebSocket upgrade if the
/// transport needs one.
async fn accept(
    context: &Context,
    stream: Box<dyn Stream>,
    address: SocketAddr,
    transport: Transport,
    rules: &ListenerRules,
) -> Result<Box<dyn Stream>, Rejected> {
    let Some(wait) = context.broker.quotas().accept(address.ip()) else {
        let cause = "the connection_creation_rate quota is exceeded".to_owned();
        return Err(Rejected::Silently("quota", cause));
    };
    if !wait.is_zero() {
        context.env.sleep(wait).await;
    }
    if !transport.is_websocket() {
        return Ok(stream);
    }

    let share = context.env.memory().share(MemoryKind::Login);
    let upgraded = websocket::upgrade(stream, &context.config, rules.checks_origins, &share);
    let upgraded = Box::pin(upgraded).await;
    upgraded.map_err(|error| Rejected::of_stream(&error))
}

/// Logs the client in. Without security, every client is anonymous, whatever credentials it sends.
async fn identify(
    handshake: &mut Handshake<'_>,
    connect: &Connect,
    address: SocketAddr,
    pending: Option<&PendingLogin>,
    rules: &ListenerRules,
) -> Result<Identity, Rejected> {
    let context = handshake.context;
    let caller = Caller::anonymous(Protocol::Mqtt, address, connect.client_id.as_str());
    match context.broker.security() {
        Some(security) => {
            let attempt = Attempt {
                security,
                connect,
                certificate_user: pending.and_then(|pending| pending.certificate_user.as_deref()),
                certificate: pending.and_then(|pending| pending.certificate.as_deref()),
                certificate_names: pending
                    .map_or(&[], |pending| pending.certificate_names.as_slice()),
                rules,
                caller,
                began: context.env.now(),
            };
            Box::pin(attempt.run(handshake)).await
        }
        None if connect.authentication_method().is_some() => {
            Err(Rejected::of_client(connect, BAD_METHOD))
        }
        None => Ok(Identity {
            caller,
            has_random_id: connect.client_id.is_empty(),
            assigned_part: None,
            user_id: None,
            guard: None,
            auth_success: None,
        }),
    }
}

/// Fails if the node takes no new clients now.
fn check_node(context: &Context) -> Result<(), DecodeError> {
    if context.broker.image().is_restoring() {
        let what = "a backup is being restored";
        return Err(DecodeError::new(ReasonCode::SERVER_UNAVAILABLE, what));
    }
    if context.broker.is_decommissioning() {
        let reason = ReasonCode::USE_ANOTHER_SERVER;
        return Err(DecodeError::new(reason, super::end::DRAINED));
    }
    Ok(())
}

/// Checks the node's state, the will, the client id and the connection quota. Returns the client's
/// mount point and its meter.
fn admit(
    context: &Context,
    will: Option<&Will>,
    caller: &Caller,
    rules: &ListenerRules,
) -> Result<(Option<Arc<MountPoint>>, Meter), DecodeError> {
    check_node(context)?;

    if let Some(will) = will
        && !will.is_payload_format_kept()
    {
        let reason = ReasonCode::PAYLOAD_FORMAT_INVALID;
        return Err(DecodeError::new(
            reason,
            "will payload format invalid: not valid UTF-8",
        ));
    }
    if caller.client_id.len() > PRESENCE_CLIENT_ID_BYTES_MAX && context.broker.wants_presence() {
        let what = "with presence, a client id may have at most 1024 bytes";
        return Err(DecodeError::new(
            ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
            what,
        ));
    }

    let mount_point = match &rules.mount_point {
        Some(template) => Some(Arc::new(mount::of_client(context, template, caller)?)),
        None => None,
    };
    let meter = context.broker.quotas().connect(caller).map_err(|_| {
        let what = "the max_connections quota is reached";
        DecodeError::new(ReasonCode::QUOTA_EXCEEDED, what)
    })?;
    Ok((mount_point, meter))
}

/// Opens the session of a client that has logged in.
async fn open_session(
    waiter: &Waiter<'_, '_>,
    mut identity: Identity,
    will: Option<Will>,
    transport: Transport,
    listener_port: u16,
    rules: &ListenerRules,
    link: Option<Box<LinkPeer>>,
) -> Result<OpenedSession, Rejected> {
    let Waiter {
        context, connect, ..
    } = *waiter;
    let caller = &identity.caller;
    let (mount_point, meter) =
        admit(context, will.as_ref(), caller, rules).map_err(|error| waiter.reject(error))?;

    if let Some(pacer) = &context.pacer {
        // The same program may just have closed another connection, whose will must not follow its birth message.
        Box::pin(pacer.catch_up()).await;
    }
    let granted = grant(context, connect, link.is_some());
    let request = ConnectRequest {
        client_id: (*caller.client_id).to_owned(),
        clean_start: connect.clean_start,
        session_expiry_s: granted.session_expiry_s,
        v5: connect.version.is_v5(),
        hands_over: true,
        // The copy frees the CONNECT's buffer, of which the will is the last slice.
        will: will.map(|will| convert::will_up(&will)),
        receive_maximum: window(context, connect),
    };

    let mut rejected = None;
    let connected = {
        let guard = identity.guard.as_deref_mut();
        let cancellation = pin!(async { rejected = Some(waiter.rejected(guard).await) });
        let mqtt = context.broker.mqtt();
        mqtt.connect_cancellable(caller, identity.user_id, request, mount_point, cancellation)
            .await
    };
    if let Some(rejected) = rejected {
        return Err(rejected);
    }
    let connected = connected.map_err(|error| waiter.reject(session_error(error)))?;

    connected.session.set_connection_info(ConnectionInfo {
        protocol: trace::version_name(connect.version),
        transport: transport.name(),
        keep_alive_s: granted.keep_alive_s,
        password_age: identity.guard.as_ref().map(|guard| guard.password_age()),
    });
    // A random id would add a key to presence with each connection.
    let connected = if identity.has_random_id {
        connected
    } else {
        report(connect, connected, listener_port)
            .await
            .map_err(|error| waiter.reject(error))?
    };
    if caller.client_id.is_empty() {
        let assigned = Arc::from(connected.client_id.as_str());
        meter.set_client_id(&assigned);
        if let Some(guard) = &mut identity.guard {
            guard.set_client_id(&assigned);
        }
    }
    Ok(OpenedSession {
        connected,
        granted,
        meter,
        guard: identity.guard,
        link,
        auth_success: identity.auth_success,
        assigned_part: identity.assigned_part,
    })
}

/// Reports the connection to presence. If that fails, disconnects the session without publishing
/// the will.
async fn report(
    connect: &Connect,
    connected: Connected,
    listener_port: u16,
) -> Result<Connected, DecodeError> {
    let arrival = Arrival {
        protocol_level: connect.version.level(),
        clean_start: connect.clean_start,
        session_present: connected.session_present,
    };
    let noted = connected
        .session
        .note_arrival_at(Some(listener_port), arrival);
    let Err(error) = noted.await else {
        return Ok(connected);
    };
    let quietly = Disconnect {
        publish_will: false,
        // The next attempt must not get Session Present for a session that this attempt created.
        session_expiry_s: (!connected.session_present).then_some(0),
    };
    Box::pin(connected.session.disconnect(quietly)).await;
    Err(session_error(error))
}

fn window(context: &Context, connect: &Connect) -> u16 {
    let taken = if connect.is_bridge {
        BRIDGE_WINDOW
    } else {
        connect.receive_maximum()
    };
    taken.min(context.config.mqtt.outgoing_inflight_max)
}

/// Decides the connection's settings. Only a version 5 client can be given another keep alive. An
/// older client cannot learn of a limit, and so keeps the requested value.
fn grant(context: &Context, connect: &Connect, is_link: bool) -> Granted {
    let mqtt = &context.config.mqtt;
    let asked = connect.keep_alive_secs;
    let max = mqtt.keep_alive_s_max;
    let capped = connect.version.is_v5() && (asked == 0 || asked > max);
    let v3_persistent = !connect.version.is_v5() && !connect.clean_start;
    Granted {
        keep_alive_s: if capped { max } else { asked },
        server_keep_alive: capped.then_some(max),
        receive_maximum: context.broker.mqtt().receive_maximum(),
        session_expiry_s: if v3_persistent {
            mqtt.v3_session_expiry_s
        } else if is_link && connect.session_expiry_secs() > 0 {
            // A silent site is listed for as long as it has a session.
            u32::MAX
        } else {
            connect.session_expiry_secs()
        },
    }
}

fn begin(
    handshake: Handshake<'_>,
    connect: &Connect,
    entered: OpenedSession,
    transport: Transport,
    has_tls13_tickets: bool,
) -> Opened {
    let context = handshake.context;
    let peer = connect.peer();

    let mut output = Output::new(transport);
    // If no CONNACK is small enough for the client, the output stays empty, and the loop ends at
    // once.
    for explicit in [true, false] {
        let connack = ConnAck {
            session_present: entered.connected.session_present,
            reason: ReasonCode::SUCCESS,
            properties: connack_properties(context, connect, &entered, explicit),
        };
        if connack.encode(&peer, output.tail()).is_ok() {
            output.end_packet();
            handshake.tap().sent(&connack);
            break;
        }
    }
    context.metrics.sent(PacketType::ConnAck);

    let OpenedSession {
        connected, granted, ..
    } = entered;
    let keep_alive = u64::from(granted.keep_alive_s) * 1500;
    if keep_alive == 0
        && let Some(tcp) = handshake.stream.tcp()
    {
        tcp.keep_alive();
    }

    Opened {
        peer,
        session: connected.session,
        start: Box::new(LoopStart {
            stream: handshake.stream,
            input: handshake.input.detached(),
            output,
            peer,
            address: handshake.address,
            is_bridge: connect.is_bridge,
            link: entered.link,
            has_tls13_tickets,
            window: connected.window,
            receive_maximum: granted.receive_maximum,
            topic_alias_maximum: connect.topic_alias_maximum(),
            session_expiry_s: connect.session_expiry_secs(),
            keep_alive: (keep_alive > 0).then(|| Duration::from_millis(keep_alive)),
            inbound_qos2: connected.inbound_qos2,
            outbound: connected.outbound,
            meter: entered.meter,
            guard: entered.guard,
        }),
    }
}

/// Builds the properties of CONNACK (3.2.2.3). With `explicit`, also adds properties that only
/// repeat the defaults. Some clients like to see such properties, but the larger packet may exceed
/// a client's maximum size.
fn connack_properties(
    context: &Context,
    connect: &Connect,
    entered: &OpenedSession,
    explicit: bool,
) -> Properties {
    if connect.version != Version::V5 {
        return Properties::EMPTY;
    }

    let mqtt = &context.config.mqtt;
    let connected = &entered.connected;
    let granted = &entered.granted;
    let mut block = PropertyWriter::new();
    if connected.session_expiry_s != connect.session_expiry_secs() {
        block.u32(
            PropertyId::SessionExpiryInterval,
            connected.session_expiry_s,
        );
    }
    block.u16(PropertyId::ReceiveMaximum, granted.receive_maximum);
    block.u32(PropertyId::MaximumPacketSize, context.packet_bytes_max);
    block.u16(PropertyId::TopicAliasMaximum, mqtt.topic_alias_maximum);

    // The client may send this id again, and an override then applies to it again.
    let assigned = entered.assigned_part.as_ref();
    if connect.client_id.is_empty()
        && let Ok(assigned) = Utf8Str::copy_from(assigned.unwrap_or(&connected.client_id))
    {
        block.text(PropertyId::AssignedClientIdentifier, &assigned);
    }
    if let Some(keep_alive) = granted.server_keep_alive {
        block.u16(PropertyId::ServerKeepAlive, keep_alive);
    }
    if let Some(auth) = &entered.auth_success {
        block.text(PropertyId::AuthenticationMethod, &auth.method);
        let data = auth.data().unwrap_or_default();
        // The data comes from a property, so it fits.
        let _ = block.binary(PropertyId::AuthenticationData, &data);
    }
    if entered.link.is_some() {
        link::add_handshake(&mut block, ClockReading::now(&context.env));
        let image = context.broker.image();
        link::add_run(&mut block, &image);
        link::Restored::of(&image, &connected.session).add_to(&mut block);
    }

    if explicit {
        block.byte(PropertyId::RetainAvailable, 1);
        block.byte(PropertyId::WildcardSubscriptionAvailable, 1);
        block.byte(PropertyId::SubscriptionIdentifierAvailable, 1);
        block.byte(PropertyId::SharedSubscriptionAvailable, 1);
    }

    block.finish()
}
