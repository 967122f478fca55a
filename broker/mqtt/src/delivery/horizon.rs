//! The offset up to which a partition may be delivered: the last stable offset, or the high
//! watermark with `mqtt.isolation=read_uncommitted`.

use mainstem_broker_core::Isolation;
use mainstem_broker_follower::TailPosition;
use mainstem_log::Ends;
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId};
use prometheus::IntGauge;

use super::Deliverer;

/// The offset up to which a dispatcher may deliver a partition to MQTT subscribers, and the count
/// of records that open transactions hold back.
pub(super) struct Horizon {
    /// The offset at which MQTT delivery stops: the last stable offset, or the high watermark with
    /// `read_uncommitted`.
    end: Offset,
    /// The number of committed offsets in this partition that open Kafka transactions currently
    /// hold back from MQTT subscribers. `gauge` sums this number over the node's partitions.
    held_back: i64,
    gauge: IntGauge,
    lag_max: i64,
}

// === impl Deliverer ===

impl Deliverer {
    /// The `mqtt.isolation` of a topic.
    pub(crate) fn isolation(&self, topic: &Topic) -> Isolation {
        match self.core.partitions.topic_config(topic).mqtt_isolation {
            mainstem_config::Isolation::ReadCommitted => Isolation::ReadCommitted,
            mainstem_config::Isolation::ReadUncommitted => Isolation::ReadUncommitted,
        }
    }

    /// The `mqtt.isolation` of a partition's topic.
    pub(crate) fn isolation_of(&self, id: PartitionId) -> Isolation {
        let image = self.core.image();
        let topic = image.topic_by_id(id.topic);
        topic.map_or(Isolation::ReadCommitted, |topic| self.isolation(topic))
    }
}

// === impl Horizon ===

impl Horizon {
    /// Creates the tracker of how far a dispatcher may deliver a partition to MQTT subscribers,
    /// starting at the offset `end`.
    pub(super) fn new(deliverer: &Deliverer, end: Offset) -> Self {
        Self {
            end,
            held_back: 0,
            gauge: deliverer.metrics.held_back.clone(),
            lag_max: deliverer.core.config.mqtt.subscriber_lag_max,
        }
    }

    /// Returns the offset up to which the partition may now be delivered to MQTT subscribers, and
    /// updates the gauge of the records that open transactions hold back.
    pub(super) fn advance(
        &mut self,
        ends: &Ends,
        isolation: Isolation,
        position: &TailPosition,
    ) -> Offset {
        let end = isolation.end_of(ends);
        if self.held_back > 0 && end > self.end {
            position.release(self.end..end, self.lag_max);
        }
        let held_back = position.count(end..ends.committed_end);
        if held_back != self.held_back {
            self.gauge.add(held_back - self.held_back);
        }
        self.end = end;
        self.held_back = held_back;
        end
    }
}

impl Drop for Horizon {
    fn drop(&mut self) {
        self.gauge.sub(self.held_back);
    }
}
