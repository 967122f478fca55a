//! The placements and tunnels through which a gateway reaches the brokers.

use mainstem_record::{BrokerId, PartitionIndex};

use crate::{Acceptor, GatewayView, Placement, TopicRef, core::Core};

impl Core {
    /// Accepts the channels of gateways from now on.
    pub fn serve_tunnels(&self, has_security: bool, accept: Acceptor) {
        self.gateway.serve_tunnels(has_security, accept)
    }

    /// Returns the view for clients of `listener`, or `None` if this node is not a gateway.
    pub fn gateway_view(&self, listener: &str) -> Option<GatewayView> {
        self.gateway.gateway_view(listener)
    }

    /// Returns a partition's id and leader, or `None` if the image has no such partition.
    pub fn placement(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement> {
        self.gateway.placement(topic, index)
    }

    /// Like [`Core::placement`], but looks up an unknown partition in the newest metadata.
    pub async fn placement_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Option<Placement> {
        self.gateway.placement_to_produce(topic, index).await
    }

    /// The brokers that may coordinate groups and transactions.
    pub fn unfenced_brokers(&self) -> Vec<BrokerId> {
        self.gateway.unfenced_brokers()
    }
}
