//! Sends the segments in which the follower is behind and not in sync, so that live appends go first.
//!
//! No acknowledgement to a producer waits for these segments. They take turns to fill one Append
//! frame at a time, which is sent in slices as a [`DelayLimit`] allows. Live frames pass between the
//! slices, so they need not wait even for one large batch. A segment is live again once a frame has
//! reached its log end.
//!
//! A follower must gain on its leader, or it would never rejoin the ISR. So the backlog is allowed
//! a longer delay after each period in which it was not sent much faster than it grew, and a
//! shorter one after any other period.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use mainstem_env::{BoxFuture, MemoryLease};
use mainstem_log::Chunk;
use mainstem_peers::Message;
use mainstem_record::PartitionId;

use super::{
    AROUND_BYTES, DiskRead, SendQueue, Sender,
    frames::{FramePart, SHARE_BYTES, TailRead, frame},
};
use crate::{
    delay_limit::{DelayLimit, SentSlice},
    stream::Replicas,
    window::{self, WINDOW_BYTES_MIN},
    wire::{FRAME_BYTES, LeaderSays, SEGMENTS_MAX},
};

/// The least time over which the follower's progress is compared with the new appends.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// The lagging segments of one stream, and their bytes in flight.
pub(super) struct Backlog {
    /// The partitions that wait for their turn.
    pub(super) waiting: VecDeque<PartitionId>,
    /// The read for the next frame. There is no `frame` meanwhile.
    pub(super) reading: Option<BoxFuture<'static, DiskRead>>,
    frame: Option<BacklogFrame>,
    limit: DelayLimit,
    /// The slices that the follower has not answered yet, oldest first.
    in_flight: VecDeque<SentSlice>,
    /// True after a frame was sent whole. An empty slice must follow, whose answer times the frame.
    pub(super) is_marker_due: bool,
    progress: CatchUpProgress,
}

/// An Append frame that is not sent completely yet.
struct BacklogFrame {
    unsent: Message,
    /// The length of the whole frame.
    bytes: usize,
    segments: Vec<FramedSegment>,
    _memory: MemoryLease,
}

/// A segment that has batches in a [`BacklogFrame`]. Its later batches must not overtake the frame.
struct FramedSegment {
    id: PartitionId,
    follow_id: u64,
    /// True if the batches reach the log end.
    is_complete: bool,
}

/// The records of the lagging segments in the present period.
#[derive(Default)]
struct CatchUpProgress {
    sent: i64,
    appended: i64,
    period_end: Duration,
}

// === impl Backlog ===

impl Backlog {
    pub(super) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            reading: None,
            frame: None,
            limit: DelayLimit::new(),
            in_flight: VecDeque::new(),
            is_marker_due: false,
            progress: CatchUpProgress::default(),
        }
    }

    /// Handles the follower's answer to the oldest slice.
    pub(super) fn slice_received(&mut self, now: Duration) {
        if let Some(slice) = self.in_flight.pop_front() {
            self.limit.measure(&slice, now);
            self.limit.release(&slice);
        }
    }

    /// Gives the backlog more of the line unless it is sent 1.5 times as fast as it grows.
    fn judge_progress(&mut self, now: Duration) {
        if now < self.progress.period_end {
            return;
        }

        let CatchUpProgress { sent, appended, .. } = self.progress;
        self.limit.set_losing(sent < appended + appended / 2);
        self.progress = CatchUpProgress {
            period_end: now + PROGRESS_PERIOD,
            ..CatchUpProgress::default()
        };
    }
}

// === impl Sender ===

impl<R: Replicas> Sender<'_, R> {
    /// Queues a segment that has unsent batches, as a live one or in the backlog.
    pub(super) fn enqueue(&mut self, id: PartitionId) {
        let Some(sent) = self.sent.get_mut(&id) else {
            return;
        };

        // A follower that was sent all committed records may be about to join the ISR, and then
        // holds back the high watermark already.
        let ends = sent.log.ends();
        let replicas = &self.leaders.replicas;
        let is_lagging =
            sent.next < ends.committed_end && !replicas.is_in_sync(id, sent.segment, self.follower);

        if is_lagging {
            sent.queue = SendQueue::Lagging;
            self.backlog.waiting.push_back(id);
        } else {
            sent.queue = SendQueue::Ready;
            self.ready.push_back(id);
        }
    }

    /// Returns the next message of the backlog, if one may be sent now.
    pub(super) fn next_slice(&mut self) -> Option<Message> {
        self.prepare_backlog_frame();
        let framed = self.backlog.frame.as_mut()?;
        let now = self.leaders.env.now();
        let room = self.backlog.limit.room(now)?;

        // The follower counts a frame against the credit when its last slice arrives.
        let bytes = framed.unsent.len().min(room);
        let is_last = bytes == framed.unsent.len();
        if is_last && !self.inbox.has_credit() {
            return None;
        }

        let slice = self.backlog.limit.send(bytes, now);
        self.backlog.in_flight.push_back(slice);
        self.live_frames = 0;

        let unsent = std::mem::take(&mut framed.unsent);
        let message = if bytes == framed.bytes {
            // A whole frame is sent as it is, which copies no batch.
            self.backlog.is_marker_due = true;
            unsent
        } else {
            let mut rest = unsent.into_bytes();
            let bytes = rest.split_to(bytes);
            framed.unsent = rest.into();
            LeaderSays::Slice { is_last, bytes }.encode().into()
        };

        if is_last {
            self.finish_backlog_frame();
        }
        Some(message)
    }

    /// Returns the empty slice that follows a whole frame.
    pub(super) fn marker(&mut self) -> Message {
        self.backlog.is_marker_due = false;
        let marker = LeaderSays::Slice {
            is_last: false,
            bytes: Bytes::new(),
        };
        marker.encode().into()
    }

    /// Fills the next frame from the tail cache, or starts a read if the first segment is not there.
    fn prepare_backlog_frame(&mut self) {
        let backlog = &self.backlog;
        if backlog.waiting.is_empty() || backlog.frame.is_some() || backlog.reading.is_some() {
            return;
        }

        let memory_room = window::lease(&self.leaders.env).room();
        let frame_bytes = memory_room.clamp(WINDOW_BYTES_MIN, FRAME_BYTES);
        let mut parts = Vec::new();
        let mut bytes = 0;
        while bytes + AROUND_BYTES < frame_bytes
            && parts.len() < SEGMENTS_MAX
            && let Some(id) = self.backlog.waiting.pop_front()
        {
            // A partition that was followed again may be queued twice.
            let sent = self.sent.get_mut(&id);
            let Some(sent) = sent.filter(|sent| sent.queue == SendQueue::Lagging) else {
                continue;
            };

            let mut room = frame_bytes - bytes - AROUND_BYTES;
            if !self.backlog.waiting.is_empty() {
                room = room.min(SHARE_BYTES);
            }
            match sent.tail(room, parts.is_empty()) {
                TailRead::Some(chunk) => {
                    sent.queue = SendQueue::InBacklogFrame;
                    let chunk_bytes = chunk.bytes;
                    if let Some(part) = self.backlog_part(id, chunk) {
                        self.leaders.metrics.sent_tail.inc_by(chunk_bytes as u64);
                        bytes += AROUND_BYTES + chunk_bytes;
                        parts.push(part);
                    }
                }
                TailRead::Nothing => sent.queue = SendQueue::Idle,
                TailRead::Behind if parts.is_empty() => {
                    sent.queue = SendQueue::InBacklogFrame;
                    self.backlog.reading = self.read_from_disk(id);
                    return;
                }
                TailRead::Behind | TailRead::NoRoom => {
                    self.backlog.waiting.push_front(id);
                    break;
                }
            }
        }
        self.begin_backlog_frame(parts);
    }

    /// Makes the backlog's read from disk the next frame.
    pub(super) fn take_backlog_read(&mut self, read: DiskRead) {
        self.backlog.reading = None;
        let id = read.id;
        if let Some(chunk) = self.chunk_of(read, SendQueue::InBacklogFrame) {
            let part = self.backlog_part(id, chunk);
            self.begin_backlog_frame(Vec::from_iter(part));
        }
    }

    /// Records a chunk as sent, and counts it as the follower's progress.
    fn backlog_part(
        &mut self,
        id: PartitionId,
        chunk: Chunk,
    ) -> Option<(FramePart, FramedSegment)> {
        let sent = self.sent.get(&id)?;
        let log_end = sent.log.ends().log_end;
        self.backlog.progress.sent += chunk.next.0 - sent.next.0;
        self.backlog.progress.appended += log_end.0 - sent.seen_log_end.0;

        let segment = FramedSegment {
            id,
            follow_id: sent.follow_id,
            is_complete: chunk.next >= log_end,
        };
        Some((self.mark_sent(id, chunk)?, segment))
    }

    fn begin_backlog_frame(&mut self, parts: Vec<(FramePart, FramedSegment)>) {
        let (parts, segments) = parts.into_iter().unzip();
        let Some(unsent) = frame(parts) else {
            return;
        };

        let mut memory = window::lease(&self.leaders.env);
        memory.set(unsent.len());
        self.backlog.frame = Some(BacklogFrame {
            bytes: unsent.len(),
            unsent,
            segments,
            _memory: memory,
        });
        self.backlog.judge_progress(self.leaders.env.now());
    }

    /// Spends the credit of the frame whose last slice is being sent, and queues its segments again.
    fn finish_backlog_frame(&mut self) {
        let Some(framed) = self.backlog.frame.take() else {
            return;
        };
        self.inbox.spend(framed.bytes);

        for segment in framed.segments {
            let sent = self.sent.get_mut(&segment.id);
            let Some(sent) = sent.filter(|sent| sent.follow_id == segment.follow_id) else {
                continue;
            };
            if segment.is_complete {
                sent.queue = SendQueue::Idle;
                self.log_moved(segment.id);
            } else {
                self.enqueue(segment.id);
            }
        }
    }
}
