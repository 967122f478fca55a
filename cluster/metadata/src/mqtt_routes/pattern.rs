//! A route's filter and key template, such as `site/{s}/device/{d}/{rest...}` and `{d}`.
//!
//! A level of the filter is a literal, `{name}` or `+` for any one level, or, at the end,
//! `{name...}` or `#` for any number of levels. The key template is text with `{name}`
//! placeholders.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// The maximum length in bytes of a route's filter, and of its key template.
pub const PATTERN_BYTES_MAX: usize = 1024;
/// The maximum number of levels in a route's filter.
pub const PATTERN_LEVELS_MAX: usize = 32;

/// A valid filter with its key template. Only the two texts are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Texts", into = "Texts")]
pub struct RoutePattern {
    texts: Texts,
    /// The filter with `+` and `#` in place of the names.
    plain: String,
    /// The parts of the key. `None` if the key is the whole topic.
    key: Option<Vec<KeyPart>>,
    is_reversible: bool,
}

/// The reason why a filter or a key template is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The filter or the template is empty or too long.
    #[error("the {0} must have 1 to {PATTERN_BYTES_MAX} bytes")]
    Length(&'static str),
    /// The filter or the template has a control character.
    #[error("the {0} has a control character")]
    ControlCharacter(&'static str),
    /// The filter is too deep.
    #[error("the filter has more than {PATTERN_LEVELS_MAX} levels")]
    TooDeep,
    /// A level mixes text with a wildcard, or has a bad name.
    #[error(
        "invalid level {0:?}: expected text without braces or wildcards, or one of {{name}}, \
         {{name...}}, + and #, where a name has letters, digits, _ and -"
    )]
    Level(String),
    /// A multi-level wildcard is not the last level.
    #[error("{0} must be the last level of the filter")]
    NotLast(String),
    /// A name occurs twice in the filter or in the template.
    #[error("the {0} has {{{1}}} more than once")]
    Repeated(&'static str, String),
    /// The braces of the template do not pair up.
    #[error("the key has an unmatched brace")]
    Brace,
    /// The template uses a name that the filter lacks.
    #[error("the key uses {{{0}}}, which the filter does not name")]
    UnknownName(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Texts {
    filter: String,
    key: Option<String>,
}

/// A piece of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyPart {
    Text(String),
    /// The topic's level at this index.
    Level(usize),
    /// The topic's levels from this index on.
    Rest(usize),
}

// === impl RoutePattern ===

impl RoutePattern {
    /// Parses a filter and its key template. Without a template, the key is the whole topic.
    ///
    /// # Errors
    /// Returns the first error in the filter or the template.
    pub fn parse(filter: &str, key: Option<&str>) -> Result<Self, PatternError> {
        check_text("filter", filter)?;
        let levels: Vec<&str> = filter.split('/').collect();
        if levels.len() > PATTERN_LEVELS_MAX {
            return Err(PatternError::TooDeep);
        }

        let mut plain = Vec::with_capacity(levels.len());
        let mut names: Vec<(&str, KeyPart)> = Vec::new();
        for (index, level) in levels.iter().enumerate() {
            let (wildcard, name) = parse_level(level)?;
            if wildcard == "#" && index + 1 < levels.len() {
                return Err(PatternError::NotLast((*level).to_owned()));
            }
            plain.push(wildcard);

            let Some(name) = name else { continue };
            if names.iter().any(|(known, _)| *known == name) {
                return Err(PatternError::Repeated("filter", name.to_owned()));
            }
            let part = match wildcard {
                "#" => KeyPart::Rest(index),
                _ => KeyPart::Level(index),
            };
            names.push((name, part));
        }

        let parts = key.map(|key| parse_key(key, &names)).transpose()?;
        let wildcards = plain
            .iter()
            .filter(|level| matches!(**level, "+" | "#"))
            .count();
        Ok(Self {
            texts: Texts {
                filter: filter.to_owned(),
                key: key.map(str::to_owned),
            },
            plain: plain.join("/"),
            is_reversible: parts
                .as_ref()
                .is_some_and(|parts| is_reversible(parts, wildcards)),
            key: parts,
        })
    }

    /// The filter as it was written.
    pub fn filter(&self) -> &str {
        &self.texts.filter
    }

    /// The key template as it was written; `None` if the key is the whole topic.
    pub fn key_template(&self) -> Option<&str> {
        self.texts.key.as_deref()
    }

    /// The filter as a subscription would spell it.
    pub fn plain(&self) -> &str {
        &self.plain
    }

    /// Whether the key template holds all that varies in a topic, so that [`Self::topic_of`] works.
    pub fn is_reversible(&self) -> bool {
        self.is_reversible
    }

    /// The key of a topic that the filter matches. Only a template of several parts allocates.
    pub fn key<'t>(&self, topic: &'t str) -> Cow<'t, str> {
        let level = |index: usize| topic.split('/').nth(index).unwrap_or_default();
        let rest = |index: usize| topic.splitn(index + 1, '/').nth(index);
        let parts = match self.key.as_deref() {
            None => return Cow::Borrowed(topic),
            Some([KeyPart::Level(index)]) => return Cow::Borrowed(level(*index)),
            Some([KeyPart::Rest(index)]) => return Cow::Borrowed(rest(*index).unwrap_or_default()),
            Some(parts) => parts,
        };

        let mut key = String::with_capacity(topic.len());
        for part in parts {
            match part {
                KeyPart::Text(text) => key.push_str(text),
                KeyPart::Level(index) => key.push_str(level(*index)),
                KeyPart::Rest(index) => match rest(*index) {
                    Some(rest) => key.push_str(rest),
                    // `a/#` matches `a`, which has no slash for the key either.
                    None if key.ends_with('/') => key.truncate(key.len() - 1),
                    None => {}
                },
            }
        }
        Cow::Owned(key)
    }

    /// Writes the topic that has `key` to `out`. Returns `false` if the template is not reversible
    /// or the key does not fit the template. The caller checks that the result is a legal topic.
    pub fn topic_of(&self, key: &str, out: &mut String) -> bool {
        let Some(values) = self.values_of(key) else {
            return false;
        };
        out.clear();
        for (index, (level, value)) in self.plain.split('/').zip(values).enumerate() {
            let text = match (level, value) {
                ("+" | "#", Some(value)) => value,
                ("+" | "#", None) => break,
                _ => level,
            };
            if index > 0 {
                out.push('/');
            }
            out.push_str(text);
        }
        true
    }

    /// Extracts the value of each level of the filter from `key`.
    fn values_of<'k>(&self, key: &'k str) -> Option<[Option<&'k str>; PATTERN_LEVELS_MAX]> {
        if !self.is_reversible {
            return None;
        }

        let parts = self.key.as_deref()?;
        let mut values = [None; PATTERN_LEVELS_MAX];
        let mut left = key;
        for (at, part) in parts.iter().enumerate() {
            match part {
                KeyPart::Text(text) => {
                    let is_before_rest = matches!(parts.get(at + 1), Some(KeyPart::Rest(_)));
                    if is_before_rest && text.strip_suffix('/') == Some(left) {
                        return Some(values);
                    }
                    left = left.strip_prefix(text.as_str())?;
                }
                KeyPart::Level(index) => {
                    let (value, after) = left.split_at(left.find('/').unwrap_or(left.len()));
                    *values.get_mut(*index)? = Some(value);
                    left = after;
                }
                KeyPart::Rest(index) => {
                    let is_absent = at == 0 && left.is_empty();
                    *values.get_mut(*index)? = (!is_absent).then_some(left);
                    left = "";
                }
            }
        }

        left.is_empty().then_some(values)
    }
}

impl TryFrom<Texts> for RoutePattern {
    type Error = PatternError;

    fn try_from(texts: Texts) -> Result<Self, PatternError> {
        Self::parse(&texts.filter, texts.key.as_deref())
    }
}

impl From<RoutePattern> for Texts {
    fn from(pattern: RoutePattern) -> Self {
        pattern.texts
    }
}

fn check_text(what: &'static str, text: &str) -> Result<(), PatternError> {
    if !(1..=PATTERN_BYTES_MAX).contains(&text.len()) {
        return Err(PatternError::Length(what));
    }
    if text.contains(char::is_control) {
        Err(PatternError::ControlCharacter(what))
    } else {
        Ok(())
    }
}

/// Parses one level into its plain form and its name, if any.
fn parse_level(level: &str) -> Result<(&str, Option<&str>), PatternError> {
    if matches!(level, "+" | "#") || !level.contains(['{', '}', '+', '#']) {
        return Ok((level, None));
    }
    let invalid = || PatternError::Level(level.to_owned());
    let inner = level
        .strip_prefix('{')
        .and_then(|rest| rest.strip_suffix('}'));
    let inner = inner.ok_or_else(invalid)?;
    let (wildcard, name) = match inner.strip_suffix("...") {
        Some(name) => ("#", name),
        None => ("+", inner),
    };
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !name.is_empty() && name.bytes().all(is_legal) {
        Ok((wildcard, Some(name)))
    } else {
        Err(invalid())
    }
}

fn parse_key(template: &str, names: &[(&str, KeyPart)]) -> Result<Vec<KeyPart>, PatternError> {
    check_text("key", template)?;
    let mut parts = Vec::new();
    let mut left = template;
    while !left.is_empty() {
        let Some(opened) = left.strip_prefix('{') else {
            let (text, after) = left.split_at(left.find('{').unwrap_or(left.len()));
            if text.contains('}') {
                return Err(PatternError::Brace);
            }
            parts.push(KeyPart::Text(text.to_owned()));
            left = after;
            continue;
        };

        let (written, after) = opened.split_once('}').ok_or(PatternError::Brace)?;
        let is_named = |(name, part): &&(&str, KeyPart)| {
            written == *name
                || (matches!(part, KeyPart::Rest(_)) && written.strip_suffix("...") == Some(*name))
        };
        let found = names.iter().find(is_named);
        let (name, part) = found.ok_or_else(|| PatternError::UnknownName(written.to_owned()))?;

        // Each name may appear once, so that a key is no longer than its topic and its template
        // together.
        if parts.contains(part) {
            return Err(PatternError::Repeated("key", (*name).to_owned()));
        }
        parts.push(part.clone());
        left = after;
    }
    Ok(parts)
}

/// Whether a key has all `wildcards` of its filter, each ended by a slash or by the key's end.
fn is_reversible(parts: &[KeyPart], wildcards: usize) -> bool {
    let named = parts
        .iter()
        .filter(|part| !matches!(part, KeyPart::Text(_)));
    let is_delimited = |pair: &[KeyPart]| match pair {
        [KeyPart::Level(_), KeyPart::Text(text)] => text.starts_with('/'),
        [KeyPart::Text(_), _] => true,
        _ => false,
    };
    named.count() == wildcards && parts.windows(2).all(is_delimited)
}
