//! Raises the replication factor of topics as brokers join the cluster. The first node of a cluster
//! creates internal and automatic topics while alone, so those topics start with too few replicas.
//! A topic that was created with a replication factor keeps it.
//!
//! A topic that has three or more replicas, for whatever reason, also gets the broker's choice of
//! `min.insync.replicas`. The metadata's own default is 1, and must stay so, because every release
//! must apply the same Raft log to the same state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::{
    Command, Image, MIN_INSYNC_CONFIG, PartitionRecord, ProposeError, Topic, TopicOrigin,
};

use super::Maintenance;
use crate::{
    cluster::brokers::live_brokers,
    topics::{MIN_INSYNC_USUAL, REPLICAS_USUAL, configs::choices::layers_of, usual_min_insync},
};

/// The interval between two checks. The task polls, because brokers join rarely and the metadata
/// changes with every segment.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the topics that should have `wanted` replicas and have fewer. `fixed` is true if the
/// configuration sets the default replication factor.
fn outgrown(image: &Image, wanted: i16, fixed: bool) -> Vec<Arc<Topic>> {
    let is_outgrown = |topic: &Topic| {
        let grows = match topic.origin {
            TopicOrigin::Internal => true,
            TopicOrigin::AutoCreated | TopicOrigin::Mqtt | TopicOrigin::DeadLetters => !fixed,
            TopicOrigin::Admin => {
                !fixed && topic.layers.as_ref().is_some_and(|layers| layers.grows)
            }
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

/// Returns whether a topic is due for the broker's choice of `min.insync.replicas`. The choice waits
/// until every partition can meet it, so that it stops no partition that accepts writes.
fn needs_min_insync(image: &Image, topic: &Topic) -> bool {
    if topic.configs.contains_key(MIN_INSYNC_CONFIG)
        || usual_min_insync(image, topic.replication_factor).is_none()
    {
        return false;
    }

    let live_in_sync = |record: &PartitionRecord| {
        record.active().map_or(0, |open| {
            image
                .current(&open.isr)
                .filter(|member| live_brokers(image).any(|live| live == member.broker))
                .count()
        })
    };
    topic.partitions.iter().all(|record| {
        record.replication_factor(topic) >= MIN_INSYNC_USUAL
            && live_in_sync(record) >= MIN_INSYNC_USUAL
    })
}

/// Raises replication factors and `min.insync.replicas` until the broker stops. The first live
/// broker decides, using its own configuration file, because the metadata leader may have no broker
/// configuration.
pub(super) async fn keep_growing(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    while node.sleep_unless_stopped(INTERVAL).await {
        if live_brokers(&node.image()).next() == Some(node.node_id()) {
            raise_replication_factors(&maintenance).await;
            raise_min_insync(&maintenance).await;
        }
    }
}

/// Gives the outgrown topics more replicas. The controller then has the segments with too few
/// replicas rolled.
async fn raise_replication_factors(maintenance: &Maintenance) {
    let node = &maintenance.node;
    let image = node.image();
    let wanted = live_brokers(&image).count().min(REPLICAS_USUAL);
    let wanted = i16::try_from(wanted).unwrap_or(1);
    let fixed = node.config.kafka.default_replication_factor > 0;

    for topic in outgrown(&image, wanted, fixed) {
        match grow(maintenance, &image, &topic, wanted).await {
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

/// Chooses `min.insync.replicas` for the topics that a reassignment or an older release has left
/// without it.
async fn raise_min_insync(maintenance: &Maintenance) {
    let node = &maintenance.node;
    for id in node.image().topics.values() {
        // The proposals for many topics take a while, so each topic is judged by the newest image.
        let image = node.image();
        let Some(topic) = image.topic_by_id(*id) else {
            continue;
        };
        if !needs_min_insync(&image, topic) {
            continue;
        }

        let factor = topic.replication_factor;
        if let Err(error) = choose_min_insync(maintenance, &image, topic, factor).await {
            tracing::warn!(
                topic = %topic.name,
                %error,
                "failed to increase min.insync.replicas; will retry"
            );
            return;
        }
        tracing::info!(
            topic = %topic.name,
            min_insync_replicas = MIN_INSYNC_USUAL,
            "min.insync.replicas increased"
        );
    }
}

/// Gives a topic the broker's choice of `min.insync.replicas` for `factor` replicas, if there is
/// one. A value that a user has set stays in force.
async fn choose_min_insync(
    maintenance: &Maintenance,
    image: &Image,
    topic: &Topic,
    factor: i16,
) -> Result<(), ProposeError> {
    let Some(min_insync) = usual_min_insync(image, factor) else {
        return Ok(());
    };

    let mut chosen = layers_of(&maintenance.partitions, image, topic).chosen;
    if chosen.contains_key(MIN_INSYNC_CONFIG) {
        return Ok(());
    }

    chosen.insert(MIN_INSYNC_CONFIG.to_owned(), min_insync);
    let alter = Command::AlterTopicConfigs {
        topic: topic.id,
        set: BTreeMap::new(),
        delete: Vec::new(),
    };
    let command = alter.with_choices(chosen, image.feature_level);
    maintenance.node.metadata.propose(command).await.map(drop)
}

/// Raises a topic's replication factor. Unless `min.insync.replicas` is set, the topic also gets
/// the value of a new topic with that many replicas.
async fn grow(
    maintenance: &Maintenance,
    image: &Image,
    topic: &Topic,
    wanted: i16,
) -> Result<(), ProposeError> {
    choose_min_insync(maintenance, image, topic, wanted).await?;

    let grow = Command::SetReplicationFactor {
        topic: topic.id,
        expected: topic.replication_factor,
        replication_factor: wanted,
    };
    maintenance.node.metadata.propose(grow).await.map(drop)
}
