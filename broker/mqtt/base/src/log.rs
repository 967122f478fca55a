//! The topics and records of the log as MQTT sees them.

use std::ops::ControlFlow;

use mainstem_broker_core::Core;
use mainstem_broker_mapping::{self as mapping, Message, View, presence};
use mainstem_log::{Chunk, ReadError};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TimestampMs};

/// Decodes records for the parts that read the log but do not deliver it.
pub trait RecordScanner: Send + Sync {
    /// Gives each data record of `chunk` at or above `from` to `visit`, in order, until `visit` breaks.
    /// Aborted records and unreadable batches are skipped. Returns the number of records that were skipped
    /// because they have no MQTT topic.
    fn scan(
        &self,
        partition: &ScannedPartition<'_>,
        chunk: &Chunk,
        from: Offset,
        visit: &mut dyn FnMut(&MqttRecord<'_>) -> ControlFlow<()>,
    ) -> u64;
}

/// A partition, with the metadata that decides the MQTT topics of its records.
pub struct ScannedPartition<'a> {
    /// The partition.
    pub id: PartitionId,
    /// The name of the partition's Kafka topic.
    pub kafka_topic: &'a str,
    /// The image whose routes apply.
    pub image: &'a Image,
}

/// A record with its MQTT topic.
pub struct MqttRecord<'a> {
    /// The MQTT topic.
    pub topic: &'a str,
    /// The record's offset.
    pub offset: Offset,
    /// The record's timestamp.
    pub timestamp: TimestampMs,
    /// The record's MQTT flags and headers.
    pub view: &'a View<'a>,
    /// Decodes the whole message, and counts the headers that MQTT cannot carry.
    pub message: &'a dyn Fn() -> Message,
}

/// The partitions of a topic.
pub fn partitions_of(topic: &Topic) -> impl Iterator<Item = PartitionId> + use<> {
    let id = topic.id;
    (0..)
        .map(PartitionIndex)
        .take(topic.partitions.len())
        .map(move |index| PartitionId { topic: id, index })
}

/// Whether `mqtt.access` lets subscribers read a topic's records.
pub fn is_readable(core: &Core, topic: &Topic) -> bool {
    mapping::is_readable(mapping::access(topic, &core.topic_config(topic)))
}

/// Whether only the broker may publish to an MQTT topic, because presence is on.
#[inline]
pub fn is_reserved_for_presence(core: &Core, name: &str) -> bool {
    presence::is_name(name) && core.wants_presence() && core.image().presence_topic().is_some()
}

/// Returns the range that a read from `from` on has passed, and whether that range is corrupt. `None` if the
/// read must be retried.
/// Offsets that the log no longer has come as an empty chunk.
pub fn advanced(read: Result<Chunk, ReadError>, from: Offset) -> Option<(Chunk, bool)> {
    let (chunk, is_corrupt) = match read {
        Ok(chunk) => (chunk, false),
        Err(ReadError::OutOfRange { log_start, .. }) => (Chunk::empty(log_start), false),
        Err(ReadError::Damaged { end, .. }) => (Chunk::empty(end.max(from.next())), true),
        Err(ReadError::NotHeld { .. } | ReadError::Removed | ReadError::Io(_)) => return None,
    };
    (chunk.next > from).then_some((chunk, is_corrupt))
}
