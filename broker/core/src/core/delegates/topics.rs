//! Creates, grows, restores and deletes topics.

use std::sync::Arc;

use mainstem_env::BoxFuture;
use mainstem_metadata::{Image, RestoredTopic, Topic};

use crate::{
    CreatedTopic, ErrorCode, MutationQuota, NewPartitionsRequest, NewTopicRequest, TopicError,
    TopicRef,
    core::Core,
    rights::{Checked, Permit, op},
    topics::{History, NewTopic},
};

impl Core {
    /// Returns the topic with the name of `new`, and creates the topic if necessary.
    pub fn ensure_topic(
        self: &Arc<Self>,
        new: NewTopic,
    ) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        self.topic_admin.ensure_topic(new)
    }

    /// Grows each topic independently, for as long as `quota` allows.
    pub async fn create_partitions(
        self: &Arc<Self>,
        requests: Vec<Checked<op::Alter, NewPartitionsRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<(), TopicError>> {
        self.topic_admin
            .create_partitions(requests, validate_only, quota)
            .await
    }

    /// Rejects `added` more partitions if the cluster would exceed `mainstem.partitions.max`.
    pub fn check_cluster_partitions(&self, image: &Image, added: usize) -> Result<(), TopicError> {
        self.topic_admin.check_cluster_partitions(image, added)
    }

    /// Looks up a topic in `image`, or returns Kafka's error code for an unknown name or id.
    pub fn find_topic(&self, image: &Image, topic: &TopicRef<'_>) -> Result<Arc<Topic>, ErrorCode> {
        topic.resolve(image)
    }

    /// Creates each topic independently, for as long as `quota` allows.
    pub async fn create_topics(
        self: &Arc<Self>,
        requests: Vec<Checked<op::CreateTopic, NewTopicRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        self.topic_admin
            .create_topics(requests, validate_only, quota)
            .await
    }

    /// Creates the topics whose metadata a client has requested (`auto.create.topics.enable`).
    pub async fn auto_create_topics(
        self: &Arc<Self>,
        names: Vec<Checked<op::CreateTopic, &str>>,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.topic_admin.auto_create_topics(names).await
    }

    /// Deletes each topic and all records independently, for as long as `quota` allows.
    pub async fn delete_topics(
        self: &Arc<Self>,
        topics: Vec<Result<Permit<op::DeleteTopic, TopicRef<'_>>, TopicError>>,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.topic_admin.delete_topics(topics, quota).await
    }

    /// Creates `topic` with a partition for each of `histories`.
    pub fn restore_topic(
        self: &Arc<Self>,
        topic: RestoredTopic,
        histories: Vec<History>,
    ) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        self.topic_admin.restore_topic(topic, histories)
    }
}
