//! What the nodes of a cluster say of themselves, held against the invariants of the replication
//! (I-SEAL), and what is missing until all is well.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use mainstem_broker::{Isolation, TopicRef, op};
use mainstem_broker_core::rights::UNCHECKED;
use mainstem_metadata::{
    Image, PartitionRecord, SegmentRecord, SegmentState, Topic, TopicOrigin,
    invariants::{check_chain, check_change},
};
use mainstem_record::{
    BrokerId, LeaderEpoch, Member, Offset, PartitionId, PartitionIndex, SegmentId,
};
use mainstem_simulation::HostId;

use super::placement::broker_of;
use crate::{node::Node, nodes::Nodes};

/// Replicas that a partition is to have, unless an operator has assigned others.
pub(super) const REPLICAS: usize = 3;

/// So many looks after a node has lost data all know that it has: a session lasts 3 s, a restart longer.
const KNOWN_AFTER: usize = 30;

/// One leadership, as it was seen.
#[derive(Debug, Clone, Copy)]
struct Leader {
    /// The node, and in which of its lives.
    node: (HostId, u64),
    high_watermark: Offset,
}

/// A node that runs, and in which of its lives.
type Living = (HostId, u64, Arc<Node>);

/// What was seen so far.
#[derive(Debug, Default)]
pub(super) struct Watch {
    leaders: BTreeMap<PartitionId, BTreeMap<LeaderEpoch, Leader>>,
    /// Every segment of the newest image that was seen.
    segments: BTreeMap<SegmentId, SegmentRecord>,
    /// How often a node had lost data, at each of the last looks.
    losses: VecDeque<usize>,
    /// The same where each segment began.
    before: BTreeMap<SegmentId, usize>,
    image: u64,
    /// The broker whose disk was rolled back, if any.
    pub(super) rolled_back: Option<BrokerId>,
}

/// All partitions of an image.
pub(super) fn partitions(image: &Image) -> impl Iterator<Item = (PartitionId, &PartitionRecord)> {
    image.topics_by_id.iter().flat_map(|(topic, about)| {
        let partitions = (0..).zip(about.partitions.iter());
        partitions.map(|(index, record)| {
            let index = PartitionIndex(index);
            let topic = *topic;
            (PartitionId { topic, index }, &**record)
        })
    })
}

/// The newest image that any of these nodes has.
pub(super) fn newest_image(nodes: &[Living]) -> Option<Arc<Image>> {
    let images = nodes.iter().map(|(_, _, node)| node.broker.image());
    images.max_by_key(|image| image.version)
}

/// How many brokers are known to have all of a segment that was acknowledged.
fn holders(image: &Image, segment: &SegmentRecord) -> usize {
    if segment.state == SegmentState::Sealed {
        let complete = segment.complete.iter().map(|one| one.member());
        return complete.filter(|one| image.is_current(*one)).count();
    }
    image.current(&segment.isr).count() + image.current(&segment.elr).count()
}

// === impl Watch ===

impl Watch {
    /// Looks at what every node leads, and at the newest metadata; so often has a node lost data so far.
    pub(super) fn look(&mut self, nodes: &[Living], losses: usize) {
        self.losses.push_back(losses);
        if self.losses.len() > KNOWN_AFTER {
            self.losses.pop_front();
        }
        for (host, life, node) in nodes.iter().filter(|it| !it.2.broker.kafka().is_gateway()) {
            let image = node.broker.image();
            for (id, _) in partitions(&image) {
                self.look_at((*host, *life), node, id);
            }
        }
        if let Some(image) = newest_image(nodes) {
            self.look_at_metadata(&image, losses);
            // Who has seen a newer one may be dead.
            let is_newest = image.version == self.image;
            for (id, record) in partitions(&image).filter(|_| is_newest) {
                self.look_at_members(nodes, &image, (id, record));
            }
        }
    }

    /// I-SEAL-4, 9 and 10.
    fn look_at_metadata(&mut self, image: &Image, losses: usize) {
        if image.version <= self.image {
            return;
        }
        self.image = image.version;
        let before = std::mem::take(&mut self.segments);
        let known = self.losses.front().copied().unwrap_or(0);
        for (id, record) in partitions(image) {
            check_chain(&record.segments).unwrap_or_else(|broken| panic!("{id}: {broken}"));
            for now in &record.segments {
                let holders = holders(image, now);
                let losses = losses - *self.before.entry(now.id).or_insert(known);
                assert!(
                    holders + losses >= now.min_insync_count() || record.is_tiered(now),
                    "I-SEAL-9: {id}: {holders} after {losses} losses: {now:?}"
                );
                let change = before.get(&now.id).map(|was| check_change(was, now));
                change
                    .unwrap_or(Ok(()))
                    .unwrap_or_else(|broken| panic!("{id}: {broken}"));
                self.segments.insert(now.id, now.clone());
            }
        }
    }

    /// I-SEAL-5: whoever may end a segment has everything below the high watermark of its leader.
    fn look_at_members(
        &self,
        nodes: &[Living],
        image: &Image,
        (id, record): (PartitionId, &PartitionRecord),
    ) {
        let Some(open) = record.segments.last() else {
            return;
        };
        let leaders = self.leaders.get(&id);
        let Some(leader) = leaders.and_then(|leaders| leaders.get(&open.epoch)) else {
            return;
        };
        // Who has just been recruited may lack what came before the segment.
        if leader.high_watermark <= open.base {
            return;
        }
        let members = image.current(&open.isr).chain(image.current(&open.elr));
        for Member { broker, .. } in members {
            // Such a member may be short, and ends no segment alone (R46).
            if self.rolled_back == Some(broker) && open.unverified.contains(&broker) {
                continue;
            }
            let node = nodes
                .iter()
                .find(|(host, _, _)| i32::from(host.0) == broker.0);
            let partition = node.and_then(|(_, _, node)| node.log.partition(id));
            if let Some(partition) = partition {
                let end = partition.ends().log_end;
                assert!(
                    end >= leader.high_watermark,
                    "I-SEAL-5: {id}: {broker:?} ends at {end:?}, {leader:?}, {open:?}"
                );
            }
        }
    }

    fn look_at(&mut self, host: (HostId, u64), node: &Node, id: PartitionId) {
        // The invariants also hold for the topics that no client may read.
        let topic = UNCHECKED.topic(op::Read, TopicRef::Id(id.topic));
        let (any, isolation) = (LeaderEpoch::NONE, Isolation::ReadUncommitted);
        let core = node.broker.core();
        let Ok(partition) = topic.and_then(|it| {
            core.fetch_path
                .fetch_partition(it, id.index, any, isolation)
        }) else {
            return;
        };
        let (epoch, high_watermark) = (partition.leader_epoch(), partition.high_watermark());
        let leaders = self.leaders.entry(id).or_default();
        // I-SEAL-6: it never falls, and a new leader's is above everything that was exposed.
        for (older, leader) in leaders.range(..=epoch) {
            assert!(
                leader.high_watermark <= high_watermark,
                "{id}: {high_watermark:?} of {host:?} in {epoch:?} after {leader:?} in {older:?}"
            );
        }
        let leader = leaders.entry(epoch).or_insert(Leader {
            node: host,
            high_watermark,
        });
        // I-SEAL-7.
        assert_eq!(leader.node, host, "{id}: two lead in {epoch:?}");
        leader.high_watermark = high_watermark;
    }
}

/// What is not yet as it is to be; `None` if all is well.
pub(super) fn ails(nodes: &Nodes) -> Option<String> {
    let living = nodes.living();
    let count = nodes.hosts().len();
    if living.len() < count {
        return Some(format!("{} of {count} nodes have started", living.len()));
    }
    for (host, _, node) in &living {
        let mut reasons = node.broker.readiness();
        reasons.extend(node.broker.degraded().iter().map(ToString::to_string));
        if let Some(reason) = reasons.first() {
            return Some(format!("{host:?}: {reason}"));
        }
    }
    let image = newest_image(&living)?;
    if let Some(broker) = image.brokers.values().find(|it| it.fenced && !it.removed) {
        return Some(format!("{:?} is fenced", broker.id));
    }
    for (host, ..) in &living {
        if let Some(reason) = image.sidelined(broker_of(*host)) {
            return Some(format!("{host:?} is sidelined: {reason}"));
        }
    }
    partitions(&image).find_map(|(id, record)| {
        let topic = image.topic_by_id(id.topic)?;
        let name = &topic.name;
        let wanted = match record.assigned().len() {
            // It does not grow, and has fewer if a broker was declared lost when it was created.
            0 if topic.origin == TopicOrigin::Admin => {
                REPLICAS.min(record.replication_factor(topic))
            }
            0 => REPLICAS,
            assigned => assigned.min(count),
        };
        let open = record.segments.last()?;
        let in_sync = image.current(&open.isr).count();
        if open.state != SegmentState::Active || in_sync < wanted {
            return Some(format!("{name}-{}: {open:?}", id.index.0));
        }
        let sealed = record.segments.iter().take(record.segments.len() - 1);
        let sealed = sealed.filter(|segment| !record.is_tiered(segment));
        let mut sealed = sealed.filter(|segment| {
            holders(&image, segment) < wanted
                || (needs_history(topic) && !holds_all(&image, segment, &open.replicas))
        });
        sealed
            .next()
            .map(|segment| format!("{name}-{}: {segment:?}", id.index.0))
    })
}

/// Whether the replicas of the open segment need the sealed ones, to compact or to upload them.
fn needs_history(topic: &Topic) -> bool {
    let policy = topic.configs.get("cleanup.policy");
    topic.is_tiered() || policy.is_some_and(|it| it.contains("compact"))
}

/// Whether the replicas of the open segment have all of this one, too.
fn holds_all(image: &Image, sealed: &SegmentRecord, replicas: &[BrokerId]) -> bool {
    let complete = sealed.complete.iter().map(|one| one.member());
    let complete: BTreeSet<BrokerId> = complete
        .filter(|member| image.is_current(*member))
        .map(|member| member.broker)
        .collect();
    replicas.iter().all(|replica| complete.contains(replica))
}

/// I-SEAL-3 and 2: whoever is said to have all of a sealed segment has the same bytes. How many copies
/// were compared.
pub(super) fn compare_copies(nodes: &Nodes) -> usize {
    let living = nodes.living();
    let image = newest_image(&living).expect("a node");
    let mut files = BTreeMap::new();
    for (host, _, _) in &living {
        let disk = nodes.disk(*host).expect("it lives");
        // A stray partition that a start has moved aside may have an older copy of a segment.
        let files_in_use = disk.files(".log").into_iter();
        for path in files_in_use.filter(|path| !path.iter().any(|part| part == "trash")) {
            let name = path.file_name().expect("a name").to_string_lossy();
            let segment = name.trim_end_matches(".log").split_once('-');
            if let Some((_, segment)) = segment {
                files.insert((*host, segment.to_owned()), (disk.clone(), path.clone()));
            }
        }
    }
    let mut compared = 0;
    for (id, record) in partitions(&image) {
        let sealed = record.segments.iter().filter(|one| one.end.is_some());
        for segment in sealed {
            let mut first: Option<Vec<u8>> = None;
            let complete = segment.complete.iter().map(|one| one.member());
            for member in complete.filter(|member| image.is_current(*member)) {
                let host = HostId(u16::try_from(member.broker.0).expect("small"));
                let name = segment.id.0.to_string();
                let what = format!("{id}: segment {name} of {member:?}");
                let file = files.get(&(host, name));
                let (disk, path) = file.unwrap_or_else(|| panic!("{what} is not there"));
                let content = disk.content(path);
                assert_eq!(content.len() as u64, segment.bytes, "{what}");
                let first = first.get_or_insert_with(|| content.clone());
                assert!(*first == content, "{what} differs");
                compared += 1;
            }
        }
    }
    compared
}

/// How many segments are repacked.
pub(super) fn count_repacked(nodes: &Nodes) -> usize {
    let image = newest_image(&nodes.living()).expect("a node");
    let is_repacked = |id: &PartitionId| {
        let topic = image.topic_by_id(id.topic).expect("its topic");
        topic.configs.contains_key("mqtt.history.compression")
    };
    let records = partitions(&image).filter(|(id, _)| is_repacked(id));
    let segments = records.flat_map(|(_, record)| &record.segments);
    segments.filter(|it| it.compaction.is_some()).count()
}
