//! Counts the connections of a node against `max_connections`.
//!
//! Only owners with such a quota are counted. Every connection is remembered, so that a quota that
//! is set later also counts the connections that are already open. A new quota closes no
//! connection.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
};

use imbl::ordmap::DiffItem;
use mainstem_broker_core::{Caller, Principal, Protocol};
use mainstem_metadata::security::SecurityState;
use slab::Slab;

use super::{TooManyConnections, entities};
use crate::{QuotaEntity, QuotaKey};

const KEY: QuotaKey = QuotaKey::MaxConnections;

#[derive(Default)]
pub(super) struct Slots {
    callers: Slab<Caller>,
    taken: Taken,
}

/// The number of connections of each client, by the owner of the quota.
type Taken = HashMap<QuotaEntity, HashMap<Client, usize>>;

/// The holder of one slot.
#[derive(PartialEq, Eq, Hash)]
enum Client {
    Connection(usize),
    /// The old and the new connection of a takeover are one client.
    Session(Principal, Arc<str>),
}

impl Client {
    fn of(number: usize, caller: &Caller) -> Self {
        if caller.protocol == Protocol::Mqtt && !caller.client_id.is_empty() {
            Self::Session(caller.principal.clone(), caller.client_id.clone())
        } else {
            Self::Connection(number)
        }
    }
}

/// The limits that apply to a caller, each with the limit's owner.
fn limits(
    state: &SecurityState,
    caller: &Caller,
) -> impl Iterator<Item = (QuotaEntity, f64)> + use<> {
    let of_address = entities::of_address(state, caller.address.ip(), KEY);
    entities::of_client(state, caller, KEY)
        .into_iter()
        .chain(of_address)
}

fn count(taken: &mut Taken, state: &SecurityState, number: usize, caller: &Caller) {
    for (owner, _) in limits(state, caller) {
        let clients = taken.entry(owner).or_default();
        *clients.entry(Client::of(number, caller)).or_default() += 1;
    }
}

fn uncount(taken: &mut Taken, state: &SecurityState, number: usize, caller: &Caller) {
    for (owner, _) in limits(state, caller) {
        let Entry::Occupied(mut clients) = taken.entry(owner) else {
            continue;
        };
        if let Entry::Occupied(mut count) = clients.get_mut().entry(Client::of(number, caller)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if clients.get().is_empty() {
            clients.remove();
        }
    }
}

// === impl Slots ===

impl Slots {
    /// Takes a slot if the limits allow that, and returns the connection's number.
    pub(super) fn take(
        &mut self,
        state: &SecurityState,
        caller: &Caller,
    ) -> Result<usize, TooManyConnections> {
        let number = self.callers.vacant_key();
        for (owner, limit) in limits(state, caller) {
            if let Some(clients) = self.taken.get(&owner)
                && clients.len() as f64 >= limit
                && !clients.contains_key(&Client::of(number, caller))
            {
                return Err(TooManyConnections);
            }
        }
        Ok(self.add(state, caller))
    }

    /// Like [`Self::take`], but ignores the limits.
    pub(super) fn add(&mut self, state: &SecurityState, caller: &Caller) -> usize {
        let number = self.callers.insert(caller.clone());
        count(&mut self.taken, state, number, caller);
        number
    }

    pub(super) fn caller(&self, number: usize) -> Option<&Caller> {
        self.callers.get(number)
    }

    pub(super) fn release(&mut self, state: &SecurityState, number: usize) {
        if let Some(caller) = self.callers.try_remove(number) {
            uncount(&mut self.taken, state, number, &caller);
        }
    }

    pub(super) fn rename(&mut self, state: &SecurityState, number: usize, client_id: &Arc<str>) {
        if let Some(caller) = self.callers.get_mut(number) {
            uncount(&mut self.taken, state, number, caller);
            caller.client_id = client_id.clone();
            count(&mut self.taken, state, number, caller);
        }
    }

    /// Recounts all connections if the set of entities with this quota differs between `old` and
    /// `new`.
    pub(super) fn recount(&mut self, old: &SecurityState, new: &SecurityState) {
        // The diff skips the parts that the two maps share.
        let has_changed = old.quotas.diff(&new.quotas).any(|item| match item {
            DiffItem::Add(_, limits) | DiffItem::Remove(_, limits) => limits.contains_key(&KEY),
            DiffItem::Update { old, new } => old.1.contains_key(&KEY) != new.1.contains_key(&KEY),
        });
        if !has_changed {
            return;
        }
        self.taken.clear();
        for (number, caller) in &self.callers {
            count(&mut self.taken, new, number, caller);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        entities::tests::{caller, entity},
        *,
    };

    #[test]
    fn both_protocols_count_together_and_a_takeover_counts_once() {
        let (mut slots, unlimited) = (Slots::default(), SecurityState::default());
        let (kafka, mqtt) = (
            caller(Protocol::Kafka, "u", "c"),
            caller(Protocol::Mqtt, "u", "c"),
        );
        let first = slots.take(&unlimited, &kafka).unwrap();
        let mut state = SecurityState::default();
        state
            .quotas
            .insert(entity(["?", "-", "-"]), [(KEY, 2.0)].into());
        slots.recount(&unlimited, &state);

        let old = slots.take(&state, &mqtt).unwrap();
        assert_eq!(slots.take(&state, &kafka), Err(TooManyConnections));
        let new = slots.take(&state, &mqtt).unwrap();
        slots.release(&state, old);
        assert_eq!(slots.take(&state, &kafka), Err(TooManyConnections));
        let other = slots
            .take(&state, &caller(Protocol::Kafka, "v", "c"))
            .unwrap();

        slots.release(&state, new);
        let second = slots.take(&state, &kafka).unwrap();
        for number in [first, second, other] {
            slots.release(&state, number);
        }
        assert!(slots.taken.is_empty() && slots.callers.is_empty());
    }
}
