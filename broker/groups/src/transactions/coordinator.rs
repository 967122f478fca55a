//! The transaction coordinator carries out the steps of the state machine: it stores each state,
//! then answers, then writes markers. Requests for one transactional id take turns, under the
//! entry's `turn` lock.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    Core, ErrorCode, Producer,
    coordinator::{Batch, InternalTopic, KeyValue, Runtime, StateLog, Term, Timers},
    transaction::{STATE_TOPIC, TransactionMarker},
};
use mainstem_record::PartitionId;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{
    gaps,
    machine::{self, Inputs, Outcome, Request, Status, Step, TransactionState},
    markers::Markers,
    metrics::{Limit, Metrics},
    store,
    table::{Entry, TransactionTable},
};

/// The most transactional ids on one node, so that arbitrary ids cannot fill the memory.
pub(super) const IDS_MAX: i64 = 1_000_000;

/// The most open transactions on one node.
pub(super) const OPEN_MAX: i64 = 100_000;

/// The longest wait of a request for the previous transaction's markers, or for another request of
/// the same id. A client that gets CONCURRENT_TRANSACTIONS backs off for longer than either takes.
pub(super) const TURN_WAIT: Duration = Duration::from_secs(1);

/// The longest wait for the metadata leader to confirm a term.
const CONFIRM_WAIT: Duration = Duration::from_secs(2);

/// The delay before the record of a completed transaction is stored. If the next transaction begins
/// meanwhile, its first record implies the completion. Without either record, a new coordinator
/// repeats the markers.
const COMPLETE_DELAY: Duration = Duration::from_millis(100);

/// The transactional ids that this node coordinates.
pub(super) struct Coordinator {
    pub(super) core: Arc<Core>,
    pub(super) log: Arc<InternalTopic>,
    pub(super) runtime: Runtime,
    pub(super) table: TransactionTable,
    pub(super) timers: Timers<Arc<Entry>>,
    pub(super) markers: Arc<Markers>,
    pub(super) metrics: Metrics,
}

/// The guard of an entry's `turn` lock, which is the exclusive right to change the entry.
pub(super) type TurnGuard = OwnedMutexGuard<()>;

/// The result of a request in one turn.
pub(super) enum Served {
    /// The request is done, and the producer continues with this id and epoch.
    Done(Producer),
    /// The request has to be repeated.
    Again,
}

// === impl Coordinator ===

impl Coordinator {
    pub(super) fn new(log: InternalTopic, markers: Arc<Markers>, metrics: Metrics) -> Self {
        let log = Arc::new(log);
        Self {
            core: log.core.clone(),
            runtime: Runtime::new(STATE_TOPIC, log.clone()),
            log,
            table: TransactionTable::new(&metrics),
            timers: Timers::default(),
            markers,
            metrics,
        }
    }

    /// Serves a request, and returns the id and epoch with which the producer continues.
    pub(super) async fn serve(
        self: &Arc<Self>,
        id: &str,
        request: Request,
    ) -> Result<Producer, ErrorCode> {
        let term = self.runtime.serving(id)?;
        let served = self.serve_in(&term, id, Arc::new(request)).await;
        if served.is_err_and(|code| !code.is_retriable()) {
            self.confirm(&term).await?;
        }
        served
    }

    /// Checks that each partition is in the producer's transaction. `epoch_min` is the highest
    /// coordinator epoch among the producer's last markers in those partitions.
    pub(super) async fn verify(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[PartitionId],
        epoch_min: i32,
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        let term = self.runtime.serving(id)?;
        // A successor has ended a transaction that this node may still consider open. A late batch
        // would reopen the transaction in the partition, and no marker would follow.
        if term.since.0 < epoch_min {
            return Err(ErrorCode::NotCoordinator);
        }

        let mut state = None;
        if let Some(entry) = self.table.get(&term, id)? {
            let _turn = self.turn(&entry).await?;
            state = entry.state();
        }
        if term.is_over() {
            return Err(ErrorCode::NotCoordinator);
        }

        let code = |&partition: &PartitionId| match &state {
            Some(state) => state
                .verify(producer, partition)
                .err()
                .unwrap_or(ErrorCode::None),
            None => ErrorCode::InvalidProducerIdMapping,
        };
        let codes: Vec<_> = partitions.iter().map(code).collect();
        if codes
            .iter()
            .any(|code| !code.is_ok() && !code.is_retriable())
        {
            self.confirm(&term).await?;
        }
        Ok(codes)
    }

    async fn turn(&self, entry: &Entry) -> Result<TurnGuard, ErrorCode> {
        // An uncontended lock needs no timer.
        if let Ok(turn) = entry.turn.clone().try_lock_owned() {
            return Ok(turn);
        }
        let waiting = entry.turn.clone().lock_owned();
        let turn = self.core.env.timeout(TURN_WAIT, waiting).await;
        turn.map_err(|_| ErrorCode::ConcurrentTransactions)
    }

    /// Checks with the metadata leader that the term still holds. An isolated coordinator does not
    /// learn at once of a successor. From memory alone, the coordinator could fence a valid
    /// producer, or mistake the commit of a later transaction for a retry.
    pub(super) async fn confirm(&self, term: &Term) -> Result<(), ErrorCode> {
        if self
            .core
            .partitions
            .replica_count(self.log.partition_id(term.index))
            <= 1
        {
            return Ok(());
        }
        let barrier = Box::pin(self.core.metadata.barrier());
        let barrier = self.core.env.timeout(CONFIRM_WAIT, barrier).await;
        if matches!(barrier, Ok(Ok(_))) && self.log.leads_since(term.index, term.since) {
            Ok(())
        } else {
            Err(ErrorCode::NotCoordinator)
        }
    }

    async fn serve_in(
        self: &Arc<Self>,
        term: &Arc<Term>,
        id: &str,
        request: Arc<Request>,
    ) -> Result<Producer, ErrorCode> {
        loop {
            let entry = self.entry(term, id, &request)?;
            let turn = self.turn(&entry).await?;
            if let Served::Done(producer) = self.take_turn(entry, turn, request.clone()).await? {
                return Ok(producer);
            }
        }
    }

    fn entry(
        &self,
        term: &Arc<Term>,
        id: &str,
        request: &Request,
    ) -> Result<Arc<Entry>, ErrorCode> {
        match (self.table.get(term, id)?, request) {
            (Some(entry), _) => Ok(entry),
            (None, Request::Init { .. }) if self.table.ids.get() >= IDS_MAX => {
                self.report(id, Limit::Ids);
                Err(ErrorCode::CoordinatorNotAvailable)
            }
            (None, Request::Init { .. }) => self.table.get_or_new(term, id),
            (None, _) => Err(ErrorCode::InvalidProducerIdMapping),
        }
    }

    fn report(&self, id: &str, limit: Limit) {
        let reason = limit.reason();
        self.metrics.rejected.with_label_values(&[reason]).inc();
        tracing::warn!(transactional_id = %id, reason, "rejected a transaction request at a limit");
    }

    /// Applies a request in a separate task. Otherwise a client that disconnects could leave a
    /// state in the log but not in memory.
    pub(super) async fn take_turn(
        self: &Arc<Self>,
        entry: Arc<Entry>,
        turn: TurnGuard,
        request: Arc<Request>,
    ) -> Result<Served, ErrorCode> {
        let (sender, receiver) = oneshot::channel();
        let this = self.clone();
        self.core.spawn("transaction request", async move {
            let served = this.apply(&entry, &request).await;
            if entry.state().is_none() {
                this.table.remove(&entry);
            }
            let _ = sender.send(served);
            this.finish(entry, turn).await;
        });
        let served = receiver.await;
        served.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    }

    async fn apply(&self, entry: &Arc<Entry>, request: &Request) -> Result<Served, ErrorCode> {
        if entry.term.is_over() {
            return Err(ErrorCode::NotCoordinator);
        }
        if entry.is_removed() {
            return Ok(Served::Again);
        }

        let state = entry.state();
        let mut new_id = None;
        let (mut next, served) = loop {
            let now_ms = self.core.env.wall_ms();
            match machine::step(state.as_deref(), request, Inputs { now_ms, new_id }) {
                Ok(Step::NeedsId) => new_id = Some(self.core.produce_path.new_producer_id().await?),
                Ok(Step::Done) => {
                    if matches!(request, Request::End { .. }) {
                        self.confirm(&entry.term).await?;
                    }
                    return Ok(state.map_or(Served::Again, |state| Served::Done(state.successor())));
                }
                Ok(Step::Store(next)) => {
                    let producer = next.successor();
                    break (next, Served::Done(producer));
                }
                Ok(Step::Fence(next)) => break (next, Served::Again),
                Err(code) => {
                    if code == ErrorCode::PolicyViolation {
                        self.report(&entry.id, Limit::Partitions);
                    }
                    return Err(code);
                }
            }
        };

        let is_cut = self.check_gaps(entry, state.as_deref(), &mut next)?;
        let was_ongoing = state.is_some_and(|state| state.status == Status::Ongoing);
        if next.status == Status::Ongoing && !was_ongoing && self.table.open.get() >= OPEN_MAX {
            self.report(&entry.id, Limit::Open);
            return Err(ErrorCode::ConcurrentTransactions);
        }

        self.store(entry, Some(&next)).await?;
        self.install(entry, Arc::new(next));

        if is_cut {
            self.metrics.aborted.inc();
            return Err(ErrorCode::TransactionAbortable);
        }
        if was_ongoing {
            self.count_end(entry, request);
        }
        Ok(served)
    }

    /// Updates the metrics if `request` has ended a transaction.
    fn count_end(&self, entry: &Entry, request: &Request) {
        let counter = match request {
            Request::Add(..) => return,
            Request::Init { .. } => &self.metrics.fenced,
            Request::End { outcome, .. } => match outcome {
                Outcome::Commit => &self.metrics.committed,
                Outcome::Abort => &self.metrics.aborted,
            },
            Request::TimeOut => {
                tracing::warn!(
                    transactional_id = %entry.id,
                    reason = "timeout",
                    "aborted a transaction that exceeded its transaction.timeout.ms"
                );
                &self.metrics.timed_out
            }
        };
        counter.inc();
    }

    /// Appends a state, or a tombstone for `None`, and waits until the record is durable.
    pub(super) async fn store(
        &self,
        entry: &Entry,
        state: Option<&TransactionState>,
    ) -> Result<(), ErrorCode> {
        let key = store::key(&entry.id);
        let value = state.map(store::value).transpose();
        let (Ok(key), Ok(value)) = (key, value) else {
            return Err(ErrorCode::InvalidRequest);
        };

        let batch = Batch::Plain(vec![KeyValue { key, value }]);
        let Err(code) = self.runtime.append(&entry.term, batch).await else {
            return Ok(());
        };

        if code == ErrorCode::NotLeaderOrFollower {
            return Err(ErrorCode::NotCoordinator);
        }
        tracing::warn!(
            transactional_id = %entry.id,
            reason = code.name(),
            "failed to write transaction state"
        );
        Err(match code {
            ErrorCode::KafkaStorageError => ErrorCode::NotCoordinator,
            ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => {
                ErrorCode::UnknownServerError
            }
            _ => ErrorCode::CoordinatorNotAvailable,
        })
    }

    /// Sets the entry's state, and starts or stops the transaction's timeout.
    pub(super) fn install(&self, entry: &Arc<Entry>, state: Arc<TransactionState>) {
        let env = &self.core.env;
        let deadline = (state.status == Status::Ongoing).then(|| {
            let now_ms = env.timeline().now_for(state.started_ms);
            env.now() + Duration::from_millis(state.remaining_ms(now_ms))
        });
        self.table.set(entry, state);
        let mut slot = entry.slot();
        // Adding a partition does not move the deadline, even if the wall clock has jumped.
        slot.deadline = deadline.map(|at| slot.deadline.unwrap_or(at));
        self.schedule(entry, &mut slot);
    }

    /// Writes the markers if the entry has a transaction with a stored outcome, and releases
    /// `turn`.
    pub(super) async fn finish(&self, entry: Arc<Entry>, turn: TurnGuard) {
        let Some(state) = entry.state() else { return };
        let Status::Prepare(outcome) = state.status else {
            return;
        };

        let marker = TransactionMarker {
            producer: state.producer,
            commit: outcome == Outcome::Commit,
            coordinator_epoch: entry.term.since.0,
            bumps_epoch: state.is_bumped,
        };
        let partitions = state.partitions.ids().collect();
        let delivered = self.markers.deliver(&entry.term, marker, partitions);
        let Some(Some(spans)) = self.until_stop(delivered).await else {
            return;
        };

        if marker.commit {
            self.report_cuts(&entry, &state);
        }
        // This outcome replaces earlier ones, which the periodic check may not have seen yet.
        let state = self.report_losses(&entry, &state).unwrap_or(state);
        let Some(completed) = state.completed(&spans, self.core.env.wall_ms()) else {
            return;
        };
        self.install(&entry, Arc::new(completed));

        let is_watched = std::mem::replace(&mut entry.slot().is_watched, true);
        drop(turn);
        if !is_watched {
            self.until_stop(self.store_when_idle(&entry)).await;
        }
    }

    /// Reports the partitions that got a gap after the commit was decided. The image shows each gap
    /// that precedes a marker, because a leader rejects a marker with a leader epoch from before
    /// the gap.
    fn report_cuts(&self, entry: &Entry, state: &TransactionState) {
        let producer_id = state.producer.id.0;
        for (id, base) in gaps::cut_partitions(&self.core, state) {
            let partition = self.core.node.partition_name(id).to_string();
            tracing::error!(
                transactional_id = %entry.id, %partition, producer_id, first_offset = base.0,
                reason = "records_unverified",
                "committed a transaction that may have lost records in an unclean recovery"
            );
            let labels = [entry.id.to_string(), producer_id.to_string(), partition];
            self.metrics.note_torn(labels, self.core.env.wall_ms());
        }
    }

    /// Stores the record of a completed transaction if no other transaction follows. One task runs
    /// per id, so a busy producer costs one timer per [`COMPLETE_DELAY`], not one per transaction.
    async fn store_when_idle(&self, entry: &Entry) {
        let is_complete =
            |state: &Arc<TransactionState>| matches!(state.status, Status::Complete(_));
        let mut seen = entry.state();
        loop {
            self.core.env.sleep(COMPLETE_DELAY).await;
            let _turn = entry.turn.lock().await;
            let completed = entry.state().filter(is_complete);
            if completed.is_some() && completed != seen {
                seen = completed;
                continue;
            }
            entry.slot().is_watched = false;
            if let Some(completed) = completed {
                // After a failure the markers are repeated at the next load, which is harmless.
                let _ = self.store(entry, Some(&completed)).await;
            }
            return;
        }
    }

    /// Awaits `future`. Returns `None` if the node stops first.
    pub(super) async fn until_stop<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => None,
            output = future => Some(output),
        }
    }
}
