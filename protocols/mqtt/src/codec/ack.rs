//! PUBACK, PUBREC, PUBREL and PUBCOMP (3.4 to 3.7), which have the same layout in both directions.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    DecodeError, EncodeError, Limits, PacketId, Peer, Properties, PropertyId, PropertyWriter,
    ReasonCode, Utf8Str, Version,
    packet::PacketType,
    properties::{Allowed, Budget},
    read::Reader,
    write::{self, Explain},
};

/// The reason string that tells a message which is too large from an exceeded quota. Links read it.
const TOO_LARGE: &str = "message too large";

/// The packet type of an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AckKind {
    /// Answers a QoS 1 PUBLISH.
    PubAck,
    /// Answers a QoS 2 PUBLISH.
    PubRec,
    /// Answers a PUBREC.
    PubRel,
    /// Answers a PUBREL.
    PubComp,
}

/// The content of an acknowledgement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    pub packet_id: PacketId,
    /// The reason code, which is always success before version 5.
    pub reason: ReasonCode,
    /// Reason string and user properties.
    pub properties: Properties,
}

impl AckKind {
    fn packet_type(self) -> PacketType {
        match self {
            Self::PubAck => PacketType::PubAck,
            Self::PubRec => PacketType::PubRec,
            Self::PubRel => PacketType::PubRel,
            Self::PubComp => PacketType::PubComp,
        }
    }

    /// Whether tables 3-4 to 3-7 allow `reason` for this packet type.
    fn allows(self, reason: ReasonCode) -> bool {
        match self {
            Self::PubAck | Self::PubRec => matches!(
                reason,
                ReasonCode::SUCCESS
                    | ReasonCode::NO_MATCHING_SUBSCRIBERS
                    | ReasonCode::UNSPECIFIED_ERROR
                    | ReasonCode::IMPLEMENTATION_SPECIFIC_ERROR
                    | ReasonCode::NOT_AUTHORIZED
                    | ReasonCode::TOPIC_NAME_INVALID
                    | ReasonCode::PACKET_ID_IN_USE
                    | ReasonCode::QUOTA_EXCEEDED
                    | ReasonCode::PAYLOAD_FORMAT_INVALID
            ),
            Self::PubRel | Self::PubComp => {
                matches!(
                    reason,
                    ReasonCode::SUCCESS | ReasonCode::PACKET_ID_NOT_FOUND
                )
            }
        }
    }
}

impl Ack {
    /// The answer to a PUBLISH. PUBACK and PUBREC have no code for a message that is too large
    /// (tables 3-4 and 3-5), so such a message gets Quota exceeded and a reason string.
    pub fn of_publish(packet_id: PacketId, reason: ReasonCode) -> Self {
        if reason != ReasonCode::PACKET_TOO_LARGE {
            return Self::new(packet_id, reason);
        }

        let mut properties = PropertyWriter::new();
        if let Ok(text) = Utf8Str::copy_from(TOO_LARGE) {
            properties.text(PropertyId::ReasonString, &text);
        }
        Self {
            packet_id,
            reason: ReasonCode::QUOTA_EXCEEDED,
            properties: properties.finish(),
        }
    }

    /// The reason from which [`Ack::of_publish`] has made this answer.
    pub fn cause(&self) -> ReasonCode {
        let text = self.properties.text(PropertyId::ReasonString);
        let is_too_large = text.is_some_and(|text| text.as_str() == TOO_LARGE);
        if self.reason == ReasonCode::QUOTA_EXCEEDED && is_too_large {
            ReasonCode::PACKET_TOO_LARGE
        } else {
            self.reason
        }
    }

    /// An acknowledgement without properties.
    pub fn new(packet_id: PacketId, reason: ReasonCode) -> Self {
        Self {
            packet_id,
            reason,
            properties: Properties::EMPTY,
        }
    }

    /// Decodes the body of an acknowledgement. In version 5 a packet of two bytes means success,
    /// one of three has no properties (3.4.2.1).
    ///
    /// # Errors
    /// Malformed (0x81); protocol error (0x82) for a reason code that this packet cannot have.
    pub fn decode(
        kind: AckKind,
        body: Bytes,
        version: Version,
        limits: &Limits,
    ) -> Result<Ack, DecodeError> {
        let mut reader = Reader::new(body);
        let mut ack = Ack::new(reader.packet_id()?, ReasonCode::SUCCESS);
        if version.is_v5() && !reader.is_empty() {
            ack.reason = ReasonCode(reader.u8()?);
            if !kind.allows(ack.reason) {
                return Err(DecodeError::protocol(
                    "invalid reason code for this packet type",
                ));
            }
            if !reader.is_empty() {
                ack.properties =
                    Properties::decode(&mut reader, Allowed::ACK, &mut Budget::new(limits))?;
            }
        }
        reader.finish()?;
        Ok(ack)
    }

    /// Appends the packet to `out` in its shortest form. Before version 5 the packet holds only the
    /// identifier, so a rejection cannot be encoded: the client would read it as success.
    ///
    /// # Errors
    /// [`EncodeError::NotInVersion`] for a rejected PUBLISH before version 5, and
    /// [`EncodeError::TooLarge`] if the packet exceeds the client's maximum size.
    pub fn encode(
        &self,
        kind: AckKind,
        peer: &Peer,
        out: &mut BytesMut,
    ) -> Result<(), EncodeError> {
        let first = kind.packet_type().first_byte();
        if !peer.version.is_v5() {
            if self.reason.is_error() && matches!(kind, AckKind::PubAck | AckKind::PubRec) {
                return Err(EncodeError::NotInVersion);
            }
            write::header(out, peer, first, 2)?;
            out.put_u16(self.packet_id.get());
            return Ok(());
        }

        let properties = if self.properties.is_empty() {
            Properties::EMPTY
        } else {
            write::fit(peer, Explain::IfAsked, 3, &self.properties)?
        };
        let with_reason = self.reason != ReasonCode::SUCCESS || !properties.is_empty();
        let mut remaining = 2 + usize::from(with_reason);
        if !properties.is_empty() {
            remaining += write::properties_len(peer.version, &properties);
        }

        write::header(out, peer, first, remaining)?;
        out.put_u16(self.packet_id.get());
        if with_reason {
            out.put_u8(self.reason.0);
        }
        if !properties.is_empty() {
            write::properties(out, peer.version, &properties);
        }
        Ok(())
    }
}
