//! The wiring of a node: what is started, with which options, in which order, and how it drains.
//!
//! The binary, the simulation and the test harnesses all start a node through [`Node::start`], each
//! with an [`Env`](mainstem_env::Env) and a metadata store of its own. What belongs to a process
//! is left to the binary: the command line, signals, the data directory's lock and admin HTTP.

mod node;

pub use mainstem_http_client as http_client;
pub use mainstem_mosquitto as mosquitto;
pub use mainstem_process::addresses::{ClientAddresses, KafkaAddress, MqttAddress};
pub use node::{Listeners, Node, NodeDeps, StartError, unusable_files};
