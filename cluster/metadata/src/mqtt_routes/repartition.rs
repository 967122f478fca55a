//! The position in the log at which a Kafka topic gained partitions.
//!
//! More partitions send most keys, and so most MQTT topics, to another partition. A subscriber must
//! therefore read all partitions up to that position before it reads any of them further.

use mainstem_record::{Offset, TopicId};
use serde::{Deserialize, Serialize};

use super::Boundary;

/// An increase of a topic's partition count, from feature level 8.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repartition {
    pub topic: TopicId,
    /// The ends of the topic's partitions. Publishes to the topic wait until the ends are settled.
    pub boundary: Boundary,
}

impl Repartition {
    /// The boundary's offset in each partition. Empty if the boundary is not settled, or the topic
    /// had no records.
    pub fn ends(&self) -> &[Offset] {
        let ends = self.boundary.offsets.get(&self.topic);
        ends.map_or(&[], Vec::as_slice)
    }
}
