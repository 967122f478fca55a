//! The transactional ids of this node, in memory.

use std::{sync::Arc, time::Duration};

use dashmap::DashMap;
use mainstem_broker_core::{ErrorCode, coordinator::Term};
use parking_lot::{Mutex, MutexGuard};

use super::{machine::State, metrics::Metrics};

/// One transactional id.
pub(super) struct Entry {
    pub(super) id: Arc<str>,
    pub(super) term: Arc<Term>,
    /// Held from a decision until its record is durable, and while markers are written.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    slot: Mutex<Slot>,
}

/// What changes of an [`Entry`].
#[derive(Default)]
pub(super) struct Slot {
    /// `None` until the first InitProducerId is durable.
    state: Option<Arc<State>>,
    /// Whether the table has dropped the entry.
    is_removed: bool,
    /// When the ongoing transaction times out, by the monotonic clock.
    pub(super) deadline: Option<Duration>,
    /// The earliest entry of this id in the timers' heap.
    pub(super) scheduled: Option<Duration>,
    /// Whether a task waits to store the completed transaction. Changed only with the turn.
    pub(super) is_watched: bool,
}

/// All entries. It keeps the gauges of ids and open transactions.
pub(super) struct Table {
    entries: DashMap<Arc<str>, Arc<Entry>>,
    metrics: Metrics,
}

// === impl Entry ===

impl Entry {
    pub(super) fn state(&self) -> Option<Arc<State>> {
        self.slot.lock().state.clone()
    }

    pub(super) fn is_removed(&self) -> bool {
        self.slot.lock().is_removed
    }

    pub(super) fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock()
    }
}

// === impl Table ===

impl Table {
    pub(super) fn new(metrics: Metrics) -> Self {
        let entries = DashMap::new();
        Self { entries, metrics }
    }

    /// The entry of `id` in this term.
    pub(super) fn get(&self, term: &Arc<Term>, id: &str) -> Result<Option<Arc<Entry>>, ErrorCode> {
        let found = self.entries.get(id).map(|entry| entry.clone());
        match found.filter(|entry| Arc::ptr_eq(&entry.term, term)) {
            // It may have gone with the term.
            None if term.is_over() => Err(ErrorCode::NotCoordinator),
            found => Ok(found),
        }
    }

    /// As [`Table::get`], but creates an entry without state if there is none.
    pub(super) fn get_or_new(&self, term: &Arc<Term>, id: &str) -> Result<Arc<Entry>, ErrorCode> {
        let id: Arc<str> = id.into();
        let place = self.entries.entry(id.clone());
        // Read under the map's lock: the next term may have its own entry here.
        if term.is_over() {
            return Err(ErrorCode::NotCoordinator);
        }
        if let dashmap::Entry::Occupied(known) = &place {
            if Arc::ptr_eq(&known.get().term, term) {
                return Ok(known.get().clone());
            }
            self.clear(known.get());
        }
        let entry = Arc::new(Entry {
            id,
            term: term.clone(),
            turn: Arc::default(),
            slot: Mutex::default(),
        });
        place.insert(entry.clone());
        Ok(entry)
    }

    /// Replaces the state of an entry, unless that was removed.
    pub(super) fn set(&self, entry: &Entry, state: Arc<State>) {
        let mut slot = entry.slot.lock();
        if !slot.is_removed {
            self.replace(&mut slot, Some(state));
        }
    }

    pub(super) fn remove(&self, entry: &Arc<Entry>) {
        self.entries
            .remove_if(&entry.id, |_, known| Arc::ptr_eq(known, entry));
        self.clear(entry);
    }

    fn clear(&self, entry: &Entry) {
        let mut slot = entry.slot.lock();
        slot.is_removed = true;
        slot.deadline = None;
        self.replace(&mut slot, None);
    }

    fn replace(&self, slot: &mut Slot, state: Option<Arc<State>>) {
        let is_open = |state: Option<&State>| state.is_some_and(|state| state.status.is_open());
        let (old, new) = (slot.state.as_deref(), state.as_deref());
        let ids = i64::from(new.is_some()) - i64::from(old.is_some());
        let open = i64::from(is_open(new)) - i64::from(is_open(old));
        self.metrics.ids.add(ids);
        self.metrics.open.add(open);
        slot.state = state;
    }

    /// The entries that `wanted` accepts, by id. No lock is held afterwards.
    pub(super) fn select(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<Entry>> {
        let entries = self.entries.iter().filter(|entry| wanted(entry.value()));
        let mut all: Vec<_> = entries.map(|entry| entry.value().clone()).collect();
        all.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        all
    }
}
