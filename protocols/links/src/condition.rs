//! The state that operators see of a link. A slow line must not look like a stall, and a dead line
//! must not look connected. This module derives the state from the reports of the link's attempts
//! and transport, and does no I/O.
//!
//! An outbound message is in transit while the socket takes its bytes, and then for as long as a
//! slow line needs to empty the buffers behind the socket. The transit ends as soon as the remote
//! has answered a ping or a message that was sent behind it, so answered pings are no progress.
//! Arriving bytes count if they belong to a Kafka response, or to a large MQTT message that is
//! ahead of an acknowledgement.

use std::time::Duration;

use mainstem_admin_types::links::State;

use crate::failure::Failure;

/// A connection that lasts this long counts as working, even with nothing to copy.
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// A link that has records, and whose position stands still for this long, is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// A link that has been disconnected for this long is a fault, even if no record waits.
const DOWN_AFTER: Duration = Duration::from_secs(60);

/// The time that the remote has to acknowledge a record after its [`Transit`].
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The longest time for which buffers can explain a socket that takes no bytes. A dead line
/// therefore shows as a stall within two minutes.
const BUFFERED_WAIT_MAX: Duration = Duration::from_secs(105);
/// The smallest transfer that counts as a [`Transit`].
pub(crate) const TRANSIT_BYTES_MIN: usize = 4 << 10;

/// A large transfer that the remote has not provably completed, and for which a record waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transit {
    /// The record's sequence in the outbox.
    pub(crate) sequence: u64,
    pub(crate) began_at: Duration,
    /// The time by which a slow line has emptied the buffers that hide the line from the link. This
    /// time advances while the socket takes bytes.
    pub(crate) ends_by: Duration,
}

/// The time, and the number of records that the link has copied by then.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Duration,
    pub(crate) copied: u64,
}

/// Measures for how long one direction has waited at the same position.
#[derive(Default)]
pub(crate) struct StallWatch {
    /// The position, and the time at which the position was first seen. `None` while no record
    /// waits.
    waiting: Option<(u64, Duration)>,
    /// A [`Transit`] explains the wait until this time.
    excused_until: Duration,
    /// The latest [`Transit::ends_by`], which changes whenever the socket takes bytes.
    transit_ends_by: Duration,
    /// The time at which `transit_ends_by` last changed.
    transit_moved_at: Duration,
}

#[derive(Default)]
pub(crate) struct Condition {
    /// The start of the current connection. `None` while disconnected.
    pub(crate) connected: Option<Moment>,
    /// The host and port of the present connection.
    pub(crate) address: Option<String>,
    pub(crate) last_failure: Option<Failure>,
    /// The end of the last connection that worked, or else of the first attempt.
    pub(crate) down_since: Option<Duration>,
    /// The reason for which the remote withholds `--in`, while `--out` goes on.
    pub(crate) denial: Option<Failure>,
    /// The sequence of the oldest unacknowledged message that the current connection has had to
    /// resend, and the cause.
    pub(crate) delay: Option<(u64, Failure)>,
    pub(crate) transit: Option<Transit>,
    pub(crate) outbound: StallWatch,
    pub(crate) inbound: StallWatch,
}

// === impl StallWatch ===

impl StallWatch {
    /// Records the current position, which is `None` if no record waits.
    pub(crate) fn observe(&mut self, position: Option<u64>, now: Duration) {
        if position != self.waiting.map(|(known, _)| known) {
            self.waiting = position.map(|position| (position, now));
        }
    }

    /// Counts a transfer for the record at the position as progress. A transfer that begins after a
    /// minute of waiting does not count, or else a message that is resent endlessly would hide a
    /// stall.
    pub(crate) fn excuse(&mut self, transit: Transit, now: Duration) {
        let is_timely = |(_, since)| transit.began_at < since + STALLED_AFTER;
        if transit.ends_by != self.transit_ends_by {
            self.transit_ends_by = transit.ends_by;
            self.transit_moved_at = now;
        }
        let ends_by = transit
            .ends_by
            .min(self.transit_moved_at + BUFFERED_WAIT_MAX);
        if now < ends_by && self.waiting.is_some_and(is_timely) {
            self.excused_until = now + ANSWER_WAIT;
        }
    }

    /// Counts progress that does not move the position.
    pub(crate) fn restart(&mut self, now: Duration) {
        self.waiting = self.waiting.map(|(position, _)| (position, now));
    }

    fn stalled_for(&self, now: Duration) -> Option<Duration> {
        if now < self.excused_until {
            return None;
        }

        let (_, since) = self.waiting?;
        Some(now.saturating_sub(since)).filter(|waited| *waited >= STALLED_AFTER)
    }
}

// === impl Condition ===

impl Condition {
    pub(crate) fn has_worked(&self, at: Moment) -> bool {
        self.connected
            .is_some_and(|began| at.copied > began.copied || at.now >= began.now + PROVEN_AFTER)
    }

    /// Returns the rejection that blocks the link. The rejection of a record outlasts the next
    /// login.
    pub(crate) fn blocked_by(&self, at: Moment) -> Option<&Failure> {
        self.last_failure.as_ref().filter(|failure| {
            let is_retried = failure.record.is_some() && !self.has_worked(at);
            failure.is_blocked && (self.connected.is_none() || is_retried)
        })
    }

    pub(crate) fn stalled_for(&self, now: Duration) -> Option<Duration> {
        self.outbound
            .stalled_for(now)
            .max(self.inbound.stalled_for(now))
    }

    /// Returns the time without a working connection, once that time counts as a fault.
    pub(crate) fn down_for(&self, now: Duration) -> Option<Duration> {
        if self.connected.is_some() {
            return None;
        }

        let since = self.down_since?;
        Some(now.saturating_sub(since)).filter(|down| *down >= DOWN_AFTER)
    }

    /// Returns the state of a link that is not paused, and the failure that explains the state.
    pub(crate) fn state(&self, at: Moment) -> (State, Option<&Failure>) {
        if let Some(failure) = self.blocked_by(at) {
            return (State::Blocked, Some(failure));
        }
        if self.connected.is_none() {
            return (State::Connecting, None);
        }
        if self.stalled_for(at.now).is_some() {
            return (
                State::Stalled,
                self.delay.as_ref().map(|(_, failure)| failure),
            );
        }
        match &self.denial {
            Some(denial) => (State::Blocked, Some(denial)),
            None => (State::Connected, None),
        }
    }

    /// Records the end of an attempt.
    pub(crate) fn end(&mut self, failure: Failure) {
        self.connected = None;
        self.address = None;
        self.denial = None;
        self.delay = None;
        self.transit = None;
        self.last_failure = Some(failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connected_link_is_stalled_while_its_position_stands_still() {
        let at = |seconds| Moment {
            now: Duration::from_secs(seconds),
            copied: 0,
        };
        let mut condition = Condition {
            connected: Some(at(0)),
            ..Condition::default()
        };
        for (seconds, position, state) in [
            (0, None, State::Connected),
            (100, Some(4), State::Connected),
            (159, Some(4), State::Connected),
            (160, Some(4), State::Stalled),
            (161, Some(5), State::Connected),
            (300, None, State::Connected),
        ] {
            condition.outbound.observe(position, at(seconds).now);
            assert_eq!(condition.state(at(seconds)).0, state, "{seconds}");
        }
    }

    #[test]
    fn a_transfer_postpones_a_stall_unless_it_is_overdue_or_a_late_repeat() {
        let at = Duration::from_secs;
        for (began, ends_by, stalled_from) in
            [(0, 90, 94), (0, 200, 109), (0, 30, 60), (61, 200, 60)]
        {
            let (mut watch, mut stalled) = (StallWatch::default(), Vec::new());
            let transit = Transit {
                sequence: 4,
                began_at: at(began),
                ends_by: at(ends_by),
            };
            for second in 0..300 {
                watch.observe(Some(4), at(second));
                if second >= began {
                    watch.excuse(transit, at(second));
                }
                stalled.extend(watch.stalled_for(at(second)).map(|_| second));
            }
            assert_eq!(stalled, Vec::from_iter(stalled_from..300));
        }
    }
}
