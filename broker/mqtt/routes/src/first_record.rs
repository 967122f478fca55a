//! Compresses the history of a topic that a client or an operator has created before the first publish.
//!
//! Such a topic, as that of a sink that starts before the first device, lacks the broker's choices for
//! MQTT. If its first record is a publish, the topic gets the
//! choice of compression. Its retention and its origin stay, because the disk share would delete
//! records that the topic has kept so far.
//!
//! Publishes do no work for this. Each leader looks at the first batch of such partitions in the
//! background, and the leader of the partition with the earliest record makes the choice.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::{Core, partition::maintenance};
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_config::HISTORY_COMPRESSION_CONFIG;
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_metadata::{Command, Topic, TopicOrigin};
use mainstem_record::{BatchHeader, Offset, PartitionId, TimestampMs};

/// The interval between two looks at the partitions that were still empty.
const INTERVAL: Duration = Duration::from_secs(5);

/// Reads the first batch of a partition from which no record was deleted.
const FIRST_BATCH: Read = Read {
    from: Offset::ZERO,
    bytes_max: 1,
    at_least_one_batch: true,
    end: Offset(i64::MAX),
};

/// Starts the task that examines the partitions that this node leads.
pub(crate) fn start(core: &Arc<Core>) {
    if core.node.is_gateway() {
        return;
    }

    let own = core.clone();
    core.spawn("first records of topics", async move {
        let examining = Box::pin(keep_examining(&own));
        own.stop.run_until_cancelled(examining).await;
    });
}

async fn keep_examining(core: &Arc<Core>) {
    let mut examined = BTreeSet::new();
    while maintenance::wait(core, INTERVAL).await {
        let image = core.image();
        if image.is_restoring() {
            continue;
        }
        examined.retain(|id| image.partition(*id).is_some());

        for topic in image
            .topics_by_id
            .values()
            .filter(|topic| lacks_choice(topic))
        {
            for id in partitions_of(topic) {
                if examined.contains(&id) {
                    continue;
                }
                let Some(is_first) = has_first_record_from_mqtt(core, topic, id).await else {
                    continue;
                };
                if is_first {
                    choose_compression(core, topic).await;
                }
                examined.insert(id);
            }
        }
    }
}

/// Whether a client or an operator has created `topic`, and the broker has not chosen a compression
/// yet. The topic of a route has a client's origin, but has a chosen retention.
fn lacks_choice(topic: &Topic) -> bool {
    let is_chosen = |name: &str| match &topic.layers {
        Some(layers) => layers.chosen.contains_key(name),
        None => topic.configs.contains_key(name),
    };
    matches!(topic.origin, TopicOrigin::AutoCreated | TopicOrigin::Admin)
        && !is_chosen(HISTORY_COMPRESSION_CONFIG)
        && !is_chosen("retention.ms")
}

/// Whether the partition `id` is known to hold the topic's first record, and that record is a
/// publish. Returns `None` if the question must be asked again, or this node is not the leader.
async fn has_first_record_from_mqtt(
    core: &Arc<Core>,
    topic: &Topic,
    id: PartitionId,
) -> Option<bool> {
    let partition = core.partitions.partition(id).ok()?;
    if partition.ends().committed_end == Offset::ZERO {
        return None;
    }
    let has_deleted = topic
        .partitions
        .iter()
        .any(|record| record.log_start > Offset::ZERO);
    if has_deleted || core.partitions.topic_config(topic).cleanup.compact {
        return Some(false);
    }

    // The read is local, so that a start does not download a batch of every old partition.
    let first = match partition.read(FIRST_BATCH).await {
        Ok(chunk) => first_header(&chunk),
        Err(ReadError::Io(_)) => return None,
        Err(_) => None,
    };
    let Some(first) = first.filter(|header| header.attributes.is_mqtt()) else {
        return Some(false);
    };

    for other in partitions_of(topic).filter(|other| *other != id) {
        let began = first_timestamp(core, other).await?;
        if (began, other) < (arrival_of(&first), id) {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns the timestamp of a partition's first record, or the latest possible time if it is empty.
/// Returns `None` if the partition cannot be read now.
async fn first_timestamp(core: &Arc<Core>, id: PartitionId) -> Option<TimestampMs> {
    if core.routing.leader_end(id).await.ok()? == Offset::ZERO {
        return Some(TimestampMs(i64::MAX));
    }
    let reader = core.routing.reader_when_open(id).await.ok()?;
    let chunk = reader.read(FIRST_BATCH).await.ok()?;
    Some(arrival_of(&first_header(&chunk)?))
}

/// Returns the time at which a batch has arrived. The base timestamp of publishes may be backdated.
fn arrival_of(header: &BatchHeader) -> TimestampMs {
    if header.attributes.is_mqtt() {
        header.max_timestamp
    } else {
        header.base_timestamp
    }
}

fn first_header(chunk: &Chunk) -> Option<BatchHeader> {
    BatchHeader::parse(chunk.batches.first()?).ok()
}

/// Records the choice, and warns if the topic may fill the disk. A user's config outranks the
/// choice, which then only records that the warning was given.
async fn choose_compression(core: &Core, topic: &Topic) {
    let chosen = BTreeMap::from([(HISTORY_COMPRESSION_CONFIG.to_owned(), "gzip".to_owned())]);
    let alter = Command::AlterTopicConfigs {
        topic: topic.id,
        set: BTreeMap::new(),
        delete: Vec::new(),
    };
    let command = alter.with_choices(chosen, core.image().feature_level);
    while let Err(error) = core.metadata.propose(command.clone()).await {
        tracing::debug!(topic = %topic.name, %error, "failed to choose the compression of a topic");
        if !error.is_retriable() {
            return;
        }
        core.env.sleep(INTERVAL).await;
    }

    let is_unlimited = core.partitions.topic_config(topic).retention_bytes < 0;
    let is_unintended =
        topic.origin == TopicOrigin::AutoCreated && !topic.configs.contains_key("retention.bytes");
    if is_unlimited && is_unintended {
        let name = &topic.name;
        tracing::warn!(
            topic = %name,
            "a Kafka client created this topic before the first publish, so the disk share does not \
             limit it; limit each partition with `mainstem topic alter {name} retention.bytes=10GB`"
        );
    }
}
