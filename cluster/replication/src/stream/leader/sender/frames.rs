//! Builds the Append frames for a follower, from the tail cache and from reads from disk.

use bytes::Bytes;
use mainstem_env::{FilePosition, FileSender};
use mainstem_log::Chunk;
use mainstem_peers::Message;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{AROUND_BYTES, DiskRead, SendQueue, Sender, SentSegment};
use crate::{
    machine::leader::FollowRejection,
    stream::Replicas,
    wire::{AppendFrame, BATCHES_BYTES_MAX, SEGMENTS_MAX},
};

/// The maximum bytes of one segment in a frame while other segments wait.
pub(super) const SHARE_BYTES: usize = 256 << 10;
/// The number of frames from memory that precede one from disk when both sources have data. A
/// lagging segment then costs the others little, and still catches up.
const TAIL_FRAMES: u32 = 8;

/// The batches of one segment in a frame.
pub(super) struct FramePart {
    /// The segment, the first offset of the batches, and the accompanying high watermark.
    to: (SegmentId, Offset, Offset),
    batches: Vec<Bytes>,
    stored: Option<FilePosition>,
}

/// A segment's contribution to a frame from memory.
pub(super) enum TailRead {
    Some(Chunk),
    /// The next batch is longer than the room that is left.
    NoRoom,
    /// All batches are sent.
    Nothing,
    /// The next batch is not in memory.
    Behind,
}

// === impl Sender ===

impl<R: Replicas> Sender<'_, R> {
    /// Builds the next frame. One from the tail cache is filled up to `frame_bytes`.
    pub(super) fn next_frame(&mut self, frame_bytes: usize) -> Option<Message> {
        let turn_of_disk = self.ready.is_empty() || self.tail_frames >= TAIL_FRAMES;
        if turn_of_disk && let Some(fetched) = self.fetched.take() {
            self.tail_frames = 0;
            if let Some(frame) = self.fetched_frame(fetched) {
                return Some(frame);
            }
        }

        if let Some(frame) = self.tail_frame(frame_bytes) {
            self.tail_frames = self.tail_frames.saturating_add(1);
            return Some(frame);
        }

        // The partitions that were ready may all have turned out to be behind.
        let fetched = self.fetched.take()?;
        self.tail_frames = 0;
        self.fetched_frame(fetched)
    }

    /// Builds a frame from the tail cache, with as many segments as fit.
    fn tail_frame(&mut self, frame_bytes: usize) -> Option<Message> {
        let mut parts = Vec::new();
        let mut bytes = 0;
        while bytes + AROUND_BYTES < frame_bytes
            && parts.len() < SEGMENTS_MAX
            && let Some(id) = self.ready.pop_front()
        {
            // A partition that was followed again may be queued twice.
            let sent = self.sent.get_mut(&id);
            let Some(sent) = sent.filter(|sent| sent.queue == SendQueue::Ready) else {
                continue;
            };

            let room = frame_bytes - bytes - AROUND_BYTES;
            let room = if self.ready.is_empty() {
                room
            } else {
                room.min(SHARE_BYTES)
            };
            match sent.tail(room, parts.is_empty()) {
                TailRead::Some(chunk) => {
                    bytes += AROUND_BYTES + chunk.bytes;
                    self.leaders.metrics.sent_tail.inc_by(chunk.bytes as u64);
                    parts.extend(self.mark_sent(id, chunk));
                }
                TailRead::NoRoom => {
                    self.ready.push_front(id);
                    break;
                }
                TailRead::Nothing => sent.queue = SendQueue::Idle,
                TailRead::Behind => {
                    sent.queue = SendQueue::Behind;
                    self.behind.push_back(id);
                }
            }
        }

        frame(parts)
    }

    /// Builds a frame from a read from disk.
    fn fetched_frame(&mut self, fetched: DiskRead) -> Option<Message> {
        let id = fetched.id;
        let chunk = self.chunk_of(fetched, SendQueue::Behind)?;
        frame(vec![self.mark_sent(id, chunk)?])
    }

    /// Returns the batches of a read from disk, if it has any and its segment is still in `queue`.
    pub(super) fn chunk_of(&mut self, fetched: DiskRead, queue: SendQueue) -> Option<Chunk> {
        let DiskRead {
            id,
            follow_id,
            chunk,
            ..
        } = fetched;
        let sent = self
            .sent
            .get_mut(&id)
            .filter(|sent| sent.follow_id == follow_id && sent.queue == queue)?;

        match chunk {
            Ok(chunk) if chunk.batches.is_empty() => {
                sent.queue = SendQueue::Idle;
                self.log_moved(id);
                None
            }
            Ok(chunk) => {
                self.leaders
                    .metrics
                    .sent_catch_up
                    .inc_by(chunk.bytes as u64);
                Some(chunk)
            }
            Err(error) => {
                tracing::warn!(
                    partition = %self.leaders.replicas.partition_name(id),
                    follower = %self.follower,
                    %error,
                    "failed to read log for follower"
                );
                self.stop_sending(id, FollowRejection::NotLeading);
                None
            }
        }
    }

    /// Records a chunk as sent, and returns its part of a frame. Returns `None` if the chunk is not
    /// the expected one.
    pub(super) fn mark_sent(&mut self, id: PartitionId, chunk: Chunk) -> Option<FramePart> {
        let sent = self.sent.get_mut(&id)?;
        let is_long = chunk.bytes >= FileSender::WORTH_BYTES;
        let stored = if is_long {
            sent.log.fresh_at(sent.next)
        } else {
            None
        };
        let ends = sent.log.ends();

        // This check follows the read, because only batches read before the next segment began
        // belong to this segment.
        if !sent.is_open() {
            self.stop_sending(id, FollowRejection::NotLeading);
            return None;
        }
        if chunk.bytes > BATCHES_BYTES_MAX || first_offset(&chunk) != Some(sent.next) {
            let at = sent.next;
            self.reject_chunk(id, at, chunk.bytes);
            return None;
        }

        let part = FramePart {
            to: (sent.segment, sent.next, ends.committed_end),
            batches: chunk.batches,
            stored,
        };
        sent.next = chunk.next;
        sent.reported_hw = ends.committed_end;
        sent.seen_log_end = ends.log_end;

        match sent.queue {
            // The backlog queues the segment again once the frame is sent.
            SendQueue::InBacklogFrame => {}
            _ if ends.log_end > sent.next => self.enqueue(id),
            _ => sent.queue = SendQueue::Idle,
        }

        self.unschedule_high_watermark(id);
        Some(part)
    }

    /// Stops sending a segment whose next `bytes`, from the offset `at`, cannot go in a frame.
    #[cold]
    fn reject_chunk(&mut self, id: PartitionId, at: Offset, bytes: usize) {
        tracing::error!(
            partition = %self.leaders.replicas.partition_name(id),
            %at,
            bytes,
            "cannot replicate to follower: offset is not at a batch boundary, or the batch is too \
             large"
        );
        self.stop_sending(id, FollowRejection::NotLeading);
    }
}

/// The batches of segments, in one frame.
pub(super) fn frame(parts: Vec<FramePart>) -> Option<Message> {
    if parts.is_empty() {
        return None;
    }
    let mut frame = AppendFrame::new(parts.len());
    for part in parts {
        frame.push(part.to, &part.batches, part.stored);
    }
    Some(frame.done())
}

/// The offset of the first record: the first field of a batch, in the byte order of the format.
fn first_offset(chunk: &Chunk) -> Option<Offset> {
    let bytes = chunk.batches.first()?.first_chunk::<8>()?;
    Some(Offset(i64::from_be_bytes(*bytes)))
}

// === impl SentSegment ===

impl SentSegment {
    pub(super) fn tail(&self, bytes_max: usize, at_least_one_batch: bool) -> TailRead {
        let log_end = self.log.ends().log_end;
        if self.next >= log_end {
            return TailRead::Nothing;
        }
        match self
            .log
            .cached_tail(self.next, bytes_max, at_least_one_batch)
        {
            Some(chunk) if chunk.batches.is_empty() => TailRead::NoRoom,
            Some(chunk) => TailRead::Some(chunk),
            None => TailRead::Behind,
        }
    }
}
