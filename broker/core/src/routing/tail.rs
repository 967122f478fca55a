//! Caches the newest records of partitions that have no replica on this node. One tail for each
//! partition serves all local readers, and one stream to each leader feeds the tails of all
//! partitions of that leader.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_log::{Chunk, Ends, Read};
use mainstem_metadata::{Image, PartitionRecord};
use mainstem_peers::{PeerStream, Service};
use mainstem_record::{BatchHeader, BrokerId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use super::{
    Leader, Routing,
    read_wire::{Answer, ReadRequest, TailResponse, encode_tail_request},
};

/// The maximum size of the records that a tail keeps for slightly lagging readers.
const TAIL_BYTES_MAX: usize = 2 << 20;
/// The approximate limit on the total size of a gateway's tails. A gateway may follow every
/// partition of the cluster.
const GATEWAY_TAILS_BYTES_MAX: usize = 512 << 20;
/// The pause before a leader is looked up again.
const PAUSE: Duration = Duration::from_millis(50);
/// The interval at which an idle tail checks whether any reader is left.
const IDLE: Duration = Duration::from_secs(30);
/// The maximum number of requests that wait for the stream to a leader.
const REQUESTS_QUEUED_MAX: usize = 1024;

/// All tails of this node, and the streams that feed the tails.
#[derive(Default)]
pub(super) struct Tails {
    tails: Mutex<HashMap<PartitionId, Weak<Tail>>>,
    streams: Mutex<HashMap<BrokerId, mpsc::Sender<TailRequest>>>,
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
}

/// A subscription that wakes a reader of a tail. Dropping the value ends the subscription.
pub(super) struct TailSubscription {
    tail: Arc<Tail>,
    number: u64,
}

#[derive(Default)]
struct TailState {
    /// `None` until the leader has answered for the first time.
    ends: Option<Ends>,
    /// The base offset, the end offset and the batches of each chunk. A chunk may repeat batches of
    /// earlier chunks, because a request that is sent again after [`IDLE`] can get two responses.
    chunks: VecDeque<(Offset, Offset, Bytes)>,
    bytes: usize,
    /// See [`Tail::detached_since`].
    detached_since: Option<Duration>,
}

/// A tail's request to a leader.
struct TailRequest {
    partition: PartitionId,
    from: Offset,
    /// Dropped without an answer if the stream has ended.
    reply: oneshot::Sender<Option<Answer>>,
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
        partition: PartitionId,
        from: Offset,
    ) -> Option<Answer> {
        let (reply, receiver) = oneshot::channel();
        let request = TailRequest {
            partition,
            from,
            reply,
        };
        let sender = self.stream(routing, leader);
        sender.send(request).await.ok()?;
        receiver.await.ok().flatten()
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
    let mut stream: PeerStream = match opening.await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(%leader, %error, "failed to open fetch stream to leader");
            return;
        }
    };
    let mut open: HashMap<PartitionId, oneshot::Sender<Option<Answer>>> = HashMap::new();
    loop {
        tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            request = requests.recv() => {
                let Some(request) = request else { return };
                let message = encode_tail_request(request.partition, request.from);
                open.insert(request.partition, request.reply);
                if stream.send(message).await.is_err() {
                    return;
                }
            }
            message = stream.recv() => {
                let Some(response) = message.as_ref().and_then(TailResponse::decode) else {
                    return;
                };
                if let Some(reply) = open.remove(&response.partition) {
                    // A failed send means that the tail no longer waits for the answer.
                    let _ = reply.send(response.answer);
                }
            }
        }
    }
}

/// Follows one partition for as long as the tail has readers.
async fn run(routing: Arc<Routing>, tails: Arc<Tails>, tail: Arc<Tail>) {
    let id = tail.id;
    let mut looked = routing.node.env.now();
    loop {
        let known = tail.ends().map(|ends| ends.committed_end);
        let step = async {
            match (routing.leader(id), known) {
                (Leader::At(leader), None) => routing.ask(leader, ReadRequest::Ends(id)).await,
                (Leader::At(leader), Some(from)) => {
                    // A tail request may wait for records, so a separate call must show that the
                    // leader is back.
                    if tail.detached_since().is_some() {
                        routing.ask(leader, ReadRequest::Ends(id)).await?;
                        tail.state.lock().detached_since = None;
                    }
                    tails.request(&routing, leader, id, from).await
                }
                // The partition may move to this node, and is then read locally.
                (Leader::Here(_) | Leader::Nobody, _) => None,
                (Leader::Unknown, _) => None,
            }
        };
        let answer = tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            answer = routing.node.env.timeout(IDLE, step) => answer,
        };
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

    /// Returns the cached records from `from` on, or `None` if the offset needs a remote read.
    pub(super) fn read(&self, image: &Image, from: Offset) -> Option<Chunk> {
        let state = self.state.lock();
        if state.ends.is_some_and(|ends| ends.committed_end <= from) {
            return Some(Chunk::empty(from));
        }
        if !is_as_appended(image.partition(self.id)?, from) {
            return None;
        }
        let (_, next, batches) = state
            .chunks
            .iter()
            .find(|(base, next, _)| *base <= from && from < *next)?;
        Some(Chunk {
            bytes: batches.len(),
            batches: vec![batches.clone()],
            next: *next,
            from_cache: true,
            aborted: Vec::new(),
        })
    }

    /// Like [`Tail::read`], but starts at the batch that holds `read.from`, and keeps to the limits
    /// of `read`.
    pub(super) fn read_within(&self, image: &Image, read: &Read) -> Option<Chunk> {
        if !is_as_appended(image.partition(self.id)?, read.from) {
            return None;
        }
        self.state.lock().read(read)
    }

    /// Estimates the bytes between two offsets. Returns `None` if `from` needs a remote read.
    pub(super) fn bytes(&self, from: Offset, end: Offset) -> Option<u64> {
        let state = self.state.lock();
        let chunks = state.chunks.range(state.position(from)?..);
        let chunks = chunks.take_while(|(base, ..)| *base < end);
        Some(chunks.map(|(.., batches)| batches.len() as u64).sum())
    }

    pub(super) fn subscribe(self: &Arc<Self>, notify: &Arc<Notify>) -> TailSubscription {
        let mut subscribers = self.subscribers.lock();
        subscribers.last_number += 1;
        let number = subscribers.last_number;
        subscribers.list.push((number, notify.clone()));
        TailSubscription {
            tail: self.clone(),
            number,
        }
    }

    fn take(&self, answer: Answer) {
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
                if answer.next > from && !answer.batches.is_empty() {
                    *bytes += answer.batches.len();
                    chunks.push_back((from.max(reported.log_start), answer.next, answer.batches));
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

// === impl TailState ===

impl TailState {
    /// Drops the oldest chunks until the rest fits, or only `chunks_min` are left.
    fn trim(&mut self, bytes_max: usize, chunks_min: usize) {
        while self.bytes > bytes_max
            && self.chunks.len() > chunks_min
            && let Some((_, _, oldest)) = self.chunks.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    /// Returns the index of the chunk that holds `offset`.
    fn position(&self, offset: Offset) -> Option<usize> {
        let at = self.chunks.partition_point(|(_, next, _)| *next <= offset);
        let (base, ..) = self.chunks.get(at)?;
        (*base <= offset).then_some(at)
    }

    fn read(&self, read: &Read) -> Option<Chunk> {
        let mut found = Chunk::empty(read.from);
        found.from_cache = true;
        for (base, _, run) in self.chunks.range(self.position(read.from)?..) {
            // The leader has skipped records that were missing locally.
            if *base > found.next {
                break;
            }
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
    from >= record.log_start && unchanged.any(|segment| segment.base <= from)
}

impl Drop for TailSubscription {
    fn drop(&mut self) {
        let mut subscribers = self.tail.subscribers.lock();
        subscribers
            .list
            .retain(|(number, _)| *number != self.number);
    }
}

#[cfg(test)]
mod tests;
