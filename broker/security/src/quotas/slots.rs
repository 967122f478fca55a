//! The connections of a node, counted against `max_connections`. Pure.
//!
//! Only owners that have such a quota are counted. Every connection is remembered, so that a quota that
//! is set later counts those that are open already. It closes none of them.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
};

use mainstem_broker_core::{Caller, Principal, Protocol};
use mainstem_metadata::security::SecurityState;

use super::{TooManyConnections, entities};
use crate::{QuotaEntity, QuotaKey};

const KEY: QuotaKey = QuotaKey::MaxConnections;

#[derive(Default)]
pub(super) struct Slots {
    next_number: u64,
    callers: HashMap<u64, Caller>,
    /// For each owner, how many connections each of its clients has.
    taken: HashMap<QuotaEntity, HashMap<Client, usize>>,
}

/// What takes one slot.
#[derive(PartialEq, Eq, Hash)]
enum Client {
    Connection(u64),
    /// The old and the new connection of a takeover are one client.
    Session(Principal, Arc<str>),
}

impl Client {
    fn of(number: u64, caller: &Caller) -> Self {
        match caller.protocol == Protocol::Mqtt && !caller.client_id.is_empty() {
            true => Self::Session(caller.principal.clone(), caller.client_id.clone()),
            false => Self::Connection(number),
        }
    }
}

/// The limits that apply to a caller, with their owners.
fn limits(
    state: &SecurityState,
    caller: &Caller,
) -> impl Iterator<Item = (QuotaEntity, f64)> + use<> {
    let of_address = entities::of_address(state, caller.address.ip(), KEY);
    entities::of_client(state, caller, KEY)
        .into_iter()
        .chain(of_address)
}

// === impl Slots ===

impl Slots {
    /// Returns the connection's number.
    pub(super) fn take(
        &mut self,
        state: &SecurityState,
        caller: &Caller,
    ) -> Result<u64, TooManyConnections> {
        let number = self.next_number;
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

    /// As [`Self::take`], whatever the limits.
    pub(super) fn add(&mut self, state: &SecurityState, caller: &Caller) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.insert(state, number, caller.clone());
        number
    }

    pub(super) fn caller(&self, number: u64) -> Option<&Caller> {
        self.callers.get(&number)
    }

    pub(super) fn release(&mut self, state: &SecurityState, number: u64) -> Option<Caller> {
        let caller = self.callers.remove(&number)?;
        for (owner, _) in limits(state, &caller) {
            let Entry::Occupied(mut clients) = self.taken.entry(owner) else {
                continue;
            };
            if let Entry::Occupied(mut count) = clients.get_mut().entry(Client::of(number, &caller))
            {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
            if clients.get().is_empty() {
                clients.remove();
            }
        }
        Some(caller)
    }

    pub(super) fn rename(&mut self, state: &SecurityState, number: u64, client_id: &Arc<str>) {
        if let Some(mut caller) = self.release(state, number) {
            caller.client_id = client_id.clone();
            self.insert(state, number, caller);
        }
    }

    /// Counts all connections anew if other entities have this quota in `new` than in `old`.
    pub(super) fn recount(&mut self, old: &SecurityState, new: &SecurityState) {
        fn limited(state: &SecurityState) -> impl Iterator<Item = &QuotaEntity> {
            let quotas = state.quotas.iter();
            quotas.filter_map(|(entity, limits)| limits.contains_key(&KEY).then_some(entity))
        }
        if limited(old).eq(limited(new)) {
            return;
        }
        self.taken.clear();
        for (number, caller) in std::mem::take(&mut self.callers) {
            self.insert(new, number, caller);
        }
    }

    fn insert(&mut self, state: &SecurityState, number: u64, caller: Caller) {
        for (owner, _) in limits(state, &caller) {
            let clients = self.taken.entry(owner).or_default();
            *clients.entry(Client::of(number, &caller)).or_default() += 1;
        }
        self.callers.insert(number, caller);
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
