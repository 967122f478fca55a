//! The cluster as the Kafka clients of a gateway see it, and the brokers behind that view.
//!
//! Gateways are advertised in place of leaders and coordinators, chosen by rendezvous hashing. So
//! all gateways give the same answer for the same image, and a gateway that joins or leaves moves
//! only that gateway's share.

use mainstem_metadata::Image;
use mainstem_record::{BrokerId, PartitionId, PartitionIndex, murmur2};

use super::{Gateway, tunnel::Origin};
use crate::{BrokerEndpoint, ClusterInfo, TopicRef, cluster::brokers::data_brokers, leader_of};

/// The live gateways that have a given listener.
#[derive(Debug, Clone)]
pub struct GatewayView {
    gateways: Vec<BrokerEndpoint>,
}

/// A partition and the broker that really leads the partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    pub partition: PartitionId,
    /// `None` while the partition has no leader.
    pub leader: Option<BrokerId>,
}

/// The finalizer of SplitMix64. Gateways of all releases must use the same function.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

// === impl GatewayView ===

impl GatewayView {
    /// The gateway that is advertised as the leader of a partition.
    pub fn leader(&self, partition: PartitionId) -> Option<&BrokerEndpoint> {
        let (high, low) = partition.topic.0.as_u64_pair();
        self.pick(mix(high ^ mix(low)) ^ u64::from(partition.index.0.cast_unsigned()))
    }

    /// The gateway that is advertised as the coordinator of a group or a transactional id.
    pub fn coordinator(&self, key: &str) -> Option<&BrokerEndpoint> {
        self.pick(murmur2(key.as_bytes()).cast_unsigned().into())
    }

    /// Describes the cluster for Metadata and DescribeCluster responses.
    pub fn cluster(&self, image: &Image) -> ClusterInfo {
        ClusterInfo {
            cluster_id: image.cluster_id.clone(),
            controller: self.pick(0).map_or(BrokerId(-1), |gateway| gateway.id),
            brokers: self.gateways.clone(),
        }
    }

    fn pick(&self, key: u64) -> Option<&BrokerEndpoint> {
        let weight = |id: BrokerId| mix(mix(key) ^ mix(u64::from(id.0.cast_unsigned()) + 1));
        self.gateways
            .iter()
            .max_by_key(|gateway| weight(gateway.id))
    }
}

// === impl Gateway ===

impl Gateway {
    /// Returns the view for clients of `listener`, or `None` if this node is not a gateway.
    pub fn gateway_view(&self, listener: &str) -> Option<GatewayView> {
        if !self.node.is_gateway() {
            return None;
        }

        let mut gateways = self.node.live_gateways(listener);
        if gateways.is_empty() {
            // Clients discard metadata without brokers, so this gateway, which does respond,
            // advertises itself.
            let id = self.node.node_id();
            let image = self.node.image();
            let own = image
                .brokers
                .get(&id)
                .and_then(|me| me.listeners.get(listener));
            gateways.extend(own.map(|endpoint| BrokerEndpoint {
                id,
                host: endpoint.host.clone(),
                port: endpoint.port,
                rack: None,
                fenced: false,
            }));
        }

        Some(GatewayView { gateways })
    }

    /// Whether clients are sent to the address of `origin` for a partition, or to no gateway at all.
    pub(super) fn is_advertised(&self, origin: &Origin, partition: PartitionId) -> bool {
        let gateways = self.node.live_gateways(&origin.listener);
        let view = GatewayView { gateways };
        let own = view
            .gateways
            .iter()
            .find(|gateway| gateway.id == origin.gateway);
        view.leader(partition).is_none_or(|leader| {
            own.is_some_and(|own| own.host == leader.host && own.port == leader.port)
        })
    }

    /// Returns a partition's id and leader, or `None` if the image has no such partition.
    pub fn placement(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement> {
        let image = self.node.image();
        let topic = topic.resolve(&image).ok()?.id;
        let partition = PartitionId { topic, index };
        let leader = leader_of(&image, image.partition(partition)?);
        Some(Placement { partition, leader })
    }

    /// Like [`Self::placement`], but looks up an unknown partition in the newest metadata.
    pub async fn placement_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Option<Placement> {
        self.partitions.topic_to_produce(topic, index).await.ok()?;
        self.placement(topic, index)
    }

    /// The brokers that may coordinate groups and transactions.
    pub fn unfenced_brokers(&self) -> Vec<BrokerId> {
        let image = self.node.image();
        let unfenced = data_brokers(&image).filter(|broker| !broker.fenced);
        unfenced.map(|broker| broker.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;

    use super::*;

    fn leaders(gateways: &[i32]) -> Vec<i32> {
        let endpoint = |id: &i32| BrokerEndpoint {
            id: BrokerId(*id),
            host: String::new(),
            port: 0,
            rack: None,
            fenced: false,
        };
        let gateways = gateways.iter().map(endpoint).collect();
        let view = GatewayView { gateways };
        let topic = TopicId(uuid::Uuid::from_u128(7));
        let ids = (0..3000).map(PartitionIndex);
        let ids = ids.map(|index| PartitionId { topic, index });
        ids.map(|id| view.leader(id).unwrap().id.0).collect()
    }

    #[test]
    fn a_new_gateway_takes_an_even_share_and_nothing_else_moves() {
        let (before, after) = (leaders(&[101, 102]), leaders(&[101, 102, 103]));
        let mut pairs = before.iter().zip(&after);
        assert!(pairs.all(|(old, new)| new == old || *new == 103));
        for id in [101, 102, 103] {
            let share = after.iter().filter(|leader| **leader == id).count();
            assert!((900..1100).contains(&share), "{id} leads {share}");
        }
    }
}
