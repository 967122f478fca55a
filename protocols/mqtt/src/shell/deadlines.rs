//! The deadlines of a connection: keep alive, write stall, the rest of a large packet, the broker's
//! answer, and drain.
//!
//! The keep alive counts from the client's last *sign of life*: it has sent bytes, or has taken
//! some that were waiting for it. A slow line takes them from the kernel long before the socket
//! becomes writable, so the kernel is *probed* for as long as it may hold many.
//!
//! All deadlines share one timer, which is reset only when it has fired or an earlier deadline
//! appears. So activity costs only a timestamp.
//!
//! Unless `mqtt.write.stall.ms` is set, a stall is extended step by step up to the keep alive's
//! limit, for as long as the session delays no other client. Because of the probes, a stalled
//! client may be closed a few seconds late. Neither limit runs while the node pauses the client's
//! input.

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

/// The number of probes within the write stall timeout or the keep alive, whichever is shorter.
const PROBES_PER_TIMEOUT: u32 = 8;

/// The size from which a write is followed by probes even if the stream has accepted all of it.
const PROBED_WRITE_BYTES_MIN: usize = 16 << 10;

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
    last_sign_of_life: Duration,
    /// Whether reading was paused in the last pass.
    was_paused: bool,
    stall: Duration,
    /// The time since which the stream has accepted no bytes. `None` if no bytes are waiting.
    stalled_since: Option<Duration>,
    /// True once a write has failed, which is a stall that nothing restarts.
    has_write_failed: bool,
    /// Whether the kernel can report its unsent bytes.
    is_probing: bool,
    /// The time of the last probe, or of the write that began the probes. `None` if none is needed.
    probed_at: Option<Duration>,
    /// The time by which the present stall may exceed `stall`.
    extension: Duration,
    /// The result of the last probe since the probes began.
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
            last_sign_of_life: now,
            was_paused: false,
            stall,
            stalled_since: None,
            has_write_failed: false,
            is_probing: false,
            probed_at: None,
            extension: Duration::ZERO,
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
        self.last_sign_of_life = self.now;
    }

    /// Records whether reading is paused. The client's packets may be waiting during a pause, so
    /// the keep alive restarts when the pause ends.
    pub(crate) fn paused(&mut self, is_paused: bool) {
        if is_paused || self.was_paused {
            self.heard();
        }
        self.was_paused = is_paused;
    }

    /// Records a write in which the stream accepted `bytes`, and whether it `is_blocked` on more.
    pub(crate) fn wrote(&mut self, bytes: usize, is_blocked: bool) {
        let was_blocked = self.stalled_since.is_some();
        if was_blocked && is_blocked && bytes == 0 {
            return;
        }

        if was_blocked {
            // The client works through a backlog, which may hold the answer to its ping.
            self.heard();
        }
        self.stalled_since = is_blocked.then_some(self.now);
        self.extension = Duration::ZERO;

        if self.is_probing && (was_blocked || is_blocked || bytes >= PROBED_WRITE_BYTES_MIN) {
            self.unsent = None;
            self.probed_at = Some(self.now);
        }
    }

    /// Records a failed write. The write stall deadline passes [`LAST_READS_TIMEOUT`] from now.
    pub(crate) fn write_failed(&mut self) {
        self.has_write_failed = true;
        self.is_probing = false;
        self.probed_at = None;
        self.stall = LAST_READS_TIMEOUT;
        self.extension = Duration::ZERO;
        self.stalled_since = Some(self.now);
    }

    pub(crate) fn has_write_failed(&self) -> bool {
        self.has_write_failed
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.is_probing
    }

    /// Asks for probes after each later write that leaves many bytes in the kernel.
    pub(crate) fn start_probing(&mut self) {
        self.is_probing = true;
    }

    /// Records the kernel's unsent bytes. Progress is a sign of life, and restarts the write stall
    /// timeout. The first probe restarts only that timeout, because the peer may have taken bytes
    /// before it.
    pub(crate) fn probed(&mut self, unsent: u32) {
        let is_blocked = self.stalled_since.is_some();
        match self.unsent.replace(unsent) {
            None => self.restart_stall(),
            // A blocked stream can only have added bytes in the place of others that were taken.
            Some(before) if unsent < before || (is_blocked && unsent > before) => {
                self.heard();
                self.restart_stall();
            }
            Some(_) => {}
        }

        let has_waiting_bytes = unsent > 0 || is_blocked;
        self.probed_at = has_waiting_bytes.then_some(self.now);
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

        self.extension = Duration::ZERO;
        if let Some(since) = &mut self.stalled_since {
            *since = self.now;
        }
    }

    /// Whether the write stall deadline is still shorter than one and a half keep alive periods.
    pub(crate) fn is_stall_within_keep_alive(&self) -> bool {
        let allowed = self.keep_alive.unwrap_or(EXTENDED_STALL_MAX);
        self.stall + self.extension < allowed.min(EXTENDED_STALL_MAX)
    }

    /// Postpones the write stall deadline by a fraction of its timeout.
    pub(crate) fn extend_stall(&mut self) {
        self.extension += self.stall / PROBES_PER_TIMEOUT;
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
        let keep_alive = self.keep_alive.map(|limit| self.last_sign_of_life + limit);
        let stall = self
            .stalled_since
            .map(|since| since + self.stall + self.extension);

        let mut earliest = None;
        let mut consider = |deadline: Option<Duration>, passed: PassedDeadline| {
            if let Some(at) = deadline
                && earliest.is_none_or(|(first, _)| at < first)
            {
                earliest = Some((at, passed));
            }
        };
        consider(
            self.next_probe([keep_alive, stall]),
            PassedDeadline::WriteProbe,
        );
        consider(keep_alive, PassedDeadline::KeepAlive);
        consider(stall, PassedDeadline::WriteStall);
        consider(self.more_by, PassedDeadline::Dribble);
        consider(self.answer_by, PassedDeadline::Unanswered);
        consider(self.drain_until, PassedDeadline::Drain);
        earliest
    }

    /// Returns the time of the next probe. One is due at each of `deadlines`, which it may avert.
    fn next_probe(&self, deadlines: [Option<Duration>; 2]) -> Option<Duration> {
        let probed_at = self.probed_at?;
        let timeout = self.stall.min(self.keep_alive.unwrap_or(Duration::MAX));

        let ahead = deadlines.into_iter().flatten().filter(|at| *at > probed_at);
        Some(ahead.fold(probed_at + timeout / PROBES_PER_TIMEOUT, Duration::min))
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
        deadlines.wrote(0, true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 1020), None);
        deadlines.wrote(1, true);
        deadlines.wrote(0, true);
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 1049), None);
        assert_eq!(
            poll_at(&mut deadlines, &env, &clock, 1050),
            Some(PassedDeadline::WriteStall)
        );
        deadlines.wrote(1, false);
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
        deadlines.wrote(0, true);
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
        deadlines.wrote(1, true);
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
        deadlines.wrote(1, true);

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
        // The first probe restarts the timeout. It comes after 4 s, or sooner with a short keep alive.
        assert_eq!(end_of_extended_stall(Some(seconds(15)), 0), Some(2 + 32));
        assert_eq!(end_of_extended_stall(Some(seconds(96)), 0), Some(4 + 96));
        assert_eq!(end_of_extended_stall(Some(seconds(96)), 60), Some(60 + 96));
        assert_eq!(
            end_of_extended_stall(Some(seconds(90_000)), 0),
            Some(4 + 3600)
        );
        assert_eq!(end_of_extended_stall(None, 0), Some(4 + 3600));
    }

    /// Returns the second in which a silent client's keep alive of 40 s passes. The connection writes
    /// `bytes` after 30 s, and the peer takes some of them in each second up to `moves_until`.
    /// Unless it is blocked, the connection also writes a small message in each second.
    fn end_of_silence(bytes: usize, is_blocked: bool, moves_until: u64) -> Option<u64> {
        let (env, clock) = world();
        let mut deadlines = Deadlines::new(seconds(0), Some(seconds(40)), seconds(3600));
        deadlines.start_probing();
        assert_eq!(poll_at(&mut deadlines, &env, &clock, 30), None);
        deadlines.wrote(bytes, is_blocked);

        (31..500).find(|&at| {
            deadlines.wrote(usize::from(!is_blocked), is_blocked);
            loop {
                match poll_at(&mut deadlines, &env, &clock, at) {
                    Some(PassedDeadline::WriteProbe) => {
                        deadlines.probed(500 - at.min(moves_until) as u32);
                    }
                    passed => return passed == Some(PassedDeadline::KeepAlive),
                }
            }
        })
    }

    #[test]
    fn bytes_that_wait_do_not_prolong_the_keep_alive() {
        assert_eq!(end_of_silence(100, false, 0), Some(40));
        assert_eq!(end_of_silence(PROBED_WRITE_BYTES_MIN, false, 0), Some(40));
        assert_eq!(end_of_silence(PROBED_WRITE_BYTES_MIN, true, 0), Some(40));
    }

    #[test]
    fn a_peer_that_takes_bytes_from_the_kernel_is_alive() {
        for is_blocked in [false, true] {
            let end = end_of_silence(PROBED_WRITE_BYTES_MIN, is_blocked, 200);
            assert_eq!(end, Some(240));
        }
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
