//! The request-response transport between the nodes of the metadata quorum, with opaque bodies.
//!
//! The binary uses [`PeersTransport`], and tests use a network in memory. The transport handles
//! authentication, framing and the size limit of a frame. [`crate::raft`] and [`crate::cluster`]
//! interpret the bodies, and decide whether a sender may make a request.

mod peers;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_record::BrokerId;
use uuid::Uuid;

pub use self::peers::PeersTransport;
use crate::{FeatureLevel, raft::PublishedImage};

/// The maximum size of a request or response body. Every transport must support this size.
pub const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The class of a request, which decides which requests queue behind each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Votes, pre-votes and heartbeats.
    Vote,
    /// Entries of the log.
    Append,
    /// Chunks of snapshots: large and not urgent.
    Snapshot,
    /// Commands and reads that are forwarded to the leader.
    Propose,
    /// Requests about cluster membership.
    Join,
}

/// Connections to the other nodes. Ordering between calls is not needed.
pub trait Transport: Send + Sync {
    /// Sends a request to a node whose address was set by [`Self::set_addresses`]. The transport
    /// must enforce `limit`, and may count it from the last progress of the transfer.
    fn call(
        &self,
        to: BrokerId,
        purpose: Purpose,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>>;
    /// Sends a request to whichever node listens at `address` (`host:port`).
    fn ask<'a>(
        &'a self,
        address: &'a str,
        purpose: Purpose,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;
    /// Passes all further requests to `handler`.
    fn serve(&self, handler: Arc<dyn Handler>);
    /// Sets this node's cluster id once the id is known. Nodes of other clusters are then rejected.
    fn set_cluster_id(&self, cluster_id: &str);
    /// Replaces the addresses of the other nodes.
    fn set_addresses(&self, addresses: BTreeMap<BrokerId, String>);
    /// Reports the feature level of this node's image, which may change how nodes connect.
    fn set_feature_level(&self, _level: FeatureLevel) {}
}

/// Reports the image's feature level to `transport`, until the level is the latest or the image is
/// dropped. The task keeps neither of the two alive.
pub(crate) fn report_feature_levels(
    env: &Env,
    published: &Arc<PublishedImage>,
    transport: &Arc<dyn Transport>,
) {
    let mut versions = published.versions();
    let published = Arc::downgrade(published);
    let transport = Arc::downgrade(transport);

    env.spawn("metadata-level", async move {
        while versions.changed().await.is_ok() {
            let Some((published, transport)) = published.upgrade().zip(transport.upgrade()) else {
                return;
            };

            let level = published.image().feature_level;
            transport.set_feature_level(level);
            if level >= FeatureLevel::LATEST {
                return;
            }
        }
    });
}

/// Answers requests.
pub trait Handler: Send + Sync {
    /// Returns the response to `body`, or a human-readable reason for the rejection.
    fn call(&self, from: PeerName, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>>;
}

/// The sender of a request, as the transport has authenticated it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerName {
    pub node: BrokerId,
    /// The id of the sender's data directory.
    pub directory_id: Uuid,
}

/// The reason why a request has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was not sent.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The request may have been served, or may yet be.
    #[error("request timed out or the connection was lost")]
    OutcomeUnknown,
    /// The receiver rejected the request, and did nothing.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The two nodes are incompatible: the cluster, secret or version differs, or both have the
    /// same node id. Nothing was done, and a retry does not help.
    #[error("{0}")]
    Never(String),
    /// Another process is connected under this node id. Nothing was done. The error lasts until
    /// that process's connections close.
    #[error("duplicate node id: node {0} is already connected with a different data directory")]
    Duplicate(BrokerId),
    /// The address is this node's own.
    #[error("the address belongs to this node")]
    Myself,
}
