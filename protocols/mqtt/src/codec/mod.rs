//! The MQTT wire format, versions 3.1, 3.1.1 and 5, for the server's role.
//!
//! This module finds frames, decodes client packets, encodes server packets, and validates topic
//! names and filters. It has no I/O, clock or session state, and does not interpret packets. A
//! decoded packet is only known to be well-formed and allowed for its version and sender.
//!
//! These rules hold throughout:
//! - Nothing is allocated for a length that a peer claims. A frame is bounded by its header
//!   ([`frame::check`]), and every field is a slice of the frame.
//! - A frame with trailing bytes is malformed.
//! - A [`DecodeError`] carries the v5 reason code with which the connection must be closed.
//! - Version 5 properties remain validated raw bytes of the frame ([`Properties`]) and are read
//!   lazily, so forwarding a PUBLISH costs no allocation.
//!
//! ```text
//! bytes --frame::split--> Frame --Packet::decode(version, limits)--> Packet
//! ```
//!
//! Sections named in this module ("3.8.3.1") are those of the OASIS MQTT 5.0 standard.

pub mod ack;
pub mod auth;
pub mod client;
pub mod connack;
pub mod connect;
pub mod disconnect;
mod error;
pub mod frame;
pub mod packet;
pub mod properties;
pub mod publish;
mod read;
mod reason;
pub mod subscribe;
mod text;
pub mod topic;
mod types;
pub mod unsubscribe;
pub mod varint;
mod write;

#[cfg(test)]
mod tests;

pub use ack::{Ack, AckKind};
pub use auth::Auth;
pub use connack::ConnAck;
pub use connect::{Connect, Will};
pub use disconnect::Disconnect;
pub use error::{DecodeError, EncodeError};
pub use frame::Frame;
pub use packet::Packet;
pub use properties::{Properties, PropertyId, PropertyWriter};
pub use publish::{Publish, PublishOut};
pub use reason::ReasonCode;
pub use subscribe::{RetainHandling, SubAck, Subscribe, SubscribeOptions, Subscription};
pub use text::{TextError, Utf8Str};
pub use topic::{TopicFilter, TopicName};
pub use types::{Limits, PacketId, Peer, QoS, Version};
pub use unsubscribe::{UnsubAck, Unsubscribe};

/// Largest packet accepted by default, in bytes and with its fixed header.
pub const PACKET_BYTES_MAX_DEFAULT: u32 = 2_000_000;

/// Largest packet that the protocol can express, in bytes and with its fixed header (2.1.4).
pub const PACKET_BYTES_MAX_WIRE: u32 = varint::VALUE_MAX + 5;

/// The default limit on the levels of a topic name or filter, not counting a share prefix.
pub const TOPIC_LEVELS_MAX: usize = 201;
