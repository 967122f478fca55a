//! Hides secrets from output: the values of secret keys, and the parts of a URL that may hold a
//! secret.

use std::fmt;

use crate::value::Setting;

/// A secret value that never appears in output, including errors and log lines.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Option<String>);

/// Hides the parts of a URL in `text` that may hold a secret: the query, or everything after the
/// scheme if the URL contains `@`.
pub fn without_url_secrets(text: &str) -> String {
    let Some((before, rest)) = text.split_once("://") else {
        return text.to_owned();
    };
    match rest.split_once('?') {
        _ if rest.contains('@') => format!("{before}://(hidden)"),
        Some((path, _)) => format!("{before}://{path}?(hidden)"),
        None => text.to_owned(),
    }
}

// === impl Secret ===

impl Secret {
    /// Returns the secret as text, or `None` if the secret is not set.
    pub fn text(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns the secret as bytes, or `None` if the secret is not set.
    pub fn bytes(&self) -> Option<&[u8]> {
        self.0.as_deref().map(str::as_bytes)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "set" } else { "not set" })
    }
}

impl Setting for Secret {
    fn parse(text: &str) -> Option<Self> {
        Some(Self((!text.is_empty()).then(|| text.to_owned())))
    }

    /// Returns an empty string, so that the secret is never shown.
    fn show(&self) -> String {
        String::new()
    }
}
