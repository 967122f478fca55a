//! Decides from a node's demand for cores whether the node is busy.
//!
//! Batching lowers the demand that has caused it, by a factor that depends on the traffic and on the
//! machine. So no fixed gap between the start and the end of batching prevents oscillation. A
//! [`Threshold`] instead learns from a *relapse*: if the demand returns after batching has
//! ended, the next end needs half of the demand at which that one was tried.

use std::time::Duration;

use super::CpuLoad;

/// The time for which the demand must stay above the limit of a busy node.
const BUSY_AFTER: Duration = Duration::from_millis(250);
/// The same for a very busy node. It is longer, so that a busy node's batching can take effect first.
const VERY_BUSY_AFTER: Duration = Duration::from_secs(1);
/// The time over which the demand is averaged before a threshold is released.
const CALM_WINDOW: Duration = Duration::from_secs(5);
/// The time for which a release is remembered. Two unrelated peaks look like a relapse too, and must
/// not cost latency forever.
const RELEASE_MEMORY: Duration = Duration::from_secs(300);
/// The length from which a sample shows a pause of the traffic, and not an effect of batching.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct LoadRule {
    /// The total length of the samples.
    now: Duration,
    busy: Threshold,
    very_busy: Threshold,
}

/// A limit of the demand, with hysteresis.
struct Threshold {
    limit_cores: f64,
    /// The time for which every sample must be above the limit.
    exceeded_after: Duration,
    state: ThresholdState,
}

enum ThresholdState {
    Released {
        /// The length of the latest samples that were all above the limit.
        above_for: Duration,
        /// The last release, unless a pause of the traffic has caused it.
        release: Option<Release>,
    },
    Exceeded {
        /// The length of the samples in the current [`CALM_WINDOW`].
        span: Duration,
        /// The time for which threads ran or waited in those samples.
        demanded: Duration,
        /// The release that a relapse has followed.
        failed: Option<Release>,
    },
}

#[derive(Clone, Copy)]
struct Release {
    at: Duration,
    demand_cores: f64,
}

// === impl LoadRule ===

impl LoadRule {
    /// Creates the rule of a node that may use `cores`. One or two cores are busy above a fifth,
    /// because batching saves them most. Many cores are busy above nearly half.
    pub(super) fn new(cores: f64) -> Self {
        let busy_cores = f64::max(cores / 5.0, cores / 2.0 - 1.0);
        Self {
            now: Duration::ZERO,
            busy: Threshold::new(busy_cores, BUSY_AFTER),
            very_busy: Threshold::new(busy_cores + cores / 4.0, VERY_BUSY_AFTER),
        }
    }

    /// Takes a sample of the length `span`, in which threads ran or waited for the time `demanded`.
    pub(super) fn update(&mut self, span: Duration, demanded: Duration) -> CpuLoad {
        self.now += span;

        // The levels end one after the other: a very busy node's saving says nothing about a busy one's.
        if self.very_busy.update(self.now, span, demanded) {
            CpuLoad::VeryBusy
        } else if self.busy.update(self.now, span, demanded) {
            CpuLoad::Busy
        } else {
            CpuLoad::Light
        }
    }
}

// === impl Threshold ===

impl Threshold {
    fn new(limit_cores: f64, exceeded_after: Duration) -> Self {
        Self {
            limit_cores,
            exceeded_after,
            state: ThresholdState::released(None),
        }
    }

    /// Takes a sample that ends at `now`, and returns true if the threshold is exceeded.
    fn update(&mut self, now: Duration, sample_span: Duration, sample_demanded: Duration) -> bool {
        match &mut self.state {
            ThresholdState::Released { above_for, release } => {
                if sample_demanded.div_duration_f64(sample_span) > self.limit_cores {
                    // One long sample may show a peak that is over.
                    *above_for += sample_span.min(self.exceeded_after / 2);
                } else {
                    *above_for = Duration::ZERO;
                }

                if *above_for >= self.exceeded_after {
                    self.state = ThresholdState::exceeded(*release);
                }
            }
            ThresholdState::Exceeded {
                span,
                demanded,
                failed,
            } => {
                *span += sample_span;
                *demanded += sample_demanded;
                if *span < CALM_WINDOW {
                    return true;
                }

                let demand_cores = demanded.div_duration_f64(*span);
                let failed = failed.filter(|release| now < release.at + RELEASE_MEMORY);
                let reference = failed.map_or(self.limit_cores, |release| release.demand_cores);
                let release = Release {
                    at: now,
                    demand_cores,
                };
                self.state = if demand_cores < reference / 2.0 {
                    ThresholdState::released((sample_span < PAUSE).then_some(release))
                } else {
                    ThresholdState::exceeded(failed)
                };
            }
        }
        matches!(self.state, ThresholdState::Exceeded { .. })
    }
}

// === impl ThresholdState ===

impl ThresholdState {
    fn released(release: Option<Release>) -> Self {
        Self::Released {
            above_for: Duration::ZERO,
            release,
        }
    }

    fn exceeded(failed: Option<Release>) -> Self {
        Self::Exceeded {
            span: Duration::ZERO,
            demanded: Duration::ZERO,
            failed,
        }
    }
}

#[cfg(test)]
mod tests;
