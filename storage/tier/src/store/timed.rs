//! Adds metrics to the requests of any back end, and timeouts to a back end that has none.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use tokio::sync::{Notify, watch};

use super::{PART_BYTES, Page, REQUEST_LIMIT, Store, StoreError, Upload};
use crate::metrics::{Op, Outcome, TierMetrics};

/// The lowest transfer rate that does not time out. A part gets 79 seconds.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;

/// The maximum number of bytes that extend a timeout, because a range may end far beyond the
/// object.
const BYTES_COUNTED_MAX: u64 = 4 * PART_BYTES;

/// A store whose requests are counted, and end even if the back end hangs. Cheap to clone.
#[derive(Clone)]
pub struct TimedStore {
    inner: Arc<dyn Store>,
    timer: Arc<RequestTimer>,
}

struct RequestTimer {
    env: Env,
    metrics: TierMetrics,
    /// Whether the back end needs this wrapper's timeouts.
    is_limiting: bool,
    is_closed: watch::Sender<bool>,
    failed: Notify,
}

struct TimedUpload {
    inner: Box<dyn Upload>,
    timer: Arc<RequestTimer>,
    written: u64,
}

// === impl TimedStore ===

impl TimedStore {
    /// Wraps a back end.
    pub fn new(env: Env, inner: Arc<dyn Store>, metrics: TierMetrics) -> Self {
        let timer = Arc::new(RequestTimer {
            env,
            metrics,
            is_limiting: !inner.has_time_limits(),
            is_closed: watch::Sender::new(false),
            failed: Notify::new(),
        });
        Self { inner, timer }
    }

    /// Fails the requests in flight and all later ones.
    pub fn close(&self) {
        self.timer.is_closed.send_replace(true);
    }

    /// Whether [`Self::close`] was called.
    pub fn is_closed(&self) -> bool {
        *self.timer.is_closed.borrow()
    }

    /// Completes when a request has failed since the last call. Only one caller may use this
    /// function.
    pub async fn failed(&self) {
        self.timer.failed.notified().await;
    }

    async fn count_put(
        &self,
        len: u64,
        put: BoxFuture<'_, Result<(), StoreError>>,
    ) -> Result<(), StoreError> {
        self.timer.request(Op::Put, len, put).await?;
        self.timer.metrics.uploaded_bytes.inc_by(len);
        Ok(())
    }
}

impl Store for TimedStore {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let len = bytes.len() as u64;
            self.count_put(len, self.inner.put(key, bytes)).await
        })
    }

    fn put_if_absent<'a>(
        &'a self,
        key: &'a str,
        bytes: Bytes,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let len = bytes.len() as u64;
            self.count_put(len, self.inner.put_if_absent(key, bytes))
                .await
        })
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        Box::pin(async move {
            let inner = self.timer.step(Op::Put, self.inner.upload(key)).await?;
            Ok(Box::new(TimedUpload {
                inner,
                timer: self.timer.clone(),
                written: 0,
            }) as Box<dyn Upload>)
        })
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let len = range.end.saturating_sub(range.start);
            let get = self.inner.get(key, range);
            let bytes = self.timer.request(Op::Get, len, get).await?;
            let downloaded = &self.timer.metrics.downloaded_bytes;
            downloaded.inc_by(bytes.len() as u64);
            Ok(bytes)
        })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        let list = self.inner.list(prefix, token);
        Box::pin(self.timer.request(Op::List, 0, list))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(self.timer.request(Op::Delete, 0, self.inner.delete(key)))
    }

    fn prune<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(self.timer.step(Op::Delete, self.inner.prune(prefix)))
    }

    fn has_time_limits(&self) -> bool {
        true
    }
}

// === impl TimedUpload ===

impl Upload for TimedUpload {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let before = self.written;
            let len = bytes.len() as u64;
            self.written += len;
            let parts = self.written / PART_BYTES - before / PART_BYTES;
            let timer = &self.timer;
            let write = self.inner.write(bytes);
            match parts {
                0 => timer.step(Op::PutPart, write).await?,
                _ => {
                    timer
                        .request(Op::PutPart, parts * PART_BYTES, write)
                        .await?
                }
            }
            timer.metrics.uploaded_bytes.inc_by(len);
            Ok(())
        })
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>> {
        // The finish sends the last part, and a server may take long to join many parts.
        let bytes = self.written;
        let timer = self.timer;
        let finish = self.inner.finish();
        Box::pin(async move { timer.request(Op::Put, bytes, finish).await })
    }

    fn abort(self: Box<Self>) -> BoxFuture<'static, ()> {
        let timer = self.timer;
        let abort = self.inner.abort();
        Box::pin(async move { timer.limited(REQUEST_LIMIT, abort).await.unwrap_or(()) })
    }
}

// === impl RequestTimer ===

impl RequestTimer {
    /// Runs and records one request that transfers up to `bytes`.
    async fn request<T>(
        &self,
        op: Op,
        bytes: u64,
        call: BoxFuture<'_, Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let began = self.env.now();
        let transfer = Duration::from_secs(bytes.min(BYTES_COUNTED_MAX) / BYTES_PER_SECOND_MIN);
        let result = self.limited(REQUEST_LIMIT + transfer, call).await;
        self.note(op, began, result)
    }

    /// Runs a step that may send nothing. The step counts as a request only on failure.
    async fn step<T>(
        &self,
        op: Op,
        call: BoxFuture<'_, Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let began = self.env.now();
        match self.limited(REQUEST_LIMIT, call).await {
            Ok(Ok(value)) => Ok(value),
            failed => self.note(op, began, failed),
        }
    }

    async fn limited<T>(&self, limit: Duration, call: BoxFuture<'_, T>) -> Result<T, StoreError> {
        let mut is_closed = self.is_closed.subscribe();
        let limited = async {
            if self.is_limiting {
                self.env.timeout(limit, call).await
            } else {
                Ok(call.await)
            }
        };
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|is_closed| *is_closed) => Err(StoreError::stopping()),
            result = limited => result.map_err(|_| StoreError::timed_out(limit)),
        }
    }

    fn note<T>(
        &self,
        op: Op,
        began: Duration,
        result: Result<Result<T, StoreError>, StoreError>,
    ) -> Result<T, StoreError> {
        let outcome = match &result {
            Ok(Ok(_)) => Outcome::Ok,
            Ok(Err(StoreError::NotFound)) => Outcome::NotFound,
            Ok(Err(error)) if error.is_timeout() => Outcome::Timeout,
            Ok(Err(StoreError::Unavailable(_))) => Outcome::Error,
            Err(_) => Outcome::Timeout,
        };
        if matches!(outcome, Outcome::Error | Outcome::Timeout) {
            self.failed.notify_one();
        }
        let took = self.env.now().saturating_sub(began);
        self.metrics.note_request(op, outcome, took);
        result?
    }
}
