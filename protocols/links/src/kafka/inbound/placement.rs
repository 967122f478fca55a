//! Chooses the offsets at which the link begins to read a remote topic, and detects a topic that was
//! recreated or belongs to another cluster.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::topic_text::TopicText;

use super::LOG_TARGET;
use crate::{
    failure::Failure,
    kafka::{
        cluster::Cluster,
        fingerprint::NO_EPOCH,
        start::{EARLIEST, LATEST, list_offsets},
    },
    running::{RemotePosition, Running, Start},
};

/// Assigns a position to each partition of a topic that has none, and returns whether there was
/// such a partition. Only a topic that the link has never read begins at the stored ends or at
/// `--from`: all records of an added partition or a recreated topic are new.
///
/// Adds to `unverified` the partitions whose stored position has a fingerprint to compare.
pub(super) async fn place(
    link: &Running,
    cluster: &mut Cluster,
    name: &str,
    unverified: &mut BTreeSet<(String, i32)>,
) -> Result<bool, Failure> {
    let topic = &cluster.topics[name];
    let topic_id = topic.id;
    let source = cluster.source;
    // An upgrade or downgrade can make a remote gain or lose topic ids.
    let is_same = |known: &RemotePosition| match (known.topic_id, topic_id) {
        (0, _) | (_, 0) => known.source.cluster() == source.cluster(),
        (known_id, _) => known_id == topic_id,
    };
    let is_known = link
        .remote_position(name, 0)
        .is_some_and(|known| is_same(&known));

    let mut unplaced = BTreeMap::<i32, Vec<i32>>::new();
    for (index, leader) in (0..).zip(&topic.leaders) {
        match link.remote_position(name, index) {
            Some(known) if is_same(&known) => {
                link.set_remote_position(
                    name,
                    index,
                    RemotePosition {
                        topic_id,
                        source,
                        ..known
                    },
                );
                if known.epoch < NO_EPOCH {
                    unverified.insert((name.to_owned(), index));
                }
            }
            _ => unplaced.entry(*leader).or_default().push(index),
        }
    }

    let is_new = link.remote_position(name, 0).is_none();
    let noted = link.link.remote_starts.get(name);
    let start = if is_new && noted.is_none() {
        link.start()
    } else {
        Start::Earliest
    };
    let mut offsets = BTreeMap::new();
    for (leader, partitions) in unplaced {
        let connection = cluster.leader(leader)?;
        let found = match start {
            Start::Earliest => list_offsets(connection, name, &partitions, EARLIEST).await?,
            Start::Time(time) => {
                // The ends are listed first, so that a record that arrives between the two
                // requests is not skipped.
                let ends = list_offsets(connection, name, &partitions, LATEST).await?;
                let timed = list_offsets(connection, name, &partitions, time.max(0)).await?;
                let earlier = |(end, at): (i64, i64)| if at < 0 { end } else { at.min(end) };
                ends.into_iter().zip(timed).map(earlier).collect()
            }
        };
        offsets.extend(partitions.into_iter().zip(found));
    }

    if let Some(noted) = noted.filter(|noted| is_new && noted.topic_id == topic_id.to_be_bytes()) {
        for (offset, end) in offsets.values_mut().zip(&noted.offsets) {
            *offset = *end;
        }
    }

    let noted_id = noted.map(|noted| u128::from_be_bytes(noted.topic_id));
    let known = link.remote_position(name, 0);
    let known_id = known.map(|known| known.topic_id).or(noted_id);
    let is_another =
        !is_known && known_id.is_some_and(|id| known.is_some() || (id != 0 && id != topic_id));
    if is_another && known.is_some_and(|known| known.source.is_another_remote(source)) {
        tracing::info!(
            target: LOG_TARGET,
            link = %link.name,
            topic = name,
            "link reads another cluster's topic from its start"
        );
    } else if is_another {
        let topic = TopicText::plain("remote topic ").then_topic(name);
        link.counters.deleted(&topic);
        link.counters.lost_with(topic, 0);
    }

    // Partition 0 comes last, because a position for partition 0 implies one for every
    // partition.
    for (&index, &offset) in offsets.iter().rev() {
        let position = RemotePosition {
            offset,
            epoch: NO_EPOCH,
            topic_id,
            source,
        };
        link.set_remote_position(name, index, position);
    }
    Ok(!offsets.is_empty())
}
