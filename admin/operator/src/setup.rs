//! Serves `export`, `diff` and `apply` with what the other listings and changes lack: the origins
//! of topics and of their configs, a topic that starts with the broker's choices for MQTT, and a wait
//! for all nodes.

use std::collections::BTreeMap;

use mainstem_admin_types::{
    common::Error,
    operator::{AlterTopic, DeclareTopic, NodeDefaults, StoredLink, StoredSetup, StoredTopic},
};
use mainstem_broker_core::{
    Caller, NewTopicRequest, TopicError,
    query::fanout,
    topics::{self, Replicas, configs::choices},
};
use mainstem_broker_security::Resource;
use mainstem_config::topic_keys;
use mainstem_metadata::{Image, MIN_INSYNC_CONFIG, Topic, TopicOrigin};

use super::{
    Operator,
    rpc::{Answer, Request, unexpected},
};

/// The replication factor of a topic that names none, if there are enough brokers.
const REPLICAS_USUAL: usize = 3;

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
            created_topic_retention_ms: config.mqtt.created_topic_retention_ms,
            keeps_role_denies: true,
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
