//! Remote reads and timestamp lookups in sealed segments that are missing locally, for this node's
//! readers.

use std::time::Duration;

use bytes::Bytes;
use mainstem_log::{Chunk, ReadError, Sought, TimeFound};
use mainstem_metadata::{PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{
    BatchHeader, BrokerId, Offset, PartitionId, SegmentId, TimestampMs, check_stored,
};
use uuid::Uuid;

use super::{Repair, RepairHost, ask::TIMEOUT, plan, remnant::without_copy};
use crate::wire::{Asked, CopyAnswer, CopyQuestion, FRAME_BYTES};

/// The maximum number of holders asked for one read, not counting holders whose copy is corrupt at
/// that offset.
const SOURCES_MAX: usize = 3;
/// The timeout of a read if there is another holder to ask. A holder that is cut off and not yet
/// fenced never answers.
pub(super) const READ_PATIENCE: Duration = Duration::from_secs(1);
/// The corresponding timeout of a timestamp lookup, which may have to read more from the disk.
pub(super) const TIME_PATIENCE: Duration = Duration::from_secs(4);

impl<H: RepairHost> Repair<H> {
    /// Reads whole batches from a complete replica of the sealed segment that contains `from`, or
    /// else of the next segment. Returns at least one batch, and otherwise about `bytes_max` bytes
    /// at most. Checksums, offsets and epochs are checked as for a local file.
    ///
    /// Call this method after [`mainstem_log::Partition::read`] has returned [`ReadError::NotHeld`]
    /// or [`ReadError::Damaged`]. The caller must know that the offsets may be read. The chunk
    /// includes the aborted transactions, as with [`mainstem_log::Partition::read_with_aborted`].
    /// If the segment has no complete copy, the chunk comes from a replica that has a part, or is
    /// empty and ends after the lost offsets.
    ///
    /// # Errors
    /// - [`ReadError::NotHeld`] if no other broker has the segment.
    /// - [`ReadError::OutOfRange`] if the segment is not sealed, or is deleted.
    /// - [`ReadError::Io`] if no holder answers.
    /// - [`ReadError::Damaged`] if every broker's copy is corrupt at `from`. The range ends where
    ///   the first copy is sound again.
    pub(crate) async fn read_remote(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Chunk, ReadError> {
        let is_there = |record: &PartitionRecord, segment: &SegmentRecord| {
            Some(from) < segment.end && dropped_end(record, from).is_none()
        };
        let segment = self.sealed(id, from, is_there)?;
        let from = from.max(segment.base);
        let bytes_max = u32::try_from(bytes_max.min(FRAME_BYTES)).unwrap_or(u32::MAX);
        if without_copy(&self.inner.host.image(), (id, segment.id)).is_some() {
            return Box::pin(self.inner.read_remnants(id, &segment, from, bytes_max)).await;
        }
        let asked = Asked::Batches { from, bytes_max };
        let take = |answer| checked_answer(&segment, from, answer);
        self.ask_holders(id, &segment, asked, READ_PATIENCE, take)
            .await
    }

    /// Searches the sealed segment `segment` for a record by timestamp, at or above `from`.
    ///
    /// # Errors
    /// As [`Repair::read_remote`].
    pub(crate) async fn find_remote(
        &self,
        id: PartitionId,
        segment: SegmentId,
        from: Offset,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let segment = self.sealed(id, from, |_, record| record.id == segment)?;
        let highest = segment.max_timestamp;
        if highest != TimestampMs::NONE && highest < sought.floor() {
            return Ok(None);
        }
        let from = from.max(segment.base);
        if without_copy(&self.inner.host.image(), (id, segment.id)).is_some() {
            return Box::pin(self.inner.find_in_remnants(id, &segment, from, sought)).await;
        }
        let asked = Asked::Time { from, sought };
        self.ask_holders(id, &segment, asked, TIME_PATIENCE, |answer| match answer {
            CopyAnswer::Found(found) => fits(&segment, from, sought, found).then_some(found),
            _ => None,
        })
        .await
    }

    /// Returns the sealed segment that `is_it` selects.
    fn sealed(
        &self,
        id: PartitionId,
        from: Offset,
        is_it: impl Fn(&PartitionRecord, &SegmentRecord) -> bool,
    ) -> Result<SegmentRecord, ReadError> {
        let image = self.inner.host.image();
        let record = image.partition(id).ok_or(ReadError::Removed)?;
        let found = record
            .segments
            .iter()
            .find(|segment| is_it(record, segment));
        if let (None, Some(end)) = (found, dropped_end(record, from)) {
            let segment = SegmentId(Uuid::nil());
            let end = Some(end);
            return Err(ReadError::NotHeld { segment, end });
        }
        let sealed = found.filter(|segment| segment.state == SegmentState::Sealed);
        sealed.cloned().ok_or_else(|| ReadError::OutOfRange {
            log_start: record.log_start,
            log_end: record.segments.last().map_or(from, |last| last.base),
        })
    }

    /// Asks the complete replicas of a segment one after another, until `take` accepts an answer.
    /// Every replica except the last gets only `patience` to answer.
    async fn ask_holders<T>(
        &self,
        partition: PartitionId,
        segment: &SegmentRecord,
        asked: Asked,
        patience: Duration,
        take: impl Fn(CopyAnswer) -> Option<T>,
    ) -> Result<T, ReadError> {
        let inner = &self.inner;
        let image = inner.host.image();
        let me = inner.host.me();
        let others: Vec<BrokerId> = segment
            .complete
            .iter()
            .map(|copy| copy.member())
            .filter(|member| image.is_current(*member) && member.broker != me.broker)
            .map(|member| member.broker)
            .collect();
        let sources = plan::sources(&image, &others);
        let Some(last) = sources.last().copied() else {
            return Err(ReadError::NotHeld {
                segment: segment.id,
                end: segment.end,
            });
        };

        let mut corrupt_ends = Vec::new();
        inner.metrics.remote_reads.inc();
        for (place, source) in sources.into_iter().enumerate() {
            let left = SOURCES_MAX + corrupt_ends.len() - place;
            if left == 0 {
                break;
            }

            let question = CopyQuestion {
                partition,
                segment: segment.id,
                asked,
            };
            let is_last = source == last || left == 1;
            let limit = if is_last { TIMEOUT } else { patience };
            match inner.asker.ask_within(source, question, limit).await {
                Ok(CopyAnswer::Corrupt { end }) => corrupt_ends.push(end),
                Ok(answer) => match take(answer) {
                    Some(taken) => return Ok(taken),
                    None => tracing::warn!(
                        partition = %image.partition_name(partition),
                        segment = %segment.id,
                        %source,
                        ?asked,
                        "invalid remote read response for the segment"
                    ),
                },
                Err(error) => {
                    tracing::debug!(
                        partition = %image.partition_name(partition),
                        segment = %segment.id, %source, %error,
                        "remote read failed"
                    )
                }
            }
        }

        let is_listed = segment.complete.iter().any(|copy| copy.member() == me);
        if let Asked::Batches { from, .. } = asked
            && let Some(end) = corrupt_ends.iter().copied().min()
            && corrupt_ends.len() == others.len()
            // A reader may come here without having tried this node's copy.
            && (!is_listed || inner.is_corrupt_here(segment.id))
        {
            return Err(ReadError::Damaged {
                segment: segment.id,
                base: from,
                end: end.min(segment.end.unwrap_or(end)).max(from.next()),
            });
        }
        Err(ReadError::Io(std::io::ErrorKind::NotConnected))
    }
}

/// Returns the end of the records that only the object store has, if the first readable record from
/// `from` on is one of them.
fn dropped_end(record: &PartitionRecord, from: Offset) -> Option<Offset> {
    let end = record.tier_end().min(record.local_start());
    (from.max(record.log_start) < end).then_some(end)
}

/// Returns whether `found` is a plausible result of the timestamp lookup.
pub(super) fn fits(
    segment: &SegmentRecord,
    from: Offset,
    sought: Sought,
    found: TimeFound,
) -> bool {
    found.is_none_or(|(offset, timestamp)| {
        let within = from <= offset && segment.end.is_some_and(|end| offset < end);
        within && timestamp >= sought.floor()
    })
}

/// Returns the chunk of an answer with batches, if the batches pass [`checked`].
pub(super) fn checked_answer(
    segment: &SegmentRecord,
    from: Offset,
    answer: CopyAnswer,
) -> Option<Chunk> {
    match answer {
        CopyAnswer::Batches { end, batches } => checked(segment, from, end, batches),
        CopyAnswer::TransactionalBatches {
            end,
            aborted,
            batches,
        } => checked(segment, from, end, batches).map(|chunk| Chunk { aborted, ..chunk }),
        _ => None,
    }
}

/// Returns the chunk if the batches are valid batches of the segment, and the first batch contains
/// or follows `from`.
fn checked(segment: &SegmentRecord, from: Offset, next: Offset, batches: Bytes) -> Option<Chunk> {
    let end = segment.end?;
    let epochs = segment.first_epoch()..=segment.epoch;
    let is_compacted = segment.compaction.is_some();

    let mut expected: Option<Offset> = None;
    let mut rest = &batches[..];
    while !rest.is_empty() {
        let header = BatchHeader::parse(rest).ok()?;
        let batch = rest.get(..header.size_bytes())?;
        check_stored(batch).ok()?;

        let follows = match expected {
            Some(expected) if is_compacted => header.base_offset >= expected,
            Some(expected) => header.base_offset == expected,
            None if is_compacted => header.last_offset() >= from,
            None => header.base_offset <= from && header.last_offset() >= from,
        };
        let within = header.base_offset >= segment.base && header.next_offset() <= end;
        if !follows || !within || !epochs.contains(&header.leader_epoch) {
            return None;
        }

        expected = Some(header.next_offset());
        rest = rest.get(header.size_bytes()..)?;
    }

    // There must be at least one batch, because the last batch of a segment reaches the segment's
    // end.
    (expected? == next).then(|| Chunk {
        bytes: batches.len(),
        batches: vec![batches],
        next,
        from_cache: false,
        aborted: Vec::new(),
    })
}
