//! Text of unknown origin, made safe for logs and terminals.

use std::fmt::Write as _;

/// What stands for a text that is left out.
pub const HIDDEN: &str = "(hidden)";

/// Whether it can end a line, start a terminal sequence, hide or reorder text.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// The text on one line, with Rust's escapes for unsafe characters.
pub fn line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match is_unsafe(c) {
            true => out.extend(c.escape_default()),
            false => out.push(c),
        }
    }
    out
}

/// The text in double quotes, which nothing in it can close.
pub fn quoted(text: &str) -> String {
    let inner = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", line(&inner))
}

/// The value of a `name=value` pair: bare if it is one plain word, else quoted.
pub fn value(text: &str) -> String {
    let is_special = |c: char| is_unsafe(c) || c.is_whitespace() || matches!(c, '"' | '=' | '\\');
    match text.is_empty() || text.contains(is_special) {
        true => quoted(text),
        false => text.to_owned(),
    }
}

/// The text up to where a URL in it may hold a secret: its query, or with an `@` all after its scheme.
pub fn without_url_secrets(text: &str) -> String {
    mainstem_config::without_url_secrets(text)
}

/// Serialised JSON with the same meaning, and escapes for the unsafe characters that JSON allows.
pub fn json(serialised: &str) -> String {
    let mut out = String::with_capacity(serialised.len());
    for c in serialised.chars() {
        // Those below the space are escaped in strings already, and are layout elsewhere.
        if c > ' ' && is_unsafe(c) {
            // Writing to a string does not fail.
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out
}
