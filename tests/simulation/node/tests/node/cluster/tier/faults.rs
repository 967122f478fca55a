//! Faults of the store, and faults of a node at the worst moment of an upload. They overlap with the
//! schedule of the cluster test.

use std::{cell::Cell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{Fault, HostId, Step, World};

use crate::{
    cluster::Run,
    store::{Chances, Outage, SimStore},
};

/// The longest outage, and the longest time between the beginnings of two.
const OUTAGE_MS_MAX: u64 = 6000;
const BETWEEN_MS_MAX: u64 = 10_000;
/// The longest that an ambushed node is away.
const AMBUSH_MAX: Duration = Duration::from_secs(6);
/// A commit that is held for this long arrives after its leader was fenced, on a connection that is open.
const HOLD: Duration = Duration::from_millis(2200);
/// Writers have found their leaders after this time, and the first packs are being uploaded.
const WARM_UP: Duration = Duration::from_secs(3);

/// While the store serves nobody and nothing else is wrong, writes are acknowledged.
pub(super) async fn write_through_outage(
    world: &World,
    store: &SimStore,
    written: &[Cell<usize>; 2],
) {
    const LASTS: Duration = Duration::from_secs(5);
    // The nodes have noticed by then. The rest is longer than a connect whose packets are lost twice.
    const NOTICED: Duration = Duration::from_secs(1);
    let outage = [Outage::Down, Outage::Hang, Outage::Full][world.dice(8200).index(3)];
    world.clock().sleep(WARM_UP).await;
    store.begin(outage, None, LASTS);
    world.clock().sleep(NOTICED).await;
    let before = written.each_ref().map(Cell::get);
    world.clock().sleep(LASTS - NOTICED).await;
    for (written, before) in written.iter().zip(before) {
        assert!(written.get() > before, "writes stop: {outage:?}");
    }
}

/// Outages and faults of single requests, for so long.
pub(in crate::cluster) async fn disturb(
    world: &World,
    store: &SimStore,
    hosts: &[HostId],
    lasts: Duration,
) {
    let (clock, mut dice) = (world.clock(), world.dice(8201));
    let mut chance = |max: u16| [0, max / 4, max][dice.index(3)];
    store.set_chances(Chances {
        failure: chance(400),
        lost_reply: 100 + chance(600),
        late: 100 + chance(600),
        corrupt_write: chance(400),
        corrupt_read: chance(400),
    });
    let ends = clock.now() + lasts;
    loop {
        let pause = Duration::from_millis(dice.below(BETWEEN_MS_MAX));
        clock
            .sleep(pause.min(ends.saturating_sub(clock.now())))
            .await;
        let left = ends.saturating_sub(clock.now());
        if left.is_zero() {
            break;
        }
        let outage = Outage::ALL[dice.index(Outage::ALL.len())];
        let host = dice.one_in(2).then(|| hosts[dice.index(hosts.len())]);
        let lasts = Duration::from_millis(dice.below(OUTAGE_MS_MAX));
        store.begin(outage, host, lasts.min(left));
    }
    store.set_chances(Chances::default());
}

/// Hits nodes that have just sent a write or a delete to the store, for so long.
pub(super) async fn ambush(world: &World, run: &Run, store: &SimStore, lasts: Duration) {
    let (clock, mut dice) = (world.clock(), world.dice(8202));
    let last = (clock.now() + lasts).saturating_sub(AMBUSH_MAX);
    let left = || last.saturating_sub(clock.now());
    let hosts = run.nodes.borrow().hosts();
    loop {
        let pause = Duration::from_millis(dice.below(BETWEEN_MS_MAX));
        clock.sleep(pause.min(left())).await;
        let holds_commit = dice.one_in(2);
        // `None` is any delete.
        let targets = [Some(".manifest"), Some(".pack"), None];
        let target = targets[if holds_commit { 0 } else { dice.index(3) }];
        let host = tokio::select! {
            biased;
            () = clock.sleep(left()) => return,
            host = next_sender(store, target) => host,
        };
        let (faults, lasts) = if holds_commit {
            let others = hosts.iter().filter(|other| **other != host);
            (others.map(|to| Fault::Hold(host, *to)).collect(), HOLD)
        } else {
            // Up to a few requests later.
            clock.sleep(Duration::from_millis(dice.below(40))).await;
            let faults = [Fault::Pause(host), Fault::Isolate(host), Fault::Kill(host)];
            let lasts = Duration::from_millis(dice.below(AMBUSH_MAX.as_millis() as u64));
            (vec![faults[dice.index(faults.len())]], lasts)
        };
        let apply = |begins| {
            for &fault in &faults {
                let at = Duration::ZERO;
                run.nodes.borrow_mut().apply(Step { at, fault, begins });
            }
        };
        apply(true);
        clock.sleep(lasts).await;
        apply(false);
    }
}

/// The next host that writes a key with this ending, or with `None` deletes one.
async fn next_sender(store: &SimStore, ending: Option<&str>) -> HostId {
    let mut changes = store.changes();
    loop {
        changes.changed().await.expect("the store exists");
        let change = changes.borrow_and_update();
        let is_target = match ending {
            Some(ending) => !change.is_delete && change.key.ends_with(ending),
            None => change.is_delete,
        };
        if is_target {
            return HostId(change.host);
        }
    }
}
