//! The encoding of the handshake's messages.
//!
//! ```text
//! "MSPR"  u16 bytes that follow  u8 type  body  u32 CRC-32C of all before it
//! Hello      u16 lowest version  u16 highest version  u8 lane  32 nonce
//! Challenge  u16 version         32 nonce
//! Proof      identity  i32 node that is looked for, or -1  32 HMAC
//! Accept     identity  32 HMAC
//! Reject     u16 reason  u16 lowest version  u16 highest version  i32 node  text cluster id
//! identity   i32 node  16 directory id  text cluster id;  text: u8 length, bytes
//! ```

use mainstem_record::{BrokerId, fields::Fields};
use uuid::Uuid;

use crate::{CLUSTER_ID_BYTES_MAX, HandshakeError, Lane};

/// The first bytes of every message.
const MAGIC: [u8; 4] = *b"MSPR";
/// The length of a message's prefix, which is the magic and the length field.
pub const PREFIX_BYTES: usize = 6;
/// The longest message, prefix included.
pub const MESSAGE_BYTES_MAX: usize = 1024;
/// The length of nonces and of proofs.
pub(super) const NONCE_BYTES: usize = 32;
/// The fewest bytes after the prefix: the type and the checksum.
const REST_BYTES_MIN: usize = 5;

/// A nonce, or a proof of the secret.
pub(super) type Bytes32 = [u8; NONCE_BYTES];

/// The identity that a node claims in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub node: BrokerId,
    /// The id of the data directory.
    pub directory_id: Uuid,
    /// The cluster id; empty while the node does not know it.
    pub cluster_id: String,
}

/// A handshake message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The first message, from the dialler.
    Hello {
        /// The dialler's lowest protocol version.
        min: u16,
        /// The dialler's highest protocol version.
        max: u16,
        lane: Lane,
        nonce: Bytes32,
    },
    /// The second message, from the listener.
    Challenge {
        /// The negotiated protocol version.
        version: u16,
        nonce: Bytes32,
    },
    /// The third message, from the dialler.
    Proof {
        identity: Identity,
        /// The node that the dialler wants to reach, if known.
        expected: Option<BrokerId>,
        /// The proof that the dialler knows the secret.
        mac: Bytes32,
    },
    /// The last message, from the listener.
    Accept {
        identity: Identity,
        /// The proof that the listener knows the secret.
        mac: Bytes32,
    },
    /// Sent by the listener instead of the second or the last message.
    Reject(Reject),
}

/// The reason for a rejection, with the details that the dialler needs for an error message. Fields
/// that do not apply to the reason are zero or empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reject {
    pub(super) reason: u16,
    pub(super) min: u16,
    pub(super) max: u16,
    pub(super) node: i32,
    pub(super) cluster_id: String,
}

// === impl Message ===

impl Message {
    /// Encodes the message, with prefix and checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(256);
        match self {
            Self::Hello {
                min,
                max,
                lane,
                nonce,
            } => {
                body.push(1);
                body.extend_from_slice(&min.to_le_bytes());
                body.extend_from_slice(&max.to_le_bytes());
                body.push(*lane as u8);
                body.extend_from_slice(nonce);
            }
            Self::Challenge { version, nonce } => {
                body.push(2);
                body.extend_from_slice(&version.to_le_bytes());
                body.extend_from_slice(nonce);
            }
            Self::Proof {
                identity,
                expected,
                mac,
            } => {
                body.push(3);
                identity.encode(&mut body);
                let expected = expected.map_or(-1, |node| node.0);
                body.extend_from_slice(&expected.to_le_bytes());
                body.extend_from_slice(mac);
            }
            Self::Accept { identity, mac } => {
                body.push(4);
                identity.encode(&mut body);
                body.extend_from_slice(mac);
            }
            Self::Reject(reject) => {
                body.push(5);
                for number in [reject.reason, reject.min, reject.max] {
                    body.extend_from_slice(&number.to_le_bytes());
                }
                body.extend_from_slice(&reject.node.to_le_bytes());
                encode_text(&reject.cluster_id, &mut body);
            }
        }

        let rest = u16::try_from(body.len() + 4).expect("all fields are bounded");
        let mut out = Vec::with_capacity(PREFIX_BYTES + usize::from(rest));
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&rest.to_le_bytes());
        out.extend_from_slice(&body);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes one whole message.
    ///
    /// # Errors
    /// The message is truncated, corrupt or has invalid fields.
    pub fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let (prefix, _) = bytes
            .split_first_chunk::<PREFIX_BYTES>()
            .ok_or(HandshakeError::Malformed("truncated"))?;
        if rest_bytes(prefix)? != bytes.len() - PREFIX_BYTES {
            return Err(HandshakeError::Malformed("length mismatch"));
        }

        let (covered, crc) = bytes
            .split_last_chunk::<4>()
            .ok_or(HandshakeError::Malformed("truncated"))?;
        if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
            return Err(HandshakeError::Malformed("checksum mismatch"));
        }

        let mut fields = Fields(&covered[PREFIX_BYTES..]);
        match Self::decode_body(&mut fields) {
            Some(message) if fields.0.is_empty() => Ok(message),
            _ => Err(HandshakeError::Malformed("invalid fields")),
        }
    }

    fn decode_body(fields: &mut Fields<'_>) -> Option<Self> {
        let [kind] = fields.take()?;
        Some(match kind {
            1 => Self::Hello {
                min: fields.u16()?,
                max: fields.u16()?,
                lane: decode_lane(fields)?,
                nonce: fields.take()?,
            },
            2 => Self::Challenge {
                version: fields.u16()?,
                nonce: fields.take()?,
            },
            3 => Self::Proof {
                identity: decode_identity(fields)?,
                expected: Some(fields.i32()?).filter(|node| *node != -1).map(BrokerId),
                mac: fields.take()?,
            },
            4 => Self::Accept {
                identity: decode_identity(fields)?,
                mac: fields.take()?,
            },
            5 => Self::Reject(Reject {
                reason: fields.u16()?,
                min: fields.u16()?,
                max: fields.u16()?,
                node: fields.i32()?,
                cluster_id: decode_text(fields)?,
            }),
            _ => return None,
        })
    }
}

/// Returns the number of bytes that follow the prefix of a message.
///
/// # Errors
/// The magic is wrong, or the announced length is out of range.
pub fn rest_bytes(prefix: &[u8; PREFIX_BYTES]) -> Result<usize, HandshakeError> {
    let [magic @ .., l0, l1] = *prefix;
    if magic != MAGIC {
        return Err(HandshakeError::Malformed(
            "wrong magic bytes, not a Mainstem cluster peer",
        ));
    }
    let rest = usize::from(u16::from_le_bytes([l0, l1]));
    if !(REST_BYTES_MIN..=MESSAGE_BYTES_MAX - PREFIX_BYTES).contains(&rest) {
        return Err(HandshakeError::Malformed("length out of range"));
    }
    Ok(rest)
}

fn encode_text(text: &str, out: &mut Vec<u8>) {
    let length = u8::try_from(text.len()).expect("cluster ids are bounded");
    out.push(length);
    out.extend_from_slice(text.as_bytes());
}

// === impl Identity ===

impl Identity {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.node.0.to_le_bytes());
        out.extend_from_slice(self.directory_id.as_bytes());
        encode_text(&self.cluster_id, out);
    }
}

fn decode_lane(fields: &mut Fields<'_>) -> Option<Lane> {
    let [byte] = fields.take()?;
    Lane::ALL.into_iter().find(|lane| *lane as u8 == byte)
}

/// Decodes a cluster id. Only characters that are safe to log are accepted.
fn decode_text(fields: &mut Fields<'_>) -> Option<String> {
    let length = fields.u8()?;
    let text = fields.slice(usize::from(length))?;
    let is_plain = text.len() <= CLUSTER_ID_BYTES_MAX
        && text
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    let text = std::str::from_utf8(text).ok()?;
    is_plain.then(|| text.to_owned())
}

fn decode_identity(fields: &mut Fields<'_>) -> Option<Identity> {
    Some(Identity {
        node: BrokerId(fields.i32()?),
        directory_id: Uuid::from_bytes(fields.take()?),
        cluster_id: decode_text(fields)?,
    })
}
