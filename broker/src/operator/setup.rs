//! Serves `export`, `diff` and `apply` with what the other listings and changes lack: the origins
//! of topics and of their configs, a topic that starts with the broker's choices for MQTT, and a wait
//! for all nodes.

use std::collections::BTreeMap;

use mainstem_broker_core::{
    Caller, NewTopicRequest, TopicError,
    query::{common::Error, fanout},
    topics::{self, Replicas, configs::choices},
};
use mainstem_broker_security::Resource;
use mainstem_config::topic_keys;
use mainstem_metadata::{
    ConfigLayers, FeatureLevel, Image, MIN_INSYNC_CONFIG, Topic, TopicOrigin, links::LinkSpec,
};
use serde::{Deserialize, Serialize};

use super::{
    Operator,
    api::{AlterTopic, NewTopic},
    rpc::{Answer, Request, unexpected},
};

/// The replication factor of a topic that names none, if there are enough brokers.
const REPLICAS_USUAL: usize = 3;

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
    /// This node's `mqtt.created.topic.retention.ms`. `None` from a node of an older release.
    pub created_topic_retention_ms: Option<i64>,
    /// Whether the Denies of a removed user's roles stay with the name, as they do from feature
    /// level 8.
    #[serde(default)]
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

impl Operator {
    /// Returns the newest set-up. Afterwards this node's listings are up to date too.
    ///
    /// # Errors
    /// [`Error::Denied`] unless the caller is a super user, or [`Error::Unavailable`].
    pub async fn stored_setup(&self, caller: &Caller) -> Result<StoredSetup, Error> {
        self.check_super_user(caller)?;
        Box::pin(self.catch_up()).await?;

        let image = self.core().image();
        let config = &self.core().config;
        let (nodes, silent_nodes) = Box::pin(self.node_defaults(&image)).await;
        let topics = image
            .topics_by_id
            .values()
            .filter(|topic| !topic.internal)
            .map(|topic| (topic.name.clone(), self.stored_topic(&image, topic)));
        let links = image.links.iter().map(|(name, link)| {
            let options = link.spec.clone();
            let paused = link.paused;
            (name.clone(), StoredLink { paused, options })
        });
        let security = self.0.broker.security();

        Ok(StoredSetup {
            bootstrap_user: security.map(|_| config.security.bootstrap_user.clone()),
            caller: caller.principal.name().to_owned(),
            nodes,
            silent_nodes,
            configs: image.broker_configs.clone().into_iter().collect(),
            created_topic_retention_ms: Some(config.mqtt.created_topic_retention_ms),
            keeps_role_denies: image.feature_level >= FeatureLevel::V8,
            removed_with_denies: security
                .map(|enabled| enabled.users().removed_with_denies())
                .unwrap_or_default(),
            topics: topics.collect(),
            links: links.collect(),
        })
    }

    pub(super) fn configured_defaults(&self) -> BTreeMap<String, String> {
        let config = &self.core().config;
        let changed = topic_keys().iter().filter_map(|key| {
            let value = match key.name {
                // An explicit 1 differs from the default, under which the broker chooses.
                MIN_INSYNC_CONFIG => config.configured_value_of(key.name),
                name => config.topic.changed_value_of(name),
            };
            Some((key.name.to_owned(), value?))
        });
        changed.collect()
    }

    /// Returns the distinct defaults of the nodes, and the brokers that have not answered. Those are
    /// listed with the configuration of this node.
    async fn node_defaults(&self, image: &Image) -> (Vec<NodeDefaults>, Vec<i32>) {
        let asked = fanout::ask_all(&self.0, Request::TopicDefaults).await;
        let answers = BTreeMap::from_iter(asked.answered);

        let nodes = image
            .brokers
            .values()
            .filter(|node| node.roles.serves_clients() && !node.lost);
        let others = image
            .brokers
            .values()
            .filter(|node| node.stays() && node.id != self.core().node_id());
        let mut silent = Vec::from_iter(others.map(|node| node.id.0));
        silent.retain(|id| !matches!(answers.get(id), Some(Answer::TopicDefaults(_))));

        let mut distinct = Vec::new();
        for id in [self.core().node_id()]
            .into_iter()
            .chain(nodes.map(|node| node.id))
        {
            let configured = match answers.get(&id.0) {
                Some(Answer::TopicDefaults(configured)) => configured.clone(),
                _ => self.configured_defaults(),
            };
            let dynamic = image
                .per_broker_configs
                .get(&id)
                .cloned()
                .unwrap_or_default();
            let node = NodeDefaults {
                configured,
                dynamic: dynamic.into_iter().collect(),
            };
            if !distinct.contains(&node) {
                distinct.push(node);
            }
        }
        (distinct, silent)
    }

    fn stored_topic(&self, image: &Image, topic: &Topic) -> StoredTopic {
        let kafka = &self.core().config.kafka;
        let brokers = image.brokers.values().filter(|broker| broker.stays());
        let usual = usize::try_from(kafka.default_replication_factor)
            .unwrap_or_else(|_| brokers.count().clamp(1, REPLICAS_USUAL));
        let factor = usize::try_from(topic.replication_factor).unwrap_or(0);
        let configs = choices::layers_for_backup(self.core(), image, topic);
        let is_for_mqtt = configs.chosen.contains_key("retention.ms");
        let first_partitions = if is_for_mqtt { 1 } else { kafka.num_partitions };
        let is_of_broker = topic.origin != TopicOrigin::Admin;
        StoredTopic {
            origin: topic.origin,
            partitions: topic.partitions.len(),
            replication_factor: topic.replication_factor,
            has_default_replication: factor == usual || (is_of_broker && factor < usual),
            is_automatic: is_of_broker
                && usize::try_from(first_partitions) == Ok(topic.partitions.len()),
            configs,
        }
    }

    /// Creates a topic. Unless its origin is `Admin`, the topic has the broker's choices for MQTT
    /// below its own configs.
    ///
    /// # Errors
    /// As [`Operator::create_topic`], or [`Error::Denied`] unless the caller is a super user.
    pub async fn declare_topic(&self, caller: &Caller, asked: DeclareTopic) -> Result<(), Error> {
        self.check_super_user(caller)?;
        let DeclareTopic {
            topic,
            origin,
            dry_run,
        } = asked;
        if matches!(origin, TopicOrigin::Internal | TopicOrigin::Mqtt) {
            let text = "the origin must be Admin, AutoCreated or DeadLetters";
            return Err(Error::Invalid(text.to_owned()));
        }

        let request = NewTopicRequest {
            name: topic.name.clone(),
            partitions: topic.partitions.unwrap_or(-1),
            replication_factor: topic.replication_factor.unwrap_or(-1),
            assignments: Vec::new(),
            configs: Self::plain_configs(topic.configs.clone())?,
        };
        let checking = self
            .0
            .broker
            .kafka()
            .create_topics(caller, vec![request], true);
        Box::pin(checking).await.pop().ok_or_else(unexpected)??;

        if dry_run {
            return Ok(());
        }
        if origin == TopicOrigin::Admin {
            return Box::pin(self.create_topic(caller, topic)).await.map(drop);
        }

        let mut configs = choices::for_mqtt(&self.core().config.mqtt);
        // These configs decide whether MQTT reaches the topic, and must hold from the start.
        let mut first = topic.configs.clone();
        first.retain(|key, _| matches!(key.as_str(), "mqtt.access" | "cleanup.policy"));
        configs.extend(first);
        let new = topics::NewTopic {
            name: topic.name.clone(),
            partitions: topic.partitions.unwrap_or(1),
            replicas: topic
                .replication_factor
                .map_or(Replicas::Default, Replicas::Count),
            origin,
            configs,
        };

        let has_won = |created: &Topic| created.origin == origin;
        if !has_won(&*self.core().topic_admin.ensure_topic(new).await?) {
            let text = format!("a client has just created the topic '{}'", topic.name);
            return Err(Error::Conflict(text));
        }
        self.audit(caller, "create-topic", Resource::Topic(&topic.name));

        if !topic.configs.is_empty() {
            let alter = AlterTopic {
                name: topic.name,
                set: topic.configs,
                unset: Vec::new(),
                dry_run: false,
            };
            Box::pin(self.alter_topic(caller, alter)).await?;
        }
        Ok(())
    }

    /// Waits until all committed changes of the metadata and of users hold on every live node.
    ///
    /// # Errors
    /// [`Error::Denied`] unless the caller is a super user, or [`Error::Unavailable`] if a node does
    /// not confirm.
    pub async fn sync_nodes(&self, caller: &Caller) -> Result<(), Error> {
        self.check_super_user(caller)?;
        let image = self.core().cluster_admin.newest_image().await?;
        let live = image
            .brokers
            .values()
            .filter(|node| node.roles.serves_clients() && !node.fenced && !node.lost);
        let requests = Vec::from_iter(live.map(|node| (node.id, Request::CatchUp)));
        let answers = fanout::ask_each(&self.0, requests).await;
        answers.unreachable.first().map_or(Ok(()), |missing| {
            Err(Error::Unavailable(format!(
                "node {} has not confirmed that it is up to date: {}",
                missing.node, missing.error
            )))
        })
    }

    /// Puts all committed changes of the metadata and of users into force on this node.
    pub(super) async fn catch_up(&self) -> Result<(), TopicError> {
        self.core().cluster_admin.newest_image().await?;
        if let Some(security) = self.0.broker.security() {
            security.users().refresh().await?;
            security.authorizer().refresh();
        }
        Ok(())
    }

    /// Rejects other users, whose listings may omit topics.
    pub(super) fn check_super_user(&self, caller: &Caller) -> Result<(), Error> {
        match self.0.broker.security() {
            Some(security) if !security.authorizer().is_super_user(&caller.principal) => {
                security.audit().denied(caller, "alter", &"the set-up");
                let text = "only a super user may export, compare or apply the set-up";
                Err(Error::Denied(text.to_owned()))
            }
            _ => Ok(()),
        }
    }
}
