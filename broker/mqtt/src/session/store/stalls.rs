//! Detects that this node has been paused, as in a paused VM.
//!
//! The node's clients may have moved to other nodes meanwhile, while their last packets still wait
//! in this node's sockets. If stored now, those packets would follow newer ones. So after a pause,
//! each connection confirms its claim before publishing again.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mainstem_broker_core::Core;

/// The interval at which the node notes that its process is running, so that a longer gap reveals a
/// pause of the process.
const TICK: Duration = Duration::from_millis(250);
/// The gap between two liveness ticks beyond which the node's process counts as having been paused.
/// No other node claims a session that soon without asking.
const STALL_MIN: Duration = Duration::from_secs(1);

/// Detects that this node's process has been paused, after which other nodes may own its MQTT
/// sessions.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The uptime at which the node was last seen running, in milliseconds.
    tick_ms: AtomicU64,
    /// The uptime at which the last pause of the node's process ended, in milliseconds. 0
    /// if there was none.
    ended_ms: AtomicU64,
}

// === impl Stalls ===

impl Stalls {
    /// Returns the uptime in milliseconds at which the last pause of the node's process
    /// ended, or 0. This call may itself detect the end of a pause, before the next tick does.
    pub(crate) fn last(&self, now: Duration) -> u64 {
        let tick = Duration::from_millis(self.tick_ms.load(Ordering::SeqCst));
        if now.saturating_sub(tick) > STALL_MIN {
            self.ended_ms.fetch_max(millis(now), Ordering::SeqCst);
            self.tick_ms.fetch_max(millis(now), Ordering::SeqCst);
        }
        self.ended_ms.load(Ordering::SeqCst)
    }

    /// Periodically records that the node's process is running, so that a gap reveals a pause. Runs
    /// until the node stops. Does nothing on a node without peers.
    pub(crate) async fn watch(&self, core: &Core) {
        if core.routing.access().is_none() {
            return;
        }
        let ticking = async {
            loop {
                self.tick(core.env.uptime());
                core.env.sleep_until_tick(TICK).await;
            }
        };
        core.stop.run_until_cancelled(ticking).await;
    }

    fn tick(&self, now: Duration) {
        self.last(now);
        self.tick_ms.fetch_max(millis(now), Ordering::SeqCst);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_gap_is_a_stall_whoever_notices_it() {
        let (stalls, at) = (Stalls::default(), Duration::from_millis);
        for ms in [250, 500, 1400] {
            stalls.tick(at(ms));
        }
        assert_eq!(stalls.last(at(2000)), 0);
        assert_eq!(stalls.last(at(5000)), 5000);
        stalls.tick(at(5001));
        assert_eq!(stalls.last(at(5100)), 5000);
        stalls.tick(at(9000));
        assert_eq!(stalls.last(at(9001)), 9000);
    }
}
