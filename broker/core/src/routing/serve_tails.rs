//! Serves the stream over which another node follows the partitions that this node leads.
//!
//! A message costs both nodes far more than a record's bytes. So an answer from which all records
//! are omitted ([`super::interest`]) is held, and grows until a wanted record comes. A stream sends
//! all its held answers together, at most once in each [`PROGRESS_INTERVAL`].

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_env::{MemoryKind, Timer, charge_work};
use mainstem_log::{Ends, Partition, ReadError, Subscription};
use mainstem_peers::{PeerStream, StreamSender};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::Notify;

use super::{
    Leader, Routing,
    charged::charged,
    interest::{Selection, TailAnswer, TailFilter, TailMessage},
    read_wire::{Answer, TailResponse},
    serve_reads::{READ_BYTES_MAX, read},
};
use crate::Isolation;

/// The longest time for which an answer without records is held. A message for a filter that this
/// node has not learned yet is late by at most this time and one read.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);

/// The state of one stream. A method returns `None` if the stream has ended.
struct TailServer {
    routing: Arc<Routing>,
    sender: StreamSender,
    /// Signals new records in the partitions of `requests`.
    notify: Arc<Notify>,
    filter: TailFilter,
    /// At most one request for each partition that this node leads.
    requests: BTreeMap<PartitionId, PendingRequest>,
    /// True if an answer has been held since the held answers were last sent.
    has_held: bool,
    /// The time from which the held answers are sent.
    progress_due: Duration,
}

/// A tail request that waits for records.
struct PendingRequest {
    /// The offset of the next read.
    from: Offset,
    is_filtered: bool,
    /// The answer for the offsets below `from`, all of whose records are omitted.
    held: Option<Selection>,
    partition: Partition,
    _subscription: Subscription,
}

pub(super) async fn serve(routing: Weak<Routing>, stream: PeerStream) -> Option<()> {
    let routing = routing.upgrade()?;
    let node = routing.node.clone();
    let (sender, mut receiver) = stream.split();
    let notify = Arc::new(Notify::new());
    let mut changes = node.metadata.changes();
    let mut timer = Timer::default();
    let mut server = TailServer {
        routing,
        sender,
        notify: notify.clone(),
        filter: TailFilter::default(),
        requests: BTreeMap::new(),
        has_held: false,
        progress_due: Duration::ZERO,
    };

    loop {
        if server.has_held && node.env.now() >= server.progress_due {
            server.send_held().await?;
        }
        let due = server.progress_due;
        tokio::select! {
            biased;
            () = node.stop.cancelled() => return None,
            message = receiver.recv() => server.accept(TailMessage::decode(&message?)?).await?,
            () = notify.notified() => server.respond_to_ready().await?,
            changed = changes.changed() => {
                changed.ok()?;
                server.reject_lost().await?;
            }
            () = poll_fn(|context| timer.poll_until(&node.env, due, context)), if server.has_held => {
                server.send_held().await?;
            }
        }
    }
}

// === impl TailServer ===

impl TailServer {
    async fn accept(&mut self, message: TailMessage) -> Option<()> {
        let (id, from, is_filtered) = match message {
            TailMessage::Request {
                partition,
                from,
                is_filtered,
            } => (partition, from, is_filtered),
            TailMessage::Update(update) => {
                self.filter.apply(update);
                return Some(());
            }
        };

        // A repeated request replaces the former one, with its held answer.
        self.requests.remove(&id);
        let Leader::Here(partition) = self.routing.leader(id) else {
            return self.reject(id).await;
        };
        let request = PendingRequest {
            from,
            is_filtered,
            held: None,
            _subscription: partition.subscribe(&self.notify),
            partition,
        };

        if request.is_ready() {
            return self.respond(id, request).await;
        }
        self.requests.insert(id, request);
        Some(())
    }

    async fn respond_to_ready(&mut self) -> Option<()> {
        for (id, request) in self.take_requests(PendingRequest::is_ready) {
            self.respond(id, request).await?;
        }
        Some(())
    }

    /// Reads for a request that is ready, and sends or holds the answer.
    async fn respond(&mut self, id: PartitionId, mut request: PendingRequest) -> Option<()> {
        let routing = &*self.routing;
        if !routing.partitions.leads(id) {
            return self.reject(id).await;
        }

        let isolation = Isolation::ReadUncommitted;
        let from = request.from;
        let partition = &request.partition;
        let found = read(routing, partition, from, READ_BYTES_MAX, isolation, false).await;
        let bytes = found.as_ref().map_or(0, |answer| answer.batches.len());

        let selection = match (found, request.held.take()) {
            (Ok(answer), Some(mut held)) => {
                held.add(&self.filter, &answer);
                held
            }
            (Ok(answer), None) => {
                if request.is_filtered
                    && let Some(indexer) = routing.node.log.selector().indexer(id)
                {
                    Selection::new(indexer, &self.filter, from, &answer)
                } else {
                    return self.send(id, TailAnswer::whole(answer)).await;
                }
            }
            // The next request meets the error again.
            (Err(_), Some(held)) => return self.send(id, held.finish()).await,
            (Err(error), None) => {
                return match answer_past_missing(request.partition.ends(), &error) {
                    Some(answer) => self.send(id, TailAnswer::whole(answer)).await,
                    None => self.reject(id).await,
                };
            }
        };

        if selection.may_wait() {
            request.from = selection.next();
            request.held = Some(selection);
            self.requests.insert(id, request);
            self.has_held = true;
        } else {
            self.send(id, selection.finish()).await?;
        }

        charge_work(bytes).await;
        Some(())
    }

    async fn send_held(&mut self) -> Option<()> {
        self.has_held = false;
        for (id, request) in self.take_requests(|request| request.held.is_some()) {
            if let Some(held) = request.held {
                self.send(id, held.finish()).await?;
            }
        }
        self.progress_due = self.routing.node.env.now() + PROGRESS_INTERVAL;
        Some(())
    }

    /// Rejects the requests for the partitions that this node no longer leads.
    async fn reject_lost(&mut self) -> Option<()> {
        let partitions = self.routing.partitions.clone();
        for (id, _) in self.take_requests(|request| !partitions.leads(request.partition.id())) {
            self.reject(id).await?;
        }
        Some(())
    }

    fn take_requests(
        &mut self,
        is_taken: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<(PartitionId, PendingRequest)> {
        let taken = self.requests.extract_if(.., |_, request| is_taken(request));
        taken.collect()
    }

    async fn send(&self, partition: PartitionId, answer: TailAnswer) -> Option<()> {
        let env = &self.routing.node.env;
        let message = charged(env, MemoryKind::Fetch, answer.encode(partition));
        self.sender.send(message).await.ok()
    }

    /// Reports that this node cannot serve a partition.
    async fn reject(&self, partition: PartitionId) -> Option<()> {
        let answer = None;
        let response = TailResponse { partition, answer };
        self.sender.send(response.encode()).await.ok()
    }
}

// === impl PendingRequest ===

impl PendingRequest {
    fn is_ready(&self) -> bool {
        let ends = self.partition.ends();
        ends.committed_end > self.from || ends.log_start > self.from
    }
}

/// Builds the answer of a leader that lacks the requested records: the offset after the missing
/// range. A reader that wants those records asks the other replicas.
fn answer_past_missing(ends: Ends, error: &ReadError) -> Option<Answer> {
    let (ReadError::NotHeld { end: Some(end), .. } | ReadError::Damaged { end, .. }) = error else {
        return None;
    };
    Some(Answer::empty(ends, ends.committed_end.min(*end)))
}
