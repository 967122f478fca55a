//! Reading the log for a replay.
//!
//! A task of its own does that, so that the session goes on with its live messages while a read
//! waits. It ends when the replay's queue is full or its feeds are live, and the session starts the
//! next one. The tasks of a node take turns, a few reads at a time.

use std::{collections::HashSet, sync::Arc};

use mainstem_broker_mapping::replay::ReplayStart;
use mainstem_record::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use prometheus::IntGauge;

use super::{OwnFilters, ReadTurns, catch_up::Fetched};
use crate::{
    hub::Hub,
    limits::{REPLAY_READS_AT_ONCE, RETRY_PAUSE},
    session::SessionEntry,
};

/// Bounds the replays of a node.
#[derive(Debug)]
pub(crate) struct ReplayGate {
    /// The replays that are behind.
    behind: IntGauge,
    behind_max: i64,
    /// Held while `behind` is compared with its limit and raised.
    admitting: Mutex<()>,
    reads: ReadTurns,
}

/// Counts a replay as behind until it is dropped.
#[derive(Debug)]
pub(crate) struct ReplaySlot(IntGauge);

/// What a replay's tasks know on one connection.
#[derive(Debug)]
pub(crate) struct ReplayReader {
    /// The subscription, as the client names it.
    filter: Arc<str>,
    start: Arc<ReplayStart>,
    filters: OwnFilters,
    /// The partitions in which FROM has been looked up.
    sought: HashSet<PartitionId>,
}

// === impl ReplayGate ===

impl ReplayGate {
    pub(super) fn new(behind: IntGauge, behind_max: i64) -> Self {
        Self {
            behind,
            behind_max,
            admitting: Mutex::default(),
            reads: ReadTurns::new(REPLAY_READS_AT_ONCE),
        }
    }

    /// A slot for a new replay, unless the node is at its limit.
    pub(crate) fn admit(&self) -> Option<ReplaySlot> {
        let _admitting = self.admitting.lock();
        (self.behind.get() < self.behind_max).then(|| self.slot())
    }

    /// A slot for a replay that was accepted before, also beyond the limit.
    pub(crate) fn slot(&self) -> ReplaySlot {
        self.behind.inc();
        ReplaySlot(self.behind.clone())
    }
}

impl Drop for ReplaySlot {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl ReplayReader ===

impl ReplayReader {
    pub(crate) fn new(filter: Arc<str>, start: &Arc<ReplayStart>) -> Self {
        Self {
            filter,
            start: start.clone(),
            filters: OwnFilters::of_replay(start.number),
            sought: HashSet::new(),
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.start.number
    }

    /// Fills the replay's queue, for the connection with owner epoch `epoch`.
    pub(crate) async fn run(
        mut self: Box<Self>,
        hub: Arc<Hub>,
        entry: Arc<SessionEntry>,
        epoch: u32,
    ) {
        while !hub.is_closing() {
            let next = {
                let mut state = entry.state.lock();
                if state.epoch != epoch || !state.online {
                    return;
                }
                let image = || hub.core.image();
                let next = state.inbox.next_replay_read(self.number(), image);
                if next.is_none() && !state.inbox.is_held(Some(self.number())) {
                    state.inbox.stop_replay_reader(self);
                    return;
                }
                next
            };
            let Some(((partition, from), room)) = next else {
                hub.core.env.sleep(RETRY_PAUSE).await;
                continue;
            };
            let reads = &hub.delivery.replays.reads;
            let turn = reads.wait(&hub.core, partition, from).await;
            let fetched = match self.seek(&hub, &entry, (partition, from)).await {
                Some(first) => Fetched::nothing(first),
                None => {
                    self.filters
                        .fetch(&hub, &entry, (partition, from), room)
                        .await
                }
            };
            // Within its turn, so that a read from memory leaves the thread to others too.
            tokio::task::yield_now().await;
            drop(turn);
            if matches!(fetched, Fetched::Retry) {
                hub.core.env.sleep(RETRY_PAUSE).await;
                continue;
            }
            self.filters.push(&hub, &entry, (partition, from), fetched);
            hub.sessions.mark_dirty(&entry);
            entry.notify.notify_one();
        }
    }

    /// The first offset that may belong to the replay, if the time index says that it is above
    /// `from`. This only saves reading: each record's timestamp is checked anyway.
    async fn seek(
        &mut self,
        hub: &Hub,
        entry: &SessionEntry,
        (partition, from): (PartitionId, Offset),
    ) -> Option<Offset> {
        if self.start.from_ms == i64::MIN || self.sought.contains(&partition) {
            return None;
        }
        let subscription = entry.state.lock().subscriptions.get(&self.filter).cloned();
        let live_from = subscription?.start(partition).filter(|live| from < *live)?;
        let at_least = TimestampMs(self.start.from_ms);
        let first = hub.core.offset_at(partition, at_least).await?;
        self.sought.insert(partition);
        Some(first.min(live_from)).filter(|first| *first > from)
    }
}
