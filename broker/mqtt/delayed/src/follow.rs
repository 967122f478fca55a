//! Keeps every node's tables current by following `__mqtt_delayed`.
//!
//! A partition is read again from the beginning after each leader change, because the new leader
//! may have truncated records. A node follows the topic whenever the topic exists, so waiting
//! messages are published even with `mqtt.emqx.topics` off.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    Core,
    coordinator::{InternalTopic, ReplayRecord, StateLog},
};
use mainstem_broker_mqtt_base::limits::RETRY_PAUSE;
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionIndex};
use parking_lot::Mutex;

use super::{
    DELAYED_PARTITIONS, DELAYED_TOPIC, Delayed, Id, PartitionSlot, PublishDue, table::DelayedTable,
    term::Term,
};

/// The longest time that publishes wait for a partition to load. After that, the limits do not
/// count the partition.
const LOAD_WAIT: Duration = Duration::from_secs(10);
/// The pause before a partition's leader is asked for the log end again.
const END_PAUSE: Duration = Duration::from_millis(50);

/// Follows one partition.
struct PartitionFollower<'a> {
    publisher: &'a dyn PublishDue,
    delayed: &'a Arc<Delayed>,
    topic: &'a InternalTopic,
    index: PartitionIndex,
    slot: &'a PartitionSlot,
}

/// Waits until the topic exists. A broker with `mqtt.emqx.topics` on creates the topic.
async fn open(core: &Arc<Core>) -> InternalTopic {
    let mut changes = core.metadata.changes();
    let creates = core.config.mqtt.emqx_topics && !core.node.is_gateway();
    let mut is_logged = false;
    loop {
        changes.borrow_and_update();
        if let Some(topic) = InternalTopic::find(core, DELAYED_TOPIC) {
            return topic;
        }
        if !creates {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }

        // Older releases allow clients to create a topic of this name.
        let is_taken = core
            .image()
            .topic(DELAYED_TOPIC)
            .is_some_and(|topic| !topic.internal);
        if is_taken && !std::mem::replace(&mut is_logged, true) {
            tracing::error!(
                topic = DELAYED_TOPIC,
                reason = "topic_exists",
                "delayed publishes are unavailable until this topic, which a client created, is deleted"
            );
        }

        if let Err(error) = InternalTopic::open(core, DELAYED_TOPIC, DELAYED_PARTITIONS).await {
            tracing::warn!(topic = DELAYED_TOPIC, %error, "failed to create internal topic; retrying");
        }
        if InternalTopic::find(core, DELAYED_TOPIC).is_none() {
            core.env.sleep(RETRY_PAUSE).await;
        }
    }
}

// === impl Delayed ===

impl Delayed {
    /// Starts the background work.
    pub fn start(self: &Arc<Self>, publisher: impl PublishDue + 'static) {
        let this = self.clone();
        self.core.spawn("mqtt delayed", async move {
            let following = Box::pin(this.follow(&publisher));
            this.core.stop.run_until_cancelled(following).await;
        });
    }

    async fn follow(self: &Arc<Self>, publisher: &dyn PublishDue) {
        let opened = open(&self.core).await;
        let topic = self.topic.get_or_init(|| opened);
        let followers = (0..).zip(&self.slots).map(|(index, slot)| {
            let follower = PartitionFollower {
                publisher,
                delayed: self,
                topic,
                index: PartitionIndex(index),
                slot,
            };
            Box::pin(follower.run())
        });
        let followers = futures_util::future::join_all(followers);

        let ready = async {
            let loaded = async {
                for slot in &self.slots {
                    slot.until_applied(Offset::ZERO).await;
                }
            };
            let _ = self.core.env.timeout(LOAD_WAIT, loaded).await;
            self.ready.cancel();
        };
        futures_util::future::join(followers, ready).await;
    }
}

// === impl PartitionFollower ===

impl PartitionFollower<'_> {
    async fn run(self) {
        // The term refers to `Delayed`, which refers to the slot, so this guard must break the
        // cycle.
        struct TermGuard<'a>(&'a PartitionSlot);
        impl Drop for TermGuard<'_> {
            fn drop(&mut self) {
                *self.0.term.lock() = None;
                self.0.applied.send_replace(None);
            }
        }
        while !self.delayed.core.stop.is_cancelled() {
            let _ends = TermGuard(self.slot);
            let mut changes = self.delayed.core.metadata.changes();
            let leader = self.leader();
            let led = self.led();
            let changed = async {
                while self.leader() == leader
                    && led.map_or_else(|| self.led().is_none(), |since| self.leads(since))
                {
                    if changes.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = Box::pin(self.follow(led)) => {}
            }
        }
    }

    fn leader(&self) -> Option<Member> {
        let image = self.delayed.core.image();
        let record = image.partition(self.topic.partition_id(self.index))?;
        record.segments.last().map(|last| last.leader_member())
    }

    /// Returns the leader epoch if this node must publish the partition's messages. Nothing is
    /// published during a restore.
    fn led(&self) -> Option<LeaderEpoch> {
        let (_, epoch) = self
            .topic
            .led()
            .into_iter()
            .find(|(index, _)| *index == self.index)?;
        self.leads(epoch).then_some(epoch)
    }

    fn leads(&self, since: LeaderEpoch) -> bool {
        StateLog::leads_since(self.topic, self.index, since)
            && !self.delayed.core.image().is_restoring()
    }

    /// Loads a new table and keeps the table current. If `led` is set, a term begins once the table
    /// has all records of earlier leaders.
    async fn follow(&self, led: Option<LeaderEpoch>) {
        let core = &self.delayed.core;
        let slot = self.slot;
        let id = self.topic.partition_id(self.index);
        let end = loop {
            match core.routing.leader_ends(id).await {
                Ok(ends) => break ends.log_end,
                Err(_) => core.env.sleep(END_PAUSE).await,
            }
        };

        let table = Arc::new(Mutex::new(DelayedTable::default()));
        let mut each = |record: ReplayRecord<'_>| self.apply(&table, &record);
        let reached = |offset: Offset| {
            if offset >= end {
                *slot.table.lock() = table.clone();
                self.show_totals();
                slot.applied.send_replace(Some(offset));
            }
        };

        let publish = async {
            let Some(since) = led else {
                return std::future::pending().await;
            };
            slot.until_applied(end).await;
            let term = Term::new(self.delayed, self.topic, self.index, since, &table);
            let term = Arc::new(term);
            *slot.term.lock() = Some(term.clone());
            term.run(self.publisher).await;
        };

        tokio::select! {
            biased;
            () = self.topic.follow(self.index, &mut each, &reached) => {}
            () = publish => {}
        }
    }

    fn apply(&self, table: &Mutex<DelayedTable>, record: &ReplayRecord<'_>) {
        let time = self.delayed.core.env.timeline();
        if table
            .lock()
            .apply(record.key, record.value, &time)
            .is_none()
        {
            let partition = self.topic.partition_name(self.index);
            let offset = record.offset.0;
            tracing::error!(%partition, offset, "skipped a corrupt record of a delayed message");
        }
        if let Some(id) = record.value.and_then(|_| Id::parse(record.key)) {
            self.delayed.accepted.lock().settle(id);
        }
    }

    fn show_totals(&self) {
        let metrics = &self.delayed.metrics;
        let (messages, bytes) = self.delayed.totals();
        metrics
            .messages
            .set(i64::try_from(messages).unwrap_or(i64::MAX));
        metrics.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
