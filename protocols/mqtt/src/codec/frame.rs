//! Splits a byte stream into frames, each of which holds one packet. No other part of the codec
//! sees incomplete packets.

use bytes::{Buf, Bytes, BytesMut};

use super::{DecodeError, ReasonCode, packet::PacketType, varint};

/// The result of looking for a packet at the start of a buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// The packet is incomplete.
    NeedMore {
        /// The number of bytes that the buffer must hold before the next check. The packet limit
        /// bounds this number, so reserving that much is safe.
        buffer_bytes: usize,
    },
    /// The buffer starts with a complete packet.
    Ready {
        /// The size of the fixed header: type, flags and remaining length.
        header_bytes: usize,
        /// The size of the packet, including the header.
        frame_bytes: usize,
    },
}

/// One packet's bytes: the first byte, and everything after the remaining length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Packet type (high four bits) and flags (low four).
    pub first: u8,
    /// The variable header and the payload, exactly as long as the remaining length.
    pub body: Bytes,
}

impl Frame {
    /// The packet type, or `None` for the reserved type 0.
    pub fn packet_type(&self) -> Option<PacketType> {
        PacketType::from_bits(self.first >> 4)
    }

    /// The four flag bits.
    pub fn flags(&self) -> u8 {
        self.first & 0x0F
    }
}

/// Looks for a packet at the start of `buffer`, without copying or allocating.
///
/// # Errors
/// Malformed (0x81) for the reserved type 0 or an illegal remaining length, packet too large (0x95) for
/// more than `packet_bytes_max` bytes (header included), as soon as the length is known.
pub fn check(buffer: &[u8], packet_bytes_max: u32) -> Result<Check, DecodeError> {
    let Some((first, rest)) = buffer.split_first() else {
        return Ok(Check::NeedMore { buffer_bytes: 2 });
    };
    if first >> 4 == 0 {
        return Err(DecodeError::malformed("packet type 0 is reserved"));
    }

    let Some((remaining, length_bytes)) = varint::read(rest)? else {
        return Ok(Check::NeedMore {
            buffer_bytes: buffer.len() + 1,
        });
    };
    let header_bytes = 1 + length_bytes;
    let frame_bytes = header_bytes + remaining as usize;

    if frame_bytes > packet_bytes_max as usize {
        return Err(DecodeError::new(
            ReasonCode::PACKET_TOO_LARGE,
            "packet exceeds the server's maximum packet size",
        ));
    }
    if buffer.len() < frame_bytes {
        return Ok(Check::NeedMore {
            buffer_bytes: frame_bytes,
        });
    }

    Ok(Check::Ready {
        header_bytes,
        frame_bytes,
    })
}

/// Like [`check`], for the first packet of a connection. Rejects anything but a CONNECT by the
/// first byte, so that an unauthenticated peer cannot make the server wait for another packet.
///
/// # Errors
/// The errors of [`check`]. Malformed (0x81) for a CONNECT with QoS 3 and for the reserved type 0.
/// Protocol error (0x82) for other packets.
pub fn check_first(buffer: &[u8], packet_bytes_max: u32) -> Result<Check, DecodeError> {
    if let Some(&first) = buffer.first() {
        match PacketType::from_bits(first >> 4) {
            // MQTT 3.1 ignores the flags. But it has no QoS 3, and the first byte of a TLS
            // handshake reads as a CONNECT with QoS 3.
            Some(PacketType::Connect) if first & 0b0110 != 0b0110 => {}
            Some(PacketType::Connect) => {
                return Err(DecodeError::malformed(
                    "reserved flags are set in the fixed header",
                ));
            }
            Some(_) => return Err(DecodeError::protocol("first packet is not CONNECT")),
            None => return Err(DecodeError::malformed("packet type 0 is reserved")),
        }
    }
    check(buffer, packet_bytes_max)
}

/// Removes one packet from the start of `buffer`, or returns `None` if the packet is incomplete.
/// The frame shares the buffer's memory.
///
/// # Errors
/// The errors of [`check`]. The buffer is then unchanged.
pub fn split(buffer: &mut BytesMut, packet_bytes_max: u32) -> Result<Option<Frame>, DecodeError> {
    let checked = check(buffer, packet_bytes_max)?;
    Ok(take(buffer, checked))
}

/// Like [`split`], for the first packet of a connection. See [`check_first`].
///
/// # Errors
/// The errors of [`check_first`]. The buffer is then unchanged.
pub fn split_first(
    buffer: &mut BytesMut,
    packet_bytes_max: u32,
) -> Result<Option<Frame>, DecodeError> {
    let checked = check_first(buffer, packet_bytes_max)?;
    Ok(take(buffer, checked))
}

fn take(buffer: &mut BytesMut, checked: Check) -> Option<Frame> {
    let Check::Ready {
        header_bytes,
        frame_bytes,
    } = checked
    else {
        return None;
    };
    // A split would allocate a reference count, which a packet that fills the buffer may not need.
    let mut body = if buffer.capacity() == frame_bytes {
        std::mem::take(buffer).freeze()
    } else {
        buffer.split_to(frame_bytes).freeze()
    };
    let first = body.first().copied()?;
    body.advance(header_bytes);
    Some(Frame { first, body })
}
