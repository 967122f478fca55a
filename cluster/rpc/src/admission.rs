//! Admission of connections after the handshake. A node id may have only one data directory, all
//! nodes must belong to one cluster, TLS may be required, and the number of connections is limited.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::{HandshakeError, connection::Side, handshake::Identity};

/// The most connections accepted from one node. A node needs one for each of the two lanes, and a
/// temporary one for a call by address. Any more are left over from before a network partition, so
/// the oldest is closed.
pub const ACCEPTED_PER_NODE_MAX: usize = 8;
/// The most connections with all nodes together.
pub const CONNECTIONS_MAX: usize = 1024;

/// All connections that passed the handshake, and this node's cluster id.
#[derive(Debug, Default)]
pub(crate) struct Admissions {
    inner: Mutex<AdmissionTable>,
}

#[derive(Debug, Default)]
struct AdmissionTable {
    cluster_id: String,
    requires_tls: bool,
    nodes: BTreeMap<BrokerId, Node>,
    count: usize,
}

#[derive(Debug)]
struct Node {
    directory_id: Uuid,
    /// The node's connections by id. Ids increase, so the first is the oldest.
    connections: BTreeMap<u64, Entry>,
}

#[derive(Debug)]
struct Entry {
    cluster_id: String,
    side: Side,
    has_tls: bool,
    closing: CancellationToken,
}

/// The slot of one admitted connection, which is freed on drop.
#[derive(Debug)]
pub(crate) struct Admission {
    admissions: Arc<Admissions>,
    node: BrokerId,
    id: u64,
    /// Cancelled when the connection should close.
    pub(crate) closing: CancellationToken,
}

// === impl Admissions ===

impl Admissions {
    pub(crate) fn cluster_id(&self) -> String {
        self.inner.lock().cluster_id.clone()
    }

    /// Sets the cluster id, and closes the connections with nodes of other clusters.
    pub(crate) fn set_cluster_id(&self, cluster_id: &str) {
        let mut inner = self.inner.lock();
        cluster_id.clone_into(&mut inner.cluster_id);
        for entry in inner
            .nodes
            .values()
            .flat_map(|node| node.connections.values())
        {
            if is_other(&entry.cluster_id, cluster_id) {
                entry.closing.cancel();
            }
        }
    }

    pub(crate) fn requires_tls(&self) -> bool {
        self.inner.lock().requires_tls
    }

    /// Closes the connections without TLS, and admits no more of them.
    pub(crate) fn require_tls(&self) {
        let mut inner = self.inner.lock();
        inner.requires_tls = true;
        for entry in inner
            .nodes
            .values()
            .flat_map(|node| node.connections.values())
        {
            if !entry.has_tls {
                entry.closing.cancel();
            }
        }
    }

    /// Admits a connection. Fails for another cluster, a duplicate node id, too many connections, or
    /// plain text where TLS is required.
    pub(crate) fn admit(
        self: &Arc<Self>,
        identity: &Identity,
        side: Side,
        id: u64,
        has_tls: bool,
    ) -> Result<Admission, HandshakeError> {
        let mut inner = self.inner.lock();
        // TLS may have become required since the handshake began.
        if inner.requires_tls && !has_tls {
            return Err(HandshakeError::PeerWithoutTls);
        }
        // The cluster id may have become known since the handshake began.
        if is_other(&identity.cluster_id, &inner.cluster_id) {
            return Err(HandshakeError::Cluster {
                ours: inner.cluster_id.clone(),
                theirs: identity.cluster_id.clone(),
            });
        }
        if inner.count >= CONNECTIONS_MAX {
            return Err(HandshakeError::TooMany);
        }

        let node = inner.nodes.entry(identity.node).or_insert_with(|| Node {
            directory_id: identity.directory_id,
            connections: BTreeMap::new(),
        });
        if node.directory_id != identity.directory_id {
            return Err(HandshakeError::Duplicate {
                node: identity.node,
            });
        }

        let accepted = || {
            node.connections
                .values()
                .filter(|entry| entry.side == Side::Accepted && !entry.closing.is_cancelled())
        };
        if side == Side::Accepted
            && accepted().count() >= ACCEPTED_PER_NODE_MAX
            && let Some(oldest) = accepted().next()
        {
            oldest.closing.cancel();
        }

        let closing = CancellationToken::new();
        let entry = Entry {
            cluster_id: identity.cluster_id.clone(),
            side,
            has_tls,
            closing: closing.clone(),
        };
        node.connections.insert(id, entry);
        inner.count += 1;

        Ok(Admission {
            admissions: Arc::clone(self),
            node: identity.node,
            id,
            closing,
        })
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        let inner = self.inner.lock();
        for entry in inner
            .nodes
            .values()
            .flat_map(|node| node.connections.values())
        {
            entry.closing.cancel();
        }
    }
}

/// Whether both cluster ids are known and differ.
fn is_other(one: &str, other: &str) -> bool {
    !one.is_empty() && !other.is_empty() && one != other
}

// === impl Admission ===

impl Admission {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut inner = self.admissions.inner.lock();
        let Some(node) = inner.nodes.get_mut(&self.node) else {
            return;
        };
        let is_gone = node.connections.remove(&self.id).is_some();
        if node.connections.is_empty() {
            inner.nodes.remove(&self.node);
        }
        inner.count -= usize::from(is_gone);
    }
}
