//! The packet-level state machine of one connection, which decides what the server does after each
//! packet and each result from the broker.
//!
//! The machine implements sections 3.3 to 3.7 and chapter 4: packet identifiers, the QoS 1 and 2
//! handshakes in both directions, Receive Maximum, topic aliases, the order of acknowledgements,
//! and resumption. It has no sockets, clock, randomness or storage, and does not interpret topics.
//! The inputs are decoded packets and the broker's results. The outputs are [`Effect`]s, which the
//! connection shell must carry out **in the order given**.
//!
//! ```text
//!  from the client, QoS 2 (inbound.rs)            to the client (outbound.rs)
//!
//!  PUBLISH --> Publishing --published--> Received   deliver --> Published --PUBACK--> done
//!   (Publish)     |          (PUBREC)    |   ^  |      (PUBLISH)   | PUBREC
//!             rejected                PUBREL +--+ PUBLISH          v (Received)
//!                 v                      v    (PUBREC)          Received --marked_received-->
//!                gone    <--released-- Releasing                           (PUBREL) Released
//!               (PUBREC 0x8x) (PUBCOMP) (Release)                          --PUBCOMP--> done
//! ```
//!
//! Invariants, upheld here and tested in `tests`:
//! - I-PACKET-1: PUBACK and PUBREC are sent in the order in which the PUBLISH packets arrived.
//! - I-PACKET-2: a QoS 2 message reaches the broker once, however often its PUBLISH is repeated
//!   before PUBREL.
//! - I-PACKET-3: no packet identifier is assigned while an exchange holds it.
//! - I-PACKET-4: the QoS 1 and 2 deliveries in flight never exceed the client's Receive Maximum or
//!   our own limit, even after a resumption.
//! - I-PACKET-5: state that must survive reaches the broker before the packet that reveals the
//!   state reaches the client: PUBREC after `published`, PUBCOMP after `released`, PUBREL after
//!   `marked_received`.
//!
//! After [`Effect::Close`] or [`Effect::Disconnected`], the machine ignores all input.

mod auth;
mod effect;
mod inbound;
mod outbound;

#[cfg(test)]
mod tests;

pub use auth::AuthFlow;
pub use effect::{Effect, InboundPublish, Outgoing, Receipt, SendPublish};
pub use outbound::{Outbound, Resume, ResumePhase};

use crate::codec::{Ack, AckKind, DecodeError, Disconnect, Packet, PacketId, ReasonCode, Version};
use inbound::Inbound;
use outbound::OutboundHalf;

/// The description in [`Effect::Close`] when an MQTT 3 client is disconnected for a rejected
/// PUBLISH.
pub const PUBLISH_REJECTED: &str = "PUBLISH rejected";

/// The settings of a machine's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    pub version: Version,
    /// The Receive Maximum advertised in CONNACK: the number of QoS 1 and 2 publishes that the
    /// client may have unacknowledged. If a client sends more, reading pauses as long as a result
    /// from the broker can free the window ([`Machine::wants_publish`]).
    pub receive_maximum: u16,
    /// The number of QoS 2 publishes waiting for PUBREC at which reading pauses.
    pub qos2_unanswered_max: usize,
    /// The maximum number of the client's QoS 2 messages that wait for PUBREL, including messages
    /// from earlier connections. A value below `receive_maximum` is raised to that.
    pub awaiting_rel_max: usize,
    /// The number of topic aliases that CONNACK allows. 0 allows none.
    pub topic_alias_maximum: u16,
    /// The maximum number of QoS 1 and 2 deliveries in flight: the smaller of the client's Receive
    /// Maximum and our own limit. At least 1.
    pub window: u16,
    /// The session expiry interval of the CONNECT, which a DISCONNECT may not raise from 0.
    pub session_expiry_secs: u32,
    /// Whether payloads are checked against their Payload Format Indicator.
    pub payload_format_checked: bool,
}

/// The machine of one connection. `D` is the shell's type for a message to deliver, which the
/// machine passes through without looking at it.
#[derive(Debug)]
pub struct Machine<D> {
    options: Options,
    inbound: Inbound,
    outbound: OutboundHalf<D>,
    closed: bool,
}

impl<D> Machine<D> {
    /// Creates a machine that resumes the exchanges of the session's earlier connections.
    ///
    /// `inbound_qos2` holds the client's identifiers that were published and not released.
    /// `outbound` holds the exchanges towards the client, in the order in which they were first
    /// sent. These are resent under the same identifiers, before any new message: as many as the
    /// window allows are added to `effects`, and the rest follow as the window opens.
    pub fn new(
        options: Options,
        inbound_qos2: impl IntoIterator<Item = PacketId>,
        outbound: impl IntoIterator<Item = Resume<D>>,
        effects: &mut Vec<Effect<D>>,
    ) -> Self {
        let outbound = OutboundHalf::resume(options.window, outbound, effects);
        let inbound = Inbound::new(&options, inbound_qos2);
        Self {
            options,
            inbound,
            outbound,
            closed: false,
        }
    }

    /// Handles a packet from the client.
    pub fn packet(&mut self, packet: Packet, effects: &mut Vec<Effect<D>>) {
        if self.closed {
            return;
        }

        let result = match packet {
            Packet::Publish(publish) => self.inbound.publish(&self.options, publish, effects),
            Packet::PubRel(ack) => self.inbound.pub_rel(ack.packet_id, effects),
            Packet::PubAck(ack) => self.outbound.pub_ack(ack.packet_id, effects),
            Packet::PubRec(ack) => self.outbound.pub_rec(&ack, effects),
            Packet::PubComp(ack) => self.outbound.pub_comp(ack.packet_id, effects),
            Packet::Subscribe(subscribe) => {
                effects.push(Effect::Subscribe(subscribe));
                Ok(())
            }
            Packet::Unsubscribe(unsubscribe) => {
                effects.push(Effect::Unsubscribe(unsubscribe));
                Ok(())
            }
            Packet::PingReq => {
                effects.push(Effect::Send(Outgoing::PingResp));
                Ok(())
            }
            Packet::Disconnect(disconnect) => self.disconnect(&disconnect, effects),
            // If the connection has an `AuthFlow`, the shell passes AUTH packets to that instead.
            Packet::Auth(_) => Err(DecodeError::protocol(
                "AUTH without enhanced authentication",
            )),
            Packet::Connect(_) => Err(DecodeError::protocol("second CONNECT on a connection")),
        };
        self.close_on(result, effects);
    }

    fn disconnect(
        &mut self,
        disconnect: &Disconnect,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), DecodeError> {
        let session_expiry_secs = disconnect.session_expiry_secs();
        if self.options.session_expiry_secs == 0 && session_expiry_secs.is_some_and(|secs| secs > 0)
        {
            return Err(DecodeError::protocol(
                "DISCONNECT sets a session expiry interval, but it was 0 in CONNECT",
            ));
        }
        self.closed = true;
        effects.push(Effect::Disconnected {
            // Only a normal end discards the will (3.14.4).
            publish_will: disconnect.reason != ReasonCode::SUCCESS,
            session_expiry_secs,
        });
        Ok(())
    }

    fn close_on(&mut self, result: Result<(), DecodeError>, effects: &mut Vec<Effect<D>>) {
        if let Err(error) = result {
            self.closed = true;
            effects.push(Effect::Close(error));
        }
    }

    /// Reports the broker's result for an [`Effect::Publish`]: the message is as durable as its
    /// topic requires, or permanently rejected.
    ///
    /// A transient failure must not be reported here. The shell retries or closes the connection
    /// instead, so that the client keeps the message. Results may arrive in any order, and
    /// acknowledgements are sent in the order of the PUBLISH packets.
    pub fn published(
        &mut self,
        receipt: Receipt,
        outcome: Result<(), ReasonCode>,
        effects: &mut Vec<Effect<D>>,
    ) {
        if self.closed {
            return;
        }
        let result = self.inbound.published(receipt, outcome, effects);
        self.close_on(result, effects);
    }

    /// Reports that the broker has made an [`Effect::Release`] durable. `known` is whether the
    /// broker knew the identifier.
    pub fn released(&mut self, id: PacketId, known: bool, effects: &mut Vec<Effect<D>>) {
        if !self.closed {
            self.inbound.released(id, known, effects);
        }
    }

    /// Sends a message to the client, as an [`Effect::Deliver`] with its packet identifier.
    ///
    /// # Errors
    /// Gives the message back if its QoS is 1 or 2 and [`Machine::window_free`] is 0, or if the
    /// machine has ended.
    pub fn deliver(
        &mut self,
        message: Outbound<D>,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), Outbound<D>> {
        if self.closed {
            Err(message)
        } else {
            self.outbound.deliver(message, effects)
        }
    }

    /// Reports that the broker has made an [`Effect::Received`] durable, so that PUBREL may be
    /// sent.
    pub fn marked_received(&mut self, id: PacketId, effects: &mut Vec<Effect<D>>) {
        if !self.closed {
            self.outbound.marked_received(id, effects);
        }
    }

    /// Completes the exchange of an [`Effect::Deliver`] that will not be written, because the
    /// message has expired or is too large for the client.
    ///
    /// This emits [`Effect::Completed`], so the broker must already know the identifier. Do not
    /// call this for a message that was written, because the client will still acknowledge that.
    pub fn abandon(&mut self, id: PacketId, effects: &mut Vec<Effect<D>>) {
        if !self.closed {
            self.outbound.abandon(id, effects);
        }
    }

    /// Replaces [`Options::window`], and resends as many resumed messages as the new size allows.
    pub(crate) fn set_window(&mut self, window: u16, effects: &mut Vec<Effect<D>>) {
        if !self.closed {
            self.outbound.set_window(window, effects);
        }
    }

    /// The number of further QoS 1 and 2 messages that may be delivered. 0 while resumed messages
    /// wait to be resent.
    pub fn window_free(&self) -> usize {
        if self.closed {
            0
        } else {
            self.outbound.window_free()
        }
    }

    /// Whether a QoS 1 or 2 PUBLISH may be read next. False means back-pressure, which applies only
    /// while a pending result from the broker can end it. A limit that only the client's later
    /// packets can free never pauses reading.
    pub fn wants_publish(&self) -> bool {
        !self.closed && !self.inbound.is_waiting_for_broker(&self.options)
    }

    /// Whether a PUBREL for `id` would release a publish, even if the machine has ended.
    pub(crate) fn awaits_pubrel(&self, id: PacketId) -> bool {
        self.inbound.awaits_pubrel(id)
    }

    /// Whether [`Machine::awaits_pubrel`] holds for any packet identifier.
    pub(crate) fn awaits_any_pubrel(&self) -> bool {
        self.inbound.awaits_any_pubrel()
    }

    /// The topic that the alias of a PUBLISH stands for, before [`Machine::packet`] has seen it.
    pub fn aliased_topic(&self, packet: &Packet) -> Option<&str> {
        let Packet::Publish(publish) = packet else {
            return None;
        };
        Some(self.inbound.aliased_topic(publish)?.as_str())
    }

    /// Whether the machine has ended.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// The numbers of open inbound and outbound exchanges.
    pub fn in_flight(&self) -> (usize, usize) {
        (self.inbound.open(), self.outbound.open())
    }
}

fn ack<D>(kind: AckKind, id: PacketId, reason: ReasonCode) -> Effect<D> {
    Effect::Send(Outgoing::Ack(kind, Ack::new(id, reason)))
}
