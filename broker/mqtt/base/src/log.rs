//! The topics and records of the log as MQTT sees them.

use mainstem_broker_core::Core;
use mainstem_broker_mapping::{self as mapping, presence, sparkplug};
use mainstem_log::{Chunk, ReadError};
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId, PartitionIndex};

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
    mapping::is_readable(mapping::access(topic, &core.partitions.topic_config(topic)))
}

/// Whether only the broker may publish to an MQTT topic, because presence is on.
#[inline]
pub fn is_reserved_for_presence(core: &Core, name: &str) -> bool {
    presence::is_name(name)
        && core.config_admin.wants_presence()
        && core.image().presence_topic().is_some()
}

/// Whether an MQTT topic is that of a Sparkplug certificate, and only the publishers of the birth may
/// write there. No Kafka producer's record counts for such a topic, because it names no user whose
/// rights could be checked.
#[inline]
pub fn is_guarded_certificate(core: &Core, name: &str) -> bool {
    sparkplug::birth_of(name).is_some() && core.config.security.enable
}

/// Returns the chunk of a read that began at `from`, and whether the chunk's range is corrupt.
/// Offsets that the log no longer has yield an empty chunk. Returns `None` if the read must be
/// retried.
pub fn advanced(read: Result<Chunk, ReadError>, from: Offset) -> Option<(Chunk, bool)> {
    let (chunk, is_corrupt) = match read {
        Ok(chunk) => (chunk, false),
        Err(ReadError::OutOfRange { log_start, .. }) => (Chunk::empty(log_start), false),
        Err(ReadError::Damaged { end, .. }) => (Chunk::empty(end.max(from.next())), true),
        Err(ReadError::NotHeld { .. } | ReadError::Removed | ReadError::Io(_)) => return None,
    };
    (chunk.next > from).then_some((chunk, is_corrupt))
}
