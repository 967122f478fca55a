//! Reads of sealed segments that are not held here, and look-ups by time in them, for readers of this
//! node.

use std::time::Duration;

use bytes::Bytes;
use mainstem_log::{Chunk, ReadError, Sought, TimeFound};
use mainstem_metadata::{PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{
    BatchHeader, BrokerId, Offset, PartitionId, SegmentId, TimestampMs, check_stored,
};
use uuid::Uuid;

use super::{Copies, Repair, ask::TIMEOUT, plan, remnant::without_copy};
use crate::wire::{Asked, CopyAnswer, CopyQuestion, FRAME_BYTES};

/// How many holders are asked for one read, besides those whose copies are corrupt there.
const SOURCES_MAX: usize = 3;
/// How long one may take to answer with batches if there is another one to ask. One that is cut off
/// and not fenced yet does not answer at all.
pub(super) const READ_PATIENCE: Duration = Duration::from_secs(1);
/// The same for a look-up by time, which may have to read more of its disk.
pub(super) const TIME_PATIENCE: Duration = Duration::from_secs(4);

impl<H: Copies> Repair<H> {
    /// Reads whole batches of the sealed segment that holds `from`, or else begins after it, from a
    /// broker that has all of it: at least one batch, and else at most about `bytes_max` bytes.
    /// Checksums, offsets and epochs are checked as those of an own file are. For what
    /// [`mainstem_log::Partition::read`] answered with [`ReadError::NotHeld`] or
    /// [`ReadError::Damaged`]; whether it may be read is the caller's to know. The chunk has the aborted
    /// transactions of [`mainstem_log::Partition::read_with_aborted`]. If nobody has all of the segment, it
    /// comes from a replica that has a part, or has no batches and ends behind those that are lost.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if no other broker has it; [`ReadError::OutOfRange`] if it is not sealed, or
    /// deleted; [`ReadError::Io`] if nobody who has it answers; [`ReadError::Damaged`] if every broker's
    /// copy is corrupt there, up to where the first of them is sound again.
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
            return Box::pin(self.inner.read_remnants((id, &segment), from, bytes_max)).await;
        }
        let asked = Asked::Batches { from, bytes_max };
        let take = |answer| checked_answer(&segment, from, answer);
        self.ask_holders(id, &segment, (asked, READ_PATIENCE), take)
            .await
    }

    /// Looks in sealed segment `segment`, at or above `from`, for a record by its timestamp.
    ///
    /// # Errors
    /// As [`Repair::read_remote`].
    pub(crate) async fn find_remote(
        &self,
        id: PartitionId,
        (segment, from): (SegmentId, Offset),
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let segment = self.sealed(id, from, |_, record| record.id == segment)?;
        let highest = segment.max_timestamp;
        if let Sought::AtLeast(at_least) = sought
            && highest != TimestampMs::NONE
            && highest < at_least
        {
            return Ok(None);
        }
        let from = from.max(segment.base);
        if without_copy(&self.inner.host.image(), (id, segment.id)).is_some() {
            return Box::pin(self.inner.find_in_remnants((id, &segment), from, sought)).await;
        }
        let asked = Asked::Time { from, sought };
        self.ask_holders(
            id,
            &segment,
            (asked, TIME_PATIENCE),
            |answer| match answer {
                CopyAnswer::Found(found) => fits(&segment, (from, sought), found).then_some(found),
                _ => None,
            },
        )
        .await
    }

    /// The sealed segment that `is_it`.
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
            let (segment, end) = (SegmentId(Uuid::nil()), Some(end));
            return Err(ReadError::NotHeld { segment, end });
        }
        let sealed = found.filter(|segment| segment.state == SegmentState::Sealed);
        sealed.cloned().ok_or_else(|| ReadError::OutOfRange {
            log_start: record.log_start,
            log_end: record.segments.last().map_or(from, |last| last.base),
        })
    }

    /// Asks those who have all of a segment, one after the other, until `take` takes an answer. All
    /// but the last have no longer than the patience.
    async fn ask_holders<T>(
        &self,
        partition: PartitionId,
        segment: &SegmentRecord,
        (asked, patience): (Asked, Duration),
        take: impl Fn(CopyAnswer) -> Option<T>,
    ) -> Result<T, ReadError> {
        let inner = &self.inner;
        let (image, me) = (inner.host.image(), inner.host.me());
        let complete = segment.complete.iter().map(|copy| copy.member());
        let others: Vec<BrokerId> = complete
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
        let is_listed = segment.complete.iter().any(|it| it.member() == me);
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

/// Where the records end that only the object store has, if the readable ones from `from` on begin there.
fn dropped_end(record: &PartitionRecord, from: Offset) -> Option<Offset> {
    let end = record.tier_end().min(record.local_start());
    (from.max(record.log_start) < end).then_some(end)
}

/// Whether it may be what was looked for.
pub(super) fn fits(
    segment: &SegmentRecord,
    (from, sought): (Offset, Sought),
    found: TimeFound,
) -> bool {
    let at_least = match sought {
        Sought::AtLeast(at_least) => at_least,
        Sought::Highest => TimestampMs(i64::MIN),
    };
    found.is_none_or(|(offset, timestamp)| {
        let within = from <= offset && segment.end.is_some_and(|end| offset < end);
        within && timestamp >= at_least
    })
}

/// The chunk of an answer with batches, if it passes [`checked`].
pub(super) fn checked_answer(
    segment: &SegmentRecord,
    from: Offset,
    answer: CopyAnswer,
) -> Option<Chunk> {
    match answer {
        CopyAnswer::Batches { end, batches } => checked(segment, from, (end, batches)),
        CopyAnswer::TransactionalBatches {
            end,
            aborted,
            batches,
        } => checked(segment, from, (end, batches)).map(|chunk| Chunk { aborted, ..chunk }),
        _ => None,
    }
}

/// The chunk, if these are batches of the segment of which the first holds or follows `from`.
fn checked(
    segment: &SegmentRecord,
    from: Offset,
    (next, batches): (Offset, Bytes),
) -> Option<Chunk> {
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
    // At least one: the last batch of a segment reaches its end.
    (expected? == next).then(|| Chunk {
        bytes: batches.len(),
        batches: vec![batches],
        next,
        from_cache: false,
        aborted: Vec::new(),
    })
}
