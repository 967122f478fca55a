//! Values that are never shown: those of secret keys, and the parts of a URL that may hold a secret.

use std::fmt;

use crate::value::Setting;

/// A secret that is shown to nobody, also not in an error or a log line.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Option<String>);

/// The text up to where a URL in it may hold a secret: its query, or with an `@` all after its scheme.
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
    /// Its text; `None` if there is none.
    pub fn text(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Its bytes; `None` if there is none.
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

    /// Nothing: a secret has no text.
    fn show(&self) -> String {
        String::new()
    }
}
