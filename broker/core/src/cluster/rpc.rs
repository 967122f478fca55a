//! The administrative calls that a node forwards to another node.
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
    codec::{self, Reader, Writer, layout},
};

/// The version of all bodies.
const VERSION: u8 = 1;

/// The timeout for a node to describe the quorum, or to count MQTT clients.
const QUORUM_LIMIT: Duration = Duration::from_secs(1);
/// The timeout for the leadership transfers of one call.
const TRANSFER_LIMIT: Duration = Duration::from_secs(5);

enum Call {
    Quorum,
    Transfer(Vec<(PartitionId, BrokerId)>),
    Clients,
}

layout! {
    enum Call {
        1 => Quorum,
        2 => Transfer(moves),
        3 => Clients,
    }
    struct Quorum { leader, term, high_watermark, replicas }
    struct QuorumReplica { id, is_voter, address, log_end, answered_ms, caught_up_ms }
}

/// Serves [`Service::ADMIN`], whatever the roles of this node.
pub(crate) fn serve(admin: &Arc<ClusterAdmin>) {
    Endpoint::calls(Arc::downgrade(admin), reply).serve_on(&admin.node, Service::ADMIN);
}

/// Asks `leader` for the state of the quorum. Returns `None` if that node does not answer, or does
/// not lead the quorum.
pub(super) async fn describe_quorum(admin: &ClusterAdmin, leader: BrokerId) -> Option<Quorum> {
    let answer = call(admin, leader, Call::Quorum, QUORUM_LIMIT).await?;
    codec::decode(VERSION, &answer)?
}

/// Asks a leader to hand over partitions. The caller reads the outcome from the metadata.
pub(super) async fn transfer(
    admin: &ClusterAdmin,
    leader: BrokerId,
    moves: &[(PartitionId, BrokerId)],
) {
    call(
        admin,
        leader,
        Call::Transfer(moves.to_vec()),
        TRANSFER_LIMIT,
    )
    .await;
}

/// Asks `node` for the number of MQTT connections. Returns `None` if the node does not answer.
pub(super) async fn mqtt_clients(admin: &ClusterAdmin, node: BrokerId) -> Option<u64> {
    let answer = call(admin, node, Call::Clients, QUORUM_LIMIT).await?;
    codec::decode(VERSION, &answer)
}

async fn call(admin: &ClusterAdmin, to: BrokerId, call: Call, limit: Duration) -> Option<Bytes> {
    let body = codec::encode(VERSION, &call);
    let peers = admin.node.peers.as_ref()?;
    let answer = peers.call_when_free(to, Service::ADMIN, body, limit).await;
    answer
        .inspect_err(|error| tracing::debug!(node = %to, %error, "admin call failed"))
        .ok()
}

/// Executes a request and returns the response, or `None` if the body is malformed.
async fn answer(admin: &ClusterAdmin, body: &[u8]) -> Option<Bytes> {
    Some(match codec::decode(VERSION, body)? {
        Call::Quorum => codec::encode(VERSION, &quorum::describe_here(admin)),
        Call::Transfer(moves) => {
            admin.node.replication.transfer_leadership(moves).await;
            codec::encode(VERSION, &())
        }
        Call::Clients => codec::encode(
            VERSION,
            &admin
                .mqtt_clients
                .load(std::sync::atomic::Ordering::Relaxed),
        ),
    })
}

async fn reply(admin: Weak<ClusterAdmin>, call: Incoming) -> Reply {
    let admin = admin
        .upgrade()
        .filter(|admin| !admin.node.stop.is_cancelled())
        .ok_or_else(stopping)?;
    answer(&admin, &call.body).await.ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};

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
        let body = codec::encode(VERSION, &quorum);
        let read = |body: &[u8]| codec::decode::<Quorum>(VERSION, body);
        assert_eq!(read(&body), Some(quorum));
        assert!((0..body.len()).all(|end| read(&body[..end]).is_none()));
    }

    fn pin<T: codec::Encode<Writer> + for<'a> codec::Decode<Reader<'a>>>(
        golden: &mut Golden,
        name: &str,
        message: T,
    ) {
        let encode = |message: &T| codec::encode(VERSION, message);
        golden.pin(name, &message, encode, |body| codec::decode(VERSION, body));
    }

    #[test]
    fn golden_admin() {
        let mut golden = Golden::default();
        pin(&mut golden, "call", Call::Quorum);
        pin(
            &mut golden,
            "call",
            Call::Transfer(vec![(PARTITION, BrokerId(4))]),
        );
        pin(&mut golden, "call", Call::Clients);
        let replica = QuorumReplica {
            id: BrokerId(4),
            is_voter: true,
            address: "node:9093".to_owned(),
            log_end: Some(5),
            answered_ms: Some(6),
            caught_up_ms: None,
        };
        let quorum = Quorum {
            leader: BrokerId(1),
            term: 2,
            high_watermark: 3,
            replicas: vec![replica],
        };
        pin(&mut golden, "quorum", None::<Quorum>);
        pin(&mut golden, "quorum", Some(quorum));
        pin(&mut golden, "clients", 7_u64);
        golden.check(env!("CARGO_MANIFEST_DIR"), "admin");
    }
}
