//! Clocks and timers.

use std::time::Duration;

use crate::{BoxFuture, ClockStep, Timeline};

/// A monotonic clock, a wall clock and timers.
pub trait Clock: Send + Sync {
    /// Returns the time since an arbitrary origin. The value never decreases.
    fn now(&self) -> Duration;
    /// Returns the milliseconds since the Unix epoch. The value may jump.
    fn wall_ms(&self) -> i64;
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Like [`Clock::now`], but includes the time that the timers have missed: a suspend of the
    /// machine, and a pause of the machine that other nodes have revealed. The value never decreases.
    fn uptime(&self) -> Duration {
        self.now()
    }

    /// Returns the wait for a comparison with the clocks of other nodes, if this clock may have
    /// missed time. The wait is short, even if no other node answers.
    fn pending_comparison(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Returns the host's own wall time. The value differs from [`Clock::wall_ms`] only on a node
    /// whose host disagrees with the rest of the cluster.
    fn host_wall_ms(&self) -> i64 {
        self.wall_ms()
    }

    /// Returns [`Clock::wall_ms`], together with the known steps of the wall clock.
    fn timeline(&self) -> Timeline {
        Timeline::at(self.wall_ms())
    }

    /// The timeline by which data is deleted. A downtime of the whole cluster counts as at most a
    /// day, and the [`Clock::unconfirmed_jump`] does not count at all.
    fn deletion_timeline(&self) -> Timeline {
        self.timeline()
    }

    /// Returns the time for which the cluster seems to have been switched off, just after a start.
    /// The clock may be ahead, and about to be corrected.
    fn unconfirmed_jump(&self) -> Option<ClockStep> {
        None
    }

    /// Describes a fault of the host's clock for operators. Returns `None` if there is no fault.
    fn fault(&self) -> Option<String> {
        None
    }
}

/// The operating system's clocks and tokio's timers.
#[derive(Debug)]
pub struct RealClock {
    origin: std::time::Instant,
    /// The same moment on `CLOCK_BOOTTIME`, which goes on during a suspend.
    uptime_origin: boot_time::Instant,
}

// === impl RealClock ===

impl RealClock {
    /// A clock whose origin is now.
    #[expect(clippy::disallowed_methods, reason = "this is the injected clock")]
    pub fn new() -> Self {
        Self {
            origin: std::time::Instant::now(),
            uptime_origin: boot_time::Instant::now(),
        }
    }
}

impl Default for RealClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for RealClock {
    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn uptime(&self) -> Duration {
        self.uptime_origin.elapsed()
    }

    #[expect(clippy::disallowed_methods, reason = "this is the injected clock")]
    fn wall_ms(&self) -> i64 {
        std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(0, |since| {
                i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
            })
    }

    #[expect(clippy::disallowed_methods, reason = "this is the injected timer")]
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}
