//! Decodes the remote's bytes into packets. This module does no I/O.
//!
//! A PUBLISH that is too large or illegal is reported with its topic and packet id, so that the link
//! can block at that message or pass it. A PUBLISH that is too large is not buffered.

use bytes::{Buf as _, Bytes, BytesMut};
use mainstem_mqtt::codec::{
    DecodeError, PacketId, QoS, Version, client::ServerPacket, frame, varint,
};

/// The first four bits of a PUBLISH.
const PUBLISH: u8 = 3;
/// The largest packet of any other type.
const CONTROL_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incoming {
    Packet(ServerPacket),
    /// A PUBLISH that cannot be stored.
    Unfit {
        flaw: Flaw,
        topic: String,
        qos: QoS,
        packet_id: Option<PacketId>,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    TooLarge { packet_bytes: usize },
    Malformed { error: DecodeError, body: Bytes },
}

pub(super) struct Frames {
    /// The bytes that are read and not decoded.
    pub(super) buffer: BytesMut,
    version: Version,
    publish_bytes_max: usize,
    /// The bytes that are still to come of a PUBLISH that is too large.
    discard: usize,
}

/// Decodes the header of a PUBLISH that cannot be stored. Returns `None` if `body` ends before the
/// packet id.
fn unfit(first: u8, body: &[u8], flaw: Flaw) -> Option<Result<Incoming, DecodeError>> {
    let Some(qos) = QoS::from_bits((first >> 1) & 0b11) else {
        return Some(Err(DecodeError::malformed("invalid QoS 3 in PUBLISH")));
    };
    let (length, rest) = body.split_first_chunk()?;
    let (topic, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    let packet_id = match qos {
        QoS::AtMostOnce => None,
        _ => match PacketId::new(u16::from_be_bytes(*rest.first_chunk()?)) {
            None => return Some(Err(DecodeError::protocol("packet id 0 in PUBLISH"))),
            id => id,
        },
    };
    Some(Ok(Incoming::Unfit {
        flaw,
        topic: String::from_utf8_lossy(topic).into_owned(),
        qos,
        packet_id,
    }))
}

impl Frames {
    pub(super) fn new(version: Version, publish_bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            version,
            publish_bytes_max,
            discard: 0,
        }
    }

    /// Returns the next packet in the buffer, or `None` if the packet is incomplete.
    pub(super) fn next(&mut self) -> Result<Option<Incoming>, DecodeError> {
        let discarded = self.discard.min(self.buffer.len());
        self.buffer.advance(discarded);
        self.discard -= discarded;

        let Some((&first, rest)) = self.buffer.split_first() else {
            return Ok(None);
        };
        let Some((body_bytes, length_bytes)) = varint::read(rest)? else {
            return Ok(None);
        };
        let frame_bytes = 1 + length_bytes + body_bytes as usize;
        let is_publish = first >> 4 == PUBLISH;

        if !is_publish && frame_bytes > CONTROL_BYTES_MAX {
            return Err(DecodeError::protocol("packet is too large"));
        }
        if is_publish && frame_bytes > self.publish_bytes_max {
            let body = rest.get(length_bytes..).unwrap_or_default();
            let whole = body.get(..body_bytes as usize);
            let flaw = Flaw::TooLarge {
                packet_bytes: frame_bytes,
            };
            return match unfit(first, whole.unwrap_or(body), flaw) {
                None if whole.is_some() => Err(DecodeError::malformed("truncated PUBLISH")),
                None => Ok(None),
                Some(found) => {
                    self.discard = frame_bytes;
                    found.map(Some)
                }
            };
        }

        let Some(frame) = frame::split(&mut self.buffer, u32::MAX)? else {
            return Ok(None);
        };
        let body = frame.body.clone();
        match ServerPacket::decode(frame, self.version) {
            Ok(packet) => Ok(Some(Incoming::Packet(packet))),
            Err(error) if is_publish => {
                let flaw = Flaw::Malformed {
                    error,
                    body: body.clone(),
                };
                unfit(first, &body, flaw).ok_or(error)?.map(Some)
            }
            Err(error) => Err(error),
        }
    }
}

/// Decodes `input` as a remote's bytes in both versions, whole and in pieces. Returns a summary of
/// the outcome, by which the fuzzer distinguishes inputs.
///
/// # Panics
/// If the pieces give other packets than the whole, or too much is held.
pub fn fuzz(input: &[u8]) -> String {
    let decode = |version, piece: usize| {
        let mut frames = Frames::new(version, 64);
        let mut packets = Vec::new();
        for piece in input.chunks(piece) {
            frames.buffer.extend_from_slice(piece);
            loop {
                match frames.next() {
                    Ok(Some(packet)) => packets.push(packet),
                    Ok(None) => break,
                    Err(error) => return (packets, Some(error)),
                }
            }
            assert!(frames.buffer.len() <= CONTROL_BYTES_MAX);
        }
        (packets, None)
    };
    let outcomes = [Version::V311, Version::V5].map(|version| {
        let whole = decode(version, usize::MAX);
        assert_eq!(whole, decode(version, 7));
        (whole.0.len().min(4), whole.1)
    });
    format!("{outcomes:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publish_above_the_limit_is_read_past_without_being_held() {
        let mut frames = Frames::new(Version::V311, 64);
        // QoS 1, 16,384 bytes, the topic `t`, packet id 9.
        frames
            .buffer
            .extend_from_slice(b"\x32\x80\x80\x01\x00\x01t\x00\x09");
        let Ok(Some(Incoming::Unfit {
            flaw, packet_id, ..
        })) = frames.next()
        else {
            panic!("not reported");
        };
        assert_eq!(
            flaw,
            Flaw::TooLarge {
                packet_bytes: 16_388
            }
        );
        assert_eq!(packet_id, PacketId::new(9));
        for _ in 0..16_384 - 5 {
            frames.buffer.extend_from_slice(b"\xd0");
            assert_eq!((frames.next(), frames.buffer.len()), (Ok(None), 0));
        }
        frames.buffer.extend_from_slice(b"\xd0\x00\x20\xff\xff\x7f");
        assert_eq!(
            frames.next(),
            Ok(Some(Incoming::Packet(ServerPacket::PingResp)))
        );
        assert!(frames.next().is_err());
    }
}
