//! Serves the read requests and tail streams of other nodes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use mainstem_log::{Ends, Partition, Read, ReadError, Subscription};
use mainstem_metadata::FeatureLevel;
use mainstem_peers::{PeerStream, Rejection, Service, StreamSender};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::Notify;

use super::{
    Leader, Routing, is_missing_locally, open_transactions,
    read_wire::{Answer, ReadRequest, TailResponse, decode_tail_request},
    remote_read::shorter_damage,
    remote_select,
};
use crate::{
    Isolation,
    calls::{Code, Endpoint, Incoming, Reply, malformed},
};

/// The maximum size of the records in one answer. A larger batch is sent alone.
pub(super) const READ_BYTES_MAX: u32 = 1 << 20;

/// A tail request that waits for records.
struct PendingRequest {
    from: Offset,
    partition: Partition,
    _subscription: Subscription,
}

/// Serves [`Service::FETCH`].
pub(super) fn serve(routing: &Arc<Routing>) {
    Endpoint::calls(Arc::downgrade(routing), reply)
        .streams(Arc::downgrade(routing), |routing, _, stream| {
            follow(routing, stream)
        })
        .serve_on(&routing.node, Service::FETCH);
}

async fn reply(routing: Weak<Routing>, call: Incoming) -> Reply {
    let routing = routing.upgrade().ok_or_else(not_here)?;
    if let Some((id, since)) = super::evicted_qos2::decode(&call.body) {
        let answer = routing.evicted_qos2_here(id, since).await;
        return Ok(answer.ok_or_else(not_here)?.encode());
    }
    if let Some(question) = remote_select::SelectRequest::decode(&call.body) {
        return Box::pin(question.answer(&routing)).await;
    }
    let question = ReadRequest::decode(&call.body).ok_or_else(malformed)?;
    match question {
        // Only the leader knows which records are acknowledged.
        ReadRequest::Ends(id) => match routing.leader(id) {
            Leader::Here(partition) => {
                let ends = partition.ends();
                Ok(Answer::empty(ends, ends.committed_end).encode())
            }
            _ => Err(not_here()),
        },
        ReadRequest::OpenTransactions(id) => match routing.leader(id) {
            Leader::Here(partition) => {
                Ok(open_transactions::encode(&partition.open_transactions()))
            }
            _ => Err(not_here()),
        },
        ReadRequest::OffsetAt(id, at_least) => {
            let partition = routing.node.log.partition(id).ok_or_else(not_here)?;
            let offset = routing.offset_in(&partition, at_least).await;
            let offset = offset.ok_or_else(|| Code::ReadFailed.with("read failed"))?;
            Ok(Answer::empty(partition.ends(), offset).encode())
        }
        ReadRequest::Read {
            partition,
            from,
            bytes_max,
            isolation,
        } => {
            let held = routing.node.log.partition(partition);
            let partition = held.ok_or_else(not_here)?;
            let bytes_max = bytes_max.min(READ_BYTES_MAX);
            // The requester may have tiering off.
            let is_tiered = routing.tiering.is_left_to_store(partition.id(), from);
            // A `read_committed` requester has no producer state with which to complete a remote
            // read itself.
            let reads_remotely = is_tiered || isolation == Isolation::ReadCommitted;
            let answer = read(
                &routing,
                &partition,
                from,
                bytes_max,
                isolation,
                reads_remotely,
            )
            .await;
            match answer {
                Ok(answer) => Ok(answer.encode()),
                Err(error @ ReadError::Damaged { .. }) => {
                    Err(Code::Corrupt.with(&error.to_string()))
                }
                Err(error) => Err(Code::ReadFailed.with(&error.to_string())),
            }
        }
    }
}

async fn follow(routing: Weak<Routing>, stream: PeerStream) {
    let Some(routing) = routing.upgrade() else {
        return;
    };
    let (sender, mut receiver) = stream.split();
    let notify = Arc::new(Notify::new());
    let mut changes = routing.node.metadata.changes();
    // The map has at most one request for each partition that this node leads.
    let mut requests: BTreeMap<PartitionId, PendingRequest> = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            message = receiver.recv() => {
                let request = message.and_then(|body| decode_tail_request(&body));
                let Some((id, from)) = request else {
                    return;
                };
                match routing.leader(id) {
                    Leader::Here(partition) => {
                        let subscription = partition.subscribe(&notify);
                        let request =
                            PendingRequest { from, partition, _subscription: subscription };
                        requests.insert(id, request);
                    }
                    _ => if send(&sender, id, None).await.is_none() { return },
                }
                if respond(&routing, &mut requests, &sender, Some(id)).await.is_none() { return }
            }
            () = notify.notified() => {
                if respond(&routing, &mut requests, &sender, None).await.is_none() { return }
            }
            changed = changes.changed() => {
                if changed.is_err() { return }
                let lost: Vec<PartitionId> =
                    requests.keys().copied().filter(|id| !routing.partitions.leads(*id)).collect();
                for id in lost {
                    requests.remove(&id);
                    if send(&sender, id, None).await.is_none() { return }
                }
            }
        }
    }
}

/// Answers all requests that are ready, or just the request for `only`. Returns `None` if the
/// stream has ended.
async fn respond(
    routing: &Routing,
    requests: &mut BTreeMap<PartitionId, PendingRequest>,
    sender: &StreamSender,
    only: Option<PartitionId>,
) -> Option<()> {
    let is_ready = |(_, request): &(&PartitionId, &PendingRequest)| {
        let ends = request.partition.ends();
        ends.committed_end > request.from || ends.log_start > request.from
    };
    let ready: Vec<PartitionId> = match only {
        Some(id) => requests
            .get_key_value(&id)
            .filter(|entry| is_ready(entry))
            .map(|(id, _)| *id)
            .into_iter()
            .collect(),
        None => requests
            .iter()
            .filter(is_ready)
            .map(|(id, _)| *id)
            .collect(),
    };
    for id in ready {
        let Some(request) = requests.remove(&id) else {
            continue;
        };
        let from = request.from;
        let isolation = Isolation::ReadUncommitted;
        let answer = if routing.partitions.leads(id) {
            match read(
                routing,
                &request.partition,
                from,
                READ_BYTES_MAX,
                isolation,
                false,
            )
            .await
            {
                Ok(answer) => Some(answer),
                Err(error) => answer_past_missing(request.partition.ends(), &error),
            }
        } else {
            None
        };
        send(sender, id, answer).await?;
    }
    Some(())
}

/// Builds the answer of a leader that lacks the requested records: the offset after the missing
/// range. A reader that wants those records asks the other replicas.
fn answer_past_missing(ends: Ends, error: &ReadError) -> Option<Answer> {
    let (ReadError::NotHeld { end: Some(end), .. } | ReadError::Damaged { end, .. }) = error else {
        return None;
    };
    Some(Answer::empty(ends, ends.committed_end.min(*end)))
}

async fn send(sender: &StreamSender, partition: PartitionId, answer: Option<Answer>) -> Option<()> {
    let response = TailResponse { partition, answer };
    sender.send(response.encode()).await.ok()
}

/// Reads the local replica for another node. With `reads_remotely`, locally missing records are read from
/// other brokers or the store.
async fn read(
    routing: &Routing,
    partition: &Partition,
    from: Offset,
    bytes_max: u32,
    isolation: Isolation,
    reads_remotely: bool,
) -> Result<Answer, ReadError> {
    let mut ends = partition.ends();
    if routing.node.image().feature_level < FeatureLevel::V2 {
        // There are no transactions yet, and the requester may not know the answer version with
        // transactions.
        ends.stable_end = ends.committed_end;
    }
    let read = Read {
        from: from.max(ends.log_start),
        bytes_max: bytes_max as usize,
        at_least_one_batch: true,
        end: isolation.end_of(&ends),
    };
    if read.from >= read.end {
        // The partition has no readable records at this offset yet.
        return Ok(Answer::empty(ends, read.from));
    }
    let chunk = match isolation.read(partition, read).await {
        Err(error) if reads_remotely && is_missing_locally(&error) => {
            let image = routing.node.image();
            let remote = Box::pin(routing.read_sealed_isolated(&image, partition, read, isolation));
            let found = remote.await.map_err(|other| shorter_damage(error, other))?;
            found.ok_or(error)?
        }
        found => found?,
    };
    Ok(Answer::of_chunk(ends, chunk))
}

fn not_here() -> Rejection {
    Code::NotHere.with("this node does not lead the partition or has no replica of it")
}
