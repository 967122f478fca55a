//! The faults and clients of the cluster test, with a client that moves between the nodes, and
//! subscribers of retained messages. Meanwhile each mishap happens once, one after another.
//!
//! The moving client changes its node with publishes in flight and never repeats one, and the log
//! must have its publishes in order. Each subscriber must end with the retained values, whether it
//! runs through all faults or subscribes just as a value is replaced.

mod disks;
pub(super) mod replicas;
mod retained;
mod stall;

use std::{sync::Arc, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{Dice, HostId, Seeds, SimFs};
use tokio::sync::Mutex;

use super::{
    HEALS, LOOK, Report, Run,
    clients::{Clients, go_on, read},
    is_always, steps, until_well, victim,
    watch::compare_copies,
};
use crate::{
    actors::{Mirror, RETAINED, Roamer},
    node::{self, Door, Node},
    world::CLIENTS,
};

pub(super) const SEEDS: Seeds = Seeds { short: 1, long: 8 };
/// How long the faults of the schedule happen.
const FAULTS: Duration = Duration::from_secs(35);
/// The clients have begun by then.
const WARM_UP: Duration = Duration::from_secs(2);

const FENCED: &str = "publishes fenced after a stall";
const REJECTED: &str = "writes rejected by a full disk";
/// What the mishaps cause in most seeds, and so in any [`SEEDS`]`.long` of them.
pub(super) const EFFECTS: &[&str] = &[FENCED, REJECTED];

#[derive(Debug, Clone, Copy)]
enum Mishap {
    Stall,
    FullDisk,
    LostDisk,
    RolledBackDisk,
    DamagedSegments,
}

/// The mishaps of one run.
struct Mishaps<'a> {
    run: &'a Run,
    door: &'a Door,
    roamer: &'a Mutex<Roamer>,
    dice: Dice,
    /// The only node that ever loses acknowledged data, so another replica always has it.
    victim: HostId,
    /// The current mishap has happened by then.
    deadline: Duration,
}

// === impl Mishaps ===

impl Mishaps<'_> {
    /// Each waits until it has taken effect, so a seed in which one does not happen fails.
    async fn happen(&mut self) {
        let mut left = vec![
            Mishap::Stall,
            Mishap::FullDisk,
            Mishap::LostDisk,
            Mishap::RolledBackDisk,
            Mishap::DamagedSegments,
        ];
        self.door.clients.sleep(WARM_UP).await;
        while !left.is_empty() {
            let mishap = left.swap_remove(self.dice.index(left.len()));
            tracing::warn!(at = ?self.now(), ?mishap, "a mishap begins");
            self.deadline = self.now().max(FAULTS) + HEALS;
            match mishap {
                Mishap::Stall => self.stall().await,
                Mishap::FullDisk => self.fill_disk().await,
                Mishap::LostDisk => self.lose_disk().await,
                Mishap::RolledBackDisk => self.roll_back_disk().await,
                Mishap::DamagedSegments => self.damage_segments().await,
            }
        }
    }

    async fn damage_segments(&mut self) {
        while replicas::damage_active_segments(self.run, self.victim, &mut self.dice).await == 0 {
            self.wait("the victim has no active segment to damage")
                .await;
        }
        self.count("damaged active segments", 1);
    }

    fn now(&self) -> Duration {
        self.run.nodes.borrow().world.clock().now()
    }

    /// The node of a host, if it has started.
    fn node(&self, host: HostId) -> Option<Arc<Node>> {
        let mut living = self.run.nodes.borrow().living().into_iter();
        living.find(|it| it.0 == host).map(|(.., node)| node)
    }

    /// Pauses before the next attempt.
    ///
    /// # Panics
    /// After the deadline.
    async fn wait(&self, what: &str) {
        assert!(self.now() < self.deadline, "{what}");
        self.door.clients.sleep(LOOK / 5).await;
    }

    fn count(&self, kind: &'static str, more: u64) {
        *self.run.report.borrow_mut().faults.entry(kind).or_default() += more;
    }
}

/// One seed.
pub(super) fn run(seed: u64) -> Report {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::with_configs(&world, seed, |count, flags| {
            let low = disks::LOW_SPACE_BYTES.to_string();
            let own = [("mainstem.low.space.bytes", low.as_str())];
            node::configs(count, &[flags, &own].concat())
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env.clone());
        let (hosts, always) = (run.nodes.borrow().hosts(), is_always(seed));
        let steps = steps(&world, &hosts, FAULTS, always);
        let mut clients = Clients::new(&world);
        let roamer = Mutex::new(Roamer::new(world.dice(9000)));
        let mirrors = [("clean", true), ("persistent", false)]
            .map(|(name, is_clean)| Mirror::new(name, "#", is_clean));
        let mut mishaps = Mishaps {
            run: &run,
            door: &door,
            roamer: &roamer,
            dice: world.dice(9002),
            victim: if always {
                hosts[world.dice(9003).index(hosts.len())]
            } else {
                victim(&steps)
            },
            deadline: Duration::ZERO,
        };
        let happen = async {
            tokio::join!(Box::pin(run.inject(steps)), Box::pin(mishaps.happen()));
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
            clients.may_meet_gaps = true;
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
