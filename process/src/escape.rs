//! Escapes untrusted text for logs and terminals.

use std::fmt::Write as _;

/// The placeholder for an omitted text.
pub const HIDDEN: &str = "(hidden)";

/// Whether `c` can end a line, start a terminal sequence, or hide or reorder text.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Returns the text on one line, with Rust's escapes for unsafe characters.
pub fn line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) {
            out.extend(c.escape_default())
        } else {
            out.push(c)
        }
    }
    out
}

/// Returns the text in double quotes, escaped so that no part of the text can close the quotes.
pub fn quoted(text: &str) -> String {
    let inner = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", line(&inner))
}

/// Formats the value of a `name=value` pair: bare if the text is one plain word, and otherwise
/// quoted.
pub fn value(text: &str) -> String {
    let is_special = |c: char| is_unsafe(c) || c.is_whitespace() || matches!(c, '"' | '=' | '\\');
    if text.is_empty() || text.contains(is_special) {
        quoted(text)
    } else {
        text.to_owned()
    }
}

/// Formats a list as the value of a `name=value` pair: separated by commas, or `-` if empty.
pub fn list(items: &[String]) -> String {
    let item = |item: &String| {
        if item.contains(',') || item == "-" {
            quoted(item)
        } else {
            value(item)
        }
    };
    if items.is_empty() {
        "-".to_owned()
    } else {
        items.iter().map(item).collect::<Vec<_>>().join(",")
    }
}

/// Cuts the text where a URL may hold a secret: at the query, or after the scheme if the URL has an
/// `@`.
pub fn without_url_secrets(text: &str) -> String {
    mainstem_config::without_url_secrets(text)
}

/// Returns equivalent JSON, in which the unsafe characters that JSON allows are escaped.
pub fn json(serialised: &str) -> String {
    let mut out = String::with_capacity(serialised.len());
    for c in serialised.chars() {
        // Characters below the space are already escaped in strings, and are layout elsewhere.
        if c > ' ' && is_unsafe(c) {
            // Writing to a string does not fail.
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out
}
