//! The transactional ids of this node, in memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use dashmap::DashMap;
use mainstem_broker_core::{ErrorCode, coordinator::Term};
use parking_lot::{Mutex, MutexGuard};
use prometheus::IntGauge;

use super::{machine::TransactionState, metrics::Metrics};

/// One transactional id.
pub(super) struct Entry {
    pub(super) id: Arc<str>,
    pub(super) term: Arc<Term>,
    /// Serializes changes of the id. Held from a decision until the decision's record is durable,
    /// and while markers are written.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    slot: Mutex<Slot>,
}

/// The mutable part of an [`Entry`].
#[derive(Default)]
pub(super) struct Slot {
    /// `None` until the first InitProducerId is durable.
    state: Option<Arc<TransactionState>>,
    /// Whether the table has dropped the entry.
    is_removed: bool,
    /// The time at which the ongoing transaction times out, by the monotonic clock.
    pub(super) deadline: Option<Duration>,
    /// The earliest entry of this id in the timers' heap.
    pub(super) scheduled: Option<Duration>,
    /// Whether a task waits to store the completed transaction. Changed only under the `turn` lock.
    pub(super) is_watched: bool,
}

/// The entries of all ids, and the counts to which the coordinator's limits apply.
pub(super) struct TransactionTable {
    entries: DashMap<Arc<str>, Arc<Entry>>,
    /// The number of ids that have a state.
    pub(super) ids: Count,
    /// The number of open transactions.
    pub(super) open: Count,
}

/// A count that a limit is checked against. The gauge only reports the count.
pub(super) struct Count {
    value: AtomicI64,
    gauge: IntGauge,
}

// === impl Count ===

impl Count {
    fn new(gauge: IntGauge) -> Self {
        let value = AtomicI64::new(0);
        Self { value, gauge }
    }

    pub(super) fn get(&self) -> i64 {
        self.value.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, change: i64) {
        self.value.fetch_add(change, Ordering::Relaxed);
        self.gauge.add(change);
    }
}

// === impl Entry ===

impl Entry {
    pub(super) fn state(&self) -> Option<Arc<TransactionState>> {
        self.slot.lock().state.clone()
    }

    pub(super) fn is_removed(&self) -> bool {
        self.slot.lock().is_removed
    }

    pub(super) fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock()
    }
}

// === impl TransactionTable ===

impl TransactionTable {
    pub(super) fn new(metrics: &Metrics) -> Self {
        Self {
            entries: DashMap::new(),
            ids: Count::new(metrics.ids.clone()),
            open: Count::new(metrics.open.clone()),
        }
    }

    /// The entry of `id` in this term.
    pub(super) fn get(&self, term: &Arc<Term>, id: &str) -> Result<Option<Arc<Entry>>, ErrorCode> {
        let found = self.entries.get(id).map(|entry| entry.clone());
        match found.filter(|entry| Arc::ptr_eq(&entry.term, term)) {
            // The entry may have been removed when the term ended.
            None if term.is_over() => Err(ErrorCode::NotCoordinator),
            found => Ok(found),
        }
    }

    /// As [`TransactionTable::get`], but creates an entry without state if there is none.
    pub(super) fn get_or_new(&self, term: &Arc<Term>, id: &str) -> Result<Arc<Entry>, ErrorCode> {
        let id: Arc<str> = id.into();
        let place = self.entries.entry(id.clone());
        // The term is checked under the map's lock, because the next term may have its own entry
        // here.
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

    /// Replaces the state of an entry, unless the entry was removed.
    pub(super) fn set(&self, entry: &Entry, state: Arc<TransactionState>) {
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

    fn replace(&self, slot: &mut Slot, state: Option<Arc<TransactionState>>) {
        let is_open =
            |state: Option<&TransactionState>| state.is_some_and(|state| state.status.is_open());
        let old = slot.state.as_deref();
        let new = state.as_deref();
        let ids = i64::from(new.is_some()) - i64::from(old.is_some());
        let open = i64::from(is_open(new)) - i64::from(is_open(old));
        self.ids.add(ids);
        self.open.add(open);
        slot.state = state;
    }

    /// Returns the entries that `wanted` accepts, ordered by id. No lock is held afterwards.
    pub(super) fn select(&self, wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<Entry>> {
        let entries = self.entries.iter().filter(|entry| wanted(entry.value()));
        let mut all: Vec<_> = entries.map(|entry| entry.value().clone()).collect();
        all.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        all
    }
}
