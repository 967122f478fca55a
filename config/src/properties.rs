//! Parses a Java properties file, as `java.util.Properties.load` does, into a list of keys with
//! values and line numbers.

use std::path::Path;

use crate::{
    error::{ConfigError, Place, Problem},
    file::{Document, Entry},
};

const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// Whether a file that is not valid TOML looks like properties, which have no tables and no quoted
/// values.
pub(crate) fn looks_like(contents: &str) -> bool {
    logical_lines(contents).iter().all(|(_, line)| {
        let (key, value) = split(line);
        !key.starts_with(['[', '"']) && !value.starts_with(['"', '\'', '[', '{'])
    })
}

pub(crate) fn read(path: &Path, contents: &str) -> Document {
    let mut document = Document {
        last_duplicate_wins: true,
        ..Document::default()
    };
    for (line, text) in logical_lines(contents) {
        let (key, value) = split(&text);
        match unescape(key).zip(unescape(value)) {
            Some((key, text)) => document.entries.push(Entry { key, text, line }),
            None => document.errors.push(ConfigError {
                place: Place::File {
                    path: path.to_owned(),
                    line,
                },
                key: key.to_owned(),
                problem: Problem::Syntax(
                    r"invalid \uXXXX escape; write \\ for a backslash".to_owned(),
                ),
            }),
        }
    }
    document
}

/// Returns the logical lines, each with the number of the first physical line. Comments are
/// dropped, and a line that ends in a backslash is joined with the next.
fn logical_lines(contents: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    let mut continues = false;
    for (number, line) in (1..).zip(contents.lines()) {
        let line = line.trim_start_matches(BLANK);
        if !continues {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            found.push((number, String::new()));
        }
        continues = (line.len() - line.trim_end_matches('\\').len()) % 2 == 1;
        if let Some((_, text)) = found.last_mut() {
            text.push_str(&line[..line.len() - usize::from(continues)]);
        }
    }
    found
}

/// Splits a line into key and value. The key ends at the first unescaped `=`, `:` or blank.
fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.find(|c: char| {
        let ends = !escaped && (matches!(c, '=' | ':') || BLANK.contains(&c));
        escaped = !escaped && c == '\\';
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANK);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (key, value.trim_start_matches(BLANK))
}

fn unescape(text: &str) -> Option<String> {
    // Java's escapes are UTF-16 code units, so two escapes may form one character.
    let mut units: Vec<u16> = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let c = match c {
            '\\' => match chars.next()? {
                'u' => {
                    let (digits, rest) = chars.as_str().split_at_checked(4)?;
                    units.push(u16::from_str_radix(digits, 16).ok()?);
                    chars = rest.chars();
                    continue;
                }
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\x0c',
                other => other,
            },
            plain => plain,
        };
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}
