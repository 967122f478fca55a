//! Syncs segment files in place, and queues the partitions that want each kind of sync.
//!
//! One round runs at a time. Meanwhile the next group of appends forms, so one sync serves the
//! whole group (group commit without a timer). The journal's rounds run concurrently with these
//! rounds.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use mainstem_env::{BoxFuture, Env, File};
use mainstem_record::{Offset, SegmentId};
use tokio::sync::oneshot;

use crate::{
    error::PartitionError,
    journal::Entry,
    planted::{Bug, planted},
    segment::Segment,
    shard::inbox::Health,
};

/// The number of a round's files that are synced concurrently.
const SYNC_CONCURRENCY: usize = 4;

/// The point in a segment that a sync will make durable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SyncMark {
    pub(crate) slot: usize,
    /// The number of the writer that has asked. A partition that is removed and opened again may
    /// have the same slot and segment id, but a new file.
    pub(crate) writer: u64,
    pub(crate) segment: SegmentId,
    /// The point as an offset. `position` is the same point in the file.
    pub(crate) upto: Offset,
    pub(crate) position: u64,
}

/// One file to sync.
pub(crate) struct SyncJob {
    pub(crate) mark: SyncMark,
    /// The position from which the synced bytes are dropped from the page cache. `None` keeps the
    /// pages.
    pub(crate) let_go_from: Option<u64>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) file: Arc<dyn File>,
}

/// The result of a [`SyncJob`].
pub(crate) struct SyncDone {
    pub(crate) job: SyncJob,
    pub(crate) result: io::Result<()>,
}

/// The file in which a partition's bytes are made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncKind {
    /// In the shard's journal.
    Journal,
    /// In the segment's file.
    InPlace,
}

/// The reply channel of a caller that waits for the journal to record a cut.
pub(crate) type CutSender = oneshot::Sender<Result<(), PartitionError>>;

/// The slots of the partitions that want a sync, at once or later. An entry may be stale: the
/// partition's writer has the true state.
#[derive(Default)]
pub(crate) struct SyncQueue {
    pub(crate) journal: VecDeque<usize>,
    pub(crate) in_place: Vec<usize>,
    /// Partitions that were synced in place, which the journal should note.
    pub(crate) notes: Vec<usize>,
    /// The cuts that the journal must record before the files are truncated.
    pub(crate) cuts: Vec<(Entry, CutSender)>,
    /// The timers of single partitions, nearest deadline first: those of deferred syncs, and those
    /// of flush intervals if the journal is disabled.
    armed: BinaryHeap<Reverse<(Duration, usize)>>,
}

/// A round in flight.
pub(crate) type SyncRound = BoxFuture<'static, Vec<SyncDone>>;

// === impl SyncQueue ===

impl SyncQueue {
    pub(crate) fn want(&mut self, kind: SyncKind, slot: usize) {
        match kind {
            SyncKind::Journal => self.journal.push_back(slot),
            SyncKind::InPlace => self.in_place.push(slot),
        }
    }

    pub(crate) fn arm(&mut self, deadline: Duration, slot: usize) {
        self.armed.push(Reverse((deadline, slot)));
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.armed.peek().map(|Reverse((deadline, _))| *deadline)
    }

    /// Removes and returns the next partition whose deadline has passed.
    pub(crate) fn pop_due(&mut self, now: Duration) -> Option<usize> {
        let Reverse((deadline, slot)) = *self.armed.peek()?;
        if deadline > now {
            return None;
        }
        self.armed.pop();
        Some(slot)
    }
}

fn sync(file: &dyn File) -> io::Result<()> {
    if planted(Bug::NoSegmentSync) {
        return Ok(());
    }
    match file.sync_data() {
        Err(_) if planted(Bug::RetriedSync) => file.sync_data(),
        result => result,
    }
}

/// Starts a round, which runs whether or not the returned future is polled.
pub(crate) fn start(env: &Env, health: &Arc<Health>, jobs: Vec<SyncJob>) -> SyncRound {
    health.activity.syncs.begin(jobs.len());

    let per_thread = jobs.len().div_ceil(SYNC_CONCURRENCY).max(1);
    let mut receivers = Vec::with_capacity(SYNC_CONCURRENCY);
    let mut jobs = jobs.into_iter().peekable();
    while jobs.peek().is_some() {
        let part: Vec<SyncJob> = jobs.by_ref().take(per_thread).collect();
        let (sender, receiver) = oneshot::channel();
        let health = Arc::clone(health);
        env.tasks.blocking(
            "log-sync",
            Box::new(move || {
                let done: Vec<SyncDone> = part
                    .into_iter()
                    .map(|job| {
                        let result = sync(&*job.file);
                        health.activity.syncs.end();
                        if let Some(from) = job.let_go_from
                            && result.is_ok()
                        {
                            job.file.let_go(from, job.mark.position - from);
                        }
                        SyncDone { job, result }
                    })
                    .collect();
                // The shard is gone only when the process ends.
                let _ = sender.send(done);
            }),
        );
        receivers.push(receiver);
    }

    Box::pin(async move {
        let mut all = Vec::new();
        for receiver in receivers {
            match receiver.await {
                Ok(done) => all.extend(done),
                // The runtime is shutting down and dropped the job, so the data must not be
                // reported as durable.
                Err(_) => std::future::pending().await,
            }
        }
        all
    })
}
