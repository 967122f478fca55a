//! The bodies of [`Service::USERS`](mainstem_peers::Service::USERS), encoded as records are.
//!
//! ```text
//! request    u8 version (1), varint seen, varint count, each: text name, optional bytes value
//! response   u8 version (1), varint end, varint count, each: u8 1 if it is stored, else 0
//! ```

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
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

fn reader(body: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader::new(body);
    (reader.u8()? == VERSION).then_some(reader)
}

// === impl Request ===

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(VERSION);
        writer.offset(self.seen).varint(self.writes.len() as u64);
        for (name, value) in &self.writes {
            writer
                .text(name)
                .optional(value.as_deref(), |writer, value| {
                    writer.bytes(value);
                });
        }
        writer.finish()
    }

    pub(super) fn decode(body: &Bytes) -> Option<Self> {
        let mut reader = reader(body)?;
        let seen = reader.offset()?;
        let writes = reader.list(|reader| {
            let name = reader.text()?.to_owned();
            let value = reader.optional(Reader::bytes)?;
            Some((name, value.map(|value| body.slice_ref(value))))
        })?;
        Some(Self { seen, writes })
    }
}

// === impl Response ===

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(VERSION);
        writer.offset(self.end).varint(self.stored.len() as u64);
        for is_stored in &self.stored {
            writer.u8(u8::from(*is_stored));
        }
        writer.finish()
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let mut reader = reader(body)?;
        Some(Self {
            end: reader.offset()?,
            stored: reader.list(Reader::bool)?,
        })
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
