//! Sends requests to S3 on dedicated threads, with a timeout, and retries after a transient
//! failure.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mainstem_env::Env;
use object_store::aws::AmazonS3;
use prometheus::IntCounter;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
};

use super::failure::S3Failure;
use crate::store::{REQUEST_LIMIT, StoreError};

/// The number of threads for TLS, checksums and copying, which would otherwise delay the sockets of
/// clients.
const THREADS: usize = 2;

/// The timeout of a listing, whose page has about 300 kB.
const LIST_LIMIT: Duration = Duration::from_secs(60);
/// The timeout for completing a multipart upload. A server may take long to join many parts.
const COMPLETE_LIMIT: Duration = Duration::from_secs(300);
/// The upper bound on the timeout of any attempt.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(3600);

/// The lowest write rate that does not time out. 24 such writes fit into 1 Mbit/s. The library does
/// not report a write's progress, but the library's sockets fail when nothing is acknowledged for
/// 30 seconds.
const SLOW_BYTES_PER_SECOND_MIN: u64 = 5 << 10;
/// The lowest write rate on a fast link, where an unresponsive server is noticed sooner: a part
/// gets 79 seconds.
const FAST_BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// A link counts as fast if the last write of at least this size sent at least this many bytes per
/// second.
const FAST_LINK_BYTES: u64 = 2 << 20;

/// The first and the longest pause before a retry. The pause doubles, and is shortened by up to
/// half at random.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The maximum number of attempts of a request. The pauses add up to between 13 and 26 seconds.
const ATTEMPTS_MAX: u32 = 12;
/// The maximum number of a request's attempts that may time out.
const TIMEOUTS_MAX: u32 = 2;
/// The number of attempts that a small request always gets. Further attempts begin only within
/// [`SMALL_RETRY_LIMIT`] of the request's start, so a health check reports the cause of an outage,
/// and not the check's own timeout.
const SMALL_ATTEMPTS_MIN: u32 = 3;
const SMALL_RETRY_LIMIT: Duration = Duration::from_secs(2);
const SMALL_BYTES_MAX: u64 = 64 << 10;

/// A kind of request, with the maximum number of bytes that the request transfers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// A download, which must enforce timeouts on the response itself.
    Get(u64),
    Put(u64),
    /// Any step of a multipart upload except the completion.
    Step(u64),
    Complete,
    List,
    Delete,
}

/// The library's client, and the runtime that runs the requests.
pub(super) struct Client {
    pub(super) env: Env,
    s3: AmazonS3,
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
    is_link_fast: AtomicBool,
    retries: IntCounter,
}

// === impl Request ===

impl Request {
    fn is_small(self) -> bool {
        match self {
            Self::Get(bytes) | Self::Put(bytes) => bytes <= SMALL_BYTES_MAX,
            Self::Step(_) | Self::Complete => false,
            Self::List | Self::Delete => true,
        }
    }

    /// Returns the timeout of one attempt.
    fn limit(self, is_link_fast: bool) -> Duration {
        let rate = if is_link_fast {
            FAST_BYTES_PER_SECOND_MIN
        } else {
            SLOW_BYTES_PER_SECOND_MIN
        };
        match self {
            Self::Get(_) => ATTEMPT_LIMIT,
            Self::Put(bytes) | Self::Step(bytes) => {
                ATTEMPT_LIMIT.min(REQUEST_LIMIT + Duration::from_secs(bytes / rate))
            }
            Self::Complete => COMPLETE_LIMIT,
            Self::List => LIST_LIMIT,
            Self::Delete => REQUEST_LIMIT,
        }
    }

    /// Whether an attempt that took `took` shows a fast link. Returns `None` if the request is too
    /// small to tell.
    fn shows_fast_link(self, took: Duration) -> Option<bool> {
        match self {
            Self::Put(bytes) | Self::Step(bytes) if bytes >= FAST_LINK_BYTES => {
                Some(took <= Duration::from_secs(bytes / FAST_LINK_BYTES))
            }
            _ => None,
        }
    }
}

// === impl Client ===

impl Client {
    pub(super) fn start(env: Env, s3: AmazonS3, retries: IntCounter) -> Result<Self, StoreError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("s3")
            .enable_all()
            .build()
            .map_err(|error| {
                StoreError::Unavailable(format!("failed to start the S3 client: {error}"))
            })?;
        Ok(Self {
            env,
            s3,
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
            is_link_fast: AtomicBool::new(false),
            retries,
        })
    }

    /// Runs the attempts that `begin` creates, until one succeeds or the retries end. Returns the
    /// last failure.
    pub(super) async fn send<T, F>(
        &self,
        request: Request,
        mut begin: impl FnMut(AmazonS3) -> F + Send,
    ) -> Result<T, S3Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, S3Failure>> + Send + 'static,
    {
        let began = self.env.now();
        let mut attempts = 0;
        let mut timeouts = 0;
        let mut backoff = PAUSE_MIN;
        loop {
            let attempt = begin(self.s3.clone());
            let failure = match self.attempt(request, attempt).await {
                Err(failure) if failure.is_transient() => failure,
                result => return result,
            };

            attempts += 1;
            timeouts += u32::from(matches!(failure, S3Failure::TimedOut(_)));
            let percent = 50 + (self.env.random_u64() % 51) as u32;
            let pause = backoff * percent / 100;
            let is_late = self.env.now() + pause > began + SMALL_RETRY_LIMIT;
            if attempts == ATTEMPTS_MAX
                || timeouts == TIMEOUTS_MAX
                || (request.is_small() && attempts >= SMALL_ATTEMPTS_MIN && is_late)
            {
                return Err(failure);
            }

            let error = failure.shown();
            tracing::debug!(?request, attempts, %error, "retrying a request to S3");
            self.env.sleep(pause).await;
            self.retries.inc();
            backoff = PAUSE_MAX.min(backoff * 2);
        }
    }

    async fn attempt<T: Send + 'static>(
        &self,
        request: Request,
        attempt: impl Future<Output = Result<T, S3Failure>> + Send + 'static,
    ) -> Result<T, S3Failure> {
        let limit = request.limit(self.is_link_fast.load(Ordering::Relaxed));
        let began = self.env.now();
        // Dropping the set cancels the request.
        let mut task = JoinSet::new();
        task.spawn_on(attempt, &self.handle);
        let result = match self.env.timeout(limit, task.join_next()).await {
            Ok(Some(Ok(result))) => result,
            Ok(_) => Err(S3Failure::Other("the request was cancelled".to_owned())),
            Err(_) => Err(S3Failure::TimedOut(limit)),
        };
        let is_fast = match &result {
            Ok(_) => request.shows_fast_link(self.env.now().saturating_sub(began)),
            Err(S3Failure::TimedOut(_)) => Some(false),
            Err(_) => None,
        };
        if let Some(is_fast) = is_fast {
            self.is_link_fast.store(is_fast, Ordering::Relaxed);
        }
        result
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // A plain drop waits for the threads, and panics in a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::PART_BYTES;

    #[test]
    fn parts_of_four_nodes_fit_into_one_megabit_until_the_link_proves_fast() {
        let part = Request::Step(PART_BYTES);
        let shared = Duration::from_secs(24 * PART_BYTES / 125_000);
        assert!(part.limit(false) > shared);
        assert_eq!(part.limit(true), Duration::from_secs(79));
        assert_eq!(part.shows_fast_link(shared), Some(false));
        assert_eq!(part.shows_fast_link(Duration::from_secs(1)), Some(true));
        assert_eq!(Request::Put(100).shows_fast_link(Duration::ZERO), None);
    }
}
