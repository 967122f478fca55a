//! All sessions of the node.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use dashmap::DashMap;
use mainstem_broker_core::{BrokerError, Core, coordinator::InternalTopic};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::{
    Owners, SessionEntry, checkpoint,
    devices::Devices,
    entries::Entries,
    fence::Fences,
    inbox::{ReplayGate, StallBudget},
    stalls::Stalls,
};
use crate::{
    hub::Hub,
    limits::{ENDINGS_WAIT, WILLS_AT_ONCE},
    metrics::MqttMetrics,
    timers::Timers,
};

/// The internal topic of sessions.
pub const SESSIONS_TOPIC: &str = "__mqtt_sessions";

/// All sessions of the node.
pub(crate) struct Sessions {
    pub(super) core: Arc<Core>,
    /// `__mqtt_sessions`.
    pub(crate) store: InternalTopic,
    /// What all nodes write to it.
    pub(crate) owners: Owners,
    /// Those that are not parked.
    pub(super) entries: Entries,
    /// Those with a connection, by number.
    pub(crate) online: DashMap<u64, Arc<SessionEntry>>,
    /// Those whose positions are to be checkpointed.
    dirty: Mutex<Vec<Arc<SessionEntry>>>,
    pub(crate) timers: Timers,
    pub(crate) devices: Devices,
    pub(super) replays: ReplayGate,
    pub(super) stalled: Arc<StallBudget>,
    pub(crate) will_turns: Semaphore,
    /// Apart, so that the wills of a partition that is down do not keep others waiting.
    pub(crate) overdue_will_turns: Semaphore,
    /// The tasks that follow the end of a connection.
    endings: TaskTracker,
    stalls: Stalls,
    pub(super) fences: Fences,
    is_closing: AtomicBool,
}

impl Sessions {
    /// Opens their topic; nothing is read before [`Sessions::start`].
    pub(crate) async fn open(core: &Arc<Core>, metrics: &MqttMetrics) -> Result<Self, BrokerError> {
        let partitions = core.config.mqtt.sessions_partitions;
        let store = InternalTopic::open(core, SESSIONS_TOPIC, partitions).await?;
        Ok(Self {
            core: core.clone(),
            owners: Owners::new(store.clone()),
            store,
            entries: Entries::default(),
            online: DashMap::new(),
            dirty: Mutex::default(),
            timers: Timers::new(core.env.clone()),
            devices: Devices::default(),
            replays: ReplayGate::new(metrics.replays.clone(), core.config.mqtt.replays_max),
            stalled: Arc::new(StallBudget::new(core.config.mqtt.stalled_bytes_max)),
            will_turns: Semaphore::new(WILLS_AT_ONCE),
            overdue_will_turns: Semaphore::new(WILLS_AT_ONCE),
            endings: TaskTracker::new(),
            stalls: Stalls::default(),
            fences: Fences::default(),
            is_closing: AtomicBool::new(false),
        })
    }

    /// Loads the sessions that only this node has, and starts the background work.
    pub(crate) async fn start(hub: &Arc<Hub>) {
        hub.load_sessions().await;
        hub.serve_releases();
        let (core, watcher) = (&hub.core, hub.clone());
        core.spawn("mqtt stalls", async move {
            watcher.sessions.stalls.watch(&watcher.core).await;
        });
        core.spawn("mqtt keeper", hub.clone().keep_sessions());
        core.spawn("mqtt timers", hub.clone().run_timers());
        core.spawn("mqtt checkpoints", checkpoint::run(hub.clone()));
    }

    /// Tells every connection that the node is ending, and enqueues what is not written yet.
    pub(crate) async fn close(hub: &Hub) {
        let sessions = &hub.sessions;
        // First, while this node still takes the appends that others forward to it.
        sessions.endings.close();
        // What is left stays in the sessions' records, for their next owners.
        let ended = sessions.endings.wait();
        let _ = hub.core.env.timeout(ENDINGS_WAIT, ended).await;
        sessions.is_closing.store(true, Ordering::SeqCst);
        for entry in &sessions.all_online() {
            entry.notify.notify_one();
        }
        checkpoint::write_all(hub).await;
    }

    /// Waits until everything that was appended to their topic is durable.
    pub(crate) async fn flush(&self) {
        let mut is_flushed = true;
        for part in self.owners.parts() {
            is_flushed &= match self.core.partition(self.store.partition_id(part.index)) {
                Ok(partition) => partition.flush().await.is_ok(),
                // What other nodes lead they have made durable before they answered.
                Err(_) => self.core.access().is_some(),
            };
        }
        if !is_flushed {
            tracing::warn!("failed to confirm that session checkpoints are durable");
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }

    /// Those that are online, by number.
    pub(crate) fn all_online(&self) -> Vec<Arc<SessionEntry>> {
        let online = self.online.iter();
        let mut all: Vec<_> = online.map(|entry| entry.value().clone()).collect();
        all.sort_unstable_by_key(|entry| entry.number);
        all
    }

    /// A session's positions have changed; they are written with the next checkpoint.
    pub(crate) fn mark_dirty(&self, entry: &Arc<SessionEntry>) {
        {
            let mut state = entry.state.lock();
            if state.is_dirty || !state.is_persistent() {
                return;
            }
            state.is_dirty = true;
        }
        self.dirty.lock().push(entry.clone());
    }

    /// The sessions that are online and wait for their checkpoint.
    pub(super) fn take_dirty(&self) -> Vec<Arc<SessionEntry>> {
        let mut dirty = std::mem::take(&mut *self.dirty.lock());
        dirty.retain(|entry| {
            let mut state = entry.state.lock();
            state.is_dirty = false;
            state.online && !state.gone
        });
        dirty
    }

    /// Starts what follows the end of a connection. A stopping node waits for it: a will that is stored
    /// but still in its session's record would be published again by the next owner.
    pub(super) fn spawn_ending(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.core.spawn(name, self.endings.track_future(future));
    }

    /// Identifies the last stall after which claims must be confirmed.
    pub(super) fn last_stall(&self) -> u64 {
        self.stalls.last(self.core.env.now())
    }

    pub(super) fn update_gauges(&self, metrics: &MqttMetrics) {
        metrics.sessions_online.set(self.online.len() as i64);
        metrics.sessions_offline.set(self.offline_count() as i64);
        metrics.sessions_loaded.set(self.entries.len() as i64);
        let vectors = self.owners.vector_count();
        metrics.offset_vectors.set(vectors as i64);
    }
}
