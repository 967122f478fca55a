//! An S3 bucket as an object store.

mod client;
mod failure;
mod options;
mod upload;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::StreamExt;
use mainstem_env::{BoxFuture, Elapsed, Env};
use object_store::{
    GetOptions, ObjectStore, ObjectStoreExt, PutMode,
    aws::AmazonS3,
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};

pub use self::options::{S3Dialect, S3Keys, S3Options};
use self::{
    client::{Client, Request},
    failure::S3Failure,
    upload::S3Upload,
};
use super::{Object, PART_BYTES, Page, REQUEST_LIMIT, Store, StoreError, Upload};
use crate::metrics::TierMetrics;

/// A store in a prefix of a bucket. The store has its own threads and sockets, and so does not run
/// in the simulation.
pub struct S3Store {
    client: Arc<Client>,
    /// The prefix of all keys, which is empty or ends with a slash.
    prefix: String,
}

impl S3Store {
    /// Creates the client, without sending a request. The call blocks while reading the system's CA
    /// certificates.
    pub fn new(
        env: Env,
        options: S3Options<'_>,
        metrics: &TierMetrics,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            client: Arc::new(Client::start(
                env,
                options.build()?,
                metrics.retries.clone(),
            )?),
            prefix: match options.prefix {
                "" => String::new(),
                prefix => format!("{prefix}/"),
            },
        })
    }

    fn path(&self, key: &str) -> Result<Path, StoreError> {
        let full = format!("{}{key}", self.prefix);
        let path = Path::parse(&full).ok();
        path.filter(|path| !key.is_empty() && path.as_ref() == full)
            .ok_or_else(|| StoreError::invalid_key(key))
    }
}

impl Store for S3Store {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let path = self.path(key)?;
            let put = upload::put(&self.client, &path, bytes.into(), PutMode::Overwrite);
            put.await.map_err(StoreError::from)
        })
    }

    fn put_if_absent<'a>(
        &'a self,
        key: &'a str,
        bytes: Bytes,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let path = self.path(key)?;
            let put = upload::put(&self.client, &path, bytes.clone().into(), PutMode::Create);
            let Err(failure) = put.await else {
                return Ok(());
            };
            match failure.status() {
                // The object exists.
                Some(304 | 412) => Ok(()),
                // The server does not support conditional writes.
                Some(400 | 501) if !failure.is_transient() => self.put(key, bytes).await,
                _ => Err(failure.shown()),
            }
        })
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        Box::pin(async move {
            let upload = S3Upload::new(self.client.clone(), self.path(key)?);
            Ok(Box::new(upload) as Box<dyn Upload>)
        })
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            // HTTP has no empty range, and servers parse signed numbers.
            let start = range.start.min(i64::MAX as u64 - 1);
            let end = range.end.clamp(start + 1, i64::MAX as u64);
            let env = &self.client.env;
            let path = self.path(key)?;
            let get = |s3: AmazonS3| download(env.clone(), s3, path.clone(), start..end);
            let read = self.client.send(Request::Get(end - start), get).await;
            match read {
                Ok(_) if range.is_empty() => Ok(Bytes::new()),
                Ok(bytes) => Ok(bytes),
                Err(failure) => match failure.code() {
                    // Only this code means "not found". A 404 for a missing bucket, or from a
                    // proxy, says nothing about the object.
                    Some("NoSuchKey") => Err(StoreError::NotFound),
                    Some("InvalidRange") => Ok(Bytes::new()),
                    _ => Err(failure.shown()),
                },
            }
        })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        Box::pin(async move {
            let prefix = Some(format!("{}{prefix}", self.prefix)).filter(|full| !full.is_empty());
            let list = |s3: AmazonS3| {
                let prefix = prefix.clone();
                let options = PaginatedListOptions {
                    page_token: token.clone(),
                    ..PaginatedListOptions::default()
                };
                async move {
                    let listed = s3.list_paginated(prefix.as_deref(), options).await;
                    listed.map_err(S3Failure::from)
                }
            };
            let listed = self.client.send(Request::List, list).await?;
            let objects = listed.result.objects.iter().filter_map(|object| {
                Some(Object {
                    key: object.location.as_ref().strip_prefix(&self.prefix)?.into(),
                    bytes: object.size,
                })
            });
            Ok(Page {
                objects: objects.collect(),
                // Some servers send an empty token with the last page.
                next: listed.page_token.filter(|token| !token.is_empty()),
            })
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let path = self.path(key)?;
            let delete = |s3: AmazonS3| {
                let path = path.clone();
                async move { s3.delete(&path).await.map_err(S3Failure::from) }
            };
            let deleted = self.client.send(Request::Delete, delete).await;
            match deleted {
                // Some compatible servers answer NoSuchKey where S3 reports success.
                Err(failure) if failure.code() == Some("NoSuchKey") => Ok(()),
                deleted => deleted.map_err(StoreError::from),
            }
        })
    }

    fn has_time_limits(&self) -> bool {
        true
    }
}

/// Downloads a range at any speed. Fails if nothing arrives for [`REQUEST_LIMIT`].
async fn download(
    env: Env,
    s3: AmazonS3,
    path: Path,
    range: Range<u64>,
) -> Result<Bytes, S3Failure> {
    let stalled = |_: Elapsed| S3Failure::TimedOut(REQUEST_LIMIT);
    let get = s3.get_opts(&path, GetOptions::new().with_range(Some(range)));
    let response = env.timeout(REQUEST_LIMIT, get).await.map_err(stalled)??;
    let announced = response.range.end.saturating_sub(response.range.start);
    let mut bytes = Vec::<u8>::with_capacity(announced.min(PART_BYTES) as usize);
    let mut pieces = response.into_stream();
    loop {
        let next = env.timeout(REQUEST_LIMIT, pieces.next()).await;
        match next.map_err(stalled)? {
            Some(piece) => bytes.extend_from_slice(&piece?),
            None => return Ok(bytes.into()),
        }
    }
}
