//! The value of `mainstem.log.level`: directives of `tracing`'s `EnvFilter`, separated by commas.
//!
//! That filter takes any unknown word for a module, and then logs nothing else. So words are checked here.

/// The levels, and the numbers that the filter also takes for them.
const LEVELS: [&str; 12] = [
    "off", "error", "warn", "info", "debug", "trace", "0", "1", "2", "3", "4", "5",
];

fn is_level(word: &str) -> bool {
    LEVELS.iter().any(|level| level.eq_ignore_ascii_case(word))
}

/// What a directive selects, up to and with its `=`, and the rest.
fn split(directive: &str) -> (&str, &str) {
    // A span selector may hold `=` itself.
    let after_span = directive.rfind(']').map_or(0, |at| at + 1);
    let equals = directive[after_span..].find('=');
    directive.split_at(after_span + equals.map_or(0, |at| at + 1))
}

/// A module without a level has all of them.
fn is_module(word: &str) -> bool {
    matches!(word, "mainstem" | "openraft") || word.starts_with("mainstem_") || word.contains("::")
}

pub(crate) fn is_valid(text: &str) -> bool {
    let mut directives = text.split(',').filter(|it| !it.is_empty()).peekable();
    directives.peek().is_some()
        && directives.all(|directive| match split(directive) {
            _ if directive.contains(char::is_whitespace) && !directive.contains('[') => false,
            ("", word) => is_level(word) || is_module(word),
            ("=", _) => false,
            (_, level) => level.is_empty() || is_level(level),
        })
}

/// Without blanks, and with `warn` for `warning`.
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

/// Whether it gives a level for the modules that it does not name.
pub(crate) fn has_default(text: &str) -> bool {
    text.split(',').any(is_level)
}
