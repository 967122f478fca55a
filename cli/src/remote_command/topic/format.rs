//! The output formats of `mainstem topic consume`.

use std::{ffi::OsString, io::Write};

use clap::Args;
use mainstem_broker::{
    mqtt_api::Binary,
    operator_api::{Excerpt, Record},
};
use mainstem_process::escape;

use crate::remote_command::{CommandError, listing};

/// The length at which a terminal's details truncate an MQTT topic, a key, a value or a header.
const TERMINAL_BYTES_MAX: usize = 1_024;

#[derive(Debug, Args)]
pub(super) struct FormatArguments {
    /// Print each key and a tab before its value. With --filter, print the MQTT topic instead.
    #[arg(long, short)]
    keys: bool,
    /// As --keys, with this text in place of the tab.
    #[arg(long, short = 'K', value_name = "TEXT", allow_hyphen_values = true)]
    key_separator: Option<OsString>,
    /// Print this after each value [default: a line feed].
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    delimiter: Option<OsString>,
    /// Print the details that a terminal gets, also to a pipe, and uncut.
    #[arg(long, conflicts_with_all = ["keys", "key_separator", "delimiter"])]
    details: bool,
}

pub(super) enum Format<'a> {
    Json,
    /// `name=value` pairs.
    Details {
        is_cut: bool,
    },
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

fn details(record: &Record, is_cut: bool) -> String {
    let time = listing::time(Some(record.timestamp_ms).filter(|ms| *ms >= 0));
    let topic = escape::value(&record.topic);
    let partition = record.partition;
    let offset = record.offset;
    let mut words = vec![format!(
        "{time} topic={topic} partition={partition} offset={offset}"
    )];
    if let Some(mqtt) = &record.mqtt {
        let name = if is_cut {
            &mqtt.topic[..mqtt.topic.floor_char_boundary(TERMINAL_BYTES_MAX)]
        } else {
            &mqtt.topic
        };
        let rest = if name == mqtt.topic { "" } else { "..." };
        words.push(format!("mqtt_topic={}{rest}", escape::value(name)));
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
        } else if self.details || (is_terminal && !wants_values) {
            let is_cut = !self.details;
            Format::Details { is_cut }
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
        matches!(self, Self::Details { is_cut: true }).then_some(TERMINAL_BYTES_MAX)
    }

    pub(super) fn write(&self, record: Record, out: &mut dyn Write) -> Result<(), CommandError> {
        let bytes = match self {
            Self::Json => (listing::json(&record)? + "\n").into_bytes(),
            Self::Details { is_cut } => (details(&record, *is_cut) + "\n").into_bytes(),
            Self::Values(values) => {
                let place = (record.topic.clone(), record.partition, record.offset);
                values.render(record).ok_or_else(|| {
                    let (topic, partition, offset) = place;
                    CommandError::rejected(format!(
                        "the node has not sent all of offset {offset} of {topic}-{partition}"
                    ))
                })?
            }
        };
        out.write_all(&bytes).map_err(CommandError::Output)
    }
}

// === impl Values ===

impl Values<'_> {
    /// Renders a record, with null as empty. Returns `None` if a part is truncated or is invalid
    /// base64.
    fn render(&self, record: Record) -> Option<Vec<u8>> {
        let whole = |excerpt: Option<Excerpt>| match excerpt {
            None => Some(Vec::new()),
            Some(excerpt) if excerpt.truncated => None,
            Some(excerpt) => self.bytes(excerpt.content),
        };
        let mut bytes = Vec::new();
        if let Some(separator) = self.key_separator {
            bytes = match record.mqtt.filter(|_| self.is_mqtt) {
                Some(mqtt) => self.bytes(Binary::Text(mqtt.topic))?,
                None => whole(record.kafka.and_then(|kafka| kafka.key))?,
            };
            bytes.extend(separator);
        }
        bytes.extend(whole(record.value)?);
        bytes.extend(self.delimiter);
        Some(bytes)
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
