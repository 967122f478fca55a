//! The errors of decoding and encoding.

use super::ReasonCode;

/// A packet that cannot be accepted. The connection must be closed.
///
/// A version 5 client first receives `reason`, in CONNACK for a CONNECT and otherwise in
/// DISCONNECT. An older client receives at most the return code from
/// [`ReasonCode::connack_code_v3`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{what} (0x{:02x})", reason.0)]
pub struct DecodeError {
    /// The v5 reason code, always 0x80 or above.
    pub reason: ReasonCode,
    /// A description of the fault. It never contains the peer's text, so it is safe in logs and
    /// reason strings.
    pub what: &'static str,
}

impl DecodeError {
    /// An error with any reason code.
    pub const fn new(reason: ReasonCode, what: &'static str) -> Self {
        Self { reason, what }
    }

    /// Creates a Malformed Packet error (0x81), for bytes that cannot be parsed.
    pub const fn malformed(what: &'static str) -> Self {
        Self::new(ReasonCode::MALFORMED_PACKET, what)
    }

    /// Creates a Protocol Error (0x82), for a packet that the protocol forbids here.
    pub const fn protocol(what: &'static str) -> Self {
        Self::new(ReasonCode::PROTOCOL_ERROR, what)
    }
}

/// The reason that a packet was not written. The output buffer is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The packet exceeds the client's Maximum Packet Size, even without the reason string and user
    /// properties. A PUBLISH is then dropped as if it had been delivered (3.1.2.11.4).
    #[error("packet of {bytes} bytes exceeds the client's maximum packet size of {max}")]
    TooLarge {
        /// Size of the packet in bytes, saturated at `usize::MAX`.
        bytes: usize,
        /// The limit of the client or of the wire format, in bytes.
        max: usize,
    },
    /// The client's protocol version cannot express this packet. The sender closes the connection
    /// or continues without the packet.
    #[error("packet is not supported by the client's protocol version")]
    NotInVersion,
}
