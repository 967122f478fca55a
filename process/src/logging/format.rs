//! Formats each event as one line. Text is escaped, so client input cannot forge a line or a field.

use std::fmt::{self, Write as _};

use mainstem_config::LogFormat;
use serde_json::{Value as Json, json};
use tracing::{
    Event, Level,
    field::{Field, Visit},
};
use tracing_subscriber::fmt::{
    format::Writer,
    time::{FormatTime, SystemTime},
};

use crate::escape;

/// The maximum number of logged bytes of a message or of a field's text, before escaping.
pub(super) const TEXT_BYTES_MAX: usize = 1024;
/// The suffix of a truncated text.
pub(super) const TRUNCATED: &str = "...[truncated]";
const MESSAGE: &str = "message";

enum Value {
    /// A number or a boolean.
    Plain(Json),
    /// A string.
    Text(String),
    /// The output of `%` or `?`.
    Formatted(String),
}

#[derive(Default)]
struct Fields(Vec<(&'static str, Value)>);

/// A writer that accepts [`TEXT_BYTES_MAX`] bytes and then fails, which ends the formatting.
#[derive(Default)]
struct Bounded {
    text: String,
    is_full: bool,
}

/// Formats the line of an event. `suppressed` is the number of similar events that were suppressed
/// before this one.
pub(super) fn event(format: LogFormat, event: &Event<'_>, suppressed: u64) -> String {
    let fields = Fields::of(event, suppressed);
    line(format, *event.metadata().level(), &fields)
}

/// Converts the event to an object with the keys of a JSON line. `shown` gets the name and the text
/// of each text field, and returns the text to show.
pub(super) fn object(
    event: &Event<'_>,
    suppressed: u64,
    shown: impl Fn(&str, &str) -> String,
) -> Json {
    let fields = Fields::of(event, suppressed)
        .0
        .into_iter()
        .map(|(name, value)| {
            let value = match value {
                Value::Plain(plain) => plain,
                Value::Text(text) | Value::Formatted(text) => Json::String(shown(name, &text)),
            };
            (name.to_owned(), value)
        });
    let level = event.metadata().level().as_str();
    let fields = Json::Object(fields.collect());
    json!({ "timestamp": timestamp(), "level": level, "fields": fields })
}

/// Formats the line of an audit event, whose message is one JSON object in printable ASCII.
pub(super) fn audit(event: &Event<'_>) -> String {
    let mut line = String::new();
    event.record(&mut |_: &Field, message: &dyn fmt::Debug| {
        // Writing to a string does not fail.
        let _ = writeln!(line, "{message:?}");
    });
    line
}

/// Formats the line that reports the lines that were dropped while standard error was blocked.
pub(super) fn dropped(format: LogFormat, lines: u64) -> String {
    let message = "dropped log lines while standard error was blocked";
    let fields = vec![
        (MESSAGE, Value::Formatted(message.to_owned())),
        ("lines", Value::Plain(lines.into())),
    ];
    line(format, Level::WARN, &Fields(fields))
}

fn timestamp() -> String {
    let mut time = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

fn line(format: LogFormat, level: Level, fields: &Fields) -> String {
    let time = timestamp();
    let level = level.as_str();
    let fields = fields.0.iter();
    match format {
        LogFormat::Human => {
            let words: Vec<String> = fields.map(|(name, value)| human(name, value)).collect();
            format!("{time} {level:>5} {}\n", words.join(" "))
        }
        LogFormat::Json => {
            let pairs = fields.map(|(name, value)| match value {
                Value::Plain(plain) => format!("{}:{plain}", json!(name)),
                Value::Text(text) | Value::Formatted(text) => {
                    format!("{}:{}", json!(name), json!(text))
                }
            });
            let pairs = escape::json(&pairs.collect::<Vec<_>>().join(","));
            format!("{{\"timestamp\":\"{time}\",\"level\":\"{level}\",\"fields\":{{{pairs}}}}}\n")
        }
    }
}

fn human(name: &str, value: &Value) -> String {
    match value {
        Value::Plain(plain) => format!("{name}={plain}"),
        Value::Text(text) | Value::Formatted(text) if name == MESSAGE => {
            if text.contains(['=', '"', '\\']) {
                escape::quoted(text)
            } else {
                escape::line(text)
            }
        }
        Value::Text(text) => format!("{name}={}", escape::quoted(text)),
        Value::Formatted(text) if is_quoted(text) => format!("{name}={}", escape::line(text)),
        Value::Formatted(text) => format!("{name}={}", escape::value(text)),
    }
}

/// Whether `text` is already one quoted string, as `?` writes a `str`.
fn is_quoted(text: &str) -> bool {
    let inner = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let Some(mut chars) = inner.map(str::chars) else {
        return false;
    };
    while let Some(c) = chars.next() {
        if c == '"' || (c == '\\' && !chars.next().is_some_and(|c| c.is_ascii_graphic())) {
            return false;
        }
    }
    true
}

fn bounded(text: fmt::Arguments<'_>) -> String {
    let mut out = Bounded::default();
    // The write fails once the buffer is full.
    let _ = out.write_fmt(text);
    if out.is_full {
        out.text.push_str(TRUNCATED);
    }
    out.text
}

// === impl Bounded ===

impl fmt::Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if !self.is_full {
            let end = text.floor_char_boundary(TEXT_BYTES_MAX - self.text.len());
            self.text.push_str(&text[..end]);
            self.is_full = end < text.len();
        }
        if self.is_full {
            Err(fmt::Error)
        } else {
            Ok(())
        }
    }
}

// === impl Fields ===

impl Fields {
    fn of(event: &Event<'_>, suppressed: u64) -> Self {
        let mut fields = Self::default();
        event.record(&mut fields);
        if suppressed > 0 {
            fields
                .0
                .push(("suppressed", Value::Plain(suppressed.into())));
        }
        fields
    }

    fn add(&mut self, field: &Field, value: Value) {
        // Records of the `log` crate carry their origin in `log.` fields, which are omitted.
        if !field.name().starts_with("log.") {
            self.0.push((field.name(), value));
        }
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, Value::Plain(value.into()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, Value::Plain(value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, Value::Plain(value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, Value::Plain(value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, Value::Text(bounded(format_args!("{value}"))));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, Value::Formatted(bounded(format_args!("{value:?}"))));
    }
}
