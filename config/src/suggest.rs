//! Suggests a known key for a misspelt key.

use strsim::levenshtein;

use crate::table::broker_keys;

/// The largest edit distance that counts as a typing mistake.
const SUGGESTION_DISTANCE_MAX: usize = 5;
/// The longest name that gets a suggestion. The cost of the edit distance is quadratic.
const SUGGESTION_BYTES_MAX: usize = 128;

/// Returns the key that `name` probably means: the broker synonym of a topic config, a key that
/// ends with `name`, or the key with the nearest spelling.
pub(crate) fn nearest(name: &str) -> Option<&'static str> {
    if name.is_empty() || name.len() > SUGGESTION_BYTES_MAX {
        return None;
    }

    let name = &name.to_ascii_lowercase().replace(['_', '-'], ".");
    if let Some(synonym) = crate::topic::topic_key(name).and_then(|key| key.broker_synonym) {
        return Some(synonym);
    }

    let names = || broker_keys().iter().map(|key| key.name);
    if let Some(key) = names().find(|key| key == name) {
        return Some(key);
    }

    let tail = format!(".{name}");
    names().find(|key| key.ends_with(&tail)).or_else(|| {
        // Environment variables omit the `mainstem.` prefix, so the distance is also measured
        // without the prefix.
        let short = |key: &str| levenshtein(key.strip_prefix("mainstem.").unwrap_or(key), name);
        names()
            .map(|key| (levenshtein(key, name).min(short(key)), key))
            .min()
            .filter(|(distance, _)| *distance <= SUGGESTION_DISTANCE_MAX.min(name.len() / 2))
            .map(|(_, key)| key)
    })
}
