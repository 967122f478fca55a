//! The effects of topic changes on MQTT.
//!
//! Added partitions move MQTT topics to other partitions, and a new topic may take its first level
//! from the overflow topic. The metadata records either as a change of the MQTT routes, which the
//! MQTT engine settles. Publishes wait until then.

use std::{sync::Arc, time::Duration};

use mainstem_config::{MqttAccess, MqttRetained, TopicConfig};
use mainstem_metadata::{Command, Image, PartitionRecord, Topic, TopicOrigin};

use super::{NewTopic, TopicAdmin, TopicError};
use crate::error_code::ErrorCode;

/// The time for which a request waits until its changes are settled. They are settled even if the
/// request has returned.
const SETTLE_WAIT: Duration = Duration::from_secs(5);

/// Returns the access that its name and configs give MQTT clients to a client's topic.
///
/// Without `mqtt.access`, clients have full access, except to names that begin with `_`, and to
/// compacted topics. Compacted topics hold other applications' configuration and changelogs, unless
/// `mqtt.retained` marks them as meant for MQTT.
pub fn configured_mqtt_access(name: &str, config: &TopicConfig) -> MqttAccess {
    let is_last_value = config.mqtt_retained == MqttRetained::LastValue;
    let is_closed = name.starts_with('_') || (config.cleanup.compact && !is_last_value);
    config.mqtt_access.unwrap_or(if is_closed {
        MqttAccess::None
    } else {
        MqttAccess::Both
    })
}

/// Returns the choice that keeps a topic of MQTT open, if the compaction in its new configs `after`
/// would close it. The topic's devices would otherwise lose the messages that wait for them.
pub(super) fn choice_to_stay_open(
    image: &Image,
    topic: &Topic,
    before: &TopicConfig,
    after: &TopicConfig,
) -> Option<(String, String)> {
    let closes = before.mqtt_access.is_none()
        && after.mqtt_access.is_none()
        && configured_mqtt_access(&topic.name, before) == MqttAccess::Both
        && configured_mqtt_access(&topic.name, after) == MqttAccess::None;
    let mut routes = image.mqtt_routes.active();
    let is_for_mqtt =
        topic.origin == TopicOrigin::Mqtt || routes.any(|route| route.topic == topic.name);

    (closes && is_for_mqtt).then(|| ("mqtt.access".to_owned(), "both".to_owned()))
}

/// Whether a topic of this origin takes the first level of its name from the overflow topic, if it is
/// open to MQTT. A publish creates no topic for a level that has overflowed.
pub fn may_take_level(origin: TopicOrigin) -> bool {
    matches!(origin, TopicOrigin::Admin | TopicOrigin::AutoCreated)
}

/// Makes the `command` that creates `new` take the first level of the topic's name, if the topic is
/// open to MQTT.
pub(super) fn taking_level(command: Command, new: &NewTopic, config: &TopicConfig) -> Command {
    if !may_take_level(new.origin) || configured_mqtt_access(&new.name, config) == MqttAccess::None
    {
        return command;
    }
    let command = Box::new(command);
    Command::CreateOpenTopic { command }
}

/// Checks that a repartition of `topic` could be settled now. The publishers and subscribers of the
/// topic's other partitions would otherwise wait.
pub(super) fn check_leaders(image: &Image, topic: &Topic) -> Result<(), TopicError> {
    let has_leader = |record: &PartitionRecord| {
        let leader = record
            .active()
            .and_then(|open| image.brokers.get(&open.leader));
        leader.is_some_and(|leader| !leader.fenced)
    };
    let Some(index) = topic
        .partitions
        .iter()
        .position(|record| !has_leader(record))
    else {
        return Ok(());
    };
    let message = format!(
        "partition {}-{index} has no leader, so the order of its MQTT messages could not be kept; \
         try again when it is available",
        topic.name
    );
    Err(TopicError::new(ErrorCode::LeaderNotAvailable, message))
}

/// Whether a repartition of `topic`, or the move of its first level, is not settled.
fn is_unsettled(image: &Image, topic: &Topic) -> bool {
    let table = &image.mqtt_routes;
    let moved = table.moved_levels().get(&topic.name);
    moved.is_some_and(|closure| !closure.last_change().is_settled)
        || table
            .repartitions_of(topic.id)
            .any(|repartition| !repartition.boundary.is_settled)
}

impl TopicAdmin {
    /// Waits until the changes of `topics` are settled, so that subscribers get the records that the
    /// caller writes next after all earlier ones.
    pub(super) async fn until_settled_for_mqtt(&self, topics: &[Arc<Topic>]) {
        let mut changes = self.node.metadata.changes();
        let is_waiting = || {
            let image = self.node.image();
            topics.iter().any(|topic| is_unsettled(&image, topic))
        };
        if !is_waiting() {
            return;
        }

        let settled = async { while is_waiting() && changes.changed().await.is_ok() {} };
        let _ = self.node.env.timeout(SETTLE_WAIT, settled).await;
    }
}
