//! CONNECT, what the remote grants, and the subscriptions.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use bytes::{Bytes, BytesMut};
use mainstem_broker_mapping::filter;
use mainstem_mqtt::codec::{
    ConnAck, Connect, Disconnect, PacketId, Peer, Properties, PropertyId, PropertyWriter, QoS,
    ReasonCode, RetainHandling, SubAck, Subscribe, SubscribeOptions, Subscription, TopicFilter,
    Utf8Str, Version,
    client::{self, ServerPacket},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::frames::{Frames, Incoming};
use crate::{
    LinkSpec,
    failure::Failure,
    remote::{Io, Remote},
    spec::prefixed,
};

const KEEP_ALIVE_S: u16 = 30;
const INFLIGHT: u16 = 100;
/// How long the remote has for CONNACK.
const CONNACK_WAIT: Duration = Duration::from_secs(15);
/// The room in the buffer for one read.
pub(super) const READ_BYTES: usize = 32 << 10;
/// The return code of MQTT 3 for a protocol level that the server does not know.
const UNKNOWN_LEVEL: ReasonCode = ReasonCode(1);
/// The packet ids of SUBSCRIBE and UNSUBSCRIBE, which are answered before anything is published.
pub(super) const SETUP_IDS: [Option<PacketId>; 2] = [PacketId::new(65_534), PacketId::new(65_535)];

/// What holds for one connection.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    pub(super) peer: Peer,
    pub(super) qos: QoS,
    pub(super) window: usize,
    pub(super) keeps_retain: bool,
    pub(super) keep_alive: Duration,
    pub(super) session_present: bool,
}

/// A connection that is logged in.
pub(super) struct Session {
    pub(super) stream: Box<dyn Io>,
    pub(super) frames: Frames,
    pub(super) terms: Terms,
}

pub(super) fn version(spec: &LinkSpec) -> Version {
    match spec.protocol.as_deref() {
        Some("3.1.1") => Version::V311,
        _ => Version::V5,
    }
}

fn qos(spec: &LinkSpec) -> QoS {
    let chosen = spec.qos.and_then(QoS::from_bits);
    chosen.unwrap_or(QoS::AtLeastOnce)
}

pub(super) fn lost(error: impl Display) -> Failure {
    Failure::retry(format!("the connection was lost: {error}"))
}

pub(super) fn malformed(error: impl Display) -> Failure {
    Failure::retry(format!("the remote violates MQTT: {error}"))
}

/// A reason code of MQTT 5 in words, with the remote's own.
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
    let own = properties.text(PropertyId::ReasonString);
    let own = own.map(|text| format!(": {text}")).unwrap_or_default();
    format!("{words} (0x{:02X}){own}", reason.0)
}

/// Connects and logs in. An inbound PUBLISH may have `publish_bytes_max`.
pub(super) async fn log_in(remote: &Remote, publish_bytes_max: usize) -> Result<Session, Failure> {
    let spec = &remote.spec;
    // In 3.1.1 only the bridge bit keeps the remote from sending the link's own messages back.
    let is_bridge = !version(spec).is_v5() && !spec.inbound.is_empty();
    let mut answer = greet(remote, is_bridge, publish_bytes_max).await?;
    if is_bridge
        && answer
            .2
            .as_ref()
            .map_or(true, |it| it.reason == UNKNOWN_LEVEL)
    {
        let mut out = spec.out.iter();
        match out.find(|out| spec.inbound.iter().any(|it| filter::overlaps(out, it))) {
            None => {
                drop(answer);
                answer = greet(remote, false, publish_bytes_max).await?;
            }
            Some(out) => {
                let echo = format!(
                    "--in overlaps --out {out}, which needs MQTT 5 or the bridge bit of 3.1.1, \
                     and the remote did not accept that bit"
                );
                return Err(match answer.2 {
                    Ok(_) => Failure::blocked(echo),
                    Err(failure) => Failure::retry(format!("{}; {echo}", failure.reason)),
                });
            }
        }
    }
    let (stream, frames, connack) = answer;
    let terms = terms(spec, &connack?)?;
    Ok(Session {
        stream,
        frames,
        terms,
    })
}

/// A connection, and what became of its CONNECT.
type Greeted = (Box<dyn Io>, Frames, Result<ConnAck, Failure>);

async fn greet(remote: &Remote, is_bridge: bool, bytes_max: usize) -> Result<Greeted, Failure> {
    let connect = connect_packet(remote, is_bridge, remote.password().await?)?;
    let mut stream = Box::pin(remote.connect_any()).await?;
    let mut frames = Frames::new(version(&remote.spec), bytes_max);
    let exchange = async {
        send(&mut stream, &connect).await?;
        match receive(&mut stream, &mut frames).await? {
            Incoming::Packet(ServerPacket::ConnAck(connack)) => Ok(connack),
            _ => Err(malformed("its first packet is not CONNACK")),
        }
    };
    let answered = remote.env.timeout(CONNACK_WAIT, exchange).await;
    let answered = answered.map_err(|_| Failure::retry("the remote did not answer CONNECT"))?;
    let answered = answered.map_err(|failure| {
        let hint = "check the port, TLS, the client certificate and --protocol";
        Failure::retry(format!(
            "no answer to the login: {}; {hint}",
            failure.reason
        ))
    });
    Ok((stream, frames, answered))
}

fn connect_packet(
    remote: &Remote,
    is_bridge: bool,
    password: Option<Vec<u8>>,
) -> Result<BytesMut, Failure> {
    let spec = &remote.spec;
    let mut properties = PropertyWriter::new();
    if !spec.inbound.is_empty() {
        // The session keeps what the remote has for the link during an outage.
        properties.u32(PropertyId::SessionExpiryInterval, u32::MAX);
        properties.u16(
            PropertyId::ReceiveMaximum,
            spec.max_inflight.unwrap_or(INFLIGHT),
        );
    }
    let text = |text: &str| Utf8Str::copy_from(text).map_err(Failure::blocked);
    let connect = Connect {
        version: version(spec),
        is_bridge,
        clean_start: spec.inbound.is_empty(),
        keep_alive_secs: spec.keep_alive.unwrap_or(KEEP_ALIVE_S),
        client_id: text(&remote.client_id)?,
        will: None,
        username: spec.user.as_deref().map(text).transpose()?,
        password: password.map(Bytes::from),
        properties: properties.finish(),
    };
    let mut bytes = BytesMut::new();
    client::encode_connect(&connect, &mut bytes).map_err(Failure::blocked)?;
    Ok(bytes)
}

fn terms(spec: &LinkSpec, connack: &ConnAck) -> Result<Terms, Failure> {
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
        let text = format!(
            "the remote rejected the login: {}",
            explain(reason, granted)
        );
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
        .filter(|it| *it > 0);
    let keep_alive = keep_alive.or(spec.keep_alive).unwrap_or(KEEP_ALIVE_S);
    Ok(Terms {
        peer: Peer {
            packet_bytes_max: granted
                .u32(PropertyId::MaximumPacketSize)
                .unwrap_or(u32::MAX),
            ..Peer::new(version(spec))
        },
        qos: qos(spec).min(qos_max.unwrap_or(QoS::ExactlyOnce)),
        window: usize::from(window.min(spec.max_inflight.unwrap_or(INFLIGHT))),
        keeps_retain: !spec.no_retain && granted.byte(PropertyId::RetainAvailable) != Some(0),
        keep_alive: Duration::from_secs(u64::from(keep_alive)),
        session_present: connack.session_present,
    })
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

/// The filters of `--in` as the remote has them, with their QoS.
pub(super) fn wanted(spec: &LinkSpec) -> BTreeMap<String, u8> {
    let filters = prefixed(&spec.remote_prefix, &spec.inbound).into_iter();
    filters.map(|filter| (filter, qos(spec).bits())).collect()
}

pub(super) fn topic_filter(filter: &str) -> Result<TopicFilter, Failure> {
    let text = Utf8Str::copy_from(filter).map_err(Failure::blocked)?;
    TopicFilter::parse(text).map_err(Failure::blocked)
}

/// Appends a SUBSCRIBE to `out`. Each filter says when the remote sends its retained messages.
pub(super) fn subscribe(
    spec: &LinkSpec,
    filters: &[(String, RetainHandling)],
    out: &mut BytesMut,
) -> Result<(), Failure> {
    let subscriptions = filters.iter().map(|(filter, retain_handling)| {
        let is_v5 = version(spec).is_v5();
        let options = SubscribeOptions {
            qos: qos(spec),
            no_local: is_v5,
            retain_as_published: is_v5,
            retain_handling: if is_v5 {
                *retain_handling
            } else {
                RetainHandling::Send
            },
        };
        topic_filter(filter).map(|filter| Subscription { filter, options })
    });
    let subscribe = Subscribe {
        packet_id: SETUP_IDS[0].unwrap_or(PacketId::FIRST),
        properties: Properties::EMPTY,
        subscriptions: subscriptions.collect::<Result<_, _>>()?,
    };
    client::encode_subscribe(&subscribe, version(spec), out).map_err(Failure::blocked)
}

/// Fails unless the remote has granted each of `filters`.
pub(super) fn check_granted(
    filters: &[(String, RetainHandling)],
    suback: &SubAck,
) -> Result<(), Failure> {
    if suback.reasons.len() != filters.len() {
        return Err(malformed("SUBACK does not answer each filter"));
    }
    let mut answers = filters.iter().zip(&suback.reasons);
    match answers.find(|(_, reason)| reason.is_error()) {
        Some(((filter, _), reason)) => Err(Failure::blocked(format!(
            "the remote rejected the subscription to {filter}: {}",
            explain(*reason, &suback.properties)
        ))),
        None => Ok(()),
    }
}

/// Logs in and subscribes as the link will, so the remote keeps its messages from now on. What arrives is
/// not acknowledged, and comes again. The `known` filters of a session are left alone, since 3.1.1 would
/// send their retained messages again.
pub(crate) async fn probe(remote: &Remote, known: &[String]) -> Result<(), Failure> {
    let mut session = log_in(remote, READ_BYTES).await?;
    let (stream, mut bytes) = (&mut session.stream, BytesMut::new());
    let is_new = |filter: &String| !(session.terms.session_present && known.contains(filter));
    let filters = wanted(&remote.spec).into_keys().filter(is_new);
    let filters: Vec<_> = filters.map(|it| (it, RetainHandling::DoNotSend)).collect();
    if !filters.is_empty() {
        subscribe(&remote.spec, &filters, &mut bytes)?;
        send(stream, &bytes.split()).await?;
        loop {
            match receive(stream, &mut session.frames).await? {
                Incoming::Packet(ServerPacket::SubAck(it)) => break check_granted(&filters, &it)?,
                Incoming::Packet(ServerPacket::Disconnect(it)) => {
                    return Err(lost(explain(it.reason, &it.properties)));
                }
                _ => {}
            }
        }
    }
    let disconnect = Disconnect::new(ReasonCode::SUCCESS);
    client::encode_disconnect(&disconnect, version(&remote.spec), &mut bytes).map_err(lost)?;
    send(stream, &bytes).await
}
