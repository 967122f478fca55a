//! Converts `name=value` pairs to the cells of a terminal's table. A pipe gets plain numbers, and
//! the unit in the name. A person gets the unit in the value, as in `30.9KiB` and `7d`.

use std::time::Duration;

use super::table::Cell;
use crate::units;

#[derive(Clone, Copy)]
enum Unit {
    Bytes,
    Seconds,
    Milliseconds,
}

/// The names that do not end in `_bytes` or `_seconds`, or that need another heading.
const NAMED: [(&str, &str, Unit); 14] = [
    ("bytes", "size", Unit::Bytes),
    ("bytes_in", "bytes_in", Unit::Bytes),
    ("bytes_in_per_s", "bytes_in_per_s", Unit::Bytes),
    ("bytes_out", "bytes_out", Unit::Bytes),
    ("bytes_out_per_s", "bytes_out_per_s", Unit::Bytes),
    ("consumer_byte_rate", "consumer_byte_rate", Unit::Bytes),
    ("delay", "delay", Unit::Seconds),
    ("expiry", "expiry", Unit::Seconds),
    ("keep_alive", "keep_alive", Unit::Seconds),
    ("lag_seconds", "lag_time", Unit::Seconds),
    ("payload_bytes", "size", Unit::Bytes),
    ("producer_byte_rate", "producer_byte_rate", Unit::Bytes),
    ("seconds_left", "time_left", Unit::Seconds),
    ("timeout_ms", "timeout", Unit::Milliseconds),
];

/// Converts a pair whose name is the command's own, and so gives the value's unit.
pub(super) fn with_unit(name: &str, value: &str) -> Cell {
    let Some((heading, unit)) = heading_and_unit(name) else {
        return without_unit(name, value);
    };
    let text = match unit {
        Unit::Bytes => value.parse().ok().map(units::readable_size),
        Unit::Seconds => {
            let seconds = value.parse().ok();
            let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            duration.map(units::readable_duration)
        }
        Unit::Milliseconds => {
            let duration = value.parse().ok().map(Duration::from_millis);
            duration.map(units::readable_duration)
        }
    };
    Cell {
        heading: heading.to_ascii_uppercase(),
        text: text.unwrap_or_else(|| value.to_owned()),
    }
}

/// Converts a pair whose name may be a user's. A JSON payload loses the quotes around it.
pub(super) fn without_unit(name: &str, value: &str) -> Cell {
    let is_json = value.starts_with("\"{") || value.starts_with("\"[");
    let text = if is_json && matches!(name, "value" | "payload") {
        unquoted(value)
    } else {
        value.to_owned()
    };
    Cell {
        heading: name.to_ascii_uppercase(),
        text,
    }
}

fn heading_and_unit(name: &str) -> Option<(&str, Unit)> {
    if let Some((_, heading, unit)) = NAMED.iter().find(|(named, ..)| *named == name) {
        return Some((heading, *unit));
    }
    match name.rsplit_once('_')? {
        (heading, "bytes") => Some((heading, Unit::Bytes)),
        (heading, "seconds") => Some((heading, Unit::Seconds)),
        _ => None,
    }
}

/// Reverts the quoting of `escape::quoted`. The escapes of control characters stay.
fn unquoted(value: &str) -> String {
    let mut text = String::new();
    let mut characters = value.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' => {}
            '\\' => {
                let escaped = characters.next_if(|next| matches!(next, '"' | '\\'));
                text.push(escaped.unwrap_or(character));
            }
            _ => text.push(character),
        }
    }
    text
}
