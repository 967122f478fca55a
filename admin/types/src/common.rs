//! The types that all requests of an operator share: errors, pages, and bytes in JSON.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

/// The number of items in a page unless the caller asks for another.
pub const PAGE_ITEMS_DEFAULT: usize = 100;
/// The maximum number of items in a page.
pub const PAGE_ITEMS_MAX: usize = 10_000;

/// The failure of an operator's request. The text is written for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The ACLs or `mqtt.access` do not allow the request.
    #[error("{0}")]
    Denied(String),
    /// The requested resource does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The state of the resource does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// A limit is reached.
    #[error("{0}")]
    Exhausted(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// One part of a listing. A page may be short or empty even though more items follow.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page<T> {
    /// The items, in ascending order.
    pub items: Vec<T>,
    /// The cursor of the next page. `None` on the last page.
    pub next: Option<String>,
    /// The nodes whose items are missing.
    pub unreachable: Vec<Unreachable>,
}

/// A node that has not contributed to a result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Unreachable {
    pub node: i32,
    pub error: String,
}

/// Bytes in JSON: `{"text": "…"}` or `{"base64": "…"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Binary {
    /// UTF-8 text.
    Text(String),
    /// Any bytes, in the standard alphabet with padding.
    Base64(String),
}

// === impl Page ===

impl<T> Page<T> {
    /// Creates a page without unreachable nodes.
    pub fn of(items: Vec<T>, next: Option<String>) -> Self {
        Self {
            items,
            next,
            unreachable: Vec::new(),
        }
    }

    /// Converts the items, and drops each item for which `convert` returns `None`.
    pub fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> Page<U> {
        Page {
            items: self.items.into_iter().filter_map(convert).collect(),
            next: self.next,
            unreachable: self.unreachable,
        }
    }
}

// === impl Binary ===

impl Binary {
    /// Encodes `bytes` as text if the bytes are UTF-8 without control characters other than white
    /// space, and otherwise as base64. JSON would inflate control characters.
    pub fn of(bytes: &[u8]) -> Self {
        let is_plain = |c: char| !c.is_control() || matches!(c, '\n' | '\r' | '\t');
        match std::str::from_utf8(bytes) {
            Ok(text) if text.chars().all(is_plain) => Self::Text(text.to_owned()),
            _ => Self::base64(bytes),
        }
    }

    /// Encodes `bytes` as base64, whatever the content.
    pub fn base64(bytes: &[u8]) -> Self {
        Self::Base64(STANDARD.encode(bytes))
    }

    /// Returns the bytes, or `None` if the base64 is invalid.
    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.into_bytes()),
            Self::Base64(text) => STANDARD.decode(text).ok(),
        }
    }
}
