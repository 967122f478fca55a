//! The faults and clients of the cluster test, with a client that moves between the nodes, and
//! subscribers of retained messages.

mod retained;

use std::time::Duration;

use mainstem_simulation::{Seeds, SimFs};
use tokio::sync::Mutex;

use super::{
    HEALS, Report, Run,
    clients::{Clients, go_on, read},
    is_always, steps, until_well,
    watch::compare_copies,
};
use crate::{
    actors::{Mirror, RETAINED, Roamer},
    world::CLIENTS,
};

pub(super) const SEEDS: Seeds = Seeds { short: 1, long: 8 };
/// How long the faults of the schedule happen.
const FAULTS: Duration = Duration::from_secs(35);

/// One seed.
pub(super) fn run(seed: u64) -> Report {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::new(&world, seed);
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env.clone());
        let (hosts, always) = (run.nodes.borrow().hosts(), is_always(seed));
        let steps = steps(&world, &hosts, FAULTS, always);
        let mut clients = Clients::new(&world);
        let roamer = Mutex::new(Roamer::new(world.dice(9000)));
        let mirrors = [("clean", true), ("persistent", false)]
            .map(|(name, is_clean)| Mirror::new(name, "#", is_clean));
        let happen = async {
            Box::pin(run.inject(steps)).await;
            let took = until_well(&run.nodes, HEALS).await;
            run.report.borrow_mut().heals_ms_max = took.as_millis();
            run.stops.set(true);
        };
        let roam = async || roamer.lock().await.roam(&door).await;
        let work = Box::pin(async {
            tokio::join!(
                Box::pin(happen),
                run.watch(always),
                Box::pin(clients.live(&door, &run.stops)),
                go_on(&env, &run.stops, roam),
            );
            Box::pin(clients.check(&door)).await;
            Box::pin(retained::check(&door, &mirrors)).await;
        });
        tokio::select! {
            biased;
            () = work => {}
            _ = Box::pin(async { tokio::join!(mirrors[0].live(&door), mirrors[1].live(&door)) }) => {}
        }
        let mut roamer = roamer.into_inner();
        Box::pin(retained::race(&door, &mut roamer, world.dice(9001))).await;
        roamer.check(&read(&door, RETAINED).await);
        let mut report = run.report.take();
        report.copies = compare_copies(&run.nodes.borrow());
        report.failed_starts = run.nodes.borrow().failed_starts;
        report.acknowledged = clients.acknowledged();
        report.simulated_s = world.clock().now().as_secs();
        report
    })
}
