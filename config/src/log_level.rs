//! Validates `mainstem.log.level`, a comma-separated list of directives for `tracing`'s
//! `EnvFilter`.
//!
//! The filter reads any unknown word as a module name, and then logs nothing else. This module
//! therefore rejects unknown words.

/// The key of the log level, which can also change at run time.
pub const LOG_LEVEL_KEY: &str = "mainstem.log.level";

/// The level names, and the numbers that the filter accepts as levels.
const LEVELS: [&str; 12] = [
    "off", "error", "warn", "info", "debug", "trace", "0", "1", "2", "3", "4", "5",
];

fn is_level(word: &str) -> bool {
    LEVELS.iter().any(|level| level.eq_ignore_ascii_case(word))
}

/// Splits a directive into the selector, including the `=`, and the level.
fn split(directive: &str) -> (&str, &str) {
    // A span selector may itself contain `=`.
    let after_span = directive.rfind(']').map_or(0, |at| at + 1);
    let equals = directive[after_span..].find('=');
    directive.split_at(after_span + equals.map_or(0, |at| at + 1))
}

/// Whether `word` looks like a module name. A module without a level logs at all levels.
fn is_module(word: &str) -> bool {
    matches!(word, "mainstem" | "openraft") || word.starts_with("mainstem_") || word.contains("::")
}

pub(crate) fn is_valid(text: &str) -> bool {
    let mut directives = text
        .split(',')
        .filter(|directive| !directive.is_empty())
        .peekable();
    directives.peek().is_some()
        && directives.all(|directive| match split(directive) {
            _ if directive.contains(char::is_whitespace) && !directive.contains('[') => false,
            ("", word) => is_level(word) || is_module(word),
            ("=", _) => false,
            (_, level) => level.is_empty() || is_level(level),
        })
}

/// Removes blanks, and replaces `warning` with `warn`.
pub(crate) fn respell(text: &str) -> String {
    let directives = text.split(',').map(|directive| {
        let (selector, level) = split(directive);
        let level = match level.trim() {
            level if level.eq_ignore_ascii_case("warning") => "warn",
            level => level,
        };
        match selector.strip_suffix('=') {
            Some(module) => format!("{}={level}", module.trim()),
            None => format!("{}{level}", selector.trim()),
        }
    });
    directives.collect::<Vec<_>>().join(",")
}

/// Whether `text` sets a default level for the modules that no directive names.
pub(crate) fn has_default(text: &str) -> bool {
    text.split(',').any(is_level)
}

/// Whether a valid level may be set at run time. Such a value reaches every node at once, so it
/// must not silence the modules that it omits, or hold a span selector that the filter may reject.
pub fn is_dynamic_log_level(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_:=,".contains(c);
    has_default(text) && text.chars().all(is_plain)
}
