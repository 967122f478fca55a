//! The request and response types for searching and summarising records.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::operator::{Excerpt, Numbers, RecordPage};

/// The maximum number of payload fields that one read of records may extract.
pub const FIELDS_MAX: usize = 16;

/// The conditions of a read on the records' content. The default selects every record and decodes
/// none.
#[derive(Debug, Clone, Default)]
pub struct Search {
    /// Only records whose value, MQTT topic, key or headers contain this text.
    pub text: Option<String>,
    /// Only records that the MQTT client with this id has published.
    pub publisher: Option<String>,
    /// True if a forward read from a time takes every record from the first one of that time on, as
    /// a Kafka consumer does. Otherwise the read skips the records with an earlier timestamp.
    pub is_seek: bool,
    /// Only records whose payload meets this condition, such as `celsius>30 and humidity<50`.
    pub condition: Option<String>,
    /// The paths of the fields to return with each record, at most [`FIELDS_MAX`].
    pub fields: Vec<String>,
    /// The encoding of payloads. If set, each binary payload is also returned as JSON.
    pub decode: Option<Encoding>,
    /// If set, pages are bounded by bytes instead of by a number of items, and a record may lack the
    /// other parts.
    pub parts: Option<Parts>,
}

/// The parts of each record that a reader needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parts(u8);

impl Parts {
    /// Whole records or summaries.
    pub const ALL: Self = Self(u8::MAX);
    /// The Kafka topic, the partition, the offset and the timestamp.
    pub const POSITION: Self = Self(1);
    pub const MQTT_TOPIC: Self = Self(1 << 1);
    pub const KEY: Self = Self(1 << 2);
    pub const VALUE: Self = Self(1 << 3);
    pub const DECODED: Self = Self(1 << 4);

    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl FromStr for Parts {
    type Err = &'static str;

    fn from_str(list: &str) -> Result<Self, Self::Err> {
        if list == "all" {
            return Ok(Self::ALL);
        }

        let mut parts = Self(0);
        for name in list.split_terminator(',') {
            let part = match name.trim() {
                "position" => Self::POSITION,
                "mqtt_topic" => Self::MQTT_TOPIC,
                "key" => Self::KEY,
                "value" => Self::VALUE,
                "decoded" => Self::DECODED,
                _ => {
                    return Err(
                        "expected all, or some of position, mqtt_topic, key, value and decoded",
                    );
                }
            };
            parts.0 |= part.0;
        }
        Ok(parts)
    }
}

/// A page of records or summaries, with the findings of the read's condition.
#[derive(Debug, Serialize, Deserialize)]
pub struct SearchPage<T> {
    #[serde(flatten)]
    pub page: RecordPage<T>,
    /// The report on the read's `where` condition. `None` without a condition, and from a node that
    /// knows only single comparisons.
    #[serde(rename = "where", default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<ConditionReport>,
}

/// Diagnostics of a search's `where` condition for one page: whether any record was tested, and
/// which fields were never found.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConditionReport {
    /// Whether any record was tested against the condition.
    pub tested: bool,
    /// The condition's fields that none of the tested records has.
    pub absent_fields: Vec<String>,
}

/// The encoding of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encoding {
    /// Uses a schema, or detects the encoding. Only CBOR and MessagePack are also returned as JSON,
    /// because released clients know no other encoding.
    Auto,
    Json,
    Cbor,
    Msgpack,
    /// Like [`Self::Auto`], and returns every binary payload as JSON. A read cannot name the
    /// following encodings, which are only its results.
    All,
    Protobuf,
    /// Protobuf without a schema, whose fields are named by their numbers. This is a guess, because
    /// many other payloads are valid Protobuf too.
    ProtobufNumbers,
    Sparkplug,
    Avro,
    /// JSON behind Confluent's prefix.
    FramedJson,
}

/// A binary payload as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Decoded {
    /// The binary encoding that the payload was decoded from.
    pub encoding: Encoding,
    /// The JSON as text, so that a reader need not round large integers.
    pub json: Excerpt,
    /// A record's JSON as conditions, fields and plots read it, with a Protobuf `Struct` as plain
    /// JSON and an Avro decimal as a number. `None` if that equals `json`. The command line does
    /// not read this key, so its output has each payload once.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub fields_json: Option<Excerpt>,
}

/// The rules for grouping records into each [`Summary`].
#[derive(Debug, Clone)]
pub struct Grouping {
    /// The path of the numeric payload field whose statistics each summary reports. Records in
    /// which the field is not a number are skipped.
    pub field: Option<String>,
    /// If set, records are also grouped by time, in steps of this positive length since the Unix
    /// epoch.
    pub step_ms: Option<i64>,
    /// True to summarise all records together under the empty name, instead of by MQTT topic or
    /// key.
    pub is_merged: bool,
    /// True if the steps and a start at a time go by the records' arrival, which a link's records
    /// have later than their timestamps.
    pub is_by_arrival: bool,
}

/// A partial aggregate of the records with one name and time step. The reader must add up summaries
/// with the same name and step.
#[derive(Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The name that the summarised records share: the MQTT topic, or else the start of the record
    /// key.
    pub name: String,
    /// The start of the summary's time step in milliseconds since the Unix epoch, or 0 without
    /// steps.
    pub time_ms: i64,
    /// The number of records that the summary covers.
    pub count: u64,
    /// The latest timestamp among the summarised records.
    pub last_ms: i64,
    /// The value of the latest summarised record. `None` for a tombstone, and if a field is
    /// measured.
    pub value: Option<Excerpt>,
    /// The value of the latest summarised record as JSON, if the value is binary and
    /// not truncated.
    pub decoded: Option<Decoded>,
    /// The minimum, maximum, mean and last value of the measured payload field. `None` unless a
    /// field is measured.
    pub numbers: Option<Numbers>,
}

impl<T> SearchPage<T> {
    /// Converts each item, and keeps the rest of the page.
    pub fn map<U>(self, convert: impl FnMut(T) -> U) -> SearchPage<U> {
        SearchPage {
            page: self
                .page
                .map_items(|items| items.into_iter().map(convert).collect()),
            condition: self.condition,
        }
    }
}

impl Encoding {
    pub fn is_guess(self) -> bool {
        self == Self::ProtobufNumbers
    }
}

impl FromStr for Encoding {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "all" => Ok(Self::All),
            "json" => Ok(Self::Json),
            "cbor" => Ok(Self::Cbor),
            "msgpack" => Ok(Self::Msgpack),
            _ => Err("expected auto, all, json, cbor or msgpack"),
        }
    }
}
