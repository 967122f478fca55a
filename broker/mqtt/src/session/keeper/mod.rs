//! Looks after the sessions that have no entry in memory.
//!
//! The *keeper* of a session is the owner or, if the owner is gone or there is no claim, the leader
//! of the session's partition. The keeper loads the session into an entry when the session is due:
//! at once if the session was online or has a will, and otherwise at expiry. So a restart or a
//! failover claims and writes nothing for a parked session.

mod revoke;
mod room;
mod rule_changes;
mod sweeps;

use std::{ops::Bound, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_broker_core::{Core, ErrorCode, coordinator::ReplayRecord};
use mainstem_record::PartitionIndex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::sweeps::sweep_pause;
use super::{
    claims::Claims,
    lifecycle::SessionLifecycle,
    state::SessionEntry,
    store::{
        Sessions,
        keeping::{KeeperRule, SCAN_STEP},
        owners::SessionsPartition,
        table::{ALWAYS, Due, StoredSession},
        writer::SessionWriter,
    },
    subscriptions::Subscriptions,
};
use crate::{
    limits::{ADOPT_INTERVAL, ADOPTIONS_AT_ONCE},
    rules::Rules,
};

/// The service that loads this node's stored MQTT sessions into memory when needed, publishes their
/// due wills, and ends them at expiry or when their user is removed.
pub(crate) struct Keeper {
    pub(crate) core: Arc<Core>,
    /// The ACLs, users and bans whose changes are applied to this node's sessions. `None` if
    /// security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) lifecycle: Arc<SessionLifecycle>,
}

// === impl Keeper ===

impl Keeper {
    /// Starts applying `__mqtt_sessions`. On return, the partitions that only this node has are
    /// read, and their due sessions have entries. The other partitions are read in the background,
    /// and the node is not ready meanwhile. `observer` gets the records that belong to other parts
    /// of the engine.
    pub(crate) async fn load_sessions(
        self: &Arc<Self>,
        observer: impl Fn(PartitionIndex, &ReplayRecord<'_>) + Clone + Send + Sync + 'static,
    ) {
        let mut loads = Vec::new();
        for at in 0..self.sessions.owners.parts().len() {
            let keeper = self.clone();
            let loaded = CancellationToken::new();
            let loading = loaded.clone().drop_guard();
            let observer = observer.clone();
            self.core.spawn("mqtt sessions", async move {
                let learned = |client: &str, claim| keeper.claims.learned_claim(client, claim);
                let ended = |client: &str, claim| keeper.claims.claim_ended(client, claim);
                let part = &keeper.sessions.owners.parts()[at];
                let others = |record: &ReplayRecord<'_>| observer(part.index, record);
                let owners = &keeper.sessions.owners;
                owners.apply(part, loading, learned, ended, others).await;
            });
            loads.push(loaded);
        }
        for loaded in loads {
            loaded.cancelled().await;
        }

        let parts = self.sessions.owners.parts();
        let private = parts
            .iter()
            .filter(|part| self.sessions.owners.is_private(part));
        for part in private.collect::<Vec<_>>() {
            self.attend(part, ALWAYS..=ALWAYS).await;
        }

        let store = &self.sessions.store;
        if !parts.iter().all(|part| store.is_only_here(part.index)) {
            self.core.set_loading_sessions(true);
            let keeper = self.clone();
            self.core.spawn("mqtt sessions load", async move {
                let finishing = keeper.finish_loading();
                keeper.core.stop.run_until_cancelled(finishing).await;
            });
        }
    }

    /// Makes the node ready once the load of each partition has finished or stalled. The start
    /// itself does not wait, because the node may already lead partitions for Kafka clients.
    async fn finish_loading(&self) {
        let owners = &self.sessions.owners;
        let parts = owners.parts();
        let mut loads = Vec::new();
        for part in parts {
            loads.push(owners.wait_loaded(part));
        }
        let finished = join_all(loads).await;
        let stalled_partitions = finished.iter().filter(|is_loaded| !**is_loaded).count();
        let mut offline = 0_usize;
        for part in parts {
            let known = part.known.lock();
            offline += known.table.offline().map(|(_, count)| count).sum::<usize>();
        }
        tracing::info!(offline, stalled_partitions, "loaded MQTT sessions");
        self.core.set_loading_sessions(false);
    }

    /// Runs until the node stops: claims contested sessions, loads stored sessions whose will or
    /// expiry is due, makes room at the limit of sessions, and deletes unused offset vectors.
    pub(crate) async fn keep_sessions(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => {}
            () = self.answer_contests() => {}
            () = self.attend_all() => {}
            () = self.keep_room() => {}
            () = self.sessions.collect_vectors() => {}
        }
    }

    async fn answer_contests(self: &Arc<Self>) {
        loop {
            let clients = self.sessions.owners.contested().await;
            let entries = clients
                .iter()
                .filter_map(|client| self.sessions.entries.get(client));
            self.register_all(entries.collect()).await;
        }
    }

    async fn register_all(self: &Arc<Self>, entries: Vec<Arc<SessionEntry>>) -> bool {
        let register = |entry| {
            let keeper = self.clone();
            async move { keeper.claims.claim_entry(&entry).await }
        };
        self.run_all(entries, register).await
    }

    async fn attend_all(self: &Arc<Self>) {
        let mut changes = self.core.metadata.changes();
        let mut seen = None;
        let mut changed_at = Duration::ZERO;
        let mut sweep_due_at = Duration::ZERO;
        loop {
            changes.borrow_and_update();
            let cluster_view = Some(self.sessions.cluster_view());
            let now = self.core.env.now();
            let has_changed = cluster_view != seen;
            if has_changed {
                changed_at = now;
            }

            // An owner's last records may arrive after the owner was found to be gone, so sweep
            // periodically.
            let sweeps = has_changed || now >= sweep_due_at;
            let earliest = if sweeps { ALWAYS } else { ALWAYS + 1 };
            if sweeps {
                let is_done = self.register_all(self.sessions.unclaimed()).await;
                seen = if is_done { cluster_view } else { None };
                sweep_due_at = now + sweep_pause(now - changed_at, self.sessions.stored_online());
            }

            for part in self.sessions.owners.parts() {
                if !self.attend(part, earliest..=self.core.env.wall_ms()).await {
                    seen = None;
                }
            }
            // A user may have been removed while the user's sessions had no keeper.
            if has_changed && self.rules.is_some() && !self.end_removed().await {
                seen = None;
            }

            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = self.core.env.sleep_until_tick(ADOPT_INTERVAL) => {}
            }
        }
    }

    /// Loads into memory each stored session of `part` that this node is responsible for and whose
    /// will or expiry is due within `times`. Returns whether all such sessions were loaded.
    async fn attend(
        self: &Arc<Self>,
        part: &SessionsPartition,
        times: std::ops::RangeInclusive<i64>,
    ) -> bool {
        if self
            .core
            .partitions
            .is_broken(self.sessions.store.partition_id(part.index))
        {
            return true;
        }

        let keeping = KeeperRule::of(&self.sessions, part);
        let is_sweep = *times.start() == ALWAYS && keeping.leads;
        if is_sweep && self.sessions.owners.apply_committed(part).await.is_err() {
            return false;
        }

        let mut from: Bound<Due> = Bound::Included((*times.start(), Arc::from("")));
        let mut is_done = true;
        loop {
            let mut wanted = Vec::new();
            let time = self.core.env.deletion_timeline();
            {
                let known = part.known.lock();
                let step: Vec<&Due> = known
                    .table
                    .due_after(from.as_ref())
                    .take(SCAN_STEP)
                    .take_while(|(due, _)| due <= times.end())
                    .collect();
                let Some(&last) = step.last() else {
                    return is_done;
                };
                from = Bound::Excluded(last.clone());

                for (_, client) in step {
                    let is_wanted = |stored| keeping.keeps(stored) && stored.is_due(&time);
                    if known.session(client).is_some_and(is_wanted)
                        && self.sessions.entries.get(client).is_none()
                    {
                        wanted.push(client.clone());
                    }
                }
            }

            let adopt = |client: Arc<str>| {
                let keeper = self.clone();
                async move { keeper.adopt_due(&client).await }
            };
            is_done &= self.run_all(wanted, adopt).await;
            tokio::task::yield_now().await;
        }
    }

    async fn adopt_due(self: &Arc<Self>, client: &Arc<str>) -> bool {
        let time = self.core.env.deletion_timeline();
        match self.adopt(client, |stored| stored.is_due(&time)).await {
            Ok(Some(entry)) => self.record_offline(&entry).await,
            Ok(None) => {}
            Err(code) => {
                tracing::debug!(%code, "failed to adopt session; will retry");
                return false;
            }
        }
        true
    }

    /// Stores that a session which this node has just adopted is offline, so that the session can
    /// be dropped from memory.
    async fn record_offline(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let _control = entry.control.lock().await;
        let epoch = match &mut *entry.state.lock() {
            // A will that is being published must stay in the record until it is stored.
            state if state.is_persistent() => state.pending().is_none().then_some(state.epoch()),
            _ => None,
        };
        if let Some(epoch) = epoch
            && let Err(error) = self.writer.store_offline(entry, epoch).await
        {
            tracing::debug!(%error, "failed to persist the state of an adopted session");
        }
    }

    /// Loads a client's offline session from the stored records into memory, if this node is
    /// responsible for the session and has not loaded it.
    pub(crate) async fn wake(self: &Arc<Self>, client: &str) -> Result<(), ErrorCode> {
        self.adopt(&Arc::from(client), |_| true).await.map(drop)
    }

    async fn adopt(
        self: &Arc<Self>,
        client: &Arc<str>,
        is_wanted: impl Fn(&StoredSession) -> bool,
    ) -> Result<Option<Arc<SessionEntry>>, ErrorCode> {
        let _turn = self.sessions.owners.acquiring(client).lock().await;
        let part = self.sessions.owners.part_of(client);
        let keeping = KeeperRule::of(&self.sessions, part);

        // Check the entry before the table, because an entry's writes reach the table before the
        // entry is removed.
        let is_adoptable = self.sessions.entries.get(client).is_none() && {
            let known = part.known.lock();
            let stored = known.session(client);
            stored.is_some_and(|stored| keeping.keeps(stored) && is_wanted(stored))
        };
        if !is_adoptable {
            return Ok(None);
        }

        let term = self
            .sessions
            .owners
            .claim(client)
            .map_or(0, |claim| claim.term)
            + 1;
        let user = self.sessions.owners.user(client);
        self.lifecycle
            .take_session(client, term, None, user)
            .await
            .map(Some)
    }

    /// Runs a task for each item, a bounded number at once. Returns whether all tasks succeeded.
    async fn run_all<T, F>(&self, items: Vec<T>, start: impl Fn(T) -> F) -> bool
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let turns = Arc::new(Semaphore::new(ADOPTIONS_AT_ONCE as usize));
        let failed = CancellationToken::new();
        for item in items {
            // The semaphore is never closed.
            let turn = turns.clone().acquire_owned().await;
            let task = Box::pin(start(item));
            let failed = failed.clone();
            self.core.spawn("mqtt session care", async move {
                if !task.await {
                    failed.cancel();
                }
                drop(turn);
            });
        }
        drop(turns.acquire_many(ADOPTIONS_AT_ONCE).await);
        !failed.is_cancelled()
    }
}
