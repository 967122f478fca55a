//! [`LocalNode`] is the base that all parts of the core share: the services that the node was
//! started with, and the node's identity and tasks.

use std::{
    str::FromStr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use mainstem_config::{Config, RUN_TIME_KEYS};
use mainstem_env::Env;
use mainstem_log::Log;
use mainstem_metadata::{Image, Metadata};
use mainstem_peers::Peers;
use mainstem_record::{BrokerId, Member, PartitionId, PartitionName, SegmentId};
use mainstem_replication::Replication;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

use crate::{ErrorCode, TopicError, freshness::SharedBarriers, pauses::RoundTrips};

/// The handles of this node's services. The base refers to no part of the core.
pub struct LocalNode {
    pub(crate) env: Env,
    pub(crate) config: Arc<Config>,
    pub(crate) metadata: Metadata,
    pub(crate) log: Log,
    pub(crate) registry: prometheus::Registry,
    pub(crate) replication: Replication,
    /// The connections to other nodes. `None` in a cluster that accepts no other nodes.
    pub(crate) peers: Option<Peers>,
    pub(crate) round_trips: RoundTrips,
    pub(crate) barriers: SharedBarriers,
    /// The tasks that a stopping node waits for.
    pub(crate) tasks: TaskTracker,
    /// Whether the stop was announced.
    pub(crate) is_stopping: AtomicBool,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// Returns a key's dynamic value for this broker or for all brokers, or else the `configured`
/// value.
pub(crate) fn in_force<T: FromStr>(image: &Image, node: BrokerId, name: &str, configured: T) -> T {
    debug_assert!(RUN_TIME_KEYS.contains(&name), "{name} is read-only");
    let dynamic = image.dynamic_config(node, name);
    dynamic
        .and_then(|text| text.parse().ok())
        .unwrap_or(configured)
}

// === impl LocalNode ===

impl LocalNode {
    /// This node's id.
    pub(crate) fn node_id(&self) -> BrokerId {
        BrokerId(self.config.node_id)
    }

    /// This broker's id and incarnation.
    pub(crate) fn me(&self) -> Member {
        self.replication.me()
    }

    /// Whether this node is a gateway.
    pub fn is_gateway(&self) -> bool {
        self.config.cluster.roles.is_gateway()
    }

    /// Whether other nodes may own sessions and lead partitions.
    pub(crate) fn is_cluster(&self) -> bool {
        self.peers.is_some() && self.image().brokers.len() > 1
    }

    /// Returns the current metadata image.
    #[inline]
    pub(crate) fn image(&self) -> Arc<Image> {
        self.metadata.image()
    }

    /// Returns a partition's name for messages. The call allocates, so use it only when a message
    /// is written.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.image().partition_name(id)
    }

    /// Waits up to `limit` for this node's image to reach `version`. Returns false on a timeout.
    pub async fn has_applied(&self, version: u64, limit: Duration) -> bool {
        let mut changes = self.metadata.changes();
        let applied = async {
            while self.image().version < version {
                changes.changed().await.ok()?;
            }
            Some(())
        };
        matches!(self.env.timeout(limit, applied).await, Ok(Some(())))
    }

    /// Returns the effective value of one of [`RUN_TIME_KEYS`] at this node. `configured` is the
    /// value in the node's configuration.
    pub fn in_force<T: FromStr>(&self, name: &str, configured: T) -> T {
        in_force(&self.image(), self.node_id(), name, configured)
    }

    /// Generates a random segment id.
    pub(crate) fn new_segment_id(&self) -> SegmentId {
        SegmentId(Uuid::from_bytes(self.env.random_uuid()))
    }

    /// Spawns a task that a stopping node waits for.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        // The future is boxed first, so that all tasks share one compiled wrapper.
        let future: mainstem_env::BoxFuture<'static, ()> = Box::pin(future);
        self.env.spawn(name, self.tasks.track_future(future));
    }

    /// Runs a change to completion even if the caller is cancelled, because a change of the
    /// metadata must also reach the log.
    pub async fn to_the_end<T: Send + 'static>(
        &self,
        name: &'static str,
        change: impl Future<Output = Result<T, TopicError>> + Send + 'static,
    ) -> Result<T, TopicError> {
        self.env.start(name, change).await.unwrap_or_else(|_| {
            let message = "the node is shutting down";
            Err(TopicError::new(ErrorCode::UnknownServerError, message))
        })
    }

    /// Pauses work that repeats every `interval`. Returns false if the node stops first.
    pub(crate) async fn sleep_unless_stopped(&self, interval: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            () = self.env.sleep_until_tick(interval) => true,
        }
    }
}
