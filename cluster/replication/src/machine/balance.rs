//! Plans the moves of open segments that give brokers equal shares of replicas and leaderships.
//!
//! Each topic is first spread by itself, because a topic's partitions carry similar loads. The
//! total over all topics only breaks ties. Every move reduces the imbalance, so repeated plans end
//! and never undo each other. Free space takes precedence over both measures: replicas leave a
//! broker that is short of space, and none move to such a broker.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_metadata::{Image, PartitionRecord, SegmentRecord, SegmentState, Topic};
use mainstem_record::{BrokerId, PartitionId, TopicId};

use super::placement::{preferred_leader, racks_of};

/// The number of replicas or leaderships of each broker.
#[derive(Default)]
struct Shares {
    of_topic: BTreeMap<(TopicId, BrokerId), i64>,
    /// The totals by broker. Internal topics are counted separately, because they say little about
    /// the load of other topics.
    total: BTreeMap<(bool, BrokerId), i64>,
}

// === impl Shares ===

impl Shares {
    fn add(&mut self, topic: &Topic, broker: BrokerId, count: i64) {
        *self.of_topic.entry((topic.id, broker)).or_default() += count;
        *self.total.entry((topic.internal, broker)).or_default() += count;
    }

    fn of(&self, topic: &Topic, broker: BrokerId) -> (i64, i64) {
        let of_topic = self.of_topic.get(&(topic.id, broker));
        let total = self.total.get(&(topic.internal, broker));
        (
            of_topic.map_or(0, |count| *count),
            total.map_or(0, |count| *count),
        )
    }

    /// Applies and returns the move that evens out the shares most, if any move does. A move that
    /// relieves a broker in `short` is made even if the shares get no more even.
    fn shift(
        &mut self,
        topic: &Topic,
        moves: impl Iterator<Item = (BrokerId, BrokerId)>,
        short: &BTreeSet<BrokerId>,
    ) -> Option<(BrokerId, BrokerId)> {
        let gains = moves.map(|(from, to)| {
            let more = self.of(topic, from);
            let fewer = self.of(topic, to);
            let gain = (short.contains(&from), more.0 - fewer.0, more.1 - fewer.1);
            (gain, from, to)
        });
        let (_, from, to) = gains.max().filter(|(gain, ..)| *gain >= (false, 1, 2))?;
        self.add(topic, from, -1);
        self.add(topic, to, 1);
        Some((from, to))
    }
}

fn open_segments(
    image: &Image,
) -> impl Iterator<Item = (PartitionId, &Topic, &PartitionRecord, &SegmentRecord)> {
    image.partitions().filter_map(|(id, topic, record)| {
        let open = record.active()?;
        (open.state == SegmentState::Active).then_some((id, topic, record, open))
    })
}

/// Whether every replica of the segment `open` has all of the partition's sealed segments. A
/// segment of which no broker has a copy does not count.
fn has_history(record: &PartitionRecord, open: &SegmentRecord) -> bool {
    let mut copied = record
        .segments
        .iter()
        .filter(|segment| !segment.complete.is_empty());
    copied.all(|sealed| {
        let holds = |broker: &BrokerId| sealed.complete.iter().any(|copy| copy.broker == *broker);
        open.replicas.iter().all(holds)
    })
}

/// Returns the partitions whose next segment should have other replicas, each with the new
/// replicas. One replica of each partition changes, and never to fewer racks. Partitions with an
/// assignment are not moved.
///
/// A new replica of a compacted topic copies the partition's history. The partition is not moved
/// again until that copy is complete, so that enough replicas share the history to compact it.
pub fn replica_moves(
    image: &Image,
    brokers: &[BrokerId],
    is_compacted: &dyn Fn(&Topic) -> bool,
) -> Vec<(PartitionId, Vec<BrokerId>)> {
    let compacted: BTreeSet<TopicId> = image
        .topics_by_id
        .values()
        .filter(|topic| is_compacted(topic))
        .map(|topic| topic.id)
        .collect();

    let mut shares = Shares::default();
    for (_, topic, _, open) in open_segments(image) {
        for broker in &open.replicas {
            shares.add(topic, *broker, 1);
        }
    }

    let short: BTreeSet<BrokerId> = brokers
        .iter()
        .filter(|broker| image.is_short_of_space(**broker))
        .copied()
        .collect();

    let mut planned = Vec::new();
    for (id, topic, record, open) in open_segments(image) {
        let replicas = &open.replicas;
        let is_copying = compacted.contains(&id.topic) && !has_history(record, open);
        // An internal topic with one replica is about to get more. Until then, its only replica
        // owns sessions without claims, which no other node could take over.
        let is_growing = topic.is_brokers_own() && replicas.len() == 1;
        if record.assignment.is_some() || is_copying || is_growing {
            continue;
        }

        let after = |from, to| {
            replicas
                .iter()
                .map(move |replica| if *replica == from { to } else { *replica })
        };
        // The leader stays, so that clients notice nothing, unless it is the only replica or is
        // short of space.
        let leaving = replicas.iter().copied().filter(|broker| {
            *broker != open.leader || replicas.len() == 1 || short.contains(broker)
        });
        let joining = brokers
            .iter()
            .copied()
            .filter(|broker| !replicas.contains(broker) && !short.contains(broker));
        let moves = leaving
            .flat_map(|from| joining.clone().map(move |to| (from, to)))
            .filter(|(from, to)| {
                racks_of(image, after(*from, *to)) >= racks_of(image, replicas.iter().copied())
            });

        if let Some((from, to)) = shares.shift(topic, moves, &short) {
            planned.push((id, after(from, to).collect()));
        }
    }

    planned
}

/// Returns the partitions that should have another preferred leader, each with the new preferred
/// leader.
pub fn preference_moves(image: &Image) -> Vec<(PartitionId, BrokerId)> {
    let preferences = || {
        open_segments(image).filter_map(|(id, topic, record, open)| {
            let preferred = preferred_leader(id, record, &open.replicas)?;
            Some((id, topic, record, open, preferred))
        })
    };
    let mut shares = Shares::default();
    for (_, topic, _, _, preferred) in preferences() {
        shares.add(topic, preferred, 1);
    }
    let mut planned = Vec::new();
    for (id, topic, record, open, preferred) in preferences() {
        let moves = open.replicas.iter().map(|to| (preferred, *to));
        if record.assignment.is_none()
            && let Some((_, to)) = shares.shift(topic, moves, &BTreeSet::new())
        {
            planned.push((id, to));
        }
    }
    planned
}

/// Returns the partitions whose preferred leader is in sync and does not lead, each with that
/// broker. While a broker is missing (`is_whole` is false), only a recorded preference counts.
pub fn leader_moves(image: &Image, is_whole: bool) -> Vec<(PartitionId, BrokerId)> {
    let moves = open_segments(image).filter_map(|(id, _, record, open)| {
        let preferred = preferred_leader(id, record, &open.replicas)?;
        let is_wanted = preferred != open.leader
            && (is_whole || record.preferred_leader == Some(preferred))
            && image.brokers.get(&preferred)?.is_available()
            && !image.has_fault(preferred)
            && image
                .current(&open.isr)
                .any(|member| member.broker == preferred);
        is_wanted.then_some((id, preferred))
    });
    moves.collect()
}
