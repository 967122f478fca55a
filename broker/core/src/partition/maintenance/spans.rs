//! Decides which segments retention removes, from the sizes and ages of the segments. This module
//! does no I/O.

use std::{cmp::Reverse, collections::BinaryHeap};

use mainstem_config::TopicConfig;
use mainstem_env::Timeline;
use mainstem_log::SegmentInfo;
use mainstem_metadata::{PartitionRecord, SegmentRecord};
use mainstem_record::{Offset, TimestampMs};

use super::dated;

/// A smaller excess is not worth a roll and a rewrite.
const EXCESS_BYTES_MIN: u64 = 64 << 10;

/// A range of records that retention removes together: one segment, or several segments that only
/// the store has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) base: Offset,
    /// `None` for the active segment.
    pub(crate) end: Option<Offset>,
    pub(crate) bytes: u64,
    /// The time from which the span's age is counted. `None` if the time is unknown.
    pub(crate) newest_ms: Option<i64>,
}

/// The retention limits of a partition. A negative limit means unlimited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) ms: i64,
    pub(crate) bytes: i64,
    /// Spans that end at or below this offset are removed.
    pub(crate) start: Offset,
}

/// Returns one span for each segment that the log knows.
pub(crate) fn of_log(segments: Vec<SegmentInfo>) -> Vec<Span> {
    let spans = dated(segments).into_iter().map(|segment| Span {
        base: segment.base,
        end: segment.end,
        bytes: segment.bytes,
        newest_ms: segment.newest_ms,
    });
    spans.collect()
}

/// Like [`of_log`], but takes the sizes of locally missing segments from `record`.
pub(super) fn of_all_replicas(
    record: &PartitionRecord,
    mut segments: Vec<SegmentInfo>,
) -> Vec<Span> {
    for sealed in record.segments.iter() {
        let found = segments.binary_search_by_key(&sealed.base, |segment| segment.base);
        let here = found.ok().and_then(|index| segments.get_mut(index));
        if let Some(here) = here.filter(|segment| segment.id == sealed.id && !segment.held) {
            here.bytes = sealed.bytes;
        }
    }
    of_log(segments)
}

/// Returns one span for each segment in the chain of `record`. The log's `segments`, which may be
/// behind or ahead of the metadata, supply the sizes and times that the metadata lacks.
pub(crate) fn of_chain(record: &PartitionRecord, segments: Vec<SegmentInfo>) -> Vec<Span> {
    let local = of_log(segments);
    let spans = record.segments.iter().map(|segment| {
        let found = local.binary_search_by_key(&segment.base, |span| span.base);
        let local = found.ok().and_then(|index| local.get(index));
        let stamped =
            Some(segment.max_timestamp).filter(|timestamp| *timestamp > TimestampMs::NONE);
        Span {
            base: segment.base,
            end: segment.end,
            bytes: segment.bytes.max(local.map_or(0, |span| span.bytes)),
            newest_ms: stamped
                .map(|timestamp| timestamp.0)
                .or_else(|| local?.newest_ms),
        }
    });
    spans.collect()
}

/// Lets each span age from the time when this cluster stored or restored it, if that is later than
/// its newest timestamp. A producer chooses the timestamps, so they do not say how long readers
/// have had. `last_write_ms` is the time of the last write to the active segment.
pub(super) fn age_from_storing(
    spans: &mut [Span],
    record: &PartitionRecord,
    last_write_ms: Option<i64>,
) {
    // Segments are matched by offset, because the log may lag behind a compaction of the chain.
    let mut chain = record.segments.iter().peekable();
    for span in spans {
        let is_earlier = |segment: &&SegmentRecord| segment.end.is_some_and(|end| end <= span.base);
        while chain.next_if(is_earlier).is_some() {}

        let stored_ms = match span.end {
            None => last_write_ms,
            Some(end) => chain
                .peek()
                .filter(|segment| segment.base < end)
                .and_then(|segment| segment.stored_ms),
        };
        let restored_ms = record
            .restored
            .filter(|restored| span.base < restored.base)
            .and_then(|restored| restored.restored_ms);

        if span.newest_ms.is_some() {
            span.newest_ms = span.newest_ms.max(stored_ms).max(restored_ms);
        }
    }
}

/// Returns how many of the oldest spans are past the limits. The active segment expires only by
/// age, and must be sealed before removal.
///
/// As in Kafka, a span is removed for size only if the later spans still reach the limit. So the
/// sizes of that span and of older spans need not be known.
pub(crate) fn expired(spans: &[Span], limits: Limits, time: &Timeline) -> usize {
    let mut after: u64 = spans.iter().map(|span| span.bytes).sum();
    let is_expired = |span: &&Span| {
        after -= span.bytes;
        let age_ms = span.newest_ms.map(|newest| time.age_ms(newest));
        let is_too_old = limits.ms >= 0 && age_ms > Some(limits.ms);
        let is_too_much = u64::try_from(limits.bytes).is_ok_and(|limit| after >= limit);
        match span.end {
            Some(end) => end <= limits.start || is_too_old || is_too_much,
            None => is_too_old && span.bytes > 0,
        }
    };
    spans.iter().take_while(is_expired).count()
}

/// Returns the bytes above the size limit, if that excess is larger than the limit itself. The
/// oldest segment is then too large to wait until it expires as a whole, and rewriting the
/// segment's rest costs less than the trim frees.
pub(super) fn excess(spans: &[Span], limits: Limits) -> Option<u64> {
    let limit = u64::try_from(limits.bytes).ok()?;
    excess_of(spans.iter().map(|span| span.bytes).sum(), limit)
}

/// Like [`excess`], for a partition of `bytes` with a `retention.bytes` of `limit`.
pub(super) fn excess_of(bytes: u64, limit: u64) -> Option<u64> {
    Some(bytes.saturating_sub(limit)).filter(|excess| *excess > limit.max(EXCESS_BYTES_MIN))
}

/// Returns how many spans of each partition must be removed to free `bytes`. The oldest spans
/// across all partitions are removed first.
pub(crate) fn oldest_first(partitions: &[Vec<Span>], mut bytes: u64) -> Vec<usize> {
    let next = |partition: usize, place: usize| {
        let span = partitions.get(partition)?.get(place)?;
        let is_removable = span.end.is_some() || span.bytes > 0;
        is_removable.then_some(Reverse((span.newest_ms, partition, span.bytes)))
    };
    let mut counts = vec![0; partitions.len()];
    let mut oldest: BinaryHeap<_> = (0..partitions.len())
        .filter_map(|partition| next(partition, 0))
        .collect();
    while bytes > 0
        && let Some(Reverse((_, partition, freed))) = oldest.pop()
        && let Some(count) = counts.get_mut(partition)
    {
        bytes = bytes.saturating_sub(freed);
        *count += 1;
        oldest.extend(next(partition, *count));
    }
    counts
}

// === impl Limits ===

impl Limits {
    /// Returns the limits of total retention: `retention.*` and the log start.
    pub(super) fn total(config: &TopicConfig, log_start: Offset) -> Self {
        let applied = |limit| if config.cleanup.delete { limit } else { -1 };
        Self {
            ms: applied(config.retention_ms),
            bytes: applied(config.retention_bytes),
            start: log_start,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spans of 10 offsets and 100 bytes; the last one is active.
    fn chain(newest: &[i64]) -> Vec<Span> {
        let spans = newest.iter().zip(0..).map(|(newest_ms, index)| Span {
            base: Offset(index * 10),
            end: (index + 1 < newest.len() as i64).then_some(Offset(index * 10 + 10)),
            bytes: 100,
            newest_ms: Some(*newest_ms),
        });
        spans.collect()
    }

    fn count(spans: &[Span], ms: i64, bytes: i64, start: i64) -> usize {
        let start = Offset(start);
        expired(spans, Limits { ms, bytes, start }, &Timeline::at(1000))
    }

    #[test]
    fn size_leaves_at_least_the_limit_and_never_takes_the_active_segment() {
        let spans = chain(&[1, 2, 3, 4]);
        let counts = [-1, 301, 300, 201, 200, 0].map(|bytes| count(&spans, -1, bytes, 0));
        assert_eq!(counts, [0, 0, 1, 1, 2, 3]);
    }

    #[test]
    fn only_more_than_twice_the_limit_is_an_excess() {
        let mut spans = chain(&[1]);
        let of = |spans: &[Span], bytes| {
            let (ms, start) = (-1, Offset(0));
            excess(spans, Limits { ms, bytes, start })
        };
        assert_eq!(of(&spans, 0), None);
        spans[0].bytes = 1_000_000;
        let found = [-1, 500_000, 400_000, 0].map(|bytes| of(&spans, bytes));
        assert_eq!(found, [None, None, Some(600_000), Some(1_000_000)]);
    }

    #[test]
    fn age_stops_at_the_first_young_or_undated_span() {
        let mut spans = chain(&[100, 900, 100, 100]);
        assert_eq!(count(&spans, 500, -1, 0), 1);
        assert_eq!(count(&spans, 500, -1, 19), 1);
        assert_eq!(count(&spans, 500, -1, 20), 4, "the active one too");
        spans[3].bytes = 0;
        assert_eq!(count(&spans, 500, -1, 20), 3);
        spans[0].newest_ms = None;
        assert_eq!(count(&spans, 0, -1, 0), 0);
    }

    #[test]
    fn budget_takes_the_oldest_of_all_partitions_in_the_order_of_each() {
        let partitions = [chain(&[1, 5, 9]), chain(&[3, 2, 4]), Vec::new()];
        assert_eq!(oldest_first(&partitions, 0), [0, 0, 0]);
        assert_eq!(oldest_first(&partitions, 101), [1, 1, 0]);
        assert_eq!(oldest_first(&partitions, 400), [1, 3, 0]);
        assert_eq!(oldest_first(&partitions, u64::MAX), [3, 3, 0]);
    }
}
