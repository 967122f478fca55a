//! Serves the read requests of other nodes.

use std::sync::{Arc, Weak};

use mainstem_env::MemoryKind;
use mainstem_log::{Partition, Read, ReadError, Sought};
use mainstem_peers::{Rejection, Service};
use mainstem_record::{Offset, PartitionId};

use super::{
    Leader, Routing,
    charged::{charged, reserve_read},
    is_missing_locally, leader_ends, open_transactions,
    read_wire::{Answer, ReadRequest},
    remote_read::shorter_damage,
    remote_select, serve_tails,
};
use crate::{
    Isolation,
    calls::{Code, Endpoint, Incoming, Reply, malformed},
};

/// The maximum size of the records in one answer. A larger batch is sent alone.
pub(super) const READ_BYTES_MAX: u32 = 1 << 20;

/// Serves [`Service::FETCH`].
pub(super) fn serve(routing: &Arc<Routing>) {
    Endpoint::calls(Arc::downgrade(routing), reply)
        .streams(Arc::downgrade(routing), |routing, _, stream| async {
            serve_tails::serve(routing, stream).await;
        })
        .serve_on(&routing.node, Service::FETCH);
}

/// Answers a look-up by time.
async fn first_offset(routing: &Routing, id: PartitionId, sought: Sought) -> Reply {
    let partition = routing.node.log.partition(id).ok_or_else(not_here)?;
    let offset = routing
        .offset_in(&partition, sought)
        .await
        .ok_or_else(|| Code::ReadFailed.with("read failed"))?;
    Ok(Answer::empty(partition.ends(), offset).encode())
}

async fn reply(routing: Weak<Routing>, call: Incoming) -> Reply {
    let routing = routing.upgrade().ok_or_else(not_here)?;
    if let Some(partitions) = leader_ends::decode(&call.body) {
        return Ok(leader_ends::answer(&routing, &partitions));
    }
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
            first_offset(&routing, id, Sought::AtLeast(at_least)).await
        }
        ReadRequest::ArrivedSince(id, since) => {
            first_offset(&routing, id, Sought::ArrivedSince(since)).await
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
                Ok(answer) => Ok(charged(
                    &routing.node.env,
                    MemoryKind::Fetch,
                    answer.encode(),
                )),
                Err(error @ ReadError::Damaged { .. }) => {
                    Err(Code::Corrupt.with(&error.to_string()))
                }
                Err(error) => Err(Code::ReadFailed.with(&error.to_string())),
            }
        }
    }
}

/// Reads the local replica for another node. With `reads_remotely`, locally missing records are read from
/// other brokers or the store. The answer is smaller while this node is short of memory.
pub(super) async fn read(
    routing: &Routing,
    partition: &Partition,
    from: Offset,
    bytes_max: u32,
    isolation: Isolation,
    reads_remotely: bool,
) -> Result<Answer, ReadError> {
    let ends = partition.ends();

    let memory = reserve_read(&routing.node.env, bytes_max as usize);
    let read = Read {
        from: from.max(ends.log_start),
        bytes_max: memory.bytes(),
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
