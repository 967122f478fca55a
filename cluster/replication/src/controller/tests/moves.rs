//! The controller's checks of placement and balance must follow what has changed.

use std::{cell::Cell, collections::BTreeSet};

use mainstem_metadata::{Command, FeatureLevel, Topic};
use mainstem_record::BrokerId;

use super::world::*;
use crate::{
    controller::moves::{BrokerStates, Moves},
    machine::{
        Timers,
        placement::{Healthy, Load},
    },
};

/// Returns a world of three brokers, and those brokers.
fn three_brokers() -> (World, Healthy) {
    let mut world = World::new(3);
    let level = FeatureLevel::FLOOR;
    let raised = world.apply(&Command::SetFeatureLevel { level, at_ms: None });
    raised.expect("raised");

    let healthy = (1..=3).map(|broker| (member(broker), Load::default()));
    (world, healthy.collect())
}

#[test]
fn only_changed_partitions_are_checked_and_a_balanced_image_is_not_planned_again() {
    let (mut world, healthy) = three_brokers();
    for number in 1..=3 {
        let leader = i32::try_from(number).expect("small");
        world.create(number, 1, &[leader], 1);
    }

    let planned_topics = Cell::new(0);
    let is_compacted = |_: &Topic| {
        planned_topics.set(planned_topics.get() + 1);
        false
    };
    let brokers = BrokerStates {
        healthy: &healthy,
        are_ready: true,
        overdue: BTreeSet::new(),
        is_compacted: &is_compacted,
    };
    let mut moves = Moves::new(Timers::default().balancing, ms(0));
    for second in 0..200 {
        assert_eq!(moves.look(&world.image, &brokers, ms(second * 1_000)), []);
    }
    assert_eq!(planned_topics.get(), 3);

    world.create(4, 1, &[1], 1);
    moves.changed(partition(4, 0));
    assert_eq!(moves.take_unchecked(&world.image, &brokers).len(), 1);

    let drain = Command::SetDecommissioning {
        broker: BrokerId(3),
        on: true,
    };
    world.apply(&drain).expect("applied");
    assert_eq!(moves.take_unchecked(&world.image, &brokers).len(), 4);
}

#[test]
fn repairs_wait_for_ready_brokers_and_are_then_planned_in_portions() {
    const PARTITIONS: usize = 3_000;

    let (mut world, healthy) = three_brokers();
    world.create(1, i32::try_from(PARTITIONS).expect("small"), &[1, 2], 2);
    let grow = Command::SetReplicationFactor {
        topic: topic(1),
        expected: 2,
        replication_factor: 3,
    };
    world.apply(&grow).expect("applied");

    let mut moves = Moves::new(Timers::default().balancing, ms(0));
    let mut portions = Vec::new();
    for second in 0..8 {
        let brokers = BrokerStates {
            healthy: &healthy,
            are_ready: second >= 4,
            overdue: BTreeSet::new(),
            is_compacted: &|_| false,
        };
        let now = ms(second * 1_000);
        moves.look(&world.image, &brokers, now);
        let answers = (0..PARTITIONS).map(|_| moves.take_rolls(BrokerId(1), now).len());
        portions.push(answers.sum::<usize>());
    }
    assert_eq!(portions, [0, 0, 0, 0, 1_024, 1_024, PARTITIONS - 2_048, 0]);
}
