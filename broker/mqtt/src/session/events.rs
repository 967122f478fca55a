//! The results that a session hands to its connection.

use std::sync::Arc;

use mainstem_broker_mapping::{Message, QoS};

use super::Session;
use crate::{delivery::Token, types::SubscriptionIds};

/// What CONNACK says, and what a session that goes on must send again.
#[derive(Debug)]
pub struct Connected {
    /// The connection's handle on the session.
    pub session: Session,
    /// Whether there was a session (Session Present).
    pub session_present: bool,
    /// The client identifier, the assigned one if the client gave none.
    pub client_id: String,
    /// Seconds that the session outlives the connection, as granted.
    pub session_expiry_s: u32,
    /// Packet ids of QoS 2 publishes that were received and not yet released.
    pub inbound_qos2: Vec<u16>,
    /// What must be sent again, in this order, before anything new.
    pub outbound: Vec<Resume>,
}

/// A message that was in flight to the client when its last connection ended.
#[derive(Debug, Clone)]
pub struct Resume {
    /// The packet id, the same as before.
    pub packet_id: u16,
    /// How far it was.
    pub phase: OutboundPhase,
}

/// How far a message in flight to a client is.
#[derive(Debug, Clone)]
pub enum OutboundPhase {
    /// PUBLISH was sent, or was about to be; send it again with DUP.
    Published(Delivery),
    /// PUBREC came: send PUBREL again.
    Released,
}

/// What a connection has to do next.
#[derive(Debug)]
pub enum SessionEvent {
    /// Messages to send, in this order.
    Deliveries(Vec<Delivery>),
    /// A newer connection has the session: close (v5 0x8E).
    TakenOver,
    /// The node is ending: close (v5 0x8B).
    Shutdown,
    /// A clean session is too far behind: close (v5 0x97).
    SlowConsumer,
}

/// One message for one session.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The message, shared with all who get it.
    pub message: Arc<Message>,
    /// The quality of service to send it with.
    pub qos: QoS,
    /// The RETAIN flag to send.
    pub retain: bool,
    /// The identifiers of the subscriptions that matched.
    pub subscription_ids: SubscriptionIds,
    /// Where it comes from.
    pub(crate) token: Token,
    /// It may have been sent before: set DUP.
    pub duplicate: bool,
}
