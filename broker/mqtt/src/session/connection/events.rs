//! The results that a session hands to the connection.

use crate::session::inbox::delivery::Delivery;

/// A message that was in flight to the client when the last connection ended.
#[derive(Debug, Clone)]
pub struct Resume {
    /// The packet id, the same as before.
    pub packet_id: u16,
    pub phase: OutboundPhase,
}

/// The delivery phase of a message in flight to a client.
#[derive(Debug, Clone)]
pub enum OutboundPhase {
    /// PUBLISH was sent, or was about to be. Send the PUBLISH again with DUP.
    Published(Delivery),
    /// PUBREC came: send PUBREL again.
    Released,
}

/// The next thing that a connection has to do.
#[derive(Debug)]
pub enum SessionEvent {
    /// Messages to send, in this order.
    Deliveries(Vec<Delivery>),
    /// A newer connection has the session: close (v5 0x8E).
    TakenOver,
    /// The node is stopping: close (v5 0x8B).
    Shutdown,
    /// A clean session is too far behind: close (v5 0x97).
    SlowConsumer,
}
