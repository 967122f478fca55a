//! The node's store of sessions. [`Sessions`] holds the entries of the sessions that this node has
//! loaded, and the applied records of all sessions in the cluster.

pub(crate) mod admission;
pub(crate) mod batch;
pub(crate) mod devices;
mod entries;
pub(crate) mod fence;
mod gather;
pub(crate) mod keeping;
mod limit;
pub(crate) mod owners;
pub(crate) mod park;
mod record_set;
mod rejections;
mod reload;
pub(crate) mod restore;
mod rights;
mod stalls;
mod stop;
pub(crate) mod table;
pub(crate) mod timers;
pub(crate) mod writer;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use dashmap::DashMap;
use mainstem_broker_core::{BrokerError, Core, coordinator::InternalTopic};
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

use self::{
    devices::Devices, entries::Entries, fence::Fences, limit::SessionLimit, owners::Owners,
    stalls::Stalls, stop::Stop, timers::Timers,
};
use super::{
    inbox::{DeliveryBudget, QueueLimits, ReplayGate},
    state::SessionEntry,
};
use crate::{incidents::Incidents, metrics::MqttMetrics, rules::Rules};

/// The name of the internal Kafka topic that stores the state of MQTT sessions.
pub const SESSIONS_TOPIC: &str = mainstem_broker_core::internal_topics::SESSIONS;

/// The node's store of MQTT sessions: the sessions in memory, and the applied records of all
/// sessions in the cluster.
pub(crate) struct Sessions {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The security rules that decide whose session a client may resume, and which sessions and
    /// wills are revoked. `None` if security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    numbers: AtomicU64,
    /// The handle for appending to and reading the internal topic `__mqtt_sessions`, which stores
    /// the sessions.
    pub(crate) store: InternalTopic,
    /// The stored state and owner of every session in the cluster, as applied from
    /// `__mqtt_sessions`.
    pub(crate) owners: Owners,
    /// This node's MQTT sessions that are fully in memory, by client id.
    pub(crate) entries: Entries,
    /// The MQTT sessions that have a connection to this node, by session number.
    pub(crate) online: DashMap<u64, Arc<SessionEntry>>,
    /// This node's persistent sessions whose log positions have changed, and that the next
    /// checkpoint must write.
    dirty: Mutex<Vec<Arc<SessionEntry>>>,
    pub(crate) limit: SessionLimit,
    pub(crate) timers: Timers,
    pub(crate) devices: Devices,
    pub(crate) incidents: Incidents,
    pub(crate) replays: ReplayGate,
    pub(crate) budget: Arc<DeliveryBudget>,
    /// The background tasks that publish wills and delete sessions after a connection has ended. A
    /// stopping node waits for these tasks.
    endings: TaskTracker,
    pub(crate) stop: Stop,
    pub(crate) stalls: Stalls,
    pub(crate) fences: Fences,
    is_closing: AtomicBool,
}

impl Sessions {
    /// Opens `__mqtt_sessions`. The keeper loads the records later.
    pub(crate) async fn open(
        core: &Arc<Core>,
        metrics: &Arc<MqttMetrics>,
        rules: Option<Arc<Rules>>,
    ) -> Result<Self, BrokerError> {
        let partitions = core.config.mqtt.sessions_partitions;
        let store = InternalTopic::open(core, SESSIONS_TOPIC, partitions).await?;
        Ok(Self {
            core: core.clone(),
            metrics: metrics.clone(),
            rules,
            numbers: AtomicU64::new(1),
            owners: Owners::new(store.clone()),
            stop: Stop::new(store.partition_count()),
            store,
            entries: Entries::default(),
            online: DashMap::new(),
            dirty: Mutex::default(),
            limit: SessionLimit::new(&core.config),
            timers: Timers::new(core.env.clone()),
            devices: Devices::default(),
            incidents: Incidents::new(core.env.uptime()),
            replays: ReplayGate::new(metrics.replays.clone(), core.config.mqtt.replays_max),
            budget: Arc::new(DeliveryBudget::new(
                core.env.memory(),
                core.config.mqtt.stalled_bytes_max,
            )),
            endings: TaskTracker::new(),
            stalls: Stalls::default(),
            fences: Fences::default(),
            is_closing: AtomicBool::new(false),
        })
    }

    /// Waits until every append to `__mqtt_sessions` is durable.
    pub(crate) async fn flush(&self) {
        let mut is_flushed = true;
        for part in self.owners.parts() {
            is_flushed &= match self
                .core
                .partitions
                .partition(self.store.partition_id(part.index))
            {
                Ok(partition) => partition.flush().await.is_ok(),
                // Other leaders have made the appends durable before answering.
                Err(_) => self.core.routing.access().is_some(),
            };
        }
        if !is_flushed {
            tracing::warn!("failed to confirm that session checkpoints are durable");
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }

    /// Returns the online sessions, ordered by number.
    pub(crate) fn all_online(&self) -> Vec<Arc<SessionEntry>> {
        let mut all: Vec<_> = self
            .online
            .iter()
            .map(|entry| entry.value().clone())
            .collect();
        all.sort_unstable_by_key(|entry| entry.number);
        all
    }

    /// Notes that a session's positions have changed, so that the next checkpoint writes them.
    pub(crate) fn mark_dirty(&self, entry: &Arc<SessionEntry>) {
        if entry.state.lock().mark_dirty() {
            self.dirty.lock().push(entry.clone());
        }
    }

    /// Returns the online sessions whose positions have changed since the last checkpoint, and
    /// clears that list.
    pub(crate) fn take_dirty(&self) -> Vec<Arc<SessionEntry>> {
        let mut dirty = std::mem::take(&mut *self.dirty.lock());
        dirty.retain(|entry| entry.state.lock().begin_checkpoint());
        dirty
    }

    /// Spawns work that follows the end of a connection. A stopping node waits for such work,
    /// because a will that is stored but still in the session's record would be published again by
    /// the next owner.
    pub(crate) fn spawn_ending(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.core.spawn(name, self.endings.track_future(future));
    }

    /// Returns an id of the node's last process pause. When the id changes, each connection must
    /// confirm that this node still owns the session.
    pub(crate) fn last_stall(&self) -> u64 {
        // Without peers, no other node can claim a session during a pause.
        if self.core.routing.access().is_none() {
            return 0;
        }
        self.stalls.last(self.core.env.uptime())
    }

    /// Reports the numbers of sessions in the gauges.
    pub(crate) fn recount(&self) {
        let offline = self.offline_count();
        let metrics = &self.metrics;
        metrics.sessions_online.set(self.online.len() as i64);
        metrics.sessions_offline.set(offline as i64);
        metrics.sessions_loaded.set(self.entries.len() as i64);
        let vectors = self.owners.vector_count();
        metrics.offset_vectors.set(vectors as i64);
    }

    /// Tells every connection that the node is stopping.
    pub(crate) async fn close(&self) {
        // Wait for the endings first, while this node still accepts the appends that other nodes
        // forward.
        self.finish_endings().await;
        self.is_closing.store(true, Ordering::SeqCst);
        for entry in &self.all_online() {
            entry.notify.notify_one();
        }
    }

    /// Returns a new id for a session, subscription, group member or similar object. The id is
    /// unique within this process and never 0.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn queue_limits(&self) -> QueueLimits {
        let config = &self.core.config.mqtt;
        QueueLimits {
            messages: config.queue_messages_max,
            bytes: config.queue_bytes_max,
            lag: config.subscriber_lag_max,
        }
    }
}
