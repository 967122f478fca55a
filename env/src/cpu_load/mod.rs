//! Measures how scarce CPU is, so that a node batches only when batching is worth its latency.
//!
//! The node's **demand** is the number of its threads that run or wait for a core, on average. The
//! waiting counts because a node that shares its cores can be short of CPU while it uses little.
//! [`rule`] turns the demand into a [`CpuLoad`].
//!
//! The gauge has no timer. Its callers start the samples, so a node without quiet MQTT clients takes
//! none. A result can therefore be old, but only while the work that it would batch is rare.

mod rule;
mod usage;

use std::{
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;

use self::{rule::LoadRule, usage::ThreadTimes};
use crate::{Clock, RealClock, RealTasks, Tasks, cores::quota_cores};

/// The shortest time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(125);
/// The number of calls after which the gauge checks whether a sample is due.
const CALLS_PER_CHECK: u32 = 64;

/// The scarcity of a node's CPU. See [`Env::cpu_load`](crate::Env::cpu_load).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CpuLoad {
    /// The node has CPU to spare, and delays no work.
    Light,
    /// A short delay that saves work is worthwhile.
    Busy,
    /// Short delays have not been enough.
    VeryBusy,
}

/// The [`CpuLoad`] of this process.
pub(crate) struct LoadGauge {
    clock: RealClock,
    calls: AtomicU32,
    /// The discriminant of the last result.
    load: AtomicU8,
    sampler: Mutex<Sampler>,
}

struct Sampler {
    /// The earliest time of the next sample.
    due: Duration,
    /// `None` before the first sample.
    sampled_at: Option<Duration>,
    threads: ThreadTimes,
    rule: LoadRule,
}

// === impl LoadGauge ===

impl LoadGauge {
    /// Creates the gauge of a node that has this number of `workers`.
    pub(crate) fn new(workers: NonZeroUsize) -> Arc<Self> {
        let cores = quota_cores().min(workers.get() as f64);
        Arc::new(Self {
            clock: RealClock::new(),
            calls: AtomicU32::new(0),
            load: AtomicU8::new(CpuLoad::Light as u8),
            sampler: Mutex::new(Sampler {
                due: Duration::ZERO,
                sampled_at: None,
                threads: ThreadTimes::default(),
                rule: LoadRule::new(cores),
            }),
        })
    }

    /// Returns the last result, and starts a sample on the pool for blocking work if one is due.
    pub(crate) fn load(self: &Arc<Self>) -> CpuLoad {
        let calls = self.calls.fetch_add(1, Relaxed);
        if calls.is_multiple_of(CALLS_PER_CHECK) && self.claim_sample() {
            let gauge = self.clone();
            RealTasks.blocking("cpu-load", Box::new(move || gauge.sample()));
        }

        let loads = [CpuLoad::Light, CpuLoad::Busy, CpuLoad::VeryBusy];
        loads[usize::from(self.load.load(Relaxed))]
    }

    /// Returns true if a sample is due, which the caller must then take.
    fn claim_sample(&self) -> bool {
        let Some(mut sampler) = self.sampler.try_lock() else {
            return false;
        };
        let now = self.clock.now();
        if now < sampler.due {
            return false;
        }

        sampler.due = now + SAMPLE_INTERVAL;
        true
    }

    fn sample(&self) {
        let mut sampler = self.sampler.lock();
        let now = self.clock.now();
        let demanded = sampler.threads.take_demanded();
        sampler.due = now + SAMPLE_INTERVAL;

        if let Some(since) = sampler.sampled_at.replace(now) {
            let load = sampler.rule.update(now - since, demanded);
            self.load.store(load as u8, Relaxed);
        }
    }
}
