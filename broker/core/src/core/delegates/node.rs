//! This node's identity, tasks, view of the metadata and standing in the cluster.

use std::{str::FromStr, sync::Arc, time::Duration};

use mainstem_metadata::{Image, MetadataError};
use mainstem_record::{BrokerId, Member, PartitionId, PartitionIndex, PartitionName};

use crate::{BrokerEndpoint, ClusterInfo, LeaderHint, TopicError, TopicRef, core::Core};

impl Core {
    /// Returns a broker's endpoint for `listener`.
    pub fn endpoint(&self, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
        self.node.endpoint(listener, id)
    }

    /// Returns the gateways that clients of `listener` may be sent to, ordered by id.
    pub fn live_gateways(&self, listener: &str) -> Vec<BrokerEndpoint> {
        self.node.live_gateways(listener)
    }

    /// Describes the cluster for the clients of `listener`.
    pub fn cluster(&self, listener: &str) -> ClusterInfo {
        self.node.cluster(listener)
    }

    /// Returns a partition's leader and leader epoch, or `None` if there is no such partition.
    pub fn leader_hint(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint> {
        self.node.leader_hint(topic, index)
    }

    /// This broker's id and incarnation.
    pub fn me(&self) -> Member {
        self.node.me()
    }

    /// Waits up to `limit` for this node's image to reach `version`.
    pub async fn has_applied(&self, version: u64, limit: Duration) -> bool {
        self.node.has_applied(version, limit).await
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.node.image()
    }

    /// Returns a partition's name for messages.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.node.partition_name(id)
    }

    /// Whether this node is a gateway.
    pub fn is_gateway(&self) -> bool {
        self.node.is_gateway()
    }

    /// This node's id.
    pub fn node_id(&self) -> BrokerId {
        self.node.node_id()
    }

    /// Spawns a task that [`Core::close`] waits for.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.node.spawn(name, future)
    }

    /// Runs a change to completion even if the caller is cancelled, because a change of the
    /// metadata must also reach the log.
    pub async fn to_the_end<T: Send + 'static>(
        &self,
        name: &'static str,
        change: impl Future<Output = Result<T, TopicError>> + Send + 'static,
    ) -> Result<T, TopicError> {
        self.node.to_the_end(name, change).await
    }

    /// Returns the effective value of one of `RUN_TIME_KEYS` at this node.
    pub fn in_force<T: FromStr>(&self, name: &str, configured: T) -> T {
        self.node.in_force(name, configured)
    }

    /// Waits until the cluster has expelled this process. See `Metadata::expelled`.
    pub async fn expelled(&self) -> MetadataError {
        self.metadata.expelled(self.replication.me()).await
    }

    /// Waits until this node must restart, because it may have missed deletions of users, sessions
    /// or retained messages during a long absence.
    pub async fn outdated(&self) {
        self.outdated.cancelled().await
    }

    /// Records that all data is synced, so that the next start can trust the log. Call this after
    /// [`Core::close`], and only if the log has closed without an error.
    pub async fn note_clean_stop(&self) {
        self.replication.note_clean_stop().await;
    }

    /// Durably records a failed sync of the log, if there was one, so that the next start does not
    /// trust the log.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), MetadataError> {
        self.replication.note_disk_failure().await
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.replication.has_lost_controller()
    }

    /// Whether this node is fenced, or may have been fenced unknowingly.
    pub fn may_be_fenced(&self) -> bool {
        self.replication.may_be_fenced()
    }

    /// Whether this node is cut off from the cluster. That is the case if the node reaches neither
    /// a controller nor any other node, and leads no partition that can commit alone. It is also
    /// the case if a stalled or failed disk keeps the node from following the metadata.
    pub fn is_isolated(&self) -> bool {
        self.replication.is_isolated()
    }
}
