//! A stored position that skips unacknowledged records loses those records for good. So sessions,
//! share ledgers and links check a position before they store it. An owner whose check fails stores
//! nothing, logs an error, counts the violation here, and reloads the stored positions.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use mainstem_env::metric;
use prometheus::{IntCounter, Registry};

/// The counters of `mainstem_position_violations_total`, by the owner of the position.
#[derive(Debug)]
pub struct PositionViolations {
    /// The violations of persistent MQTT sessions.
    pub session: ViolationCounter,
    /// The violations of Kafka's share groups and of MQTT's shared subscriptions.
    pub share: ViolationCounter,
    pub link: ViolationCounter,
}

/// Counts the violations of one kind of owner. Clones share the count.
#[derive(Debug, Clone)]
pub struct ViolationCounter {
    count: IntCounter,
    is_expected: Arc<AtomicBool>,
}

// === impl PositionViolations ===

impl PositionViolations {
    /// Registers the counters, each with the value zero.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        let counts = metric!(registry, IntCounterVec "mainstem_position_violations_total" ["owner"],
            "Positions that failed a check and were not stored, so that their owner (session, \
             share or link) reloaded its stored positions. Each is a bug in the broker."
        )?;
        let counter = |owner| ViolationCounter {
            count: counts.with_label_values(&[owner]),
            is_expected: Arc::default(),
        };
        Ok(Self {
            session: counter("session"),
            share: counter("share"),
            link: counter("link"),
        })
    }
}

// === impl ViolationCounter ===

impl ViolationCounter {
    /// Counts a violation that the caller has logged. A debug build panics, so that the recovery
    /// hides no bug from the tests, unless a test has called [`Self::expect_violations`].
    #[track_caller]
    pub fn record(&self, violation: &dyn std::fmt::Display) {
        self.count.inc();
        let is_expected = self.is_expected.load(Ordering::Relaxed);
        debug_assert!(is_expected, "position violates an invariant: {violation}");
    }

    /// Makes a debug build recover as a release build does, for a test that plants a violation.
    pub fn expect_violations(&self) {
        self.is_expected.store(true, Ordering::Relaxed);
    }

    /// The number of violations since the node started.
    pub fn count(&self) -> u64 {
        self.count.get()
    }
}
