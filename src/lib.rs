//! The wiring of a node: the components, their options, and the order of start and drain.
//!
//! The binary, the simulation and the test harnesses all start a node through [`Node::start`], each
//! with a different [`Env`](mainstem_env::Env) and metadata store. Process-level concerns are left
//! to the binary: the command line, signals, the data directory's lock and admin HTTP.

mod node;

pub use mainstem_process::addresses::{ClientAddresses, KafkaAddress, MqttAddress};
pub use node::{Listeners, Node, NodeDeps, StartError, Stopped, unusable_files};
