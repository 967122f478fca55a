//! Limits the bytes of a backlog that are in flight, so that live appends wait little behind them.
//!
//! A replica that catches up shares a connection and a line with live appends, and bytes that were
//! written to a connection cannot be overtaken. So a backlog is sent in slices, and the round trip
//! of each slice sets a window: the bytes that pass within the line's own round trip and
//! [`DELAY`]. On a fast line the window soon exceeds any frame.
//!
//! The line's own round trip is measured by a probe: from time to time the window is drained, and
//! one small slice is sent alone. A probe includes the delay that other traffic causes, so that
//! such traffic does not starve the backlog (decision 0129).

use std::time::Duration;

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The delay that a backlog may add to the round trip.
const DELAY: Duration = Duration::from_millis(25);
/// The most that [`DelayLimit::set_losing`] raises that delay to.
const DELAY_MAX: Duration = Duration::from_millis(1600);
/// The size of a probe, and the least room for any slice.
const SLICE_BYTES_MIN: usize = 16 << 10;
/// The first window. Each round trip changes the window at most by a factor of two.
const WINDOW_BYTES_FIRST: usize = 64 << 10;
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// The least time between two probes. A probe idles the line for a round trip, so on a long line
/// they are [`ROUND_TRIPS_PER_PROBE`] apart.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const ROUND_TRIPS_PER_PROBE: u32 = 16;
/// The time by which a probe must be overdue for the measurements to count as outdated.
const OUTDATED_AFTER: Duration = Duration::from_secs(10);

/// The window of one backlog on one line. Does no I/O.
#[derive(Debug)]
pub(crate) struct DelayLimit {
    window_bytes: usize,
    in_flight_bytes: usize,
    allowed_delay: Duration,
    /// The round trips of the last two probes. The lower counts, because one may have met a burst.
    probed: [Duration; 2],
    next_probe_at: Duration,
}

/// A slice that is in flight.
#[derive(Debug)]
pub(crate) struct SentSlice {
    bytes: usize,
    sent_at: Duration,
    /// The bytes that were in flight once this slice was sent.
    in_flight_bytes: usize,
    is_probe: bool,
}

/// A [`DelayLimit`] for which several tasks wait in turn.
pub(crate) struct SharedDelayLimit {
    env: Env,
    limit: Mutex<DelayLimit>,
    slice_ended: Notify,
    /// The lock that keeps the callers of [`SharedDelayLimit::reserve`] in order.
    turn: tokio::sync::Mutex<()>,
}

/// Room for one slice in a [`SharedDelayLimit`], which is free again when this value is dropped.
pub(crate) struct Reservation<'a> {
    shared: &'a SharedDelayLimit,
    slice: SentSlice,
}

// === impl DelayLimit ===

impl DelayLimit {
    pub(crate) fn new() -> Self {
        Self {
            window_bytes: WINDOW_BYTES_FIRST,
            in_flight_bytes: 0,
            allowed_delay: DELAY,
            probed: [Duration::MAX; 2],
            next_probe_at: Duration::ZERO,
        }
    }

    /// Returns the most bytes of the next slice, or `None` if an earlier slice must arrive first.
    pub(crate) fn room(&self, now: Duration) -> Option<usize> {
        if now >= self.next_probe_at {
            return (self.in_flight_bytes == 0).then_some(SLICE_BYTES_MIN);
        }
        if self.in_flight_bytes >= self.window_bytes {
            return None;
        }

        // With two slices in flight, the line is not idle while one is being answered.
        let free = self.window_bytes - self.in_flight_bytes;
        Some(free.min(self.window_bytes / 2).max(SLICE_BYTES_MIN))
    }

    /// Counts a slice for which there was [`room`](Self::room) at `now`.
    pub(crate) fn send(&mut self, bytes: usize, now: Duration) -> SentSlice {
        if now >= self.next_probe_at + OUTDATED_AFTER {
            *self = Self::new();
        }

        self.in_flight_bytes += bytes;
        SentSlice {
            bytes,
            sent_at: now,
            in_flight_bytes: self.in_flight_bytes,
            is_probe: now >= self.next_probe_at,
        }
    }

    /// Adjusts the window to the round trip of a slice. The slice must still be
    /// [released](Self::release).
    pub(crate) fn measure(&mut self, slice: &SentSlice, now: Duration) {
        let round_trip = now.saturating_sub(slice.sent_at);
        if slice.is_probe {
            self.probed = [self.probed[1], round_trip];
        }
        let own_round_trip = self.probed[0].min(self.probed[1]);
        if slice.is_probe {
            self.next_probe_at = now + PROBE_INTERVAL.max(own_round_trip * ROUND_TRIPS_PER_PROBE);
            return;
        }

        // The eighth leaves the backlog a share of a line whose queue others keep long.
        let allowed = own_round_trip + own_round_trip / 8 + self.allowed_delay;
        let fitting = slice.in_flight_bytes as u128 * allowed.as_nanos();
        let fitting = fitting / round_trip.as_nanos().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX);

        let window = self.window_bytes;
        let window = if round_trip <= allowed {
            fitting.clamp(window, window * 2)
        } else {
            fitting.clamp(window / 2, window)
        };
        self.window_bytes = window.clamp(SLICE_BYTES_MIN, WINDOW_BYTES_MAX);
    }

    /// Frees the room of a slice that has arrived or was given up.
    pub(crate) fn release(&mut self, slice: &SentSlice) {
        self.in_flight_bytes -= slice.bytes;
    }

    /// Doubles the allowed delay if the replica is losing ground to new appends, which gives the
    /// backlog a larger share of the line. Otherwise halves the delay, down to [`DELAY`].
    pub(crate) fn set_losing(&mut self, is_losing: bool) {
        let delay = if is_losing {
            self.allowed_delay * 2
        } else {
            self.allowed_delay / 2
        };
        self.allowed_delay = delay.clamp(DELAY, DELAY_MAX);
    }
}

// === impl SharedDelayLimit ===

impl SharedDelayLimit {
    pub(crate) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            limit: Mutex::new(DelayLimit::new()),
            slice_ended: Notify::new(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Waits for room. `cut` then gets the most bytes of the slice, and returns the slice's size.
    pub(crate) async fn reserve(&self, cut: impl FnOnce(usize) -> usize) -> Reservation<'_> {
        let _turn = self.turn.lock().await;
        loop {
            {
                let now = self.env.now();
                let mut limit = self.limit.lock();
                if let Some(room) = limit.room(now) {
                    let slice = limit.send(cut(room), now);
                    return Reservation {
                        shared: self,
                        slice,
                    };
                }
            }
            self.slice_ended.notified().await;
        }
    }
}

// === impl Reservation ===

impl Reservation<'_> {
    /// Reports that the slice has arrived.
    pub(crate) fn arrived(self) {
        let now = self.shared.env.now();
        self.shared.limit.lock().measure(&self.slice, now);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.shared.limit.lock().release(&self.slice);
        self.shared.slice_ended.notify_one();
    }
}
