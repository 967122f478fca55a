//! Limits the file descriptors that connections may take, so that enough remain for the log, and
//! so that one kind of client leaves some to the others.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

/// The time for which a rejection counts, even though connections have closed since.
const REJECTION_COUNTS_MIN: Duration = Duration::from_secs(5);
/// The time for which a rejection counts while the limit stays nearly reached. It bridges the
/// pauses between the retries of a device.
const REJECTION_COUNTS_MAX: Duration = Duration::from_secs(600);
/// A limit is nearly reached while no more than one part in this many is free.
const NEARLY_REACHED_PART: usize = 10;

/// The limit on the connections of all listeners that share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FileLimit {
    max: usize,
    open: TaskTracker,
    /// The limit of which this one is a part.
    whole: Option<Arc<FileLimit>>,
    /// The indexes of the pending queues of the listeners that count against this limit.
    pending_queues: Arc<Mutex<Vec<usize>>>,
    /// The time of the last rejection under the whole limit or any of its parts.
    rejected_at: Arc<Mutex<Option<Duration>>>,
}

impl FileLimit {
    /// Creates a limit of `max` connections.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            open: TaskTracker::new(),
            whole: None,
            pending_queues: Arc::default(),
            rejected_at: Arc::default(),
        }
    }

    /// Creates a limit of `max` connections, which also count against this limit.
    #[must_use]
    pub fn part(&self, max: usize) -> Self {
        Self {
            whole: Some(Arc::new(self.clone())),
            rejected_at: self.rejected_at.clone(),
            ..Self::new(max)
        }
    }

    /// Whether connections have lately been rejected for lack of descriptors, and the lack has not
    /// ended. `now` is `Env::now`.
    pub fn is_turning_away(&self, now: Duration) -> bool {
        let Some(rejected_at) = *self.rejected_at.lock() else {
            return false;
        };
        let is_nearly_reached =
            |limit: &Self| limit.open.len() + limit.max / NEARLY_REACHED_PART >= limit.max;
        let age = now.saturating_sub(rejected_at);
        age < REJECTION_COUNTS_MIN
            || (age < REJECTION_COUNTS_MAX && self.with_wholes().any(is_nearly_reached))
    }

    pub(crate) fn note_rejection(&self, now: Duration) {
        *self.rejected_at.lock() = Some(now);
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// The number of connections above the limit. `None` if there is room for another.
    pub(crate) fn excess(&self) -> Option<usize> {
        let excess = |limit: &Self| limit.open.len().checked_sub(limit.max);
        self.with_wholes().filter_map(excess).max()
    }

    /// Counts a connection until the tokens are dropped.
    pub(crate) fn count(&self) -> Vec<TaskTrackerToken> {
        self.with_wholes().map(|limit| limit.open.token()).collect()
    }

    /// Records that the connections of the pending queue at `index` count against this limit.
    pub(crate) fn add_pending_queue(&self, index: usize) {
        for limit in self.with_wholes() {
            limit.pending_queues.lock().push(index);
        }
    }

    /// Whether the connections of the pending queue at `index` count against this limit.
    pub(crate) fn covers(&self, index: usize) -> bool {
        self.pending_queues.lock().contains(&index)
    }

    fn with_wholes(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |limit| limit.whole.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_leaves_the_rest_of_the_whole_and_needs_room_in_both() {
        let whole = FileLimit::new(3);
        let part = whole.part(2);
        let mut of_part = vec![part.count(), part.count()];
        assert_eq!((part.excess(), whole.excess()), (Some(0), None));
        of_part.pop();
        let _of_whole = [whole.count(), whole.count()];
        assert_eq!((part.excess(), whole.excess()), (Some(0), Some(0)));
    }

    #[test]
    fn turning_away_ends_when_connections_close_or_nobody_is_rejected() {
        let whole = FileLimit::new(3);
        let part = whole.part(1);
        let open = part.count();
        assert!(!part.is_turning_away(Duration::ZERO));
        whole.note_rejection(Duration::ZERO);
        assert!(part.is_turning_away(REJECTION_COUNTS_MIN));
        assert!(!part.is_turning_away(REJECTION_COUNTS_MAX));
        drop(open);
        assert!(part.is_turning_away(Duration::ZERO));
        assert!(!part.is_turning_away(REJECTION_COUNTS_MIN));
    }
}
