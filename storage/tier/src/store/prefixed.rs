//! Presents a prefix of a store as a separate store.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_env::BoxFuture;

use super::{Page, Store, StoreError, Upload};

/// The objects under a prefix, with the prefix removed from the keys. No key reaches an object
/// outside the prefix.
pub struct PrefixedStore {
    inner: Arc<dyn Store>,
    prefix: String,
}

impl PrefixedStore {
    /// Wraps `inner`. `prefix` must end with `/`.
    pub fn new(inner: Arc<dyn Store>, prefix: String) -> Self {
        Self { inner, prefix }
    }

    fn full(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }
}

impl Store for PrefixedStore {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move { self.inner.put(&self.full(key), bytes).await })
    }

    fn put_if_absent<'a>(
        &'a self,
        key: &'a str,
        bytes: Bytes,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move { self.inner.put_if_absent(&self.full(key), bytes).await })
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        Box::pin(async move { self.inner.upload(&self.full(key)).await })
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move { self.inner.get(&self.full(key), range).await })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        Box::pin(async move {
            let mut page = self.inner.list(&self.full(prefix), token).await?;
            page.objects
                .retain(|object| object.key.starts_with(&self.prefix));
            for object in &mut page.objects {
                object.key.replace_range(..self.prefix.len(), "");
            }
            Ok(page)
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move { self.inner.delete(&self.full(key)).await })
    }

    fn prune<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move { self.inner.prune(&self.full(prefix)).await })
    }

    fn has_time_limits(&self) -> bool {
        self.inner.has_time_limits()
    }
}
