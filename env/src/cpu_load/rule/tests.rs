//! The rule in a closed loop, with a model of a node whose demand falls when it batches.

use super::*;
use crate::cpu_load::{
    CpuLoad::{Busy, Light, VeryBusy},
    SAMPLE_INTERVAL,
};

struct ModelNode {
    rule: LoadRule,
    load: CpuLoad,
    /// The greatest part of the demand by which a sample deviates.
    noise: f64,
    random: u32,
}

impl ModelNode {
    fn new(cores: f64) -> Self {
        Self {
            rule: LoadRule::new(cores),
            load: Light,
            noise: 0.0,
            random: 1,
        }
    }

    /// Runs traffic that demands these cores at each load, and returns the changes of the load.
    fn run(&mut self, seconds: u32, demand_cores: [f64; 3]) -> Vec<CpuLoad> {
        let mut changes = Vec::new();
        for _ in 0..seconds * 1000 / SAMPLE_INTERVAL.subsec_millis() {
            self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1);
            let deviation = 2.0 * f64::from(self.random) / f64::from(u32::MAX) - 1.0;
            let cores = demand_cores[self.load as usize] * (1.0 + self.noise * deviation);

            let demanded = SAMPLE_INTERVAL.mul_f64(cores);
            let load = self.rule.update(SAMPLE_INTERVAL, demanded);
            if load != self.load {
                changes.push(load);
            }
            self.load = load;
        }
        changes
    }
}

#[test]
fn the_limits_follow_the_cores() {
    for (cores, light, busy, very_busy) in [
        (0.25, 0.04, 0.06, 0.12),
        (1.0, 0.19, 0.21, 0.46),
        (2.0, 0.39, 0.41, 0.91),
        (16.0, 6.9, 7.1, 11.1),
    ] {
        assert_eq!(ModelNode::new(cores).run(60, [light; 3]), []);
        assert_eq!(ModelNode::new(cores).run(60, [busy; 3]), [Busy]);
        let changes = ModelNode::new(cores).run(60, [very_busy; 3]);
        assert_eq!(changes, [Busy, VeryBusy]);
    }
}

#[test]
fn a_single_high_sample_changes_nothing() {
    let mut node = ModelNode::new(2.0);
    for span in [SAMPLE_INTERVAL, Duration::from_secs(60)].repeat(5) {
        assert_eq!(node.rule.update(span, span * 2), Light);
        assert_eq!(node.run(1, [0.2; 3]), []);
    }
}

#[test]
fn a_node_is_very_busy_only_if_batching_is_not_enough() {
    assert_eq!(ModelNode::new(2.0).run(60, [2.0, 0.8, 0.6]), [Busy]);
    let changes = ModelNode::new(2.0).run(60, [2.0, 1.2, 0.6]);
    assert_eq!(changes, [Busy, VeryBusy]);
}

#[test]
fn steady_traffic_ends_batching_at_most_once_in_five_minutes_however_much_that_saves() {
    for unbatched in [
        0.2, 0.32, 0.36, 0.4, 0.45, 0.5, 0.55, 0.8, 1.0, 1.5, 3.0, 6.0,
    ] {
        for saving in [1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0] {
            let demand = [unbatched, unbatched / saving, unbatched / saving / saving];
            let mut node = ModelNode::new(2.0);
            node.noise = 0.3;

            let changes = node.run(300, demand);
            let entries = |load| changes.iter().filter(|new| **new == load).count();
            assert!(entries(Light) <= 1, "{demand:?}: {changes:?}");
            assert!(entries(VeryBusy) <= 2, "{demand:?}: {changes:?}");
        }
    }
}

#[test]
fn a_failed_release_is_tried_again_only_every_five_minutes() {
    let mut node = ModelNode::new(2.0);
    let demand = [0.8, 0.1, 0.1];
    assert_eq!(node.run(10, demand), [Busy, Light, Busy]);
    assert_eq!(node.run(1820, demand), [Light, Busy].repeat(6));
}

#[test]
fn batching_ends_soon_after_the_traffic_falls() {
    for batched in [0.1, 0.4] {
        let mut node = ModelNode::new(2.0);
        node.run(60, [0.8, batched, batched]);
        assert_eq!(node.load, Busy);

        assert_eq!(node.run(10, [0.3, batched / 3.0, 0.0]), [Light]);
        assert_eq!(node.run(600, [0.3, batched / 3.0, 0.0]), []);
    }
}

#[test]
fn traffic_that_returns_after_a_pause_is_no_relapse() {
    let mut node = ModelNode::new(2.0);
    assert_eq!(node.run(4, [0.8, 0.3, 0.3]), [Busy]);
    let pause = Duration::from_secs(60);
    node.load = node.rule.update(pause, Duration::ZERO);
    assert_eq!(node.load, Light);

    assert_eq!(node.run(4, [0.8, 0.3, 0.3]), [Busy]);
    assert_eq!(node.run(10, [0.3, 0.15, 0.15]), [Light]);
}
