//! What goes to one follower.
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
//! Segments that are ready take turns; a frame holds as many of them as go into it.

mod reads;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, FilePosition, FileSender};
use mainstem_log::{Chunk, Moved, Partition, PartitionError, ReadError, Subscription};
use mainstem_peers::{Message, StreamEnd, StreamSender};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use super::{
    Leaders,
    inbox::{Ask, Inbox},
};
use crate::{
    machine::leader::FollowRejection,
    stream::{EXPOSED_DELAY, Replicas, until, when},
    wire::{
        AppendFrame, BATCHES_BYTES_MAX, ExposedOf, FRAME_BYTES, FollowOf, LeaderSays,
        ProducerStateOf, RejectedOf, SEGMENTS_MAX, WantOf,
    },
};

/// What one segment takes of a frame while others wait.
const SHARE_BYTES: usize = 256 << 10;
/// Frames from memory that go before one from disk, where there is always more of both: who is
/// behind costs the others little, and gets there.
const TAIL_FRAMES: u32 = 8;
/// What is around the batches of a segment in a frame.
const AROUND_BYTES: usize = 36;
/// Segments that a follower may follow over one stream.
const FOLLOWED_MAX: usize = 16 * SEGMENTS_MAX;

/// Sends to one follower.
pub(super) struct Sender<'a, R> {
    leaders: &'a Leaders<R>,
    follower: Member,
    inbox: &'a Inbox,
    /// Partitions in which something has changed here.
    changed: Arc<Moved>,
    /// Partitions whose logs have moved.
    moved: Arc<Moved>,
    sent: BTreeMap<PartitionId, Sent>,
    /// Followed, and not led here (yet).
    parked: BTreeMap<PartitionId, FollowOf>,
    ready: VecDeque<PartitionId>,
    behind: VecDeque<PartitionId>,
    reading: Option<BoxFuture<'static, Fetched>>,
    fetched: Option<Fetched>,
    tail_frames: u32,
    /// With a high watermark that was not told, and when it is to be told.
    unexposed: BTreeSet<PartitionId>,
    expose_at: Option<Duration>,
    rejected: Vec<RejectedOf>,
    wanted: VecDeque<WantOf>,
    loading: Option<BoxFuture<'static, LoadedProducerState>>,
    producer_state: VecDeque<ProducerStateOf>,
    next_turn: u64,
}

/// A segment that is sent.
struct Sent {
    segment: SegmentId,
    epoch: LeaderEpoch,
    log: Partition,
    /// What is sent next.
    next: Offset,
    /// The high watermark that was told.
    reported_hw: Offset,
    /// Readers at the follower wait for each high watermark.
    has_readers: bool,
    place: Place,
    /// Tells reads for an earlier Follow apart.
    turn: u64,
    _subscription: Subscription,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Idle,
    Ready,
    Behind,
}

/// What was read from disk.
struct Fetched {
    id: PartitionId,
    turn: u64,
    chunk: Result<Chunk, ReadError>,
}

/// The producer state at the base offset of a segment, as the log returned it.
struct LoadedProducerState {
    id: PartitionId,
    segment: SegmentId,
    producer_state: Result<Bytes, PartitionError>,
}

/// The batches of one segment in a frame.
struct Part {
    /// The segment, where they begin, and the high watermark that goes with them.
    to: (SegmentId, Offset, Offset),
    batches: Vec<Bytes>,
    stored: Option<FilePosition>,
}

/// What a segment gives to a frame.
enum Tail {
    Some(Chunk),
    /// The next batch is longer than the room that is left.
    NoRoom,
    /// All is sent.
    Nothing,
    /// It is not in memory.
    Behind,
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
            unexposed: BTreeSet::new(),
            expose_at: None,
            rejected: Vec::new(),
            wanted: VecDeque::new(),
            loading: None,
            producer_state: VecDeque::new(),
            next_turn: 0,
        }
    }

    /// Sends until the stream ends.
    pub(super) async fn run(&mut self, stream: &StreamSender) -> StreamEnd {
        loop {
            self.look();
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

    /// Takes what has happened.
    fn look(&mut self) {
        for ask in self.inbox.take() {
            self.answer(ask);
        }
        let changed = self.changed.take();
        self.look_again(&changed);
        let moved = self.moved.take();
        self.have_moved(&moved);
    }

    /// Waits until there may be something to send.
    async fn wait(&mut self, stream: &StreamSender) -> Option<StreamEnd> {
        self.begin_reading();
        self.begin_loading_producer_state();
        let env = &self.leaders.env;
        tokio::select! {
            biased;
            () = self.inbox.notify.notified() => {}
            ids = self.moved.next() => self.have_moved(&ids),
            ids = self.changed.next() => self.look_again(&ids),
            fetched = when(&mut self.reading) => {
                self.reading = None;
                self.fetched = Some(fetched);
            }
            loaded = when(&mut self.loading) => {
                self.loading = None;
                self.enqueue_producer_state(loaded);
            }
            () = until(env, self.expose_at) => {}
            end = stream.closed() => return Some(end),
        }
        None
    }

    // === what is followed ===

    fn answer(&mut self, ask: Ask) {
        match ask {
            Ask::Follow(follow) => self.follow(follow),
            Ask::Unfollow(segment) => {
                if let Some(id) = self.inbox.end(segment) {
                    self.sent.remove(&id);
                }
                self.parked.retain(|_, follow| follow.segment != segment);
            }
            Ask::Want(want) if self.wanted.len() < FOLLOWED_MAX => self.wanted.push_back(want),
            Ask::Want(want) => self.reject(want.segment, FollowRejection::NotLeading),
            Ask::Readers(readers) => {
                if let Some(id) = self.inbox.partition_of(readers.segment)
                    && let Some(sent) = self.sent.get_mut(&id)
                {
                    sent.has_readers = readers.has_readers;
                    self.has_moved(id);
                }
            }
            Ask::Reject(segment, why) => {
                if let Some(id) = self.inbox.end(segment) {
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
            Ok((log, _)) if log.epoch() == follow.epoch => self.begin(log, follow),
            // Its image is newer than ours, or what it names is being opened.
            Ok(_) | Err(FollowRejection::NotLeading) if self.parked.len() < FOLLOWED_MAX => {
                self.parked.insert(id, follow);
            }
            Ok(_) => self.reject(follow.segment, FollowRejection::NotLeading),
            Err(why) => self.reject(follow.segment, why),
        }
    }

    fn begin(&mut self, log: Partition, follow: FollowOf) {
        let id = follow.partition;
        // Subscribed first, so that nothing is missed.
        let subscription = log.subscribe_moved(&self.moved);
        let log_end = log.ends().log_end;
        if follow.log_end > log_end {
            return self.reject(follow.segment, FollowRejection::AboveLogEnd(log_end));
        }
        self.inbox.begin(follow.segment, id);
        self.next_turn += 1;
        let sent = Sent {
            segment: follow.segment,
            epoch: follow.epoch,
            log,
            next: follow.log_end,
            reported_hw: Offset(-1),
            has_readers: false,
            place: Place::Idle,
            turn: self.next_turn,
            _subscription: subscription,
        };
        self.sent.insert(id, sent);
        self.has_moved(id);
    }

    /// Something has changed here: what is led now, and what no more.
    fn look_again(&mut self, ids: &BTreeSet<PartitionId>) {
        for id in ids {
            let sent = self.sent.get(id).map(|sent| sent.segment);
            if let Some(segment) = sent
                && !self.leaders.replicas.leads(*id, segment)
            {
                self.end(*id, FollowRejection::NotLeading);
            }
            if let Some(follow) = self.parked.remove(id) {
                self.follow(follow);
            }
        }
    }

    fn forget(&mut self, id: PartitionId) {
        self.parked.remove(&id);
        if let Some(sent) = self.sent.remove(&id) {
            self.inbox.end(sent.segment);
        }
    }

    fn end(&mut self, id: PartitionId, why: FollowRejection) {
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

    fn have_moved(&mut self, ids: &BTreeSet<PartitionId>) {
        for id in ids {
            self.has_moved(*id);
        }
    }

    fn has_moved(&mut self, id: PartitionId) {
        let Some(sent) = self.sent.get_mut(&id) else {
            return;
        };
        let ends = sent.log.ends();
        if !sent.is_open() {
            return self.end(id, FollowRejection::NotLeading);
        }
        if ends.log_end > sent.next && sent.place == Place::Idle {
            sent.place = Place::Ready;
            self.ready.push_back(id);
        }
        if ends.committed_end > sent.reported_hw {
            self.unexposed.insert(id);
            if sent.has_readers {
                self.expose_at = Some(Duration::ZERO);
            } else if self.expose_at.is_none() {
                self.expose_at = Some(self.leaders.env.now() + EXPOSED_DELAY);
            }
        }
    }

    // === what is sent ===

    fn next_message(&mut self) -> Option<Message> {
        if !self.rejected.is_empty() {
            let rest = self
                .rejected
                .split_off(self.rejected.len().min(SEGMENTS_MAX));
            let rejected = std::mem::replace(&mut self.rejected, rest);
            return Some(LeaderSays::Rejected(rejected).encode().into());
        }
        if let Some(part) = self.producer_state.pop_front() {
            return Some(LeaderSays::ProducerState(part).encode().into());
        }
        if self.inbox.has_credit()
            && let Some(frame) = self.next_frame()
        {
            self.inbox.spend(frame.len());
            return Some(frame);
        }
        let due = self
            .expose_at
            .is_some_and(|at| self.leaders.env.now() >= at);
        if due { self.exposed() } else { None }
    }

    fn next_frame(&mut self) -> Option<Message> {
        let turn_of_disk = self.ready.is_empty() || self.tail_frames >= TAIL_FRAMES;
        if turn_of_disk && let Some(fetched) = self.fetched.take() {
            self.tail_frames = 0;
            if let Some(frame) = self.fetched_frame(fetched) {
                return Some(frame);
            }
        }
        if let Some(frame) = self.tail_frame() {
            self.tail_frames = self.tail_frames.saturating_add(1);
            return Some(frame);
        }
        // The partitions that were ready may all have turned out to be behind.
        let fetched = self.fetched.take()?;
        self.tail_frames = 0;
        self.fetched_frame(fetched)
    }

    /// A frame of what is in memory, of as many segments as go into it.
    fn tail_frame(&mut self) -> Option<Message> {
        let mut parts = Vec::new();
        let mut bytes = 0;
        while bytes + AROUND_BYTES < FRAME_BYTES
            && parts.len() < SEGMENTS_MAX
            && let Some(id) = self.ready.pop_front()
        {
            // One that was followed anew may be waiting twice.
            let sent = self.sent.get_mut(&id);
            let Some(sent) = sent.filter(|sent| sent.place == Place::Ready) else {
                continue;
            };
            let room = FRAME_BYTES - bytes - AROUND_BYTES;
            let room = match self.ready.is_empty() {
                true => room,
                false => room.min(SHARE_BYTES),
            };
            match sent.tail(room, parts.is_empty()) {
                Tail::Some(chunk) => {
                    bytes += AROUND_BYTES + chunk.bytes;
                    self.leaders.metrics.sent_tail.inc_by(chunk.bytes as u64);
                    parts.extend(self.advance(id, chunk));
                }
                Tail::NoRoom => {
                    self.ready.push_front(id);
                    break;
                }
                Tail::Nothing => sent.place = Place::Idle,
                Tail::Behind => {
                    sent.place = Place::Behind;
                    self.behind.push_back(id);
                }
            }
        }
        frame(parts)
    }

    /// A frame of what was read from disk.
    fn fetched_frame(&mut self, fetched: Fetched) -> Option<Message> {
        let Fetched { id, turn, chunk } = fetched;
        let sent = self.sent.get_mut(&id);
        let sent = sent.filter(|sent| sent.turn == turn && sent.place == Place::Behind)?;
        match chunk {
            Ok(chunk) if chunk.batches.is_empty() => {
                sent.place = Place::Idle;
                self.has_moved(id);
                None
            }
            Ok(chunk) => {
                self.leaders
                    .metrics
                    .sent_catch_up
                    .inc_by(chunk.bytes as u64);
                frame(vec![self.advance(id, chunk)?])
            }
            Err(error) => {
                tracing::warn!(
                    partition = %self.leaders.replicas.partition_name(id),
                    follower = %self.follower,
                    %error,
                    "failed to read log for follower"
                );
                self.end(id, FollowRejection::NotLeading);
                None
            }
        }
    }

    /// Takes a chunk as sent. `None` if it is not what was to be sent.
    fn advance(&mut self, id: PartitionId, chunk: Chunk) -> Option<Part> {
        let sent = self.sent.get_mut(&id)?;
        let is_long = chunk.bytes >= FileSender::WORTH_BYTES;
        let stored = is_long.then(|| sent.log.fresh_at(sent.next)).flatten();
        let ends = sent.log.ends();
        // Looked at after the read: what was read before the next segment began is of this one.
        if !sent.is_open() {
            self.end(id, FollowRejection::NotLeading);
            return None;
        }
        if chunk.bytes > BATCHES_BYTES_MAX || first_offset(&chunk) != Some(sent.next) {
            tracing::error!(
                partition = %self.leaders.replicas.partition_name(id),
                at = %sent.next,
                bytes = chunk.bytes,
                "cannot replicate to follower: offset is not at a batch boundary, or the batch is \
                 too large"
            );
            self.end(id, FollowRejection::NotLeading);
            return None;
        }
        let part = Part {
            to: (sent.segment, sent.next, ends.committed_end),
            batches: chunk.batches,
            stored,
        };
        sent.next = chunk.next;
        sent.reported_hw = ends.committed_end;
        if ends.log_end > sent.next {
            sent.place = Place::Ready;
            self.ready.push_back(id);
        } else {
            sent.place = Place::Idle;
        }
        self.unexposed.remove(&id);
        if self.unexposed.is_empty() {
            self.expose_at = None;
        }
        Some(part)
    }

    /// High watermarks that had no batches to go with.
    fn exposed(&mut self) -> Option<Message> {
        let mut exposed = Vec::new();
        while exposed.len() < SEGMENTS_MAX
            && let Some(id) = self.unexposed.pop_first()
        {
            let Some(sent) = self.sent.get_mut(&id) else {
                continue;
            };
            let committed = sent.log.ends().committed_end;
            if !sent.is_open() {
                self.end(id, FollowRejection::NotLeading);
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

/// The batches of segments, in one frame.
fn frame(parts: Vec<Part>) -> Option<Message> {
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

// === impl Sent ===

impl Sent {
    /// Whether the log still writes this segment.
    fn is_open(&self) -> bool {
        self.log.epoch() == self.epoch
    }

    fn tail(&self, bytes_max: usize, at_least_one_batch: bool) -> Tail {
        let log_end = self.log.ends().log_end;
        if self.next >= log_end {
            return Tail::Nothing;
        }
        match self
            .log
            .cached_tail(self.next, bytes_max, at_least_one_batch)
        {
            Some(chunk) if chunk.batches.is_empty() => Tail::NoRoom,
            Some(chunk) => Tail::Some(chunk),
            None => Tail::Behind,
        }
    }
}
