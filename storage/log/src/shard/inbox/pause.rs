//! Back-pressure on the producers of one partition during a segment roll.

use std::time::Duration;

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::AppendError;

/// The longest pause without progress before a partition's producers are rejected.
///
/// A roll takes milliseconds, and a failover seconds. A pause this long is a fault, such as the
/// loss of the metadata quorum. Without the rejection, appends would pile up, since clients
/// reconnect after 30 s and send the same data again.
pub const ROLL_STALL_MAX: Duration = Duration::from_secs(15);

/// A flag that makes producers wait before entering the shard's inbox.
#[derive(Default)]
pub(crate) struct Pause {
    state: Mutex<PauseState>,
    ended: Notify,
}

#[derive(Default)]
struct PauseState {
    /// The time at which the pause began or last made progress. `None` without a pause.
    since: Option<Duration>,
    /// True once an append was rejected. All others are then rejected until there is progress,
    /// which preserves the order.
    is_stalled: bool,
}

// === impl Pause ===

impl Pause {
    /// Begins the pause, unless already begun.
    pub(crate) fn begin(&self, now: Duration) {
        self.state.lock().since.get_or_insert(now);
    }

    /// Records that the gate was emptied, and ends the pause unless `goes_on`. Returns true if the
    /// pause had rejected an append.
    pub(crate) fn progress(&self, now: Duration, goes_on: bool) -> bool {
        let next = PauseState {
            since: goes_on.then_some(now),
            is_stalled: false,
        };
        let before = std::mem::replace(&mut *self.state.lock(), next);
        if !goes_on {
            self.ended.notify_waiters();
        }
        before.is_stalled
    }

    pub(crate) fn is_on(&self) -> bool {
        self.state.lock().since.is_some()
    }

    /// Waits until there is no pause. Fails after [`ROLL_STALL_MAX`] without progress.
    pub(crate) async fn wait(&self, env: &Env) -> Result<(), AppendError> {
        loop {
            let ended = self.ended.notified();
            let left = {
                let mut state = self.state.lock();
                let Some(since) = state.since else {
                    return Ok(());
                };
                let left = (since + ROLL_STALL_MAX).saturating_sub(env.now());
                if left.is_zero() {
                    state.is_stalled = true;
                    return Err(AppendError::RollStalled);
                }
                left
            };
            // After a wake-up or a timeout alike, the loop rereads the state.
            let _ = env.timeout(left, ended).await;
        }
    }
}
