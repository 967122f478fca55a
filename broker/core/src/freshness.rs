//! Checks that this node's metadata is current, before the node says that something does not exist.
//!
//! A leader that wakes from a hang does not know that it was replaced. The offsets and epochs of
//! its successor then seem not to exist, and a reader that is told so gives up its position. A
//! metadata barrier rules that out, but costs a round trip to a majority. So one barrier runs at a
//! time, and serves all callers that arrived before it began.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::sync::Mutex;

use crate::node::LocalNode;

/// The longest wait of a caller. The other partitions of a Fetch wait too.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(2);

/// The barriers that the callers of [`LocalNode::has_current_metadata`] share, numbered from 1.
#[derive(Default)]
pub(crate) struct SharedBarriers {
    /// The number of the last barrier that has begun.
    begun: AtomicU64,
    /// The number of the last barrier that has succeeded. Locked while a barrier runs.
    passed: Mutex<u64>,
}

// === impl SharedBarriers ===

impl SharedBarriers {
    /// Returns whether a barrier that began after this call has succeeded. Runs `barrier`, unless
    /// another caller's barrier serves.
    async fn pass(&self, barrier: impl Future<Output = bool>) -> bool {
        let begun_before = self.begun.load(Ordering::SeqCst);
        let mut passed = self.passed.lock().await;
        if *passed > begun_before {
            return true;
        }

        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let has_passed = barrier.await;
        if has_passed {
            *passed = number;
        }
        has_passed
    }
}

// === impl LocalNode ===

impl LocalNode {
    /// Waits until the image holds all that was committed before the call. Returns false if no
    /// majority has confirmed that in time.
    pub async fn has_current_metadata(&self) -> bool {
        if self.peers.is_none() {
            return true;
        }
        let Some(controller) = self.metadata.leader() else {
            return false;
        };
        if controller == self.node_id() && !self.is_cluster() {
            return true;
        }

        let barrier = async { self.metadata.barrier().await.is_ok() };
        let passing = self.barriers.pass(barrier);
        let passed = self.env.timeout(CHECK_WAIT_MAX, passing).await;
        passed.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    /// Lets 100 callers arrive at once. Returns their results, and the number of barriers.
    async fn pass_together(outcome: fn(u64) -> bool) -> (Vec<bool>, u64) {
        let barriers = SharedBarriers::default();
        let barrier = || async {
            tokio::task::yield_now().await;
            outcome(barriers.begun.load(Ordering::SeqCst))
        };

        let mut callers: Vec<_> = (0..100)
            .map(|_| Box::pin(barriers.pass(barrier())))
            .collect();
        for caller in &mut callers {
            assert_eq!(futures_util::FutureExt::now_or_never(caller), None);
        }
        let results = join_all(callers).await;
        (results, barriers.begun.load(Ordering::SeqCst))
    }

    #[tokio::test]
    async fn callers_that_arrive_during_a_barrier_share_the_next_one() {
        assert_eq!(pass_together(|_| true).await, (vec![true; 100], 2));
    }

    #[tokio::test]
    async fn barrier_that_began_before_a_caller_does_not_serve_it() {
        let (results, _) = pass_together(|number| number == 1).await;
        assert!(results[0]);
        assert_eq!(results[1..], [false; 99]);
    }
}
