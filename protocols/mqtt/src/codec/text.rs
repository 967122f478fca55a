//! Strings of the protocol (1.5.4).

use std::{
    fmt,
    hash::{Hash, Hasher},
    str,
};

use bytes::Bytes;
use mainstem_record::fields::all_bytes;

/// The longest string that a two-byte length prefix can describe.
pub(crate) const TEXT_BYTES_MAX: usize = 65_535;

/// The reason that bytes are not a valid MQTT string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The bytes are not UTF-8. Surrogates and overlong forms are invalid too.
    #[error("not valid UTF-8")]
    NotUtf8,
    /// Contains U+0000.
    #[error("contains NUL")]
    Nul,
    /// The string exceeds 65,535 bytes. Holds the length in bytes.
    #[error("length of {0} bytes exceeds 65,535")]
    TooLong(usize),
}

/// An MQTT string: UTF-8 without NUL, at most 65,535 bytes, held as a shared slice of its frame.
///
/// A BOM is kept, as the standard requires. Control characters are rejected only in topics,
/// filters, client identifiers and user names.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Utf8Str(Bytes);

impl Utf8Str {
    /// Validates `bytes` without copying.
    ///
    /// # Errors
    /// See [`TextError`].
    pub fn from_bytes(bytes: Bytes) -> Result<Self, TextError> {
        check(&bytes)?;
        Ok(Self(bytes))
    }

    /// Copies `text`.
    ///
    /// # Errors
    /// See [`TextError`].
    pub fn copy_from(text: &str) -> Result<Self, TextError> {
        check(text.as_bytes())?;
        Ok(Self(Bytes::copy_from_slice(text.as_bytes())))
    }

    /// Wraps bytes that were already validated.
    pub(crate) fn from_checked(bytes: Bytes) -> Self {
        debug_assert!(check(&bytes).is_ok());
        Self(bytes)
    }

    /// Returns the string. This validates the UTF-8 again, because the crate has no unsafe code to
    /// skip that. [`Utf8Str::as_bytes`] has no such cost.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("validated as UTF-8 on construction")
    }

    /// The string's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The string's bytes, shared.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no characters.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Copies the string into its own allocation, so that keeping a short string does not keep its
    /// frame alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }
}

/// Validates a string by the rules of 1.5.4.
pub(crate) fn check(bytes: &[u8]) -> Result<(), TextError> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(TextError::TooLong(bytes.len()));
    }
    // Most strings are ASCII without NUL, which one scan proves.
    if all_bytes(bytes, |byte| matches!(byte, 1..=0x7F)) {
        return Ok(());
    }
    if bytes.contains(&0) {
        return Err(TextError::Nul);
    }
    str::from_utf8(bytes)
        .map(|_| ())
        .map_err(|_| TextError::NotUtf8)
}

impl Hash for Utf8Str {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl fmt::Debug for Utf8Str {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl fmt::Display for Utf8Str {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.as_str(), f)
    }
}

impl TryFrom<&str> for Utf8Str {
    type Error = TextError;

    fn try_from(text: &str) -> Result<Self, TextError> {
        Self::copy_from(text)
    }
}
