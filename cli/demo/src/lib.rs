//! Simulated fleets of devices: the clients of `mainstem demo`, and the load of `mainstem bench`.
//!
//! Both use the links' MQTT and Kafka clients over real sockets. This crate starts no node: the
//! binary starts the demo's node with the settings that [`demo`] chooses.

pub mod bench;
pub mod demo;
