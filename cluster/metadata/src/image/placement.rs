//! Queries about replica placement: operators' assignments, and the copies that count towards the
//! replication factor.

use std::collections::BTreeMap;

use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex, SegmentId};
use serde::{Deserialize, Serialize};

use super::{Broker, Image, PartitionRecord, SegmentRecord, SegmentState, Topic};

/// The parts of its configuration that a broker reports, from feature level 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrokerAttributes {
    /// `broker.rack`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The addresses for MQTT clients, as `host:port` by listener name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mqtt: BTreeMap<String, String>,
}

/// The replicas that an operator has chosen for a partition. Balancing does not move an assigned
/// partition. Another broker stands in only while an assigned replica is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The assigned replicas, with the preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// The replicas before the reassignment. `None` unless a reassignment is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Vec<BrokerId>>,
}

/// The segments that are placed on one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Holdings {
    /// The number of open segments that the broker leads.
    pub leaders: u64,
    /// The number of open segments of which the broker is a replica.
    pub open_segments: u64,
    /// The number of sealed segments of which the broker is a replica.
    pub sealed_segments: u64,
    /// The total size of the sealed segments.
    pub sealed_bytes: u64,
}

// === impl BrokerAttributes ===

impl BrokerAttributes {
    /// Whether nothing is reported.
    pub fn is_empty(&self) -> bool {
        self.rack.is_none() && self.mqtt.is_empty()
    }
}

// === impl Holdings ===

impl Holdings {
    /// Whether no segment is placed on the broker.
    pub fn is_empty(&self) -> bool {
        self.open_segments == 0 && self.sealed_segments == 0
    }
}

// === impl Broker ===

impl Broker {
    /// Returns whether the broker is meant to hold segments, even if it is offline at present.
    pub fn stays(&self) -> bool {
        self.roles.broker && !self.lost && !self.decommissioning
    }

    /// Returns whether new segments may be placed on the broker at present.
    pub fn is_available(&self) -> bool {
        self.stays() && !self.fenced && !self.draining
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// The replicas that an operator has chosen; empty if the cluster chooses.
    pub fn assigned(&self) -> &[BrokerId] {
        self.assignment
            .as_ref()
            .map_or(&[], |assignment| &assignment.replicas)
    }

    /// The replicas before the reassignment that is in progress, if one is.
    pub fn reassigned_from(&self) -> Option<&[BrokerId]> {
        self.assignment.as_ref()?.original.as_deref()
    }

    /// Returns the target number of replicas of the partition's segments.
    pub fn replication_factor(&self, topic: &Topic) -> usize {
        match self.assigned().len() {
            0 => usize::try_from(topic.replication_factor).map_or(1, |factor| factor.max(1)),
            assigned => assigned.max(self.active().map_or(1, SegmentRecord::min_insync_count)),
        }
    }

    /// Whether a broker is a replica of the open segment.
    pub fn is_open_on(&self, broker: BrokerId) -> bool {
        self.active()
            .is_some_and(|open| open.replicas.contains(&broker))
    }
}

// === impl Image ===

impl Image {
    /// All partitions with their topics, by topic name and index.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Topic, &PartitionRecord)> {
        let topics = self.topics.values().filter_map(|id| self.topic_by_id(*id));
        topics.flat_map(|topic| {
            (0..).zip(&topic.partitions).map(move |(index, record)| {
                let id = PartitionId {
                    topic: topic.id,
                    index: PartitionIndex(index),
                };
                (id, &**topic, &**record)
            })
        })
    }

    /// Returns whether the brokers of both images agree in every state that decides which copies
    /// [count](Self::live_copies).
    pub fn has_same_brokers(&self, other: &Self) -> bool {
        fn standings(image: &Image) -> impl Iterator<Item = (BrokerId, bool, bool)> {
            let brokers = image.brokers.values().filter(|node| node.roles.broker);
            brokers.map(|broker| (broker.id, broker.stays(), broker.fenced))
        }
        standings(self).eq(standings(other))
    }

    /// A node's rack.
    pub fn rack(&self, broker: BrokerId) -> Option<&str> {
        self.brokers.get(&broker)?.attributes.rack.as_deref()
    }

    /// Counts the segments that are placed on a broker. Visits every segment of the image.
    pub fn holdings(&self, broker: BrokerId) -> Holdings {
        let mut holdings = Holdings::default();
        let segments = self
            .partitions()
            .flat_map(|(.., record)| record.segments.iter());
        for segment in segments.filter(|segment| segment.replicas.contains(&broker)) {
            if segment.state.is_open() {
                holdings.open_segments += 1;
                holdings.leaders += u64::from(segment.leader == broker);
            } else {
                holdings.sealed_segments += 1;
                holdings.sealed_bytes += segment.bytes;
            }
        }
        holdings
    }

    /// Returns whether a broker is meant to keep its data of a partition. Only the copies of such
    /// brokers count towards the replication factor.
    pub fn keeps(&self, record: &PartitionRecord, broker: BrokerId) -> bool {
        let assigned = record.assigned();
        self.brokers.get(&broker).is_some_and(Broker::stays)
            && (assigned.is_empty() || assigned.contains(&broker) || record.is_open_on(broker))
    }

    /// Returns the unfenced brokers that hold a sound copy of a sealed segment and
    /// [keep](Self::keeps) the partition. The flag is true if the broker's copy is durable.
    pub fn live_copies<'a>(
        &'a self,
        record: &'a PartitionRecord,
        segment: &'a SegmentRecord,
    ) -> impl Iterator<Item = (BrokerId, bool)> + use<'a> {
        let counted = segment.complete.iter().filter(move |copy| {
            let broker = self.brokers.get(&copy.broker);
            broker.is_some_and(|holder| holder.incarnation == copy.incarnation && !holder.fenced)
                && !copy.corrupt
                && self.keeps(record, copy.broker)
        });
        counted.map(|copy| (copy.broker, copy.durable))
    }

    /// Returns a partition's oldest sealed segments whose replicas are all permanently gone, and
    /// the end offset of the last one. Such segments would block every reader that starts at the
    /// log start.
    pub(crate) fn orphans(
        &self,
        partition: PartitionId,
        is_gone: impl Fn(BrokerId) -> bool,
    ) -> Option<(Vec<SegmentId>, Offset)> {
        let record = self
            .partition(partition)
            .filter(|record| record.tiered_range().is_none())?;
        let is_orphan = |segment: &&SegmentRecord| {
            !segment.state.is_open() && segment.replicas.iter().all(|id| is_gone(*id))
        };
        let orphans = record.segments.iter().take_while(is_orphan);
        let end = orphans.clone().last()?.end?;
        Some((orphans.map(|segment| segment.id).collect(), end))
    }

    /// Returns whether a sealed segment has enough durable copies without the copy of `broker`
    /// (R44).
    pub fn is_surplus(
        &self,
        (topic, record): (&Topic, &PartitionRecord),
        segment: &SegmentRecord,
        broker: BrokerId,
    ) -> bool {
        let is_candidate = segment.state == SegmentState::Sealed
            && segment.replicas.contains(&broker)
            && !record.is_open_on(broker);
        if !is_candidate {
            return false;
        }
        let is_leaving = !self.keeps(record, broker);
        if record.is_tiered(segment) {
            return is_leaving;
        }
        let mut wanted = record.replication_factor(topic);
        if is_leaving {
            // A drain may leave fewer brokers than a topic has replicas.
            wanted = wanted.min(self.brokers.values().filter(|node| node.stays()).count());
        }
        let wanted = wanted.max(record.active().map_or(1, SegmentRecord::min_insync_count));
        let copies = self.live_copies(record, segment);
        let others = copies.filter(|(other, durable)| *other != broker && *durable);
        others.count() >= wanted
    }

    /// Returns whether the assigned replicas are in sync and hold the whole partition, and no other
    /// broker holds any segment.
    pub fn is_as_assigned(&self, record: &PartitionRecord) -> bool {
        let assigned = record.assigned();
        record.segments.iter().all(|segment| {
            let holds = |broker: &BrokerId| match segment.state {
                SegmentState::Active => self
                    .current(&segment.isr)
                    .any(|member| member.broker == *broker),
                SegmentState::Sealed if record.is_tiered(segment) => true,
                _ => segment.complete.iter().any(|copy| copy.broker == *broker),
            };
            segment
                .replicas
                .iter()
                .all(|replica| assigned.contains(replica))
                && assigned.iter().all(holds)
        })
    }
}
