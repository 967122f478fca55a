//! Balancing: which open segments should move so that brokers carry and lead equal shares.
//!
//! Each topic is spread by itself first, because its partitions carry similar loads; the total only
//! breaks ties. Every move lowers that measure, so repeated plans end and never undo each other.
//! Free space comes before both: replicas leave a broker that is short of it, and none move to one.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_metadata::{Image, PartitionRecord, SegmentRecord, SegmentState, Topic};
use mainstem_record::{BrokerId, PartitionId, TopicId};

use super::placement::{preferred_leader, racks_of};

/// How many replicas or leaderships each broker has.
#[derive(Default)]
struct Shares {
    of_topic: BTreeMap<(TopicId, BrokerId), i64>,
    /// Internal topics are counted apart: they say little about the load of the others.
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
        (of_topic.map_or(0, |it| *it), total.map_or(0, |it| *it))
    }

    /// Makes the move that evens the shares out most, if any does. One that relieves a broker in `short`
    /// is made even if it does not.
    fn shift(
        &mut self,
        topic: &Topic,
        moves: impl Iterator<Item = (BrokerId, BrokerId)>,
        short: &BTreeSet<BrokerId>,
    ) -> Option<(BrokerId, BrokerId)> {
        let gains = moves.map(|(from, to)| {
            let (more, fewer) = (self.of(topic, from), self.of(topic, to));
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

/// The partitions whose next segments should have other replicas, with those. One replica of each
/// changes, and never to fewer racks. Compacted topics stay, because their replicas need the whole
/// history; so do partitions with an assignment.
pub fn replica_moves(
    image: &Image,
    brokers: &[BrokerId],
    is_compacted: &dyn Fn(&Topic) -> bool,
) -> Vec<(PartitionId, Vec<BrokerId>)> {
    let topics = image.topics_by_id.values().filter(|it| is_compacted(it));
    let compacted: BTreeSet<TopicId> = topics.map(|it| it.id).collect();
    let movable = || open_segments(image).filter(|(id, ..)| !compacted.contains(&id.topic));
    let mut shares = Shares::default();
    for (_, topic, _, open) in movable() {
        for broker in &open.replicas {
            shares.add(topic, *broker, 1);
        }
    }
    let short = brokers.iter().filter(|it| image.is_short_of_space(**it));
    let short: BTreeSet<BrokerId> = short.copied().collect();
    let mut planned = Vec::new();
    for (id, topic, _, open) in movable().filter(|(_, _, it, _)| it.assignment.is_none()) {
        let replicas = &open.replicas;
        let after = |from, to| {
            let replicas = replicas.iter();
            replicas.map(move |it| if *it == from { to } else { *it })
        };
        // The leader stays, so that clients notice nothing, unless it is short of space.
        let leaving = replicas.iter().copied();
        let leaving =
            leaving.filter(|it| *it != open.leader || replicas.len() == 1 || short.contains(it));
        let joining = brokers
            .iter()
            .copied()
            .filter(|it| !replicas.contains(it) && !short.contains(it));
        let moves = leaving.flat_map(|from| joining.clone().map(move |to| (from, to)));
        let moves = moves.filter(|(from, to)| {
            racks_of(image, after(*from, *to)) >= racks_of(image, replicas.iter().copied())
        });
        if let Some((from, to)) = shares.shift(topic, moves, &short) {
            planned.push((id, after(from, to).collect()));
        }
    }
    planned
}

/// The partitions that should have another preferred leader, with that one.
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

/// The partitions whose preferred leader is in sync and does not lead, with that one. While a broker
/// is missing (`is_whole` is false), only a recorded preference counts.
pub fn leader_moves(image: &Image, is_whole: bool) -> Vec<(PartitionId, BrokerId)> {
    let moves = open_segments(image).filter_map(|(id, _, record, open)| {
        let preferred = preferred_leader(id, record, &open.replicas)?;
        let is_wanted = preferred != open.leader
            && (is_whole || record.preferred_leader == Some(preferred))
            && image.brokers.get(&preferred)?.is_available()
            && image.disk_fault(preferred).is_none()
            && image.current(&open.isr).any(|it| it.broker == preferred);
        is_wanted.then_some((id, preferred))
    });
    moves.collect()
}
