//! The streams of a session's `$replay` subscriptions.
//!
//! A replay has a separate follower, which begins in the past. The replay therefore reaches the
//! tail as any follower does, without a gap or a repeat, and neither moves nor holds back the
//! positions of the session's other subscriptions. No message of a replay is shed, and QoS 0 keeps
//! its position in the order.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use mainstem_broker_mapping::replay::ReplayStart;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use prometheus::IntGauge;

use super::{Inbox, QueueLimits, stream::DeliveryStream};
use crate::{limits::REPLAY_QUEUE_BYTES, session::records::ReplayRecord};

/// The delivery state of one `$replay` subscription, which reads the log from a past time on with a
/// separate position and queue.
#[derive(Debug)]
pub(super) struct Replay {
    /// The topic filter of the `$replay` subscription as the client wrote it, including the prefix.
    filter: Arc<str>,
    pub(super) start: Arc<ReplayStart>,
    pub(super) stream: DeliveryStream,
    /// Counts this `$replay` subscription against the node's limit while the replay is still
    /// reading history.
    pub(super) slot: Option<ReplaySlot>,
}

/// Limits how many `$replay` subscriptions of a node read history at once.
#[derive(Debug)]
pub(crate) struct ReplayGate {
    behind: Arc<AtomicI64>,
    behind_max: i64,
    gauge: IntGauge,
    /// Held while the count of replays that read history is compared with the limit and raised.
    admitting: Mutex<()>,
}

/// A guard that counts a `$replay` subscription as still reading history, until dropped.
#[derive(Debug)]
pub(crate) struct ReplaySlot {
    behind: Arc<AtomicI64>,
    gauge: IntGauge,
}

// === impl ReplayGate ===

impl ReplayGate {
    pub(crate) fn new(gauge: IntGauge, behind_max: i64) -> Self {
        Self {
            behind: Arc::default(),
            behind_max,
            gauge,
            admitting: Mutex::default(),
        }
    }

    /// Counts a new `$replay` subscription as reading history, or returns `None` if the node is at
    /// its limit of such replays.
    pub(crate) fn admit(&self) -> Option<ReplaySlot> {
        let _admitting = self.admitting.lock();
        (self.behind.load(Ordering::Relaxed) < self.behind_max).then(|| self.slot())
    }

    /// Counts an already accepted `$replay` subscription as reading history, even beyond the node's
    /// limit.
    pub(super) fn slot(&self) -> ReplaySlot {
        self.behind.fetch_add(1, Ordering::Relaxed);
        self.gauge.inc();
        ReplaySlot {
            behind: self.behind.clone(),
            gauge: self.gauge.clone(),
        }
    }
}

impl Drop for ReplaySlot {
    fn drop(&mut self) {
        self.behind.fetch_sub(1, Ordering::Relaxed);
        self.gauge.dec();
    }
}

// === impl Inbox ===

impl Inbox {
    /// Adds a replay that resumes at `positions`. The replay follows no topic yet.
    pub(crate) fn add_replay(
        &mut self,
        filter: Arc<str>,
        start: Arc<ReplayStart>,
        positions: &[(PartitionId, Offset)],
        slot: Option<ReplaySlot>,
    ) {
        let own = self.own.queue.limits;
        let limits = QueueLimits {
            bytes: own.bytes.min(REPLAY_QUEUE_BYTES),
            lag: i64::MAX,
            ..own
        };
        let mut stream = DeliveryStream::new(Some(start.number), limits);
        for (partition, next) in positions {
            stream.follower.park_at(*partition, *next);
        }
        self.replays.reserve_exact(1);
        self.replays.push(Replay {
            filter,
            start,
            stream,
            slot,
        });
    }

    /// Ends the replay with this filter, if there is one, and drops the replay's queued messages.
    pub(crate) fn remove_replay(&mut self, filter: &str) {
        self.replays.retain(|replay| &*replay.filter != filter);
        self.settle();
    }

    /// Returns the filters of the session's `$replay` subscriptions, as the client wrote them.
    pub(crate) fn replay_filters(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.replays.iter().map(|replay| &replay.filter)
    }

    /// Returns the filter, start time and log positions of each of the session's `$replay`
    /// subscriptions, which must be stored together with the messages in flight.
    pub(crate) fn replay_records(&self) -> Vec<ReplayRecord> {
        let record = |replay: &Replay| ReplayRecord {
            filter: replay.filter.to_string(),
            from_ms: replay.start.from_ms,
            positions: replay.stream.positions(&self.handed),
        };
        self.replays.iter().map(record).collect()
    }

    /// Drops the queued messages of the `$replay` subscriptions when the connection ends, and keeps
    /// the log positions.
    pub(super) fn detach_replays(&mut self) {
        for replay in &mut self.replays {
            drop(replay.stream.detach(&self.handed));
            replay.slot = None;
        }
    }
}
