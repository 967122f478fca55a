//! The metadata commands that create, grow and delete topics.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_env::BoxFuture;
use mainstem_metadata::{
    ApplyError, Command, ConfigLayers, FeatureLevel, Image, MIN_INSYNC_CONFIG, NewSegment,
    PRESENCE_TOPIC, ProposeError, SegmentFlush, Topic, TopicOrigin,
};
use mainstem_record::{BrokerId, TopicId};
use mainstem_replication::NewPartitions;
use uuid::Uuid;

use super::{
    TopicAdmin, TopicError, TopicRef,
    changes::{Committed, partition_ids},
    configs::tier::REMOTE_STORAGE,
    limits,
};
use crate::{cluster::brokers::data_brokers, error_code::ErrorCode, partition::policies::flush_of};

/// The default replication factor of a topic, if there are enough brokers.
pub(crate) const REPLICAS_USUAL: usize = 3;

/// The default `min.insync.replicas` of a topic with [`REPLICAS_USUAL`] or more replicas.
pub(crate) const MIN_INSYNC_USUAL: usize = 2;

/// The maximum number of placement attempts. A placement is repeated if a broker's session has
/// ended meanwhile.
pub(super) const PLACEMENTS_MAX: usize = 3;

/// The choice of the brokers that hold a new topic's partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Replicas {
    /// `default.replication.factor` brokers, chosen by load.
    Default,
    /// This many brokers, chosen by load.
    Count(i16),
    /// The listed brokers for each partition. The first live broker leads.
    Assigned(Vec<Vec<BrokerId>>),
}

/// A validated topic for the broker to create.
pub struct NewTopic {
    pub name: String,
    /// The number of partitions.
    pub partitions: i32,
    pub replicas: Replicas,
    /// The cause of the topic's creation.
    pub origin: TopicOrigin,
    /// The configs that override the broker's defaults.
    pub configs: BTreeMap<String, String>,
}

/// A validated request to add partitions to a topic.
pub(super) struct Growth {
    pub(super) topic: Arc<Topic>,
    pub(super) present: i32,
    pub(super) total: i32,
    pub(super) replicas: Replicas,
}

/// Returns the `min.insync.replicas` that the broker chooses for a topic. The result
/// is two if `factor` is three or more and the cluster has no default, and otherwise `None`.
pub(crate) fn usual_min_insync(image: &Image, factor: i16) -> Option<String> {
    let is_usual = usize::try_from(factor).is_ok_and(|factor| factor >= REPLICAS_USUAL);
    let is_open = !image.broker_configs.contains_key(MIN_INSYNC_CONFIG);
    (is_usual && is_open).then(|| MIN_INSYNC_USUAL.to_string())
}

/// Whether a placement was rejected because of an outdated broker, so that a new placement may
/// succeed.
pub(super) fn is_outdated(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::Apply(ApplyError::Fenced { .. } | ApplyError::UnknownBroker { .. })
    )
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Returns the number of replicas per partition.
    pub(super) fn replication_factor(
        &self,
        image: &Image,
        replicas: &Replicas,
        origin: TopicOrigin,
    ) -> i16 {
        let count = match replicas {
            Replicas::Default => self.config_admin.usual_replicas(image, origin),
            Replicas::Count(count) => return *count,
            Replicas::Assigned(assigned) => assigned.first().map_or(0, Vec::len),
        };
        i16::try_from(count).unwrap_or(i16::MAX)
    }

    /// Rejects a replication factor above the number of brokers.
    pub(super) fn check_replication_factor(
        &self,
        image: &Image,
        factor: i16,
    ) -> Result<(), TopicError> {
        let brokers = data_brokers(image).count();
        if usize::try_from(factor).is_ok_and(|factor| (1..=brokers.max(1)).contains(&factor)) {
            return Ok(());
        }
        let message = format!(
            "replication factor {factor} must be between 1 and the number of brokers ({brokers})"
        );
        Err(TopicError::new(
            ErrorCode::InvalidReplicationFactor,
            message,
        ))
    }

    /// Rejects a topic that does not fit into the cluster together with `pending` more partitions.
    pub(super) fn check_room(
        &self,
        image: &Image,
        new: &NewTopic,
        pending: usize,
    ) -> Result<(), TopicError> {
        let is_counted = limits::is_counted(&new.name, new.origin == TopicOrigin::Internal);
        // If another request has created the topic first, the caller must learn that the topic
        // exists.
        if !is_counted || image.topic(&new.name).is_some() {
            return Ok(());
        }
        let count = usize::try_from(new.partitions).unwrap_or(0);
        self.check_cluster_partitions(image, pending + count)
    }

    /// Places the first segments of new partitions.
    pub(super) fn first_segments(
        &self,
        count: i32,
        factor: i16,
        replicas: &Replicas,
        flush: SegmentFlush,
    ) -> Result<Vec<NewSegment>, TopicError> {
        if let Replicas::Assigned(assigned) = replicas {
            let segments = assigned.iter().map(|replicas| NewSegment {
                id: self.node.new_segment_id(),
                replicas: replicas.clone(),
                leader: None,
                flush,
            });
            return Ok(segments.collect());
        }
        let placed = self.node.replication.place(NewPartitions {
            count: usize::try_from(count).unwrap_or(0),
            replication_factor: usize::try_from(factor).unwrap_or(0),
            flush,
        });
        placed.map_err(|error| {
            TopicError::new(ErrorCode::InvalidReplicationFactor, error.to_string())
        })
    }

    /// Returns the initial configs of a new topic.
    pub(super) fn first_configs(&self, image: &Image, new: &NewTopic, factor: i16) -> ConfigLayers {
        // As in Kafka, an internal topic shows its cleanup policy and segment size as its own. The
        // broker chooses no `mqtt.access` for a new topic.
        let mut layers = ConfigLayers::split(new.configs.clone(), |name, _| {
            new.origin != TopicOrigin::Admin
                && !matches!(name, "cleanup.policy" | "segment.bytes" | "mqtt.access")
        });

        if let Some(min_insync) = usual_min_insync(image, factor) {
            layers
                .chosen
                .entry(MIN_INSYNC_CONFIG.to_owned())
                .or_insert(min_insync);
        }
        if !new.configs.contains_key(REMOTE_STORAGE) && self.config_admin.tiers_new_topic(new) {
            layers
                .chosen
                .insert(REMOTE_STORAGE.to_owned(), "true".to_owned());
        }

        layers
    }

    /// Creates a topic in the metadata. Fails with [`ErrorCode::TopicAlreadyExists`] if the name is
    /// taken.
    pub(super) async fn commit_topic(&self, new: NewTopic) -> Result<Committed, TopicError> {
        let id = TopicId(Uuid::from_bytes(self.node.env.random_uuid()));
        let config = self
            .partitions
            .resolve_topic_config(&new.configs, new.origin == TopicOrigin::Internal);

        for attempt in 1.. {
            let image = self.node.image();
            self.check_room(&image, &new, 0)?;
            if image.is_restoring() && new.origin != TopicOrigin::Internal {
                let message = "a backup is being restored";
                return Err(TopicError::new(ErrorCode::LeaderNotAvailable, message));
            }

            let factor = self.replication_factor(&image, &new.replicas, new.origin);
            let flush = flush_of(config.flush_policy());
            let ConfigLayers { own, chosen, .. } = self.first_configs(&image, &new, factor);
            let command = Command::CreateTopic {
                id,
                name: new.name.clone(),
                internal: new.origin == TopicOrigin::Internal && new.name != PRESENCE_TOPIC,
                origin: new.origin,
                replication_factor: factor,
                configs: own,
                partitions: self.first_segments(new.partitions, factor, &new.replicas, flush)?,
                leader: self.node.node_id(),
            };
            let command = Command::WithChoices {
                chosen,
                command: Box::new(command),
                grows: new.origin == TopicOrigin::Admin
                    && new.replicas == Replicas::Default
                    && image.feature_level >= FeatureLevel::V9,
            };
            let command = super::mqtt::taking_level(command, &new, &config);

            match self.node.metadata.propose(command).await {
                Ok(_) => break,
                // An earlier attempt with an unknown outcome has created this topic.
                Err(ProposeError::Apply(ApplyError::TopicExists { id: made })) if made == id => {
                    break;
                }
                Err(error) if is_outdated(&error) && attempt < PLACEMENTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }

        if let Replicas::Assigned(assigned) = &new.replicas {
            self.cluster_admin.keep_assigned(id, 0, assigned).await;
        }

        let image = self.node.image();
        let topic = image.topic_by_id(id).cloned().ok_or_else(|| {
            TopicError::new(
                ErrorCode::LeaderNotAvailable,
                "the topic was deleted while it was being created",
            )
        })?;
        tracing::info!(
            topic = %new.name,
            partitions = new.partitions,
            replicas = topic.replication_factor,
            "topic created"
        );
        Ok(Committed::whole(topic))
    }

    /// Like [`Self::commit_topic`], but succeeds if another request has created the topic first.
    pub(super) async fn commit_topic_if_absent(
        &self,
        new: NewTopic,
    ) -> Result<Committed, TopicError> {
        let name = new.name.clone();
        let existing = || {
            self.node
                .image()
                .topic(&name)
                .cloned()
                .map(Committed::whole)
        };
        if let Some(topic) = existing() {
            return Ok(topic);
        }
        match self.commit_topic(new).await {
            Err(error) if error.code == ErrorCode::TopicAlreadyExists => existing().ok_or(error),
            created => created,
        }
    }

    pub(super) async fn commit_deletion(&self, id: TopicId) -> Result<Committed, TopicError> {
        let topic = TopicRef::Id(id).resolve(&self.node.image())?;
        self.node
            .metadata
            .propose(Command::DeleteTopic { id })
            .await?;
        tracing::info!(topic = %topic.name, "topic deleted");
        let deleted = Committed::whole(topic);
        for id in &deleted.partitions {
            self.partitions.forget_failed(*id);
        }
        Ok(deleted)
    }

    pub(super) async fn commit_growth(
        &self,
        Growth {
            topic,
            present,
            total,
            replicas,
        }: Growth,
    ) -> Result<Committed, TopicError> {
        let id = topic.id;
        for attempt in 1.. {
            let image = self.node.image();
            let topic = image
                .topic_by_id(id)
                .ok_or(ErrorCode::UnknownTopicOrPartition)?;
            self.check_cluster_partitions(&image, usize::try_from(total - present).unwrap_or(0))?;

            let factor = topic.replication_factor;
            let flush = self.partitions.configured_flush(topic);
            let command = Command::CreatePartitions {
                topic: id,
                // The command is rejected if another request has grown the topic first.
                expected_count: present,
                add: self.first_segments(total - present, factor, &replicas, flush)?,
            };

            match self.node.metadata.propose(command).await {
                Ok(_) => break,
                Err(error) if is_outdated(&error) && attempt < PLACEMENTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }

        if let Replicas::Assigned(assigned) = &replicas {
            self.cluster_admin
                .keep_assigned(id, present, assigned)
                .await;
        }

        let partitions = partition_ids(id, present..total);
        Ok(Committed { topic, partitions })
    }

    /// Returns the topic with the name of `new`, and creates the topic if necessary.
    pub fn ensure_topic(
        self: &Arc<Self>,
        new: NewTopic,
    ) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        Box::pin(async move {
            let found = self.node.image().topic(&new.name).cloned();
            if let Some(Committed { topic, partitions }) = found.map(Committed::whole)
                && !partitions.iter().any(|id| self.partitions.is_opening(*id))
            {
                return Ok(topic);
            }
            let admin = self.clone();
            let create = async move { admin.commit_topic_if_absent(new).await };
            let result = self.change_topics(vec![Ok(create)]).await.pop();
            result.unwrap_or_else(|| Err(ErrorCode::UnknownServerError.into()))
        })
    }
}
