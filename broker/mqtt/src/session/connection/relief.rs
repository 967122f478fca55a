//! Takes memory back from the sessions and caches that hold it without need.

use std::sync::Arc;

use super::Connections;
use crate::limits::RELIEF_INTERVAL;

/// The number of sessions that are visited before other tasks get to run.
const SESSIONS_PER_TURN: usize = 256;

impl Connections {
    /// Runs a round of relief at each tick, until the node stops. A round visits no session unless
    /// memory is short.
    pub(crate) async fn relieve_memory(self: Arc<Self>) {
        let rounds = async {
            loop {
                self.core.env.sleep_until_tick(RELIEF_INTERVAL).await;
                self.retained.trim_cache();
                self.sessions.budget.count_round();
                if self.sessions.budget.needs_relief() {
                    self.relieve_sessions().await;
                }
            }
        };
        self.core.stop.run_until_cancelled(rounds).await;
    }

    async fn relieve_sessions(&self) {
        for entries in self.sessions.all_online().chunks(SESSIONS_PER_TURN) {
            for entry in entries {
                if entry.state.lock().relieve() {
                    entry.notify.notify_one();
                }
            }
            tokio::task::yield_now().await;
        }
    }
}
