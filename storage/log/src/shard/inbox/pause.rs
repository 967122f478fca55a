//! Back-pressure on the producers of one partition, while its segment rolls.

use std::time::Duration;

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::AppendError;

/// A roll takes milliseconds, and a failover seconds. A pause without progress for this long is a fault,
/// such as the loss of the metadata quorum. Its producers are rejected: they would otherwise pile up, since
/// clients reconnect after 30 s and send the same again.
pub const ROLL_STALL_MAX: Duration = Duration::from_secs(15);

/// Whether producers must wait before they enter the shard's inbox.
#[derive(Default)]
pub(crate) struct Pause {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// When it began, or last made progress.
    since: Option<Duration>,
    /// An append was rejected. So are all others until there is progress, which keeps their order.
    is_stalled: bool,
}

// === impl Pause ===

impl Pause {
    /// Changes nothing if it has begun.
    pub(crate) fn begin(&self, now: Duration) {
        self.state.lock().since.get_or_insert(now);
    }

    /// The gate was emptied; the pause ends unless it `goes_on`. Returns whether it has rejected an append.
    pub(crate) fn progress(&self, now: Duration, goes_on: bool) -> bool {
        let next = State {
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

    /// Returns when there is no pause.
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
            // Either way the state says what has happened.
            let _ = env.timeout(left, ended).await;
        }
    }
}
