//! The in-flight window of a client that states no limit of its own.
//!
//! No fixed size suits every client. A small device overflows if it gets many messages at once, and
//! a slow handler misses a PINGRESP that waits behind them. A collector such as Telegraf
//! acknowledges nothing until it has a thousand. So the window follows the acknowledgements:
//!
//! ```text
//!                          each second in which a full window
//!                          gets no acknowledgement doubles it
//!  paced: 20, later up to  ───────────────────────────────────>  open: 40, 80, ... 1,024
//!  one second's            <───────────────────────────────────
//!  acknowledgements          acknowledgements are evenly spaced
//! ```
//!
//! Messages that were sent cannot be taken back. So the window opens in steps, and a handler that
//! pauses for a few seconds finds only a few more messages.
//!
//! A client that works on many messages at once acknowledges evenly too, but each message late. Its
//! rate depends on the window, so the paced size also covers the delay of its first acknowledgement.
//!
//! The machine does no I/O. All times are those of the node's monotonic clock.

use std::time::Duration;

/// The size at which an adaptive window begins, which is Mosquitto's default.
pub(super) const WINDOW_MIN: u16 = 20;

pub(super) const WINDOW_MAX: u16 = 1024;

/// The acknowledgements that a connection needs before its window grows. A device that overflows
/// in a larger window thus gets this far with each connection.
const ACKS_BEFORE_GROWTH: usize = 300;

/// The time without an acknowledgement after which a full window first doubles. It is longer than a
/// second, because many handlers and polling loops sleep for exactly that long.
const COLLECTOR_WAIT: Duration = Duration::from_millis(1500);

/// The same for a client that has been acknowledging one message at a time. Its handler is probably
/// blocked, and would not be helped by more messages.
const HANDLER_WAIT: Duration = Duration::from_secs(10);

/// The time after which a full window doubles again, while its client stays silent.
const DOUBLING_INTERVAL: Duration = Duration::from_secs(1);

/// The wait of a full window after which a burst of acknowledgements is late, and doubles it too. A
/// collector that flushes every second is never silent for [`COLLECTOR_WAIT`].
const LATE_BURST_WAIT: Duration = Duration::from_millis(800);

/// The acknowledgements within this time count as having come together.
const GROUP_SPAN: Duration = Duration::from_millis(100);

/// The number of acknowledgements from which a group is a burst.
const BURST_ACKS_MIN: usize = 10;

/// The number of acknowledgements from which a group is a burst even if it follows the last one at
/// once. A collector with a backlog flushes one batch after another.
const BATCH_ACKS_MIN: usize = 250;

/// The number of evenly spaced groups that show that a client is no collector.
const EVEN_GROUPS_MIN: u8 = 8;

/// The rate of acknowledgements is counted over two such periods.
const RATE_PERIOD: Duration = Duration::from_millis(500);

/// The delay of a first acknowledgement from which one second's acknowledgements are too small a
/// window.
const SLOW_ANSWER_MIN: Duration = Duration::from_millis(800);

/// The longest delay that the window covers. A longer one is probably that of a blocked handler.
const SLOW_ANSWER_MAX: Duration = Duration::from_secs(30);

/// The way in which the size of a connection's in-flight window is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WindowRule {
    Fixed(u16),
    Adaptive,
}

/// A window between [`WINDOW_MIN`] and [`WINDOW_MAX`] that follows the client's acknowledgements.
#[derive(Debug, Clone, Default)]
pub(super) struct AdaptiveWindow {
    /// The part of the paced size that exceeds [`WINDOW_MIN`].
    growth: usize,
    /// The size that doubling has reached. 0 unless the client is treated as a collector.
    open_size: usize,
    /// True if silence has doubled the window since the last acknowledgement.
    is_silent: bool,
    /// True if the window stays open for the rest of the connection.
    is_kept_open: bool,
    first_answer: FirstAnswer,
    /// The smallest paced size, which covers a slow [`FirstAnswer`] until nothing is in flight.
    floor: usize,
    /// The number of messages that the client has completed on this connection.
    completed: usize,
    /// The time since which the window has been full at its present size without an acknowledgement.
    full_since: Option<Duration>,
    rate: AckRate,
    group: AckGroup,
    /// The number of evenly spaced groups since the last burst.
    even_groups: u8,
}

/// The first acknowledgement since nothing was in flight. No queue at the client has delayed it, so
/// its delay is the time that the client needs for one message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum FirstAnswer {
    #[default]
    NothingInFlight,
    AwaitedSince(Duration),
    CameAfter(Duration),
}

/// The completed messages of the last two periods. A period begins with an acknowledgement, so a
/// client on a line with a long round trip is measured over two round trips.
#[derive(Debug, Clone, Default)]
struct AckRate {
    period_start: Duration,
    current: usize,
    previous: usize,
}

/// The latest acknowledgements that have come within [`GROUP_SPAN`].
#[derive(Debug, Clone, Default)]
struct AckGroup {
    start: Duration,
    acks: usize,
    /// The number of messages that were still in flight after the group.
    left: usize,
    /// True if there was no pause between the previous group and this one.
    is_continuation: bool,
    /// True if a full window has waited [`LATE_BURST_WAIT`] for this group.
    is_late: bool,
}

// === impl WindowRule ===

impl WindowRule {
    /// Returns the rule for a connection that takes at most `limit` messages. `is_configured` is
    /// true if the operator has set `mqtt.max.inflight`.
    pub(crate) fn of(limit: u16, is_configured: bool) -> Self {
        if is_configured || limit < WINDOW_MAX {
            Self::Fixed(limit.max(1))
        } else {
            Self::Adaptive
        }
    }

    /// Returns the size at which a connection begins.
    pub(crate) fn min(self) -> u16 {
        match self {
            Self::Fixed(size) => size,
            Self::Adaptive => WINDOW_MIN,
        }
    }

    pub(crate) fn max(self) -> u16 {
        match self {
            Self::Fixed(size) => size,
            Self::Adaptive => WINDOW_MAX,
        }
    }
}

// === impl AdaptiveWindow ===

impl AdaptiveWindow {
    /// Returns the number of messages that may be in flight, as of the last input.
    pub(super) fn size(&self) -> usize {
        let paced = self.floor.max(usize::from(WINDOW_MIN) + self.growth);
        paced.max(self.open_size)
    }

    pub(super) fn is_open(&self) -> bool {
        self.open_size > 0
    }

    fn is_fully_open(&self) -> bool {
        self.open_size == usize::from(WINDOW_MAX)
    }

    /// Whether the client is silent and has not just flushed as a collector does, so that it may
    /// never acknowledge again.
    pub(super) fn seems_paused(&self) -> bool {
        self.is_silent && !self.group.is_late_burst()
    }

    /// Opens the window fully for the rest of the connection.
    pub(super) fn keep_open(&mut self) {
        self.is_kept_open = true;
        self.open_size = WINDOW_MAX.into();
    }

    /// Whether [`Self::review`] would change nothing at any time, so that no clock need be read.
    pub(super) fn is_at_rest(&self, in_flight: usize) -> bool {
        if in_flight > 0 && self.first_answer == FirstAnswer::NothingInFlight {
            return false;
        }

        self.is_fully_open() || (self.growth == 0 && in_flight < self.size())
    }

    /// Returns the time at which the window doubles unless an acknowledgement comes. `None` if the
    /// window has room or is fully open.
    pub(super) fn doubles_at(&self) -> Option<Duration> {
        if self.is_fully_open() {
            return None;
        }

        let wait = if self.is_silent {
            DOUBLING_INTERVAL
        } else if self.even_groups > 0 && self.group.is_one_by_one() {
            HANDLER_WAIT
        } else {
            COLLECTOR_WAIT
        };
        Some(self.full_since? + wait)
    }

    /// Brings the window up to `now`, at which `in_flight` messages are unacknowledged.
    pub(super) fn review(&mut self, in_flight: usize, now: Duration) {
        self.pass_time(now);

        if in_flight > 0 && self.first_answer == FirstAnswer::NothingInFlight {
            self.first_answer = FirstAnswer::AwaitedSince(now);
        }

        if in_flight >= self.size() {
            self.full_since.get_or_insert(now);
        } else {
            self.full_since = None;
        }
    }

    /// Notes `count` PUBACKs or PUBCOMPs, after which `left` messages are in flight.
    pub(super) fn on_completed(&mut self, count: usize, left: usize, now: Duration) {
        self.pass_time(now);
        self.note_spacing(count, left, now);

        self.completed = self.completed.saturating_add(count);
        let per_second = self.rate.add(count, now);
        if self.completed > ACKS_BEFORE_GROWTH {
            // One more message for each acknowledgement doubles the window in each round trip.
            let size_max = per_second.clamp(WINDOW_MIN.into(), WINDOW_MAX.into());
            self.growth = (self.growth + count).min(size_max - usize::from(WINDOW_MIN));
        }

        self.cover_slow_answers(per_second, left, now);
        self.restart_wait(left, now);
    }

    /// Raises the floor to what a client with a slow first answer needs for its present rate.
    fn cover_slow_answers(&mut self, per_second: usize, left: usize, now: Duration) {
        if left == 0 {
            self.first_answer = FirstAnswer::NothingInFlight;
            self.floor = 0;
            return;
        }

        let delay = match self.first_answer {
            FirstAnswer::NothingInFlight => Duration::ZERO,
            FirstAnswer::AwaitedSince(since) => now.saturating_sub(since).min(SLOW_ANSWER_MAX),
            FirstAnswer::CameAfter(delay) => delay,
        };
        self.first_answer = FirstAnswer::CameAfter(delay);

        if delay >= SLOW_ANSWER_MIN && self.even_groups >= EVEN_GROUPS_MIN {
            // Twice the messages of one delay, so that a window which limits the rate grows.
            let delay_ms = usize::try_from(delay.as_millis()).unwrap_or(usize::MAX);
            let needed = per_second.saturating_mul(delay_ms) / 500;
            self.floor = self.floor.max(needed).min(WINDOW_MAX.into());
        }
    }

    /// Notes `count` PUBRECs. They free no place in the window, but show how the client works.
    pub(super) fn on_received(&mut self, count: usize, in_flight: usize, now: Duration) {
        self.pass_time(now);
        self.note_spacing(count, in_flight, now);
        self.restart_wait(in_flight, now);
    }

    fn restart_wait(&mut self, in_flight: usize, now: Duration) {
        self.is_silent = false;
        self.full_since = (in_flight >= self.size()).then_some(now);
    }

    fn pass_time(&mut self, now: Duration) {
        // The rate before a pause says nothing about the client's present speed.
        if now >= self.group.start + COLLECTOR_WAIT {
            self.growth = 0;
            self.rate = AckRate::default();
        }

        if self.doubles_at().is_some_and(|at| now >= at) {
            self.double();
            self.is_silent = true;
            self.full_since = None;
        }
    }

    fn double(&mut self) {
        if !self.is_open() {
            self.even_groups = 0;
        }
        self.open_size = (2 * self.size()).min(WINDOW_MAX.into());
    }

    /// Opens or closes the window by whether acknowledgements come in bursts or evenly spaced.
    fn note_spacing(&mut self, count: usize, left: usize, now: Duration) {
        if self.group.acks == 0 || now >= self.group.start + GROUP_SPAN {
            self.begin_group(now);
        }

        let was_late_burst = self.group.is_late_burst();
        self.group.acks += count;
        self.group.left = left;
        if self.group.is_late_burst() && !was_late_burst {
            self.double();
        }
    }

    fn begin_group(&mut self, now: Duration) {
        let ended = &self.group;
        if ended.is_even() {
            self.even_groups = self.even_groups.saturating_add(1);
        } else if ended.acks >= BURST_ACKS_MIN {
            self.even_groups = 0;
        }
        if self.even_groups >= EVEN_GROUPS_MIN && !self.is_kept_open {
            self.open_size = 0;
        }

        let has_waited = |since| now >= since + LATE_BURST_WAIT;
        self.group = AckGroup {
            start: now,
            acks: 0,
            left: 0,
            is_continuation: ended.acks > 0 && now < ended.start + 2 * GROUP_SPAN,
            is_late: self.is_silent || self.full_since.is_some_and(has_waited),
        };
    }
}

// === impl AckRate ===

impl AckRate {
    /// Counts `count` messages, and returns the number of about the last second.
    fn add(&mut self, count: usize, now: Duration) -> usize {
        if now >= self.period_start + RATE_PERIOD {
            self.period_start = now;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current += count;

        self.previous + self.current
    }
}

// === impl AckGroup ===

impl AckGroup {
    /// Whether the client has acknowledged a few messages while it had many more. A collector that
    /// acknowledges a few has had no others.
    fn is_one_by_one(&self) -> bool {
        self.acks < BURST_ACKS_MIN && self.left >= BURST_ACKS_MIN
    }

    fn is_even(&self) -> bool {
        self.is_one_by_one() || (self.is_continuation && self.acks < BATCH_ACKS_MIN)
    }

    fn is_late_burst(&self) -> bool {
        self.is_late && self.acks >= WINDOW_MIN.into()
    }
}

#[cfg(test)]
mod tests;
