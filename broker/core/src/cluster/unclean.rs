//! Unclean elections, for partitions that have no leader and wait for offline brokers.
//!
//! The controller recovers a partition by itself once no eligible replica is left (R36). So an
//! election declares the offline brokers lost (R38). That declaration affects all partitions of
//! those brokers. A broker is therefore declared lost only if every partition that waits for the
//! broker is part of the election, and has a live replica.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_metadata::{Command, Image, SegmentRecord};
use mainstem_record::{BrokerId, Member, PartitionId, PartitionIndex};

use super::{
    ClusterAdmin,
    election::{Outcomes, leadership},
};
use crate::{ErrorCode, TopicError, cluster::brokers::live_brokers};

/// The offline brokers that each partition waits for.
type Waits = BTreeMap<PartitionId, BTreeSet<Member>>;

/// Rejects the partitions that cannot be elected, and lets the controller recover the others.
pub(super) async fn begin(
    admin: &ClusterAdmin,
    partitions: &[PartitionId],
    outcomes: &mut Outcomes,
) {
    let image = admin.node.image();
    let mut elected = BTreeSet::new();
    for &id in partitions {
        match check(&image, id) {
            Ok(()) => drop(elected.insert(id)),
            Err(error) => drop(outcomes.insert(id, Err(error))),
        }
    }

    let waits = all_waits(&image, &elected);
    for (id, (broker, other)) in blocked(&waits, &elected) {
        elected.remove(&id);
        let why = format!(
            "an unclean election declares broker {broker} lost, and partition {} waits for it too: \
             elect both, or unregister the broker if that one has no live replica",
            image.partition_name(other)
        );
        outcomes.insert(id, Err(unavailable(why)));
    }

    let waiting = || elected.iter().filter_map(|id| Some((*id, waits.get(id)?)));
    let lost: BTreeSet<Member> = waiting()
        .flat_map(|(_, members)| members)
        .copied()
        .collect();
    for member in lost {
        tracing::error!(%member, "declaring broker lost: an unclean election was requested");
        if let Err(error) = admin
            .node
            .metadata
            .propose(Command::DeclareLost { member })
            .await
        {
            let why = format!("failed to declare broker {} lost: {error}", member.broker);
            for (id, _) in waiting().filter(|(_, members)| members.contains(&member)) {
                outcomes.insert(id, Err(unavailable(why.clone())));
            }
        }
    }
}

fn unavailable(why: impl Into<String>) -> TopicError {
    TopicError::new(ErrorCode::EligibleLeadersNotAvailable, why)
}

fn is_alive(image: &Image, id: BrokerId) -> bool {
    image.brokers.get(&id).is_some_and(|broker| !broker.fenced)
}

/// Checks that the partition needs an election, and can have a leader afterwards.
fn check(image: &Image, id: PartitionId) -> Result<(), TopicError> {
    let (leader, open) = leadership(image, id)?;
    if leader.is_some() {
        return Err(ErrorCode::ElectionNotNeeded.into());
    }
    if !open.replicas.iter().any(|id| is_alive(image, *id)) {
        return Err(unavailable("no replica of the partition is alive"));
    }
    let have = live_brokers(image).count();
    let need = open.min_insync_count();
    if have < need {
        return Err(unavailable(format!(
            "min.insync.replicas is {need}, but only {have} broker(s) are alive"
        )));
    }
    Ok(())
}

/// Returns the offline brokers without which a segment cannot be sealed: the eligible replicas if
/// none is alive, and the replicas that must answer a recovery.
fn waits_for(image: &Image, open: &SegmentRecord) -> BTreeSet<Member> {
    let eligible = image.current(&open.isr).chain(image.current(&open.elr));
    let mut members: BTreeSet<Member> = eligible.collect();
    if members.iter().any(|member| is_alive(image, member.broker)) {
        return BTreeSet::new();
    }
    let lost = open
        .lost
        .iter()
        .filter(|replica| !is_alive(image, replica.broker));
    members.extend(lost.filter_map(|replica| image.member(replica.broker)));
    members
}

/// Returns the offline eligible replicas of a segment that has fewer than `min_insync` live in-sync
/// replicas. The segment would wait for these replicas if a live replica lost unsynced records.
fn fallbacks(
    isr: Vec<Member>,
    elr: Vec<Member>,
    min_insync: usize,
    is_alive: impl Fn(BrokerId) -> bool,
) -> BTreeSet<Member> {
    if isr.iter().filter(|member| is_alive(member.broker)).count() >= min_insync {
        return BTreeSet::new();
    }
    let eligible = isr.into_iter().chain(elr);
    eligible.filter(|member| !is_alive(member.broker)).collect()
}

/// Returns the offline brokers that each partition waits for. A partition outside `elected` also
/// waits for its [`fallbacks`].
fn all_waits(image: &Image, elected: &BTreeSet<PartitionId>) -> Waits {
    let mut waits = Waits::new();
    for topic in image.topics_by_id.values() {
        for (index, record) in (0..).zip(&topic.partitions) {
            let Some(open) = record.active() else {
                continue;
            };
            let id = PartitionId {
                topic: topic.id,
                index: PartitionIndex(index),
            };
            let mut members = waits_for(image, open);
            if !elected.contains(&id) {
                let isr = image.current(&open.isr).collect();
                let elr = image.current(&open.elr).collect();
                members.extend(fallbacks(isr, elr, open.min_insync_count(), |broker| {
                    is_alive(image, broker)
                }));
            }
            if !members.is_empty() {
                waits.insert(id, members);
            }
        }
    }
    waits
}

/// Returns the partitions of `elected` that wait for a broker that must not be declared lost. Each
/// comes with that broker and with the partition that needs the broker. The other brokers of a
/// blocked partition must not be declared lost either.
fn blocked(
    waits: &Waits,
    elected: &BTreeSet<PartitionId>,
) -> BTreeMap<PartitionId, (BrokerId, PartitionId)> {
    let mut blocked = BTreeMap::new();
    let mut kept = BTreeMap::new();
    loop {
        let kept_before = kept.len();
        for (id, members) in waits {
            if elected.contains(id) {
                let mut brokers = members.iter().map(|member| member.broker);
                let Some(cause) = brokers.find_map(|broker| Some((broker, *kept.get(&broker)?)))
                else {
                    continue;
                };
                blocked.entry(*id).or_insert(cause);
            }
            for member in members {
                kept.entry(member.broker).or_insert(*id);
            }
        }
        if kept.len() == kept_before {
            return blocked;
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{Incarnation, TopicId};

    use super::*;

    fn partition(index: i32) -> PartitionId {
        PartitionId {
            topic: TopicId(uuid::Uuid::from_u128(1)),
            index: PartitionIndex(index),
        }
    }

    #[test]
    fn offline_replicas_are_fallbacks_only_below_the_minimum_in_sync() {
        let [a, b, c] = [1, 2, 3].map(|id| Member::new(BrokerId(id), Incarnation(1)));
        let of = |isr: &[Member], elr: &[Member]| {
            fallbacks(isr.to_vec(), elr.to_vec(), 2, |id| id != b.broker)
        };
        assert_eq!(of(&[a], &[b, c]), [b].into());
        assert_eq!(of(&[a, b], &[]), [b].into());
        assert!(of(&[a, b, c], &[]).is_empty());
    }

    #[test]
    fn broker_is_kept_for_a_partition_that_is_not_elected_or_is_blocked() {
        let member = |id: &i32| Member::new(BrokerId(*id), Incarnation(1));
        let brokers: [&[i32]; 4] = [&[2], &[1, 2], &[1], &[3]];
        let waits = (0..).zip(brokers);
        let waits = waits.map(|(index, ids)| (partition(index), ids.iter().map(member).collect()));
        let waits: Waits = waits.collect();
        assert!(blocked(&waits, &[0, 1, 2, 3].map(partition).into()).is_empty());
        let expected = [
            (partition(0), (BrokerId(2), partition(1))),
            (partition(1), (BrokerId(1), partition(2))),
        ];
        let elected = [0, 1, 3].map(partition).into();
        assert_eq!(blocked(&waits, &elected), expected.into());
    }
}
