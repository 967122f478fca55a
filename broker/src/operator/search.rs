//! The request and response types for searching and summarising records.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::api::Excerpt;

/// The maximum number of fields that one read may request.
pub const FIELDS_MAX: usize = 16;

/// The conditions of a read on the records' content. The default selects every record and decodes
/// none.
#[derive(Debug, Clone, Default)]
pub struct Search {
    /// Only records whose value, MQTT topic, key or headers contain this text.
    pub text: Option<String>,
    /// Only records whose payload meets this comparison, such as `celsius>30`.
    pub condition: Option<String>,
    /// The paths of the fields to return with each record, at most [`FIELDS_MAX`].
    pub fields: Vec<String>,
    /// The encoding of payloads. If set, each binary payload is also returned as JSON.
    pub decode: Option<Encoding>,
}

/// The encoding of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encoding {
    /// Detects JSON, or a map or an array in CBOR or MessagePack.
    Auto,
    Json,
    Cbor,
    Msgpack,
}

/// A binary payload as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Decoded {
    /// CBOR or MessagePack.
    pub encoding: Encoding,
    /// The JSON as text, so that a reader need not round large integers.
    pub json: Excerpt,
}

/// The rules for grouping records into each [`Summary`].
#[derive(Debug, Clone)]
pub struct Grouping {
    /// The field to measure. Records in which the field is not a number are skipped.
    pub field: Option<String>,
    /// If set, records are also grouped by time, in steps of this positive length since the Unix
    /// epoch.
    pub step_ms: Option<i64>,
    /// If true, all records are grouped under the empty name.
    pub is_merged: bool,
}

/// A partial aggregate of the records with one name and time step. The reader must add up summaries
/// with the same name and step.
#[derive(Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The MQTT topic, or else the start of the key.
    pub name: String,
    /// The start of the time step, or 0 without steps.
    pub time_ms: i64,
    /// The number of records.
    pub count: u64,
    /// The latest timestamp.
    pub last_ms: i64,
    /// The value with the latest timestamp. `None` for a tombstone, and if a field is measured.
    pub value: Option<Excerpt>,
    /// `value` as JSON, if the value is binary and not truncated.
    pub decoded: Option<Decoded>,
    /// `None` unless a field is measured.
    pub numbers: Option<Numbers>,
}

/// The statistics of a numeric field.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Numbers {
    pub min: f64,
    pub max: f64,
    pub mean: f64,
    /// The value with the latest timestamp.
    pub last: f64,
}

impl FromStr for Encoding {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "json" => Ok(Self::Json),
            "cbor" => Ok(Self::Cbor),
            "msgpack" => Ok(Self::Msgpack),
            _ => Err("expected auto, json, cbor or msgpack"),
        }
    }
}
