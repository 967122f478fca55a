//! Raises the replication factor of topics as brokers join the cluster. The first node of a cluster
//! creates internal and automatic topics while alone, so those topics start with too few replicas.
//! Topics that an admin request has created are left unchanged.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::{
    Command, FeatureLevel, Image, MIN_INSYNC_CONFIG, ProposeError, Topic, TopicOrigin,
};

use super::Maintenance;
use crate::{
    cluster::brokers::live_brokers,
    topics::{REPLICAS_USUAL, configs::choices::layers_of, usual_min_insync},
};

/// The interval between two checks. The task polls, because brokers join rarely and the metadata
/// changes with every segment.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the topics that should have `wanted` replicas and have fewer. Topics of admin requests
/// are excluded, because the request may have asked for fewer replicas. `fixed` is true if the
/// configuration sets the replication factor of automatically created topics.
fn outgrown(image: &Image, wanted: i16, fixed: bool) -> Vec<Arc<Topic>> {
    let is_outgrown = |topic: &Topic| {
        let grows = match topic.origin {
            TopicOrigin::Internal => true,
            TopicOrigin::AutoCreated | TopicOrigin::Mqtt | TopicOrigin::DeadLetters => !fixed,
            TopicOrigin::Admin => false,
        };
        let is_assigned = || {
            topic
                .partitions
                .iter()
                .any(|record| record.assignment.is_some())
        };
        grows && topic.replication_factor < wanted && !is_assigned()
    };

    image
        .topics
        .values()
        .filter_map(|id| image.topic_by_id(*id))
        .filter(|topic| is_outgrown(topic))
        .cloned()
        .collect()
}

/// Raises replication factors until the broker stops. The first live broker decides, using its own
/// configuration file, because the metadata leader may have no broker configuration. The controller
/// then has the segments with too few replicas rolled.
pub(super) async fn keep_growing(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    while node.sleep_unless_stopped(INTERVAL).await {
        let image = node.image();
        if live_brokers(&image).next() != Some(node.node_id()) {
            continue;
        }

        let wanted = live_brokers(&image).count().min(REPLICAS_USUAL);
        let wanted = i16::try_from(wanted).unwrap_or(1);
        let fixed = node.config.kafka.default_replication_factor > 0;
        for topic in outgrown(&image, wanted, fixed) {
            match grow(&maintenance, &image, &topic, wanted).await {
                Ok(()) => {
                    tracing::info!(
                        topic = %topic.name,
                        replicas = wanted,
                        "replication factor increased"
                    )
                }
                Err(error) => {
                    tracing::warn!(
                        topic = %topic.name,
                        %error,
                        "failed to increase replication factor; will retry"
                    )
                }
            }
        }
    }
}

/// Raises a topic's replication factor. Unless `min.insync.replicas` is set, the topic also gets
/// the value of a new topic with that many replicas.
async fn grow(
    maintenance: &Maintenance,
    image: &Image,
    topic: &Topic,
    wanted: i16,
) -> Result<(), ProposeError> {
    let level = image.feature_level;
    let would_replace = level < FeatureLevel::V5 && topic.configs.contains_key(MIN_INSYNC_CONFIG);
    let mut chosen = layers_of(&maintenance.partitions, image, topic).chosen;
    if !would_replace
        && let Some(min_insync) = usual_min_insync(image, wanted)
        && chosen
            .insert(MIN_INSYNC_CONFIG.to_owned(), min_insync)
            .is_none()
    {
        let alter = Command::AlterTopicConfigs {
            topic: topic.id,
            set: BTreeMap::new(),
            delete: Vec::new(),
        };
        maintenance
            .node
            .metadata
            .propose(alter.with_choices(chosen, level))
            .await?;
    }

    let grow = Command::SetReplicationFactor {
        topic: topic.id,
        expected: topic.replication_factor,
        replication_factor: wanted,
    };
    maintenance.node.metadata.propose(grow).await.map(drop)
}
