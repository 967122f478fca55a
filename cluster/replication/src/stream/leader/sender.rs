//! Sends batches and high watermarks to one follower.
//!
//! ```text
//!              log moved                 in memory                  nothing more
//!   Idle ──────────────────> Ready ─────────────────> in a frame ─────────────────> Idle
//!                              │ ^                        │ more
//!               not in memory  │ └────────────────────────┘
//!                              v          read from disk
//!                            Behind ──────────────────────> in a frame of its own, then Ready
//! ```
//!
//! Ready segments are served in round-robin order, and a frame holds as many segments as fit. A
//! segment in which the follower is behind and not in sync goes to the [`backlog`] instead.

mod backlog;
mod frames;
mod reads;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, MemoryLease};
use mainstem_log::{Chunk, Moved, Partition, PartitionError, ReadError, Subscription};
use mainstem_peers::{Message, StreamEnd, StreamSender};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use self::backlog::Backlog;
use super::{
    Leaders,
    inbox::{FollowerRequest, Inbox},
};
use crate::{
    machine::leader::FollowRejection,
    stream::{EXPOSED_DELAY, Replicas, until, when},
    window::Window,
    wire::{
        ExposedOf, FRAME_BYTES, FollowOf, LeaderSays, ProducerStateOf, RejectedOf, SEGMENTS_MAX,
        WantOf,
    },
};

/// The overhead of one segment's batches in a frame.
const AROUND_BYTES: usize = 36;
/// The most live frames that are sent in a row while the backlog could send a slice.
const LIVE_FRAMES_MAX: u32 = 8;
/// The maximum number of segments that a follower may follow over one stream.
const FOLLOWED_MAX: usize = 16 * SEGMENTS_MAX;

/// Sends to one follower.
pub(super) struct Sender<'a, R> {
    leaders: &'a Leaders<R>,
    follower: Member,
    inbox: &'a Inbox,
    /// The partitions whose local state has changed.
    changed: Arc<Moved>,
    /// Partitions whose logs have moved.
    moved: Arc<Moved>,
    sent: BTreeMap<PartitionId, SentSegment>,
    /// The Follow requests for partitions that this node does not lead, or not yet.
    parked: BTreeMap<PartitionId, FollowOf>,
    ready: VecDeque<PartitionId>,
    behind: VecDeque<PartitionId>,
    reading: Option<BoxFuture<'static, DiskRead>>,
    fetched: Option<DiskRead>,
    tail_frames: u32,
    backlog: Backlog,
    /// The live frames since the last slice of the backlog.
    live_frames: u32,
    /// The memory of the frames that are not written to the connection yet.
    window: Arc<Window>,
    /// True if the window had no room for the next frame.
    is_window_full: bool,
    /// The partitions with an unsent high watermark. `expose_at` is the time at which to send them.
    unexposed: BTreeSet<PartitionId>,
    expose_at: Option<Duration>,
    rejected: Vec<RejectedOf>,
    wanted: VecDeque<WantOf>,
    loading: Option<BoxFuture<'static, LoadedProducerState>>,
    producer_state: VecDeque<ProducerStateOf>,
    last_follow_id: u64,
}

/// The send state of one segment.
struct SentSegment {
    segment: SegmentId,
    epoch: LeaderEpoch,
    log: Partition,
    /// The next offset to send.
    next: Offset,
    /// The log end at the time of the last batches that were sent, or of the Follow.
    seen_log_end: Offset,
    /// The last high watermark that was sent.
    reported_hw: Offset,
    /// True if readers at the follower wait for each high watermark.
    has_readers: bool,
    queue: SendQueue,
    /// A number that distinguishes the reads for this Follow from the reads for an earlier one.
    follow_id: u64,
    _subscription: Subscription,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SendQueue {
    Idle,
    Ready,
    Behind,
    /// Waits for its turn in the backlog.
    Lagging,
    /// Has batches in the backlog's frame, or is being read for that frame.
    InBacklogFrame,
}

/// The result of a read from disk.
struct DiskRead {
    id: PartitionId,
    follow_id: u64,
    chunk: Result<Chunk, ReadError>,
    _memory: MemoryLease,
}

/// The producer state at the base offset of a segment, as the log returned it.
struct LoadedProducerState {
    id: PartitionId,
    segment: SegmentId,
    producer_state: Result<Bytes, PartitionError>,
}

// === impl Sender ===

impl<'a, R: Replicas> Sender<'a, R> {
    pub(super) fn new(
        leaders: &'a Leaders<R>,
        follower: Member,
        inbox: &'a Inbox,
        changed: Arc<Moved>,
    ) -> Self {
        Self {
            leaders,
            follower,
            inbox,
            changed,
            moved: Arc::default(),
            sent: BTreeMap::new(),
            parked: BTreeMap::new(),
            ready: VecDeque::new(),
            behind: VecDeque::new(),
            reading: None,
            fetched: None,
            tail_frames: 0,
            backlog: Backlog::new(),
            live_frames: 0,
            window: Window::new(&leaders.env),
            is_window_full: false,
            unexposed: BTreeSet::new(),
            expose_at: None,
            rejected: Vec::new(),
            wanted: VecDeque::new(),
            loading: None,
            producer_state: VecDeque::new(),
            last_follow_id: 0,
        }
    }

    /// Sends until the stream ends.
    pub(super) async fn run(&mut self, stream: &StreamSender) -> StreamEnd {
        loop {
            self.handle_pending();
            match self.next_message() {
                Some(message) => {
                    if let Err(end) = stream.send(message).await {
                        return end;
                    }
                }
                None => {
                    if let Some(end) = self.wait(stream).await {
                        return end;
                    }
                }
            }
        }
    }

    /// Processes the pending requests and notifications.
    fn handle_pending(&mut self) {
        for request in self.inbox.take() {
            self.handle_request(request);
        }

        let changed = self.changed.take();
        self.recheck_leadership(&changed);

        let moved = self.moved.take();
        self.logs_moved(&moved);
    }

    /// Waits until there may be something to send.
    async fn wait(&mut self, stream: &StreamSender) -> Option<StreamEnd> {
        self.begin_reading();
        self.begin_loading_producer_state();

        let env = &self.leaders.env;
        tokio::select! {
            biased;
            () = self.inbox.notify.notified() => {}
            ids = self.moved.next() => self.logs_moved(&ids),
            ids = self.changed.next() => self.recheck_leadership(&ids),
            fetched = when(&mut self.reading) => {
                self.reading = None;
                self.fetched = Some(fetched);
            }
            read = when(&mut self.backlog.reading) => self.take_backlog_read(read),
            loaded = when(&mut self.loading) => {
                self.loading = None;
                self.enqueue_producer_state(loaded);
            }
            () = self.window.shrunk(), if self.is_window_full => {}
            () = until(env, self.expose_at) => {}
            end = stream.closed() => return Some(end),
        }
        None
    }

    // === what is followed ===

    fn handle_request(&mut self, request: FollowerRequest) {
        match request {
            FollowerRequest::Follow(follow) => self.follow(follow),
            FollowerRequest::Unfollow(segment) => {
                if let Some(id) = self.inbox.unregister(segment) {
                    self.sent.remove(&id);
                }
                self.parked.retain(|_, follow| follow.segment != segment);
            }
            FollowerRequest::Want(want) if self.wanted.len() < FOLLOWED_MAX => {
                self.wanted.push_back(want)
            }
            FollowerRequest::Want(want) => self.reject(want.segment, FollowRejection::NotLeading),
            FollowerRequest::Readers(readers) => {
                if let Some(id) = self.inbox.partition_of(readers.segment)
                    && let Some(sent) = self.sent.get_mut(&id)
                {
                    sent.has_readers = readers.has_readers;
                    self.log_moved(id);
                }
            }
            FollowerRequest::SliceReceived => self.backlog.slice_received(self.leaders.env.now()),
            FollowerRequest::Reject(segment, why) => {
                if let Some(id) = self.inbox.unregister(segment) {
                    self.sent.remove(&id);
                    self.reject(segment, why);
                }
            }
        }
    }

    fn follow(&mut self, follow: FollowOf) {
        let id = follow.partition;
        self.forget(id);
        let segment = (follow.segment, follow.epoch);
        let replicas = &self.leaders.replicas;
        match replicas.follow(id, segment, self.follower, follow.leo) {
            Ok((log, _)) if log.epoch() == follow.epoch => self.start_sending(log, follow),
            // The follower's image is newer than the local one, or the segment is still being
            // opened.
            Ok(_) | Err(FollowRejection::NotLeading) if self.parked.len() < FOLLOWED_MAX => {
                self.parked.insert(id, follow);
            }
            Ok(_) => self.reject(follow.segment, FollowRejection::NotLeading),
            Err(why) => self.reject(follow.segment, why),
        }
    }

    fn start_sending(&mut self, log: Partition, follow: FollowOf) {
        let id = follow.partition;
        // The subscription comes first, so that no change is missed.
        let subscription = log.subscribe_moved(&self.moved);
        let log_end = log.ends().log_end;
        if follow.log_end > log_end {
            return self.reject(follow.segment, FollowRejection::AboveLogEnd(log_end));
        }

        self.inbox.register(follow.segment, id);
        self.last_follow_id += 1;
        let sent = SentSegment {
            segment: follow.segment,
            epoch: follow.epoch,
            log,
            next: follow.log_end,
            seen_log_end: log_end,
            reported_hw: Offset(-1),
            has_readers: false,
            queue: SendQueue::Idle,
            follow_id: self.last_follow_id,
            _subscription: subscription,
        };
        self.sent.insert(id, sent);

        if follow.log_end < log_end {
            self.enqueue(id);
        }
        self.log_moved(id);
    }

    /// Stops sending the partitions that this node no longer leads, and retries the parked ones.
    fn recheck_leadership(&mut self, ids: &BTreeSet<PartitionId>) {
        for id in ids {
            let sent = self.sent.get(id).map(|sent| sent.segment);
            if let Some(segment) = sent
                && !self.leaders.replicas.leads(*id, segment)
            {
                self.stop_sending(*id, FollowRejection::NotLeading);
            }
            if let Some(follow) = self.parked.remove(id) {
                self.follow(follow);
            }
        }
    }

    fn forget(&mut self, id: PartitionId) {
        self.parked.remove(&id);
        if let Some(sent) = self.sent.remove(&id) {
            self.inbox.unregister(sent.segment);
        }
    }

    fn stop_sending(&mut self, id: PartitionId, why: FollowRejection) {
        if let Some(sent) = self.sent.get(&id) {
            let segment = sent.segment;
            self.forget(id);
            self.reject(segment, why);
        }
    }

    fn reject(&mut self, segment: SegmentId, why: FollowRejection) {
        self.leaders.metrics.rejected.inc();
        self.rejected.push(RejectedOf { segment, why });
    }

    // === what has moved ===

    fn logs_moved(&mut self, ids: &BTreeSet<PartitionId>) {
        for id in ids {
            self.log_moved(*id);
        }
    }

    /// Queues the segment if its log has new batches, and schedules a new high watermark.
    fn log_moved(&mut self, id: PartitionId) {
        let Some(sent) = self.sent.get_mut(&id) else {
            return;
        };
        let ends = sent.log.ends();
        if !sent.is_open() {
            return self.stop_sending(id, FollowRejection::NotLeading);
        }

        if ends.log_end > sent.next && sent.queue == SendQueue::Idle {
            sent.queue = SendQueue::Ready;
            self.ready.push_back(id);
        }

        if ends.committed_end > sent.reported_hw {
            let has_readers = sent.has_readers;
            self.schedule_high_watermark(id, has_readers);
        }
    }

    /// Has a high watermark sent at once if readers wait for it. Otherwise batches get some time to
    /// carry it.
    fn schedule_high_watermark(&mut self, id: PartitionId, has_readers: bool) {
        self.unexposed.insert(id);
        if has_readers {
            self.expose_at = Some(Duration::ZERO);
        } else if self.expose_at.is_none() {
            self.expose_at = Some(self.leaders.env.now() + EXPOSED_DELAY);
        }
    }

    /// Cancels the message for a high watermark that batches carry.
    fn unschedule_high_watermark(&mut self, id: PartitionId) {
        self.unexposed.remove(&id);
        if self.unexposed.is_empty() {
            self.expose_at = None;
        }
    }

    // === what is sent ===

    fn next_message(&mut self) -> Option<Message> {
        if let Some(message) = self.next_control_message() {
            return Some(message);
        }

        if let Some(frame) = self.next_batches_in_window() {
            self.hasten_high_watermarks();
            return Some(frame);
        }

        let is_due = self
            .expose_at
            .is_some_and(|at| self.leaders.env.now() >= at);
        if is_due { self.high_watermarks() } else { None }
    }

    /// Returns a message that goes before all batches: the backlog's marker, rejections, or a part
    /// of a producer state.
    fn next_control_message(&mut self) -> Option<Message> {
        if self.backlog.is_marker_due {
            return Some(self.marker());
        }

        if !self.rejected.is_empty() {
            let rest = self
                .rejected
                .split_off(self.rejected.len().min(SEGMENTS_MAX));
            let rejected = std::mem::replace(&mut self.rejected, rest);
            return Some(LeaderSays::Rejected(rejected).encode().into());
        }

        let part = self.producer_state.pop_front()?;
        Some(LeaderSays::ProducerState(part).encode().into())
    }

    /// Returns the next batches if the window has room, and charges them to the window.
    fn next_batches_in_window(&mut self) -> Option<Message> {
        let Some(room) = self.window.room() else {
            self.is_window_full = true;
            return None;
        };
        self.is_window_full = false;

        let mut frame = self.next_batches(room.min(FRAME_BYTES))?;

        // The batches are shared with the log, so an empty last part carries their charge.
        let charge = self.window.charge(frame.len());
        frame.push_checked(charge.attach(Bytes::new()), None);
        Some(frame)
    }

    /// Lets the high watermarks that are due soon follow the frame that is being sent, so that they
    /// need no write of their own.
    fn hasten_high_watermarks(&mut self) {
        if let Some(at) = self.expose_at
            && at <= self.leaders.env.now() + EXPOSED_DELAY / 2
        {
            self.expose_at = Some(Duration::ZERO);
        }
    }

    /// Returns a live frame of at most `frame_bytes`, or else a slice of the backlog.
    fn next_batches(&mut self, frame_bytes: usize) -> Option<Message> {
        if self.live_frames >= LIVE_FRAMES_MAX
            && let Some(slice) = self.next_slice()
        {
            return Some(slice);
        }

        if self.inbox.has_credit()
            && let Some(frame) = self.next_frame(frame_bytes)
        {
            self.inbox.spend(frame.len());
            self.live_frames = self.live_frames.saturating_add(1);
            return Some(frame);
        }
        self.next_slice()
    }

    /// Builds a message with the high watermarks that no batch has carried.
    fn high_watermarks(&mut self) -> Option<Message> {
        let mut exposed = Vec::new();
        while exposed.len() < SEGMENTS_MAX
            && let Some(id) = self.unexposed.pop_first()
        {
            let Some(sent) = self.sent.get_mut(&id) else {
                continue;
            };
            let committed = sent.log.ends().committed_end;
            if !sent.is_open() {
                self.stop_sending(id, FollowRejection::NotLeading);
                continue;
            }

            sent.reported_hw = committed;
            exposed.push(ExposedOf {
                segment: sent.segment,
                high_watermark: committed,
            });
        }

        if self.unexposed.is_empty() {
            self.expose_at = None;
        }
        (!exposed.is_empty()).then(|| LeaderSays::Exposed(exposed).encode().into())
    }
}

// === impl SentSegment ===

impl SentSegment {
    /// Whether the log still writes this segment.
    fn is_open(&self) -> bool {
        self.log.epoch() == self.epoch
    }
}
