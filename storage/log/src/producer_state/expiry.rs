//! The expiry of idle producers, which can change while partitions are open.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use mainstem_env::{Clock, Timeline};
use parking_lot::{Mutex, MutexGuard};

use super::ProducerState;

/// The current expiry for all partitions of a log. Clones share the value.
#[derive(Clone)]
pub(crate) struct ProducerExpiry {
    clock: Arc<dyn Clock>,
    expiry_ms: Arc<AtomicI64>,
}

impl std::fmt::Debug for ProducerExpiry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.expiry_ms.fmt(f)
    }
}

impl ProducerExpiry {
    pub(crate) fn new(clock: Arc<dyn Clock>, expiry_ms: i64) -> Self {
        let expiry_ms = Arc::new(AtomicI64::new(expiry_ms));
        Self { clock, expiry_ms }
    }

    pub(crate) fn set(&self, expiry_ms: i64) {
        self.expiry_ms.store(expiry_ms, Ordering::Relaxed);
    }

    /// Locks a partition's state to check or record a producer's batch. The expiry is applied on
    /// every call, because a truncation or a copy can replace the state with one that was loaded
    /// earlier.
    pub(crate) fn lock<'a>(
        &self,
        state: &'a Mutex<ProducerState>,
    ) -> MutexGuard<'a, ProducerState> {
        let mut state = state.lock();
        let expiry_ms = self.expiry_ms.load(Ordering::Relaxed);
        let time = self.clock.deletion_timeline();
        state
            .producers
            .set_expiry_ms(expiry_ms.saturating_add(skipped_ms(&time, expiry_ms)));
        state.qos2.skipped_ms = skipped_ms(&time, state.qos2.expiry_ms());
        state
    }
}

/// The wall time that steps of the clock have skipped within the last `age_ms`.
fn skipped_ms(time: &Timeline, age_ms: i64) -> i64 {
    let unstepped_ms = time.now_ms().saturating_sub(age_ms);
    unstepped_ms.saturating_sub(time.cutoff_ms(age_ms))
}
