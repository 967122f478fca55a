//! The server-side assignors. Each gives every partition of a subscribed topic to exactly one of the
//! topic's subscribers.
//!
//! `uniform` balances the partitions of all topics and moves few, while `range` keeps topics with
//! equal partition counts co-partitioned.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
};

use mainstem_config::Assignor;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use super::state::sorted;

/// The input of an assignor.
#[derive(Debug, Default)]
pub(super) struct Input<'a> {
    /// The distinct subscriptions: existing topics with their partition counts, in ascending order.
    pub(super) subscriptions: Vec<Vec<(TopicId, i32)>>,
    /// The members, ordered by member id.
    pub(super) members: Vec<Subscriber<'a>>,
}

#[derive(Debug)]
pub(super) struct Subscriber<'a> {
    /// An index into [`Input::subscriptions`].
    pub(super) subscription: usize,
    pub(super) instance_id: Option<&'a str>,
    /// The member's previous target assignment.
    pub(super) previous: &'a [PartitionId],
}

/// Returns the target partitions of each member, in ascending order.
pub(super) fn assign(assignor: Assignor, input: &Input<'_>) -> Vec<Vec<PartitionId>> {
    let targets = match assignor {
        Assignor::Uniform => uniform(input),
        Assignor::Range => range(input),
    };
    targets.into_iter().map(sorted).collect()
}

/// Maps each topic and partition count to the ascending indexes of the subscriptions that include
/// the topic.
pub(super) fn topics(input: &Input<'_>) -> BTreeMap<(TopicId, i32), Vec<usize>> {
    let mut topics = BTreeMap::<_, Vec<usize>>::new();
    for (subscription, subscribed) in input.subscriptions.iter().enumerate() {
        for topic in subscribed {
            topics.entry(*topic).or_default().push(subscription);
        }
    }
    topics
}

/// Splits each topic into consecutive ranges, so that topics with equal partition counts and
/// subscribers are co-partitioned. Static members come first, by instance id, which keeps their ranges
/// across restarts.
fn range(input: &Input<'_>) -> Vec<Vec<PartitionId>> {
    let members = &input.members;
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|at| (members[*at].instance_id.is_none(), members[*at].instance_id));
    let mut targets = vec![Vec::new(); members.len()];
    for ((topic, count), subscriptions) in topics(input) {
        let subscribes = |at: &&usize| {
            let subscription = members[**at].subscription;
            subscriptions.binary_search(&subscription).is_ok()
        };
        let subscribers: Vec<&usize> = order.iter().filter(subscribes).collect();
        let mut partitions = (0..count).map(|index| partition(topic, index));
        for (place, at) in subscribers.iter().enumerate() {
            let share = partitions.len().div_ceil(subscribers.len() - place);
            targets[**at].extend(partitions.by_ref().take(share));
        }
    }
    targets
}

/// Keeps the previous assignments and gives the remaining partitions to the least loaded
/// subscribers. Then moves partitions until no partition has a subscriber with at least two fewer
/// partitions than the holder. With equal subscriptions, no balanced assignment moves fewer
/// partitions.
fn uniform(input: &Input<'_>) -> Vec<Vec<PartitionId>> {
    let mut balance = Balance::new(input);
    let mut pools = BTreeMap::<Vec<usize>, usize>::new();
    let mut free = BTreeMap::<TopicId, (usize, Vec<bool>)>::new();
    for ((topic, count), subscriptions) in topics(input) {
        let pool = *pools.entry(subscriptions).or_insert_with_key(|key| {
            balance.pools.push(key.clone());
            balance.pools.len() - 1
        });
        free.insert(topic, (pool, (0..count).map(|_| true).collect()));
    }

    for (at, member) in input.members.iter().enumerate() {
        for kept in member.previous {
            if let Some((pool, is_free)) = free.get_mut(&kept.topic)
                && balance.pools[*pool]
                    .binary_search(&member.subscription)
                    .is_ok()
                && let Ok(index) = usize::try_from(kept.index.0)
                && is_free.get_mut(index).is_some_and(std::mem::take)
            {
                balance.give(at, *pool, *kept);
            }
        }
    }

    // Topics with the fewest subscribers are assigned first.
    let sizes: Vec<usize> = balance
        .pools
        .iter()
        .map(|pool| {
            pool.iter()
                .map(|subscription| balance.by_load[*subscription].len())
                .sum()
        })
        .collect();
    let mut free: Vec<_> = free.into_iter().collect();
    free.sort_by_key(|(_, (pool, _))| sizes[*pool]);
    for (topic, (pool, is_free)) in free {
        for (index, _) in (0..).zip(is_free).filter(|(_, is_free)| *is_free) {
            if let Some((_, at)) = balance.least_loaded(pool) {
                balance.give(at, pool, partition(topic, index));
            }
        }
    }

    // Every move lowers the sum of the squared loads, so the loop ends.
    while balance.level() {}

    balance
        .members
        .into_iter()
        .map(|member| member.held.into_values().flatten().collect())
        .collect()
}

fn partition(topic: TopicId, index: i32) -> PartitionId {
    let index = PartitionIndex(index);
    PartitionId { topic, index }
}

/// A uniform assignment under construction. Topics with the same subscribers form a **pool**, so
/// the work grows with the number of distinct subscriptions, not with members times topics.
struct Balance {
    /// For each pool, the subscriptions that include the pool's topics.
    pools: Vec<Vec<usize>>,
    /// The load and index of the members of each subscription.
    by_load: Vec<BTreeSet<(usize, usize)>>,
    members: Vec<Holder>,
}

struct Holder {
    subscription: usize,
    load: usize,
    /// The member's partitions by pool, the newest last.
    held: BTreeMap<usize, Vec<PartitionId>>,
}

// === impl Balance ===

impl Balance {
    fn new(input: &Input<'_>) -> Self {
        let mut by_load = vec![BTreeSet::new(); input.subscriptions.len()];
        let members = input.members.iter().enumerate().map(|(at, member)| {
            by_load[member.subscription].insert((0, at));
            Holder {
                subscription: member.subscription,
                load: 0,
                held: BTreeMap::new(),
            }
        });
        Self {
            pools: Vec::new(),
            members: members.collect(),
            by_load,
        }
    }

    /// The load and index of the pool's subscriber with the fewest partitions.
    fn least_loaded(&self, pool: usize) -> Option<(usize, usize)> {
        self.pools[pool]
            .iter()
            .filter_map(|subscription| self.by_load[*subscription].first().copied())
            .min()
    }

    fn give(&mut self, at: usize, pool: usize, partition: PartitionId) {
        let held = &mut self.members[at].held;
        held.entry(pool).or_default().push(partition);
        self.set_load(at, self.members[at].load + 1);
    }

    fn take(&mut self, at: usize, pool: usize) -> Option<PartitionId> {
        let held = &mut self.members[at].held;
        let partition = held.get_mut(&pool)?.pop()?;
        if held[&pool].is_empty() {
            held.remove(&pool);
        }
        self.set_load(at, self.members[at].load - 1);
        Some(partition)
    }

    fn set_load(&mut self, at: usize, load: usize) {
        let member = &mut self.members[at];
        let peers = &mut self.by_load[member.subscription];
        peers.remove(&(member.load, at));
        peers.insert((load, at));
        member.load = load;
    }

    /// Moves partitions away from the most loaded members. Returns whether any partition moved.
    fn level(&mut self) -> bool {
        let members = self.members.iter().enumerate();
        let mut givers: BinaryHeap<_> = members
            .map(|(at, member)| (member.load, Reverse(at)))
            .collect();
        let mut has_moved = false;
        while let Some((_, Reverse(from))) = givers.pop() {
            let Holder { load, held, .. } = &self.members[from];
            let load = *load;
            let best = held
                .keys()
                .filter_map(|pool| Some((self.least_loaded(*pool)?, *pool)))
                .min();
            if let Some(((least, to), pool)) = best
                && least + 1 < load
                && let Some(partition) = self.take(from, pool)
            {
                self.give(to, pool, partition);
                givers.push((load - 1, Reverse(from)));
                has_moved = true;
            }
        }
        has_moved
    }
}
