//! Budgets for the allocations and system calls per message on the hot paths.
//!
//! A node runs in a second process of this test binary, under strace and with a counting
//! allocator, so the clients' own work is not counted. Nothing depends on speed: timers and an
//! unlucky split of a burst only add to a count, so each path is judged by its cheapest pass.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the test runs real processes; the product injects its I/O"
)]

mod loads;
mod node;

use self::{loads::Load, node::CountedNode};

/// A path, and the most allocations and system calls that one message may take on it. The margin is
/// a fifth for allocations, and more for system calls, whose number depends on when threads sleep.
const BUDGETS: &[(Load, f64, f64)] = &[
    (Load::mqtt(0, 1, 1), 14.5, 6.0),
    (Load::mqtt(1, 1, 1), 14.5, 8.5),
    (Load::mqtt(0, 32, 1), 3.0, 0.3),
    (Load::mqtt(1, 32, 1), 3.3, 0.4),
    (Load::mqtt(0, 32, 10), 6.0, 0.7),
    (Load::mqtt(1, 32, 10), 11.0, 1.3),
    // A device's packet takes a read and a write. Its wake-up and its batch are shared.
    (Load::Fleet, 10.0, 3.2),
    (Load::Produce, 23.0, 6.0),
    (Load::Fetch, 26.0, 5.0),
];

/// The first passes create the topic and grow buffers.
const PASSES_MIN: u32 = 4;
/// A path that is over its budget gets this many passes before it fails.
const PASSES_MAX: u32 = 40;

mod needs_tools {
    use super::*;

    #[test]
    fn hot_paths_stay_within_their_budgets() {
        if !mainstem_tests::trace::has_strace() {
            return;
        }
        let mut node = CountedNode::start();
        let mut exceeded = Vec::new();
        for (number, &(load, allocations_max, calls_max)) in BUDGETS.iter().enumerate() {
            let mut step = load.connect(&node, &format!("path-{number}"));
            let per_message =
                |count: u64| count as f64 / f64::from(load.steps() * load.messages_per_step());
            let (mut allocations, mut calls) = (f64::MAX, f64::MAX);
            let mut is_within = false;
            for pass in 1..=PASSES_MAX {
                let before = node.counts();
                (0..load.steps()).for_each(|_| step());
                let after = node.counts();
                allocations = allocations.min(per_message(after.allocations - before.allocations));
                calls = calls.min(per_message(after.system_calls - before.system_calls));
                is_within = allocations <= allocations_max && calls <= calls_max;
                if is_within && pass >= PASSES_MIN {
                    break;
                }
            }
            let line = format!(
                "{load:?}: {allocations:.2} allocations (budget {allocations_max}), \
                 {calls:.2} system calls (budget {calls_max})"
            );
            println!("{line}");
            assert!(calls > 0.0, "strace reported nothing: {line}");
            if !is_within {
                exceeded.push(line);
            }
        }
        assert!(exceeded.is_empty(), "over budget: {exceeded:#?}");
    }
}
