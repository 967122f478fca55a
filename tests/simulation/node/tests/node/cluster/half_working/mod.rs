//! A node that half works still sends heartbeats, so the tests of clean failures cannot see the harm that it
//! does. Their clients also leave a node that is slow, which devices do not.
//!
//! A scene here holds one fault under clients that stay until they are closed, and checks the rule: while a
//! majority of the voters and enough replicas work well with each other, every client that follows `/readyz`
//! is served again within 20 s. Nothing acknowledged is lost or reordered, and every node returns after the
//! fault. A cluster whose nodes are all alike sidelines nobody.
//!
//! Once those 20 s are over, no client may wait long again while the fault lasts. With
//! `mainstem.sideline.enable=false`, a cut and a slow disk must each fail these checks.

mod client;
mod cluster;
pub(super) mod defects;
mod devices;
pub(super) mod names;
mod producer;
mod scenes;
mod timeline;
mod traffic;
mod variants;

use std::{cell::Cell, time::Duration};

use mainstem_env::Clock as _;
use mainstem_simulation::{Dice, HostId, Seeds};

use self::{
    client::Client, cluster::Cluster, defects::Defect, timeline::Timeline, traffic::Traffic,
};
use super::{
    LOOK, STARTS,
    placement::host_of,
    until_well,
    watch::{compare_copies, partitions},
};
use crate::seeds;

const SEEDS: Seeds = Seeds { short: 1, long: 40 };
/// The longest wait that the rule allows.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// The longest wait of a client that is served again, although the fault lasts.
const SERVED_WAIT_MAX: Duration = Duration::from_secs(3);
/// A fault outlasts [`WAIT_MAX`], so that a client which waits for its end breaks the rule.
const FAULT: Duration = Duration::from_secs(26);
/// The traffic flows this long before the fault, and after every node has returned.
const CALM: Duration = Duration::from_secs(2);
/// Every node returns within this time after the fault. The quiet time grows with each relapse.
const RETURN_MAX: Duration = Duration::from_secs(180);
/// Every message is acknowledged and delivered within this time after the last one was made.
const DRAIN_MAX: Duration = Duration::from_secs(60);

/// The cluster of a scene, and the scene's bounds.
#[derive(Clone, Copy, Debug)]
struct Scene {
    brokers: u16,
    gateways: u16,
    /// Whether each broker leads an unused topic of one replica.
    has_scratch_topics: bool,
    /// Whether the nodes know each other by host names.
    has_names: bool,
    rolls_often: bool,
    /// The value of `mainstem.sideline.enable`.
    has_sidelining: bool,
    wait_max: Duration,
    may_sideline: bool,
}

const THREE: Scene = Scene {
    brokers: 3,
    gateways: 0,
    has_scratch_topics: false,
    has_names: false,
    rolls_often: false,
    has_sidelining: true,
    wait_max: WAIT_MAX,
    may_sideline: true,
};

/// A scene that runs. If a check fails, the stage prints the scene's history.
struct Stage {
    scene: Scene,
    cluster: Cluster,
    traffic: Traffic,
    timeline: Timeline,
    /// Whether a client still waited long when the fault had lasted for [`Scene::wait_max`].
    has_late_waits: Cell<bool>,
}

/// Runs `fault` under traffic, checks the rule, and prints the longest wait.
fn play(name: &str, seed: u64, scene: Scene, fault: impl AsyncFnOnce(&Stage)) {
    mainstem_simulation::run(seed, |world| async move {
        let cluster = Box::pin(Cluster::start(&world, scene)).await;
        let stage = Stage {
            scene,
            traffic: Box::pin(Traffic::new(&cluster)).await,
            timeline: Timeline::new(world.clock()),
            cluster,
            has_late_waits: Cell::new(false),
        };
        let Stage {
            cluster,
            traffic,
            timeline,
            ..
        } = &stage;
        let returned_after = tokio::select! {
            biased;
            returned_after = Box::pin(stage.endure(fault)) => returned_after,
            () = Box::pin(traffic.run(cluster)) => unreachable!("the clients never end"),
            () = Box::pin(timeline.observe(cluster)) => unreachable!("the timeline never ends"),
            () = Box::pin(cluster.run.watch(true)) => unreachable!("nothing stops the watch"),
        };
        Box::pin(traffic.check(cluster)).await;
        compare_copies(&cluster.run.nodes.borrow());
        let sidelinings = timeline.sidelinings.get();
        assert!(
            scene.may_sideline || sidelinings == 0,
            "a node was sidelined"
        );
        let wait_of = |client: &Client| client.longest_wait().map(|wait| wait.length);
        let slowest = traffic.clients().max_by_key(|client| wait_of(client));
        let slowest = slowest.expect("a client");
        assert!(wait_of(slowest) <= Some(scene.wait_max), "{slowest}");
        assert!(
            !stage.has_late_waits.get(),
            "a client is not served again; {slowest}"
        );
        println!(
            "{name}, seed {seed}: {slowest}; {sidelinings} sidelined; all well {returned_after:.1?} after the fault"
        );
    });
}

// === impl Stage ===

impl Stage {
    /// Runs the fault, and waits until every client is served. Returns the time that the nodes took to return.
    async fn endure(&self, fault: impl AsyncFnOnce(&Self)) -> Duration {
        let clock = self.cluster.world.clock();
        clock.sleep(CALM).await;
        until_well(&self.cluster.run.nodes, STARTS).await;
        fault(self).await;
        self.timeline.note("the fault ends".to_owned());
        let returned_after = until_well(&self.cluster.run.nodes, RETURN_MAX).await;
        clock.sleep(CALM).await;
        self.traffic.is_stopped.set(true);
        let deadline = clock.now() + DRAIN_MAX;
        while let Some(client) = self
            .traffic
            .clients()
            .find(|client| client.waiting(0).is_some())
        {
            assert!(clock.now() < deadline, "{client}, and still waits");
            clock.sleep(LOOK / 5).await;
        }
        returned_after
    }

    /// Holds the defects for a time.
    async fn hold(&self, defects: &[Defect], time: Duration) {
        self.timeline.note(format!("the fault begins: {defects:?}"));
        tokio::select! {
            biased;
            () = self.cluster.run.hold(defects, time) => {}
            () = self.look_for_late_waits() => {}
        }
    }

    /// Looks for a client that is slow although the rule's time is up, until the future is dropped. Such a
    /// client may never reach the longest wait, as behind a slow disk.
    async fn look_for_late_waits(&self) {
        let clock = self.cluster.world.clock();
        clock.sleep(self.scene.wait_max).await;
        let is_late = |client: &&Client| {
            client
                .current_wait()
                .is_some_and(|wait| wait.length > SERVED_WAIT_MAX)
        };
        loop {
            if let Some(client) = self.traffic.clients().find(is_late)
                && !self.has_late_waits.replace(true)
            {
                self.timeline.note(format!(
                    "{} is not served at node {}",
                    client.name,
                    client.node.get().0
                ));
            }
            clock.sleep(LOOK).await;
        }
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let waits = self.traffic.clients().map(|client| format!("  {client}\n"));
            let waits: String = waits.collect();
            let seed = self.cluster.world.seed();
            println!("seed {seed}: {:?}\n{}{waits}", self.scene, self.timeline);
        }
    }
}

/// Draws nodes whose faults leave a majority of the voters well, and two replicas of each replicated partition.
fn draw_victims(dice: &mut Dice, cluster: &Cluster) -> Vec<HostId> {
    let voters = cluster.voters();
    let image = cluster.image();
    let open = partitions(&image).filter_map(|(_, record)| record.active());
    let replica_sets: Vec<Vec<HostId>> = open
        .filter(|segment| segment.replicas.len() > 1)
        .map(|segment| segment.replicas.iter().copied().map(host_of).collect())
        .collect();
    loop {
        let mut victims = cluster.hosts.clone();
        victims.retain(|_| dice.one_in(2));
        let well = |nodes: &[HostId]| nodes.iter().filter(|node| !victims.contains(node)).count();
        if !victims.is_empty()
            && well(&voters) > voters.len() / 2
            && replica_sets.iter().all(|replicas| well(replicas) >= 2)
        {
            return victims;
        }
    }
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn clients_are_served_under_random_defects() {
            seeds::all("half-working", SEEDS.count(), |seed| {
                let mut dice = Dice::new(seed).fork();
                let scene = Scene {
                    brokers: if seed % 3 == 2 { 5 } else { 3 },
                    gateways: dice.one_in(3).into(),
                    has_scratch_topics: dice.one_in(3),
                    rolls_often: dice.one_in(3),
                    ..THREE
                };
                // A long fault shows whether a node that returns too early harms the clients again.
                let time = if dice.one_in(4) { 3 * FAULT } else { FAULT };
                play("random defects", seed, scene, async |stage| {
                    let victims = draw_victims(&mut dice, &stage.cluster);
                    let defects = defects::draw(&mut dice, &victims, &stage.cluster.hosts);
                    stage.hold(&defects, time).await;
                });
            });
        }
    }
}
