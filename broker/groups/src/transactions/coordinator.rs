//! Carries out the steps of the state machine: stores each state, then answers, then writes markers.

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
    machine::{self, Inputs, Outcome, Request, State, Status, Step},
    markers::Markers,
    metrics::{Limit, Metrics},
    store,
    table::{Entry, Table},
};

/// Transactional ids on one node, so that made-up ids cannot fill the memory.
pub(super) const IDS_MAX: i64 = 1_000_000;

/// Open transactions on one node.
pub(super) const OPEN_MAX: i64 = 100_000;

/// How long a request waits for the previous transaction's markers, or for another request of the
/// same id. A client that is answered CONCURRENT_TRANSACTIONS backs off for longer than they take.
pub(super) const TURN_WAIT: Duration = Duration::from_secs(1);

/// How long the metadata leader may take to confirm a term.
const CONFIRM_WAIT: Duration = Duration::from_secs(2);

/// How long the record of a completed transaction is held back. If the next transaction begins
/// meanwhile, its first record says the same. Without either, a new coordinator repeats the markers.
const COMPLETE_DELAY: Duration = Duration::from_millis(100);

/// The transactional ids that this node coordinates.
pub(super) struct Coordinator {
    pub(super) core: Arc<Core>,
    pub(super) log: Arc<InternalTopic>,
    pub(super) runtime: Runtime,
    pub(super) table: Table,
    pub(super) timers: Timers<Arc<Entry>>,
    pub(super) markers: Arc<Markers>,
    pub(super) metrics: Metrics,
}

/// The right to change an entry.
pub(super) type Turn = OwnedMutexGuard<()>;

/// What became of a request in one turn.
pub(super) enum Served {
    /// It is done, and the producer continues as this.
    Done(Producer),
    /// It has to be repeated.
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
            table: Table::new(metrics.clone()),
            timers: Timers::default(),
            markers,
            metrics,
        }
    }

    /// Serves a request, and returns what the producer continues with.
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

    /// Checks for each partition that it is in the producer's transaction. `epoch_min` is the highest
    /// coordinator epoch among the producer's last markers in them.
    pub(super) async fn verify(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[PartitionId],
        epoch_min: i32,
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        let term = self.runtime.serving(id)?;
        // A successor has ended a transaction that this node may still take for open. A late batch
        // would open it again in the partition, and no marker would follow.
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
            Some(state) => (state.verify(producer, partition).err()).unwrap_or(ErrorCode::None),
            None => ErrorCode::InvalidProducerIdMapping,
        };
        let codes: Vec<_> = partitions.iter().map(code).collect();
        if codes.iter().any(|it| !it.is_ok() && !it.is_retriable()) {
            self.confirm(&term).await?;
        }
        Ok(codes)
    }

    async fn turn(&self, entry: &Entry) -> Result<Turn, ErrorCode> {
        // A free turn needs no timer.
        if let Ok(turn) = entry.turn.clone().try_lock_owned() {
            return Ok(turn);
        }
        let waiting = entry.turn.clone().lock_owned();
        let turn = self.core.env.timeout(TURN_WAIT, waiting).await;
        turn.map_err(|_| ErrorCode::ConcurrentTransactions)
    }

    /// Checks with the metadata leader that the term still holds. A coordinator that is cut off does
    /// not know at once that it has a successor. From its memory alone it could fence a valid
    /// producer, or take the commit of a later transaction for a retry.
    pub(super) async fn confirm(&self, term: &Term) -> Result<(), ErrorCode> {
        if self.core.replica_count(self.log.partition_id(term.index)) <= 1 {
            return Ok(());
        }
        let barrier = Box::pin(self.core.metadata.barrier());
        let barrier = self.core.env.timeout(CONFIRM_WAIT, barrier).await;
        match matches!(barrier, Ok(Ok(_))) && self.log.leads_since(term.index, term.since) {
            true => Ok(()),
            false => Err(ErrorCode::NotCoordinator),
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
            (None, Request::Init { .. }) if self.metrics.ids.get() >= IDS_MAX => {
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

    /// On a task of its own: a client that disconnects must not leave a state that is in the log but
    /// not in memory.
    pub(super) async fn take_turn(
        self: &Arc<Self>,
        entry: Arc<Entry>,
        turn: Turn,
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
                Ok(Step::NeedsId) => new_id = Some(self.core.new_producer_id().await?),
                Ok(Step::Done) => {
                    if matches!(request, Request::End { .. }) {
                        self.confirm(&entry.term).await?;
                    }
                    return Ok(state.map_or(Served::Again, |it| Served::Done(it.successor())));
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
        if next.status == Status::Ongoing && !was_ongoing && self.metrics.open.get() >= OPEN_MAX {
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

    /// Counts the transaction that `request` has ended, if it has.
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

    /// Appends a state, or a tombstone, and waits until it is durable.
    pub(super) async fn store(
        &self,
        entry: &Entry,
        state: Option<&State>,
    ) -> Result<(), ErrorCode> {
        let (key, value) = (store::key(&entry.id), state.map(store::value).transpose());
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

    /// Makes `state` the entry's, and starts or stops the transaction's timeout.
    pub(super) fn install(&self, entry: &Arc<Entry>, state: Arc<State>) {
        let env = &self.core.env;
        let deadline = (state.status == Status::Ongoing).then(|| {
            let now_ms = env.timeline().now_for(state.started_ms);
            env.now() + Duration::from_millis(state.remaining_ms(now_ms))
        });
        self.table.set(entry, state);
        let mut slot = entry.slot();
        // A further partition does not move the deadline, whatever the wall clock has done.
        slot.deadline = deadline.map(|at| slot.deadline.unwrap_or(at));
        self.schedule(entry, &mut slot);
    }

    /// Writes the markers of a transaction whose outcome is stored, if there is one, and ends the turn.
    pub(super) async fn finish(&self, entry: Arc<Entry>, turn: Turn) {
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

    /// Names the partitions that got a gap after the commit was decided. The image shows each gap before
    /// a marker, because a leader rejects a marker with a leader epoch from before its gap.
    fn report_cuts(&self, entry: &Entry, state: &State) {
        let producer_id = state.producer.id.0;
        for (id, base) in gaps::cut_partitions(&self.core, state) {
            let partition = self.core.partition_name(id).to_string();
            tracing::error!(
                transactional_id = %entry.id, %partition, producer_id, first_offset = base.0,
                reason = "records_unverified",
                "committed a transaction that may have lost records in an unclean recovery"
            );
            let labels = [entry.id.to_string(), producer_id.to_string(), partition];
            self.metrics.note_torn(labels, self.core.env.wall_ms());
        }
    }

    /// Stores the record of a completed transaction that no other has followed. One task per id does
    /// that, so a busy producer costs a timer per [`COMPLETE_DELAY`] and not per transaction.
    async fn store_when_idle(&self, entry: &Entry) {
        let is_complete = |state: &Arc<State>| matches!(state.status, Status::Complete(_));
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

    /// `None` if the node stops first.
    pub(super) async fn until_stop<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => None,
            output = future => Some(output),
        }
    }
}
