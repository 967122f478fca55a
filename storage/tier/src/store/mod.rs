//! The interface that tiering needs of an object store: put, ranged get, list and delete.

mod directory;
mod prefixed;
mod s3;
mod timed;

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use mainstem_env::BoxFuture;

pub use self::{
    directory::DirectoryStore,
    prefixed::PrefixedStore,
    s3::{S3Dialect, S3Keys, S3Options, S3Store},
    timed::TimedStore,
};

/// The size of one part of an upload. S3 accepts up to 10,000 parts of 5 MiB or more.
const PART_BYTES: u64 = 16 << 20;

/// The timeout of a request, not counting the transfer of data.
const REQUEST_LIMIT: Duration = Duration::from_secs(15);

/// The prefix of a timeout's error text.
const TIMED_OUT: &str = "timed out after";

/// An object store. Keys are relative to the store's root, with `/` as the separator.
///
/// A back end may repeat a request within a call. A write or a delete that has failed, or was repeated, may
/// still take effect at any later time.
pub trait Store: Send + Sync + 'static {
    /// Writes a small object atomically.
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Like [`Self::put`], but keeps an existing object, if the back end supports that. Only a
    /// later read shows which object is stored.
    fn put_if_absent<'a>(
        &'a self,
        key: &'a str,
        bytes: Bytes,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        self.put(key, bytes)
    }

    /// Begins the upload of an object of any size.
    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>>;

    /// Reads a range of an object. The result is short or empty only if the object ends before the
    /// range does.
    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>>;

    /// Lists one page of the objects at any depth under `prefix`, which must be empty or end with
    /// `/`. `token` is the [`Page::next`] of the previous page.
    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>>;

    /// Deletes an object. A missing object is not an error.
    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Removes the directories that a prefix without objects leaves in the back end. An object that
    /// is concurrently written under the prefix may be lost.
    fn prune<'a>(&'a self, _prefix: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }

    /// Whether every call ends by itself, even if the server hangs. If so, [`TimedStore`] adds no
    /// timeout.
    fn has_time_limits(&self) -> bool {
        false
    }
}

/// An object that is being written. The object appears atomically at [`Upload::finish`].
///
/// After an error, the upload must not be written to or finished. Dropping an upload aborts the
/// upload in the background.
pub trait Upload: Send {
    /// Appends bytes. Waits while a part is being sent.
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Completes the object.
    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Discards the written parts, if the store answers.
    fn abort(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// One page of a listing, in no particular order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub objects: Vec<Object>,
    /// The token that continues the listing. `None` on the last page.
    pub next: Option<String>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub key: String,
    /// The object's size.
    pub bytes: u64,
}

/// The failure of a request to the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store answered that there is no such object.
    #[error("no such object")]
    NotFound,
    /// The store is down, slow or full, or rejects the request. The text holds no secret.
    #[error("{0}")]
    Unavailable(String),
}

// === impl StoreError ===

impl StoreError {
    fn stopping() -> Self {
        Self::Unavailable("the node is stopping".to_owned())
    }

    fn timed_out(limit: Duration) -> Self {
        Self::Unavailable(format!("{TIMED_OUT} {} s", limit.as_secs()))
    }

    fn is_timeout(&self) -> bool {
        matches!(self, Self::Unavailable(text) if text.starts_with(TIMED_OUT))
    }

    fn invalid_key(key: &str) -> Self {
        Self::Unavailable(format!("invalid key {key:?}"))
    }
}
