//! The administrative calls that a node forwards to another node. Nodes send these calls from
//! feature level 2.
//!
//! ```text
//! ADMIN call  version, 1                          -> version, the quorum if the node leads it
//!             version, 2, (partition, broker)s    -> version, once the transfers were tried
//!             version, 3                          -> version, the number of MQTT connections
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_peers::Service;
use mainstem_record::{BrokerId, PartitionId};

use super::{
    ClusterAdmin,
    quorum::{self, Quorum, QuorumReplica},
};
use crate::{
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{Reader, Writer},
};

/// The version of all bodies.
const VERSION: u8 = 1;
const KIND_QUORUM: u8 = 1;
const KIND_TRANSFER: u8 = 2;
const KIND_CLIENTS: u8 = 3;

/// The timeout for a node to describe the quorum, or to count MQTT clients.
const QUORUM_LIMIT: Duration = Duration::from_secs(1);
/// The timeout for the leadership transfers of one call.
const TRANSFER_LIMIT: Duration = Duration::from_secs(5);

/// Serves [`Service::ADMIN`], whatever the roles of this node.
pub(crate) fn serve(admin: &Arc<ClusterAdmin>) {
    Endpoint::calls(Arc::downgrade(admin), reply).serve_on(&admin.node, Service::ADMIN);
}

/// Asks `leader` for the state of the quorum. Returns `None` if that node does not answer, or does
/// not lead the quorum.
pub(super) async fn describe_quorum(admin: &ClusterAdmin, leader: BrokerId) -> Option<Quorum> {
    let mut out = Writer::new(VERSION);
    out.u8(KIND_QUORUM);
    let answer = call(admin, leader, out.finish(), QUORUM_LIMIT).await?;
    open(&answer)?.optional(read_quorum)?
}

/// Asks a leader to hand over partitions. The caller reads the outcome from the metadata.
pub(super) async fn transfer(
    admin: &ClusterAdmin,
    leader: BrokerId,
    moves: &[(PartitionId, BrokerId)],
) {
    let mut out = Writer::new(VERSION);
    out.u8(KIND_TRANSFER).varint(moves.len() as u64);
    for (id, to) in moves {
        out.partition(*id).u32(to.0.cast_unsigned());
    }
    call(admin, leader, out.finish(), TRANSFER_LIMIT).await;
}

/// Asks `node` for the number of MQTT connections. Returns `None` if the node does not answer.
pub(super) async fn mqtt_clients(admin: &ClusterAdmin, node: BrokerId) -> Option<u64> {
    let mut out = Writer::new(VERSION);
    out.u8(KIND_CLIENTS);
    open(&call(admin, node, out.finish(), QUORUM_LIMIT).await?)?.u64()
}

async fn call(admin: &ClusterAdmin, to: BrokerId, body: Bytes, limit: Duration) -> Option<Bytes> {
    let peers = admin.node.peers.as_ref()?;
    let answer = peers.call_when_free(to, Service::ADMIN, body, limit).await;
    answer
        .inspect_err(|error| tracing::debug!(node = %to, %error, "admin call failed"))
        .ok()
}

/// Returns a reader positioned after the body's version, or `None` for another version.
fn open(body: &[u8]) -> Option<Reader<'_>> {
    Reader::versioned(body, VERSION)
}

fn read_broker(reader: &mut Reader<'_>) -> Option<BrokerId> {
    Some(BrokerId(reader.u32()?.cast_signed()))
}

fn write_quorum(out: &mut Writer, quorum: &Quorum) {
    out.u32(quorum.leader.0.cast_unsigned());
    out.u64(quorum.term).u64(quorum.high_watermark);
    out.varint(quorum.replicas.len() as u64);
    for replica in &quorum.replicas {
        out.u32(replica.id.0.cast_unsigned());
        out.u8(replica.is_voter.into()).text(&replica.address);
        out.optional(replica.log_end, |out, end| {
            out.u64(end);
        });
        for time in [replica.answered_ms, replica.caught_up_ms] {
            out.optional(time, |out, time| {
                out.i64(time);
            });
        }
    }
}

fn read_quorum(reader: &mut Reader<'_>) -> Option<Quorum> {
    Some(Quorum {
        leader: read_broker(reader)?,
        term: reader.u64()?,
        high_watermark: reader.u64()?,
        replicas: reader.list(|reader| {
            Some(QuorumReplica {
                id: read_broker(reader)?,
                is_voter: reader.bool()?,
                address: reader.text()?.to_owned(),
                log_end: reader.optional(Reader::u64)?,
                answered_ms: reader.optional(Reader::i64)?,
                caught_up_ms: reader.optional(Reader::i64)?,
            })
        })?,
    })
}

/// Executes a request and returns the response, or `None` if the body is malformed.
async fn answer(admin: &ClusterAdmin, body: &[u8]) -> Option<Bytes> {
    let mut reader = open(body)?;
    let mut out = Writer::new(VERSION);
    match reader.u8()? {
        KIND_QUORUM => {
            out.optional(quorum::describe_here(admin).as_ref(), write_quorum);
        }
        KIND_TRANSFER => {
            let moves = reader.list(|reader| Some((reader.partition()?, read_broker(reader)?)))?;
            admin.node.replication.transfer_leadership(moves).await;
        }
        KIND_CLIENTS => {
            out.u64(
                admin
                    .mqtt_clients
                    .load(std::sync::atomic::Ordering::Relaxed),
            );
        }
        _ => return None,
    }
    Some(out.finish())
}

async fn reply(admin: Weak<ClusterAdmin>, call: Incoming) -> Reply {
    let admin = admin
        .upgrade()
        .filter(|admin| !admin.node.stop.is_cancelled());
    let admin = admin.ok_or_else(stopping)?;
    answer(&admin, &call.body).await.ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_round_trips_and_a_truncated_one_is_rejected() {
        let replica = |id, log_end| QuorumReplica {
            id: BrokerId(id),
            is_voter: id == 1,
            address: format!("node-{id}:9093"),
            log_end,
            answered_ms: Some(1_000),
            caught_up_ms: log_end.map(|_| 900),
        };
        let quorum = Quorum {
            leader: BrokerId(1),
            term: 7,
            high_watermark: 42,
            replicas: vec![replica(1, Some(43)), replica(2, None)],
        };
        let mut out = Writer::new(VERSION);
        write_quorum(&mut out, &quorum);
        let body = out.finish();
        let read = |body: &[u8]| read_quorum(&mut open(body)?);
        assert_eq!(read(&body), Some(quorum));
        assert!((0..body.len()).all(|end| read(&body[..end]).is_none()));
    }
}
