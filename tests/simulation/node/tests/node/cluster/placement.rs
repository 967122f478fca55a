//! Where segments are according to the metadata, held against the disks and against what an operator
//! has asked for.

use std::fmt::Write as _;

use mainstem_metadata::Image;
use mainstem_record::{BrokerId, PartitionId};
use mainstem_simulation::{HostId, SimFs};

use super::{Rollback, watch::newest_image};
use crate::nodes::Nodes;

pub(super) fn broker_of(host: HostId) -> BrokerId {
    BrokerId(host.0.into())
}

pub(super) fn host_of(broker: BrokerId) -> HostId {
    HostId(u16::try_from(broker.0).expect("small"))
}

/// The ids of the segments that have a file in a partition's directory.
pub(super) fn segment_files(disk: &SimFs) -> Vec<String> {
    let files = disk.files(".log");
    let files = files.iter();
    let files = files.filter(|path| path.iter().any(|part| part == "partitions"));
    let ids = files.filter_map(|path| Some(path.file_stem()?.to_str()?.split_once('-')?.1));
    ids.map(str::to_owned).collect()
}

/// A running node has the file of every segment that it is a complete replica of (R34 and R44).
/// Files that a rollback has taken are checked only at the end, with all copies.
pub(super) fn check_complete_replicas(nodes: &Nodes, rollback: Option<&Rollback>) {
    let living = nodes.living();
    let Some(image) = newest_image(&living) else {
        return;
    };
    for (host, ..) in &living {
        let mut files = segment_files(&nodes.disk(*host).expect("it runs"));
        if let Some(rollback) = rollback.filter(|it| it.host == *host) {
            files.extend_from_slice(&rollback.segments);
        }
        let member = image.member(broker_of(*host));
        for (id, _, record) in image.partitions() {
            for segment in &record.segments {
                let mut complete = segment.complete.iter();
                assert!(
                    !complete.any(|copy| Some(copy.member()) == member)
                        || files.contains(&segment.id.0.to_string()),
                    "{}: {host:?} has no file of {segment:?}",
                    image.partition_name(id)
                );
            }
        }
    }
}

/// The leader and the sorted replicas of every open segment.
pub(super) fn layout(image: &Image) -> Vec<(PartitionId, BrokerId, Vec<BrokerId>)> {
    let layout = image.partitions().filter_map(|(id, _, record)| {
        let open = record.active()?;
        let mut replicas = open.replicas.clone();
        replicas.sort_unstable();
        Some((id, open.leader, replicas))
    });
    layout.collect()
}

/// What is left of the operator's removals and reassignments; `None` if nothing.
pub(super) fn unfinished(nodes: &Nodes, image: &Image) -> Option<String> {
    let living = nodes.living();
    let is_member = |id: BrokerId| {
        let mut quorums = living.iter().map(|(.., node)| node.metadata().status());
        quorums.any(|quorum| quorum.members.iter().any(|it| it.node == id))
    };
    for broker in image.brokers.values().filter(|it| it.removed) {
        let (id, holdings) = (broker.id, image.holdings(broker.id));
        if is_member(id) {
            return Some(format!("{id:?} is removed and still in the quorum"));
        }
        if !holdings.is_empty() {
            return Some(format!("{id:?} is removed and holds {holdings:?}"));
        }
    }
    image.partitions().find_map(|(id, _, record)| {
        let assigned = record.assigned();
        let is_possible =
            !assigned.is_empty() && assigned.iter().all(|it| image.brokers[it].stays());
        (record.reassigned_from().is_some() || (is_possible && !image.is_as_assigned(record)))
            .then(|| format!("{} is not as assigned", image.partition_name(id)))
    })
}

/// All brokers and segments, for the message of a failure.
pub(super) fn describe(image: &Image) -> String {
    let mut text = String::new();
    for it in image.brokers.values() {
        let (id, rack) = (it.id, image.rack(it.id));
        let (fenced, stays) = (it.fenced, it.stays());
        let _ = writeln!(text, "{id}: rack {rack:?}, fenced {fenced}, stays {stays}");
    }
    for (id, _, record) in image.partitions() {
        let _ = writeln!(text, "{} {:?}", image.partition_name(id), record.assignment);
        for it in &record.segments {
            let replicas: Vec<i32> = it.replicas.iter().map(|it| it.0).collect();
            let isr: Vec<i32> = it.isr.iter().map(|it| it.broker.0).collect();
            let complete = it.complete.iter().map(|it| (it.broker.0, it.durable));
            let complete: Vec<_> = complete.collect();
            let (base, state, leader) = (it.base, it.state, it.leader);
            let _ = writeln!(
                text,
                "  {base} {state:?} led by {leader} on {replicas:?}, ISR {isr:?}, complete {complete:?}"
            );
        }
    }
    text
}
