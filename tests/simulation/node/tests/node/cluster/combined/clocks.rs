//! Clocks that are wrong by far more than any retention, and machines that are paused or suspended.
//! The clients' clock stays right.

use std::time::Duration;

use mainstem_env::Clock as _;
use mainstem_simulation::{HostId, World};

use super::{Feature, Run, count, features};

const DAY_MS: i64 = 86_400_000;
/// How far all nodes' clocks are ahead for a while.
const AHEAD_MS: i64 = 30 * DAY_MS;
/// The nodes have recorded a step by then.
const RECORDED: Duration = Duration::from_secs(3);
const LONG_PAUSE: Duration = Duration::from_secs(8);

/// Sets all clocks ahead while the cluster is well. A step that no node has recorded before all of them lose
/// their power cannot be told from a month without power.
pub(super) async fn step_all_ahead(run: &Run, hosts: &[HostId]) {
    let world = run.nodes.borrow().world.clone();
    for host in hosts {
        world.host_clock(*host).jump(AHEAD_MS);
    }
    world.clock().sleep(RECORDED).await;
}

/// Decides for each host whether its pauses stop only the process, stop the whole virtual machine,
/// or suspend it. The clock of a paused machine stays behind afterwards.
fn choose_pauses(world: &World, hosts: &[HostId]) {
    // Hosts that lag can cause a small step back, which makes a delayed message outlast the run.
    let may_lag = !features(world).contains(&Feature::Delayed);
    let mut dice = world.dice(9511);
    for host in hosts {
        match dice.below(3) {
            0 if may_lag => world.host_clock(*host).stand_still_in_pauses(),
            1 => world.host_clock(*host).suspend_in_pauses(),
            _ => {}
        }
    }
}

/// Pauses one node, in half of the seeds, for so long that a stopped machine must catch up with the others' time.
pub(super) async fn pause_for_long(run: &Run, lasts: Duration) {
    let world = run.nodes.borrow().world.clone();
    let mut dice = world.dice(9512);
    if dice.one_in(2) {
        return;
    }
    let delay = Duration::from_secs(dice.below((lasts - LONG_PAUSE).as_secs()));
    world.clock().sleep(delay).await;
    let hosts = run.nodes.borrow().hosts();
    let host = hosts[dice.index(hosts.len())];
    run.nodes.borrow_mut().pause(host);
    world.clock().sleep(LONG_PAUSE).await;
    run.nodes.borrow_mut().resume(host);
    count(run, "long pause");
}

/// Sets one clock after another further ahead, and in between sets all clocks right, one by one.
pub(super) async fn disturb(world: &World, hosts: &[HostId], lasts: Duration) {
    const PARTS: u32 = 5;
    choose_pauses(world, hosts);
    let mut dice = world.dice(9510);
    let part_ms = u64::try_from((lasts / PARTS).as_millis()).expect("short");
    let correction = dice.below(PARTS.into());
    for part in 0..PARTS.into() {
        if part == correction {
            for host in hosts {
                world.host_clock(*host).jump(-AHEAD_MS);
                world
                    .clock()
                    .sleep(Duration::from_millis(dice.below(300)))
                    .await;
            }
        }
        let clock = world.host_clock(hosts[dice.index(hosts.len())]);
        let by_ms = [8, 45, 400][dice.index(3)] * DAY_MS;
        clock.jump(by_ms);
        world
            .clock()
            .sleep(Duration::from_millis(dice.below(part_ms)))
            .await;
        clock.jump(-by_ms);
    }
}

/// Corrects the clocks that pauses have left behind, as a time service does.
pub(super) fn synchronise(world: &World, hosts: &[HostId]) {
    for host in hosts {
        let clock = world.host_clock(*host);
        clock.jump(world.clock().wall_ms() - clock.wall_ms());
    }
}
