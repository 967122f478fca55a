//! Topics that no admin request has made get more replicas when the cluster gets more brokers: the first node of
//! a cluster makes them when it is alone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::{Command, Image, MIN_INSYNC_CONFIG, ProposeError, Topic, TopicOrigin};

use super::wait;
use crate::{
    cluster::brokers::live_brokers,
    core::Core,
    topics::{REPLICAS_USUAL, usual_min_insync},
};

/// How often it is looked: brokers come seldom, and metadata changes with every segment.
const INTERVAL: Duration = Duration::from_secs(5);

/// Topics that are to have `wanted` replicas, and have fewer. An admin request may have asked for as few as
/// there are; `fixed`: the configuration says how many the others get.
fn outgrown(image: &Image, wanted: i16, fixed: bool) -> Vec<Arc<Topic>> {
    let ids = image.topics.values();
    let topics = ids.filter_map(|id| image.topic_by_id(*id));
    let small = topics.filter(|topic| {
        let grows = match topic.origin {
            TopicOrigin::Internal => true,
            TopicOrigin::AutoCreated | TopicOrigin::Mqtt => !fixed,
            TopicOrigin::Admin => false,
        };
        let is_assigned = || topic.partitions.iter().any(|it| it.assignment.is_some());
        grows && topic.replication_factor < wanted && !is_assigned()
    });
    small.cloned().collect()
}

/// Runs until the broker stops. The first live broker decides, by its configuration file: the leader of the metadata
/// may have none for brokers. The controller then has segments with too few replicas succeeded by others.
pub(super) async fn keep_growing(core: Arc<Core>) {
    while wait(&core, INTERVAL).await {
        let image = core.image();
        if live_brokers(&image).next() != Some(core.node_id()) {
            continue;
        }
        let wanted = live_brokers(&image).count().min(REPLICAS_USUAL);
        let wanted = i16::try_from(wanted).unwrap_or(1);
        let fixed = core.config.kafka.default_replication_factor > 0;
        for topic in outgrown(&image, wanted, fixed) {
            match grow(&core, &image, &topic, wanted).await {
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

/// Gives a topic more replicas, and then also the `min.insync.replicas` that a new one with as many has.
async fn grow(core: &Core, image: &Image, topic: &Topic, wanted: i16) -> Result<(), ProposeError> {
    let is_given = topic.configs.contains_key(MIN_INSYNC_CONFIG);
    if let Some(min_insync) = usual_min_insync(image, wanted).filter(|_| !is_given) {
        let alter = Command::AlterTopicConfigs {
            topic: topic.id,
            set: BTreeMap::from([(MIN_INSYNC_CONFIG.to_owned(), min_insync)]),
            delete: Vec::new(),
        };
        core.metadata.propose(alter).await?;
    }
    let grow = Command::SetReplicationFactor {
        topic: topic.id,
        expected: topic.replication_factor,
        replication_factor: wanted,
    };
    core.metadata.propose(grow).await.map(drop)
}
