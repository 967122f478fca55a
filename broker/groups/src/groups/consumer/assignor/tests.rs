//! What the assignors promise, on examples and on random groups.

use proptest::prelude::*;
use uuid::Uuid;

use super::*;

type Targets = Vec<Vec<PartitionId>>;

fn topic(number: usize) -> TopicId {
    TopicId(Uuid::from_u128(number as u128))
}

/// `counts` are the partitions of each topic, and each mask has a bit for each topic of a member.
fn input<'a>(counts: &[i32], masks: &[u8], previous: &'a Targets) -> Input<'a> {
    let distinct = sorted(masks.to_vec());
    let subscription = |mask: &u8| {
        let topics = (0..counts.len()).filter(|at| mask >> at & 1 == 1);
        topics.map(|at| (topic(at), counts[at])).collect()
    };
    let members = masks.iter().enumerate().map(|(at, mask)| Subscriber {
        subscription: distinct.binary_search(mask).unwrap(),
        instance_id: None,
        previous: previous.get(at).map_or(&[][..], Vec::as_slice),
    });
    Input {
        subscriptions: distinct.iter().map(subscription).collect(),
        members: members.collect(),
    }
}

fn indexes(target: &[PartitionId]) -> Vec<i32> {
    target.iter().map(|it| it.index.0).collect()
}

fn subscribes(mask: u8, partition: &PartitionId) -> bool {
    mask >> partition.topic.0.as_u128() & 1 == 1
}

fn assert_complete(counts: &[i32], masks: &[u8], targets: &Targets) {
    let all =
        (0..counts.len()).flat_map(|at| (0..counts[at]).map(move |i| partition(topic(at), i)));
    let wanted: Vec<_> = all
        .filter(|it| masks.iter().any(|mask| subscribes(*mask, it)))
        .collect();
    let mut given = targets.concat();
    given.sort_unstable();
    assert_eq!(given, wanted);
    for (mask, target) in masks.iter().zip(targets) {
        assert!(target.iter().all(|it| subscribes(*mask, it)));
    }
}

#[test]
fn range_co_partitions_topics_and_gives_the_first_members_the_remainder() {
    let targets = assign(Assignor::Range, &input(&[5, 5], &[3, 3, 3], &Vec::new()));
    let found: Vec<_> = targets.iter().map(|it| indexes(it)).collect();
    assert_eq!(found, [vec![0, 1, 0, 1], vec![2, 3, 2, 3], vec![4, 4]]);
}

#[test]
fn range_orders_static_members_by_instance_id() {
    let none = Vec::new();
    let mut input = input(&[3], &[1, 1, 1], &none);
    input.members[1].instance_id = Some("b");
    input.members[2].instance_id = Some("a");
    let targets = assign(Assignor::Range, &input);
    assert_eq!(indexes(&targets.concat()), [2, 1, 0]);
}

#[test]
fn uniform_leaves_a_shared_topic_to_the_member_without_another() {
    let before = assign(Assignor::Uniform, &input(&[4, 4], &[3], &Vec::new()));
    let targets = assign(Assignor::Uniform, &input(&[4, 4], &[3, 1], &before));
    assert!(targets[0].iter().all(|it| it.topic == topic(1)));
    assert_eq!(indexes(&targets[1]), [0, 1, 2, 3]);
}

#[test]
fn uniform_spreads_ten_thousand_partitions_from_one_member_over_a_thousand() {
    let counts = [2500; 4];
    let before = assign(Assignor::Uniform, &input(&counts, &[15], &Vec::new()));
    let targets = assign(Assignor::Uniform, &input(&counts, &[15; 1000], &before));
    assert!(targets.iter().all(|target| target.len() == 10));
}

fn group() -> impl Strategy<Value = (Vec<i32>, Vec<u8>)> {
    let counts = prop::collection::vec(1..12, 1..5);
    (counts, prop::collection::vec(0u8..16, 1..8))
}

proptest! {
    #[test]
    fn every_partition_goes_to_one_subscriber(old in group(), (counts, masks) in group()) {
        let mut before = assign(Assignor::Range, &input(&old.0, &old.1, &Vec::new()));
        // A classic assignor may have given a partition to two members.
        before.push(before[0].clone());
        for assignor in [Assignor::Uniform, Assignor::Range] {
            assert_complete(&counts, &masks, &assign(assignor, &input(&counts, &masks, &before)));
        }
    }

    #[test]
    fn uniform_is_balanced_and_then_moves_nothing(old in group(), (counts, masks) in group()) {
        let before = assign(Assignor::Range, &input(&old.0, &old.1, &Vec::new()));
        let targets = assign(Assignor::Uniform, &input(&counts, &masks, &before));
        for held in &targets {
            for (mask, other) in masks.iter().zip(&targets) {
                let could_take = held.iter().any(|it| subscribes(*mask, it));
                prop_assert!(!could_take || held.len() <= other.len() + 1);
            }
        }
        prop_assert_eq!(&assign(Assignor::Uniform, &input(&counts, &masks, &targets)), &targets);
    }

    #[test]
    fn uniform_moves_the_fewest_partitions_for_equal_subscriptions(
        (counts, old_masks) in group(),
        size in 1..8usize,
    ) {
        let mut before = assign(Assignor::Range, &input(&counts, &old_masks, &Vec::new()));
        before.resize(size, Vec::new());
        let targets = assign(Assignor::Uniform, &input(&counts, &vec![15; size], &before));
        let pairs = before.iter().zip(&targets);
        let kept = pairs.map(|(old, new)| old.iter().filter(|it| new.contains(it)).count());
        let total = counts.iter().sum::<i32>() as usize;
        let (share, extra) = (total / size, total % size);
        let above = before.iter().filter(|old| old.len() > share).count();
        let within: usize = before.iter().map(|old| old.len().min(share)).sum();
        prop_assert_eq!(kept.sum::<usize>(), within + above.min(extra));
    }
}
