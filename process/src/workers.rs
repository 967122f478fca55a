//! The number of worker threads that a node on this machine runs.

use std::num::NonZeroUsize;

/// Tokio's variable for the number of workers that run at once.
pub const WORKERS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// The maximum number of workers, equal to the maximum number of I/O shards.
pub const WORKERS_MAX: usize = 1024;

/// Returns the number of workers: one per core, unless [`WORKERS_VARIABLE`] is set. Returns `None` if
/// the variable is invalid.
pub fn workers() -> Option<NonZeroUsize> {
    let Some(text) = std::env::var_os(WORKERS_VARIABLE) else {
        return Some(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN));
    };

    let count: NonZeroUsize = text.to_str()?.parse().ok()?;
    (count.get() <= WORKERS_MAX).then_some(count)
}
