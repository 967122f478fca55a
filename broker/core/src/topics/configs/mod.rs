//! Configs of topics, brokers and groups.
//!
//! As in Kafka, a topic config takes the value of the first layer that sets the config: the topic,
//! the broker's [`choices`] for it, this broker, the cluster default, the node's configuration, the
//! built-in default. The first four layers are in the metadata, and a request changes exactly one.

mod alter;
pub mod choices;
mod derived;
mod describe;
mod group;
pub mod group_keys;
mod run_time;
pub mod share;
mod static_keys;
pub(super) mod tier;
pub(crate) mod validate;

use std::sync::Arc;

use mainstem_metadata::{Image, TopicOrigin};
use mainstem_record::BrokerId;

use crate::{
    cluster::brokers::data_brokers,
    error_code::ErrorCode,
    node::LocalNode,
    partition::Partitions,
    rights::Resource,
    topics::{REPLICAS_USUAL, TopicError},
};

/// A topic config that Kafka accepts, but describes only if set.
const INTERNAL_SEGMENT_BYTES: &str = "internal.segment.bytes";

/// Describes, validates and alters the configs of topics, brokers and groups.
pub struct ConfigAdmin {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) partitions: Arc<Partitions>,
}

/// The resource whose configs a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigResource {
    /// A topic, by name.
    Topic(String),
    /// A broker, by id in decimal; empty for the default of all brokers.
    Broker(String),
    /// The log levels of a broker, by id in decimal.
    BrokerLogger(String),
    /// A group, by id.
    Group(String),
}

impl ConfigResource {
    /// The resource whose ACLs apply to these configs.
    pub fn governing(&self) -> Resource<'_> {
        match self {
            Self::Topic(name) => Resource::Topic(name),
            Self::Group(id) => Resource::Group(id),
            Self::Broker(_) | Self::BrokerLogger(_) => Resource::Cluster,
        }
    }
}

/// The layer of broker configs that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Cluster,
    Broker(BrokerId),
}

/// The layer that a config's value comes from, numbered as in `DescribeConfigs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigSource {
    /// Set for this topic.
    DynamicTopic = 1,
    /// Set for this broker at run time.
    DynamicBroker = 2,
    /// Set for all brokers at run time.
    DynamicDefaultBroker = 3,
    /// From the node's file, environment or flags.
    StaticBroker = 4,
    /// Built in.
    Default = 5,
    /// A log level.
    DynamicBrokerLogger = 6,
    /// Set for this group.
    DynamicGroup = 8,
}

/// The current state of one config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigEntry {
    pub name: String,
    /// The value in force.
    pub value: Option<String>,
    /// True if the config cannot be changed at run time.
    pub read_only: bool,
    pub source: ConfigSource,
    /// Whether the value is hidden.
    pub sensitive: bool,
    /// Kafka's code for the value's type.
    pub kind: i8,
    /// One line of documentation.
    pub doc: &'static str,
    /// The setting's name, value and source in each layer, in look-up order.
    pub synonyms: Vec<(String, Option<String>, ConfigSource)>,
}

/// An operation on a config (`IncrementalAlterConfigs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlterOp {
    /// Sets the value.
    Set,
    /// Restores the default.
    Delete,
    /// Adds items to a list.
    Append,
    /// Removes items from a list.
    Subtract,
}

// === impl ConfigAdmin ===

impl ConfigAdmin {
    /// Returns the replication factor of a topic whose creator has specified none.
    pub(super) fn usual_replicas(&self, image: &Image, origin: TopicOrigin) -> usize {
        let configured = self.node.config.kafka.default_replication_factor;
        match usize::try_from(configured) {
            Ok(count) if origin != TopicOrigin::Internal => count,
            // Offline brokers count too, because the factor stays fixed afterwards.
            _ => data_brokers(image).count().clamp(1, REPLICAS_USUAL),
        }
    }

    /// Parses the name of a broker resource. As in Kafka, a broker answers only for itself and for
    /// the cluster default.
    fn scope(&self, name: &str) -> Result<Scope, TopicError> {
        let id = self.node.node_id();
        if name.is_empty() {
            return Ok(Scope::Cluster);
        }
        if name.parse() == Ok(id.0) {
            return Ok(Scope::Broker(id));
        }
        let message = format!(
            "unexpected broker id '{name}': expected {} or an empty string",
            id.0
        );
        Err(TopicError::new(ErrorCode::InvalidRequest, message))
    }
}
