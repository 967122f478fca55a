//! The results that a session hands to its connection.

use crate::session::inbox::delivery::Delivery;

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
