//! Presence: the connections of each client as records of `mqtt.presence` (decision 0097).
//!
//! ```text
//! owner of the session ──> __mqtt_sessions ──> leader of mqtt.presence ──> Kafka, $presence, $SYS
//! session/presence.rs      under its claim     copy.rs, ledger.rs
//! ```
//!
//! A node reports its connections while `mqtt.presence.enable` is on there. The copy runs as long
//! as the topic exists, so that every reported connection gets an end.

mod copy;
mod ledger;
mod losses;
pub(crate) mod records;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_broker_core::{
    BrokerError, Core, TopicError,
    coordinator::ReplayRecord,
    tier::upload::LocalReader,
    topics::{NewTopic, Replicas},
};
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_env::metric;
use mainstem_metadata::{Image, PRESENCE_TOPIC, TopicOrigin};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use parking_lot::Mutex;
use prometheus::IntGauge;

use self::records::{EVENT, POSITION};
use crate::session::{presence::ConnectionEvents, store::Sessions};

/// The interval at which the presence lag gauge is refreshed, and a failed creation of
/// `mqtt.presence` is retried.
const REFRESH: Duration = Duration::from_secs(1);

/// The configs of a new presence topic. A segment is compacted only once it is sealed.
const CONFIGS: [(&str, &str); 5] = [
    ("cleanup.policy", "compact"),
    ("min.compaction.lag.ms", "86400000"),
    ("segment.ms", "86400000"),
    ("segment.bytes", "33554432"),
    ("min.insync.replicas", "2"),
];

/// Runs presence on one node: creates `mqtt.presence`, knows whether connects and disconnects are
/// reported, and starts the tasks that copy the events to that topic.
pub(crate) struct Reporter {
    core: Arc<Core>,
    sessions: Arc<Sessions>,
    is_on: AtomicBool,
    /// The end of the presence events and the position of their copy, for each partition of
    /// `__mqtt_sessions`.
    progress: Mutex<BTreeMap<PartitionIndex, CopyProgress>>,
    lag: IntGauge,
}

/// The progress of copying presence events from one partition of `__mqtt_sessions` to
/// `mqtt.presence`: where the events end, and how far they are copied.
#[derive(Default, Clone, Copy)]
struct CopyProgress {
    /// The offset after the last presence event in this partition of `__mqtt_sessions`. `None`
    /// without an event.
    events_end: Option<Offset>,
    /// The id of `mqtt.presence`, and the offset of `__mqtt_sessions` below which all presence
    /// events are recorded as copied to that topic.
    position: Option<(TopicId, Offset)>,
}

// === impl Reporter ===

impl Reporter {
    pub(crate) fn new(core: &Arc<Core>, sessions: &Arc<Sessions>) -> Result<Self, BrokerError> {
        let lag = metric!(core.registry, IntGauge "mainstem_mqtt_presence_lag_records",
            "Records of __mqtt_sessions, up to the last presence event, that are not known to be \
             copied to mqtt.presence, in the partitions that this node leads.")?;
        Ok(Self {
            core: core.clone(),
            sessions: sessions.clone(),
            is_on: AtomicBool::new(false),
            progress: Mutex::default(),
            lag,
        })
    }

    /// Starts presence reporting on this node: creates `mqtt.presence` if presence is enabled, and
    /// then follows changes of the config key and the topic in the background.
    pub(crate) async fn start(
        self: &Arc<Self>,
        connections: Arc<ConnectionEvents>,
    ) -> Result<(), BrokerError> {
        let core = &self.core;
        if core.config_admin.wants_presence() && core.image().has_foreign_presence_topic() {
            return Err(BrokerError::PresenceTopicTaken);
        }
        let reader = Arc::downgrade(self);
        core.maintenance.hold_compaction_for(reader);
        // Create the topic before the first client connects. On failure, the background task
        // retries.
        let _ = core.env.timeout(REFRESH, self.create_topic()).await;
        let is_on = core.config_admin.wants_presence() && core.image().presence_topic().is_some();
        self.is_on.store(is_on, Ordering::SeqCst);
        self.spawn(self.clone().follow(connections));
        Ok(())
    }

    /// Whether this node reports new MQTT connections as presence events.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    /// Tracks how far the presence events of partition `index` of `__mqtt_sessions` are copied to
    /// the presence topic. A committed event moves the end of the events, and a committed position
    /// records the copied part. Other records are ignored.
    #[inline]
    pub(crate) fn apply(&self, index: PartitionIndex, record: &ReplayRecord<'_>) {
        if record.key != EVENT && record.key != POSITION {
            return;
        }
        let mut all = self.progress.lock();
        let progress = all.entry(index).or_default();
        if record.key == EVENT {
            progress.events_end = Some(record.offset.next());
        } else {
            progress.position = record.value.and_then(records::decode_position);
        }
    }

    fn progress(&self, index: PartitionIndex) -> CopyProgress {
        let known = self.progress.lock().get(&index).copied();
        known.unwrap_or_default()
    }

    /// Returns the source offset below which every event is known to be copied to a partition of
    /// `mqtt.presence`.
    fn position(&self, target: PartitionId) -> Offset {
        self.progress(target.index)
            .position
            .filter(|(topic, _)| *topic == target.topic)
            .map_or(Offset::ZERO, |(_, offset)| offset)
    }

    /// Returns the partition of a client's events, and the offset after all events that are stored
    /// there so far. Returns `None` if the partition is unavailable.
    pub(crate) async fn events_end(&self, client_id: &str) -> Option<(PartitionIndex, Offset)> {
        let store = &self.sessions.store;
        let owners = &self.sessions.owners;
        let index = store.partition_of(client_id.as_bytes());
        let end = self
            .core
            .routing
            .leader_end(store.partition_id(index))
            .await
            .ok()?;
        owners.wait_applied(index, end).await.ok()?;
        Some((
            index,
            self.progress(index).events_end.unwrap_or(Offset::ZERO),
        ))
    }

    /// Whether the presence events below `end` in a partition of `__mqtt_sessions` are known to be
    /// copied to `mqtt.presence`.
    pub(crate) fn has_copied(&self, index: PartitionIndex, end: Offset) -> bool {
        let topic = self.core.image().presence_topic().map(|topic| topic.id);
        topic.is_some_and(|topic| self.position(PartitionId { topic, index }) >= end)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self
            .core
            .stop
            .clone()
            .run_until_cancelled_owned(Box::pin(task));
        self.core.spawn("mqtt presence", async {
            task.await;
        });
    }

    async fn create_topic(&self) -> Result<(), TopicError> {
        let core = &self.core;
        let image = self.core.image();
        // A gateway's configuration must not decide this, and a restore brings its own topic.
        let may_create = !core.node.is_gateway() && !image.is_restoring();
        if !may_create
            || !core.config_admin.wants_presence()
            || image.topic(PRESENCE_TOPIC).is_some()
        {
            return Ok(());
        }
        let new = NewTopic {
            name: PRESENCE_TOPIC.to_owned(),
            partitions: self.sessions.store.partition_count(),
            replicas: Replicas::Default,
            origin: TopicOrigin::Internal,
            configs: CONFIGS
                .map(|(key, value)| (key.into(), value.into()))
                .into(),
        };
        core.topic_admin.ensure_topic(new).await.map(drop)
    }

    async fn follow(self: Arc<Self>, connections: Arc<ConnectionEvents>) {
        let core = &self.core;
        let mut changes = core.metadata.changes();
        let mut copied_to = None;
        let mut reported_to = None;
        loop {
            changes.borrow_and_update();
            if let Err(error) = self.create_topic().await {
                tracing::warn!(%error, "failed to create the presence topic; retrying");
            }

            let image = core.image();
            let is_wanted = core.config_admin.wants_presence();
            if is_wanted && image.has_foreign_presence_topic() {
                tracing::error!(error = %BrokerError::PresenceTopicTaken, "presence is off");
            }

            let topic = image.presence_topic();
            let id = topic.map(|topic| topic.id);
            if std::mem::replace(&mut copied_to, id) != id {
                for partition in topic.into_iter().flat_map(|topic| partitions_of(topic)) {
                    self.spawn(copy::run(self.clone(), partition));
                }
            }

            let on = if is_wanted { id } else { None };
            self.is_on.store(on.is_some(), Ordering::SeqCst);
            if std::mem::replace(&mut reported_to, on) != on && on.is_some() {
                connections.report_connected().await;
            }

            self.lag.set(self.count_lag(&image));
            tokio::select! {
                biased;
                changed = changes.changed() => if changed.is_err() { return },
                () = core.env.sleep_until_tick(REFRESH), if is_wanted || id.is_some() => {}
            }
        }
    }

    fn count_lag(&self, image: &Image) -> i64 {
        let topic = image.presence_topic();
        let lag = |target: PartitionId| {
            let source = self.sessions.store.partition_id(target.index);
            let from = self.position(target);
            let end = self.progress(target.index).events_end?;
            (from < end && self.core.partitions.leads(source))
                .then(|| image.count_offsets(source, from..end))
        };
        let targets = topic.into_iter().flat_map(|topic| partitions_of(topic));
        targets.filter_map(lag).sum()
    }
}

impl LocalReader for Reporter {
    /// Holds compaction back at the copy position, because compaction would remove events and
    /// claims that are not copied yet.
    fn needs_from(&self, id: PartitionId, _wanted: Offset) -> Option<Offset> {
        let topic = self.core.image().presence_topic()?.id;
        let is_source = id == self.sessions.store.partition_id(id.index);
        is_source.then(|| self.position(PartitionId { topic, ..id }))
    }
}
