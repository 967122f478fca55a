//! Look-ups by time over a whole partition: the store, the segments of other brokers, and the local
//! segments.

use std::{ops::Range, sync::Arc};

use mainstem_log::{Partition, ReadError, Sought, TimeFound};
use mainstem_metadata::PartitionRecord;
use mainstem_record::{Offset, PartitionId, SegmentId, TimestampMs};

use super::{combined_error, not_held_if_unanswered};
use crate::{
    routing::Routing,
    tier::stored::{UNANSWERED, is_only_stored},
};

// === impl Routing ===

impl Routing {
    /// Finds the first readable record that is new enough, like [`Partition::find_first`]. For
    /// locally missing segments, asks other brokers or the store.
    ///
    /// # Errors
    /// The same as for [`Self::read_replica`].
    pub(crate) async fn find_first(
        &self,
        here: &Partition,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let id = here.id();
        let mut from = here.ends().log_start;
        loop {
            let record = self.record_of(id)?;
            if let Some(found) = self.find_dropped(id, &record, from, sought).await? {
                return Ok(Some(found));
            }

            from = from.max(record.local_start());
            let found = here.find_first(sought, from).await;
            let record = self.record_of(id)?;
            if is_only_stored(&record, from) {
                // Segments have left the chain meanwhile.
                continue;
            }

            let local_error = match found {
                Err(local_error) => local_error,
                found => return found,
            };
            let (segment, end) = match local_error {
                // Only a sealed segment can be missing.
                ReadError::NotHeld {
                    segment,
                    end: Some(end),
                } if end > from => (segment, end),
                ReadError::Damaged { segment, end, .. } if end <= record.tier_end() => {
                    (segment, end)
                }
                _ => return Err(local_error),
            };

            let base = record
                .segments
                .iter()
                .find(|candidate| candidate.id == segment);
            let offsets = base.map_or(from, |found| found.base.max(from))..end;
            match self.find_missing(id, segment, offsets, sought).await {
                Ok(None) => from = end,
                Ok(found) => return Ok(found),
                Err(ReadError::OutOfRange { .. }) => return Err(local_error),
                Err(error) => return Err(combined_error(local_error, error)),
            }
        }
    }

    /// Finds the first readable record with the highest timestamp, wherever the record's segment
    /// is.
    ///
    /// # Errors
    /// The same as for [`Self::read_replica`].
    pub(crate) async fn max_timestamp(&self, here: &Partition) -> Result<TimeFound, ReadError> {
        let known = here.max_timestamp().await?;
        let id = here.id();
        let from = here.ends().log_start;
        // The record is loaded after the look-up, so a segment that the log no longer had is below
        // the record's local start.
        let record = self.record_of(id)?;

        let mut best = known.here;
        let tiered_max = record.tier.as_ref().map(|tier| tier.max_timestamp);
        if tiered_max >= best.map(|(_, timestamp)| timestamp) {
            let dropped = self.find_dropped(id, &record, from, Sought::Highest);
            best = better(best, dropped.await?);
        }

        let mut remote = by_highest(&record, &known.remote);
        remote.retain(|segment| segment.end > from);
        for segment in remote {
            if !segment.may_beat(best) {
                continue;
            }
            let offsets = from.max(segment.base)..segment.end;
            best = match self
                .find_missing(id, segment.segment, offsets, Sought::Highest)
                .await
            {
                Ok(found) => better(best, found),
                Err(ReadError::OutOfRange { .. }) => return Err(segment.error()),
                Err(error) => return Err(combined_error(segment.error(), error)),
            };
        }

        Ok(best)
    }

    /// Searches the records from `from` on that only the store has.
    async fn find_dropped(
        &self,
        id: PartitionId,
        record: &PartitionRecord,
        from: Offset,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let tiered_max = record.tier.as_ref().map(|tier| tier.max_timestamp);
        if sought != Sought::Highest && tiered_max < Some(sought.floor()) {
            return Ok(None);
        }
        let mut from = from.max(record.log_start);
        while is_only_stored(record, from) {
            let offsets = from..record.local_start();
            match Box::pin(self.tiering.find_stored(id, offsets, sought)).await {
                // Retention has overtaken the look-up.
                Err(ReadError::OutOfRange { log_start, .. }) => from = log_start,
                found => return found.map_err(not_held_if_unanswered),
            }
        }
        Ok(None)
    }

    /// Searches a locally missing sealed segment of the chain, at a broker that has the segment, or
    /// else in the store.
    async fn find_missing(
        &self,
        id: PartitionId,
        segment: SegmentId,
        offsets: Range<Offset>,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let from = offsets.start;
        let record = self.record_of(id)?;
        if record
            .segments
            .iter()
            .any(|candidate| candidate.id == segment && record.is_lost(candidate))
        {
            return Ok(None);
        }
        let mut found = Err(UNANSWERED);
        if !self.tiering.is_left_to_store(id, from) {
            found = self
                .node
                .replication
                .find_remote(id, (segment, from), sought)
                .await;
        }
        if found.is_err() && offsets.end <= self.record_of(id)?.tier_end() {
            found = Box::pin(self.tiering.find_stored(id, offsets, sought)).await;
        }
        found
    }

    fn record_of(&self, id: PartitionId) -> Result<Arc<PartitionRecord>, ReadError> {
        let image = self.node.image();
        image.partition(id).cloned().ok_or(ReadError::Removed)
    }
}

/// A sealed segment that is missing locally.
struct RemoteSegment {
    segment: SegmentId,
    base: Offset,
    end: Offset,
    /// The segment's highest timestamp, or [`TimestampMs::NONE`] if unknown.
    highest: TimestampMs,
}

// === impl RemoteSegment ===

impl RemoteSegment {
    /// Whether the segment may hold a better record than `best`. Of two records with the same
    /// timestamp, the first wins.
    fn may_beat(&self, best: TimeFound) -> bool {
        best.is_none_or(|(offset, timestamp)| {
            let same = self.highest == timestamp && self.base < offset;
            self.highest == TimestampMs::NONE || self.highest > timestamp || same
        })
    }

    fn error(&self) -> ReadError {
        ReadError::NotHeld {
            segment: self.segment,
            end: Some(self.end),
        }
    }
}

/// Returns the record with the higher timestamp, or the earlier record if the timestamps are equal.
fn better(one: TimeFound, other: TimeFound) -> TimeFound {
    let rank =
        |(offset, timestamp): &(Offset, TimestampMs)| (*timestamp, std::cmp::Reverse(*offset));
    one.into_iter().chain(other).max_by_key(rank)
}

/// Returns `segments` with their metadata. The segments that most likely hold the highest timestamp
/// come first.
fn by_highest(record: &PartitionRecord, segments: &[SegmentId]) -> Vec<RemoteSegment> {
    let mut all: Vec<RemoteSegment> = segments
        .iter()
        .map(|id| {
            let of = record.segments.iter().find(|s| s.id == *id);
            RemoteSegment {
                segment: *id,
                base: of.map_or(Offset::ZERO, |segment| segment.base),
                end: of
                    .and_then(|segment| segment.end)
                    .unwrap_or(Offset(i64::MAX)),
                highest: of.map_or(TimestampMs::NONE, |segment| segment.max_timestamp),
            }
        })
        .collect();
    all.sort_by_key(|segment| {
        let is_known = segment.highest != TimestampMs::NONE;
        (is_known, std::cmp::Reverse(segment.highest), segment.base)
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_highest_timestamps_the_first_counts() {
        let at = |offset, timestamp| Some((Offset(offset), TimestampMs(timestamp)));
        assert_eq!(better(None, None), None);
        assert_eq!(better(at(5, 7), None), at(5, 7));
        assert_eq!(better(at(5, 7), at(1, 7)), at(1, 7));
        assert_eq!(better(at(1, 7), at(5, 8)), at(5, 8));
        let remote = |highest| RemoteSegment {
            segment: SegmentId(uuid::Uuid::from_u128(1)),
            base: Offset(10),
            end: Offset(20),
            highest: TimestampMs(highest),
        };
        let cases = [
            (7, None, true),
            (7, at(5, 6), true),
            (7, at(5, 7), false),
            (7, at(25, 7), true),
            (7, at(25, 8), false),
            (TimestampMs::NONE.0, at(5, 7), true),
        ];
        for (highest, best, beats) in cases {
            assert_eq!(remote(highest).may_beat(best), beats, "{highest} {best:?}");
        }
    }
}
