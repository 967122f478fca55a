//! The assignor of share groups. Topics that have the same subscribers are assigned together. Each
//! partition goes to the fewest members that leave no member idle, and the members get about
//! equally many partitions.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_record::{PartitionId, PartitionIndex};

use super::{
    assignor::{Input, topics},
    state::sorted,
};

/// Kafka's name of the assignor.
pub(super) const NAME: &str = "simple";

/// The members of each partition, as indexes into [`Input::members`].
type Holders = BTreeMap<PartitionId, Vec<usize>>;

/// Returns the target partitions of each member, in ascending order.
pub(super) fn assign(input: &Input<'_>) -> Vec<Vec<PartitionId>> {
    let mut previous = Holders::new();
    let mut subscribers = vec![Vec::new(); input.subscriptions.len()];
    for (place, member) in input.members.iter().enumerate() {
        subscribers[member.subscription].push(place);
        for partition in member.previous {
            previous.entry(*partition).or_default().push(place);
        }
    }

    let mut classes = BTreeMap::<Vec<usize>, Vec<PartitionId>>::new();
    for ((topic, count), subscriptions) in topics(input) {
        let partitions = (0..count)
            .map(PartitionIndex)
            .map(|index| PartitionId { topic, index });
        classes.entry(subscriptions).or_default().extend(partitions);
    }

    let mut targets = vec![Vec::new(); input.members.len()];
    for (subscriptions, partitions) in classes {
        let members = subscriptions
            .iter()
            .flat_map(|subscription| &subscribers[*subscription]);
        let loads = members.map(|member| (*member, 0)).collect();
        for (partition, holders) in spread(&partitions, loads, &previous) {
            for member in holders {
                targets[member].push(partition);
            }
        }
    }

    targets.into_iter().map(sorted).collect()
}

/// Spreads `partitions` over the members. Members keep previous partitions up to an even share, and
/// the least loaded members get the rest. `loads` must map each member to 0.
fn spread(
    partitions: &[PartitionId],
    mut loads: BTreeMap<usize, usize>,
    previous: &Holders,
) -> Holders {
    let sharing = loads.len().div_ceil(partitions.len().max(1));
    let places = sharing * partitions.len();
    let members = loads.len().max(1);
    let share = places / members;
    let mut spare = places % members;

    let mut assigned = Holders::new();
    for partition in partitions {
        let holders = assigned.entry(*partition).or_default();
        for member in previous.get(partition).into_iter().flatten() {
            let has_room = |load: usize| load < share || (load == share && spare > 0);
            if let Some(load) = loads.get_mut(member)
                && holders.len() < sharing
                && has_room(*load)
            {
                spare -= usize::from(*load == share);
                *load += 1;
                holders.push(*member);
            }
        }
    }

    let mut by_load: BTreeSet<_> = loads
        .into_iter()
        .map(|(member, load)| (load, member))
        .collect();
    for holders in assigned.values_mut() {
        let others = by_load
            .iter()
            .filter(|(_, member)| !holders.contains(member));
        let chosen: Vec<_> = others.take(sharing - holders.len()).copied().collect();
        for (load, member) in chosen {
            by_load.remove(&(load, member));
            by_load.insert((load + 1, member));
            holders.push(member);
        }
    }

    assigned
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::{super::assignor::Subscriber, *};

    /// All members subscribe to one topic.
    fn assigned(partitions: usize, previous: &[Vec<PartitionId>]) -> Vec<Vec<PartitionId>> {
        let members = previous.iter().map(|previous| Subscriber {
            subscription: 0,
            instance_id: None,
            previous,
        });
        let topic = (
            TopicId(Uuid::from_u128(1)),
            i32::try_from(partitions).unwrap(),
        );
        assign(&Input {
            subscriptions: vec![vec![topic]],
            members: members.collect(),
        })
    }

    proptest! {
        #[test]
        fn no_member_is_idle_and_partitions_are_shared_equally(
            steps in prop::collection::vec((1_usize..20, 1_usize..12), 1..6),
        ) {
            let mut targets = Vec::new();
            for (members, partitions) in steps {
                targets.resize(members, Vec::new());
                targets = assigned(partitions, &targets);
                let mut holders = vec![0; partitions];
                for partition in targets.iter().flatten() {
                    holders[usize::try_from(partition.index.0).unwrap()] += 1;
                }
                prop_assert_eq!(holders, vec![members.div_ceil(partitions); partitions]);
                let most = (members.div_ceil(partitions) * partitions).div_ceil(members);
                prop_assert!(targets.iter().all(|it| (1..=most + 1).contains(&it.len())));
            }
        }
    }

    #[test]
    fn a_new_member_takes_only_its_share() {
        let mut before = assigned(6, &[Vec::new(), Vec::new()]);
        before.push(Vec::new());
        let after = assigned(6, &before);
        assert!(after.iter().all(|target| target.len() == 2));
        assert!((0..2).all(|member| after[member].iter().all(|it| before[member].contains(it))));
    }
}
