//! Applies the in-flight window to the inbox: to new messages, and to the resends that the
//! connection holds.
//!
//! The connection enforces the largest size, and the inbox grants less while an
//! [adaptive window](super::window) is smaller. Resends never pass through the inbox, so the
//! connection is told the present size until it has sent them all.

use std::{sync::Weak, time::Duration};

use super::{
    Inbox,
    holdup::Holdup,
    window::{AdaptiveWindow, WINDOW_MAX, WINDOW_MIN, WindowRule},
};

/// The number of messages that a client must have passed over for its window to stay open.
const PASSED_OVER_MIN: usize = 10;

/// The in-flight window of a session's current connection.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// `None` while the session has no connection.
    rule: Option<WindowRule>,
    /// Used only under [`WindowRule::Adaptive`].
    window: AdaptiveWindow,
    pub(super) holdup: Holdup,
    /// The size that the connection enforces.
    announced: u16,
    /// True while more messages of an earlier connection are in flight than `announced` allows at
    /// once. QoS 0 must not pass those messages.
    is_resending: bool,
    /// True if the window was full below its largest size at the connection's last request.
    is_narrowed: bool,
}

// === impl Pacing ===

impl Pacing {
    fn is_adaptive(&self) -> bool {
        self.rule == Some(WindowRule::Adaptive)
    }

    /// Returns the present size of an adaptive window, or `None` if the connection's own limit is
    /// the only one.
    fn reduced_size(&self) -> Option<usize> {
        let size = self.window.size();
        let is_reduced = self.is_adaptive() && !self.holdup.is_lifted() && size < WINDOW_MAX.into();
        is_reduced.then_some(size)
    }

    /// Returns how many of the connection's `free` places may be used beside `in_flight` messages.
    pub(super) fn grant(&self, free: usize, in_flight: usize) -> usize {
        match self.reduced_size() {
            Some(size) => free.min(size.saturating_sub(in_flight)),
            None => free,
        }
    }

    /// Whether the client has stopped acknowledging, as far as an adaptive window can tell.
    pub(super) fn seems_paused(&self) -> bool {
        self.window.seems_paused()
    }

    pub(super) fn is_resending(&self) -> bool {
        self.is_resending
    }

    /// Whether the connection holds resends in memory that the largest window would have released.
    pub(super) fn holds_resends(&self) -> bool {
        self.is_resending && self.is_adaptive() && self.announced < WINDOW_MAX
    }

    /// Notes that acknowledgements have left `in_flight` messages. Returns whether that releases
    /// messages that the inbox has held back.
    pub(super) fn release(&mut self, in_flight: usize) -> bool {
        let is_resent = self.is_resending && in_flight <= self.announced.into();
        if is_resent {
            self.is_resending = false;
        }
        is_resent || self.is_narrowed
    }
}

// === impl Inbox ===

impl Inbox {
    /// Sets the window of a new connection, on which the messages in flight are about to be resent.
    pub(crate) fn set_window(&mut self, rule: WindowRule) {
        let is_resending = self.inflight.len() > rule.min().into();
        self.pacing = Pacing {
            rule: Some(rule),
            announced: if is_resending { rule.min() } else { rule.max() },
            is_resending,
            ..Pacing::default()
        };
    }

    /// Returns the rule of the connection's window. `None` without a connection.
    pub(crate) fn window_rule(&self) -> Option<WindowRule> {
        self.pacing.rule
    }

    /// Returns the size of the window that the connection enforces.
    pub(crate) fn announced_window(&self) -> u16 {
        self.pacing.announced
    }

    /// Returns the size that the window has at `now`. `None` without a connection.
    pub(crate) fn window_at(&self, now: Duration) -> Option<usize> {
        let rule = self.pacing.rule?;
        if !self.pacing.is_adaptive() || self.pacing.holdup.is_lifted() {
            return Some(rule.max().into());
        }

        let mut window = self.pacing.window.clone();
        window.review(self.inflight.len(), now);
        Some(window.size())
    }

    /// Brings an adaptive window up to the present. Call this before [`Inbox::ask`].
    pub(crate) fn review_window(&mut self, now: impl FnOnce() -> Duration) {
        let in_flight = self.inflight.len();
        self.pacing.is_narrowed = false;
        let is_at_rest = self.pacing.window.is_at_rest(in_flight) && self.pacing.holdup.is_clear();
        if !self.pacing.is_adaptive() || is_at_rest {
            return;
        }

        let now = now();
        let is_full = in_flight >= WINDOW_MAX.into();
        let is_empty = in_flight < WINDOW_MIN.into() && self.queued() == 0 && self.is_caught_up();
        let pacing = &mut self.pacing;
        pacing.window.review(in_flight, now);
        pacing.holdup.review(is_full, is_empty, now);

        pacing.is_narrowed = pacing.reduced_size().is_some_and(|size| in_flight >= size);
        if pacing.is_narrowed && (!is_full || pacing.is_resending) {
            pacing.holdup.hold(now);
        }
    }

    /// Notes that the backlog is within its limits. From the first call on, whatever waits may do
    /// so because of the window.
    pub(crate) fn note_within_limits(&mut self, now: impl FnOnce() -> Duration) {
        if self.pacing.holdup.is_connecting() {
            self.pacing.holdup.on_connected();
            self.review_window(now);
        }
    }

    /// Returns the time at which a full window doubles by itself. `None` if no timer is needed.
    pub(crate) fn window_doubles_at(&self) -> Option<Duration> {
        if !self.pacing.is_narrowed {
            return None;
        }
        self.pacing.window.doubles_at()
    }

    /// Returns the size that the connection must enforce from now on, if that has changed.
    pub(crate) fn announce_window(&mut self) -> Option<u16> {
        let pacing = &mut self.pacing;
        if !pacing.is_adaptive() {
            return None;
        }

        let size = match pacing.reduced_size() {
            Some(size) if pacing.is_resending => u16::try_from(size).unwrap_or(WINDOW_MAX),
            _ => WINDOW_MAX,
        };
        if size == pacing.announced {
            return None;
        }

        pacing.announced = size;
        pacing.release(self.inflight.len());
        Some(size)
    }

    /// Tells an adaptive window that the client has completed `count` messages.
    pub(crate) fn pace_completed(&mut self, count: usize, now: impl FnOnce() -> Duration) {
        if !self.pacing.is_adaptive() {
            return;
        }

        let was_open = self.pacing.window.is_open();
        let left = self.inflight.len();
        self.pacing.window.on_completed(count, left, now());

        // A small window would fill with the messages that the client passes over, again and again.
        if was_open && !self.pacing.window.is_open() && self.has_passed_over_messages() {
            self.pacing.window.keep_open();
        }
    }

    /// Whether the client has completed messages that were sent after many that are still in flight.
    fn has_passed_over_messages(&self) -> bool {
        let mut orders: Vec<u64> = self.inflight.values().map(|flight| flight.order).collect();
        orders.sort_unstable();

        // The orders are consecutive, so those that are missing belong to completed messages.
        let later = orders.get(PASSED_OVER_MIN - 1..).unwrap_or_default();
        let Some(first) = later.first() else {
            return false;
        };
        self.flights.saturating_sub(*first) >= later.len() as u64
    }

    /// Tells an adaptive window that the client has sent `count` PUBRECs. Returns whether the
    /// connection must ask again, because the window's size has changed.
    pub(crate) fn pace_received(&mut self, count: usize, now: impl FnOnce() -> Duration) -> bool {
        if !self.pacing.is_adaptive() {
            return false;
        }

        let window = &mut self.pacing.window;
        let former_size = window.size();
        window.on_received(count, self.inflight.len(), now());
        window.size() != former_size
    }

    /// Lifts an adaptive window instead of applying a limit. Returns `false` if the window is not
    /// to blame, so that the limit applies.
    pub(crate) fn lift_window(&mut self) -> bool {
        self.pacing.holdup.lift()
    }

    /// Lifts an adaptive window because it holds up a shared subscription. The window need not be
    /// full, since it also limits the member's credit.
    pub(crate) fn lift_window_for_group(&mut self, now: Duration) {
        if self.pacing.is_adaptive() {
            self.pacing.holdup.hold(now);
            self.pacing.holdup.lift();
        }
    }

    /// Tells the shared subscriptions whose credit is due whether the window is to blame for that.
    pub(super) fn report_window_to_groups(&self) {
        let holdup = &self.pacing.holdup;
        if holdup.is_connecting() {
            return;
        }

        for member in self.uncredited.iter().filter_map(Weak::upgrade) {
            member.report_window(self.flow.withheld, holdup.may_lift());
        }
    }

    pub(crate) fn is_window_lifted(&self) -> bool {
        self.pacing.holdup.is_lifted()
    }

    /// Returns the age above which a message is late: `limit_ms`, plus the delay that the window has
    /// caused. Lifts the window if one of `ages_ms` lies between the two.
    pub(crate) fn extend_age_limit(
        &mut self,
        limit_ms: i64,
        ages_ms: impl Iterator<Item = i64>,
    ) -> i64 {
        self.pacing.holdup.extend_age_limit(limit_ms, ages_ms)
    }
}
