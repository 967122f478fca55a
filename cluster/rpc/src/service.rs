//! The services that nodes offer each other, and the trait of their handlers.

use std::time::Duration;

use bytes::Bytes;
use mainstem_env::BoxFuture;

use crate::{PeerIdentity, PeerStream};

/// The first number of the services of the data lane.
const DATA_FIRST: u16 = 0x8000;

/// The number that identifies the target of a call or a stream. Bodies are opaque here and carry
/// their own version. A number is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service(pub u16);

/// One of the two connections to a node. Traffic that must never wait behind data has its own
/// connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// Consensus, heartbeats, fences, forwarded administration: small and urgent.
    Control,
    /// Replication, copies, forwarded fetches and produces: many bytes.
    Data,
}

/// A handler's rejection of a call or a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// A code that the service defines.
    pub code: u16,
    /// A human-readable reason, truncated to [`crate::REJECTION_TEXT_BYTES_MAX`] bytes.
    pub text: String,
}

/// Serves one service. Each call and stream runs in its own task, so even the calls of one peer may
/// run in a different order than they were sent.
pub trait Handler: Send + Sync + 'static {
    /// Answers a call. The future runs to completion even if the caller has given up or is gone.
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>>;

    /// Like [`Handler::call`], for a service whose answers may wait. The handler can raise `linger`
    /// from zero. The answer then waits up to that long to share a write with the connection's next
    /// frame.
    fn call_with_linger<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
        _linger: &'a mut Duration,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        self.call(from, body)
    }

    /// Whether the call with this body is admitted however full the node's memory is. That must hold
    /// for every call that the handler of another call waits for, or two nodes could deadlock.
    fn is_essential(&self, _body: &[u8]) -> bool {
        false
    }

    /// Serves a stream, and should return when the peer ends the stream. Dropping `stream` closes
    /// the stream, and [`PeerStream::reject`] also reports a reason.
    ///
    /// A service without streams keeps this default, which rejects the stream.
    fn stream<'a>(
        &'a self,
        from: &'a PeerIdentity,
        hello: Bytes,
        stream: PeerStream,
    ) -> BoxFuture<'a, ()> {
        let _ = (from, hello);
        stream.reject(Rejection::no_streams());
        Box::pin(std::future::ready(()))
    }
}

// === impl Service ===

impl Service {
    /// Raft: votes and pre-votes.
    pub const RAFT_VOTE: Self = Self(1);
    /// Raft: log entries and heartbeats.
    pub const RAFT_APPEND: Self = Self(2);
    /// Asks a seed node for the members of the cluster.
    pub const JOIN: Self = Self(3);
    /// Proposals that are forwarded to the leader of the metadata quorum.
    pub const PROPOSE: Self = Self(4);
    /// A broker's registration and heartbeats.
    pub const LIVENESS: Self = Self(5);
    /// Fences, and the other requests of a seal.
    pub const SEAL: Self = Self(6);
    /// Administration, and other small forwarded requests.
    pub const ADMIN: Self = Self(7);
    /// Reads a node's clocks.
    pub const CLOCK: Self = Self(8);
    /// Exchanges the keys of TLS session tickets.
    pub const TICKET_KEYS: Self = Self(9);
    /// Reports tags of the settings that nodes compare.
    pub const SETTINGS: Self = Self(10);
    /// Tells the controller how many bytes a node's lines move.
    pub const LINE_RATES: Self = Self(11);
    /// Raft: parts of snapshots.
    pub const RAFT_SNAPSHOT: Self = Self(DATA_FIRST + 1);
    /// Streams of batches from leaders to followers.
    pub const REPLICATION: Self = Self(DATA_FIRST + 2);
    /// Copies of sealed segments and of tails.
    pub const COPY: Self = Self(DATA_FIRST + 3);
    /// Forwarded reads.
    pub const FETCH: Self = Self(DATA_FIRST + 4);
    /// Forwarded appends.
    pub const PRODUCE: Self = Self(DATA_FIRST + 5);
    /// Requests to release an MQTT session whose client has moved to another node.
    pub const MQTT_SESSIONS: Self = Self(DATA_FIRST + 6);
    /// Changes of stored users, sent to the leader of their partition.
    pub const USERS: Self = Self(DATA_FIRST + 7);
    /// Verification of transactional writes, and transaction markers.
    pub const TRANSACTIONS: Self = Self(DATA_FIRST + 8);
    /// Streams between the members of MQTT's shared subscriptions and their coordinators.
    pub const MQTT_SHARES: Self = Self(DATA_FIRST + 9);
    /// Requests of operators about MQTT clients, sent to every broker.
    pub const MQTT_ADMIN: Self = Self(DATA_FIRST + 10);
    /// Waits until a leader has stored the retained messages among its committed records.
    pub const MQTT_RETAINED: Self = Self(DATA_FIRST + 11);
    /// Waits until a node has applied a change of the MQTT routes.
    pub const MQTT_ROUTES: Self = Self(DATA_FIRST + 12);
    /// Streams that carry the Kafka requests of a gateway's clients to a broker.
    pub const KAFKA_TUNNEL: Self = Self(DATA_FIRST + 14);
    /// Probes that show whether large messages pass between two nodes.
    pub const PROBE: Self = Self(DATA_FIRST + 15);
    /// Asks a node to check the object store, and to look for an object there.
    pub const TIER_CHECK: Self = Self(DATA_FIRST + 19);
    /// Notices to the leader of a tiered partition: a corrupt object, a disk that is low on space.
    pub const TIER_UPLOAD: Self = Self(DATA_FIRST + 20);
    /// Requests of operators about partitions, groups and traffic.
    pub const OPERATOR: Self = Self(DATA_FIRST + 21);
    /// The files that a node contributes to a debug bundle.
    pub const DEBUG: Self = Self(DATA_FIRST + 25);
    /// The certificates of a node and of its clients, and those that the node has rejected.
    pub const CERTIFICATES: Self = Self(DATA_FIRST + 26);
    /// Requests of operators to the node that runs a link.
    pub const LINKS: Self = Self(DATA_FIRST + 32);
    /// Reads and writes of the state of Kafka's share groups, sent to the state's coordinator.
    pub const SHARE_STATE: Self = Self(DATA_FIRST + 40);
    /// The wills of a lost node's MQTT clients, and the time of that loss.
    pub const MQTT_WILLS: Self = Self(DATA_FIRST + 48);

    /// The lane that carries this service.
    pub const fn lane(self) -> Lane {
        if self.0 < DATA_FIRST {
            Lane::Control
        } else {
            Lane::Data
        }
    }
}

// === impl Lane ===

impl Lane {
    /// Both lanes.
    pub const ALL: [Self; 2] = [Self::Control, Self::Data];

    /// The lane's name in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Data => "data",
        }
    }
}

// === impl Rejection ===

impl Rejection {
    /// The code of a service that has no streams.
    pub const NO_STREAMS: u16 = u16::MAX;
    /// The code of an answer that is longer than [`crate::BODY_BYTES_MAX`].
    pub const ANSWER_TOO_LARGE: u16 = u16::MAX - 1;

    /// The rejection of a stream by a service that has none.
    pub fn no_streams() -> Self {
        Self {
            code: Self::NO_STREAMS,
            text: "this service does not support streams".to_owned(),
        }
    }
}
