//! A seeded property test of the consumer protocol, through the service and its log: whatever members,
//! topics and the log do, no partition has two owners, and in the end each has one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker_core::{ErrorCode, coordinator::StateLog};
use mainstem_config::GroupConfig;
use mainstem_env::{Random, SeededRandom};
use mainstem_simulation::each_seed;

use super::{
    clients::{Client, GROUP, Kind, TIMEOUT_MS, TOPICS, name, partitions_of},
    world::{TestWorld, config, turns},
};
use crate::{
    Groups,
    groups::{consumer::IGNORES_REVOCATIONS, world::World},
};

/// `BROKER_SEEDS` runs more.
const SEEDS: u64 = 60;
/// The seeds within which a planted fault must show.
const PLANTED_SEEDS: u64 = 300;
const STEPS: usize = 600;
const SLOTS: usize = 5;
/// The slots below this hold static members.
const STATIC_SLOTS: usize = 2;
/// Rounds of half a second without faults, in which dead members expire and the others converge.
const CALM_ROUNDS: usize = 100;

/// A fault that the test must detect.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// A failover loses the last acknowledged change.
    LostWrite,
    /// The coordinator does not wait for revocations.
    EarlyAssignment,
}

struct Run {
    random: SeededRandom,
    world: Arc<TestWorld>,
    groups: Groups,
    clients: Vec<Option<Client>>,
    /// The kinds that new clients have.
    kinds: &'static [Kind],
    /// Topics are created in the order of their numbers, and no name is used twice.
    next_topic: u128,
    fault: Fault,
}

// === impl Run ===

impl Run {
    fn new(seed: u64, fault: Fault) -> Self {
        let world = TestWorld::new();
        world.remove_topic("t");
        let groups = world.start(GroupConfig {
            consumer_session_ms: TIMEOUT_MS,
            ..config()
        });
        let kinds: &[Kind] = match seed % 3 {
            0 => &[Kind::Consumer],
            1 => &[Kind::Consumer, Kind::Eager, Kind::Cooperative],
            _ => &[Kind::Consumer, Kind::Cooperative],
        };
        let mut run = Self {
            random: SeededRandom::new(seed),
            world,
            groups,
            clients: (0..SLOTS).map(|_| None).collect(),
            kinds,
            next_topic: 0,
            fault,
        };
        run.create_topic();
        run.create_topic();
        run
    }

    fn any(&self) -> u64 {
        let mut bytes = [0; 8];
        self.random.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    fn below(&self, bound: usize) -> usize {
        (self.any() % bound as u64) as usize
    }

    fn create_topic(&mut self) {
        if self.next_topic < TOPICS {
            (self.world).make_topic(&name(self.next_topic), self.next_topic);
            self.next_topic += 1;
        }
    }

    async fn step(&mut self) {
        let (slot, choice) = (self.below(SLOTS), self.any());
        match self.below(200) {
            0..=139 => self.exchange(slot, choice.is_multiple_of(10)),
            140..=159 => self.clients[slot].iter_mut().for_each(Client::revoke),
            160..=174 => self.world.pass(Duration::from_millis(choice % 2000)),
            175..=184 if self.clients[slot].is_none() => {
                let kind = self.kinds[self.below(self.kinds.len())];
                let instance_id = (slot < STATIC_SLOTS).then(|| format!("i{slot}"));
                self.clients[slot] = Some(Client::new(kind, instance_id, choice));
            }
            185..=188 => {
                if let Some(client) = self.clients[slot].take() {
                    self.world.env_spawn(client.leave(self.groups.clone()));
                }
            }
            189 => self.clients[slot] = None,
            190..=191 => (self.clients[slot].iter_mut()).for_each(|it| it.resubscribe(choice)),
            192..=193 => self.change_topics(),
            194..=196 => self.disturb_log(),
            197..=199 => self.fail_over(),
            _ => {}
        }
        turns(self.below(4)).await;
    }

    fn exchange(&mut self, slot: usize, is_lost: bool) {
        let now = self.world.env().now();
        if let Some(client) = &mut self.clients[slot] {
            client.send(&self.world, &self.groups, now);
            client.receive(is_lost);
        }
    }

    fn change_topics(&mut self) {
        let topic = name(self.below(TOPICS as usize) as u128);
        match self.below(4) {
            0 => self.world.remove_topic(&topic),
            1 => self.world.grow_topic(&topic),
            _ => self.create_topic(),
        }
    }

    fn disturb_log(&self) {
        let world = &self.world;
        match self.below(5) {
            0 => *world.failure.lock() = Some(ErrorCode::NotEnoughReplicas),
            1 => *world.lost.lock() = Some(ErrorCode::RequestTimedOut),
            2 => (world.delays.lock()).extend([self.below(30), self.below(30)]),
            _ => *world.failure.lock() = None,
        }
    }

    fn fail_over(&self) {
        *self.world.failure.lock() = None;
        if self.below(2) == 0 {
            self.world.compact();
        }
        if self.fault == Fault::LostWrite {
            let mut log = self.world.log.lock();
            let kept = log.len().saturating_sub(3);
            log.truncate(kept);
        }
        self.world.lead(GROUP, true);
    }

    fn check_owners(&mut self) -> Result<(), String> {
        let (now, mut owners) = (self.world.env().now(), BTreeMap::new());
        for client in self.clients.iter_mut().flatten() {
            client.check_session(now);
            for partition in &client.owned {
                if let Some(other) = owners.insert(*partition, (client.kind, &client.id)) {
                    let this = (client.kind, &client.id);
                    return Err(format!("two owners of {partition:?}: {other:?}, {this:?}"));
                }
            }
        }
        Ok(())
    }

    async fn calm_down(&mut self) -> Result<(), String> {
        *self.world.failure.lock() = None;
        *self.world.lost.lock() = None;
        for round in 0..CALM_ROUNDS {
            // In a classic group it is the leader that notices changes of topics.
            if round == CALM_ROUNDS / 2 && self.stored_state_matches().is_none() {
                (self.clients.iter_mut().flatten()).for_each(|it| it.is_unsure = true);
            }
            for slot in 0..SLOTS {
                self.exchange(slot, false);
                self.check_owners()?;
                self.clients[slot].iter_mut().for_each(Client::revoke);
            }
            self.world.pass(Duration::from_millis(500));
            turns(6).await;
        }
        Ok(())
    }

    /// Whether replay yields the consumer group that is in memory; `None` if there is none.
    fn stored_state_matches(&self) -> Option<bool> {
        let group = self.groups.coordinator.group_unchecked(GROUP).ok()??;
        let state = group.data.lock().consumer.as_ref()?.state().clone();
        let replayed = self.world.replayed(self.world.partition_of(GROUP));
        Some(replayed.groups.get(GROUP).map(|it| &it.consumer) == Some(&*state))
    }

    fn check_end(&self) -> Result<(), String> {
        let clients = || self.clients.iter().flatten();
        for topic in (0..TOPICS).filter(|topic| self.world.topic(&name(*topic)).is_some()) {
            let is_wanted = clients().any(|client| client.subscribes(topic));
            for partition in partitions_of(&self.world, topic) {
                let owner = clients().find(|client| client.owned.contains(&partition));
                if owner.map(|owner| owner.subscribes(topic)) != is_wanted.then_some(true) {
                    let owner = owner.map(|owner| (owner.kind, &owner.id));
                    return Err(format!("{partition:?} ends with the owner {owner:?}"));
                }
            }
        }
        match self.stored_state_matches() {
            Some(false) => Err("the log differs from the group in memory".to_owned()),
            _ => Ok(()),
        }
    }
}

fn run(seed: u64, fault: Fault) -> Result<(), String> {
    IGNORES_REVOCATIONS.set(fault == Fault::EarlyAssignment);
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(async {
        let mut run = Run::new(seed, fault);
        for step in 0..STEPS {
            run.step().await;
            let checked = run.check_owners();
            checked.map_err(|error| format!("step {step}: {error}"))?;
        }
        run.calm_down().await?;
        run.check_end()
    })
}

#[test]
fn no_partition_has_two_owners_and_each_has_one_in_the_end() {
    each_seed("ownership", SEEDS, |seed| run(seed, Fault::None).unwrap());
}

#[test]
fn planted_faults_give_a_partition_two_owners() {
    for fault in [Fault::LostWrite, Fault::EarlyAssignment] {
        let is_detected = |seed| run(seed, fault).is_err_and(|error| error.contains("two owners"));
        assert!(
            (0..PLANTED_SEEDS).any(is_detected),
            "{fault:?} was not detected"
        );
    }
}
