//! Connections that end before they have a session.

use std::{io, net::SocketAddr};

use mainstem_broker::ConnectError;

use super::handshake::Handshake;
use crate::{
    codec::{ConnAck, Connect, DecodeError, Peer, ReasonCode, packet::PacketType},
    shell::{
        Context,
        end::{close, explanation, protocol_label, write_out},
        output::Output,
        trace::Tap,
        websocket,
    },
};

/// The reason that a connection ended before it had a session.
pub(super) enum Rejected {
    /// The connection ended without a fault of the client, as a health check's does. Holds the
    /// metric label.
    Ended(&'static str),
    /// The connection is closed without an answer. Holds the metric label and the cause.
    Silently(&'static str, String),
    /// The client gets a CONNACK, if its version has a code for the error.
    With {
        peer: Peer,
        error: DecodeError,
        client_id: String,
    },
}

/// Maps the broker's failure to open a session to the error for CONNACK.
pub(super) fn session_error(error: ConnectError) -> DecodeError {
    let (reason, what) = match error {
        ConnectError::ClientIdentifier => (
            ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
            "client identifier not valid",
        ),
        ConnectError::NotAuthorized => (
            ReasonCode::NOT_AUTHORIZED,
            "not authorized: the client id belongs to another user, or this user was removed",
        ),
        ConnectError::WillDenied => (
            ReasonCode::NOT_AUTHORIZED,
            "no Write on the will topic, which for a bridge is $SYS/broker/connection/ID/state",
        ),
        ConnectError::WillTopic => (
            ReasonCode::TOPIC_NAME_INVALID,
            "will topic is invalid or not allowed",
        ),
        ConnectError::WillProperty => (
            ReasonCode::IMPLEMENTATION_SPECIFIC_ERROR,
            "a will property has a control character",
        ),
        ConnectError::WillTooLarge => (ReasonCode::PACKET_TOO_LARGE, "will message is too large"),
        ConnectError::TooManySessions => (ReasonCode::QUOTA_EXCEEDED, "too many sessions"),
        ConnectError::Unavailable => (
            ReasonCode::SERVER_UNAVAILABLE,
            "session storage is temporarily unavailable",
        ),
        ConnectError::ShuttingDown => (ReasonCode::SERVER_UNAVAILABLE, "server is shutting down"),
    };
    DecodeError::new(reason, what)
}

// === impl Rejected ===

impl Rejected {
    pub(super) fn of_client(connect: &Connect, error: DecodeError) -> Self {
        Self::With {
            peer: connect.peer(),
            error,
            client_id: connect.client_id.as_str().to_owned(),
        }
    }

    pub(super) fn of_stranger(error: DecodeError) -> Self {
        Self::Silently(protocol_label(error.reason), error.what.to_owned())
    }

    pub(super) fn of_stream(error: &io::Error) -> Self {
        if websocket::is_violation(error) {
            Self::Silently("websocket", error.to_string())
        } else {
            Self::Ended("connection_lost")
        }
    }

    /// Counts the rejection, and logs it if the client is at fault.
    pub(super) fn report(&self, context: &Context, peer: SocketAddr) {
        let (client_id, reason, cause) = match self {
            Self::Ended(label) => return context.metrics.disconnected(label),
            Self::Silently(label, cause) => ("", *label, cause.as_str()),
            Self::With {
                error, client_id, ..
            } => (client_id.as_str(), protocol_label(error.reason), error.what),
        };
        context.metrics.disconnected(reason);
        // The log uses a clearer name. The metric label is public, and must not change.
        let reason = match reason {
            "user_name" => "user_name_or_password",
            other => other,
        };
        tracing::warn!(client_id, reason, cause, %peer, "rejected mqtt connection");
    }

    /// Sends a CONNACK if there is one for this rejection, and closes the connection.
    pub(super) async fn answer(
        self,
        handshake: Handshake<'_>,
        transport: crate::shell::Transport,
        rules: &crate::shell::ListenerRules,
    ) {
        let context = handshake.context;
        let mut stream = handshake.stream;
        drop((handshake.input, handshake.lease));

        let tap = Tap::new(context, &handshake.client_id, handshake.address);
        let (peer, error) = match self {
            Self::Ended(label) => return tap.closed(label, None),
            Self::Silently(label, cause) => return tap.closed(label, Some(&cause)),
            Self::With { peer, error, .. } => (peer, error),
        };

        let mut connack = ConnAck::rejection(error.reason);
        let elsewhere =
            crate::shell::end::reference(context, transport, rules, Some(error.reason), None);
        connack.properties = explanation(error.what, elsewhere.as_deref());

        let mut output = Output::new(transport);
        let is_answered = connack.encode(&peer, output.tail()).is_ok();
        if is_answered {
            output.end_packet();
            context.metrics.sent(PacketType::ConnAck);
            tap.sent(&connack);
        }

        tap.closed(protocol_label(error.reason), Some(error.what));
        if is_answered && write_out(context, &mut *stream, &mut output).await {
            close(context, stream).await;
        }
    }
}
