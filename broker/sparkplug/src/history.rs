//! Remembers when a sender's data had other aliases than it has now.
//!
//! A data message does not name its birth. One that is older than the last birth is either a link's
//! repeat or follows a step of the sender's clock, and its sequence number cannot prove which. So its
//! timestamp decides: the message gets names unless the sender may have used other aliases at that time.
//! Data that is not older than the birth can lie in such a time too, and `replay.rs` then decides.
//!
//! A birth that keeps all former declarations does not widen that time. A checkpoint stores only
//! its end, so the next leader takes it to begin at 0.

/// The timestamps of a sender's data, by the aliases that the data had.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct History {
    /// The data that the last birth decodes correctly.
    own: Span,
    /// The data that had other or unknown aliases.
    foreign: Span,
    /// True if `own` lacks the data from before the tables were loaded.
    is_partial: bool,
}

/// The earliest and the latest of some timestamps, or `None` if there are none.
#[derive(Debug, Default, Clone, Copy)]
struct Span(Option<(u64, u64)>);

/// The end of a span whose latest timestamp is unknown.
const UNKNOWN_MS: u64 = u64::MAX;

impl Span {
    fn add(&mut self, other: Option<(u64, u64)>) {
        let both = self.0.into_iter().chain(other);
        self.0 = both.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    }

    /// Returns the latest timestamp, if the span contains `time_ms`.
    fn end_after(self, time_ms: u64) -> Option<u64> {
        let (first_ms, last_ms) = self.0?;
        (first_ms..=last_ms).contains(&time_ms).then_some(last_ms)
    }
}

impl History {
    /// Restores what [`History::foreign_end_ms`] has returned.
    pub(crate) fn restore(foreign_end_ms: Option<u64>) -> Self {
        let end_ms = foreign_end_ms.unwrap_or(UNKNOWN_MS);
        Self {
            own: Span::default(),
            foreign: Span((end_ms > 0).then_some((0, end_ms))),
            is_partial: true,
        }
    }

    /// The latest timestamp of data with other aliases. 0 if there is none, and `None` if it is unknown.
    pub(crate) fn foreign_end_ms(&self) -> Option<u64> {
        let end_ms = self.foreign.0.map_or(0, |(_, last_ms)| last_ms);
        (end_ms != UNKNOWN_MS).then_some(end_ms)
    }

    pub(crate) fn is_foreign(&self, sent_ms: u64) -> bool {
        self.foreign.end_after(sent_ms).is_some()
    }

    /// Returns the latest timestamp of the data with other aliases, if `sent_ms` is known to lie among it.
    pub(crate) fn foreign_end_after(&self, sent_ms: u64) -> Option<u64> {
        self.foreign.end_after(sent_ms).and(self.foreign_end_ms())
    }

    /// Returns the latest timestamp of the data with the present aliases, if `sent_ms` lies among it.
    pub(crate) fn own_end_after(&self, sent_ms: u64) -> Option<u64> {
        self.own.end_after(sent_ms)
    }

    /// Notes a data message. `has_names` says whether the last birth has decoded it.
    pub(crate) fn note(&mut self, sent_ms: Option<u64>, has_names: bool) {
        let span = if has_names {
            &mut self.own
        } else {
            &mut self.foreign
        };
        span.add(sent_ms.map(|sent_ms| (sent_ms, sent_ms)));
    }

    /// Returns the history after a birth. `until_ms` stands in for the latest timestamp of data that
    /// this history has not seen.
    pub(crate) fn after_birth(mut self, keeps_aliases: bool, until_ms: u64) -> Self {
        if let Some((_, last_ms @ UNKNOWN_MS)) = &mut self.foreign.0 {
            *last_ms = until_ms;
        }
        if !keeps_aliases {
            self.foreign.add(self.own.0.take());
            let is_partial = std::mem::take(&mut self.is_partial);
            self.foreign.add(is_partial.then_some((0, until_ms)));
        }
        self
    }
}
