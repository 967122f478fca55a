//! Decides which rate limits a message, so that a remote's limit on some topics does not slow the
//! others. This module does no I/O.
//!
//! MQTT does not say which limit a remote has applied. So the first few topics that fail each get
//! a rate of their own. Only when more topics fail does the remote count as limiting them together,
//! and only while failed messages pass later: no rate helps against topics that never pass.

use std::{collections::BTreeMap, time::Duration};

use super::throttle::{Sample, Throttle};

/// The most topics with a rate of their own.
const OWN_LANES: usize = 8;
/// The time after a failure for which messages of its kind stay out of [`Lane::Link`].
const APART_FOR: Duration = Duration::from_secs(60);
/// The failures of one message from which its topic leaves its own lane to another topic.
const OWN_FAILURES_MAX: u32 = 8;

/// The time for which an accepted retry shows that the remote limits a rate.
const RETRY_COUNTS_FOR: Duration = Duration::from_secs(30);

/// A group of messages that share one rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// All messages that no other lane takes.
    Link,
    /// The messages of one topic.
    Own(usize),
    /// The retained messages, for which clouds have separate quotas.
    Retained,
    /// The messages that have failed before.
    Retry,
}

/// The properties of a message that decide its lane.
#[derive(Clone, Copy)]
pub(super) struct Kind<'a> {
    pub(super) topic: &'a str,
    pub(super) is_retained: bool,
    pub(super) failures: u32,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    throttles: BTreeMap<Lane, Throttle>,
    /// The topic of each [`Lane::Own`], and the time of its last failure.
    own: [Option<(String, Duration)>; OWN_LANES],
    /// The time of the last failure in [`Lane::Retained`], while that lane is in use.
    retained_failed_at: Option<Duration>,
    /// The time at which a message last passed that had failed before, or whose topic had.
    retry_passed_at: Option<Duration>,
}

impl Lanes {
    pub(super) fn of(&self, message: Kind<'_>) -> Lane {
        let is_own =
            |own: &Option<(String, _)>| own.as_ref().is_some_and(|own| own.0 == message.topic);
        match self.own.iter().position(is_own) {
            Some(place) => Lane::Own(place),
            None if message.failures > 0 => Lane::Retry,
            None if message.is_retained && self.retained_failed_at.is_some() => Lane::Retained,
            None => Lane::Link,
        }
    }

    pub(super) fn ready_at(&self, lane: Lane) -> Duration {
        self.throttles
            .get(&lane)
            .map_or(Duration::ZERO, Throttle::ready_at)
    }

    pub(super) fn throttle(&mut self, lane: Lane) -> &mut Throttle {
        self.throttles.entry(lane).or_default()
    }

    pub(super) fn accept(&mut self, lane: Lane, now: Duration) {
        self.throttle(lane).accept(now);
        if matches!(lane, Lane::Own(_) | Lane::Retry) {
            self.retry_passed_at = Some(now);
        }
        for own in &mut self.own {
            own.take_if(|(_, failed_at)| now > *failed_at + APART_FOR);
        }
        self.retained_failed_at
            .take_if(|failed_at| now > *failed_at + APART_FOR);
    }

    /// Cuts the rate that is to blame for a failure, which `message` does not count yet.
    /// `is_singled_out` is true if the rest of the link has passed since its last failure.
    pub(super) fn fail(
        &mut self,
        message: Kind<'_>,
        is_singled_out: bool,
        sample: Sample,
        now: Duration,
    ) {
        let lane = match (self.of(message), self.own.iter().position(Option::is_none)) {
            (Lane::Own(place), _) => {
                let stays = message.failures < OWN_FAILURES_MAX;
                self.own[place] = stays.then(|| (message.topic.to_owned(), now));
                Lane::Own(place)
            }
            // The message's pauses limit its retries.
            (Lane::Retry, _) if is_singled_out => return,
            (Lane::Retry, _) => Lane::Retry,
            (Lane::Link | Lane::Retained, Some(free)) => {
                self.own[free] = Some((message.topic.to_owned(), now));
                self.throttles.remove(&Lane::Own(free));
                Lane::Own(free)
            }
            (Lane::Link | Lane::Retained, None) if message.is_retained => {
                self.retained_failed_at = Some(now);
                Lane::Retained
            }
            (Lane::Link | Lane::Retained, None) => Lane::Link,
        };

        let has_rate_limit = self
            .retry_passed_at
            .is_some_and(|at| now < at + RETRY_COUNTS_FOR);
        let rate = match lane {
            Lane::Link | Lane::Retained if !has_rate_limit => {
                Some(self.throttle(lane).probe(sample, now))
            }
            _ => self.throttle(lane).slow_down(sample, now),
        };
        if matches!(lane, Lane::Link | Lane::Retained)
            && let Some(rate) = rate
        {
            self.throttle(Lane::Retry).limit(rate);
        }
    }

    /// Cuts every rate, because the remote has closed the connection for its rate.
    pub(super) fn slow_all(&mut self, sample: Sample, now: Duration) {
        for throttle in self.throttles.values_mut() {
            throttle.slow_down(sample, now);
        }
    }
}
