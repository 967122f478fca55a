//! Gives a first level a Kafka topic of its own.
//!
//! On a single node, the command that creates the topic also records the decision, which saves a
//! write of the metadata. The decision is then visible before the topic's partition is open, and a
//! publish waits for both.

use mainstem_broker_core::topics::mqtt::may_take_level;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_config::MqttAccess;
use mainstem_metadata::{
    Command, Image, ProposeError, RouteTarget, Topic, mqtt_routes::RouteChange,
};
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

    /// Records the decision for an undecided level whose publishes have gone to the overflow topic.
    /// The creation of a topic moves only a level that is recorded, so this catches up on
    /// that move.
    pub(super) async fn record_overflowed(&self, level: &str) -> Result<(), PublishError> {
        if self.move_to_own_topic(level).await? {
            return Ok(());
        }
        self.record_route(level, RouteTarget::Overflow).await?;

        // The topic may have been created just before the decision.
        self.move_to_own_topic(level).await?;
        Ok(())
    }

    /// Whether `own` takes the undecided level of its name, even if that level has overflowed.
    pub(super) fn takes_level(&self, own: &Topic) -> bool {
        may_take_level(own.origin) && self.access(own) != MqttAccess::None
    }

    /// Sends the future publishes of `level` to the Kafka topic of that name, if there is one that
    /// takes the level. Returns whether the level has moved.
    async fn move_to_own_topic(&self, level: &str) -> Result<bool, PublishError> {
        let image = self.core.image();
        let own = image.topic(level);
        let Some(own) = own.filter(|own| self.takes_level(own)) else {
            return Ok(false);
        };

        let change = RouteChange::MoveLevel { topic: own.id };
        let command = Command::AlterMqttRoutes { change };
        match self.core.metadata.propose(command).await {
            Ok(_) => Ok(true),
            Err(ProposeError::Apply(error)) => {
                tracing::warn!(%level, %error, "failed to move a first level to its Kafka topic");
                Ok(false)
            }
            Err(error) => Err(PublishError::Transient(error.to_string())),
        }
    }

    /// Whether a single node may have recorded a level's decision before its topic accepts appends.
    pub(super) fn may_be_opening(&self, topic: &Topic) -> bool {
        let first = PartitionId {
            topic: topic.id,
            index: PartitionIndex(0),
        };
        self.core.image().brokers.len() == 1 && !self.core.partitions.leads(first)
    }

    /// Waits until the topics that this node is creating accept appends.
    pub(super) async fn until_opened(&self) {
        drop(self.core.topic_admin.change_lock.lock().await);
    }
}
