//! Where replicas belong: what operators have assigned, and which copies count.

use std::collections::BTreeMap;

use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex, SegmentId};
use serde::{Deserialize, Serialize};

use super::{Broker, Image, PartitionRecord, SegmentRecord, SegmentState, Topic};

/// What a broker reports of its configuration, from feature level 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrokerAttributes {
    /// `broker.rack`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Where MQTT clients reach it, as `host:port` by listener name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mqtt: BTreeMap<String, String>,
}

/// The replicas that an operator has chosen for a partition. Balancing leaves it alone; another
/// broker stands in only while one of these is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assignment {
    /// The preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// The replicas before the reassignment, while that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Vec<BrokerId>>,
}

/// What is placed on one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Holdings {
    /// Open segments that it leads.
    pub leaders: u64,
    /// Open segments that it is a replica of.
    pub open_segments: u64,
    /// Sealed segments that it is a replica of.
    pub sealed_segments: u64,
    /// Their size.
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
    /// Whether it is to hold segments, now or when it is back.
    pub fn stays(&self) -> bool {
        self.roles.broker && !self.lost && !self.decommissioning
    }

    /// Whether new segments may be placed on it now.
    pub fn is_available(&self) -> bool {
        self.stays() && !self.fenced && !self.draining
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// The replicas that an operator has chosen; empty if the cluster chooses.
    pub fn assigned(&self) -> &[BrokerId] {
        self.assignment.as_ref().map_or(&[], |it| &it.replicas)
    }

    /// The replicas before the reassignment that is in progress, if one is.
    pub fn reassigned_from(&self) -> Option<&[BrokerId]> {
        self.assignment.as_ref()?.original.as_deref()
    }

    /// How many replicas its segments are meant to have.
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

    /// Whether the same copies [count](Self::live_copies) in both images, as far as brokers decide that.
    pub fn has_same_brokers(&self, other: &Self) -> bool {
        fn standings(image: &Image) -> impl Iterator<Item = (BrokerId, bool, bool)> {
            let brokers = image.brokers.values().filter(|it| it.roles.broker);
            brokers.map(|it| (it.id, it.stays(), it.fenced))
        }
        standings(self).eq(standings(other))
    }

    /// A node's rack.
    pub fn rack(&self, broker: BrokerId) -> Option<&str> {
        self.brokers.get(&broker)?.attributes.rack.as_deref()
    }

    /// What is placed on a broker. Looks at every segment.
    pub fn holdings(&self, broker: BrokerId) -> Holdings {
        let mut holdings = Holdings::default();
        let segments = self.partitions().flat_map(|(.., it)| it.segments.iter());
        for segment in segments.filter(|it| it.replicas.contains(&broker)) {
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

    /// Whether a broker is to keep what it has of a partition, so that its copies count towards the
    /// replication factor.
    pub fn keeps(&self, record: &PartitionRecord, broker: BrokerId) -> bool {
        let assigned = record.assigned();
        self.brokers.get(&broker).is_some_and(Broker::stays)
            && (assigned.is_empty() || assigned.contains(&broker) || record.is_open_on(broker))
    }

    /// The unfenced brokers that hold a sound copy of a sealed segment and [keep](Self::keeps) it, each with
    /// whether its copy is durable.
    pub fn live_copies<'a>(
        &'a self,
        record: &'a PartitionRecord,
        segment: &'a SegmentRecord,
    ) -> impl Iterator<Item = (BrokerId, bool)> + use<'a> {
        let counted = segment.complete.iter().filter(move |copy| {
            let broker = self.brokers.get(&copy.broker);
            broker.is_some_and(|it| it.incarnation == copy.incarnation && !it.fenced)
                && !copy.corrupt
                && self.keeps(record, copy.broker)
        });
        counted.map(|copy| (copy.broker, copy.durable))
    }

    /// A partition's oldest sealed segments whose replicas are all gone for good, and where they end.
    /// They would stop every reader from the start.
    pub(crate) fn orphans(
        &self,
        partition: PartitionId,
        is_gone: impl Fn(BrokerId) -> bool,
    ) -> Option<(Vec<SegmentId>, Offset)> {
        let record = self.partition(partition);
        let record = record.filter(|it| it.tiered_range().is_none())?;
        let is_orphan =
            |it: &&SegmentRecord| !it.state.is_open() && it.replicas.iter().all(|id| is_gone(*id));
        let orphans = record.segments.iter().take_while(is_orphan);
        let end = orphans.clone().last()?.end?;
        Some((orphans.map(|segment| segment.id).collect(), end))
    }

    /// R44: whether a sealed segment has enough durable copies without that of `broker`.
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
            wanted = wanted.min(self.brokers.values().filter(|it| it.stays()).count());
        }
        let wanted = wanted.max(record.active().map_or(1, SegmentRecord::min_insync_count));
        let copies = self.live_copies(record, segment);
        let others = copies.filter(|(other, durable)| *other != broker && *durable);
        others.count() >= wanted
    }

    /// Whether the assigned replicas are in sync and hold the whole partition, and no other broker
    /// holds any of it.
    pub fn is_as_assigned(&self, record: &PartitionRecord) -> bool {
        let assigned = record.assigned();
        record.segments.iter().all(|segment| {
            let holds = |broker: &BrokerId| match segment.state {
                SegmentState::Active => self.current(&segment.isr).any(|it| it.broker == *broker),
                SegmentState::Sealed if record.is_tiered(segment) => true,
                _ => segment.complete.iter().any(|it| it.broker == *broker),
            };
            segment.replicas.iter().all(|it| assigned.contains(it)) && assigned.iter().all(holds)
        })
    }
}
