//! The types that the MQTT protocol crate passes to the engine and gets back.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_mapping::{MessageProperties, QoS};

/// The contents of a CONNECT that the codec has checked.
#[derive(Debug, Clone)]
pub struct ConnectRequest {
    /// The client id in the CONNECT. If the id is empty, the broker assigns one.
    pub client_id: String,
    /// True to discard any earlier session (Clean Start, or Clean Session of MQTT 3).
    pub clean_start: bool,
    /// The seconds that the session outlives the connection. 0 ends the session with the
    /// connection, and `u32::MAX` never ends it. For MQTT 5 it is capped at
    /// `mqtt.max.session.expiry.interval`.
    pub session_expiry_s: u32,
    /// Whether the client speaks MQTT 5.
    pub v5: bool,
    /// True if the connection finishes its received packets when [`crate::Session::superseded`]
    /// announces a takeover. Otherwise a takeover does not wait for the connection.
    pub hands_over: bool,
    /// The will in the CONNECT, which the broker publishes if the connection is lost.
    pub will: Option<Will>,
    /// The client's Receive Maximum: the number of unacknowledged QoS 1 and 2 messages that the
    /// broker may have in flight on this connection. From 1,024 on, the window adapts to the client
    /// unless `mqtt.max.inflight` is set.
    pub receive_maximum: u16,
}

/// A will message (MQTT 5.0 section 3.1.2.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will {
    pub topic: String,
    pub payload: Bytes,
    pub qos: QoS,
    pub retain: bool,
    /// The Will Delay Interval: the seconds between losing the connection and publishing the will.
    /// The end of the session cuts the wait short.
    pub delay_s: u32,
    pub properties: MessageProperties,
}

/// The reason why a CONNECT is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The CONNECT is rejected because the client id is too long, reserved or contains U+0000 (v5
    /// 0x85).
    #[error("client identifier not valid")]
    ClientIdentifier,
    /// The CONNECT is rejected because the client id's session belongs to another user, or the
    /// connecting user is removed (v5 0x87).
    #[error("not authorized")]
    NotAuthorized,
    /// The CONNECT is rejected because the user may not publish to the will's topic (v5 0x87).
    #[error("not authorized to publish the will")]
    WillDenied,
    /// The CONNECT is rejected because the will's topic is invalid or reserved (v5 0x90).
    #[error("will topic is invalid or not allowed")]
    WillTopic,
    /// The CONNECT is rejected because subscribers would not get a property of the will (v5 0x83).
    #[error("a will property has a control character")]
    WillProperty,
    /// The CONNECT is rejected because the will is larger than `mqtt.will.max.bytes` (v5 0x95).
    #[error("will message is too large")]
    WillTooLarge,
    /// The CONNECT is rejected because the node has reached the limit on sessions (v5 0x97).
    #[error("too many sessions")]
    TooManySessions,
    /// The CONNECT is rejected because the session's state cannot be stored now (v5 0x88).
    #[error("session storage is temporarily unavailable")]
    Unavailable,
    /// The CONNECT is rejected because the node is stopping (v5 0x8B).
    #[error("the server is shutting down")]
    ShuttingDown,
}

/// A PUBLISH that may be stored in one append with the previous PUBLISH. Both have the same QoS,
/// which is not 2, and the same RETAIN flag.
#[derive(Debug)]
pub struct BurstPublish<'a> {
    /// The MQTT topic name of the PUBLISH, with any topic alias resolved.
    pub topic: &'a str,
    pub payload: &'a [u8],
    pub properties: MessageProperties,
}

/// The subscription identifiers of a delivery; nearly always none or one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SubscriptionIds {
    /// None of the subscriptions that matched the delivered message has an MQTT 5 Subscription
    /// Identifier.
    #[default]
    None,
    One(u32),
    Many(Arc<[u32]>),
}

/// The effects of a connection's end on the session: whether the will is published, and any new
/// expiry interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disconnect {
    /// True to publish the will, which applies to every end except a DISCONNECT with reason 0x00.
    pub publish_will: bool,
    /// The Session Expiry Interval of a v5 DISCONNECT. `None` keeps the session's interval.
    pub session_expiry_s: Option<u32>,
}

/// The current counts of MQTT sessions, subscriptions and retained messages at this node, for
/// `/status`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MqttStats {
    /// The number of MQTT sessions that have a connection to this node now.
    pub sessions_online: usize,
    /// The number of persistent MQTT sessions without a connection that this node is responsible
    /// for now.
    pub sessions_offline: usize,
    /// The number of subscriptions that the online MQTT sessions of this node have now.
    pub subscriptions: usize,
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
    /// Returns the identifiers as a slice.
    pub fn as_slice(&self) -> &[u32] {
        match self {
            Self::None => &[],
            Self::One(id) => std::slice::from_ref(id),
            Self::Many(ids) => ids,
        }
    }

    /// Adds the Subscription Identifier of another matching subscription, if that subscription has
    /// one.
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

    pub(crate) fn from_slice(ids: &[u32]) -> Self {
        match ids {
            [] => Self::None,
            [id] => Self::One(*id),
            many => Self::Many(many.into()),
        }
    }
}
