//! Faults of the store, and faults of a node at the worst moment of an upload. They overlap with the
//! schedule of the cluster test.

use std::{cell::Cell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{Fault, HostId, Step, World};

use crate::{
    cluster::Run,
    store::{Chances, Change, Outage, SimStore},
};

/// The longest outage, and the longest time between the beginnings of two.
const OUTAGE_MS_MAX: u64 = 6000;
const BETWEEN_MS_MAX: u64 = 10_000;
/// An ambushed node is away for this long and up to half as long again: another one leads by then.
const AMBUSH: Duration = Duration::from_secs(5);
/// Writers have found their leaders after this time, and the first packs are being uploaded.
const WARM_UP: Duration = Duration::from_secs(3);

/// While the store serves nobody and nothing else is wrong, writes are acknowledged in every second.
pub(super) async fn write_through_outage(
    world: &World,
    store: &SimStore,
    written: &[Cell<usize>; 2],
) {
    const SECONDS: u64 = 4;
    let outage = [Outage::Down, Outage::Hang, Outage::Full][world.dice(8200).index(3)];
    world.clock().sleep(WARM_UP).await;
    store.begin(outage, None, Duration::from_secs(SECONDS));
    for _ in 0..SECONDS {
        let before = written.each_ref().map(Cell::get);
        world.clock().sleep(Duration::from_secs(1)).await;
        for (written, before) in written.iter().zip(before) {
            assert!(written.get() > before, "writes stop: {outage:?}");
        }
    }
}

/// Outages and faults of single requests, for so long.
pub(super) async fn disturb(world: &World, store: &SimStore, hosts: &[HostId], lasts: Duration) {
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

/// Stops nodes that have just sent a write or a delete to the store, for so long. The first one is
/// paused between its manifest and its commit.
pub(super) async fn ambush(world: &World, run: &Run, store: &SimStore, lasts: Duration) {
    let (clock, mut dice) = (world.clock(), world.dice(8202));
    let last = (clock.now() + lasts).saturating_sub(2 * AMBUSH);
    for turn in 0.. {
        let pause = Duration::from_millis(dice.below(BETWEEN_MS_MAX));
        clock
            .sleep(pause.min(last.saturating_sub(clock.now())))
            .await;
        let kind = if turn == 0 { 0 } else { dice.below(3) };
        let is_target = |change: &Change| match kind {
            0 => !change.is_delete && change.key.ends_with(".manifest"),
            1 => !change.is_delete && change.key.ends_with(".pack"),
            _ => change.is_delete,
        };
        let mut changes = store.changes();
        let host = loop {
            tokio::select! {
                biased;
                () = clock.sleep(last.saturating_sub(clock.now())) => return,
                _ = changes.changed() => {}
            }
            let change = changes.borrow_and_update();
            if is_target(&change) {
                break HostId(change.host);
            }
        };
        let faults = [Fault::Pause(host), Fault::Isolate(host), Fault::Kill(host)];
        let fault = faults[if turn == 0 {
            0
        } else {
            dice.index(faults.len())
        }];
        // Up to a few requests later.
        clock.sleep(Duration::from_millis(dice.below(40))).await;
        let apply = |begins| {
            let at = Duration::ZERO;
            run.nodes.borrow_mut().apply(Step { at, fault, begins });
        };
        apply(true);
        let extra = Duration::from_millis(dice.below(AMBUSH.as_millis() as u64 / 2));
        clock.sleep(AMBUSH + extra).await;
        apply(false);
        clock
            .sleep(AMBUSH.min(last.saturating_sub(clock.now())))
            .await;
    }
}
