//! The output formats of `mainstem topic consume`.

use std::ffi::OsString;

use clap::Args;
use mainstem_admin_types::{
    common::Binary,
    operator::{Excerpt, Parts, Record},
    rows::Row,
};
use mainstem_process::escape;

use crate::remote_command::{CommandError, decoding, listing, parts};

/// The length at which a terminal's line truncates an MQTT topic, a key or a value.
const TERMINAL_BYTES_MAX: usize = 1_024;

#[derive(Debug, Clone, Args)]
pub(super) struct FormatArguments {
    /// Print each key and a tab before its value. With an MQTT filter, print the MQTT topic instead.
    #[arg(long, short)]
    keys: bool,
    /// As --keys, with this text in place of the tab.
    #[arg(long, short = 'K', value_name = "TEXT", allow_hyphen_values = true)]
    key_separator: Option<OsString>,
    /// Print this after each value [default: a line feed].
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    delimiter: Option<OsString>,
    /// Print the partition, offset, key, headers and value of each record, uncut.
    #[arg(long, conflicts_with_all = ["keys", "key_separator", "delimiter"])]
    details: bool,
}

pub(super) enum Format<'a> {
    Json,
    /// The time, the topic and the value, for a person.
    Readable {
        /// Whether the records are read as MQTT messages, without their place in the log.
        is_mqtt: bool,
    },
    /// `name=value` pairs.
    Details,
    Values(Values<'a>),
}

pub(super) struct Values<'a> {
    /// `None` if keys are not printed.
    key_separator: Option<&'a [u8]>,
    delimiter: &'a [u8],
    /// Whether the MQTT topic is printed in place of the key.
    is_mqtt: bool,
    is_escaped: bool,
}

/// Formats an excerpt as `name="text"`, `name_base64=…` or `name=null`, followed by the full size
/// if truncated.
fn pair(name: &str, excerpt: Option<&Excerpt>) -> String {
    let Some(excerpt) = excerpt else {
        return format!("{name}=null");
    };
    let pair = listing::binary(name, &excerpt.content);
    if excerpt.truncated {
        format!("{pair}... {name}_bytes={}", excerpt.bytes)
    } else {
        pair
    }
}

/// Formats a value as escaped text without quotes, or as `base64:…`.
fn readable_value(excerpt: Option<&Excerpt>) -> String {
    let Some(excerpt) = excerpt else {
        return "(null)".to_owned();
    };
    let text = match &excerpt.content {
        Binary::Text(text) if text.is_empty() => "(empty)".to_owned(),
        Binary::Text(text) => escape::line(text),
        Binary::Base64(text) => format!("base64:{}", escape::line(text)),
    };
    if excerpt.truncated {
        format!("{text}... ({} bytes)", excerpt.bytes)
    } else {
        text
    }
}

/// Formats the time, the topic and the value. The topic is the MQTT topic, if the record has one.
fn readable(record: &Record, is_mqtt: bool) -> String {
    let time = listing::time(Some(record.timestamp_ms).filter(|ms| *ms >= 0));
    let name = record
        .mqtt
        .as_ref()
        .map_or(&record.topic, |mqtt| &mqtt.topic);
    let start = &name[..name.floor_char_boundary(TERMINAL_BYTES_MAX)];
    let rest = if start == name { "" } else { "..." };
    let topic = escape::value(start);

    let decoded = record.decoded.as_ref();
    let value = readable_value(
        decoded
            .map(|payload| &payload.json)
            .or(record.value.as_ref()),
    );

    let mut notes = Vec::from_iter(decoded.map(decoding::note));
    if !is_mqtt {
        notes.push(format!("partition={}", record.partition));
        notes.push(format!("offset={}", record.offset));
        // The key and the headers of an MQTT publish are derived by the broker.
        if record.source == "kafka"
            && let Some(kafka) = &record.kafka
        {
            notes.extend(kafka.key.as_ref().map(|key| pair("key", Some(key))));
            if kafka.header_count > 0 {
                notes.push(format!("headers={}", kafka.header_count));
            }
        }
    }

    let line = format!("{time}  {topic}{rest}  {value}");
    if notes.is_empty() {
        line
    } else {
        format!("{line}  ({})", notes.join(" "))
    }
}

fn details(record: &Record) -> String {
    let time = listing::time(Some(record.timestamp_ms).filter(|ms| *ms >= 0));
    let topic = escape::value(&record.topic);
    let partition = record.partition;
    let offset = record.offset;
    let mut words = vec![format!(
        "{time} topic={topic} partition={partition} offset={offset}"
    )];

    if let Some(mqtt) = &record.mqtt {
        words.push(format!("mqtt_topic={}", escape::value(&mqtt.topic)));
    }
    if let Some(kafka) = &record.kafka {
        words.extend(kafka.key.as_ref().map(|key| pair("key", Some(key))));
        for (name, value) in &kafka.headers {
            words.push(pair("header", Some(name)));
            words.push(pair("header_value", value.as_ref()));
        }
        if kafka.header_count > kafka.headers.len() {
            words.push(format!("header_count={}", kafka.header_count));
        }
    }

    words.push(pair("value", record.value.as_ref()));
    words.join(" ")
}

// === impl FormatArguments ===

impl FormatArguments {
    pub(super) fn format(
        &self,
        is_json: bool,
        is_terminal: bool,
        is_mqtt: bool,
    ) -> Result<Format<'_>, CommandError> {
        let separator = self
            .key_separator
            .as_ref()
            .map(|text| text.as_encoded_bytes());
        let key_separator = separator.or(self.keys.then_some(b"\t"));
        let delimiter = self.delimiter.as_ref().map(|text| text.as_encoded_bytes());
        let wants_values = key_separator.is_some() || delimiter.is_some();
        if is_json && (wants_values || self.details) {
            let text =
                "--json cannot be used with --keys, --key-separator, --delimiter or --details";
            return Err(CommandError::Usage(text.to_owned()));
        }

        Ok(if is_json {
            Format::Json
        } else if self.details {
            Format::Details
        } else if is_terminal && !wants_values {
            Format::Readable { is_mqtt }
        } else {
            Format::Values(Values {
                key_separator,
                delimiter: delimiter.unwrap_or(b"\n"),
                is_mqtt,
                is_escaped: is_terminal,
            })
        })
    }
}

// === impl Format ===

impl Format<'_> {
    /// Returns the number of bytes needed of each key, value or header, or `None` for all bytes.
    pub(super) fn bytes_max(&self) -> Option<usize> {
        matches!(self, Self::Readable { .. }).then_some(TERMINAL_BYTES_MAX)
    }

    /// Returns the parts of a record that are printed. Returns `None` for a person, who is better
    /// served by small pages.
    pub(super) fn parts(&self) -> Option<&'static str> {
        match self {
            Self::Readable { .. } => None,
            Self::Json | Self::Details => Some(parts::ALL),
            Self::Values(values) if values.key_separator.is_none() => Some("value,decoded"),
            Self::Values(values) if values.is_mqtt => Some("mqtt_topic,value,decoded"),
            Self::Values(_) => Some("key,value,decoded"),
        }
    }

    /// Returns the bytes to print for a record.
    pub(super) fn render(&self, mut record: Record) -> Result<Vec<u8>, CommandError> {
        let line = match self {
            Self::Json => listing::json(&record)?,
            Self::Readable { is_mqtt } => {
                decoding::mark_or_remove_guess(&mut record.decoded);
                readable(&record, *is_mqtt)
            }
            Self::Details => {
                decoding::mark_or_remove_guess(&mut record.decoded);
                if let Some(decoded) = record.decoded.take() {
                    record.value = Some(decoded.json);
                }
                details(&record)
            }
            Self::Values(values) => return values.render(Row::new(record, None, Parts::ALL)),
        };
        Ok((line + "\n").into_bytes())
    }
}

// === impl Values ===

impl Values<'_> {
    /// Returns the bytes to print for a record, with null as empty.
    pub(super) fn render(&self, mut row: Row) -> Result<Vec<u8>, CommandError> {
        let whole = |content: Option<Binary>| {
            content
                .map_or(Some(Vec::new()), |content| self.bytes(content))
                .ok_or_else(|| CommandError::rejected("the node has sent invalid base64"))
        };

        decoding::mark_or_remove_guess(&mut row.decoded);
        let decoded = row.decoded.map(|payload| payload.json.content);
        let mut bytes = whole(decoded.or(row.value))?;

        if let Some(separator) = self.key_separator {
            let label = match row.mqtt_topic {
                Some(topic) if self.is_mqtt => Some(Binary::Text(topic)),
                _ => row.key,
            };
            bytes = [&whole(label)?[..], separator, &bytes].concat();
        }
        bytes.extend(self.delimiter);
        Ok(bytes)
    }

    fn bytes(&self, content: Binary) -> Option<Vec<u8>> {
        let bytes = content.into_bytes()?;
        if !self.is_escaped {
            return Some(bytes);
        }
        let mut text = String::new();
        for chunk in bytes.utf8_chunks() {
            text += &escape::line(chunk.valid());
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        Some(text.into_bytes())
    }
}
