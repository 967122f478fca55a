//! The care of sessions that have no entry.
//!
//! The *keeper* of a session is its owner or, if that is gone or it has no claim, the leader of its
//! partition. It gives the session an entry when that is due: at once if it was online or has a
//! will, and else when it expires. So a restart or a failover claims and writes
//! nothing for a parked session.

use std::{ops::Bound, sync::Arc, time::Duration};

use mainstem_broker_core::{ErrorCode, coordinator::ReplayRecord};
use mainstem_metadata::Image;
use mainstem_record::{Member, PartitionIndex};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{
    SessionEntry, Sessions,
    owners::Part,
    restore::ReplayedSession,
    table::{ALWAYS, Due, Stored},
};
use crate::{
    hub::Hub,
    limits::{ADOPT_INTERVAL, ADOPTIONS_AT_ONCE, SWEEP_INTERVAL},
};

/// Sessions that are looked at under one lock of a table.
const SCAN_STEP: usize = 1024;

/// What decides who keeps sessions: the brokers and whether they are fenced, the partitions that this
/// node leads, and how many of them are private.
type ClusterView = (Vec<(Member, bool)>, Vec<PartitionIndex>, usize);

/// Tells which sessions of one partition this node keeps.
struct KeeperRule {
    image: Arc<Image>,
    me: Member,
    leads: bool,
}

/// Whether the owner of a session is there to care for it.
pub(crate) fn is_cared_for(image: &Image, owner: Member) -> bool {
    let broker = image.brokers.get(&owner.broker);
    image.is_current(owner) && broker.is_some_and(|broker| !broker.fenced)
}

// === impl KeeperRule ===

impl KeeperRule {
    fn of(sessions: &Sessions, part: &Part) -> Self {
        Self {
            image: sessions.core.image(),
            me: sessions.core.me(),
            leads: sessions.core.leads(sessions.store.partition_id(part.index)),
        }
    }

    fn keeps_for(&self, owner: Option<Member>) -> bool {
        match owner.filter(|owner| is_cared_for(&self.image, *owner)) {
            Some(owner) => owner == self.me,
            None => self.leads,
        }
    }

    fn keeps(&self, stored: &Stored) -> bool {
        self.keeps_for(stored.claim().map(|claim| claim.owner))
    }
}

// === impl Sessions ===

impl Sessions {
    fn situation(&self) -> ClusterView {
        let image = self.core.image();
        let brokers = image.brokers.values();
        let brokers = brokers.map(|it| (Member::new(it.id, it.incarnation), it.fenced));
        let parts = self.owners.parts();
        let led = parts.iter().map(|part| part.index);
        let led = led.filter(|index| self.core.leads(self.store.partition_id(*index)));
        let private = parts.iter().filter(|part| self.owners.is_private(part));
        (brokers.collect(), led.collect(), private.count())
    }

    /// The sessions without a claim whose partition has got other replicas.
    fn unclaimed(&self) -> Vec<Arc<SessionEntry>> {
        let owners = &self.owners;
        if owners.parts().iter().all(|part| owners.is_private(part)) {
            return Vec::new();
        }
        self.entries.find(|entry| {
            let is_claimed = entry.state.lock().claim.is_some();
            !is_claimed && !owners.is_private(owners.part_of(&entry.client_id))
        })
    }

    /// Runs a task for each item, a bounded number at once. Whether all have succeeded.
    async fn run_all<T, F>(&self, items: Vec<T>, start: impl Fn(T) -> F) -> bool
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let turns = Arc::new(Semaphore::new(ADOPTIONS_AT_ONCE as usize));
        let failed = CancellationToken::new();
        for item in items {
            // It is never closed.
            let turn = turns.clone().acquire_owned().await;
            let (task, failed) = (Box::pin(start(item)), failed.clone());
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

    /// The number of offline sessions that this node keeps.
    pub(crate) fn offline_count(&self) -> usize {
        let count = |part: &Part| {
            let keeping = KeeperRule::of(self, part);
            let known = part.known.lock();
            let kept = known.table.offline();
            let kept = kept.filter(|(owner, _)| keeping.keeps_for(*owner));
            kept.map(|(_, count)| count).sum::<usize>()
        };
        self.owners.parts().iter().map(count).sum()
    }

    /// The records of a session that this node keeps, if they are those of a parked one.
    pub(super) fn parked(&self, client: &str) -> Option<ReplayedSession> {
        let part = self.owners.part_of(client);
        let keeping = KeeperRule::of(self, part);
        let is_parked = |stored: &Stored| stored.due() != Some(ALWAYS) && keeping.keeps(stored);
        let is_parked = part.known.lock().session(client).is_some_and(is_parked);
        is_parked.then(|| self.owners.session(client))?
    }

    /// Of each partition in which this node keeps offline sessions, the first `count` client ids from
    /// `from` on, whichever node has them.
    pub(super) fn stored_ids(&self, from: Bound<&str>, count: usize) -> Vec<Vec<Arc<str>>> {
        let mut runs = Vec::new();
        for part in self.owners.parts() {
            let keeping = KeeperRule::of(self, part);
            let table = &part.known.lock().table;
            if table.offline().any(|(owner, _)| keeping.keeps_for(owner)) {
                let first = table.sessions(from).take(count);
                runs.push(first.map(|(client, _)| client.clone()).collect());
            }
        }
        runs
    }

    /// The offline sessions that this node keeps and that `is_wanted`, with an entry or not.
    pub(super) async fn find_offline(&self, is_wanted: impl Fn(&Stored) -> bool) -> Vec<Arc<str>> {
        let mut found = Vec::new();
        for part in self.owners.parts() {
            let keeping = KeeperRule::of(self, part);
            let mut after: Option<Arc<str>> = None;
            loop {
                let from = after.take();
                let from = from.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                for (client, stored) in part.known.lock().table.sessions(from).take(SCAN_STEP) {
                    if stored.is_offline() && keeping.keeps(stored) && is_wanted(stored) {
                        found.push(client.clone());
                    }
                    after = Some(client.clone());
                }
                if after.is_none() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
        found
    }
}

// === impl Hub ===

impl Hub {
    /// Starts to apply `__mqtt_sessions`. The partitions that only this node has are read, and their
    /// sessions that are due have their entries, when it returns.
    pub(super) async fn load_sessions(self: &Arc<Self>) {
        let mut loads = Vec::new();
        for at in 0..self.sessions.owners.parts().len() {
            let (hub, loaded) = (self.clone(), CancellationToken::new());
            let loading = loaded.clone().drop_guard();
            self.core.spawn("mqtt sessions", async move {
                let learned = |client: &str, claim| hub.learned_claim(client, claim);
                let part = &hub.sessions.owners.parts()[at];
                let others = |record: &ReplayRecord<'_>| {
                    hub.shares.apply(record);
                    hub.links.apply(record);
                    hub.presence.apply(part.index, record);
                };
                let owners = &hub.sessions.owners;
                owners.apply(part, loading, learned, others).await;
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
    }

    /// Runs until the node ends.
    pub(super) async fn keep_sessions(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => {}
            () = self.answer_contests() => {}
            () = self.attend_all() => {}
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
            let hub = self.clone();
            async move { hub.claim_entry(&entry).await }
        };
        self.sessions.run_all(entries, register).await
    }

    async fn attend_all(self: &Arc<Self>) {
        let mut changes = self.core.metadata.changes();
        let (mut seen, mut swept) = (None, Duration::ZERO);
        loop {
            changes.borrow_and_update();
            let (situation, now) = (Some(self.sessions.situation()), self.core.env.now());
            let has_changed = situation != seen;
            // The last records of an owner may come after it was found to be gone.
            let sweeps = has_changed || now >= swept + SWEEP_INTERVAL;
            let earliest = if sweeps { ALWAYS } else { ALWAYS + 1 };
            if sweeps {
                let is_done = self.register_all(self.sessions.unclaimed()).await;
                (seen, swept) = (situation.filter(|_| is_done), now);
            }
            for part in self.sessions.owners.parts() {
                if !self.attend(part, earliest..=self.core.env.wall_ms()).await {
                    seen = None;
                }
            }
            // A user may have been removed while its sessions had no keeper.
            if has_changed && self.rules.is_some() && !self.end_removed().await {
                seen = None;
            }
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = self.core.env.sleep(ADOPT_INTERVAL) => {}
            }
        }
    }

    /// Gives an entry to each session that this node keeps and that is due within `times`. Whether all
    /// have got one.
    async fn attend(self: &Arc<Self>, part: &Part, times: std::ops::RangeInclusive<i64>) -> bool {
        if self
            .core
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
            {
                let known = part.known.lock();
                let step = known.table.due_after(from.as_ref()).take(SCAN_STEP);
                let step: Vec<&Due> = step.take_while(|(due, _)| due <= times.end()).collect();
                let Some(&last) = step.last() else {
                    return is_done;
                };
                from = Bound::Excluded(last.clone());
                for (_, client) in step {
                    let is_kept = known.session(client).is_some_and(|it| keeping.keeps(it));
                    if is_kept && self.sessions.entries.get(client).is_none() {
                        wanted.push(client.clone());
                    }
                }
            }
            let adopt = |client: Arc<str>| {
                let hub = self.clone();
                async move { hub.adopt_due(&client).await }
            };
            is_done &= self.sessions.run_all(wanted, adopt).await;
            tokio::task::yield_now().await;
        }
    }

    async fn adopt_due(self: &Arc<Self>, client: &Arc<str>) -> bool {
        let now_ms = self.core.env.wall_ms();
        let is_due = |stored: &Stored| stored.due().is_some_and(|due| due <= now_ms);
        match self.adopt(client, is_due).await {
            Ok(Some(entry)) => self.record_offline(&entry).await,
            Ok(None) => {}
            Err(code) => {
                tracing::debug!(%code, "failed to adopt session; will retry");
                return false;
            }
        }
        true
    }

    /// Records that an adopted session has no connection, so that it can be parked.
    async fn record_offline(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let _control = entry.control.lock().await;
        let epoch = match &mut *entry.state.lock() {
            // A will that is being published must stay in the record until it is stored.
            state if state.is_persistent() => state.pending().is_none().then_some(state.epoch),
            _ => None,
        };
        if let Some(epoch) = epoch
            && let Err(error) = self.store_offline(entry, epoch).await
        {
            tracing::debug!(%error, "failed to persist the state of an adopted session");
        }
    }

    /// Gives a session that this node keeps its entry, if it has none.
    pub(crate) async fn wake(self: &Arc<Self>, client: &str) -> Result<(), ErrorCode> {
        self.adopt(&Arc::from(client), |_| true).await.map(drop)
    }

    async fn adopt(
        self: &Arc<Self>,
        client: &Arc<str>,
        is_wanted: impl Fn(&Stored) -> bool,
    ) -> Result<Option<Arc<SessionEntry>>, ErrorCode> {
        let _turn = self.sessions.owners.acquiring(client).lock().await;
        let part = self.sessions.owners.part_of(client);
        let keeping = KeeperRule::of(&self.sessions, part);
        // In this order: what an entry has written is in the table before the entry goes.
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
        self.take_session(client, term, None, user).await.map(Some)
    }
}
