//! A coordinator follows the leadership of its log: it loads the state of a partition that this node
//! begins to lead, and drops it when the node stops leading.
//!
//! Level-triggered: what counts is what the newest image says, however many changes were missed.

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

/// How many partitions are loaded at once.
const LOADS_AT_ONCE: usize = 8;

/// The pause before a partition that could not be read yet is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The state that a coordinator keeps for its terms.
pub trait Coordinated: Send + Sync + 'static {
    /// What replay builds from one partition.
    type Replayed: Default + Send + 'static;

    /// The coordinator's log and terms.
    fn runtime(&self) -> &Runtime;
    /// Applies the next record of a partition.
    fn replay(replayed: &mut Self::Replayed, record: &ReplayRecord<'_>);
    /// Installs what replay found. The term may be over by now, and the next one may be serving.
    fn load(self: &Arc<Self>, term: &Arc<Term>, replayed: Self::Replayed);
    /// Drops the state of a term that is over, and fails its waiting requests. May be called twice.
    fn unload(self: &Arc<Self>, term: &Arc<Term>);
}

/// What all coordinators have in common: their terms, and appends within a term.
pub struct Runtime {
    topic: &'static str,
    log: Arc<dyn StateLog>,
    /// The partitions that this node coordinates.
    pub terms: Terms,
    loads: Semaphore,
    closed: AtomicBool,
}

/// Loads what this node leads now, and waits for it.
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
    let follow = log.stop().clone().run_until_cancelled_owned(follow);
    let follow = async move {
        follow.await;
    };
    log.spawn("coordinator standby", Box::pin(follow));
    let run = async move {
        let runtime = task.runtime();
        let mut restore = runtime.log.restore();
        loop {
            changes.borrow_and_update();
            let before = std::mem::replace(&mut restore, runtime.log.restore());
            let is_restoring = restore.is_some_and(|it| !it.is_finished);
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

/// Ends the terms that are over, and begins those that are to begin.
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

/// Reads what this node has not replayed as a follower, including what earlier terms are still appending.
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
                    // The term may have been unloaded before its state was there.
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
    /// A runtime for the internal topic `topic`, with no term yet.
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

    /// The broker that coordinates `key`: what FindCoordinator asks, on any node.
    pub fn coordinator_of(&self, key: &str) -> Result<BrokerId, ErrorCode> {
        let index = self.log.partition_of(key);
        let leader = self.log.coordinator(index);
        let leader = leader.filter(|_| !self.terms.is_broken(index));
        leader.ok_or(ErrorCode::CoordinatorNotAvailable)
    }

    /// The term in which `key` is served. Fails if this node does not coordinate it, or has not
    /// loaded its state.
    pub fn serving(&self, key: &str) -> Result<Arc<Term>, ErrorCode> {
        self.check_open()?;
        self.terms.serving(self.log.partition_of(key))
    }

    /// The terms of all partitions that this node leads. Fails unless all are loaded.
    pub fn serving_all(&self) -> Result<Vec<Arc<Term>>, ErrorCode> {
        self.check_open()?;
        // No node would report the keys of that partition.
        if self.log.awaits_leader() {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let serving = |(index, _)| match self.terms.serving(index) {
            Ok(term) if self.log.leads_since(index, term.since) => Ok(term),
            // Its term has not begun yet.
            Ok(_) | Err(ErrorCode::NotCoordinator) => Err(ErrorCode::CoordinatorLoadInProgress),
            Err(error) => Err(error),
        };
        self.log.led().into_iter().map(serving).collect()
    }

    /// Appends one batch within a term and waits until it is durable. Returns the offset of its first
    /// record, or the log's own error. If nobody knows whether the batch is in the log, the term is
    /// over: the next one reads what is there.
    pub async fn append(&self, term: &Term, batch: Batch) -> Result<Offset, ErrorCode> {
        // Held until the outcome: a batch that waits for a roll is not in the log yet. A load would miss
        // it, and the next term would contradict what this one acknowledges.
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
        // What an earlier term knew may be outdated, also if this node leads again.
        if term.is_over() || !self.log.leads_since(term.index, term.since) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        self.log.enqueue(term.index, batch).await
    }
}
