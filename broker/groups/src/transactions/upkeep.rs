//! The background work on transactional ids: loading, timeouts and expiry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker_core::coordinator::{
    Coordinated, ReplayRecord, Runtime, Term, follow_leadership,
};

use super::{
    coordinator::Coordinator,
    machine::{Request, Status, TransactionState},
    store,
    table::{Entry, Slot},
};

/// The pause before an abort that could not be stored is tried again.
const ABORT_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The states replayed from one partition of the log.
#[derive(Default)]
pub(super) struct Replayed {
    states: BTreeMap<String, TransactionState>,
    /// The number of records that could not be decoded.
    unreadable: u64,
}

// === impl Coordinator ===

impl Coordinator {
    /// Starts the background tasks.
    pub(super) fn start(self: &Arc<Self>) {
        follow_leadership(self);
        let losses = self.clone().watch_losses();
        self.core.spawn("transaction losses", losses);
        let this = self.clone();
        self.core.spawn("transaction timers", async move {
            let tick = |entry, due| this.tick(entry, due);
            this.timers.run(&*this.log, tick).await;
        });
        let this = self.clone();
        self.core.spawn("transactional id expiry", async move {
            let interval = Duration::from_millis(this.core.config.transaction.expiration_check_ms);
            while this
                .until_stop(this.core.env.sleep_until_tick(interval))
                .await
                .is_some()
            {
                this.expire().await;
            }
        });
    }

    /// Ensures that the timers wake the entry by its deadline.
    pub(super) fn schedule(&self, entry: &Arc<Entry>, slot: &mut Slot) {
        if let Some(at) = slot.deadline
            && slot.scheduled.is_none_or(|scheduled| at < scheduled)
        {
            slot.scheduled = Some(at);
            self.timers.add(at, entry.id.clone(), entry.clone());
        }
    }

    fn tick(self: &Arc<Self>, entry: Arc<Entry>, due: Duration) {
        let mut slot = entry.slot();
        if slot.scheduled != Some(due) {
            return;
        }
        slot.scheduled = None;
        if slot.deadline.is_none_or(|deadline| deadline > due) {
            return self.schedule(&entry, &mut slot);
        }
        drop(slot);
        let abort = self.clone().time_out(entry);
        self.core.spawn("transaction timeout", abort);
    }

    /// Aborts the entry's transaction, unless the transaction has ended meanwhile.
    async fn time_out(self: Arc<Self>, entry: Arc<Entry>) {
        let env = &self.core.env;
        let request = Arc::new(Request::TimeOut);
        while let Some(turn) = self.until_stop(entry.turn.clone().lock_owned()).await {
            let is_due = entry.slot().deadline.is_some_and(|at| at <= env.now());
            if !is_due || entry.term.is_over() {
                return;
            }
            let aborted = self.take_turn(entry.clone(), turn, request.clone()).await;
            if aborted.is_ok() {
                return;
            }
            self.until_stop(env.sleep(ABORT_RETRY_PAUSE)).await;
        }
    }

    /// Deletes the ids that have been idle for `transactional.id.expiration.ms`.
    async fn expire(&self) {
        let expiration_ms = self.core.config.transaction.id_expiration_ms;
        let time = self.core.env.deletion_timeline();
        let is_expired = |entry: &Entry| {
            let state = entry.state();
            state.is_some_and(|state| {
                state.is_expired(time.now_for(state.updated_ms), expiration_ms)
            })
        };
        for entry in self.table.select(is_expired) {
            if self.core.stop.is_cancelled() {
                return;
            }
            let Ok(_turn) = entry.turn.try_lock() else {
                continue;
            };
            if is_expired(&entry) && self.store(&entry, None).await.is_ok() {
                self.table.remove(&entry);
            }
        }
    }
}

impl Coordinated for Coordinator {
    type Replayed = Replayed;

    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn replay(replayed: &mut Replayed, record: &ReplayRecord<'_>) {
        match store::decode(record.key, record.value) {
            Ok((id, Some(state))) => drop(replayed.states.insert(id, state)),
            Ok((id, None)) => drop(replayed.states.remove(&id)),
            Err(_) => replayed.unreadable += 1,
        }
    }

    fn load(self: &Arc<Self>, term: &Arc<Term>, replayed: Replayed) {
        let partition = self.runtime.partition_name(term);
        if replayed.unreadable > 0 {
            let records = replayed.unreadable;
            tracing::error!(records, %partition, "skipped records with an unknown format");
        }

        // An earlier term of the same leader epoch may have markers in flight.
        self.markers.fence_calls();

        let count = replayed.states.len();
        for (id, state) in replayed.states {
            let Ok(entry) = self.table.get_or_new(term, &id) else {
                return;
            };
            let lacks_markers = matches!(state.status, Status::Prepare(_));
            self.install(&entry, Arc::new(state));
            // No request is served before the term is loaded, so the `turn` lock is free.
            if lacks_markers && let Ok(turn) = entry.turn.clone().try_lock_owned() {
                let this = self.clone();
                let finish = async move { this.finish(entry, turn).await };
                self.core.spawn("transaction markers", finish);
            }
        }

        if count > 0 {
            tracing::info!(%partition, ids = count, "transactional ids loaded");
        }
    }

    fn unload(self: &Arc<Self>, term: &Arc<Term>) {
        let entries = self.table.select(|entry| Arc::ptr_eq(&entry.term, term));
        for entry in &entries {
            self.table.remove(entry);
        }
        if !entries.is_empty() {
            let partition = self.runtime.partition_name(term);
            tracing::info!(%partition, ids = entries.len(), "transactional ids unloaded");
        }
    }
}
