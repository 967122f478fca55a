//! Gateways in the image.
//!
//! A gateway is an entry of [`Image::brokers`] with [`Roles::gateway`]. Like a broker, a gateway
//! has an incarnation and a session, and can be fenced. No segment ever names a gateway, so the
//! entry can be removed.

use mainstem_record::BrokerId;

use crate::image::{Broker, Image, Roles};

// === impl Roles ===

impl Roles {
    /// The roles of a gateway.
    pub const GATEWAY: Self = Self {
        controller: false,
        broker: false,
        gateway: true,
    };

    /// Whether the node has client listeners: a broker or a gateway.
    pub fn serves_clients(self) -> bool {
        self.broker || self.gateway
    }
}

// === impl Image ===

impl Image {
    /// All registered gateways, by id.
    pub fn gateways(&self) -> impl Iterator<Item = &Broker> {
        self.brokers.values().filter(|node| node.roles.gateway)
    }

    /// The gateways that clients may be sent to, by id: not fenced, draining or sidelined.
    pub fn live_gateways(&self) -> impl Iterator<Item = &Broker> {
        self.gateways()
            .filter(|gateway| !gateway.fenced && !gateway.draining && !gateway.has_fault())
    }

    /// The registered gateway with this id.
    pub fn gateway(&self, id: BrokerId) -> Option<&Broker> {
        self.brokers.get(&id).filter(|node| node.roles.gateway)
    }

    /// The number of registered nodes that are neither gateways nor removed.
    pub fn stateful_nodes(&self) -> usize {
        self.brokers
            .values()
            .filter(|node| !node.roles.gateway && !node.removed)
            .count()
    }
}
