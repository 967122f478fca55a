//! Limits the file descriptors that all connections may take, so that enough remain for the log.

use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

/// The limit on the connections of all listeners that share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FileLimit {
    max: usize,
    open: TaskTracker,
}

impl FileLimit {
    /// Creates a limit of `max` connections.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            open: TaskTracker::new(),
        }
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// The number of connections above the limit. `None` if there is room for another.
    pub(crate) fn excess(&self) -> Option<usize> {
        self.open.len().checked_sub(self.max)
    }

    /// Counts a connection until the token is dropped.
    pub(crate) fn count(&self) -> TaskTrackerToken {
        self.open.token()
    }
}
