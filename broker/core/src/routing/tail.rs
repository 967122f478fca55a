//! Caches the newest records of partitions that have no replica on this node. One tail for each
//! partition serves all local readers, and one stream to each leader feeds the tails of all
//! partitions of that leader.
//!
//! While no reader needs all records, the leader omits those that no MQTT subscriber of this node
//! wants ([`super::interest`]). Only [`Tail::read_partial`] returns such a partial chunk. To every
//! other read, the chunk's offsets are not cached.

use std::{
    collections::{HashMap, VecDeque},
    ops::Range,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_log::{Chunk, Ends, Read};
use mainstem_metadata::{FeatureLevel, Image, PartitionRecord};
use mainstem_peers::Service;
use mainstem_record::{BatchHeader, Batches, BrokerId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use super::{
    Leader, Routing,
    interest::{Interest, Omitted, TailAnswer, TailMessage, decode_tail_answer},
    read_wire::ReadRequest,
};

/// The maximum size of the records that a tail keeps for slightly lagging readers.
const TAIL_BYTES_MAX: usize = 2 << 20;
/// The approximate limit on the total size of a gateway's tails. A gateway may follow every
/// partition of the cluster.
const GATEWAY_TAILS_BYTES_MAX: usize = 512 << 20;
/// The pause before a leader is looked up again.
const PAUSE: Duration = Duration::from_millis(50);
/// The interval at which an idle tail checks whether any reader is left.
pub(super) const IDLE: Duration = Duration::from_secs(30);
/// The maximum number of requests that wait for the stream to a leader.
const REQUESTS_QUEUED_MAX: usize = 1024;

/// All tails of this node, and the streams that feed the tails.
#[derive(Default)]
pub(super) struct Tails {
    tails: Mutex<HashMap<PartitionId, Weak<Tail>>>,
    streams: Mutex<HashMap<BrokerId, mpsc::Sender<TailRequest>>>,
    pub(super) interest: Interest,
}

/// The newest committed records and the end offsets of one partition, as the leader reports them.
pub(super) struct Tail {
    id: PartitionId,
    state: Mutex<TailState>,
    subscribers: Mutex<Subscribers>,
    /// Whether a reader has arrived since the last check. A Fetch holds the tail only while the
    /// Fetch runs.
    is_wanted: AtomicBool,
}

/// The readers that a tail wakes.
#[derive(Default)]
struct Subscribers {
    last_number: u64,
    list: Vec<(u64, Arc<Notify>)>,
    /// The number of subscriptions with [`Demand::All`].
    needing_all: usize,
}

/// The records that the holder of a [`TailSubscription`] reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    All,
    /// The records that the filters of the node's [`Interest`] match.
    Matching,
}

/// A subscription that wakes a reader of a tail. Dropping the value ends the subscription.
pub(super) struct TailSubscription {
    tail: Arc<Tail>,
    number: u64,
    demand: Demand,
}

#[derive(Default)]
struct TailState {
    /// `None` until the leader has answered for the first time.
    ends: Option<Ends>,
    /// In the order of their offsets, which do not overlap.
    chunks: VecDeque<CachedChunk>,
    bytes: usize,
    /// See [`Tail::detached_since`].
    detached_since: Option<Duration>,
    /// See [`Tail::demand_all_until`].
    needs_all_until: Duration,
}

/// One answer of the leader.
struct CachedChunk {
    offsets: Range<Offset>,
    /// The batches may repeat those of earlier chunks, because a request that is sent again in a
    /// new leader epoch can get two responses.
    batches: Bytes,
    /// `None` if the chunk has all records of `offsets`.
    omitted: Option<Arc<Omitted>>,
}

/// A tail's request to a leader.
struct TailRequest {
    partition: PartitionId,
    from: Offset,
    is_filtered: bool,
    /// Dropped without an answer if the stream has ended.
    reply: oneshot::Sender<Option<TailAnswer>>,
}

// === impl Tails ===

impl Tails {
    /// Returns the tail of a partition, and starts one if there is none.
    pub(super) fn tail(self: &Arc<Self>, routing: &Arc<Routing>, id: PartitionId) -> Arc<Tail> {
        let mut tails = self.tails.lock();
        if let Some(tail) = tails.get(&id).and_then(Weak::upgrade) {
            tail.is_wanted.store(true, Ordering::Relaxed);
            return tail;
        }
        let tail = Arc::new(Tail::new(id));
        tails.insert(id, Arc::downgrade(&tail));
        let running = run(routing.clone(), self.clone(), tail.clone());
        routing.node.spawn("partition tail", running);
        tail
    }

    /// Sends a request over the stream to `leader`. Returns `None` if the stream ends, or if that
    /// node does not lead the partition.
    async fn request(
        self: &Arc<Self>,
        routing: &Arc<Routing>,
        leader: BrokerId,
        tail: &Tail,
        from: Offset,
    ) -> Option<TailAnswer> {
        let (reply, receiver) = oneshot::channel();
        let request = TailRequest {
            partition: tail.id,
            from,
            is_filtered: self.may_filter(routing, tail),
            reply,
        };
        let sender = self.stream(routing, leader);
        sender.send(request).await.ok()?;
        receiver.await.ok().flatten()
    }

    /// Whether the leader should omit records from its next answer. The choice affects only the
    /// cost of reads, and not their results.
    fn may_filter(&self, routing: &Routing, tail: &Tail) -> bool {
        let image = routing.node.image();
        let Some(topic) = image.topic_by_id(tail.id.topic) else {
            return false;
        };
        // I-MQTT-14: the labels of a presence record lack the record's `$SYS` alias.
        let has_labels = !topic.internal && !topic.is_presence();
        has_labels
            && image.feature_level >= FeatureLevel::V4
            && !tail.needs_all(routing.node.env.now())
            && self.interest.is_selective(&topic.name)
    }

    fn stream(
        self: &Arc<Self>,
        routing: &Arc<Routing>,
        leader: BrokerId,
    ) -> mpsc::Sender<TailRequest> {
        let mut streams = self.streams.lock();
        if let Some(sender) = streams.get(&leader).filter(|sender| !sender.is_closed()) {
            return sender.clone();
        }
        let (sender, requests) = mpsc::channel(REQUESTS_QUEUED_MAX);
        streams.insert(leader, sender.clone());
        routing.node.spawn(
            "tails of a leader",
            carry(routing.clone(), leader, requests),
        );
        sender
    }
}

/// Carries requests to one leader and answers back, until the stream ends or the node stops.
async fn carry(routing: Arc<Routing>, leader: BrokerId, mut requests: mpsc::Receiver<TailRequest>) {
    let Some(access) = routing.access() else {
        return;
    };
    let opening = access.peers.open(leader, Service::FETCH, Bytes::new());
    let (sender, mut receiver) = match opening.await {
        Ok(stream) => stream.split(),
        Err(error) => {
            tracing::debug!(%leader, %error, "failed to open fetch stream to leader");
            return;
        }
    };
    let interest = &access.tails.interest;
    let open = Mutex::new(HashMap::new());
    let sending = async {
        let mut feed = None;
        while let Some(request) = requests.recv().await {
            if request.is_filtered {
                let feed = feed.get_or_insert_with(|| interest.feed());
                for update in feed.take_updates(interest) {
                    let message = TailMessage::Update(update);
                    sender.send(message.encode()).await.ok()?;
                }
            }
            let message = TailMessage::Request {
                partition: request.partition,
                from: request.from,
                is_filtered: request.is_filtered,
            };
            open.lock().insert(request.partition, request.reply);
            sender.send(message.encode()).await.ok()?;
        }
        Some(())
    };
    // Answers are received while a send waits. Otherwise a large update and a large answer could
    // each wait for the other side to read.
    let receiving = async {
        while let Some(message) = receiver.recv().await
            && let Some((partition, answer)) = decode_tail_answer(&message)
        {
            let reply = open.lock().remove(&partition);
            if let Some(reply) = reply {
                // A failed send means that the tail no longer waits for the answer.
                let _ = reply.send(answer);
            }
        }
    };
    tokio::select! {
        biased;
        () = routing.node.stop.cancelled() => {}
        _ = sending => {}
        () = receiving => {}
    }
}

/// Waits for the leader's next answer. Returns `None` if no other node leads, or the leader fails or
/// is replaced.
async fn next_answer(
    routing: &Arc<Routing>,
    tails: &Arc<Tails>,
    tail: &Tail,
) -> Option<TailAnswer> {
    // The partition may move to this node, and is then read locally.
    let Leader::At(leader) = routing.leader(tail.id) else {
        return None;
    };
    let Some(ends) = tail.ends() else {
        let answer = routing.ask(leader, ReadRequest::Ends(tail.id)).await;
        return answer.map(TailAnswer::whole);
    };
    // A tail request may wait for records, so a separate call must show that the leader is back.
    if tail.detached_since().is_some() {
        routing.ask(leader, ReadRequest::Ends(tail.id)).await?;
        tail.state.lock().detached_since = None;
    }
    tokio::select! {
        biased;
        answer = tails.request(routing, leader, tail, ends.committed_end) => answer,
        Some(()) = until_replaced(routing, tail.id, leader) => None,
    }
}

/// Waits until a node other than `leader` leads the partition. A former leader that gets no metadata
/// would otherwise hold a tail's request, and wait for records that never come.
async fn until_replaced(routing: &Routing, id: PartitionId, leader: BrokerId) -> Option<()> {
    let current = || Some(routing.node.image().partition(id)?.active()?.leader);
    loop {
        let mut change = routing.access()?.waiting_readers.subscribe(id);
        if current().is_some_and(|current| current != leader) {
            return Some(());
        }
        // A closed channel signals a change too.
        let _ = change.changed().await;
    }
}

/// Follows one partition for as long as the tail has readers.
async fn run(routing: Arc<Routing>, tails: Arc<Tails>, tail: Arc<Tail>) {
    let leadership = || {
        let image = routing.node.image();
        let open = image.partition(tail.id)?.active()?;
        Some((open.leader, open.epoch, open.state))
    };
    let mut looked = routing.node.env.now();
    let mut asked_under = leadership();
    let mut step = pin!(next_answer(&routing, &tails, &tail));
    loop {
        let known = tail.ends();
        let answer = tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            answer = routing.node.env.timeout(IDLE, &mut step) => answer,
        };
        // The same leader is not asked again, because a large answer may still be on its way.
        let is_pending = answer.is_err() && asked_under == leadership();
        match answer {
            Ok(Some(answer)) => {
                let is_first = known.is_none();
                tail.take(answer);
                if is_first {
                    routing.note_opened();
                }
            }
            Ok(None) => {
                if routing.node.is_gateway() && known.is_some() {
                    let now = routing.node.env.now();
                    tail.state.lock().detached_since.get_or_insert(now);
                }
                tokio::select! {
                    biased;
                    () = routing.node.stop.cancelled() => return,
                    () = routing.node.env.sleep(PAUSE) => {}
                }
            }
            Err(_) => {}
        }
        if !is_pending {
            asked_under = leadership();
            step.set(next_answer(&routing, &tails, &tail));
        }
        if routing.node.is_gateway() {
            let share = GATEWAY_TAILS_BYTES_MAX / tails.tails.lock().len().max(1);
            tail.state.lock().trim(share, 0);
        }
        // The first reader may still wait for the leader's answer without holding the tail, so the
        // check waits for `IDLE`.
        if routing.node.env.now().saturating_sub(looked) >= IDLE {
            if tails.end_if_unread(&tail) {
                return;
            }
            looked = routing.node.env.now();
        }
    }
}

impl Tails {
    /// Removes a tail without readers, and returns true if so. The check holds the lock under which
    /// readers arrive, so that no reader gets a tail that has ended.
    fn end_if_unread(&self, tail: &Arc<Tail>) -> bool {
        let mut tails = self.tails.lock();
        // One reference belongs to the tail's own task.
        let was_wanted = tail.is_wanted.swap(false, Ordering::Relaxed);
        let is_unread = Arc::strong_count(tail) == 1 && !was_wanted;
        if is_unread {
            tails.remove(&tail.id);
        }
        is_unread
    }
}

// === impl Tail ===

impl Tail {
    fn new(id: PartitionId) -> Self {
        Self {
            id,
            state: Mutex::default(),
            subscribers: Mutex::default(),
            is_wanted: AtomicBool::new(false),
        }
    }

    pub(super) fn ends(&self) -> Option<Ends> {
        self.state.lock().ends
    }

    /// At a gateway, returns the time since which no leader has responded.
    pub(super) fn detached_since(&self) -> Option<Duration> {
        self.state.lock().detached_since
    }

    /// Asks the leader for all records until the time `until`, for a reader without a subscription.
    pub(super) fn demand_all_until(&self, until: Duration) {
        let mut state = self.state.lock();
        state.needs_all_until = state.needs_all_until.max(until);
    }

    fn needs_all(&self, now: Duration) -> bool {
        let has_subscriber = self.subscribers.lock().needing_all > 0;
        has_subscriber || now < self.state.lock().needs_all_until
    }

    /// Whether `offset` lies in a partial chunk.
    pub(super) fn is_partial_at(&self, offset: Offset) -> bool {
        let state = self.state.lock();
        let cached = state.chunk_at(offset);
        cached.is_some_and(|cached| cached.omitted.is_some())
    }

    /// Returns the partial chunk at the start of `range`, without the batches that begin at or above
    /// the end of `range`. Returns `None` if no partial chunk holds that offset.
    pub(super) fn read_partial(
        &self,
        image: &Image,
        range: Range<Offset>,
    ) -> Option<(Chunk, Arc<Omitted>)> {
        let state = self.state.lock();
        let cached = state.chunk_at(range.start)?;
        let omitted = cached.omitted.clone()?;
        if range.is_empty() || !is_as_appended(image.partition(self.id)?, range.start) {
            return None;
        }
        Some((cached.below(range.end), omitted))
    }

    /// Returns the cached records from `from` on, or `None` if the offset needs a remote read.
    pub(super) fn read(&self, image: &Image, from: Offset) -> Option<Chunk> {
        let state = self.state.lock();
        if state.ends.is_some_and(|ends| ends.committed_end <= from) {
            return Some(Chunk::empty(from));
        }
        if !is_as_appended(image.partition(self.id)?, from) {
            return None;
        }
        let cached = state.chunk_at(from)?;
        cached.omitted.is_none().then(|| cached.to_chunk())
    }

    /// Like [`Tail::read`], but starts at the batch that holds `read.from`, and keeps to the limits
    /// of `read`.
    pub(super) fn read_within(&self, image: &Image, read: &Read) -> Option<Chunk> {
        if !is_as_appended(image.partition(self.id)?, read.from) {
            return None;
        }
        self.state.lock().read(read)
    }

    /// Estimates the bytes between two offsets. Returns `None` if no chunk holds `from`.
    pub(super) fn bytes(&self, from: Offset, end: Offset) -> Option<u64> {
        let state = self.state.lock();
        let chunks = state.chunks.range(state.position(from)?..);
        let chunks = chunks.take_while(|cached| cached.offsets.start < end);
        Some(chunks.map(|cached| cached.size_bytes() as u64).sum())
    }

    pub(super) fn subscribe(
        self: &Arc<Self>,
        notify: &Arc<Notify>,
        demand: Demand,
    ) -> TailSubscription {
        let mut subscribers = self.subscribers.lock();
        subscribers.last_number += 1;
        let number = subscribers.last_number;
        subscribers.list.push((number, notify.clone()));
        if demand == Demand::All {
            subscribers.needing_all += 1;
        }
        TailSubscription {
            tail: self.clone(),
            number,
            demand,
        }
    }

    fn take(&self, received: TailAnswer) {
        let TailAnswer { answer, omitted } = received;
        {
            let mut state = self.state.lock();
            let TailState {
                ends,
                chunks,
                bytes,
                ..
            } = &mut *state;
            let mut reported = answer.ends;
            if let Some(known) = *ends {
                let from = known.committed_end;
                // The tail ends with the records that were sent. Further committed records come
                // with the next request.
                reported.committed_end = answer.next.max(from);
                let stable = reported.stable_end.min(reported.committed_end);
                reported.stable_end = stable.max(known.stable_end);
                let cached = CachedChunk {
                    offsets: from.max(reported.log_start)..answer.next,
                    batches: answer.batches,
                    omitted: omitted.map(Arc::new),
                };
                // An answer with neither records nor a summary passes records that the leader lacks.
                if !cached.offsets.is_empty() && cached.size_bytes() > 0 {
                    *bytes += cached.size_bytes();
                    chunks.push_back(cached);
                }
            }
            *ends = Some(reported);
            state.trim(TAIL_BYTES_MAX, 1);
        }
        for (_, notify) in &self.subscribers.lock().list {
            notify.notify_one();
        }
    }
}

// === impl CachedChunk ===

impl CachedChunk {
    fn size_bytes(&self) -> usize {
        self.batches.len() + self.omitted.as_deref().map_or(0, Omitted::size_bytes)
    }

    fn to_chunk(&self) -> Chunk {
        let mut chunk = Chunk::empty(self.offsets.end);
        chunk.bytes = self.batches.len();
        chunk.batches.push(self.batches.clone());
        chunk
    }

    /// Returns the batches that begin below `end`.
    fn below(&self, end: Offset) -> Chunk {
        if self.offsets.end <= end {
            return self.to_chunk();
        }
        let mut chunk = Chunk::empty(end);
        let batches = Batches::new(self.batches.clone()).map_while(Result::ok);
        for (header, batch) in batches.take_while(|(header, _)| header.base_offset < end) {
            chunk.next = chunk.next.max(header.next_offset());
            chunk.bytes += batch.len();
            chunk.batches.push(batch);
        }
        chunk
    }
}

// === impl TailState ===

impl TailState {
    /// Drops the oldest chunks until the rest fits, or only `chunks_min` are left.
    fn trim(&mut self, bytes_max: usize, chunks_min: usize) {
        while self.bytes > bytes_max
            && self.chunks.len() > chunks_min
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.bytes -= oldest.size_bytes();
        }
    }

    /// Returns the index of the chunk that holds `offset`.
    fn position(&self, offset: Offset) -> Option<usize> {
        let at = (self.chunks).partition_point(|cached| cached.offsets.end <= offset);
        (self.chunks.get(at)?.offsets.start <= offset).then_some(at)
    }

    fn chunk_at(&self, offset: Offset) -> Option<&CachedChunk> {
        self.chunks.get(self.position(offset)?)
    }

    fn read(&self, read: &Read) -> Option<Chunk> {
        let mut found = Chunk::empty(read.from);
        found.from_cache = true;
        for cached in self.chunks.range(self.position(read.from)?..) {
            // The leader has skipped records that were missing locally, or has omitted records.
            if cached.offsets.start > found.next || cached.omitted.is_some() {
                break;
            }
            let run = &cached.batches;
            let mut start = 0;
            let mut end = 0;
            while let Some(Ok(header)) = run.get(end..).map(BatchHeader::parse) {
                let bytes = header.size_bytes();
                let is_owed = found.bytes == 0 && read.at_least_one_batch;
                let fits = is_owed || found.bytes + bytes <= read.bytes_max;
                if header.next_offset() <= found.next {
                    start += bytes;
                } else if fits && header.base_offset < read.end && end + bytes <= run.len() {
                    (found.bytes, found.next) = (found.bytes + bytes, header.next_offset());
                } else {
                    break;
                }
                end += bytes;
            }
            found
                .batches
                .extend((start < end).then(|| run.slice(start..end)));
            if end < run.len() {
                return Some(found);
            }
        }
        // Offsets without records are left to a remote read.
        (found.bytes > 0).then_some(found)
    }
}

/// Whether the log from `from` on is still as appended, with no record deleted, compacted or lost.
fn is_as_appended(record: &PartitionRecord, from: Offset) -> bool {
    // Most readers are near the end.
    let newest_first = record.segments.iter().rev();
    let mut unchanged = newest_first.take_while(|s| s.compaction.is_none() && !s.lossy);
    let gap_end = record.restore_gaps.last().map(|gap| gap.end);
    from >= record.log_start
        && gap_end <= Some(from)
        && unchanged.any(|segment| segment.base <= from)
}

impl Drop for TailSubscription {
    fn drop(&mut self) {
        let mut subscribers = self.tail.subscribers.lock();
        subscribers
            .list
            .retain(|(number, _)| *number != self.number);
        if self.demand == Demand::All {
            subscribers.needing_all -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
