//! Three nodes with security, while users, roles, ACLs, bans and quotas change at random nodes and
//! everything goes wrong: a change holds at once on the node that acknowledges it and soon on all,
//! nothing that was removed comes back, and logins need no other node.

mod items;
mod ledger;
mod scenes;
mod service;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::Arc,
    time::Duration,
};

use mainstem_env::Clock as _;
use mainstem_simulation::{Dice, HostId, LinkOptions, Seeds, World};

pub(super) use self::items::{ask, caller};
use self::{
    items::{Item, Kind, ROLE, allow_read, logs_in, security},
    ledger::{Entry, Status},
};
use super::{FLAGS, HEALS, Run, steps, until_well};
use crate::{
    node::{self, Node},
    nodes::Nodes,
    seeds,
};

const SEEDS: Seeds = Seeds { short: 2, long: 12 };
/// How long faults happen.
const FAULTS: Duration = Duration::from_secs(30);
/// Within this time a change holds on all nodes of a healthy cluster.
const SPREADS: Duration = Duration::from_secs(1);
/// How long an administrator waits for an answer.
const ANSWERS: Duration = Duration::from_secs(3);
/// After this time no request without an answer is still in flight.
const QUIET: Duration = Duration::from_secs(35);
/// How often all items are looked up on all nodes.
const LOOK: Duration = Duration::from_millis(250);
/// Changes that every seed has acknowledged during its faults.
const ACKNOWLEDGED_MIN: usize = 10;

const PASSWORD_FILE: &str = "/admin.password";
const SECURITY: &[(&str, &str)] = &[
    ("mainstem.security.enable", "true"),
    ("mainstem.bootstrap.password.file", PASSWORD_FILE),
];

/// A cluster with security, and its administrators' ledger.
struct Secured {
    world: World,
    run: Run,
    entries: RefCell<Vec<Entry>>,
    acknowledged: Cell<usize>,
}

// === impl Secured ===

impl Secured {
    async fn start(world: &World) -> Self {
        Box::pin(Self::start_with(world, &[])).await
    }

    async fn start_with(world: &World, flags: &[(&str, &str)]) -> Self {
        world.net().set_links(LinkOptions {
            delay: Duration::from_micros(200),
            jitter: Duration::from_millis(2),
            loss_per_10_000: 0,
        });
        let nodes = Nodes::new(world, node::configs(3, &[FLAGS, SECURITY, flags].concat()));
        nodes.install(PASSWORD_FILE, b"the bootstrap password\n");
        let this = Self {
            world: world.clone(),
            run: Run {
                nodes: RefCell::new(nodes),
                stops: Cell::new(false),
                report: RefCell::default(),
                rollback: RefCell::default(),
            },
            entries: RefCell::default(),
            acknowledged: Cell::new(0),
        };
        this.run.begin().await;
        let acl = allow_read(format!("Role:{ROLE}"), ROLE);
        let (_, node) = &this.living()[0];
        let created = ask(node, ANSWERS, |broker| async move {
            let authorizer = security(&broker).authorizer();
            authorizer.create_acls(&caller("admin"), vec![acl]).await
        });
        assert_eq!(created.await, Some(Ok(1)));
        this.sleep(SPREADS).await;
        this
    }

    async fn sleep(&self, duration: Duration) {
        self.world.clock().sleep(duration).await;
    }

    fn living(&self) -> Vec<(HostId, Arc<Node>)> {
        let living = self.run.nodes.borrow().living().into_iter();
        living.map(|(host, _, node)| (host, node)).collect()
    }

    fn any_node(&self, dice: &mut Dice) -> Option<(HostId, Arc<Node>)> {
        let mut living = self.living();
        (!living.is_empty()).then(|| living.swap_remove(dice.index(living.len())))
    }

    /// Enters a new item, and returns its place.
    fn enter(&self, kind: Kind) -> usize {
        let mut entries = self.entries.borrow_mut();
        let item = Item::new(kind, format!("user-{}", entries.len()));
        entries.push(Entry::new(item));
        entries.len() - 1
    }

    /// Adds or removes an item at a random node. Returns whether that was acknowledged.
    async fn change(&self, dice: &mut Dice, index: usize, adds: bool) -> bool {
        let Some((host, node)) = self.any_node(dice) else {
            return false;
        };
        if !adds {
            self.entries.borrow_mut()[index].status = Status::Removing;
        }
        let item = self.entries.borrow()[index].item.clone();
        let answer = ask(&node, ANSWERS, |broker| item.change(broker, adds)).await;
        let Some(Ok(item)) = answer else {
            return false;
        };
        self.entries.borrow_mut()[index].acknowledge(host, item, adds);
        self.acknowledged.set(self.acknowledged.get() + 1);
        true
    }

    /// One administrator, who removes only its own items and repeats a removal that has failed.
    async fn administer(&self, mut dice: Dice) {
        let mut added: Vec<usize> = Vec::new();
        while !self.run.stops.get() {
            if !added.is_empty() && dice.below(5) < 2 {
                let index = added.swap_remove(dice.index(added.len()));
                if !self.change(&mut dice, index, false).await {
                    added.push(index);
                }
            } else {
                let index = self.enter(Kind::ALL[dice.index(Kind::ALL.len())]);
                if self.change(&mut dice, index, true).await {
                    added.push(index);
                }
            }
            self.sleep(Duration::from_millis(dice.below(800))).await;
        }
    }

    /// A user that every node has logs in at every node that answers.
    async fn log_in(&self, mut dice: Dice, index: usize) {
        let Item { user, password, .. } = self.entries.borrow()[index].item.clone();
        let password = password.expect("a generated password");
        while !self.run.stops.get() {
            if let Some((host, node)) = self.any_node(&mut dice) {
                let login = |broker| logs_in(broker, user.clone(), password.clone());
                assert_ne!(ask(&node, ANSWERS, login).await, Some(false), "{host:?}");
            }
            self.sleep(LOOK).await;
        }
    }

    async fn observe(&self) {
        while !self.run.stops.get() {
            self.run.nodes.borrow_mut().start_again();
            for (host, node) in self.living() {
                for entry in self.entries.borrow_mut().iter_mut() {
                    entry.observe(host, &node);
                }
            }
            self.sleep(LOOK).await;
        }
    }

    fn check_settled(&self) {
        let living = self.living();
        for entry in self.entries.borrow().iter() {
            entry.check_settled(living.iter().map(|(_, node)| &**node));
        }
    }

    /// Without faults every change is acknowledged, and holds on all nodes in time.
    async fn change_each_kind(&self, dice: &mut Dice) {
        let entered = Kind::ALL.map(|kind| self.enter(kind));
        for adds in [true, false] {
            for index in entered {
                assert!(self.change(dice, index, adds).await, "item {index}");
                self.sleep(SPREADS).await;
                let living = self.living();
                let nodes = living.iter().map(|(_, node)| &**node);
                self.entries.borrow()[index].check_settled(nodes);
            }
        }
    }
}

/// One seed. With an even one, all nodes lose their power at some moment. Returns the trace's digest.
fn run(seed: u64, faults: Duration) -> (u64, u64) {
    mainstem_simulation::run(seed, |world| async move {
        let secured = Secured::start(&world).await;
        let mut dice = world.dice(9000);
        let resident = secured.enter(Kind::User);
        assert!(secured.change(&mut dice, resident, true).await);
        secured.sleep(SPREADS).await;
        let hosts = secured.run.nodes.borrow().hosts();
        let steps = steps(&world, &hosts, faults, seed.is_multiple_of(2));
        let faults = async {
            Box::pin(secured.run.inject(steps)).await;
            until_well(&secured.run.nodes, HEALS).await;
            secured.run.stops.set(true);
        };
        tokio::join!(
            faults,
            secured.observe(),
            secured.log_in(dice.fork(), resident),
            secured.administer(dice.fork()),
            secured.administer(dice.fork()),
            secured.administer(dice.fork()),
        );
        assert!(secured.acknowledged.get() >= ACKNOWLEDGED_MIN);
        secured.sleep(QUIET).await;
        until_well(&secured.run.nodes, HEALS).await;
        secured.check_settled();
        secured.change_each_kind(&mut dice).await;
        world.trace().digest()
    })
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn acknowledged_changes_hold_and_nothing_removed_comes_back() {
            seeds::all("security", SEEDS.count(), |seed| {
                run(seed, FAULTS);
            });
        }
    }
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn secured_clusters_repeat_their_history() {
    for seed in mainstem_simulation::seeds(1) {
        let digests = BTreeSet::from([0, 1].map(|_| run(seed, FAULTS / 3)));
        assert_eq!(digests.len(), 1, "seed {seed}");
    }
}
