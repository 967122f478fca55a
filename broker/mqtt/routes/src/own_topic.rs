//! Gives a first level a Kafka topic of its own.
//!
//! On a single node, the command that creates the topic also records the decision, which saves a
//! write of the metadata. The decision is then visible before the topic's partition is open, and a
//! publish waits for both.

use mainstem_broker_mqtt_base::PublishError;
use mainstem_metadata::{Image, RouteTarget, Topic};
use mainstem_record::{PartitionId, PartitionIndex};

use super::Router;

impl Router {
    /// Creates the Kafka topic of `level`, which is undecided in `before`, and records the decision.
    pub(super) async fn create_own_topic(
        &self,
        before: &Image,
        level: &str,
    ) -> Result<(), PublishError> {
        let topic = self.create(level).await?;
        let image = self.core.image();
        if image.routes.contains_key(level) {
            return Ok(());
        }

        // Another node has reached the limit meanwhile, and may have sent the level elsewhere.
        if !self.may_have_overflowed(before) && self.needs_search(&image, level) {
            let reason = "the overflow topic has to be searched for the first topic level";
            return Err(PublishError::Transient(reason.to_owned()));
        }

        self.record_route(level, RouteTarget::OwnTopic(topic.id))
            .await
    }

    /// Whether a single node may have recorded a level's decision before its topic accepts appends.
    pub(super) fn may_be_opening(&self, topic: &Topic) -> bool {
        let first = PartitionId {
            topic: topic.id,
            index: PartitionIndex(0),
        };
        self.core.image().brokers.len() == 1 && !self.core.leads(first)
    }

    /// Waits until the topics that this node is creating accept appends.
    pub(super) async fn until_opened(&self) {
        drop(self.core.topics_change.lock().await);
    }
}
