//! The errors of schemas and of payloads.

use std::{borrow::Cow, fmt};

/// The maximum bytes of a user's text that an error repeats.
const QUOTE_BYTES_MAX: usize = 80;
/// The size from which the path of an error takes no further outer names.
const PATH_BYTES_MAX: usize = 160;

/// The reason why a schema does not compile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {reason}")]
pub struct SchemaError {
    pub file: String,
    /// The line, counted from 1. An error of a whole file has line 1.
    pub line: usize,
    pub reason: String,
}

/// The reason why a payload does not match a schema. The text has at most 500 bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct PayloadError(Box<Mismatch>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Mismatch {
    /// The path of the field, such as `cells.0.volts`. The path is empty for the whole payload.
    path: String,
    reason: Cow<'static, str>,
    is_limit: bool,
}

/// Shortens a user's text for an error, and replaces its control characters.
pub(crate) fn quote(text: &str) -> String {
    text[..text.floor_char_boundary(QUOTE_BYTES_MAX)].replace(char::is_control, "?")
}

impl SchemaError {
    pub(crate) fn new(file: &str, line: usize, reason: impl Into<String>) -> Self {
        Self {
            file: quote(file),
            line: line.max(1),
            reason: reason.into(),
        }
    }
}

impl PayloadError {
    #[cold]
    pub(crate) fn new(reason: impl Into<Cow<'static, str>>) -> Self {
        Self(Box::new(Mismatch {
            path: String::new(),
            reason: reason.into(),
            is_limit: false,
        }))
    }

    pub(crate) fn limit(reason: &'static str) -> Self {
        let mut error = Self::new(reason);
        error.0.is_limit = true;
        error
    }

    pub(crate) fn missing(field: &str) -> Self {
        Self::new("the field is required").within(field)
    }

    pub(crate) fn unknown(field: &str) -> Self {
        Self::new("the schema has no such field").within(field)
    }

    /// Whether a limit ended the work. Such an error must not count as a failed alternative.
    pub fn is_limit(&self) -> bool {
        self.0.is_limit
    }

    /// Puts the name of the enclosing field before the error's path.
    #[cold]
    pub(crate) fn within(mut self, field: &str) -> Self {
        let path = &mut self.0.path;
        if path.is_empty() {
            *path = quote(field);
        } else if path.len() < PATH_BYTES_MAX {
            *path = format!("{}.{path}", quote(field));
        } else if !path.starts_with('…') {
            path.insert(0, '…');
        }
        self
    }
}

impl fmt::Display for PayloadError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.0.path.is_empty() {
            write!(out, "{}: ", self.0.path)?;
        }
        out.write_str(&self.0.reason)
    }
}
