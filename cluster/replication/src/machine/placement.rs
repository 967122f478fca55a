//! Chooses the replicas and the leader of the next segment. The segment starts empty, so it may be
//! placed on any brokers, even on none of the previous replicas (R31). Load therefore moves without
//! copying.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_metadata::{Image, PartitionRecord, SegmentState};
use mainstem_record::{BrokerId, Member, PartitionId};

use super::Segment;

/// A broker's load and disk state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of open segments of which the broker is a replica.
    pub replicas: u32,
    /// The number of open segments that the broker leads.
    pub leads: u32,
    /// A number that all brokers of the same rack share. Brokers without a rack have 0.
    pub rack: usize,
    /// True if the broker has reported a disk fault, or is sidelined.
    pub has_disk_fault: bool,
    /// Whether other brokers have much more free space.
    pub is_short_of_space: bool,
}

/// The brokers that may be chosen: registered, not fenced, not draining, with a session.
pub type Healthy = BTreeMap<Member, Load>;

/// The requirements for one segment's placement.
#[derive(Clone, Debug)]
pub struct Ask<'a> {
    /// The number of replicas. Fewer are chosen if fewer brokers are healthy.
    pub replicas: usize,
    /// The number of healthy brokers below which nothing is placed (R26 (e)).
    pub min_insync: usize,
    /// The brokers that an operator or the controller has chosen, which are taken first, whatever
    /// their racks.
    pub assigned: &'a [BrokerId],
    /// The brokers that are taken next. The replicas of the previous segment have warm caches and
    /// were heard a moment ago.
    pub prefer: &'a BTreeSet<BrokerId>,
    /// The broker that should lead if it is healthy. A roll keeps its leader, so that clients
    /// notice nothing.
    pub leader: Option<BrokerId>,
    /// A tie-breaker, so that different partitions begin at different brokers.
    pub spread: u64,
}

/// The replicas and the leader of the next segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// The replicas, which are all healthy.
    pub replicas: Vec<Member>,
    /// The leader, which is one of the replicas.
    pub leader: Member,
}

/// Returns a partition's tie-breaker, which spreads the leaders within a topic and across topics.
pub fn spread(id: PartitionId) -> u64 {
    let (_, topic) = id.topic.0.as_u64_pair();
    topic.wrapping_add(u64::from(id.index.0.unsigned_abs()))
}

/// Chooses the replicas and the leader of a segment. Returns `None` if fewer than min_insync
/// brokers are healthy.
///
/// The assigned brokers are taken first, and then the requested leader. Each further replica comes
/// from the rack with the fewest replicas so far: a preferred broker, or else the broker with the
/// fewest open replicas among those that are not short of space. Unless the requested leader is
/// chosen, the preferred replica that leads the fewest segments leads, because a broker that was
/// not heard may have failed in this partition (R50).
///
/// Brokers with a disk fault are left out, unless fewer than min_insync others remain.
pub fn place(healthy: &Healthy, ask: &Ask<'_>) -> Option<Placed> {
    let count = u64::try_from(healthy.len()).ok()?;
    if healthy.is_empty() || healthy.len() < ask.min_insync {
        return None;
    }

    // Each partition gets a different rotation of the brokers, so that ties do not all go to the
    // first broker.
    let first = ask.spread % count;
    let order = (0..count).map(|index| (index + count - first) % count);
    let mut left: Vec<_> = healthy.iter().zip(order).collect();
    if has_enough_sound(healthy, ask.min_insync) {
        left.retain(|((_, load), _)| !load.has_disk_fault);
    }

    let mut chosen: Vec<((&Member, &Load), u64)> = Vec::new();
    for _ in 0..ask.replicas.max(ask.min_insync).clamp(1, left.len()) {
        let (best, _) = left
            .iter()
            .enumerate()
            .min_by_key(|(_, ((member, load), order))| {
                let neighbours = chosen
                    .iter()
                    .filter(|((_, other), _)| other.rack == load.rack);
                (
                    !ask.assigned.contains(&member.broker),
                    ask.leader != Some(member.broker),
                    neighbours.count(),
                    !ask.prefer.contains(&member.broker),
                    load.is_short_of_space,
                    load.replicas,
                    *order,
                )
            })?;
        chosen.push(left.swap_remove(best));
    }

    let leader = chosen.iter().min_by_key(|((member, load), order)| {
        (
            ask.leader != Some(member.broker),
            load.has_disk_fault,
            !ask.prefer.contains(&member.broker),
            load.leads,
            *order,
        )
    });
    let leader = *leader?.0.0;
    Some(Placed {
        replicas: chosen.iter().map(|((member, _), _)| **member).collect(),
        leader,
    })
}

/// Whether a segment can do without the brokers that have a disk fault.
pub fn has_enough_sound(healthy: &Healthy, min_insync: usize) -> bool {
    healthy.values().filter(|load| !load.has_disk_fault).count() >= min_insync.max(1)
}

/// Returns the number of ISR members without a fault that a segment needs before its leader removes
/// the member `faulty`. A sidelined broker still stores records, so its removal must leave two.
pub(crate) fn sound_needed(image: &Image, faulty: BrokerId, min_insync: usize) -> usize {
    if image.disk_fault(faulty).is_some() {
        min_insync
    } else {
        min_insync.max(2)
    }
}

/// Returns the number of racks that `brokers` are in. All brokers without a rack count as one rack.
pub fn racks_of(image: &Image, brokers: impl Iterator<Item = BrokerId>) -> usize {
    let racks: BTreeSet<Option<&str>> = brokers.map(|id| image.rack(id)).collect();
    racks.len()
}

/// The replica that leads if the partitions of a topic are to be spread evenly over the same replicas.
pub fn spread_leader<T: Copy + Ord>(replicas: &[T], spread: u64) -> Option<T> {
    let mut ordered = replicas.to_vec();
    ordered.sort_unstable();
    let place = spread.checked_rem(u64::try_from(ordered.len()).ok()?)?;
    ordered.get(usize::try_from(place).ok()?).copied()
}

/// Returns the member of `replicas` that should lead a partition: the recorded preferred leader, or
/// else the [`spread_leader`].
pub fn preferred_leader(
    id: PartitionId,
    record: &PartitionRecord,
    replicas: &[BrokerId],
) -> Option<BrokerId> {
    let recorded = record
        .preferred_leader
        .filter(|broker| replicas.contains(broker));
    recorded.or_else(|| spread_leader(replicas, spread(id)))
}

/// Returns whether an `Active` segment has fewer than min_insync live replicas, although enough
/// brokers are healthy. Such a segment rejects acks=all until a replica returns. The leader may not
/// freeze (R28), so the controller seals (R21) and recruits (R23).
pub fn is_stranded(segment: &Segment, healthy: &Healthy) -> bool {
    let live = healthy
        .keys()
        .filter(|member| segment.replicas.contains(&member.broker));
    segment.state == SegmentState::Active
        && live.count() < segment.min_insync
        && healthy.len() >= segment.min_insync
}

#[cfg(test)]
mod tests {
    use mainstem_record::Incarnation;

    use super::*;

    fn member(broker: i32) -> Member {
        Member::new(BrokerId(broker), Incarnation(1))
    }

    fn healthy(loads: &[(i32, u32, u32)]) -> Healthy {
        let loads = loads.iter();
        loads
            .map(|(broker, replicas, leads)| {
                let load = Load {
                    replicas: *replicas,
                    leads: *leads,
                    ..Load::default()
                };
                (member(*broker), load)
            })
            .collect()
    }

    fn ask(prefer: &BTreeSet<BrokerId>, spread: u64) -> Ask<'_> {
        Ask {
            replicas: 3,
            min_insync: 2,
            assigned: &[],
            prefer,
            leader: None,
            spread,
        }
    }

    #[test]
    fn the_least_loaded_hold_it_and_the_one_that_leads_least_leads() {
        let healthy = healthy(&[(1, 9, 0), (2, 3, 2), (3, 3, 1), (4, 4, 3)]);
        let placed = place(&healthy, &ask(&BTreeSet::new(), 0)).expect("enough are healthy");
        assert_eq!(placed.replicas, [member(2), member(3), member(4)]);
        assert_eq!(placed.leader, member(3));
    }

    #[test]
    fn preferred_brokers_come_first_and_a_healthy_leader_stays() {
        let healthy = healthy(&[(1, 9, 9), (2, 3, 2), (3, 3, 1), (4, 4, 3)]);
        let prefer = BTreeSet::from([BrokerId(4)]);
        let ask = Ask {
            leader: Some(BrokerId(1)),
            ..ask(&prefer, 0)
        };
        let placed = place(&healthy, &ask).expect("enough are healthy");
        assert_eq!(placed.replicas, [member(1), member(4), member(2)]);
        assert_eq!(placed.leader, member(1));
    }

    #[test]
    fn equals_are_spread_over_partitions() {
        let healthy = healthy(&[(1, 0, 0), (2, 0, 0), (3, 0, 0)]);
        let leaders = (0..3).map(|spread| {
            let placed = place(&healthy, &ask(&BTreeSet::new(), spread));
            placed.expect("all are healthy").leader
        });
        let leaders: BTreeSet<Member> = leaders.collect();
        assert_eq!(leaders.len(), 3);
    }

    #[test]
    fn racks_count_more_than_load_and_an_assignment_more_than_racks() {
        let mut healthy = healthy(&[(1, 0, 0), (2, 0, 0), (3, 0, 0), (4, 9, 0), (5, 8, 0)]);
        for (load, rack) in healthy.values_mut().zip([1, 1, 1, 2, 3]) {
            load.rack = rack;
        }
        let prefer = BTreeSet::from([1, 2, 3].map(BrokerId));
        let placed = place(&healthy, &ask(&prefer, 0)).expect("enough are healthy");
        assert_eq!(placed.replicas, [member(1), member(5), member(4)]);
        let ask = Ask {
            assigned: &[2, 3, 9].map(BrokerId),
            ..ask(&prefer, 0)
        };
        let placed = place(&healthy, &ask).expect("enough are healthy");
        assert_eq!(placed.replicas, [member(2), member(3), member(5)]);
    }

    #[test]
    fn brokers_with_a_disk_fault_are_taken_only_below_min_insync() {
        let mut healthy = healthy(&[(1, 0, 0), (2, 0, 0), (3, 9, 9)]);
        let mut place_with_fault = |broker| {
            healthy.entry(member(broker)).or_default().has_disk_fault = true;
            let placed = place(&healthy, &ask(&BTreeSet::new(), 0)).expect("enough");
            (placed.replicas.len(), placed.leader)
        };
        assert_eq!(place_with_fault(1), (2, member(2)));
        assert_eq!(place_with_fault(2), (3, member(3)));
        assert_eq!(place_with_fault(3), (3, member(1)));
    }

    #[test]
    fn below_min_insync_nothing_is_placed() {
        let one = healthy(&[(1, 0, 0)]);
        assert_eq!(place(&one, &ask(&BTreeSet::new(), 0)), None);
        let two = healthy(&[(1, 0, 0), (2, 0, 0)]);
        let placed = place(&two, &ask(&BTreeSet::new(), 0)).expect("two are enough");
        assert_eq!(placed.replicas.len(), 2);
    }
}
