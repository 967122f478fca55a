//! Decodes Sparkplug B payloads, and resolves their aliases. No I/O.
//!
//! An edge node or a device declares its metrics in a *birth*. Its later messages usually name a
//! metric only by a number, the *alias*, and leave the type out. The next birth may assign the
//! aliases differently, so a value gets no name rather than one from a birth that may be outdated.
//!
//! ```text
//!   topic.rs     spBv1.0/GROUP/TYPE/NODE[/DEVICE]
//!   message.rs   the Protobuf messages, by their field numbers, and compression
//!   birth.rs     the names and types that one birth declares
//!   value.rs     from a typed value to JSON
//!   tables.rs    the births of one partition, which turn its messages into readings
//!   numbering.rs the gaps in the sequence numbers, each of which may hide a birth
//!   sequence.rs  the signs of a repeat or a step of the clock in those numbers
//!   history.rs   the times at which a sender had other aliases
//!   replay.rs    the messages that may be repeats although they are not older than their birth
//!   eviction.rs  the choice of the births that full tables forget
//! ```

mod birth;
mod eviction;
mod history;
mod message;
mod numbering;
mod replay;
mod sequence;
mod tables;
mod topic;
mod value;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

pub use self::{
    birth::Birth,
    eviction::shrink_together,
    message::{expanded_bytes, is_costly, timestamp_of},
    numbering::{Numbering, Stamp, Verdict},
    sequence::Continuity,
    tables::{Decoded, Reading, Receipt, Tables},
    topic::{Kind, Topic, route_may_split},
};
use self::{message::Payload, value::Converter};

/// The largest payload, before and after decompression.
const PAYLOAD_BYTES_MAX: usize = 8 << 20;
/// The most memory for the decoded values of one payload, and for the table of one birth.
const DECODED_BYTES_MAX: usize = 32 << 20;
/// The memory that a metric takes besides its name and its value.
const METRIC_BYTES: usize = 192;
/// The deepest nesting of templates.
const DEPTH_MAX: usize = 16;

/// The reason why a payload or one of its metrics cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("not a Sparkplug B payload")]
    Malformed,
    #[error("the payload is too large or nested too deeply")]
    TooLarge,
    #[error("no known birth declares the metric")]
    Undeclared,
}

/// The bytes of memory that decoding one payload may still take.
struct Budget(usize);

impl Budget {
    fn new() -> Self {
        Self(DECODED_BYTES_MAX)
    }

    fn spend(&mut self, bytes: usize) -> Result<(), Error> {
        self.0 = self.0.checked_sub(bytes).ok_or(Error::TooLarge)?;
        Ok(())
    }
}

/// Returns a whole payload as JSON, with the values under `metrics` by name. `birth` is the sender's
/// last birth before the message. Without it, a metric may be named as `alias 7`.
pub fn to_json(payload: &[u8], birth: Option<&Birth>) -> Result<Value, Error> {
    let expanded = message::expand(payload)?;
    let payload = Payload::parse(&expanded)?;
    let unknown = Birth::default();
    let birth = birth.filter(|birth| !birth.is_newer_than(&expanded));
    let table = &birth.unwrap_or(&unknown).table;
    let mut converter = Converter::lenient();
    let mut json = Map::new();
    for (name, value) in [
        ("timestamp", payload.timestamp.map(Value::from)),
        ("seq", payload.seq.map(Value::from)),
        ("uuid", payload.uuid.map(Value::from)),
        (
            "body",
            payload.body.map(|body| STANDARD.encode(body).into()),
        ),
    ] {
        json.extend(value.map(|value| (name.to_owned(), value)));
    }
    converter.add_metrics(&expanded, table, 0, &mut json)?;
    Ok(json.into())
}

#[cfg(test)]
mod tests;
