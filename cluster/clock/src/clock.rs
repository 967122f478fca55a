//! The clock that shows the cluster's time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::{BoxFuture, Clock, ClockStep, ClockSteps, Timeline};
use mainstem_metadata::CLOCK_STEPS_MAX;
use parking_lot::{Mutex, RwLock};

use crate::{
    agreement::agree,
    gaps::{ContactGap, HOLD_MAX},
};

/// The host's wall clock is compared with the monotonic clock again once it has moved this far.
const RECHECK_MS: i64 = 100;

/// Shows the host's wall time while that agrees with the cluster's, and else goes on by the monotonic clock.
pub struct ClusterClock {
    host: Arc<dyn Clock>,
    /// `None` on a node without peers.
    gap: Option<Arc<ContactGap>>,
    /// The cluster's time when the monotonic clock showed 0.
    origin_ms: AtomicI64,
    /// The total length of the machine's pauses, as other nodes have revealed them.
    missed_ms: AtomicU64,
    /// The host's wall time when it last agreed. It saves most readers a look at the monotonic clock.
    agreed_at_ms: AtomicI64,
    /// True if `steps` is not empty. The flag saves readers the lock while there is no step.
    has_steps: AtomicBool,
    steps: RwLock<ClockSteps>,
    fault: Mutex<Option<String>>,
    /// The number of recorded steps that the origin includes; `None` until the time is known. The lock is
    /// held while the origin changes, so other nodes are told a matching pair.
    steps_taken: Mutex<Option<u64>>,
    /// This lock is taken before the lock of `steps`.
    deletion_steps: Mutex<DeletionSteps>,
}

/// The steps by which data is deleted.
#[derive(Default)]
struct DeletionSteps {
    /// The steps of the clock, and the recorded downtimes.
    recorded: ClockSteps,
    /// The steps that apply instead while a jump at the start is unconfirmed. The jump is the last.
    unconfirmed: Option<ClockSteps>,
}

// === impl ClusterClock ===

impl ClusterClock {
    /// A clock that starts at the time of `host`. A [`crate::Timekeeper`] sets it.
    pub(crate) fn new(host: Arc<dyn Clock>, gap: Option<Arc<ContactGap>>) -> Self {
        let origin_ms = host.wall_ms().saturating_sub(millis(host.uptime()));
        Self {
            host,
            gap,
            origin_ms: AtomicI64::new(origin_ms),
            missed_ms: AtomicU64::new(0),
            agreed_at_ms: AtomicI64::new(i64::MIN),
            has_steps: AtomicBool::new(false),
            steps: RwLock::default(),
            fault: Mutex::new(None),
            steps_taken: Mutex::new(None),
            deletion_steps: Mutex::default(),
        }
    }

    pub(crate) fn gap(&self) -> Option<Arc<ContactGap>> {
        self.gap.clone()
    }

    /// The monotonic clock by which the cluster's time runs. A suspend counts as time that has passed.
    pub(crate) fn monotonic_ms(&self) -> i64 {
        millis(self.host.uptime())
    }

    pub(crate) fn origin_ms(&self) -> i64 {
        self.origin_ms.load(Ordering::Acquire)
    }

    pub(crate) fn host_origin_ms(&self) -> i64 {
        self.host.wall_ms().saturating_sub(self.monotonic_ms())
    }

    /// The cluster's time and the number of recorded steps that it includes, unless the node is starting.
    pub(crate) fn settled(&self) -> Option<(i64, u64)> {
        let steps_taken = self.steps_taken.lock();
        steps_taken.map(|count| (self.wall_ms(), count))
    }

    /// Sets the origin together with the `steps` that have led there, so that no reader sees one
    /// without the other. `with_downtimes` has the same steps, and the downtimes between them.
    pub(crate) fn step(
        &self,
        origin_ms: i64,
        steps_taken: u64,
        steps: ClockSteps,
        with_downtimes: ClockSteps,
    ) {
        // A clock that has been set needs no further confirmation.
        let mut deletion_steps = self.deletion_steps.lock();
        *deletion_steps = DeletionSteps {
            recorded: with_downtimes,
            unconfirmed: None,
        };

        let mut published = self.steps.write();
        self.has_steps
            .store(!steps.as_slice().is_empty(), Ordering::Release);
        *published = steps;
        self.set_origin(origin_ms, steps_taken);
    }

    /// Keeps `jump` from deleting data until the next step, or until [`Self::confirm_jump`].
    pub(crate) fn distrust_jump(&self, jump: ClockStep) {
        let mut deletion_steps = self.deletion_steps.lock();
        let steps = [deletion_steps.recorded.as_slice(), &[jump]].concat();
        let is_truncated = steps.len() > CLOCK_STEPS_MAX;
        deletion_steps.unconfirmed = Some(ClockSteps::new(steps, is_truncated));
    }

    /// Replaces the steps by which data is deleted, after a downtime was recorded.
    pub(crate) fn set_downtimes(&self, with_downtimes: ClockSteps) {
        self.deletion_steps.lock().recorded = with_downtimes;
    }

    /// Lets the jump at the start count as time that has passed, except for a recorded downtime.
    pub(crate) fn confirm_jump(&self) {
        self.deletion_steps.lock().unconfirmed = None;
    }

    /// Moves to the origin of the other nodes, without a step. A leap forward is time that this
    /// node has missed.
    pub(crate) fn join(&self, origin_ms: i64, steps_taken: u64) {
        let own_ms = self.origin_ms();
        if origin_ms > own_ms && !agree(origin_ms, own_ms) {
            let missed_ms = origin_ms.abs_diff(own_ms);
            self.missed_ms.fetch_add(missed_ms, Ordering::AcqRel);
            tracing::warn!(
                missed_seconds = missed_ms / 1000,
                "this node has missed time, as in a pause of its machine; it takes the other nodes' time"
            );
        }
        self.set_origin(origin_ms, steps_taken);
    }

    fn set_origin(&self, origin_ms: i64, steps_taken: u64) {
        let mut taken = self.steps_taken.lock();
        self.origin_ms.store(origin_ms, Ordering::Release);
        self.agreed_at_ms.store(i64::MIN, Ordering::Release);
        *taken = Some(steps_taken);
    }

    /// Sets the fault that operators are shown, and returns the previous fault.
    pub(crate) fn replace_fault(&self, fault: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.fault.lock(), fault)
    }
}

impl Clock for ClusterClock {
    #[inline]
    fn now(&self) -> Duration {
        self.host.now()
    }

    fn uptime(&self) -> Duration {
        self.host.uptime() + Duration::from_millis(self.missed_ms.load(Ordering::Acquire))
    }

    fn pending_comparison(&self) -> Option<BoxFuture<'static, ()>> {
        let gap = self.gap.as_ref().filter(|gap| gap.is_open())?.clone();
        let limit = self.host.sleep(HOLD_MAX);
        Some(Box::pin(async move {
            tokio::select! {
                biased;
                () = gap.closed() => {}
                () = limit => {}
            }
        }))
    }

    fn wall_ms(&self) -> i64 {
        let host_ms = self.host.wall_ms();
        let moved_ms = host_ms.saturating_sub(self.agreed_at_ms.load(Ordering::Acquire));
        if (0..RECHECK_MS).contains(&moved_ms) {
            return host_ms;
        }
        let cluster_ms = self.origin_ms().saturating_add(self.monotonic_ms());
        if !agree(host_ms, cluster_ms) {
            return cluster_ms;
        }
        self.agreed_at_ms.store(host_ms, Ordering::Release);
        host_ms
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.host.sleep(duration)
    }

    fn host_wall_ms(&self) -> i64 {
        self.host.wall_ms()
    }

    fn timeline(&self) -> Timeline {
        // The time is read first, because a step sets the flag before it changes the time.
        let now_ms = self.wall_ms();
        if !self.has_steps.load(Ordering::Acquire) {
            return Timeline::at(now_ms);
        }
        let steps = self.steps.read();
        Timeline::new(self.wall_ms(), steps.clone())
    }

    fn deletion_timeline(&self) -> Timeline {
        // The lock is held while the time is read, so that no step comes between.
        let deletion_steps = self.deletion_steps.lock();
        let DeletionSteps {
            recorded,
            unconfirmed,
        } = &*deletion_steps;
        let steps = unconfirmed.as_ref().unwrap_or(recorded);
        Timeline::new(self.wall_ms(), steps.clone())
    }

    fn unconfirmed_jump(&self) -> Option<ClockStep> {
        let deletion_steps = self.deletion_steps.lock();
        let steps = deletion_steps.unconfirmed.as_ref()?;
        steps.as_slice().last().copied()
    }

    fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }
}

impl std::fmt::Debug for ClusterClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterClock")
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
