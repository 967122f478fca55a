//! The server's binary frames, which are final and unmasked.
//!
//! ```text
//! frame   0x82, length, payload
//! length  u8 up to 125; or 126 and a u16; or 127 and a u64
//! ```

use bytes::BytesMut;

const BINARY: u8 = 0x82;
const LENGTH_IS_U16: u8 = 126;
const LENGTH_IS_U64: u8 = 127;

/// The place in the server's frames up to which a stream has been written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FramePosition {
    #[default]
    BetweenFrames,
    AtLength,
    InExtendedLength {
        bytes_left: u8,
        length: usize,
    },
    InPayload {
        bytes_left: usize,
    },
}

/// Inserts the header of a frame with `payload_bytes` into `buffer`, before the byte at `start`.
pub(crate) fn insert_frame_header(buffer: &mut BytesMut, start: usize, payload_bytes: usize) {
    match payload_bytes {
        0..=125 => insert(buffer, start, [BINARY, payload_bytes as u8]),
        126..=0xFFFF => {
            let [high, low] = (payload_bytes as u16).to_be_bytes();
            insert(buffer, start, [BINARY, LENGTH_IS_U16, high, low]);
        }
        _ => {
            insert(buffer, start, (payload_bytes as u64).to_be_bytes());
            insert(buffer, start, [BINARY, LENGTH_IS_U64]);
        }
    }
}

fn insert<const N: usize>(buffer: &mut BytesMut, start: usize, bytes: [u8; N]) {
    let end = buffer.len();
    buffer.extend_from_slice(&bytes);
    buffer.copy_within(start..end, start + N);
    buffer[start..start + N].copy_from_slice(&bytes);
}

// === impl FramePosition ===

impl FramePosition {
    /// The number of bytes that certainly belong to the current frame.
    pub(super) fn known_bytes_left(self) -> usize {
        match self {
            Self::BetweenFrames => 0,
            Self::AtLength => 1,
            Self::InExtendedLength { bytes_left, .. } => bytes_left.into(),
            Self::InPayload { bytes_left } => bytes_left,
        }
    }

    /// Moves past bytes that have been written.
    pub(super) fn advance(&mut self, mut written: &[u8]) {
        while let [byte, rest @ ..] = written {
            let (next, rest) = match *self {
                Self::BetweenFrames => (Self::AtLength, rest),
                Self::AtLength => match *byte {
                    LENGTH_IS_U16 => (Self::in_length(2, 0), rest),
                    LENGTH_IS_U64 => (Self::in_length(8, 0), rest),
                    length => (Self::in_payload(length.into()), rest),
                },
                Self::InExtendedLength { bytes_left, length } => {
                    let length = (length << 8) | usize::from(*byte);
                    (Self::in_length(bytes_left - 1, length), rest)
                }
                Self::InPayload { bytes_left } => {
                    let (payload, rest) = written.split_at(bytes_left.min(written.len()));
                    (Self::in_payload(bytes_left - payload.len()), rest)
                }
            };

            *self = next;
            written = rest;
        }
    }

    fn in_length(bytes_left: u8, length: usize) -> Self {
        match bytes_left {
            0 => Self::in_payload(length),
            _ => Self::InExtendedLength { bytes_left, length },
        }
    }

    fn in_payload(bytes_left: usize) -> Self {
        match bytes_left {
            0 => Self::BetweenFrames,
            _ => Self::InPayload { bytes_left },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_has_the_shortest_length_and_the_position_finds_the_end_of_its_frame() {
        for (payload_bytes, header) in [
            (2, &[0x82, 2][..]),
            (125, &[0x82, 125]),
            (126, &[0x82, 126, 0, 126]),
            (65_535, &[0x82, 126, 255, 255]),
            (65_536, &[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let payload: Vec<u8> = (0..=255).cycle().take(payload_bytes).collect();
            let mut buffer = BytesMut::from(&b"earlier"[..]);
            buffer.extend_from_slice(&payload);
            insert_frame_header(&mut buffer, 7, payload_bytes);
            assert_eq!(buffer, [&b"earlier"[..], header, &payload].concat());

            let frame = &buffer[7..];
            let mut position = FramePosition::default();
            for (at, byte) in frame.iter().enumerate() {
                position.advance(&[*byte]);
                let bytes_left = frame.len() - at - 1;
                assert!(position.known_bytes_left() <= bytes_left);
                assert_eq!(position.known_bytes_left() == 0, bytes_left == 0);
            }

            position.advance(&frame.repeat(3));
            assert_eq!(position, FramePosition::BetweenFrames);
        }
    }
}
