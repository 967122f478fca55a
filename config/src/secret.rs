//! The value of a key that is never shown.

use std::fmt;

use crate::value::Setting;

/// A secret that is shown to nobody, also not in an error or a log line.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Option<String>);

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
