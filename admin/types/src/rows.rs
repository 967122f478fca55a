//! Records that are reduced to the parts that a reader has named, for reads of many records.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    common::Binary,
    operator::{Decoded, Excerpt, Parts, Record, SearchPage},
};

/// The requested parts of a record. A part that is null, or that the caller may not see, is absent.
#[derive(Debug, Serialize, Deserialize)]
pub struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<RowPosition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mqtt_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Binary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Binary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Decoded>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<Option<Excerpt>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fields_guessed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all_fields: Option<BTreeMap<String, String>>,
}

/// A record's place in the log and in time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RowPosition {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub timestamp_ms: i64,
}

/// A page whose records are in `rows`. Its `items` are empty, so that they have one type on the wire.
#[derive(Debug, Serialize, Deserialize)]
pub struct RowPage {
    rows: Vec<Row>,
    #[serde(flatten)]
    found: SearchPage<Row>,
}

/// A record of a read with `all_fields`.
#[derive(Serialize, Deserialize)]
pub struct FlatRecord {
    #[serde(flatten)]
    pub record: Record,
    /// The text of each field, by path. `None` if the payload exceeds a limit or lacks its schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all_fields: Option<BTreeMap<String, String>>,
}

impl Row {
    /// Takes `parts` of a record, whose key and value must not be truncated.
    pub fn new(record: Record, all_fields: Option<BTreeMap<String, String>>, parts: Parts) -> Self {
        let position = RowPosition {
            topic: record.topic,
            partition: record.partition,
            offset: record.offset,
            timestamp_ms: record.timestamp_ms,
        };
        let key = record.kafka.and_then(|kafka| kafka.key);
        let decoded = record.decoded.map(|payload| Decoded {
            fields_json: None,
            ..payload
        });

        Self {
            position: parts.contains(Parts::POSITION).then_some(position),
            mqtt_topic: part(record.mqtt, parts, Parts::MQTT_TOPIC).map(|mqtt| mqtt.topic),
            key: part(key, parts, Parts::KEY).map(|key| key.content),
            value: part(record.value, parts, Parts::VALUE).map(|value| value.content),
            decoded: part(decoded, parts, Parts::DECODED),
            fields: record.fields,
            fields_guessed: record.fields_guessed,
            all_fields,
        }
    }
}

/// Returns `content`, which is the part `name`, if that is among the requested `parts`.
fn part<T>(content: Option<T>, parts: Parts, name: Parts) -> Option<T> {
    if parts.contains(name) { content } else { None }
}

impl From<SearchPage<Row>> for RowPage {
    fn from(mut found: SearchPage<Row>) -> Self {
        let rows = std::mem::take(&mut found.page.items);
        Self { rows, found }
    }
}

impl From<RowPage> for SearchPage<Row> {
    fn from(RowPage { rows, mut found }: RowPage) -> Self {
        found.page.items = rows;
        found
    }
}
