//! Keeps pipelined appends in order when one append fails.

use std::sync::{Arc, OnceLock};

use crate::error::AppendError;

/// Links the appends of a writer that enqueues each append without waiting for the previous one.
///
/// Once a ticket fails with a [transient](AppendError::is_transient) error, all appends of the
/// chain that have no offsets yet fail with the same error. The writer can then retry the appends
/// in order, in a new chain. Clones refer to the same chain.
#[derive(Debug, Clone, Default)]
pub struct AppendChain {
    failure: Arc<OnceLock<AppendError>>,
}

// === impl AppendChain ===

impl AppendChain {
    /// Returns the error that broke the chain, or `None` if the chain is intact.
    pub fn failure(&self) -> Option<AppendError> {
        self.failure.get().copied()
    }

    /// Records that an append of the chain has failed. A permanent rejection is not retried, and so
    /// does not break the chain.
    pub fn fail(&self, error: AppendError) {
        if error.is_transient() {
            self.failure.get_or_init(|| error);
        }
    }

    /// Returns the number of handles to the chain, including this one.
    pub fn handles(&self) -> usize {
        Arc::strong_count(&self.failure)
    }

    /// Resets a broken chain if this is the only handle, which means that no append is in flight.
    pub fn reset_if_unshared(&mut self) {
        if self.failure().is_some()
            && let Some(failure) = Arc::get_mut(&mut self.failure)
        {
            failure.take();
        }
    }
}
