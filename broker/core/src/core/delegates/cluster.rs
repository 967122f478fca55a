//! The administration of the cluster: drains, removals, elections and reassignments.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_env::BoxFuture;
use mainstem_metadata::Image;
use mainstem_record::{BrokerId, Member, PartitionId};

use crate::{
    DrainStatus, Election, LogDir, Quorum, TopicError,
    core::Core,
    rights::{Cluster, Permit, op},
};

impl Core {
    /// Serves `UnregisterBroker`: removes a broker that is permanently gone.
    pub async fn unregister(
        &self,
        permit: Permit<op::Alter, Cluster>,
        id: BrokerId,
    ) -> Result<(), TopicError> {
        self.cluster_admin.unregister(permit, id).await
    }

    /// Whether an operator has started a drain of this node.
    pub fn is_decommissioning(&self) -> bool {
        self.cluster_admin.is_decommissioning()
    }

    /// Records how many MQTT clients this node has, for the progress of a drain.
    pub fn set_mqtt_clients(&self, count: u64) {
        self.cluster_admin.set_mqtt_clients(count)
    }

    /// Waits until an operator has removed this node.
    pub async fn removed(&self) {
        self.cluster_admin.removed().await
    }

    /// Starts or cancels the drain of a broker.
    pub fn set_draining(
        &self,
        broker: BrokerId,
        on: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        self.cluster_admin.set_draining(broker, on)
    }

    /// Returns the progress of a node's drain.
    pub fn drain_status(&self, node: BrokerId) -> BoxFuture<'_, Result<DrainStatus, TopicError>> {
        self.cluster_admin.drain_status(node)
    }

    /// Checks the preconditions of [`Core::remove_node`], except that the node is drained.
    pub fn check_removal(&self, node: BrokerId) -> BoxFuture<'_, Result<Member, TopicError>> {
        self.cluster_admin.check_removal(node)
    }

    /// Removes a drained or offline node from the metadata and from the quorum.
    pub fn remove_node(
        &self,
        node: BrokerId,
        force: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        self.cluster_admin.remove_node(node, force)
    }

    /// Returns the address that MQTT clients of `listener` should connect to instead of this node.
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        self.cluster_admin.server_reference(listener, turn)
    }

    /// Waits until this node's image holds all committed metadata, and returns the image.
    pub async fn newest_image(self: &Arc<Self>) -> Result<Arc<Image>, TopicError> {
        self.cluster_admin.newest_image().await
    }

    /// Like [`Self::newest_image`], but shares the round trip with other callers, and returns false
    /// after two seconds. A client may be told that an offset or an epoch does not exist only after
    /// this check, because a replaced leader does not know those of its successor.
    pub fn has_current_metadata(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.node.has_current_metadata())
    }

    /// Elects leaders, and waits for the results until `give_up` completes.
    pub async fn elect_leaders(
        self: &Arc<Self>,
        election: Election,
        partitions: &[PartitionId],
        give_up: impl Future<Output = ()>,
    ) -> Result<BTreeMap<PartitionId, Result<(), TopicError>>, TopicError> {
        self.cluster_admin
            .elect_leaders(election, partitions, give_up)
            .await
    }

    /// Describes the data directory (`DescribeLogDirs`).
    pub async fn log_dir(&self) -> LogDir {
        self.cluster_admin.log_dir().await
    }

    /// Asks the metadata leader for the state of the quorum (`DescribeQuorum`).
    pub fn quorum(&self) -> BoxFuture<'_, Result<Quorum, TopicError>> {
        self.cluster_admin.quorum()
    }

    /// Starts a reassignment of each partition to the given replicas.
    pub fn reassign(
        &self,
        targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>,
    ) -> BoxFuture<'_, Result<Vec<Result<(), TopicError>>, TopicError>> {
        self.cluster_admin.reassign(targets)
    }
}
