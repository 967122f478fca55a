//! What all of an operator's requests share: errors, pages, and bytes in JSON.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

use crate::{ErrorCode, TopicError};

/// The number of items in a page unless the caller asks for another.
pub const PAGE_ITEMS_DEFAULT: usize = 100;
/// The maximum number of items in a page.
pub const PAGE_ITEMS_MAX: usize = 10_000;

/// Why an operator's request fails. The text is for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The ACLs or `mqtt.access` do not allow it.
    #[error("{0}")]
    Denied(String),
    /// What it names does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The state of what it names does not allow it.
    #[error("{0}")]
    Conflict(String),
    /// A limit is reached.
    #[error("{0}")]
    Exhausted(String),
    /// It may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

/// Which page is wanted.
#[derive(Debug, Clone)]
pub struct Paging {
    /// [`Page::next`] of the page before.
    pub cursor: Option<String>,
    /// From 1 to [`PAGE_ITEMS_MAX`].
    pub limit: usize,
}

/// Part of a listing. It may be short or empty although more follows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page<T> {
    /// In ascending order.
    pub items: Vec<T>,
    /// The cursor of the next page; `None` on the last.
    pub next: Option<String>,
    /// The nodes whose items are missing.
    pub unreachable: Vec<Unreachable>,
}

/// A node that has not contributed to a result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Unreachable {
    /// Its id.
    pub node: i32,
    /// Why not.
    pub error: String,
}

/// Bytes in JSON: `{"text": "…"}` or `{"base64": "…"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Binary {
    /// UTF-8.
    Text(String),
    /// Any bytes, in the standard alphabet with padding.
    Base64(String),
}

impl From<TopicError> for Error {
    fn from(TopicError { code, message }: TopicError) -> Self {
        match code {
            ErrorCode::UnknownTopicOrPartition => Self::NotFound(message),
            ErrorCode::TopicAlreadyExists => Self::Conflict(message),
            _ if code.is_retriable() => Self::Unavailable(message),
            _ => Self::Invalid(message),
        }
    }
}

// === impl Page ===

impl<T> Page<T> {
    /// One that no node is missing from.
    pub fn of(items: Vec<T>, next: Option<String>) -> Self {
        Self {
            items,
            next,
            unreachable: Vec::new(),
        }
    }

    /// The same page with other items.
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
    /// As text if it is UTF-8 with no control characters but white space, which JSON would inflate.
    pub fn of(bytes: &[u8]) -> Self {
        let is_plain = |c: char| !c.is_control() || matches!(c, '\n' | '\r' | '\t');
        match std::str::from_utf8(bytes) {
            Ok(text) if text.chars().all(is_plain) => Self::Text(text.to_owned()),
            _ => Self::base64(bytes),
        }
    }

    /// As base64, whatever the bytes are.
    pub fn base64(bytes: &[u8]) -> Self {
        Self::Base64(STANDARD.encode(bytes))
    }

    /// The bytes; `None` if the base64 is invalid.
    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.into_bytes()),
            Self::Base64(text) => STANDARD.decode(text).ok(),
        }
    }
}
