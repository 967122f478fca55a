//! What all sessions of the node share.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use dashmap::DashMap;
use mainstem_metadata::TopicOrigin;
use parking_lot::{Mutex, RwLock};

use super::{
    MqttStats,
    delivery::{Broadcasts, Deliverer, Target},
    limits::WILLS_AT_ONCE,
    metrics::MqttMetrics,
    retained::Retained,
    routes::Router,
    rules::Rules,
    session::{Entries, Owners, SessionEntry},
    share::Shares,
    timers::Timers,
    trie::Trie,
};
use crate::{
    coordinator::InternalTopic,
    core::{BrokerError, Core},
    security::Security,
};

/// The internal topic of sessions.
const SESSIONS_TOPIC: &str = "__mqtt_sessions";
/// One day in milliseconds.
const DAY_MS: i64 = 86_400_000;

/// What all sessions of the node share.
pub(crate) struct Hub {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// `None` without security.
    pub(crate) rules: Option<Rules>,
    pub(crate) broadcasts: Broadcasts,
    /// The sessions that are not parked.
    pub(crate) sessions: Entries,
    /// Those with a connection, by number.
    pub(crate) online: DashMap<u64, Arc<SessionEntry>>,
    /// Subscriptions of sessions with a connection, and shared ones with such a member.
    pub(crate) trie: RwLock<Trie<Target>>,
    pub(crate) delivery: Deliverer,
    pub(crate) shares: Shares,
    pub(crate) retained: Arc<Retained>,
    /// `__mqtt_sessions`.
    pub(crate) store: InternalTopic,
    /// What all nodes write to it.
    pub(crate) owners: Owners,
    pub(crate) timers: Timers,
    pub(crate) router: Arc<Router>,
    pub(crate) will_turns: tokio::sync::Semaphore,
    /// The tasks that follow the end of a connection.
    pub(crate) endings: tokio_util::task::TaskTracker,
    pub(crate) stalls: super::session::Stalls,
    numbers: AtomicU64,
    /// Sessions whose positions are to be checkpointed.
    dirty: Mutex<Vec<Arc<SessionEntry>>>,
    closing: AtomicBool,
}

// === impl Hub ===

impl Hub {
    /// Opens the internal topics, rebuilds the state and starts the background work.
    pub(crate) async fn start(
        core: &Arc<Core>,
        security: Option<Security>,
    ) -> Result<Arc<Self>, BrokerError> {
        let config = &core.config.mqtt;
        let store = InternalTopic::open(core, SESSIONS_TOPIC, config.sessions_partitions).await?;
        let metrics = Arc::new(MqttMetrics::new(&core.registry)?);
        let retained = Retained::open(core, metrics.clone()).await?;
        let hub = Arc::new(Self {
            core: core.clone(),
            delivery: Deliverer::new(core, &metrics),
            metrics,
            router: Router::start(core, security.clone()),
            rules: security.map(Rules::new),
            broadcasts: Broadcasts::default(),
            sessions: Entries::default(),
            online: DashMap::new(),
            trie: RwLock::default(),
            shares: Shares::new(&store)?,
            retained,
            owners: Owners::new(store.clone()),
            store,
            timers: Timers::new(core.env.clone()),
            will_turns: tokio::sync::Semaphore::new(WILLS_AT_ONCE),
            endings: tokio_util::task::TaskTracker::new(),
            stalls: super::session::Stalls::default(),
            numbers: AtomicU64::new(1),
            dirty: Mutex::default(),
            closing: AtomicBool::new(false),
        });
        let appender = Arc::downgrade(&hub);
        hub.core.serve_appends(appender);
        hub.retained.start().await;
        hub.load_sessions().await;
        hub.serve_releases();
        core.spawn("mqtt stalls", hub.clone().watch_for_stalls());
        core.spawn("mqtt keeper", hub.clone().keep_sessions());
        hub.warn_of_short_retention();
        hub.follow_rules();
        Shares::start(&hub);
        core.spawn("mqtt metadata", hub.follow_metadata());
        core.spawn("mqtt timers", hub.clone().run_timers());
        core.spawn("mqtt checkpoints", hub.clone().run_checkpoints());
        Ok(hub)
    }

    /// A topic keeps the retention that it was created with, and one day may as well be an
    /// operator's choice: so it is reported, not changed.
    fn warn_of_short_retention(&self) {
        let default_ms = self.core.config.mqtt.created_topic_retention_ms;
        if (0..=DAY_MS).contains(&default_ms) {
            return;
        }
        let image = self.core.image();
        let mut short = image.topics_by_id.values().filter(|topic| {
            let retention_ms = topic.configs.get("retention.ms");
            topic.origin == TopicOrigin::Mqtt
                && retention_ms.is_some_and(|ms| ms.parse() == Ok(DAY_MS))
        });
        if let Some(first) = short.next() {
            tracing::warn!(
                topics = 1 + short.count(),
                first = %first.name,
                "topics created by MQTT keep messages for one day, less than new topics do; raise \
                 their retention.ms for sessions that are offline for longer"
            );
        }
    }

    /// Unique in this process, never 0.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::SeqCst)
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

    async fn run_checkpoints(self: Arc<Self>) {
        let interval = std::time::Duration::from_millis(self.core.config.mqtt.cursor_checkpoint_ms);
        loop {
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return,
                () = self.core.env.sleep(interval) => {}
            }
            self.checkpoint().await;
            self.count_sessions();
        }
    }

    /// Writes the positions of the sessions that have moved.
    async fn checkpoint(&self) {
        let dirty = std::mem::take(&mut *self.dirty.lock());
        for entry in dirty {
            let epoch = {
                let mut state = entry.state.lock();
                state.is_dirty = false;
                if !state.online || state.gone {
                    continue;
                }
                state.epoch
            };
            self.checkpoint_session(&entry, epoch).await;
        }
    }

    fn count_sessions(&self) {
        let stats = self.stats();
        self.metrics
            .sessions_online
            .set(stats.sessions_online as i64);
        self.metrics
            .sessions_offline
            .set(stats.sessions_offline as i64);
        self.metrics.sessions_loaded.set(self.sessions.len() as i64);
        let vectors = self.owners.vector_count();
        self.metrics.offset_vectors.set(vectors as i64);
    }

    pub(crate) fn stats(&self) -> MqttStats {
        let online = self.online.len();
        MqttStats {
            sessions_online: online,
            sessions_offline: self.offline_count(),
            subscriptions: usize::try_from(self.metrics.subscriptions.get()).unwrap_or(0),
            retained: self.retained.len(),
        }
    }

    /// The sessions that are online, by number.
    pub(crate) fn all_online(&self) -> Vec<Arc<SessionEntry>> {
        let online = self.online.iter();
        let mut all: Vec<_> = online.map(|entry| entry.value().clone()).collect();
        all.sort_unstable_by_key(|entry| entry.number);
        all
    }

    /// Tells every connection that the node is ending, and writes what is not yet written.
    pub(crate) async fn close(self: &Arc<Self>) {
        // First, while this node still takes the appends that others forward to it.
        self.endings.close();
        let ended = self.endings.wait();
        // What is left stays in the sessions' records, for their next owners.
        let _ = self
            .core
            .env
            .timeout(super::limits::ENDINGS_WAIT, ended)
            .await;
        self.closing.store(true, Ordering::SeqCst);
        let online = self.all_online();
        for entry in &online {
            entry.notify.notify_one();
        }
        for entry in &online {
            self.mark_dirty(entry);
        }
        self.checkpoint().await;
        self.shares.close(self).await;
        let flushed = self.store_flushed().await;
        if !flushed {
            tracing::warn!("failed to confirm that session checkpoints are durable");
        }
    }

    /// Whether everything that was appended to `__mqtt_sessions` is durable.
    async fn store_flushed(&self) -> bool {
        let image = self.core.image();
        let Some(topic) = image.topic(SESSIONS_TOPIC) else {
            return false;
        };
        let mut flushed = true;
        for id in super::delivery::partitions_of(topic) {
            flushed &= match self.core.partition(id) {
                Ok(partition) => partition.flush().await.is_ok(),
                // What other nodes lead they have made durable before they answered.
                Err(_) => self.core.access().is_some(),
            };
        }
        flushed
    }
}
