//! What the MQTT protocol crate hands in and gets back.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_mapping::{MessageProperties, QoS};

/// What a client asks for in CONNECT, checked by the codec.
#[derive(Debug, Clone)]
pub struct ConnectRequest {
    /// The client identifier; empty: the broker assigns one.
    pub client_id: String,
    /// Forget what is known of an earlier session (Clean Start, or Clean Session of MQTT 3).
    pub clean_start: bool,
    /// Seconds that the session outlives the connection: 0 ends with it, `u32::MAX` never ends;
    /// cut to `mqtt.max.session.expiry.interval`.
    pub session_expiry_s: u32,
    /// Whether the client speaks MQTT 5.
    pub v5: bool,
    /// Whether the connection answers [`crate::Session::superseded`]; if not, a takeover does not
    /// wait for it.
    pub hands_over: bool,
    /// What is published if the connection is lost.
    pub will: Option<Will>,
    /// QoS 1 and 2 messages that the client takes before the first is acknowledged.
    pub receive_maximum: u16,
}

/// A will message (MQTT 5.0 section 3.1.2.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will {
    /// The topic name.
    pub topic: String,
    /// The payload.
    pub payload: Bytes,
    /// The quality of service with which it is published.
    pub qos: QoS,
    /// Whether it becomes the retained message of its topic.
    pub retain: bool,
    /// Seconds to wait after the connection was lost; the end of the session cuts it short.
    pub delay_s: u32,
    /// Its properties.
    pub properties: MessageProperties,
}

/// Why a CONNECT is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The client identifier is not acceptable (v5 0x85).
    #[error("client identifier not valid")]
    ClientIdentifier,
    /// The session is another user's, or the user is removed (v5 0x87).
    #[error("not authorized")]
    NotAuthorized,
    /// The user may not publish its will (v5 0x87).
    #[error("not authorized to publish the will")]
    WillDenied,
    /// The will's topic is not one that may be published to (v5 0x90).
    #[error("will topic is invalid or not allowed")]
    WillTopic,
    /// The will is larger than `mqtt.will.max.bytes` (v5 0x95).
    #[error("will message is too large")]
    WillTooLarge,
    /// The node has as many sessions as it takes (v5 0x97).
    #[error("too many sessions")]
    TooManySessions,
    /// The session's state cannot be stored now (v5 0x88).
    #[error("session storage is temporarily unavailable")]
    Unavailable,
    /// The node is ending (v5 0x8B).
    #[error("the server is shutting down")]
    ShuttingDown,
}

/// A PUBLISH that may be stored in one append with the one before it. It has the same QoS, which is not 2,
/// and neither is retained.
#[derive(Debug)]
pub struct Follower<'a> {
    /// The topic name, aliases resolved.
    pub topic: &'a str,
    /// The payload.
    pub payload: &'a [u8],
    /// Its properties.
    pub properties: MessageProperties,
}

/// The subscription identifiers of a delivery; nearly always none or one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SubscriptionIds {
    /// No matching subscription has one.
    #[default]
    None,
    /// Exactly one.
    One(u32),
    /// Several.
    Many(Arc<[u32]>),
}

/// How to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disconnect {
    /// Publish the will: every end but a DISCONNECT with reason 0x00.
    pub publish_will: bool,
    /// The session expiry of a v5 DISCONNECT, if it carries one.
    pub session_expiry_s: Option<u32>,
}

/// Gauges for `/status`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MqttStats {
    /// Sessions with a connection.
    pub sessions_online: usize,
    /// Sessions without one that may come back.
    pub sessions_offline: usize,
    /// Subscriptions of online sessions.
    pub subscriptions: usize,
    /// Retained messages.
    pub retained: usize,
}

// === impl Disconnect ===

impl Disconnect {
    /// The connection has ended without a DISCONNECT.
    pub(crate) const LOST: Self = Self {
        publish_will: true,
        session_expiry_s: None,
    };
}

// === impl SubscriptionIds ===

impl SubscriptionIds {
    /// The identifiers.
    pub fn as_slice(&self) -> &[u32] {
        match self {
            Self::None => &[],
            Self::One(id) => std::slice::from_ref(id),
            Self::Many(ids) => ids,
        }
    }

    /// Adds one.
    pub(crate) fn add(&mut self, id: Option<u32>) {
        let Some(id) = id else { return };
        *self = match self {
            Self::None => Self::One(id),
            _ => {
                let mut ids = self.as_slice().to_vec();
                ids.push(id);
                Self::Many(ids.into())
            }
        };
    }

    /// From any number.
    pub(crate) fn from_slice(ids: &[u32]) -> Self {
        match ids {
            [] => Self::None,
            [id] => Self::One(*id),
            many => Self::Many(many.into()),
        }
    }
}
