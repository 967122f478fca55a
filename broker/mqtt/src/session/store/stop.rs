//! The state of a stopping node's work on its sessions, and the wait for that work (decision 0130).
//!
//! `../lifecycle/stop.rs` does the work. Whatever is not stored in time is left as a crash would
//! leave it: the session's next owner finds older positions, and publishes the will.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mainstem_record::PartitionIndex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{Sessions, gather::GatheredWrites};
use crate::{limits::ENDINGS_WAIT, session::state::SessionState};

/// The maximum number of sessions whose ends are being written to one partition of
/// `__mqtt_sessions`. A DISCONNECT needs no turn, and so waits behind at most this many ends.
const ENDS_AT_ONCE: usize = 1024;
/// The interval at which a wait looks at the work that is left.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time without a stored end after which the wills no longer wait for the remaining ends.
const WILLS_HELD_MAX: Duration = Duration::from_secs(1);
/// The time after the deadline in which the writes in flight may finish. A will that is stored, but
/// still in its session's record, would be published again.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(1);
/// The further time without progress that a cluster gets to replace a lost leader.
const FAILOVER_WAIT: Duration = Duration::from_secs(9);
/// The duration of a sync from which the disk explains a lack of progress.
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// The progress of the node's stop.
pub(crate) struct Stop {
    /// The time of the monotonic clock after which no more work begins. Set when the stop begins.
    deadline: OnceLock<Duration>,
    /// True once all remaining connections are closing.
    is_closing_all: AtomicBool,
    /// True while the wills wait for the ends of those connections.
    holds_wills: AtomicBool,
    /// True once the remaining work is left to the sessions' next owners.
    has_given_up: AtomicBool,
    /// True once that work has been counted for the log.
    has_counted: AtomicBool,
    /// True once a sync has been slow.
    has_slow_disk: AtomicBool,
    /// The number of connections that have ended, and whose end is not stored.
    pub(crate) ends_left: AtomicUsize,
    /// The number of those ends that have failed, and so are not waited for.
    pub(crate) ends_failed: AtomicUsize,
    /// The number of wills of those connections that are due, and still in their session's record.
    pub(crate) wills_left: AtomicUsize,
    /// By partition of `__mqtt_sessions`.
    parts: Vec<StoppingPartition>,
}

struct StoppingPartition {
    turns: Semaphore,
    writes: GatheredWrites,
}

/// The reason that a wait for the remaining work has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waited {
    Done,
    /// The amount of work has not changed for a while.
    Stalled,
    OutOfTime,
}

/// The work that a stop leaves to the sessions' next owners.
#[derive(Default)]
struct Leftovers {
    /// The persistent sessions whose last positions are not stored.
    sessions: usize,
    /// The wills that are due, and not stored.
    wills: usize,
}

// === impl Leftovers ===

impl Leftovers {
    fn add(&mut self, state: &SessionState) {
        if state.is_persistent() && (state.is_online() || state.has_unstored_end()) {
            self.sessions += 1;
        }

        let has_due_will = state
            .will()
            .is_some_and(|will| will.delay_s == 0 || !state.is_persistent());
        self.wills += state.due_wills().len() + usize::from(has_due_will);
    }
}

// === impl Stop ===

impl Stop {
    pub(super) fn new(partitions: i32) -> Self {
        let part = |_| StoppingPartition {
            turns: Semaphore::new(ENDS_AT_ONCE),
            writes: GatheredWrites::default(),
        };
        Self {
            deadline: OnceLock::new(),
            is_closing_all: AtomicBool::new(false),
            holds_wills: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
            has_counted: AtomicBool::new(false),
            has_slow_disk: AtomicBool::new(false),
            ends_left: AtomicUsize::new(0),
            ends_failed: AtomicUsize::new(0),
            wills_left: AtomicUsize::new(0),
            parts: (0..partitions).map(part).collect(),
        }
    }

    pub(crate) fn begin(&self, deadline: Duration) {
        self.deadline.get_or_init(|| deadline);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.deadline.get().is_some()
    }

    pub(crate) fn is_out_of_time(&self, now: Duration) -> bool {
        self.deadline.get().is_some_and(|deadline| now >= *deadline)
    }

    pub(crate) fn begin_closing_all(&self) {
        self.is_closing_all.store(true, Ordering::SeqCst);
        self.holds_wills.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_closing_all(&self) -> bool {
        self.is_closing_all.load(Ordering::SeqCst)
    }

    /// Waits for a turn to write the end of a session. Returns `None` once the node has given up.
    pub(crate) async fn turn(&self, index: PartitionIndex) -> Option<SemaphorePermit<'_>> {
        self.part(index).turns.acquire().await.ok()
    }

    pub(super) fn writes(&self, index: PartitionIndex) -> &GatheredWrites {
        &self.part(index).writes
    }

    fn part(&self, index: PartitionIndex) -> &StoppingPartition {
        &self.parts[index.0.unsigned_abs() as usize]
    }

    fn give_up(&self) {
        self.has_given_up.store(true, Ordering::SeqCst);
        for part in &self.parts {
            part.turns.close();
        }
    }
}

// === impl Sessions ===

impl Sessions {
    /// Whether the work that has not begun is left to the sessions' next owners.
    pub(crate) fn begins_no_more(&self) -> bool {
        self.stop.has_given_up.load(Ordering::SeqCst)
            || self.stop.is_out_of_time(self.core.env.now())
    }

    /// Waits until the ends of all connections are stored, if the wills have to wait for that. The
    /// ends may be stuck at a partition that is down, so a stall on a quick disk releases the wills.
    pub(crate) async fn until_wills_may_follow(&self) {
        let stop = &self.stop;
        if !stop.holds_wills.load(Ordering::SeqCst) {
            return;
        }

        let ends = || {
            let failed = stop.ends_failed.load(Ordering::SeqCst);
            self.online.len() + stop.ends_left.load(Ordering::SeqCst) - failed
        };
        self.until_done(ends, WILLS_HELD_MAX).await;
        stop.holds_wills.store(false, Ordering::SeqCst);
    }

    /// Waits for the work that follows the end of connections, and logs what is left of it.
    pub(super) async fn finish_endings(&self) {
        let stop = &self.stop;
        self.endings.close();
        let waited = self.until_endings_done().await;
        if waited != Waited::Done {
            stop.give_up();
        }
        if waited == Waited::OutOfTime {
            let in_flight = self.endings.wait();
            let _ = self.core.env.timeout(IN_FLIGHT_WAIT, in_flight).await;
        }

        self.warn_of_leftovers();
    }

    /// Logs the work that the stop leaves, unless that has been done. The sessions themselves are
    /// counted, because a node that has lost its cluster closes connections before its stop does.
    pub(crate) fn warn_of_leftovers(&self) {
        if self.stop.has_counted.swap(true, Ordering::SeqCst) {
            return;
        }

        let is_out_of_time = self.stop.is_out_of_time(self.core.env.now());
        let mut left = Leftovers::default();
        for entry in self.entries.runs().flatten() {
            let state = entry.state.lock();
            // While there is time, a checkpoint follows for the connections that have not ended.
            if !state.is_gone() && (is_out_of_time || !state.is_online()) {
                left.add(&state);
            }
        }

        let Leftovers { sessions, wills } = left;
        if sessions + wills == 0 {
            return;
        }

        let reason = if is_out_of_time {
            "out_of_time"
        } else {
            "unavailable"
        };
        tracing::warn!(
            sessions,
            wills,
            reason,
            "left unstored mqtt sessions and wills to other nodes or the next start"
        );
    }

    async fn until_endings_done(&self) -> Waited {
        let work = || match self.endings.len() {
            0 => 0,
            // The number of tasks alone can stay the same while one will follows another.
            tasks => tasks + self.stop.wills_left.load(Ordering::SeqCst),
        };

        let waited = self.until_done(work, ENDINGS_WAIT).await;
        if waited == Waited::Stalled && self.may_fail_over() {
            return self.until_done(work, FAILOVER_WAIT).await;
        }
        waited
    }

    /// Like [`Self::until_none_left`], but a slow disk excuses any stall. The log's close would wait
    /// for that disk too.
    async fn until_done(&self, work: impl Fn() -> usize, stall: Duration) -> Waited {
        loop {
            let waited = self.until_none_left(&work, stall).await;
            if waited != Waited::Stalled {
                return waited;
            }

            // The syncs of many partitions can outlast both the work and the deadline.
            let is_disk_slow = tokio::select! {
                biased;
                is_slow = self.is_disk_slow() => is_slow,
                waited = self.until_none_left(&work, Duration::MAX) => return waited,
            };
            if !is_disk_slow {
                return Waited::Stalled;
            }
        }
    }

    /// Whether another broker could still take over from a leader that does not answer.
    fn may_fail_over(&self) -> bool {
        let has_other_broker = self
            .core
            .image()
            .brokers
            .values()
            .any(|broker| broker.id != self.core.node_id() && broker.is_available());
        has_other_broker && !self.core.replication.is_isolated()
    }

    /// Whether the sync of a partition that this node leads has taken longer than [`SLOW_SYNC`] during
    /// this stop. One such sync suffices, because a test cannot see all that waits for the disk.
    async fn is_disk_slow(&self) -> bool {
        let has_slow_disk = &self.stop.has_slow_disk;
        for partition in self.core.partitions.led_partitions() {
            if has_slow_disk.load(Ordering::SeqCst) {
                break;
            }

            let synced = self.core.env.timeout(SLOW_SYNC, partition.sync()).await;
            has_slow_disk.fetch_or(synced.is_err(), Ordering::SeqCst);
        }
        has_slow_disk.load(Ordering::SeqCst)
    }

    /// Waits until `work` is zero, or has been the same for `stall`, or the deadline has passed.
    async fn until_none_left(&self, work: impl Fn() -> usize, stall: Duration) -> Waited {
        let env = &self.core.env;
        let mut left = work();
        let mut changed_at = env.now();
        while left > 0 {
            if self.stop.is_out_of_time(env.now()) {
                return Waited::OutOfTime;
            }
            if env.now() >= changed_at.saturating_add(stall) {
                return Waited::Stalled;
            }

            env.sleep(CHECK_INTERVAL).await;
            let before = std::mem::replace(&mut left, work());
            if left != before {
                changed_at = env.now();
            }
        }
        Waited::Done
    }
}
