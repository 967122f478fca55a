//! Lists every field of the payloads in a page of records, for an export that names no fields.

use std::collections::BTreeMap;

use mainstem_admin_types::{
    common::Binary,
    operator::{Encoding, Record, SearchPage},
    rows::FlatRecord,
};
use serde_json::Value;

/// The maximum number of fields of one record, and of the field columns of an export.
pub const ALL_FIELDS_MAX: usize = 1_000;
/// The maximum size of a payload's JSON.
const JSON_BYTES_MAX: usize = 256 << 10;
/// The maximum size of one record's paths together. Each path repeats the names above its field.
const PATHS_BYTES_MAX: usize = 64 << 10;
/// A longer array, such as a waveform, is one field.
const ARRAY_ITEMS_MAX: usize = 64;
/// The fields of Protobuf without a schema are listed below this path.
const GUESSED_PATH: &str = "guessed";

/// The fields that have been found in one payload.
#[derive(Default)]
struct FoundFields {
    texts: BTreeMap<String, String>,
    path_bytes: usize,
}

/// Adds the fields to a page that was read with `encoding`.
pub(super) fn add(found: SearchPage<Record>, encoding: Encoding) -> SearchPage<FlatRecord> {
    found.map(|record| FlatRecord {
        all_fields: fields_of(&record, encoding),
        record,
    })
}

pub(super) fn fields_of(record: &Record, encoding: Encoding) -> Option<BTreeMap<String, String>> {
    let may_be_json = matches!(encoding, Encoding::All | Encoding::Json);
    // The columns of a Protobuf `Struct` have the paths of the shown payload.
    let decoded = record
        .decoded
        .as_ref()
        .map(|payload| match &payload.fields_json {
            Some(with_decimals) if payload.encoding == Encoding::Avro => with_decimals,
            _ => &payload.json,
        });
    let mut found = FoundFields::default();
    if let Some(payload) = decoded.or(record.value.as_ref()) {
        if payload.bytes > JSON_BYTES_MAX {
            return None;
        }
        // A value with a schema's prefix has fields, even while the schema is unavailable.
        if let Some([0, 0, _, _, _, _, ..]) = payload.content.clone().into_bytes().as_deref() {
            return None;
        }
        if (may_be_json || decoded.is_some())
            && let Binary::Text(text) = &payload.content
            && let Ok(value) = serde_json::from_str(text)
        {
            let is_guess = record
                .decoded
                .as_ref()
                .is_some_and(|payload| payload.encoding.is_guess());
            found.collect(is_guess.then_some(GUESSED_PATH), value)?;
        }
    }
    Some(found.texts)
}

impl FoundFields {
    /// Adds the fields at and below `path`, which is `None` for the whole payload. Returns `None`
    /// once a limit is exceeded.
    fn collect(&mut self, path: Option<&str>, value: Value) -> Option<()> {
        self.path_bytes += path.map_or(0, str::len);
        if self.path_bytes > PATHS_BYTES_MAX || self.texts.len() == ALL_FIELDS_MAX {
            return None;
        }

        let mut descend = |name: &str, child| match path {
            Some(path) => self.collect(Some(&format!("{path}.{name}")), child),
            None => self.collect(Some(name), child),
        };
        let text = match value {
            Value::Object(fields) if !fields.is_empty() => {
                return fields
                    .into_iter()
                    .try_for_each(|(name, child)| descend(&name, child));
            }
            Value::Array(items) if (1..=ARRAY_ITEMS_MAX).contains(&items.len()) => {
                let mut items = items.into_iter().enumerate();
                return items.try_for_each(|(index, child)| descend(&index.to_string(), child));
            }
            Value::String(text) => text,
            other => other.to_string(),
        };

        self.texts.extend(path.map(|path| (path.to_owned(), text)));
        Some(())
    }
}
