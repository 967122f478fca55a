//! What the Kafka protocol needs at a gateway: the cluster as its clients see it ([`view`]), byte
//! streams to the brokers ([`tunnel`]), and reads through tails ([`fetch`]).

pub(crate) mod fence;
pub(crate) mod fetch;
pub mod tunnel;
pub(crate) mod view;
