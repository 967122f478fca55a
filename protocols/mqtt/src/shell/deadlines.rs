//! The deadlines of a connection: keep alive, write stall, the rest of a large packet, the broker's
//! answer, and drain.
//!
//! All deadlines share one timer, which is reset only when it has fired or an earlier deadline
//! appears. So activity costs only a timestamp.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use mainstem_env::{Env, Timer};

/// The time that a stopping node waits for the broker's results, so that pending publishes can
/// still be acknowledged. A drained node waits as long for each step of a handshake.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The time that a connection has after a failed write to handle the packets that have arrived.
const LAST_READS_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of times within the write stall timeout that the kernel is asked for progress.
const PROBES_PER_STALL: u16 = 8;

/// The longest stall that a keep alive allows. It also applies to a client without a keep alive.
const EXTENDED_STALL_MAX: Duration = Duration::from_secs(3600);

/// A client that holds memory for an incomplete packet must send [`DRIBBLE_BYTES`] in this time.
const DRIBBLE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const DRIBBLE_BYTES: usize = 4 << 10;

/// A deadline that has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassedDeadline {
    KeepAlive,
    WriteStall,
    /// The kernel must be asked whether the peer takes bytes. See [`Deadlines::probed`].
    WriteProbe,
    /// An incomplete packet has hardly grown.
    Dribble,
    /// The broker has answered none of the requests that the client waits for.
    Unanswered,
    Drain,
}

/// The deadlines of one connection, as times of the injected monotonic clock.
pub(crate) struct Deadlines {
    /// The time of this pass of the loop.
    pub(crate) now: Duration,
    /// One and a half keep alive periods, if there is a keep alive.
    keep_alive: Option<Duration>,
    last_packet: Duration,
    /// Whether reading was paused in the last pass.
    was_paused: bool,
    stall: Duration,
    /// The time since which the stream has accepted no bytes. `None` if no bytes are waiting.
    stalled_since: Option<Duration>,
    /// True once a write has failed, which is a stall that nothing restarts.
    has_write_failed: bool,
    /// Whether the kernel can report its unsent bytes.
    is_probing: bool,
    /// The number of probes since `stalled_since`.
    probes: u16,
    /// The number of intervals between probes by which the present stall may exceed `stall`.
    extensions: u16,
    /// The result of the last probe since the stream accepted bytes.
    unsent: Option<u32>,
    /// The deadline for more of an incomplete packet. `None` if no such packet holds much memory.
    more_by: Option<Duration>,
    /// The deadline for the broker's next answer. `None` if the client waits for none.
    answer_by: Option<Duration>,
    drain_until: Option<Duration>,
    timer: Timer,
}

/// Runs `future` until the monotonic clock reaches `deadline`, and returns `None` after that.
///
/// Unlike [`Env::timeout`], this reads the clock at every poll. A peer that never stops sending
/// uses up the task's cooperative budget, and a timer does not fire without budget.
pub(crate) async fn before<F: Future>(
    env: &Env,
    deadline: Duration,
    mut future: Pin<&mut F>,
) -> Option<F::Output> {
    let mut timer = None;
    poll_fn(|task| {
        if let Poll::Ready(output) = future.as_mut().poll(task) {
            return Poll::Ready(Some(output));
        }
        let left = deadline.saturating_sub(env.now());
        if left.is_zero() {
            return Poll::Ready(None);
        }
        let timer = timer.get_or_insert_with(|| env.sleep(left));
        timer.as_mut().poll(task).map(|()| None)
    })
    .await
}

// === impl Deadlines ===

impl Deadlines {
    pub(crate) fn new(now: Duration, keep_alive: Option<Duration>, stall: Duration) -> Self {
        Self {
            now,
            keep_alive,
            last_packet: now,
            was_paused: false,
            stall,
            stalled_since: None,
            has_write_failed: false,
            is_probing: false,
            probes: 0,
            extensions: 0,
            unsent: None,
            more_by: None,
            answer_by: None,
            drain_until: None,
            timer: Timer::default(),
        }
    }

    /// Restarts the keep alive. Any bytes count, because a large packet on a slow link may take
    /// longer than the keep alive.
    pub(crate) fn heard(&mut self) {
        self.last_packet = self.now;
    }

    /// Records whether reading is paused. The client's packets may be waiting during a pause, so
    /// the keep alive restarts when the pause ends.
    pub(crate) fn paused(&mut self, is_paused: bool) {
        if is_paused || self.was_paused {
            self.heard();
        }
        self.was_paused = is_paused;
    }

    /// Records a write: whether the stream accepted any bytes, and whether bytes are left.
    pub(crate) fn wrote(&mut self, took: bool, left: bool) {
        if !left {
            self.stalled_since = None;
        } else if took || self.stalled_since.is_none() {
            self.stalled_since = Some(self.now);
            self.probes = 0;
            self.extensions = 0;
            self.unsent = None;
        }
    }

    /// Records a failed write. The write stall deadline passes [`LAST_READS_TIMEOUT`] from now.
    pub(crate) fn write_failed(&mut self) {
        self.has_write_failed = true;
        self.is_probing = false;
        self.stall = LAST_READS_TIMEOUT;
        self.extensions = 0;
        self.stalled_since = Some(self.now);
    }

    pub(crate) fn has_write_failed(&self) -> bool {
        self.has_write_failed
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.is_probing
    }

    /// Asks for probes during each later stall. A socket becomes writable only after the peer has
    /// taken many bytes, which can take a slow line longer than the timeout.
    pub(crate) fn start_probing(&mut self) {
        self.is_probing = true;
    }

    /// Records the kernel's unsent bytes. A change restarts the write stall timeout, and so does
    /// the first probe, before which the peer may have taken bytes.
    pub(crate) fn probed(&mut self, unsent: u32) {
        self.probes += 1;
        if self.unsent.replace(unsent) != Some(unsent) {
            self.restart_stall();
        }
    }

    /// Sets the deadline for more of an incomplete packet, unless it is set already, or clears it.
    pub(crate) fn expect_more(&mut self, is_expected: bool) {
        self.more_by = is_expected.then(|| self.more_by.unwrap_or(self.now + DRIBBLE_TIMEOUT));
    }

    /// Restarts the write stall timeout, if it runs.
    pub(crate) fn restart_stall(&mut self) {
        if self.has_write_failed {
            return;
        }

        self.probes = 0;
        self.extensions = 0;
        if let Some(since) = &mut self.stalled_since {
            *since = self.now;
        }
    }

    /// Whether the write stall deadline is still shorter than one and a half keep alive periods.
    pub(crate) fn is_stall_within_keep_alive(&self) -> bool {
        let allowed = self.keep_alive.unwrap_or(EXTENDED_STALL_MAX);
        self.stall_after(PROBES_PER_STALL + self.extensions) < allowed.min(EXTENDED_STALL_MAX)
    }

    /// Postpones the write stall deadline until after the next probe.
    pub(crate) fn extend_stall(&mut self) {
        self.extensions += 1;
    }

    /// The duration of a stall at the probe with this number.
    fn stall_after(&self, probes: u16) -> Duration {
        self.stall * u32::from(probes) / u32::from(PROBES_PER_STALL)
    }

    /// Gives the broker `limit` for its next answer, unless that deadline is already set. `None`
    /// clears the deadline.
    pub(crate) fn awaiting(&mut self, limit: Option<Duration>) {
        self.answer_by = limit.map(|limit| self.answer_by.unwrap_or(self.now + limit));
    }

    /// Starts the drain deadline, because the node is stopping.
    pub(crate) fn drain(&mut self) {
        self.drain_until.get_or_insert(self.now + DRAIN_MAX);
    }

    pub(crate) fn cancel_drain(&mut self) {
        self.drain_until = None;
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.drain_until.is_some()
    }

    fn earliest(&self) -> Option<(Duration, PassedDeadline)> {
        let keep_alive = self.keep_alive.map(|period| self.last_packet + period);
        let stall = self.stalled_since.map(|since| {
            let last_probe = PROBES_PER_STALL + self.extensions;
            if self.is_probing && self.probes < last_probe {
                (
                    since + self.stall_after(self.probes + 1),
                    PassedDeadline::WriteProbe,
                )
            } else {
                (
                    since + self.stall_after(last_probe),
                    PassedDeadline::WriteStall,
                )
            }
        });

        let mut earliest = keep_alive.map(|at| (at, PassedDeadline::KeepAlive));
        let mut consider = |deadline: Option<(Duration, PassedDeadline)>| {
            if deadline.is_some_and(|(at, _)| earliest.is_none_or(|(first, _)| at < first)) {
                earliest = deadline;
            }
        };
        consider(stall);
        consider(self.more_by.map(|at| (at, PassedDeadline::Dribble)));
        consider(self.answer_by.map(|at| (at, PassedDeadline::Unanswered)));
        consider(self.drain_until.map(|at| (at, PassedDeadline::Drain)));
        earliest
    }

    /// Returns a deadline that has passed. Otherwise the task is woken at the next deadline.
    pub(crate) fn poll(&mut self, env: &Env, task: &mut TaskContext<'_>) -> Option<PassedDeadline> {
        loop {
            let Some((at, passed)) = self.earliest() else {
                self.timer.cancel();
                return None;
            };
            if self.now >= at {
                return Some(passed);
            }
            if self.timer.will_wake(self.now, at)
                || self.timer.poll_until(env, at, task).is_pending()
            {
                return None;
            }
            self.now = env.now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, task::Waker};

    use mainstem_env::{BoxFuture, Clock};
    use parking_lot::Mutex;

    use super::*;

    /// A clock that stands still, and whose timers fire when it is moved past them.
    #[derive(Default)]
    struct Manual {
        now: Arc<Mutex<Duration>>,
        timers: Mutex<usize>,
    }

    impl Clock for Manual {
        fn now(&self) -> Duration {
            *self.now.lock()
        }

        fn wall_ms(&self) -> i64 {
            0
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            *self.timers.lock() += 1;
            let (now, until) = (self.now.clone(), self.now() + duration);
            Box::pin(std::future::poll_fn(move |_| {
                if *now.lock() >= until {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            }))
        }
    }

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn world() -> (Env, Arc<Manual>) {
        let clock = Arc::new(Manual::default());
        let env = Env {
            clock: clock.clone(),
            ..Env::real()
        };
        (env, clock)
    }

    fn poll_at(
        deadlines: &mut Deadlines,
        env: &Env,
        clock: &Manual,
        at: u64,
    ) -> Option<PassedDeadline> {
        *clock.now.lock() = seconds(at);
        deadlines.now = env.now();
        deadlines.poll(env, &mut TaskContext::from_waker(Waker::noop()))
    }

    #[test]
    fn activity_moves_the_keep_alive_without_a_new_timer() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), Some(seconds(90)), seconds(30));
        for at in 0..80 {
            assert_eq!(poll_at(&mut deadlines, &env, &clock, at), None);
            deadlines.heard();
        }
        assert_eq!(*clock.timers.lock(), 1);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 168), None);
        assert_eq!(*clock.timers.lock(), 2);
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 169),
            Some(PassedDeadline::KeepAlive)
        );
    }

    #[test]
    fn keep_alive_starts_anew_after_a_pause_in_reading() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), Some(seconds(90)), seconds(30));
        deadlines.paused(true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 89), None);
        deadlines.paused(false);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 178), None);
        deadlines.paused(false);
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 179),
            Some(PassedDeadline::KeepAlive)
        );
    }

    #[test]
    fn a_stall_counts_from_the_last_byte_that_was_taken() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), None, seconds(30));
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 1000), None);
        deadlines.wrote(false, true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 1020), None);
        deadlines.wrote(true, true);
        deadlines.wrote(false, true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 1049), None);
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 1050),
            Some(PassedDeadline::WriteStall)
        );
        deadlines.wrote(true, false);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 9000), None);
        assert!(
            !deadlines.timer.is_running(),
            "an idle connection has no timer"
        );
    }

    #[test]
    fn a_stall_does_not_count_while_a_quota_holds_the_client_up() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), None, seconds(30));
        deadlines.wrote(false, true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 29), None);
        deadlines.restart_stall();
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 58), None);
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 59),
            Some(PassedDeadline::WriteStall)
        );
    }

    #[test]
    fn a_stall_counts_from_the_last_byte_that_the_kernel_has_sent() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), None, seconds(32));
        deadlines.start_probing();
        deadlines.wrote(true, true);
        let stalled_at = (1..200).find(|&at| {
            loop {
                match poll_at(&mut deadlines, &env, &clock, at) {
                    Some(PassedDeadline::WriteProbe) => deadlines.probed(500 - at.min(100) as u32),
                    passed => return passed == Some(PassedDeadline::WriteStall),
                }
            }
        });
        assert_eq!(stalled_at, Some(132));
    }

    /// Returns the second in which an extended stall ends, if the peer takes its last byte at `moves_until`.
    fn end_of_extended_stall(keep_alive: Option<Duration>, moves_until: u64) -> Option<u64> {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), keep_alive, seconds(32));
        deadlines.start_probing();
        deadlines.wrote(true, true);

        (1..5000).find(|&at| {
            deadlines.heard();
            loop {
                match poll_at(&mut deadlines, &env, &clock, at) {
                    Some(PassedDeadline::WriteProbe) => {
                        deadlines.probed(u32::from(at < moves_until))
                    }
                    Some(PassedDeadline::WriteStall) if deadlines.is_stall_within_keep_alive() => {
                        deadlines.extend_stall();
                    }
                    passed => return passed.is_some(),
                }
            }
        })
    }

    #[test]
    fn an_extended_stall_lasts_for_the_keep_alive_within_bounds() {
        // The first probe, after 4 s, restarts the timeout.
        assert_eq!(end_of_extended_stall(Some(seconds(15)), 0), Some(4 + 32));
        assert_eq!(end_of_extended_stall(Some(seconds(96)), 0), Some(4 + 96));
        assert_eq!(end_of_extended_stall(Some(seconds(96)), 60), Some(60 + 96));
        assert_eq!(
            end_of_extended_stall(Some(seconds(90_000)), 0),
            Some(4 + 3600)
        );
        assert_eq!(end_of_extended_stall(None, 0), Some(4 + 3600));
    }

    #[test]
    fn a_drain_has_an_end() {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(5), None, seconds(30));
        deadlines.drain();
        assert!(deadlines.is_draining());
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 6), None);
        deadlines.drain();
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 7),
            Some(PassedDeadline::Drain)
        );
    }
}
