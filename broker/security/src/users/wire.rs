//! The bodies of [`Service::USERS`](mainstem_peers::Service::USERS), encoded as records are.
//!
//! ```text
//! request    u8 version (1), varint seen, varint count, each: text name, optional bytes value
//! response   u8 version (1), varint end, varint count, each: u8 1 if it is stored, else 0
//! ```

use bytes::Bytes;
use mainstem_broker_core::codec::{self, Reader, Writer, layout};
use mainstem_record::Offset;

const VERSION: u8 = 1;

/// Writes, each of which holds only if its user has not changed at or after `seen`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) seen: Offset,
    /// The names with the new values. `None` removes the user.
    pub(super) writes: Vec<(String, Option<Bytes>)>,
}

/// The outcome of a request's writes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Response {
    /// The offset below which the stored writes lie, and also the changes that other writes
    /// conflict with.
    pub(super) end: Offset,
    pub(super) stored: Vec<bool>,
}

layout! {
    struct Request { seen, writes }
    struct Response { end, stored }
}

// === impl Request ===

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    pub(super) fn decode(body: &Bytes) -> Option<Self> {
        codec::decode_shared(VERSION, body)
    }
}

// === impl Response ===

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        codec::decode(VERSION, body)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::Golden;

    use super::*;

    #[test]
    fn bodies_round_trip_and_truncated_ones_are_rejected() {
        let value = Some(Bytes::from_static(b"value"));
        let request = Request {
            seen: Offset(300),
            writes: vec![("a".to_owned(), value), ("b".to_owned(), None)],
        };
        let body = request.encode();
        assert!(Request::decode(&body) == Some(request));
        assert!((0..body.len()).all(|end| Request::decode(&body.slice(..end)).is_none()));
        let response = Response {
            end: Offset(302),
            stored: vec![true, false],
        };
        assert_eq!(Response::decode(&response.encode()), Some(response));
    }

    #[test]
    fn golden_users() {
        let request = Request {
            seen: Offset(300),
            writes: vec![
                ("a".to_owned(), Some("value".into())),
                ("b".to_owned(), None),
            ],
        };
        let response = Response {
            end: Offset(302),
            stored: vec![true, false],
        };
        let mut golden = Golden::default();
        golden.pin("request", &request, Request::encode, Request::decode);
        golden.pin("response", &response, Response::encode, |body| {
            Response::decode(body)
        });
        golden.check(env!("CARGO_MANIFEST_DIR"), "users");
    }
}
