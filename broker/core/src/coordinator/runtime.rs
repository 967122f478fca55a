//! Keeps a coordinator's state in step with the leadership of the coordinator's log. The runtime
//! loads a partition's state when this node becomes the leader, and drops the state when the
//! leadership ends.
//!
//! The runtime is level-triggered: only the newest image counts, however many changes were missed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_record::{BrokerId, Offset, PartitionName};
use tokio::sync::Semaphore;

use super::{
    Batch, NotReplayed, ReplayRecord, StateLog,
    log::Enqueued,
    standby::{self, Standby, Standbys},
    terms::{Term, Terms},
};
use crate::ErrorCode;

/// The maximum number of partitions that are loaded concurrently.
const LOADS_AT_ONCE: usize = 8;

/// The pause before another attempt to load a partition that was not yet readable.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A coordinator that keeps state for each term.
pub trait Coordinated: Send + Sync + 'static {
    /// The state that replay builds from one partition.
    type Replayed: Default + Send + 'static;

    /// The coordinator's log and terms.
    fn runtime(&self) -> &Runtime;
    /// Applies the next record of a partition.
    fn replay(replayed: &mut Self::Replayed, record: &ReplayRecord<'_>);
    /// Installs the replayed state. The term may already be over, and the next term may be serving.
    fn load(self: &Arc<Self>, term: &Arc<Term>, replayed: Self::Replayed);
    /// Drops the state of an ended term, and fails the term's waiting requests. May be called
    /// twice.
    fn unload(self: &Arc<Self>, term: &Arc<Term>);
}

/// The part that all coordinators have in common: the terms, and appends within a term.
pub struct Runtime {
    topic: &'static str,
    log: Arc<dyn StateLog>,
    /// The partitions that this node coordinates.
    pub terms: Terms,
    loads: Semaphore,
    closed: AtomicBool,
}

/// Loads the partitions that this node leads now, and waits until the loads have ended.
pub async fn load_all<C: Coordinated>(coordinator: &Arc<C>) {
    let runtime = coordinator.runtime();
    for (index, epoch) in runtime.log.led() {
        if let Some(term) = runtime.terms.begin(index, epoch) {
            load(coordinator.clone(), term, Standbys::new()).await;
        }
    }
}

/// Starts the task that begins and ends terms.
pub fn follow_leadership<C: Coordinated>(coordinator: &Arc<C>) {
    let task = coordinator.clone();
    let log = &coordinator.runtime().log;
    let mut changes = log.led_changes();
    let standbys = Standbys::new();

    let follow = standby::follow(coordinator.clone(), standbys.clone());
    let follow_until_stop = log.stop().clone().run_until_cancelled_owned(follow);
    let standby_task = async move {
        follow_until_stop.await;
    };
    log.spawn("coordinator standby", Box::pin(standby_task));

    let run = async move {
        let runtime = task.runtime();
        let mut restore = runtime.log.restore();
        loop {
            changes.borrow_and_update();
            let before = std::mem::replace(&mut restore, runtime.log.restore());
            let is_restoring = restore.is_some_and(|restore| !restore.is_finished);
            if before != restore || is_restoring {
                for term in &runtime.terms.end(|_| false) {
                    task.unload(term);
                }
            }
            if !is_restoring {
                reconcile(&task, &standbys);
            }

            tokio::select! {
                biased;
                () = runtime.log.stop().cancelled() => return,
                () = runtime.terms.ended.notified() => {}
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    };
    log.spawn("coordinator leadership", Box::pin(run));
}

/// Ends the terms of partitions that this node no longer leads, and begins a term for each newly
/// led partition.
fn reconcile<C: Coordinated>(coordinator: &Arc<C>, standbys: &Arc<Standbys<C::Replayed>>) {
    let Runtime { log, terms, .. } = coordinator.runtime();
    let ended = terms.end(|term| log.leads_since(term.index, term.since));
    for term in &ended {
        coordinator.unload(term);
    }
    for (index, epoch) in log.led() {
        if let Some(term) = terms.begin(index, epoch) {
            let load = load(coordinator.clone(), term, standbys.clone());
            log.spawn("coordinator load", Box::pin(load));
        }
    }
}

/// Loads a term's state. Reads the records that this node has not replayed as a follower, including
/// the appends of earlier terms that are still in flight.
async fn load<C: Coordinated>(
    coordinator: Arc<C>,
    term: Arc<Term>,
    standbys: Arc<Standbys<C::Replayed>>,
) {
    let runtime = coordinator.runtime();
    let Ok(_turn) = runtime.loads.acquire().await else {
        return;
    };
    drop(term.appending.write().await);

    let partition = runtime.partition_name(&term);
    let mut standby = standbys.take(term.index).await;
    let mut records = 0_u64;
    while !term.is_over() && !runtime.log.stop().is_cancelled() {
        while !runtime.log.resumes(term.index, &mut standby.position) && standby.position.next > 0 {
            standby = Standby::default();
        }

        let Standby { replayed, position } = &mut standby;
        let mut each = |record: ReplayRecord<'_>| {
            records += 1;
            C::replay(replayed, &record);
        };
        let read = runtime.log.read(term.index, position, &mut each).await;
        match read {
            Ok(()) => {
                let end = standby.position.next;
                tracing::debug!(%partition, records, end, "loaded coordinator state");
                coordinator.load(&term, standby.replayed);
                runtime.terms.loaded(&term);
                if term.is_over() {
                    // The term may have been unloaded before the state was installed.
                    coordinator.unload(&term);
                }
                return;
            }
            Err(NotReplayed::NotYet(code)) => {
                let reason = code.name();
                tracing::debug!(%partition, reason, "failed to load coordinator state; retrying");
                runtime.log.env().sleep(RETRY_PAUSE).await;
            }
            Err(NotReplayed::Broken(error)) => {
                tracing::error!(
                    %partition,
                    %error,
                    "failed to load coordinator state; the coordinator is unavailable for this \
                     partition"
                );
                runtime.terms.broken(&term);
                return;
            }
        }
    }
}

// === impl Runtime ===

impl Runtime {
    /// Creates a runtime without terms for the internal topic `topic`.
    pub fn new(topic: &'static str, log: Arc<dyn StateLog>) -> Self {
        Self {
            topic,
            log,
            terms: Terms::default(),
            loads: Semaphore::new(LOADS_AT_ONCE),
            closed: AtomicBool::new(false),
        }
    }

    pub(super) fn log(&self) -> &dyn StateLog {
        &*self.log
    }

    /// The name of a term's partition, for messages.
    pub fn partition_name(&self, term: &Term) -> PartitionName {
        PartitionName::new(self.topic, term.index)
    }

    /// Rejects all later requests.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Fails once [`Runtime::close`] was called.
    pub fn check_open(&self) -> Result<(), ErrorCode> {
        if self.closed.load(Ordering::Acquire) {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        Ok(())
    }

    /// Returns the broker that coordinates `key`. Any node can answer FindCoordinator with this
    /// function.
    pub fn coordinator_of(&self, key: &str) -> Result<BrokerId, ErrorCode> {
        let index = self.log.partition_of(key);
        match self.log.coordinator(index) {
            Some(leader) if !self.terms.is_broken(index) => Ok(leader),
            _ => Err(ErrorCode::CoordinatorNotAvailable),
        }
    }

    /// Returns the term in which `key` is served. Fails if this node does not coordinate the key,
    /// or has not loaded the state yet.
    pub fn serving(&self, key: &str) -> Result<Arc<Term>, ErrorCode> {
        self.check_open()?;
        self.terms.serving(self.log.partition_of(key))
    }

    /// The terms of all partitions that this node leads. Fails unless all are loaded.
    pub fn serving_all(&self) -> Result<Vec<Arc<Term>>, ErrorCode> {
        self.check_open()?;
        // No node would report the keys of a partition that is between two leaders.
        if self.log.awaits_leader() {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let serving = |(index, _)| match self.terms.serving(index) {
            Ok(term) if self.log.leads_since(index, term.since) => Ok(term),
            // The partition's term has not begun yet.
            Ok(_) | Err(ErrorCode::NotCoordinator) => Err(ErrorCode::CoordinatorLoadInProgress),
            Err(error) => Err(error),
        };
        self.log.led().into_iter().map(serving).collect()
    }

    /// Appends one batch within a term and waits until the batch is durable. Returns the offset of
    /// the first record, or the log's error. If the outcome is unknown, the term ends, and the next
    /// term reads the outcome from the log.
    pub async fn append(&self, term: &Term, batch: Batch) -> Result<Offset, ErrorCode> {
        // The lock is held until the outcome is known, because a batch that waits for a roll is not
        // in the log yet. A load would miss that batch, and the next term would contradict this
        // term's acknowledgement.
        let _appending = term.appending.read().await;
        let result = match self.enqueue(term, batch).await {
            Ok(done) => done.await,
            Err(error) => Err(error),
        };
        if let Err(ErrorCode::NotLeaderOrFollower | ErrorCode::RequestTimedOut) = result {
            self.terms.doubt(term);
        }
        result
    }

    async fn enqueue(&self, term: &Term, batch: Batch) -> Result<Enqueued, ErrorCode> {
        // The state of an earlier term may be outdated, even if this node leads again.
        if term.is_over() || !self.log.leads_since(term.index, term.since) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        self.log.enqueue(term.index, batch).await
    }
}
