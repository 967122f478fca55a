//! Parses a configuration file into a flat list of keys, each with a value and a line number.

use std::path::Path;

use toml::{
    Spanned,
    de::{DeInteger, DeTable, DeValue},
};

use crate::{
    error::{ConfigError, Place, Problem},
    properties, server_properties,
    source::is_properties,
    suggest::nearest,
    table::broker_key,
    value::{Allowed, ConfigKind},
};

/// The maximum nesting of tables. Even the longest key has fewer parts.
const DEPTH_MAX: usize = 16;
/// The maximum number of lines in one assignment, when a document is parsed statement by statement.
const STATEMENT_LINES_MAX: usize = 256;

/// A key in a file, with the value as text.
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) line: usize,
}

/// The entries and syntax errors of a file.
#[derive(Default)]
pub(crate) struct Document {
    pub(crate) entries: Vec<Entry>,
    pub(crate) errors: Vec<ConfigError>,
    /// True if a key may be set twice, as in Java properties.
    pub(crate) last_duplicate_wins: bool,
}

/// The first statement of a TOML document that is not valid alone.
struct BrokenStatement {
    line: usize,
    /// The key that the statement sets. Empty if the statement is no assignment.
    key: String,
}

struct TomlReader<'a> {
    path: &'a Path,
    /// The text that spans refer to. `first_line` is the line number at which the text begins.
    contents: &'a str,
    first_line: usize,
    document: Document,
}

/// Parses TOML, or Java properties if the file name or the contents indicate that format.
pub(crate) fn read(path: &Path, contents: &str) -> Document {
    let mut reader = TomlReader {
        path,
        contents,
        first_line: 1,
        document: Document::default(),
    };
    let (table, errors) = DeTable::parse_recoverable(contents);
    let is_toml = path
        .extension()
        .is_some_and(|extension| extension == "toml");

    if errors.is_empty() {
        reader.table(table.get_ref(), "", 0);
    } else if is_properties(path) || (!is_toml && properties::looks_like(contents)) {
        return properties::read(path, contents);
    } else if let Err(broken) = reader.statements() {
        // For a malformed document only syntax errors are reported, because the recovered entries
        // may be misleading.
        (reader.contents, reader.first_line) = (contents, 1);
        reader.document = Document::default();

        let line_of = |error: &toml::de::Error| {
            let span = error.span();
            span.map_or(broken.line, |span| reader.line_of(span.start))
        };
        let mut errors: Vec<_> = errors.iter().map(|error| (line_of(error), error)).collect();

        // Only the first real error is kept. The others may merely concern names that are both a
        // value and a table.
        let first = errors
            .iter()
            .map(|(line, _)| *line)
            .filter(|line| *line >= broken.line)
            .min();
        if let Some(first) = first {
            errors.retain(|(line, _)| *line == first);
        }

        for (line, error) in errors {
            let key = if line == broken.line { &broken.key } else { "" };
            let text = contents.lines().nth(line.saturating_sub(1));
            reader.fail(line, key, syntax_problem(error, text.unwrap_or_default()));
        }
    }

    let mut document = reader.document;
    document.entries.sort_by_key(|entry| entry.line);
    document
}

/// Describes an `error` in the line with this `text`.
fn syntax_problem(error: &toml::de::Error, text: &str) -> Problem {
    let is_unusual_blank = |char: &char| char.is_whitespace() && !char.is_ascii();
    if let Some(blank) = text.chars().find(is_unusual_blank) {
        let code = u32::from(blank);
        return Problem::Syntax(format!(
            "the line has a no-break or other special space (U+{code:04X}); replace it with an ordinary one"
        ));
    }

    let mut message = error.message();
    if message.starts_with("string values must be quoted") {
        message = "a text or a value with a unit needs straight quotes, as in \"7d\"";
    }
    Problem::Syntax(message.to_owned())
}

/// Returns the key that the first line of `text` assigns to, below the table `prefix`.
fn assigned_key(prefix: &str, text: &str) -> Option<String> {
    let (name, _) = text.lines().next()?.split_once('=')?;
    let name = name.trim();
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (!name.is_empty() && name.bytes().all(is_legal)).then(|| full_key(prefix, name))
}

fn full_key(prefix: &str, name: &str) -> String {
    if prefix.is_empty() {
        name.to_owned()
    } else {
        format!("{prefix}.{name}")
    }
}

/// Returns the key prefix of a table header that was parsed alone.
fn prefix_of(mut header: &DeTable<'_>) -> Option<String> {
    let mut names = Vec::new();
    while let Some((name, value)) = header.iter().next() {
        names.push(name.get_ref().to_string());
        header = value.get_ref().as_table()?;
    }
    Some(names.join("."))
}

// === impl TomlReader ===

impl TomlReader<'_> {
    /// Parses each header and each assignment separately. Mainstem's keys are flat, but TOML
    /// forbids a name that is both a value and a table, as in `mainstem.flush` beside
    /// `mainstem.flush.interval.ms`.
    fn statements(&mut self) -> Result<(), BrokenStatement> {
        let mut rest = self.contents;
        let mut prefix = String::new();
        while !rest.is_empty() {
            let mut ends = rest
                .match_indices('\n')
                .map(|(at, _)| at + 1)
                .chain([rest.len()])
                .take(STATEMENT_LINES_MAX);
            let parsed = ends.find_map(|end| Some((end, DeTable::parse(&rest[..end]).ok()?)));
            let line = self.first_line;
            let (end, table) = parsed.ok_or_else(|| BrokenStatement {
                line,
                key: assigned_key(&prefix, rest).unwrap_or_default(),
            })?;

            (self.contents, rest) = rest.split_at(end);
            if self.contents.trim_start().starts_with('[') {
                prefix = prefix_of(table.get_ref()).ok_or(BrokenStatement {
                    line,
                    key: String::new(),
                })?;
            } else {
                self.table(table.get_ref(), &prefix, 0);
            }
            self.first_line = self.line_of(end);
        }

        Ok(())
    }

    fn line_of(&self, position: usize) -> usize {
        let before = self.contents.as_bytes().iter().take(position);
        before.filter(|byte| **byte == b'\n').count() + self.first_line
    }

    fn fail(&mut self, line: usize, key: &str, problem: Problem) {
        let path = self.path.to_owned();
        self.document.errors.push(ConfigError {
            place: Place::File { path, line },
            key: key.to_owned(),
            problem,
        });
    }

    fn table(&mut self, table: &DeTable<'_>, prefix: &str, depth: usize) {
        for (name, value) in table {
            let key = full_key(prefix, name.get_ref());
            let line = self.line_of(name.span().start);
            match value.get_ref() {
                DeValue::Table(inner) if depth < DEPTH_MAX => self.table(inner, &key, depth + 1),
                _ => self.value(key, value, line),
            }
        }
    }

    fn value(&mut self, key: String, value: &Spanned<DeValue<'_>>, line: usize) {
        let known = broker_key(&key);
        let of_kafka = || server_properties::treatment(&key).map(|_| ConfigKind::List);
        // The keys of named listeners may have any type here, and the loader validates the values.
        let of_listener = key
            .starts_with(crate::MQTT_LISTENERS_PREFIX)
            .then_some(ConfigKind::List);
        let kind = known.map(|key| key.kind).or(of_listener).or_else(of_kafka);
        let allowed = known.map(|key| key.allowed);

        match text_of(value.get_ref(), kind) {
            Some(text) => self.document.entries.push(Entry { key, text, line }),
            None => {
                let problem = match allowed {
                    Some(allowed) => Problem::Invalid {
                        value: source_of(self.contents, value),
                        reason: wrong_type(&allowed, kind, value.get_ref()),
                    },
                    None => Problem::UnknownKey {
                        suggestion: nearest(&key).map(str::to_owned),
                    },
                };
                self.fail(line, &key, problem);
            }
        }
    }
}

/// Converts a TOML value to text, or returns `None` if the TOML type does not suit `kind`. A number
/// or a boolean may be quoted, but text must be quoted.
fn text_of(value: &DeValue<'_>, kind: Option<ConfigKind>) -> Option<String> {
    let is_text = matches!(
        kind,
        Some(ConfigKind::String | ConfigKind::Class | ConfigKind::Password)
    );
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(integer) if !is_text => decimal(integer),
        DeValue::Float(float) if !is_text => Some(float.as_str().to_owned()),
        DeValue::Boolean(boolean) if !is_text => Some(boolean.to_string()),
        DeValue::Array(items) if kind == Some(ConfigKind::List) => {
            let texts: Option<Vec<&str>> =
                items.iter().map(|item| item.get_ref().as_str()).collect();
            texts.map(|texts| texts.join(","))
        }
        _ => None,
    }
}

fn decimal(integer: &DeInteger<'_>) -> Option<String> {
    let value = i128::from_str_radix(integer.as_str(), integer.radix()).ok()?;
    Some(value.to_string())
}

fn wrong_type(allowed: &Allowed, kind: Option<ConfigKind>, value: &DeValue<'_>) -> String {
    let quoted = if kind == Some(ConfigKind::String) {
        ", in quotes"
    } else {
        ""
    };
    format!(
        "expected {allowed}{quoted}; this is a TOML {}",
        value.type_str()
    )
}

/// Returns the source text of a value, truncated to one short line.
fn source_of(contents: &str, value: &Spanned<DeValue<'_>>) -> String {
    const SHOWN_CHARS_MAX: usize = 80;
    let source = contents.get(value.span()).unwrap_or_default();
    source
        .lines()
        .next()
        .unwrap_or_default()
        .chars()
        .take(SHOWN_CHARS_MAX)
        .collect()
}
