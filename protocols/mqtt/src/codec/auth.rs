//! AUTH (3.15).

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    DecodeError, EncodeError, Limits, Peer, Properties, PropertyId, PropertyWriter, ReasonCode,
    Utf8Str,
    packet::PacketType,
    properties::{Allowed, Budget},
    read::Reader,
    write,
};

/// A step of enhanced authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct Auth {
    /// Continue (0x18), re-authenticate (0x19, only from a client) or success (only from a server).
    pub reason: ReasonCode,
    /// The authentication method.
    pub method: Utf8Str,
    /// All properties, including the authentication method and data.
    pub properties: Properties,
}

/// Omits the authentication data.
impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("reason", &self.reason)
            .field("method", &self.method)
            .finish_non_exhaustive()
    }
}

impl Auth {
    /// Creates a packet with an authentication method and its data.
    ///
    /// # Errors
    /// Protocol error (0x82) for more than 65,535 bytes of data, which happens only if the server
    /// echoes the client's data.
    pub fn new(reason: ReasonCode, method: &Utf8Str, data: &[u8]) -> Result<Auth, DecodeError> {
        let mut block = PropertyWriter::new();
        block
            .text(PropertyId::AuthenticationMethod, method)
            .binary(PropertyId::AuthenticationData, data)
            .map_err(|_| DecodeError::protocol("authentication data is too large"))?;
        Ok(Auth {
            reason,
            method: method.clone(),
            properties: block.finish(),
        })
    }

    /// Appends the packet to `out`.
    ///
    /// # Errors
    /// See [`EncodeError`].
    pub fn encode(&self, peer: &Peer, out: &mut BytesMut) -> Result<(), EncodeError> {
        if !peer.version.is_v5() {
            return Err(EncodeError::NotInVersion);
        }
        let remaining = 1 + write::properties_len(peer.version, &self.properties);
        write::header(out, peer, PacketType::Auth.first_byte(), remaining)?;
        out.put_u8(self.reason.0);
        write::properties(out, peer.version, &self.properties);
        Ok(())
    }

    /// Decodes the body of a client's AUTH.
    ///
    /// # Errors
    /// Malformed (0x81). Protocol error (0x82) if the method is missing, or for a reason code that
    /// only a server may send. Success is such a code, and an empty AUTH means success.
    pub fn decode(body: Bytes, limits: &Limits) -> Result<Auth, DecodeError> {
        let mut reader = Reader::new(body);
        let reason = if reader.is_empty() {
            ReasonCode::SUCCESS
        } else {
            ReasonCode(reader.u8()?)
        };
        if !matches!(
            reason,
            ReasonCode::CONTINUE_AUTHENTICATION | ReasonCode::RE_AUTHENTICATE
        ) {
            return Err(DecodeError::protocol(
                "invalid reason code for AUTH from a client",
            ));
        }

        let properties = Properties::decode(&mut reader, Allowed::AUTH, &mut Budget::new(limits))?;
        reader.finish()?;
        let method =
            properties
                .text(PropertyId::AuthenticationMethod)
                .ok_or(DecodeError::protocol(
                    "AUTH without an authentication method",
                ))?;

        Ok(Auth {
            reason,
            method,
            properties,
        })
    }

    /// Authentication data, if any.
    pub fn data(&self) -> Option<Bytes> {
        self.properties.binary(PropertyId::AuthenticationData)
    }
}
