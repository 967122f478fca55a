//! Keeps a node's [`ClusterClock`] at the time that most hosts agree on.

use std::{sync::Arc, time::Duration};

use mainstem_env::{Clock, ClockStep, ClockSteps, Env, metric};
use mainstem_metadata::{CLOCK_STEPS_MAX, Command, Downtime, Image, Metadata};
use mainstem_peers::{Peers, Service};
use prometheus::{Gauge, IntCounter, Registry};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::{
    ClusterClock,
    agreement::{self, Reading, RecordedTimes, agree},
    exchange::{ClockService, Round},
    gaps::{CatchUp, ContactGap},
};

/// The interval between checks of the host's wall clock, and between comparisons while that clock
/// disagrees.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between comparisons while the host's clock agrees with the cluster's time.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a cluster records the time, so that a start in the past is noticed. The
/// interval must stay below the time by which a [`mainstem_env::Timeline`] lets a timestamp follow
/// its period.
const RECORD_INTERVAL_MS: i64 = 600_000;
/// A start this long after the last recorded time may come from a clock that is ahead.
const SUSPECT_JUMP_MS_MIN: i64 = 3_600_000;
/// The pause of a starting node between two attempts to reach a majority.
const START_PAUSE: Duration = Duration::from_millis(100);
/// The longest time that a stopping node spends on recording a step that has just happened.
const STOP_WAIT: Duration = Duration::from_secs(2);

/// The handle of the task that sets a node's clock.
#[derive(Debug)]
pub struct Timekeeper {
    /// The node's surroundings, with the host's own clock.
    host: Env,
    clock: Arc<ClusterClock>,
    peers: Option<Peers>,
    stop: CancellationToken,
    stopped: parking_lot::Mutex<Option<oneshot::Receiver<()>>>,
}

/// The state of the task that sets a node's clock.
struct TimekeeperTask {
    host: Env,
    clock: Arc<ClusterClock>,
    peers: Option<Peers>,
    metadata: Metadata,
    /// The number of the metadata's steps that the clock has taken.
    steps_taken: u64,
    /// The newest of the metadata's downtimes that the clock has taken.
    downtime_taken: Option<Downtime>,
    /// The monotonic time from which a jump at the start counts as time that has passed.
    confirm_at: Duration,
    skew_seconds: Gauge,
    steps_total: IntCounter,
}

// === impl Timekeeper ===

impl Timekeeper {
    /// Creates the clock, and tells other nodes the time from now on. Call it before the metadata starts,
    /// since nodes that start together wait for each other's answers.
    pub fn new(host: &Env, peers: Option<Peers>) -> Self {
        let gap = peers.as_ref().map(ContactGap::new).map(Arc::new);
        let clock = Arc::new(ClusterClock::new(host.clock.clone(), gap));
        if let Some(peers) = &peers {
            peers.serve(Service::CLOCK, Arc::new(ClockService(clock.clone())));
        }
        Self {
            host: host.clone(),
            clock,
            peers,
            stop: CancellationToken::new(),
            stopped: parking_lot::Mutex::new(None),
        }
    }

    /// Waits until a majority of the voters has told its time, and returns the clock, which is then kept.
    /// After a start long past the last recorded time, that jump deletes nothing for `confirmation_wait`,
    /// and then counts as at most a day.
    ///
    /// # Errors
    /// A metric cannot be registered.
    pub async fn start(
        &self,
        metadata: &Metadata,
        registry: &Registry,
        confirmation_wait: Duration,
    ) -> Result<Arc<ClusterClock>, prometheus::Error> {
        let skew_seconds = metric!(registry, Gauge "mainstem_clock_skew_seconds",
            "How far this host's wall clock is ahead of the cluster's time; 0 while it is within \
             2 seconds."
        )?;
        let steps_total = metric!(registry, IntCounter "mainstem_clock_steps_total",
            "Steps of the cluster's time, by more than 2 seconds, that this node has taken."
        )?;

        let mut keeping = TimekeeperTask {
            host: self.host.clone(),
            clock: self.clock.clone(),
            peers: self.peers.clone(),
            metadata: metadata.clone(),
            steps_taken: 0,
            downtime_taken: None,
            confirm_at: Duration::ZERO,
            skew_seconds,
            steps_total,
        };

        let others = keeping.settle().await;
        keeping.distrust_long_jump(&others, confirmation_wait);
        keeping.follow_hosts(&others).await;

        let running = self.host.start("clock", keeping.run(self.stop.clone()));
        *self.stopped.lock() = Some(running);
        Ok(self.clock.clone())
    }

    /// Stops the task, after it has recorded a step that has just happened. Call it before the metadata closes.
    pub async fn close(&self) {
        self.stop.cancel();
        let stopped = self.stopped.lock().take();
        if let Some(stopped) = stopped {
            // The runtime may have dropped the task.
            let _ = stopped.await;
        }
    }
}

impl Drop for Timekeeper {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

// === impl TimekeeperTask ===

impl TimekeeperTask {
    async fn read_others(&self) -> Option<Vec<Reading>> {
        let Some(peers) = &self.peers else {
            return Some(Vec::new());
        };
        let members = self.metadata.status().members;
        let round = Round::start(&self.host, peers, &self.clock, members);
        round.finish(&self.host).await
    }

    /// Sets the clock for the first time, and returns the readings that it was set by.
    async fn settle(&mut self) -> Vec<Reading> {
        loop {
            let others = self.read_others().await;
            let image = self.metadata.image();
            let steps = image.clock.steps_total;

            // A node that has taken more steps shows that the image here is stale.
            let is_current =
                |others: &Vec<Reading>| others.iter().all(|other| other.steps <= steps);
            if let Some(others) = others.filter(is_current) {
                let monotonic_ms = self.clock.monotonic_ms();
                let seen_ms = image.clock.seen_ms;
                let left_ms = image
                    .clock
                    .steps
                    .iter()
                    .next_back()
                    .map(|(from_ms, _)| *from_ms);
                let is_far_ahead = |left_ms: &i64| {
                    seen_ms
                        .is_some_and(|seen_ms| left_ms.saturating_sub(seen_ms) > RECORD_INTERVAL_MS)
                };
                let recorded = RecordedTimes {
                    seen_ms: seen_ms.map(|ms| ms.saturating_sub(monotonic_ms)),
                    left_ms: left_ms
                        .filter(is_far_ahead)
                        .map(|ms| ms.saturating_sub(monotonic_ms)),
                };

                let own_ms = self.clock.host_origin_ms();
                let origin_ms = agreement::at_start(own_ms, &others, steps, recorded);
                self.steps_taken = steps;
                self.step_to(origin_ms, &image);
                return others;
            }

            self.host.sleep(START_PAUSE).await;
        }
    }

    /// Keeps a long jump since the last recorded time from deleting data for `wait`, so that a time
    /// service can correct the clock.
    fn distrust_long_jump(&mut self, others: &[Reading], wait: Duration) {
        let to_ms = self.clock.wall_ms();
        let is_long_ago = |seen_ms: &i64| to_ms.saturating_sub(*seen_ms) >= SUSPECT_JUMP_MS_MIN;
        let Some(from_ms) = self.metadata.image().clock.seen_ms.filter(is_long_ago) else {
            return;
        };
        self.clock.distrust_jump(ClockStep { from_ms, to_ms });
        self.confirm_at = self.host.now().saturating_add(wait);
        // Beside running nodes, the jump usually shows only that this node's metadata is outdated.
        if others.iter().all(|other| other.cluster_ms.is_none()) {
            tracing::warn!(
                off_seconds = to_ms.saturating_sub(from_ms) / 1000,
                wait_seconds = wait.as_secs(),
                "by the clock, the cluster was switched off for a long time; after a wait, retention \
                 counts up to a day of that time, so correct the clock now if it is ahead"
            );
        }
    }

    /// Lets the jump at the start count once the wait is over, at this node or at a node that has
    /// recorded the time since.
    async fn confirm_jump_if_due(&mut self) {
        let Some(jump) = self.clock.unconfirmed_jump() else {
            return;
        };

        // A host whose clock has just been set is about to correct the cluster's time.
        let is_due = self.host.now() >= self.confirm_at && self.skew_ms().is_none();
        let is_capped = is_due && self.record_downtime(jump.to_ms).await;

        let image = self.metadata.image();
        let is_recent = |seen_ms: i64| jump.to_ms.saturating_sub(seen_ms) < SUSPECT_JUMP_MS_MIN;
        let is_recorded = image.clock.seen_ms.is_some_and(is_recent);
        // A new step ends the wait when it is taken.
        if (is_capped || is_recorded) && image.clock.steps_total == self.steps_taken {
            self.take_downtimes(&image);
            self.clock.confirm_jump();
        }
    }

    /// Records the downtime before `started_ms`, if that is longer than a day. Returns false if the
    /// record is still missing. The cluster must record no later time until then, because a later
    /// time would hide the downtime.
    async fn record_downtime(&self, started_ms: i64) -> bool {
        let is_missing = || {
            let image = self.metadata.image();
            image.clock.downtime_until(started_ms).is_some()
        };
        if !is_missing() {
            return true;
        }

        let command = Command::RecordDowntime {
            expected_steps: self.steps_taken,
            started_ms,
        };
        if let Err(error) = self.metadata.propose(command).await {
            tracing::debug!(%error, "failed to record the downtime; will retry");
        }
        !is_missing()
    }

    /// Leaves the downtimes of `image` out of the ages by which data is deleted.
    fn take_downtimes(&mut self, image: &Image) {
        let newest = image.clock.downtimes.back().copied();
        if newest != self.downtime_taken && image.clock.steps_total == self.steps_taken {
            self.downtime_taken = newest;
            let steps = timeline_steps(image.clock.steps_and_downtimes());
            self.clock.set_downtimes(steps);
        }
    }

    /// Returns `None` on a node without peers, which has nobody to catch up with.
    fn catch_up(&self) -> Option<CatchUp> {
        Some(CatchUp {
            host: self.host.clone(),
            clock: self.clock.clone(),
            peers: self.peers.clone()?,
            metadata: self.metadata.clone(),
            gap: self.clock.gap()?,
        })
    }

    async fn run(mut self, stop: CancellationToken) {
        let catch_up = self.catch_up();
        let catching_up = async {
            match catch_up {
                Some(catch_up) => catch_up.run().await,
                None => std::future::pending().await,
            }
        };
        // Both loops set the clock, so they share one task and never run at the same moment.
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.keep() => {}
            () = catching_up => {}
        }
        if self.skew_ms().is_some() {
            let host = self.host.clone();
            // The step is lost if there is no majority any more.
            let _ = host.timeout(STOP_WAIT, self.compare()).await;
        }
    }

    /// Compares the clocks and takes steps until the metadata stops.
    async fn keep(&mut self) {
        let mut changes = self.metadata.changes();
        let mut next_comparison = self.host.now() + COMPARE_INTERVAL;
        loop {
            if self.is_record_due() {
                self.record(None, self.clock.wall_ms()).await;
            }
            let mut look = self.host.sleep_until_tick(LOOK_INTERVAL);
            while !self.take_recorded_steps() {
                tokio::select! {
                    biased;
                    () = &mut look => break,
                    changed = changes.changed() => if changed.is_err() { return },
                }
                // Until the first record, a start could not notice any jump of the clock.
                if self.metadata.image().clock.seen_ms.is_none() && self.is_record_due() {
                    break;
                }
            }
            if self.skew_ms().is_some() || self.host.now() >= next_comparison {
                self.compare().await;
                next_comparison = self.host.now() + COMPARE_INTERVAL;
            }
            self.report_skew();
            self.take_downtimes(&self.metadata.image());
            self.confirm_jump_if_due().await;
        }
    }

    fn is_record_due(&self) -> bool {
        let image = self.metadata.image();
        let is_old =
            |seen_ms: i64| self.clock.wall_ms().saturating_sub(seen_ms) >= RECORD_INTERVAL_MS;
        image.clock.seen_ms.is_none_or(is_old)
            // A restart during the wait must find the jump again.
            && self.clock.unconfirmed_jump().is_none()
            && self.metadata.leadership().borrow().leads
    }

    async fn compare(&mut self) {
        let origin_ms = self.clock.origin_ms();
        // If the clock has caught up meanwhile, the readings may be from before the pause.
        if let Some(others) = self.read_others().await
            && self.clock.origin_ms() == origin_ms
        {
            self.follow_hosts(&others).await;
        }
    }

    /// Moves the clock to the time that most hosts agree on. Without a majority it runs on as it is.
    async fn follow_hosts(&mut self, others: &[Reading]) {
        self.take_recorded_steps();
        let Some(target_ms) = agreement::of_hosts(self.clock.host_origin_ms(), others) else {
            return;
        };

        let origin_ms = self.clock.origin_ms();
        if agree(origin_ms, target_ms)
            || agreement::others_are_at(target_ms, others, self.steps_taken)
        {
            self.clock.join(target_ms, self.steps_taken);
            return;
        }

        let monotonic_ms = self.clock.monotonic_ms();
        let step = ClockStep {
            from_ms: origin_ms.saturating_add(monotonic_ms),
            to_ms: target_ms.saturating_add(monotonic_ms),
        };
        let undone = self.undone_jump(step);
        if let Some(jump) = self.clock.unconfirmed_jump() {
            let started_ms = undone.map_or(jump.to_ms, |undone| undone.from_ms);
            if !self.record_downtime(started_ms).await {
                return;
            }
        }

        // The step itself follows at the next comparison.
        let step = undone.unwrap_or(step);
        self.record(Some(step.from_ms), step.to_ms).await;
        self.take_recorded_steps();
    }

    /// Returns the part of the unconfirmed jump at the start that the step `back` shows to be wrong.
    /// That part must be recorded as a step, or it would age data after a later step forward.
    fn undone_jump(&self, back: ClockStep) -> Option<ClockStep> {
        let jump = self.clock.unconfirmed_jump()?;
        let back_ms = back.from_ms.saturating_sub(back.to_ms);
        (back_ms > 0).then(|| ClockStep {
            from_ms: jump.to_ms.saturating_sub(back_ms).max(jump.from_ms),
            to_ms: jump.to_ms,
        })
    }

    async fn record(&self, stepped_from_ms: Option<i64>, now_ms: i64) {
        let command = Command::RecordClock {
            expected_steps: self.steps_taken,
            stepped_from_ms,
            now_ms,
        };
        if let Err(error) = self.metadata.propose(command).await {
            tracing::debug!(%error, "failed to record the time; will retry");
        }
    }

    /// Takes the steps that are new in the metadata. Returns whether there were any.
    fn take_recorded_steps(&mut self) -> bool {
        let image = self.metadata.image();
        let new = image.clock.steps_total.saturating_sub(self.steps_taken);
        if new == 0 {
            return false;
        }
        let mut origin_ms = self.clock.origin_ms();
        let known = image.clock.steps.len();
        let first_new = known.saturating_sub(usize::try_from(new).unwrap_or(known));
        for &(from_ms, to_ms) in image.clock.steps.iter().skip(first_new) {
            // A node that has started after the step is at the new time already.
            let now_ms = origin_ms.saturating_add(self.clock.monotonic_ms());
            if now_ms.abs_diff(from_ms) < now_ms.abs_diff(to_ms) {
                origin_ms = origin_ms.saturating_add(to_ms.saturating_sub(from_ms));
            }
            self.report_step(ClockStep { from_ms, to_ms });
        }
        self.steps_taken = image.clock.steps_total;
        self.step_to(origin_ms, &image);
        true
    }

    /// Sets the clock, with the steps and downtimes of `image`.
    fn step_to(&self, origin_ms: i64, image: &Image) {
        self.clock.step(
            origin_ms,
            self.steps_taken,
            timeline_steps(image.clock.steps.iter().copied()),
            timeline_steps(image.clock.steps_and_downtimes()),
        );
    }

    fn report_step(&self, step: ClockStep) {
        // A restore ends the backup's steps with an empty one.
        if step.from_ms == step.to_ms {
            return;
        }
        self.steps_total.inc();
        tracing::warn!(
            step_seconds = step.to_ms.saturating_sub(step.from_ms) / 1000,
            "the clock was stepped; the step does not age stored data"
        );
    }

    /// Returns the lead of the host's wall clock over the cluster's time, or `None` if the two
    /// agree.
    fn skew_ms(&self) -> Option<i64> {
        let host_ms = self.clock.host_origin_ms();
        let cluster_ms = self.clock.origin_ms();
        (!agree(host_ms, cluster_ms)).then(|| host_ms.saturating_sub(cluster_ms))
    }

    fn report_skew(&self) {
        let skew_ms = self.skew_ms();
        self.skew_seconds.set(skew_ms.unwrap_or(0) as f64 / 1000.0);
        let fault = skew_ms.map(|skew_ms| {
            let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
            let seconds = skew_ms.unsigned_abs().saturating_add(500) / 1000;
            format!("clock: the host's clock is {seconds} s {direction} the cluster's time")
        });
        match (self.clock.replace_fault(fault), skew_ms) {
            (None, Some(skew_ms)) => tracing::warn!(
                skew_seconds = skew_ms / 1000,
                "the host's clock disagrees with the cluster's time, which this node goes on using"
            ),
            (Some(_), None) => {
                tracing::info!("the host's clock agrees with the cluster's time again")
            }
            _ => {}
        }
    }
}

/// Converts the metadata's steps, of which only the newest [`CLOCK_STEPS_MAX`] are kept.
fn timeline_steps(recorded: impl IntoIterator<Item = (i64, i64)>) -> ClockSteps {
    let steps: Vec<_> = recorded
        .into_iter()
        .map(|(from_ms, to_ms)| ClockStep { from_ms, to_ms })
        .collect();
    let is_truncated = steps.len() >= CLOCK_STEPS_MAX;
    ClockSteps::new(steps, is_truncated)
}
