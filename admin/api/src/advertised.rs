//! Finds the advertised addresses under which Kafka clients cannot use a node.

use mainstem_metadata::{Broker, Endpoint, Image};
use mainstem_process::{addresses::KafkaAddress, advertised_names::UncertifiedNames};
use mainstem_record::BrokerId;

use crate::Started;

/// Describes each problem with an address that `node` advertises.
pub(super) fn problems(node: &Started) -> Vec<String> {
    let Some(addresses) = &node.addresses.clients else {
        return Vec::new();
    };

    let mut found = Vec::new();
    if let Some(names) = UncertifiedNames::find(&node.config, addresses, &node.tls) {
        found.push(names.describe());
    }

    // Gateways may share an address, because each of them serves every partition.
    if node.config.cluster.roles.is_broker() {
        let image = node.core.image();
        for kafka in &addresses.kafka {
            found.extend(shared_address(&image, node.core.node_id(), kafka));
        }
    }
    found
}

/// Names another running broker that advertises the same address as the broker `own`. A stopped
/// broker does not count, because its replacement may have taken its address.
fn shared_address(image: &Image, own: BrokerId, kafka: &KafkaAddress) -> Option<String> {
    let address = &kafka.advertised;
    let is_same = |endpoint: &Endpoint| {
        endpoint.port == address.port && endpoint.host.eq_ignore_ascii_case(&address.host)
    };
    let is_running = |broker: &Broker| broker.roles.broker && !broker.fenced && !broker.lost;

    let other = image
        .brokers
        .values()
        .filter(|broker| broker.id != own && is_running(broker))
        .find(|broker| broker.listeners.values().any(is_same))?;
    Some(format!(
        "node {} advertises {address} too, so Kafka clients cannot reach the leader of a partition; \
         advertise a different address for each broker",
        other.id
    ))
}
