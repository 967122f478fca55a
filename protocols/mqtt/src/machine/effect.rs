//! The effects that the machine returns for the shell to carry out.

use bytes::{Bytes, BytesMut};

use crate::{
    codec::{
        Ack, AckKind, DecodeError, EncodeError, PacketId, Peer, Properties, QoS, Subscribe,
        TopicName, Unsubscribe, disconnect::encode_ping_resp,
    },
    link::Origin,
};

/// An action for the shell. Effects must be carried out in order. Calls to the broker must start in
/// order, but may be awaited later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect<D> {
    /// Hand a message to the broker. If the message has a receipt, report the result to
    /// [`super::Machine::published`].
    Publish(InboundPublish),
    /// Report a message whose payload is not what its format indicator says. The machine has
    /// rejected the message without asking the broker.
    InvalidPayload(InboundPublish),
    /// Make durable that the client has released this identifier, then call
    /// [`super::Machine::released`].
    Release(PacketId),
    /// Subscribe and answer with SUBACK.
    Subscribe(Subscribe),
    /// Unsubscribe and answer with UNSUBACK.
    Unsubscribe(Unsubscribe),
    /// Write a small packet.
    Send(Outgoing),
    /// Write a PUBLISH. Unless the delivery is resumed, the broker must learn its packet identifier
    /// first.
    Deliver(SendPublish<D>),
    /// Make durable that the client has a QoS 2 message, then call
    /// [`super::Machine::marked_received`].
    Received(PacketId),
    /// Tell the broker that the exchange is complete. The identifier can be reused at once, so the
    /// broker must learn this before any later delivery.
    Completed(PacketId),
    /// The client has sent DISCONNECT.
    Disconnected {
        publish_will: bool,
        /// The session expiry interval in seconds that replaces that of CONNECT, if any.
        session_expiry_secs: Option<u32>,
    },
    /// The client has violated the protocol. Send the reason (version 5 only), close the connection
    /// and publish the will.
    Close(DecodeError),
}

/// The position of a PUBLISH in the queue of publishes that await an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Receipt(pub(super) u64);

/// A message from the client, its topic resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboundPublish {
    pub topic: TopicName,
    pub payload: Bytes,
    pub qos: QoS,
    pub retain: bool,
    /// Whether the client may have sent the message before.
    pub dup: bool,
    /// The client's identifier; `Some` exactly for QoS 1 and 2.
    pub packet_id: Option<PacketId>,
    /// The properties without the topic alias, which has a meaning only on this connection.
    pub properties: Properties,
    /// The receipt with which to report the result. `Some` exactly for QoS 1 and 2.
    pub receipt: Option<Receipt>,
    /// The times from the stamp among `properties`, which the shell reads on a link's connection.
    pub origin: Option<Origin>,
}

/// A PUBLISH to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendPublish<D> {
    /// `Some` exactly for QoS 1 and 2.
    pub packet_id: Option<PacketId>,
    pub qos: QoS,
    pub dup: bool,
    /// Whether an earlier connection assigned the packet identifier, so that the broker already
    /// knows it.
    pub resumed: bool,
    /// The message.
    pub delivery: D,
}

/// A small packet to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outgoing {
    /// PUBACK, PUBREC, PUBREL or PUBCOMP.
    Ack(AckKind, Ack),
    PingResp,
}

impl Outgoing {
    /// Appends the packet to `out`.
    ///
    /// # Errors
    /// See [`Ack::encode`]. The machine sends no rejections to clients before version 5, so the
    /// only possible cause is a client whose Maximum Packet Size is below five bytes.
    pub fn encode(&self, peer: &Peer, out: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Ack(kind, ack) => ack.encode(*kind, peer, out),
            Self::PingResp => {
                encode_ping_resp(out);
                Ok(())
            }
        }
    }
}
