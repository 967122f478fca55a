//! The same promises by a cluster of which all nodes lose their power at the same moment.

use std::{cell::RefCell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{Seeds, SimFs, World};

use super::{
    Cell, Event, Policy, Run, flags,
    probe::{Probe, Written},
    table::{Promise, Word, word},
    write,
};
use crate::{cluster::until_well, node, nodes::Nodes, world::CLIENTS};

/// Runs of each promise.
const SEEDS: Seeds = Seeds { short: 3, long: 8 };

const NODES: u16 = 3;

/// A start takes no longer.
const STARTS: Duration = Duration::from_secs(30);

/// Between two tries of the first write.
const PAUSE: Duration = Duration::from_millis(20);

/// Those that do not ask for less than all replicas.
const PROMISES: [Promise; 6] = [
    Promise::AcksAll,
    Promise::Qos1,
    Promise::Qos2,
    Promise::OffsetCommit,
    Promise::Session,
    Promise::Retained,
];

async fn run(world: World, cell: Cell) -> Run {
    let mut dice = world.dice(1);
    let mut flags = flags(cell.policy).to_vec();
    if cell.policy == Policy::Always {
        // The defaults must keep what `always` promises.
        flags.retain(|(key, _)| !key.starts_with("mainstem.flush"));
    }
    let nodes = RefCell::new(Nodes::new(&world, node::configs(NODES, &flags)));
    let hosts = nodes.borrow().hosts();
    for host in &hosts {
        nodes.borrow_mut().start(*host);
    }
    until_well(&nodes, STARTS).await;
    let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
    let door = nodes.borrow().cluster_door(clients);
    let mut probe = Probe::start(&door, cell.promise).await;
    // The leader of a new topic may not have opened it yet.
    while let Written::Refused = probe.write(0).await {
        world.clock().sleep(PAUSE).await;
    }
    let mut acknowledged = vec![Some(world.clock().now())];
    write(&world, &mut probe, &mut dice, &mut acknowledged).await;
    let happened = world.clock().now();
    for host in &hosts {
        nodes.borrow_mut().power_cut(*host);
    }
    for host in &hosts {
        nodes.borrow_mut().start(*host);
    }
    until_well(&nodes, STARTS).await;
    let found = probe.found(&door, acknowledged.len()).await;
    assert!(found <= acknowledged.len(), "{cell:?}: more than was sent");
    Run {
        acknowledged,
        happened,
        found,
    }
}

/// Runs all promises; how many runs have lost something.
fn lost(policy: Policy) -> u64 {
    let mut lost = 0;
    for promise in PROMISES {
        let cell = Cell {
            promise,
            policy,
            event: Event::PowerCut,
        };
        let (mut acknowledged, mut losing) = (0, 0);
        for seed in mainstem_simulation::seeds(SEEDS.count()) {
            let run = mainstem_simulation::run(seed, |world| Box::pin(run(world, cell)));
            acknowledged += run.acknowledged.iter().flatten().count();
            losing += u64::from(run.has_lost(cell, seed));
        }
        println!("{promise:?}, {policy:?}: {acknowledged} acknowledged, {losing} runs lost some");
        assert!(losing == 0 || word(cell) != Word::Kept);
        lost += losing;
    }
    lost
}

mod slow {
    mod durability {
        use super::super::*;

        #[test]
        fn the_defaults_lose_nothing_when_all_nodes_lose_their_power() {
            assert_eq!(lost(Policy::Always), 0);
        }

        #[test]
        fn interval_loses_no_more_than_the_last_when_all_nodes_lose_their_power() {
            assert!(lost(Policy::Interval) > 0, "something may be lost");
        }
    }
}
