//! The login at an MQTT remote. This module chooses an address, sends CONNECT, and derives the
//! connection's limits from CONNACK.

use std::{fmt::Display, time::Duration};

use bytes::{Bytes, BytesMut};
use mainstem_broker::STORED_PACKET_BYTES_MAX;
use mainstem_mqtt::{
    codec::{
        ConnAck, Connect, Disconnect, Peer, Properties, PropertyId, PropertyWriter, QoS,
        ReasonCode, RetainHandling, TopicName, Utf8Str, Version, Will,
        client::{self, ServerPacket},
    },
    link::{self, ClockReading, Restored},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    attempts::Attempts,
    frames::{Frames, Incoming},
    subscriptions::{Requests, wanted},
};
use crate::{
    LinkSpec,
    failure::{Failure, plain},
    loops::MARK_PROPERTY,
    remote::{Io, Remote},
    running::Running,
    spec::{drops, is_two_way, may_set_aside},
};

pub(super) const KEEP_ALIVE_S: u16 = 30;
const INFLIGHT: u16 = 100;
/// The time that the remote has for CONNACK.
pub(super) const CONNACK_WAIT: Duration = Duration::from_secs(15);
/// The room in the buffer for one read.
pub(super) const READ_BYTES: usize = 32 << 10;
/// The return code of MQTT 3 for a protocol level that the server does not know.
const UNKNOWN_LEVEL: ReasonCode = ReasonCode(1);
/// The reasons with which a remote may reject a CONNECT for having a user property.
const PROPERTY_REJECTIONS: [ReasonCode; 4] = [
    ReasonCode::UNSPECIFIED_ERROR,
    ReasonCode::MALFORMED_PACKET,
    ReasonCode::PROTOCOL_ERROR,
    ReasonCode::IMPLEMENTATION_SPECIFIC_ERROR,
];
/// The session expiry of a link without `--in`. Such a session only shows that the remote has not
/// lost state.
const OUTBOUND_SESSION_S: u32 = 7 * 86_400;

/// The negotiated limits and features of one connection.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the terms are independent")]
pub(super) struct Terms {
    pub(super) peer: Peer,
    pub(super) qos: QoS,
    pub(super) window: usize,
    pub(super) keeps_retain: bool,
    pub(super) keep_alive: Duration,
    pub(super) session_present: bool,
    /// The seconds for which the remote keeps the session, if it has named a limit.
    pub(super) session_expiry_s: Option<u32>,
    pub(super) aliases_max: u16,
    /// Whether the remote returns the link's own messages, without a mark.
    pub(super) has_echoes: bool,
    /// Whether the remote has announced that it is a Mainstem cluster with [`link`]'s extension.
    pub(super) is_mainstem: bool,
}

/// A connection that is logged in.
pub(super) struct Session {
    pub(super) stream: Box<dyn Io>,
    pub(super) frames: Frames,
    pub(super) terms: Terms,
    /// The remote's clocks in its CONNACK. `None` unless the remote stamps its messages.
    pub(super) clock: Option<ClockReading>,
    /// The number of a Mainstem remote's run.
    pub(super) run: Option<u64>,
    /// The last restore of a Mainstem remote. `None` if the remote does not tell.
    pub(super) restored: Option<Restored>,
    /// The time that the login took.
    pub(super) took: Duration,
    /// The index of the session's host in the URL.
    pub(super) place: usize,
}

/// Logs in for a running link, or for a connection test.
pub(super) struct Login<'a> {
    remote: &'a Remote,
    attempts: &'a Attempts,
    /// The running link. `None` for a connection test, which leaves no will.
    link: Option<&'a Running>,
    /// The largest inbound PUBLISH.
    publish_bytes_max: usize,
}

/// The way in which a CONNECT says that the client is no ordinary one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Declaration {
    None,
    /// The bridge bit of 3.1.1, which keeps the remote from sending the link's own messages back.
    Bridge,
    /// The user property of MQTT 5 that a Mainstem remote answers in CONNACK.
    Link,
}

impl Declaration {
    fn of(spec: &LinkSpec) -> Self {
        if !version(spec).is_v5() {
            let is_bridge = !spec.inbound.is_empty() && !spec.no_bridge_bit;
            return if is_bridge { Self::Bridge } else { Self::None };
        }

        if drops(spec, MARK_PROPERTY) {
            Self::None
        } else {
            Self::Link
        }
    }

    /// Whether a remote that has answered with `reason` may accept a CONNECT without the declaration.
    fn may_have_caused(self, reason: ReasonCode) -> bool {
        match self {
            Self::None => false,
            Self::Bridge => reason == UNKNOWN_LEVEL,
            Self::Link => PROPERTY_REJECTIONS.contains(&reason),
        }
    }
}

pub(super) fn version(spec: &LinkSpec) -> Version {
    match spec.protocol.as_deref() {
        Some("3.1.1") => Version::V311,
        _ => Version::V5,
    }
}

pub(super) fn qos(spec: &LinkSpec) -> QoS {
    let chosen = spec.qos.and_then(QoS::from_bits);
    chosen.unwrap_or(QoS::AtLeastOnce)
}

pub(super) fn lost(error: impl Display) -> Failure {
    Failure::retry(plain!("the connection was lost: ").then(error.to_string()))
}

pub(super) fn malformed(error: impl Display) -> Failure {
    Failure::retry(plain!("the remote violates MQTT: ").then(error.to_string()))
}

/// Describes an MQTT 5 reason code, followed by the remote's reason string.
pub(super) fn explain(reason: ReasonCode, properties: &Properties) -> String {
    let words = match reason {
        ReasonCode::UNSUPPORTED_PROTOCOL_VERSION => "unsupported version; try another --protocol",
        ReasonCode::CLIENT_IDENTIFIER_NOT_VALID => "client id not valid; set --client-id",
        ReasonCode::BAD_USER_NAME_OR_PASSWORD => "bad user name or password",
        ReasonCode::NOT_AUTHORIZED => "not authorized",
        ReasonCode::SERVER_UNAVAILABLE | ReasonCode::SERVER_BUSY => "server unavailable",
        ReasonCode::BANNED => "banned",
        ReasonCode::SERVER_SHUTTING_DOWN => "server shutting down",
        ReasonCode::SESSION_TAKEN_OVER => "another client uses the link's client id",
        ReasonCode::TOPIC_FILTER_INVALID | ReasonCode::TOPIC_NAME_INVALID => "topic not valid",
        ReasonCode::PACKET_TOO_LARGE => "packet too large",
        ReasonCode::MESSAGE_RATE_TOO_HIGH | ReasonCode::QUOTA_EXCEEDED => "quota exceeded",
        _ => "reason code",
    };

    let own = properties
        .text(PropertyId::ReasonString)
        .map(|text| format!(": {text}"))
        .unwrap_or_default();
    format!("{words} (0x{:02X}){own}", reason.0)
}

/// A connection on which a CONNECT was sent.
struct Greeted {
    stream: Box<dyn Io>,
    frames: Frames,
    connack: Result<ConnAck, Failure>,
    began_at: Duration,
}

impl<'a> Login<'a> {
    pub(super) fn of_link(link: &'a Running) -> Self {
        // A message above the node's limit can be set aside only if it is read.
        let publish_bytes_max = if may_set_aside(&link.remote.spec) {
            STORED_PACKET_BYTES_MAX
        } else {
            link.selection.node.config().mqtt.packet_bytes_max
        };
        Self {
            remote: &link.remote,
            attempts: &link.attempts,
            link: Some(link),
            publish_bytes_max,
        }
    }

    /// Logs in at the first host that accepts the login. If none does, returns the first host's
    /// failure.
    pub(super) async fn at_any(&self) -> Result<Session, Failure> {
        let mut first = None;
        for place in self.remote.next_order() {
            match Box::pin(self.at(place)).await {
                Ok(session) => return Ok(session),
                Err(failure) => first = first.or(Some(failure)),
            }
        }
        Err(first.unwrap_or_else(|| Failure::blocked("the URL has no host")))
    }

    /// Logs in at the host with this index in the URL.
    pub(super) async fn at(&self, place: usize) -> Result<Session, Failure> {
        let spec = &self.remote.spec;
        let address = &self.remote.hosts[place];
        let is_v3_inbound = !version(spec).is_v5() && !spec.inbound.is_empty();
        let (env, client_id) = (&self.remote.env, &self.remote.client_id);

        let mut declaration = Declaration::of(spec);
        if declaration == Declaration::Link
            && self
                .attempts
                .rejects_properties(client_id, address, env.now())
        {
            declaration = Declaration::None;
        }
        let mut greeted = self.greet(address, declaration).await?;

        let is_bridge = declaration == Declaration::Bridge;
        let is_declaration_rejected = match &mut greeted.connack {
            Ok(connack) => declaration.may_have_caused(connack.reason),
            // A close may be a fault of the line, and the session would then have no echoes to expect.
            Err(failure) if is_bridge && is_two_way(spec) => {
                failure.reason.push(", or try --no-bridge-bit");
                false
            }
            Err(_) => is_bridge,
        };
        if is_declaration_rejected {
            drop(greeted);
            declaration = Declaration::None;
            greeted = self.greet(address, declaration).await?;
        }

        let connack = greeted.connack?;
        let has_echoes = is_v3_inbound && declaration == Declaration::None && is_two_way(spec);
        let terms = terms(spec, &connack, has_echoes)?;
        if is_declaration_rejected && !is_bridge {
            self.attempts
                .note_rejected_properties(client_id, address, env.now());
        }

        Ok(Session {
            stream: greeted.stream,
            frames: greeted.frames,
            terms,
            clock: link::clock_of_handshake(&connack.properties),
            run: link::run_of_handshake(&connack.properties),
            restored: Restored::of_handshake(&connack.properties),
            took: env.now().saturating_sub(greeted.began_at),
            place,
        })
    }

    async fn greet(&self, address: &str, declaration: Declaration) -> Result<Greeted, Failure> {
        let remote = self.remote;
        let (env, client_id) = (&remote.env, &remote.client_id);
        while let Err(wait) = self.attempts.begin(client_id, address, env.now()) {
            env.sleep(wait).await;
        }

        let began_at = env.now();
        let connect = self.connect_packet(declaration, remote.password().await?)?;
        let mut stream = Box::pin(remote.connect(address)).await?;
        let mut frames = Frames::new(version(&remote.spec), self.publish_bytes_max);
        if let Some(link) = self.link {
            Box::pin(link.ownership.confirm()).await?;
        }
        let exchange = exchange(&mut stream, &mut frames, &connect);
        let answered = env.timeout(CONNACK_WAIT, exchange).await;
        self.attempts.end(client_id, address, env.now());

        if let Some(link) = self.link
            && !matches!(answered, Ok(Ok(_)))
            && !version(&remote.spec).is_v5()
        {
            // The lost CONNACK may have said that the session is new, and the next one would not.
            link.note_unanswered_login(address);
        }
        let answered = answered.map_err(|_| Failure::retry("the remote did not answer CONNECT"))?;
        Ok(Greeted {
            stream,
            frames,
            connack: answered.map_err(unanswered),
            began_at,
        })
    }

    fn connect_packet(
        &self,
        declaration: Declaration,
        password: Option<Vec<u8>>,
    ) -> Result<BytesMut, Failure> {
        let spec = &self.remote.spec;
        let mut properties = PropertyWriter::new();
        if !spec.clean_session {
            // With `--in`, the session queues the remote's messages for the link during an outage.
            let expiry_s = if spec.inbound.is_empty() {
                OUTBOUND_SESSION_S
            } else {
                u32::MAX
            };
            properties.u32(PropertyId::SessionExpiryInterval, expiry_s);
        }
        if !spec.inbound.is_empty() {
            properties.u16(
                PropertyId::ReceiveMaximum,
                spec.max_inflight.unwrap_or(INFLIGHT),
            );
        }
        if declaration == Declaration::Link {
            link::add_handshake(&mut properties, ClockReading::now(&self.remote.env));
        }

        let text = |text: &str| Utf8Str::copy_from(text).map_err(Failure::blocked_by);
        let state_topic = if self.link.is_some() {
            spec.state_topic.as_deref()
        } else {
            None
        };
        let will = state_topic.map(|topic| {
            Ok::<_, Failure>(Will {
                topic: TopicName::parse(text(topic)?).map_err(Failure::blocked_by)?,
                payload: Bytes::from_static(b"0"),
                qos: qos(spec).min(QoS::AtLeastOnce),
                retain: !spec.no_retain,
                properties: Properties::EMPTY,
            })
        });

        let connect = Connect {
            version: version(spec),
            is_bridge: declaration == Declaration::Bridge,
            clean_start: spec.clean_session,
            keep_alive_secs: spec.keep_alive.unwrap_or(KEEP_ALIVE_S),
            client_id: text(&self.remote.client_id)?,
            will: will.transpose()?,
            username: spec.user.as_deref().map(text).transpose()?,
            password: password.map(Bytes::from),
            properties: properties.finish(),
        };

        let mut bytes = BytesMut::new();
        client::encode_connect(&connect, &mut bytes).map_err(Failure::blocked_by)?;
        Ok(bytes)
    }
}

pub(super) fn terms(
    spec: &LinkSpec,
    connack: &ConnAck,
    has_echoes: bool,
) -> Result<Terms, Failure> {
    let granted = &connack.properties;
    let reason = match connack.reason.0 {
        1 => ReasonCode::UNSUPPORTED_PROTOCOL_VERSION,
        2 => ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
        3 => ReasonCode::SERVER_UNAVAILABLE,
        4 => ReasonCode::BAD_USER_NAME_OR_PASSWORD,
        5 => ReasonCode::NOT_AUTHORIZED,
        _ => connack.reason,
    };
    if reason.is_error() {
        let mut text = plain!(
            "the remote rejected the login: {}",
            explain(reason, &Properties::EMPTY)
        );
        // The remote's own words may name any topic.
        if let Some(words) = granted.text(PropertyId::ReasonString) {
            text.push(format!(": {words}"));
        }

        return Err(match reason.0 {
            0x84..=0x87 | 0x8A | 0x8C => Failure::blocked(text),
            _ => Failure::retry(text),
        });
    }

    let qos_max = granted
        .byte(PropertyId::MaximumQos)
        .and_then(QoS::from_bits);
    let window = granted.u16(PropertyId::ReceiveMaximum).unwrap_or(u16::MAX);
    let keep_alive = granted
        .u16(PropertyId::ServerKeepAlive)
        .filter(|seconds| *seconds > 0)
        .or(spec.keep_alive)
        .unwrap_or(KEEP_ALIVE_S);

    Ok(Terms {
        peer: Peer {
            packet_bytes_max: granted
                .u32(PropertyId::MaximumPacketSize)
                .unwrap_or(u32::MAX)
                .min(spec.max_packet_size.unwrap_or(u32::MAX)),
            ..Peer::new(version(spec))
        },
        qos: qos(spec).min(qos_max.unwrap_or(QoS::ExactlyOnce)),
        window: usize::from(window.min(spec.max_inflight.unwrap_or(INFLIGHT))),
        keeps_retain: !spec.no_retain && granted.byte(PropertyId::RetainAvailable) != Some(0),
        keep_alive: Duration::from_secs(u64::from(keep_alive)),
        session_present: connack.session_present,
        session_expiry_s: granted
            .u32(PropertyId::SessionExpiryInterval)
            .filter(|seconds| *seconds < u32::MAX),
        aliases_max: granted.u16(PropertyId::TopicAliasMaximum).unwrap_or(0),
        has_echoes,
        is_mainstem: link::has_handshake(granted),
    })
}

/// Sends CONNECT, and reads CONNACK.
pub(super) async fn exchange(
    stream: &mut Box<dyn Io>,
    frames: &mut Frames,
    connect: &[u8],
) -> Result<ConnAck, Failure> {
    send(stream, connect).await?;
    match receive(stream, frames).await? {
        Incoming::Packet(ServerPacket::ConnAck(connack)) => Ok(connack),
        _ => Err(malformed("its first packet is not CONNACK")),
    }
}

/// Adds the usual causes to a failure of [`exchange`].
pub(super) fn unanswered(Failure { reason, .. }: Failure) -> Failure {
    let hint = "; check the port, TLS, the client certificate and --protocol";
    Failure::retry(plain!("no answer to the login: ").then(reason).then(hint))
}

async fn send(stream: &mut Box<dyn Io>, bytes: &[u8]) -> Result<(), Failure> {
    stream.write_all(bytes).await.map_err(lost)?;
    stream.flush().await.map_err(lost)
}

async fn receive(stream: &mut Box<dyn Io>, frames: &mut Frames) -> Result<Incoming, Failure> {
    loop {
        if let Some(incoming) = frames.next().map_err(malformed)? {
            return Ok(incoming);
        }
        frames.buffer.reserve(READ_BYTES);
        if stream.read_buf(&mut frames.buffer).await.map_err(lost)? == 0 {
            return Err(lost("the remote closed it"));
        }
    }
}

/// Logs in and subscribes as the link will, so that the remote queues messages from now on.
/// Arriving messages are not acknowledged, and so come again. A session's `known` filters are left
/// alone, since 3.1.1 would resend the retained messages.
pub(crate) async fn probe(
    remote: &Remote,
    attempts: &Attempts,
    known: &[String],
    on_new_session: impl FnOnce(),
) -> Result<(), Failure> {
    let login = Login {
        remote,
        attempts,
        link: None,
        publish_bytes_max: READ_BYTES,
    };
    let mut session = login.at_any().await?;
    if !session.terms.session_present {
        on_new_session();
    }

    let stream = &mut session.stream;
    let mut bytes = BytesMut::new();
    let is_new = |filter: &String| !(session.terms.session_present && known.contains(filter));
    let filters: Vec<_> = wanted(&remote.spec)
        .into_keys()
        .filter(is_new)
        .map(|filter| (filter, RetainHandling::DoNotSend))
        .collect();
    let mut requests = Requests::send(&remote.spec, &filters, &mut bytes)?;
    send(stream, &bytes.split()).await?;

    while !requests.is_empty() {
        match receive(stream, &mut session.frames).await? {
            Incoming::Packet(ServerPacket::SubAck(suback)) => {
                if let Some((_, denial)) = requests.answer(&suback)?.into_iter().next() {
                    return Err(denial);
                }
            }
            Incoming::Packet(ServerPacket::Disconnect(disconnect)) => {
                return Err(lost(explain(disconnect.reason, &disconnect.properties)));
            }
            _ => {}
        }
    }

    let disconnect = Disconnect::new(ReasonCode::SUCCESS);
    client::encode_disconnect(&disconnect, version(&remote.spec), &mut bytes).map_err(lost)?;
    send(stream, &bytes).await
}
