//! The reasons for which a connection ends, and the steps that close it.

use std::{
    fmt,
    future::poll_fn,
    io,
    mem::MaybeUninit,
    net::SocketAddr,
    pin::{Pin, pin},
    task::{Context as TaskContext, Poll, ready},
    time::Duration,
};

use mainstem_admin_types::mqtt::SentPackets;
use mainstem_broker::{Disconnect as Leave, Session, security::Revocation};
use mainstem_env::Stream;
use mainstem_record::BrokerId;
use tokio::io::{AsyncWriteExt, ReadBuf};

use super::{
    Context, ListenerRules, Transport, deadlines::before, input::READ_BYTES_MAX, output::Output,
    trace::Tap, unacked::Unacked,
};
use crate::{
    codec::{
        DecodeError, Disconnect, Peer, PropertyId, PropertyWriter, ReasonCode, Utf8Str,
        packet::PacketType,
    },
    machine::PUBLISH_REJECTED,
};

/// The timeout for each closing step: the broker's last results, the write of the last packets, and
/// the peer's close. Closing a socket with unread bytes resets the connection, and the peer might
/// then never read the reason.
pub(crate) const CLOSE_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are read and discarded while the peer closes. They often
/// include the rest of an oversized packet.
const LINGER_BYTES_MAX: usize = 16 << 20;

/// The reason string for the clients of a node that an operator is draining.
pub(crate) const DRAINED: &str = "this node is being drained";

/// The reason that a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The client sent DISCONNECT.
    Client {
        publish_will: bool,
        session_expiry_s: Option<u32>,
    },
    /// The stream ended or broke.
    Lost,
    /// The client broke a rule of WebSocket.
    WebSocket,
    /// The client violated the protocol, or got a rejection that MQTT 3 cannot express.
    Protocol(DecodeError),
    /// No bytes arrived for one and a half keep alive periods.
    KeepAlive,
    /// The client stopped reading.
    WriteStall,
    /// Another connection has the session.
    TakenOver,
    /// An operator disconnected the client.
    Kicked,
    /// The client's user was removed, its password was changed, the client was banned, or its
    /// certificate was revoked.
    Revoked(Revocation),
    /// The token that the client logged in with has expired.
    TokenExpired,
    /// The node is stopping.
    Shutdown,
    /// An operator drains the node.
    Moved,
    /// A rebalance refers the client to this node.
    Rebalanced(BrokerId),
    /// The node has lost the cluster.
    CutOff,
    /// The client is too far behind.
    SlowConsumer,
    /// The broker is temporarily unable to complete a request that the client waits for.
    Unavailable,
    /// An invariant between our own layers was violated.
    Internal,
}

/// The state of an ended connection, without its session.
pub(crate) struct EndedConnection {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) output: Output,
    pub(crate) peer: Peer,
    pub(crate) address: SocketAddr,
    pub(crate) end: End,
    /// The error behind the end, for the log only.
    pub(crate) cause: Option<Box<str>>,
    pub(crate) unacked: Unacked,
    /// See [`SentPackets::has_unanswered_tickets`].
    pub(crate) has_unanswered_tickets: bool,
}

// === impl EndedConnection ===

impl EndedConnection {
    /// Refines [`End::Shutdown`]: the listener also closes connections when the node keeps running
    /// but is isolated or being drained, and a rebalance ends a connection in the same way.
    pub(crate) fn explain_drain(&mut self, context: &Context, session: &Session) {
        if self.end != End::Shutdown {
            return;
        }
        if context.broker.is_isolated() {
            self.end = End::CutOff;
        } else if context.broker.is_decommissioning() {
            self.end = End::Moved;
        } else if let Some(node) = session.moved_to() {
            self.end = End::Rebalanced(node);
        }
    }

    /// Warns of a forced disconnect, unless its cause is logged already: a rejected PUBLISH, or the
    /// node's shutdown.
    pub(crate) fn log(&self, client_id: &str, connection: u64) {
        let end = &self.end;
        let peer = self.address;
        let is_quiet = match end {
            End::Client { .. } | End::Lost | End::Shutdown | End::Moved | End::Rebalanced(_) => {
                true
            }
            End::Protocol(error) => error.what == PUBLISH_REJECTED,
            _ => false,
        };
        if is_quiet {
            tracing::debug!(connection, %peer, %end, "mqtt client disconnected");
            return;
        }
        tracing::warn!(
            client_id = %client_id,
            reason = end.label(),
            cause = self.cause.as_deref().or_else(|| end.what()),
            %peer,
            "closed mqtt connection"
        );
    }
}

// === impl End ===

impl End {
    /// The metric label, which is one of a fixed set.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Client {
                publish_will: false,
                ..
            } => "client",
            Self::Client { .. } => "client_with_will",
            Self::Lost => "connection_lost",
            Self::WebSocket => "websocket",
            Self::Protocol(error) => protocol_label(error.reason),
            Self::KeepAlive => "keep_alive",
            Self::WriteStall => "write_stall",
            Self::TakenOver => "taken_over",
            Self::Kicked => "kicked",
            Self::Revoked(Revocation::Removed) => "user_removed",
            Self::Revoked(Revocation::Banned) => "banned",
            Self::Revoked(Revocation::Certificate) => "certificate_revoked",
            Self::Revoked(Revocation::PasswordChanged) => "password_changed",
            Self::TokenExpired => "token_expired",
            Self::Shutdown => "shutdown",
            Self::Moved => "moved",
            Self::Rebalanced(_) => "rebalanced",
            Self::CutOff => "cut_off",
            Self::SlowConsumer => "slow_consumer",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// The reason code for the DISCONNECT to a version 5 client. `None` if no DISCONNECT is sent.
    pub(crate) fn reason(&self) -> Option<ReasonCode> {
        Some(match self {
            Self::Client { .. } | Self::Lost | Self::WebSocket => return None,
            Self::Protocol(error) => error.reason,
            Self::KeepAlive => ReasonCode::KEEP_ALIVE_TIMEOUT,
            Self::WriteStall | Self::SlowConsumer => ReasonCode::QUOTA_EXCEEDED,
            Self::TakenOver => ReasonCode::SESSION_TAKEN_OVER,
            Self::Kicked => ReasonCode::ADMINISTRATIVE_ACTION,
            Self::Revoked(_) => ReasonCode::NOT_AUTHORIZED,
            Self::TokenExpired => ReasonCode::MAXIMUM_CONNECT_TIME,
            Self::Shutdown => ReasonCode::SERVER_SHUTTING_DOWN,
            // DISCONNECT does not allow 0x88 (table 3-13).
            Self::Unavailable => ReasonCode::SERVER_BUSY,
            Self::Moved | Self::Rebalanced(_) | Self::CutOff => ReasonCode::USE_ANOTHER_SERVER,
            Self::Internal => ReasonCode::UNSPECIFIED_ERROR,
        })
    }

    fn what(&self) -> Option<&'static str> {
        match self {
            Self::Protocol(error) => Some(error.what),
            Self::WriteStall => Some("write timeout: client is not reading"),
            Self::Revoked(Revocation::Removed) => Some("the user was removed"),
            Self::Revoked(Revocation::Banned) => Some("banned"),
            Self::Revoked(Revocation::Certificate) => Some("the client certificate is revoked"),
            Self::Revoked(Revocation::PasswordChanged) => Some("the password was changed"),
            Self::Kicked => Some("disconnected by an operator"),
            Self::TokenExpired => Some("the token has expired"),
            Self::SlowConsumer => Some("slow consumer: client is too far behind"),
            Self::Moved => Some(DRAINED),
            Self::Rebalanced(_) => Some("an operator is rebalancing the clients"),
            Self::CutOff => Some("this node has lost contact with the cluster"),
            Self::Unavailable => Some("message storage is temporarily unavailable"),
            _ => None,
        }
    }

    /// The node to which the client is referred. `None` if any node will do.
    fn target(&self) -> Option<BrokerId> {
        match self {
            Self::Rebalanced(node) => Some(*node),
            _ => None,
        }
    }

    fn packet(&self, reference: Option<&str>) -> Option<Disconnect> {
        let mut disconnect = Disconnect::new(self.reason()?);
        if let Some(what) = self.what() {
            disconnect.properties = explanation(what, reference);
        }
        Some(disconnect)
    }

    /// The arguments for disconnecting the session. `None` if another connection has taken the
    /// session over.
    fn leave(&self) -> Option<Leave> {
        match *self {
            Self::TakenOver => None,
            Self::Client {
                publish_will,
                session_expiry_s,
            } => Some(Leave {
                publish_will,
                session_expiry_s,
            }),
            // A new password takes no right from the user, whose device is offline all the same.
            Self::Revoked(revocation) => Some(Leave {
                publish_will: revocation == Revocation::PasswordChanged,
                session_expiry_s: None,
            }),
            _ => Some(Leave {
                publish_will: true,
                session_expiry_s: None,
            }),
        }
    }
}

/// Returns the Server Reference that sends the client to `target` or any
/// other node, if `reason` is Use another server.
pub(crate) fn reference(
    context: &Context,
    transport: Transport,
    rules: &ListenerRules,
    reason: Option<ReasonCode>,
    target: Option<BrokerId>,
) -> Option<String> {
    reason.filter(|reason| *reason == ReasonCode::USE_ANOTHER_SERVER)?;
    if let Some(configured) = &context.config.mqtt.server_reference {
        return Some(configured.clone());
    }
    // The client of another listener would meet different login rules at the advertised one, or a
    // different mount point.
    if !rules.is_advertised {
        return None;
    }
    match target {
        Some(node) => {
            let image = context.broker.image();
            let addresses = &image.brokers.get(&node)?.attributes.mqtt;
            addresses.get(transport.name()).cloned()
        }
        None => context
            .broker
            .server_reference(transport.name(), context.env.random_u64()),
    }
}

/// The properties of a CONNACK or DISCONNECT that ends a connection.
pub(crate) fn explanation(what: &str, reference: Option<&str>) -> crate::codec::Properties {
    let mut block = PropertyWriter::new();
    for (id, text) in [
        (PropertyId::ServerReference, reference),
        (PropertyId::ReasonString, Some(what)),
    ] {
        if let Some(Ok(text)) = text.map(Utf8Str::copy_from) {
            block.text(id, &text);
        }
    }
    block.finish()
}

/// Maps a reason code to its metric label.
pub(crate) fn protocol_label(reason: ReasonCode) -> &'static str {
    match reason {
        ReasonCode::MALFORMED_PACKET => "malformed",
        ReasonCode::PROTOCOL_ERROR => "protocol_error",
        ReasonCode::PACKET_TOO_LARGE => "packet_too_large",
        ReasonCode::RECEIVE_MAXIMUM_EXCEEDED => "receive_maximum",
        ReasonCode::TOPIC_ALIAS_INVALID => "topic_alias",
        ReasonCode::TOPIC_NAME_INVALID | ReasonCode::TOPIC_FILTER_INVALID => "topic",
        ReasonCode::NOT_AUTHORIZED => "not_authorized",
        ReasonCode::BANNED => "banned",
        ReasonCode::SERVER_BUSY => "busy",
        ReasonCode::QUOTA_EXCEEDED => "quota",
        ReasonCode::UNSUPPORTED_PROTOCOL_VERSION => "version",
        ReasonCode::CLIENT_IDENTIFIER_NOT_VALID => "client_id",
        ReasonCode::BAD_USER_NAME_OR_PASSWORD => "user_name",
        ReasonCode::BAD_AUTHENTICATION_METHOD => "authentication_method",
        ReasonCode::PAYLOAD_FORMAT_INVALID => "payload_format",
        ReasonCode::SERVER_UNAVAILABLE => "unavailable",
        ReasonCode::USE_ANOTHER_SERVER => "moved",
        _ => "refused",
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())?;
        match self.what() {
            Some(what) => write!(f, ": {what}"),
            None => Ok(()),
        }
    }
}

/// Sends the reason, disconnects the session and closes the stream.
///
/// After a client's DISCONNECT, the session is disconnected before any I/O. The client may
/// reconnect at once, and that must not count as a takeover.
pub(crate) async fn finish(
    context: &Context,
    session: Session,
    remains: Box<EndedConnection>,
    transport: Transport,
    rules: &ListenerRules,
) {
    let EndedConnection {
        mut stream,
        mut output,
        peer,
        address,
        end,
        cause,
        unacked,
        has_unanswered_tickets,
    } = *remains;
    let client_id = session.client_id().to_owned();
    context.metrics.disconnected(end.label());

    let sent = SentPackets {
        count: output.sent().count,
        largest_bytes: output.sent().largest_bytes,
        has_unanswered_tickets,
    };
    session.note_end_after(address.ip(), end.label(), Some(sent));
    session.note_loss(matches!(
        end,
        End::Shutdown | End::Moved | End::Rebalanced(_) | End::CutOff | End::Unavailable
    ));

    let mut writable = !matches!(end, End::Lost | End::WebSocket | End::WriteStall);
    let tap = Tap::new(context, &client_id, address);
    if writable
        && let Some(packet) =
            end.packet(reference(context, transport, rules, end.reason(), end.target()).as_deref())
        && packet.encode(&peer, output.tail()).is_ok()
    {
        output.end_packet();
        context.metrics.sent(PacketType::Disconnect);
        tap.sent(&packet);
    }
    tap.closed(end.label(), cause.as_deref().or_else(|| end.what()));
    if writable && !matches!(end, End::Client { .. }) {
        if let Some(tcp) = stream.tcp() {
            // The kernel can deliver the rest to a slow client after the socket is closed.
            tcp.limit_unsent(None);
        }
        // The output may also hold acknowledgements.
        writable = write_out(context, &mut *stream, &mut output).await;
    }
    match end.leave() {
        Some(leave) => session.disconnect(leave).await,
        None => drop(session),
    }
    // The replies to packets that arrived together with a DISCONNECT, even the CONNACK, are still in
    // the output.
    if matches!(end, End::Client { .. }) && !output.is_idle() {
        writable = write_out(context, &mut *stream, &mut output).await;
    }

    // Nothing follows a client's DISCONNECT, so no unread bytes can reset a TCP connection. The
    // other transports have their own closing handshake.
    let is_over = matches!(end, End::Client { .. }) && transport == Transport::Tcp;
    if writable && !is_over {
        close(context, stream).await;
    } else {
        drop(stream);
    }
    unacked.finish(context, &client_id).await;
}

/// Writes the pending output within [`CLOSE_STEP_TIMEOUT`], and returns whether that succeeded.
pub(crate) async fn write_out(
    context: &Context,
    stream: &mut dyn Stream,
    output: &mut Output,
) -> bool {
    let all = poll_fn(|task| output.poll_write_all(stream, task));
    matches!(
        context.env.timeout(CLOSE_STEP_TIMEOUT, all).await,
        Ok(Ok(()))
    )
}

/// Closes our half and waits a little for the peer to close its own.
pub(crate) async fn close(context: &Context, mut stream: Box<dyn Stream>) {
    let closing = async {
        if Pin::new(&mut *stream).shutdown().await.is_err() {
            return;
        }
        let mut thrown_away = 0;
        while let Ok(count) = poll_fn(|task| poll_discard(&mut *stream, task)).await {
            thrown_away += count;
            if count == 0 || thrown_away > LINGER_BYTES_MAX {
                return;
            }
        }
    };
    // A peer that has not closed by the deadline is dropped.
    before(
        &context.env,
        context.env.now() + CLOSE_STEP_TIMEOUT,
        pin!(closing),
    )
    .await;
}

/// Reads once, and returns the number of bytes discarded. The buffer is on the stack, because in a
/// future it would be allocated and copied for every connection that ends.
fn poll_discard(stream: &mut dyn Stream, task: &mut TaskContext<'_>) -> Poll<io::Result<usize>> {
    let mut scratch = [MaybeUninit::uninit(); READ_BYTES_MAX];
    let mut read = ReadBuf::uninit(&mut scratch);
    ready!(Pin::new(stream).poll_read(task, &mut read))?;
    Poll::Ready(Ok(read.filled().len()))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::codec::Version;

    const ENDS: [End; 12] = [
        End::Client {
            publish_will: true,
            session_expiry_s: None,
        },
        End::Lost,
        End::WebSocket,
        End::KeepAlive,
        End::WriteStall,
        End::TakenOver,
        End::Kicked,
        End::TokenExpired,
        End::Shutdown,
        End::SlowConsumer,
        End::Unavailable,
        End::Internal,
    ];

    #[test]
    fn only_what_a_client_cannot_know_is_said() {
        for end in ENDS {
            let said = end.packet(None).map(|packet| packet.reason);
            assert_eq!(said, end.reason());
            assert!(said.is_none_or(ReasonCode::is_error));
            assert_eq!(end.leave().is_none(), end == End::TakenOver);
        }
        assert_eq!(End::TakenOver.reason(), Some(ReasonCode(0x8E)));
        assert_eq!(End::Shutdown.reason(), Some(ReasonCode(0x8B)));
        assert_eq!(End::SlowConsumer.reason(), Some(ReasonCode(0x97)));
        assert_eq!(End::KeepAlive.reason(), Some(ReasonCode(0x8D)));
    }

    #[test]
    fn a_will_is_kept_back_by_a_normal_disconnect() {
        let normal = End::Client {
            publish_will: false,
            session_expiry_s: Some(7),
        };
        let leave = normal.leave().expect("the session is ours");
        assert!(!leave.publish_will);
        assert_eq!(leave.session_expiry_s, Some(7));
        for leave in ENDS.iter().filter_map(End::leave) {
            assert!(leave.publish_will);
        }
    }

    #[test]
    fn a_revocation_drops_the_will_unless_it_is_a_new_password() {
        for (revocation, publishes_will) in [
            (Revocation::Removed, false),
            (Revocation::Banned, false),
            (Revocation::Certificate, false),
            (Revocation::PasswordChanged, true),
        ] {
            let end = End::Revoked(revocation);
            assert_eq!(end.reason(), Some(ReasonCode(0x87)));
            let leave = end.leave().expect("the session is ours");
            assert_eq!(leave.publish_will, publishes_will);
        }
        assert_eq!(End::TokenExpired.reason(), Some(ReasonCode(0xA0)));
    }

    #[test]
    fn older_clients_are_only_closed() {
        let mut out = BytesMut::new();
        let packet = End::Shutdown.packet(None).expect("version 5 is told");
        assert!(packet.encode(&Peer::new(Version::V311), &mut out).is_err());
        assert!(out.is_empty());
    }
}
