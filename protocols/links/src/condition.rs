//! The state of a link for operators, from what its attempts and its transport report. Pure.

use std::time::Duration;

use crate::{api::State, failure::Failure};

/// A connection that lasts this long has worked, even if it had nothing to copy.
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// A link that has records, and whose position stands still for this long, is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// The time, and the number of records that the link has copied by then.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Duration,
    pub(crate) copied: u64,
}

/// Measures for how long one direction has waited at the same position.
#[derive(Default)]
pub(crate) struct StallWatch {
    /// The position, and when it was first seen. `None` while nothing waits.
    waiting: Option<(u64, Duration)>,
}

#[derive(Default)]
pub(crate) struct Condition {
    /// When the present connection began.
    pub(crate) connected: Option<Moment>,
    /// The host and port of the present connection.
    pub(crate) address: Option<String>,
    pub(crate) last_failure: Option<Failure>,
    /// Why the remote withholds `--in`, while `--out` goes on.
    pub(crate) denial: Option<Failure>,
    /// The oldest open message that the present connection has had to send again, by its sequence, and why.
    pub(crate) delay: Option<(u64, Failure)>,
    pub(crate) outbound: StallWatch,
    pub(crate) inbound: StallWatch,
}

// === impl StallWatch ===

impl StallWatch {
    /// `position` is `None` if no record waits.
    pub(crate) fn observe(&mut self, position: Option<u64>, now: Duration) {
        if position != self.waiting.map(|(known, _)| known) {
            self.waiting = position.map(|position| (position, now));
        }
    }

    fn stalled_for(&self, now: Duration) -> Option<Duration> {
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

    /// The rejection that holds the link up. That of a record outlasts the next login.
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

    /// The state of a link that is not paused, and the failure that explains it.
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
}
