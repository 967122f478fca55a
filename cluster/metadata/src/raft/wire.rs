//! The message bodies that nodes of the quorum exchange.
//!
//! ```text
//! request: version u8 | kind u8 | cluster id length u8 | cluster id | JSON length u32 BE | JSON | raw
//! answer:  version u8 | JSON
//! ```
//! `raw` is the data of a snapshot chunk. A request with an unknown version or kind, or from
//! another cluster, is rejected with a message that says so. Lengths are checked against the body
//! before anything is read, and the transport bounds the body itself ([`BODY_BYTES_MAX`]).

use bytes::Bytes;
use mainstem_peers::{
    codec::{
        Input, Output,
        plain::{Reader, Writer},
    },
    layout,
};
use mainstem_record::fields::read_slice;
use serde::{Serialize, de::DeserializeOwned};

use crate::transport::{BODY_BYTES_MAX, Purpose};

/// The version that this build speaks.
pub(crate) const WIRE_VERSION: u8 = 1;

/// The type of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Raft's vote request.
    Vote,
    /// Raft's append request, which may have no entries.
    Append,
    /// A chunk of a Raft snapshot.
    Snapshot,
    /// Asks whether a vote would be granted, without changing anything.
    PreVote,
    /// A command for the leader to commit.
    Propose,
    /// Asks for the index that must be applied for a linearizable read.
    ReadIndex,
    /// Asks for the receiver's identity and cluster membership.
    Hello,
    /// Binds a blank node to a cluster that is being bootstrapped.
    Found,
    /// Admits a node to the cluster, or updates the node's address.
    Join,
    /// Asserts that the sender is the leader.
    Heartbeat,
    /// Removes a node from the quorum permanently.
    Remove,
}

/// A request whose header is decoded.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) kind: Kind,
    /// The sender's cluster id. Empty if the sender has no cluster yet.
    pub(crate) cluster_id: String,
    json: Bytes,
    pub(crate) raw: Bytes,
}

/// The reason why a body cannot be decoded or encoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("unsupported message version {0}; this build supports version {WIRE_VERSION}")]
    Version(u8),
    #[error("unknown request type {0}")]
    Kind(u8),
    #[error("message is truncated")]
    Short,
    #[error("message of {0} bytes is too large")]
    Large(usize),
    #[error("raft term {0} is implausibly high")]
    Term(u64),
    #[error("malformed message: {0}")]
    Json(#[from] serde_json::Error),
}

/// The fields of a request that follow the version and the kind, up to the raw data.
struct Payload<'a> {
    cluster_id: &'a [u8],
    json: &'a [u8],
}

/// The encoding of bytes after their length as a `u8`.
struct ShortBytes;

/// The encoding of bytes after their length as a `u32`.
struct LongBytes;

// The number of a kind never changes its meaning.
layout! {
    enum Kind {
        1 => Vote,
        2 => Append,
        3 => Snapshot,
        4 => PreVote,
        5 => Propose,
        6 => ReadIndex,
        7 => Hello,
        8 => Found,
        9 => Join,
        10 => Heartbeat,
        11 => Remove,
    }
    struct Payload<'a> { cluster_id with ShortBytes, json with LongBytes }
}

impl ShortBytes {
    /// Writes `bytes`, whose length [`request`] has checked.
    fn write(bytes: &[u8], writer: &mut Writer) {
        writer.put(&u8::try_from(bytes.len()).unwrap_or(u8::MAX));
        writer.put_raw(bytes);
    }

    fn read<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
        let length: u8 = reader.get()?;
        read_slice(&mut reader.0, length.into())
    }
}

impl LongBytes {
    fn write(bytes: &[u8], writer: &mut Writer) {
        writer.begin_list(bytes);
        writer.put_raw(bytes);
    }

    fn read<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
        let length: u32 = reader.get()?;
        read_slice(&mut reader.0, length.try_into().ok()?)
    }
}

// === impl Kind ===

impl Kind {
    /// Returns the transport's class for this kind of request.
    pub(crate) fn purpose(self) -> Purpose {
        match self {
            Self::Vote | Self::PreVote | Self::Heartbeat => Purpose::Vote,
            Self::Append => Purpose::Append,
            Self::Snapshot => Purpose::Snapshot,
            Self::Propose | Self::ReadIndex | Self::Remove => Purpose::Propose,
            Self::Hello | Self::Found | Self::Join => Purpose::Join,
        }
    }

    /// Returns whether a node that belongs to no cluster yet may send this kind of request.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Self::Hello | Self::Found | Self::Join)
    }
}

// === impl Request ===

impl Request {
    pub(crate) fn decode(body: Bytes) -> Result<Self, WireError> {
        let [version, code, _, ..] = body[..] else {
            return Err(WireError::Short);
        };
        if version != WIRE_VERSION {
            return Err(WireError::Version(version));
        }
        let mut reader = Reader(&body[1..]);
        let kind = reader.get().ok_or(WireError::Kind(code))?;
        let payload: Payload<'_> = reader.get().ok_or(WireError::Short)?;
        Ok(Self {
            kind,
            cluster_id: String::from_utf8_lossy(payload.cluster_id).into_owned(),
            json: body.slice_ref(payload.json),
            raw: body.slice_ref(reader.0),
        })
    }

    /// Decodes the request's JSON payload.
    pub(crate) fn value<T: DeserializeOwned>(&self) -> Result<T, WireError> {
        Ok(serde_json::from_slice(&self.json)?)
    }
}

/// Encodes the body of a request.
pub(crate) fn request<T: Serialize>(
    kind: Kind,
    cluster_id: &str,
    value: &T,
    raw: &[u8],
) -> Result<Bytes, WireError> {
    encode_request(kind, cluster_id, &serde_json::to_vec(value)?, raw)
}

fn encode_request(
    kind: Kind,
    cluster_id: &str,
    json: &[u8],
    raw: &[u8],
) -> Result<Bytes, WireError> {
    let total = json
        .len()
        .saturating_add(raw.len())
        .saturating_add(cluster_id.len() + 7);
    if total > BODY_BYTES_MAX || cluster_id.len() > usize::from(u8::MAX) {
        return Err(WireError::Large(total));
    }
    let cluster_id = cluster_id.as_bytes();
    let mut writer = Writer(Vec::with_capacity(total));
    writer.put(&WIRE_VERSION).put(&kind);
    writer.put(&Payload { cluster_id, json }).put_raw(raw);
    Ok(writer.0.into())
}

/// Encodes the body of a response.
pub(crate) fn answer<T: Serialize>(value: &T) -> Result<Bytes, WireError> {
    let mut body = vec![WIRE_VERSION];
    serde_json::to_writer(&mut body, value)?;
    if body.len() > BODY_BYTES_MAX {
        return Err(WireError::Large(body.len()));
    }
    Ok(body.into())
}

/// Decodes the body of a response.
pub(crate) fn read_answer<T: DeserializeOwned>(body: &Bytes) -> Result<T, WireError> {
    match body.split_first() {
        Some((&WIRE_VERSION, json)) => Ok(serde_json::from_slice(json)?),
        Some((version, _)) => Err(WireError::Version(*version)),
        None => Err(WireError::Short),
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::Golden;

    use super::*;

    const KINDS: [Kind; 11] = [
        Kind::Vote,
        Kind::Append,
        Kind::Snapshot,
        Kind::PreVote,
        Kind::Propose,
        Kind::ReadIndex,
        Kind::Hello,
        Kind::Found,
        Kind::Join,
        Kind::Heartbeat,
        Kind::Remove,
    ];

    #[test]
    fn golden_raft_envelope() {
        let recode = |body: &Bytes| {
            let read = Request::decode(body.clone())?;
            encode_request(read.kind, &read.cluster_id, &read.json, &read.raw)
        };
        let recode = |body: &Bytes| recode(body).map_err(|error| error.to_string());
        let mut golden = Golden::default();
        for kind in KINDS {
            let body = request(kind, "cluster", &[1, 2], b"raw").expect("small");
            golden.pin_body(&format!("{kind:?}"), &body, recode);
        }
        let blank = request(Kind::Hello, "", &7, b"").expect("small");
        golden.pin_body("blank", &blank, recode);
        let encode = |value: &bool| answer(value).expect("small");
        golden.pin("answer", &true, encode, |body| read_answer(body).ok());
        golden.check(env!("CARGO_MANIFEST_DIR"), "raft_envelope");
    }

    #[test]
    fn requests_come_out_as_they_went_in() {
        for kind in KINDS {
            let body = request(kind, "cluster", &vec![1u8, 2], b"raw").expect("small");
            let read = Request::decode(body).expect("whole");
            assert_eq!((read.kind, read.cluster_id.as_str()), (kind, "cluster"));
            assert_eq!(read.value::<Vec<u8>>().expect("JSON"), [1, 2]);
            assert_eq!(&read.raw[..], b"raw");
        }
    }

    #[test]
    fn hostile_bodies_are_refused() {
        let good = request(Kind::Join, "c", &7u8, b"").expect("small");
        for len in 0..good.len() {
            let cut = good.slice(..len);
            assert!(Request::decode(cut).is_err(), "cut at {len}");
        }
        let mut other = good.to_vec();
        other[0] = 2;
        let error = Request::decode(other.into()).expect_err("version 2");
        assert!(error.to_string().contains("version 2"), "{error}");
        let mut other = good.to_vec();
        other[1] = 200;
        assert!(Request::decode(other.into()).is_err());
        let huge = vec![1, 9, 0, 0xff, 0xff, 0xff, 0xff];
        assert!(Request::decode(huge.into()).is_err());
        assert!(read_answer::<u8>(&Bytes::new()).is_err());
        let large = vec![0; BODY_BYTES_MAX];
        assert!(request(Kind::Snapshot, "", &0u8, &large).is_err());
    }
}
