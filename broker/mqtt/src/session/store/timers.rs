//! The timers for will delays and session expiry. One task sleeps until the earliest timer. A
//! session that reconnects cancels its timers, so there are never more than two per session.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::session::state::{SessionEntry, TimerKey};

/// The longest sleep of the task that fires the will and expiry timers of sessions, while a timer
/// runs. The timers count a suspend of the machine, and a sleep does not.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The sleep of that task while no timer runs.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

/// The action that an offline session's timer triggers: publishing the will, or ending the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimerKind {
    /// The Will Delay Interval has passed, so the session's will is published.
    Will,
    /// The Session Expiry Interval has passed, so the session ends.
    Expiry,
}

pub(crate) struct Timer {
    pub(crate) entry: Arc<SessionEntry>,
    pub(crate) epoch: u32,
    pub(crate) kind: TimerKind,
}

/// The will delay and session expiry timers of this node's offline MQTT sessions.
pub(crate) struct Timers {
    env: Env,
    running: Mutex<(u64, BTreeMap<TimerKey, Timer>)>,
    pub(crate) changed: Notify,
}

// === impl Timers ===

impl Timers {
    pub(crate) fn new(env: Env) -> Self {
        Self {
            env,
            running: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Starts a will delay or expiry timer for an offline session, and returns the key for
    /// cancelling it. The timer has no effect once the session's epoch differs from `epoch`.
    pub(crate) fn start(
        &self,
        after: Duration,
        entry: Arc<SessionEntry>,
        epoch: u32,
        kind: TimerKind,
    ) -> TimerKey {
        let due = self.env.uptime().saturating_add(after);
        let mut running = self.running.lock();
        running.0 += 1;
        let key = (due, running.0);
        running.1.insert(key, Timer { entry, epoch, kind });
        let is_earliest = running.1.keys().next() == Some(&key);
        drop(running);

        if is_earliest {
            self.changed.notify_one();
        }
        key
    }

    pub(crate) fn cancel(&self, keys: Vec<TimerKey>) {
        let mut running = self.running.lock();
        for key in keys {
            running.1.remove(&key);
        }
    }

    pub(crate) fn take_due(&self) -> Result<Timer, Duration> {
        let now = self.env.uptime();
        let mut running = self.running.lock();
        match running.1.first_entry() {
            Some(first) if first.key().0 <= now => Ok(first.remove()),
            Some(first) => Err(first.key().0.saturating_sub(now).min(SLEEP_MAX)),
            None => Err(IDLE_SLEEP),
        }
    }
}
