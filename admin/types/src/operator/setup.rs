//! The request and response types of `export`, `diff` and `apply`.

use std::collections::BTreeMap;

use mainstem_metadata::{ConfigLayers, TopicOrigin, links::LinkSpec};
use serde::{Deserialize, Serialize};

use crate::operator::NewTopic;

/// The topics, configs and links of a cluster as they are stored.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredSetup {
    /// The name of the bootstrap user. `None` without security.
    pub bootstrap_user: Option<String>,
    /// The name of the user who asks.
    pub caller: String,
    /// The distinct defaults of the nodes, beginning with those of this node.
    pub nodes: Vec<NodeDefaults>,
    /// The brokers that have not reported their defaults.
    pub silent_nodes: Vec<i32>,
    /// The broker configs that were set for all nodes.
    pub configs: BTreeMap<String, String>,
    /// This node's `mqtt.created.topic.retention.ms`.
    pub created_topic_retention_ms: i64,
    /// Always true: the Denies of a removed user's roles stay with the name. The command line of
    /// 0.8.0 reads this key.
    pub keeps_role_denies: bool,
    /// The removed users that keep such a Deny, each with its roles that have one.
    #[serde(default)]
    pub removed_with_denies: BTreeMap<String, Vec<String>>,
    /// All topics except the internal ones.
    pub topics: BTreeMap<String, StoredTopic>,
    pub links: BTreeMap<String, StoredLink>,
}

/// The layers of one node that lie below and above the configs of the cluster.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDefaults {
    /// The defaults that the node's own configuration changes, by topic config.
    pub configured: BTreeMap<String, String>,
    /// The broker configs that were set for this node alone.
    pub dynamic: BTreeMap<String, String>,
}

/// A topic, with the configs that users have set apart from those that the broker has chosen.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredTopic {
    pub origin: TopicOrigin,
    pub partitions: usize,
    pub replication_factor: i16,
    /// Whether the topic has the factor that it would get now, or is growing towards that factor.
    pub has_default_replication: bool,
    /// Whether the topic was created automatically, and has the partitions of such a topic.
    pub is_automatic: bool,
    pub configs: ConfigLayers,
}

/// The definition of a link.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLink {
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    pub options: LinkSpec,
}

/// A request to create a topic of a set-up file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclareTopic {
    pub topic: NewTopic,
    /// `Admin` as for `topic create`, `AutoCreated` as for a route, or `DeadLetters`.
    pub origin: TopicOrigin,
    #[serde(default)]
    pub dry_run: bool,
}
