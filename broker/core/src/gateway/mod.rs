//! The parts that a gateway needs for the Kafka protocol: the cluster as the gateway's clients see
//! it ([`view`]), byte streams to the brokers ([`tunnel`]), and reads through tails ([`fetch`]).

pub(crate) mod fence;
pub(crate) mod fetch;
pub mod tunnel;
pub(crate) mod view;
