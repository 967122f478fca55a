//! Retention of tiered partitions.
//!
//! *Local* retention ([`local`]) removes tiered segments from the brokers' disks, and deletes no
//! record. *Total* retention (`partition::maintenance`) moves the log start, and learns from this
//! module which records only the store has.

mod local;
mod space;

use mainstem_metadata::PartitionRecord;
use mainstem_record::{Offset, PartitionId, TimestampMs};

pub(super) use self::{local::LocalState, space::watch_space};
use super::Tiering;
use crate::partition::maintenance::spans::Span;

/// Returns spans that cover the offsets from `start` to `end`, using the known part of the
/// manifest. The rest is one span with the timestamp `newest`. A page that reaches past `end` is
/// part of that rest, so that no byte counts twice.
fn cover(history: &[Span], start: Offset, end: Offset, newest: TimestampMs) -> Vec<Span> {
    let is_within = |span: &&Span| span.end > Some(start) && span.end <= Some(end);
    let mut spans: Vec<Span> = history.iter().filter(is_within).copied().collect();
    let known_end = spans.last().and_then(|last| last.end).unwrap_or(start);
    if known_end < end {
        spans.push(Span {
            base: known_end,
            end: Some(end),
            bytes: 0,
            newest_ms: (newest > TimestampMs::NONE).then_some(newest.0),
        });
    }
    spans
}

impl Tiering {
    /// Returns the spans of a partition that only the store has, oldest first. If the manifest is
    /// not loaded, the result is a single span.
    pub(crate) fn spans_only_in_store(
        &self,
        id: PartitionId,
        record: &PartitionRecord,
    ) -> Vec<Span> {
        let (Some(tiered), Some(front)) = (&record.tier, record.segments.front()) else {
            return Vec::new();
        };
        let history = self.tier().map(|tier| tier.uploads.history(id));
        let end = tiered.end.min(front.base);
        cover(
            &history.unwrap_or_default(),
            record.log_start,
            end,
            tiered.max_timestamp,
        )
    }

    /// Whether the store is known to be ahead of the metadata, which may then lack a longer retention.
    pub(crate) fn is_store_ahead(&self, id: PartitionId) -> bool {
        self.tier().is_some_and(|tier| tier.uploads.is_ahead(id))
    }

    /// Whether this leader has listed the store, and found the store not ahead of the metadata.
    pub(crate) fn is_store_checked(&self, id: PartitionId) -> bool {
        self.tier().is_some_and(|tier| tier.uploads.is_checked(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(base: i64, end: i64, bytes: u64, newest_ms: i64) -> Span {
        Span {
            base: Offset(base),
            end: Some(Offset(end)),
            bytes,
            newest_ms: Some(newest_ms),
        }
    }

    #[test]
    fn what_the_manifest_does_not_explain_is_as_young_as_the_newest_tiered_record() {
        let history = [span(0, 10, 1, 1), span(10, 20, 2, 2), span(20, 90, 7, 3)];
        let of = |history, start, end| cover(history, Offset(start), Offset(end), TimestampMs(9));
        assert_eq!(of(&history, 10, 90), history[1..]);
        assert_eq!(of(&history, 15, 50), [history[1], span(20, 50, 0, 9)]);
        assert_eq!(of(&[], 15, 50), [span(15, 50, 0, 9)]);
        assert_eq!(of(&history, 50, 50), []);
    }
}
