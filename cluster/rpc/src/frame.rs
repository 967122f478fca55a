//! The frames that a connection carries after the handshake.
//!
//! ```text
//!  0  u32  bytes of the payload              16  u32  bytes of the payload that are covered by
//!  4  u8   version of the protocol           20  u32  their CRC-32C
//!  5  u8   kind                              24  u32  CRC-32C of bytes 0 to 23
//!  6  u16  service (Call and Open; else 0)   28  payload
//!  8  u64  id of the call, stream or ping
//! ```
//! Integers are little-endian. The header has its own checksum, so that a corrupt length is never
//! trusted. A stream message may end with parts that the receiver verifies itself, as the log does
//! with batches. The frame's checksum does not cover those parts, which saves one pass over the
//! bytes at each end. `docs/internals/rpc.md` describes each kind of frame.

use bytes::Bytes;

use crate::{
    BODY_BYTES_MAX, HELLO_BYTES_MAX, Message, REJECTION_TEXT_BYTES_MAX, Rejection, Service,
};

/// The length of a header.
pub const HEADER_BYTES: usize = 28;
/// The length of the header without its trailing checksum.
const CHECKED_HEADER_BYTES: usize = HEADER_BYTES - 4;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// Calls a service. The id is new and higher than all earlier ids.
    Call = 1,
    /// Answers a call.
    Answer = 2,
    /// A handler's rejection of a call, or the last frame of a rejected stream. Carries a code,
    /// then a text.
    Reject = 3,
    /// Reports a call or a stream that reached no handler. Carries a [`Failure`].
    Fail = 4,
    /// Opens a stream. The id is new and higher than all earlier ids.
    Open = 5,
    /// The stream has a handler.
    Opened = 6,
    /// A message of a stream.
    Data = 7,
    /// The frame's sender sends no more messages on the stream.
    End = 8,
    /// The frame's sender accepts no more messages on the stream.
    Stop = 9,
    /// Returns flow-control credit: the bytes of messages that the receiver has consumed.
    Credit = 10,
    /// Asks for a pong.
    Ping = 11,
    /// Answers a ping, or reports that bytes are arriving.
    Pong = 12,
    /// The last frame before the sender closes the connection. Carries a code (0 for a normal
    /// close), then a text.
    Close = 13,
}

/// The reason why a call or a stream reached no handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Failure {
    /// No handler serves the service.
    NoService = 1,
    /// Too many calls, bytes of calls or streams are in flight.
    Busy = 2,
}

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The protocol version of the connection.
    pub version: u8,
    pub kind: Kind,
    /// The target service of a Call or Open frame; 0 in other frames.
    pub service: Service,
    /// The id of the call, stream or ping.
    pub id: u64,
    /// The length of the payload.
    pub payload_bytes: usize,
    /// The number of leading payload bytes that the checksum covers. Only a [`Kind::Data`] may
    /// cover less than the whole payload.
    pub covered_bytes: usize,
    /// The CRC-32C of the first `covered_bytes` bytes of the frame's payload.
    pub covered_crc: u32,
}

/// The reason why bytes are not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header is corrupt, or the bytes are not a header.
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    /// The payload is corrupt.
    #[error("frame payload checksum mismatch")]
    PayloadChecksum,
    /// The version differs from the negotiated one.
    #[error("unexpected frame version {0}")]
    Version(u8),
    /// The frame type is unknown in this version.
    #[error("unknown frame type {0}")]
    Kind(u8),
    /// The payload is too long or too short for the frame type.
    #[error("invalid payload length for a {kind:?} frame: {bytes} bytes")]
    Length {
        kind: Kind,
        /// The length of the payload.
        bytes: usize,
    },
    /// The checksum covers more or fewer bytes than the frame type allows.
    #[error("invalid checksum coverage for a {kind:?} frame: {bytes} bytes")]
    Covered {
        kind: Kind,
        /// The number of covered bytes.
        bytes: usize,
    },
    /// A frame other than Call or Open names a service.
    #[error("unexpected service id in a {0:?} frame")]
    Service(Kind),
    /// The payload is malformed for the frame type.
    #[error("malformed payload in a {0:?} frame")]
    Payload(Kind),
}

// === impl Kind ===

impl Kind {
    const ALL: [Self; 13] = [
        Self::Call,
        Self::Answer,
        Self::Reject,
        Self::Fail,
        Self::Open,
        Self::Opened,
        Self::Data,
        Self::End,
        Self::Stop,
        Self::Credit,
        Self::Ping,
        Self::Pong,
        Self::Close,
    ];

    fn from_u8(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// The valid payload lengths for this frame type.
    fn bytes(self) -> std::ops::RangeInclusive<usize> {
        match self {
            Self::Call | Self::Answer | Self::Data => 0..=BODY_BYTES_MAX,
            Self::Open => 0..=HELLO_BYTES_MAX,
            Self::Reject | Self::Close => 2..=2 + REJECTION_TEXT_BYTES_MAX,
            Self::Fail => 2..=2,
            Self::Credit => 4..=4,
            Self::Opened | Self::End | Self::Stop | Self::Ping | Self::Pong => 0..=0,
        }
    }
}

// === impl Header ===

impl Header {
    /// Builds the header for `payload`, including the payload's checksum.
    pub fn of(version: u8, kind: Kind, service: Service, id: u64, payload: &Message) -> Self {
        Self {
            version,
            kind,
            service,
            id,
            payload_bytes: payload.len(),
            covered_bytes: payload.covered().len(),
            covered_crc: crc32c::crc32c(payload.covered()),
        }
    }

    /// Encodes the header and appends the header's checksum.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let length = |bytes| {
            u32::to_le_bytes(
                u32::try_from(bytes).expect("payload sizes are bounded below u32::MAX"),
            )
        };
        let mut out = [0; HEADER_BYTES];
        out[0..4].copy_from_slice(&length(self.payload_bytes));
        out[4] = self.version;
        out[5] = self.kind as u8;
        out[6..8].copy_from_slice(&self.service.0.to_le_bytes());
        out[8..16].copy_from_slice(&self.id.to_le_bytes());
        out[16..20].copy_from_slice(&length(self.covered_bytes));
        out[20..24].copy_from_slice(&self.covered_crc.to_le_bytes());
        let crc = crc32c::crc32c(&out[..CHECKED_HEADER_BYTES]);
        out[CHECKED_HEADER_BYTES..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header on a connection of `version`.
    ///
    /// # Errors
    /// The header is corrupt, has an unknown version or type, or announces a length that the type
    /// does not allow.
    pub fn decode(bytes: &[u8; HEADER_BYTES], version: u8) -> Result<Self, FrameError> {
        let [
            l0,
            l1,
            l2,
            l3,
            found,
            kind,
            s0,
            s1,
            i0,
            i1,
            i2,
            i3,
            i4,
            i5,
            i6,
            i7,
            rest @ ..,
        ] = *bytes;
        let [c0, c1, c2, c3, p0, p1, p2, p3, h0, h1, h2, h3] = rest;

        let crc = crc32c::crc32c(&bytes[..CHECKED_HEADER_BYTES]);
        if crc != u32::from_le_bytes([h0, h1, h2, h3]) {
            return Err(FrameError::HeaderChecksum);
        }
        if found != version {
            return Err(FrameError::Version(found));
        }

        let kind = Kind::from_u8(kind).ok_or(FrameError::Kind(kind))?;
        let payload_bytes = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if !kind.bytes().contains(&payload_bytes) {
            return Err(FrameError::Length {
                kind,
                bytes: payload_bytes,
            });
        }

        let covered_bytes = u32::from_le_bytes([c0, c1, c2, c3]) as usize;
        let may_cover = match kind {
            Kind::Data => covered_bytes <= payload_bytes,
            _ => covered_bytes == payload_bytes,
        };
        if !may_cover {
            return Err(FrameError::Covered {
                kind,
                bytes: covered_bytes,
            });
        }

        let service = Service(u16::from_le_bytes([s0, s1]));
        if service.0 != 0 && !matches!(kind, Kind::Call | Kind::Open) {
            return Err(FrameError::Service(kind));
        }

        Ok(Self {
            version: found,
            kind,
            service,
            id: u64::from_le_bytes([i0, i1, i2, i3, i4, i5, i6, i7]),
            payload_bytes,
            covered_bytes,
            covered_crc: u32::from_le_bytes([p0, p1, p2, p3]),
        })
    }

    /// Checks the length of `payload`, and the checksum of the covered bytes.
    ///
    /// # Errors
    /// The length or the checksum differs from the header.
    pub fn check(&self, payload: &[u8]) -> Result<(), FrameError> {
        let covered = payload.get(..self.covered_bytes);
        let is_right = covered.is_some_and(|covered| crc32c::crc32c(covered) == self.covered_crc);
        if payload.len() == self.payload_bytes && is_right {
            Ok(())
        } else {
            Err(FrameError::PayloadChecksum)
        }
    }
}

// === impl Failure ===

impl Failure {
    /// Encodes the payload of a [`Kind::Fail`].
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&(self as u16).to_le_bytes())
    }

    /// Decodes the payload of a [`Kind::Fail`].
    ///
    /// # Errors
    /// The payload is not a failure that this version knows.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        match payload {
            [1, 0] => Ok(Self::NoService),
            [2, 0] => Ok(Self::Busy),
            _ => Err(FrameError::Payload(Kind::Fail)),
        }
    }
}

/// Encodes the payload of a [`Kind::Reject`] or [`Kind::Close`]. A text that is too long is
/// truncated.
pub fn encode_rejection(rejection: &Rejection) -> Bytes {
    let mut end = rejection.text.len().min(REJECTION_TEXT_BYTES_MAX);
    while !rejection.text.is_char_boundary(end) {
        end -= 1;
    }
    let mut out = Vec::with_capacity(2 + end);
    out.extend_from_slice(&rejection.code.to_le_bytes());
    out.extend_from_slice(&rejection.text.as_bytes()[..end]);
    out.into()
}

/// Decodes the payload of a [`Kind::Reject`] or [`Kind::Close`].
///
/// # Errors
/// The code is missing, or the text is not UTF-8.
pub fn decode_rejection(kind: Kind, payload: &[u8]) -> Result<Rejection, FrameError> {
    let (code, text) = payload
        .split_first_chunk()
        .ok_or(FrameError::Payload(kind))?;
    let text = std::str::from_utf8(text).map_err(|_| FrameError::Payload(kind))?;
    Ok(Rejection {
        code: u16::from_le_bytes(*code),
        text: text.to_owned(),
    })
}

/// Decodes the payload of a [`Kind::Credit`].
///
/// # Errors
/// The payload is not four bytes long.
pub fn decode_credit(payload: &[u8]) -> Result<u32, FrameError> {
    let bytes = payload
        .try_into()
        .map_err(|_| FrameError::Payload(Kind::Credit))?;
    Ok(u32::from_le_bytes(bytes))
}
