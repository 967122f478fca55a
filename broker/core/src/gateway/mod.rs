//! The parts that a gateway needs for the Kafka protocol: the cluster as the gateway's clients see
//! it ([`view`]), byte streams to the brokers ([`tunnel`]), and reads through tails ([`fetch`]).

pub(crate) mod fence;
pub(crate) mod fetch;
pub mod tunnel;
pub(crate) mod view;

use std::sync::Arc;

use crate::{node::LocalNode, partition::Partitions, routing::Routing};

/// Places partitions on gateways, follows partitions for a gateway's consumers, and accepts the
/// tunnels of gateways at a broker.
pub struct Gateway {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) routing: Arc<Routing>,
}
