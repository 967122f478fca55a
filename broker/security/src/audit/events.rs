//! Collects audit events until they are written, and folds repeated events into one line.

use std::{
    collections::HashMap,
    fmt::{Display, Write as _},
    net::IpAddr,
};

use chrono::{DateTime, SecondsFormat};
use mainstem_broker_core::{Caller, Protocol};
use serde::Serialize;

/// The maximum number of distinct failed logins, and of distinct denials, in one write. Further
/// events are only counted, so that clients cannot fill the disk. Changes are never omitted.
const DISTINCT_MAX: usize = 1000;
/// The maximum length that is kept of a text chosen by an unauthorized client.
const TEXT_BYTES_MAX: usize = 1024;
/// The placeholder in the fields of events that were only counted.
const MANY: &str = "*";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    LoginFailed,
    Denied,
    Change,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Event {
    kind: Kind,
    principal: String,
    address: Option<IpAddr>,
    protocol: Protocol,
    operation: &'static str,
    resource: String,
    /// A number that keeps equal changes apart, because the order of changes matters.
    sequence: usize,
}

#[derive(Default)]
pub(super) struct PendingEvents {
    events: HashMap<Event, Repeats>,
    /// The number of distinct events of each kind.
    distinct: [usize; 3],
}

struct Repeats {
    position: usize,
    first_ms: i64,
    count: u64,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    event: Kind,
    principal: &'a str,
    address: String,
    protocol: &'static str,
    operation: &'static str,
    resource: &'a str,
    count: u64,
}

pub(super) fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

// === impl Event ===

impl Event {
    pub(super) fn new(
        kind: Kind,
        caller: &Caller,
        operation: &'static str,
        resource: &dyn Display,
    ) -> Self {
        let resource = resource.to_string();
        Self {
            kind,
            principal: bounded(&caller.principal.0),
            address: Some(caller.address.ip().to_canonical()),
            protocol: caller.protocol,
            operation,
            resource: match kind {
                Kind::Change => resource,
                Kind::LoginFailed | Kind::Denied => bounded(&resource),
            },
            sequence: 0,
        }
    }
}

// === impl PendingEvents ===

impl PendingEvents {
    pub(super) fn add(&mut self, mut event: Event, now_ms: i64) {
        let position = self.events.len();
        let distinct = &mut self.distinct[event.kind as usize];
        if event.kind == Kind::Change {
            event.sequence = position;
        } else if *distinct >= DISTINCT_MAX && !self.events.contains_key(&event) {
            event.principal = MANY.to_owned();
            event.resource = MANY.to_owned();
            event.address = None;
        }
        let seen = self.events.entry(event).or_insert_with(|| {
            *distinct += 1;
            Repeats {
                position,
                first_ms: now_ms,
                count: 0,
            }
        });
        seen.count += 1;
    }

    /// Formats one line for each event, in order of first occurrence.
    pub(super) fn into_lines(self) -> String {
        let mut events: Vec<_> = self.events.into_iter().collect();
        events.sort_unstable_by_key(|(_, seen)| seen.position);
        let mut text = String::new();
        for (event, seen) in &events {
            let address = event.address.map(|address| address.to_string());
            let line = Line {
                time: rfc3339(seen.first_ms),
                event: event.kind,
                principal: &event.principal,
                address: address.unwrap_or_else(|| MANY.to_owned()),
                protocol: event.protocol.name(),
                operation: event.operation,
                resource: &event.resource,
                count: seen.count,
            };
            // Texts and numbers always serialise.
            push_ascii(&mut text, &serde_json::to_string(&line).unwrap_or_default());
            text.push('\n');
        }
        text
    }
}

/// Escapes all but printable ASCII, so that no name can hide or reorder text in a terminal.
fn push_ascii(text: &mut String, json: &str) {
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => text.push(char::from(byte)),
            // Writing to a string does not fail.
            _ => drop(write!(text, "\\u{unit:04x}")),
        }
    }
}

/// Formats a wall time in UTC, as `2026-01-31T12:00:00.000Z`. A time beyond the calendar's 262,000
/// years, which a record can have, stays a number.
pub fn rfc3339(wall_ms: i64) -> String {
    match DateTime::from_timestamp_millis(wall_ms) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => wall_ms.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn event(kind: Kind, port: u16, resource: &str) -> Event {
        let caller = Caller::anonymous(Protocol::Mqtt, ([10, 0, 0, 1], port).into(), "c");
        Event::new(kind, &caller, "write", &resource)
    }

    fn parsed(pending: PendingEvents) -> Vec<Value> {
        let text = pending.into_lines();
        assert!(text.is_ascii());
        let lines = text.lines();
        lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    #[test]
    fn repeats_fold_into_a_count_and_text_stays_text() {
        let mut pending = PendingEvents::default();
        let topic = "a\n\"\u{202e}\u{1f600}";
        for port in 1..=3 {
            pending.add(event(Kind::Denied, port, topic), i64::from(port));
        }
        let expected = json!({
            "time": "1970-01-01T00:00:00.001Z", "event": "denied", "principal": "User:ANONYMOUS",
            "address": "10.0.0.1", "protocol": "mqtt", "operation": "write", "resource": topic,
            "count": 3,
        });
        assert_eq!(parsed(pending), [expected]);
    }

    #[test]
    fn a_flood_is_counted_and_pushes_out_no_change() {
        let mut pending = PendingEvents::default();
        for number in 0..DISTINCT_MAX + 50 {
            pending.add(event(Kind::Denied, 1, &number.to_string()), 0);
        }
        for rule in ["a", "b", "a"] {
            pending.add(event(Kind::Change, 1, rule), 0);
        }
        let lines = parsed(pending);
        let rest = lines[DISTINCT_MAX..].iter();
        let rest: Vec<_> = rest
            .map(|line| json!([line["resource"], line["count"]]))
            .collect();
        assert_eq!(
            json!(rest),
            json!([["*", 50], ["a", 1], ["b", 1], ["a", 1]])
        );
    }

    #[test]
    fn times_are_right_around_leap_days() {
        assert_eq!(rfc3339(951_868_799_999), "2000-02-29T23:59:59.999Z");
        assert_eq!(rfc3339(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        assert_eq!(rfc3339(1_798_761_599_000), "2026-12-31T23:59:59.000Z");
        assert_eq!(rfc3339(-1), "1969-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(i64::MAX), "9223372036854775807");
    }
}
