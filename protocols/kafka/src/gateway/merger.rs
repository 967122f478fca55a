//! The typed steps of a relayed request: decoding, splitting, merging and encoding.
//!
//! Some thirty APIs are relayed, and a generic async function would be compiled once for each API.
//! So the code that waits for brokers sees only bytes, through the trait [`Relay`].

use bytes::Bytes;

use super::{
    decode_response, encode_body,
    ranks::Ranks,
    split::{Parts, Relayed},
};
use crate::{chain::Chain, connection::End, context::Call, handlers};

/// One relayed request, from the request's body to the response's frame.
pub(super) trait Relay: Send {
    /// Splits the request, and returns the encoded part for each broker.
    fn split(&mut self, call: &Call<'_>) -> Result<Parts<Bytes>, End>;

    /// Adds the response to one part. `frame` excludes the length prefix.
    fn merge(&mut self, call: &Call<'_>, frame: Bytes) -> Result<(), End>;

    /// Adds the API's response to a part that no broker has responded to. Returns `false` if the
    /// API has none, so that the gateway's own handler must respond.
    fn merge_incomplete(&mut self, call: &Call<'_>) -> bool;

    /// Returns the frame of the merged response.
    fn respond(self: Box<Self>, call: &Call<'_>, correlation: i32) -> Result<Chain, End>;
}

/// The [`Relay`] of the API whose request is `R`.
pub(super) struct Merger<R: Relayed> {
    /// The request; `None` after the split.
    request: Option<R>,
    /// The order of the request's items, or `None` if the request has only one part.
    ranks: Option<Ranks>,
    merged: Option<R::Response>,
}

// === impl Merger ===

impl<R: Relayed> Merger<R> {
    /// Decodes a request whose body has passed the gate.
    pub(super) fn decode(version: i16, body: Bytes) -> Result<Box<dyn Relay>, End> {
        Ok(Box::new(Self {
            request: Some(handlers::decode(version, body)?),
            ranks: None,
            merged: None,
        }))
    }

    fn add(&mut self, part: R::Response) {
        match &mut self.merged {
            Some(merged) => R::merge(merged, part),
            None => self.merged = Some(part),
        }
    }
}

impl<R: Relayed> Relay for Merger<R> {
    fn split(&mut self, call: &Call<'_>) -> Result<Parts<Bytes>, End> {
        let request = self
            .request
            .take()
            .expect("`scatter` splits a request once");
        let ranks = request.ranks();
        let mut bodies = Vec::new();
        for (broker, part) in request.split(call) {
            bodies.push((broker, encode_body(call.version, &part)?));
        }
        self.ranks = (bodies.len() > 1).then_some(ranks);
        Ok(bodies)
    }

    fn merge(&mut self, call: &Call<'_>, frame: Bytes) -> Result<(), End> {
        self.add(decode_response(call.version, frame)?);
        Ok(())
    }

    fn merge_incomplete(&mut self, call: &Call<'_>) -> bool {
        let Some(part) = R::incomplete(call) else {
            return false;
        };
        self.add(part);
        true
    }

    fn respond(self: Box<Self>, call: &Call<'_>, correlation: i32) -> Result<Chain, End> {
        let mut response = self.merged.unwrap_or_default();
        if let Some(ranks) = &self.ranks {
            R::sort(&mut response, ranks);
        }
        R::finish(call, &mut response);
        R::set_throttle(&mut response, call.throttle.time_ms());
        handlers::encode(call.version, correlation, &response)
    }
}
