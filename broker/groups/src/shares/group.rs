//! The share partitions of one group at one leader. One task writes the partitions' state, expires
//! locks, and drops the partitions that this node no longer leads. The task ends when the last
//! session has closed and all state is written.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::{
    Core, ErrorCode, FetchPartition, Isolation, OffsetQuery, TopicRef,
    rights::{UNCHECKED, op},
    share::{LedgerViolation, MemberId, Settlement, Snapshot, count},
    topics::configs::share::{OffsetReset, ShareSettings},
};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    ShareStates,
    metrics::{Counts, Metrics},
    partition::{BEGINNING, SharePartition},
    state::Request,
};

/// The most partitions in one write, so that the largest states fit into a call.
const WRITE_PARTITIONS_MAX: usize = 128;
/// The pause after the coordinator could not be reached.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The task's sleep while no lock is due. A new lock wakes the task earlier.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

pub(super) struct Group {
    pub(super) id: Arc<str>,
    pub(super) core: Arc<Core>,
    pub(super) metrics: Metrics,
    states: ShareStates,
    state: Mutex<ShareGroupState>,
    has_writes: Notify,
    is_due_earlier: Notify,
}

struct ShareGroupState {
    sessions: usize,
    has_ended: bool,
    partitions: BTreeMap<PartitionId, Arc<SharePartition>>,
    writes: VecDeque<Arc<SharePartition>>,
    /// No lock expires before this time.
    due: Duration,
}

// === impl Group ===

impl Group {
    /// Creates a group with one session, and starts the group's task.
    pub(super) fn start(
        id: Arc<str>,
        core: &Arc<Core>,
        states: ShareStates,
        metrics: Metrics,
    ) -> Arc<Self> {
        let group = Arc::new(Self {
            id,
            core: core.clone(),
            metrics,
            states,
            state: Mutex::new(ShareGroupState {
                sessions: 1,
                has_ended: false,
                partitions: BTreeMap::new(),
                writes: VecDeque::new(),
                due: Duration::MAX,
            }),
            has_writes: Notify::new(),
            is_due_earlier: Notify::new(),
        });
        core.spawn("share group", group.clone().run());
        group
    }

    /// Adds a session. Returns false if the group has ended.
    pub(super) fn enter(&self) -> bool {
        let mut state = self.state.lock();
        state.sessions += usize::from(!state.has_ended);
        !state.has_ended
    }

    /// Ends a member's session and releases the member's records. If the node has `interrupted` the
    /// member, the deliveries do not count.
    pub(super) fn leave(&self, member: MemberId, interrupted: bool) {
        let counts = self.release(interrupted, |holder, _| holder == member);
        self.metrics.count(counts);
        self.state.lock().sessions -= 1;
        self.has_writes.notify_one();
    }

    pub(super) fn settings(&self) -> ShareSettings {
        ShareSettings::of(&self.core.config.group, &self.core.image(), &self.id)
    }

    pub(super) fn find(&self, id: PartitionId) -> Option<Arc<SharePartition>> {
        self.state.lock().partitions.get(&id).cloned()
    }

    /// Returns the group's state in a partition that this node leads. A new share partition starts
    /// to open in the background.
    pub(super) fn partition(
        self: &Arc<Self>,
        source: &FetchPartition,
    ) -> Result<Arc<SharePartition>, ErrorCode> {
        let mut state = self.state.lock();
        if state.has_ended {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if let Some(known) = state.partitions.get(&source.id()) {
            return known.rejection().map_or_else(|| Ok(known.clone()), Err);
        }
        let partition = Arc::new(SharePartition::new(source, self.core.env.random_u64()));
        state.partitions.insert(partition.id, partition.clone());
        drop(state);
        let ends = source.log_start()..source.high_watermark();
        let open = self.clone().open(partition.clone(), ends);
        self.core.spawn("share partition opening", open);
        Ok(partition)
    }

    /// Requests a write of the partition's state that starts after this call. Returns the version
    /// to wait for.
    pub(super) fn write(&self, partition: &Arc<SharePartition>) -> u64 {
        let (version, is_new) = partition.request_write();
        if is_new {
            self.state.lock().writes.push_back(partition.clone());
            self.has_writes.notify_one();
        }
        version
    }

    /// Reads the stored states in the background, and writes each `idle` partition whose state
    /// differs. That write fails if the offsets have been reset, so an idle group detects a reset
    /// without regular writes.
    pub(super) fn check_for_reset(self: &Arc<Self>, idle: Vec<Arc<SharePartition>>) {
        if idle.is_empty() {
            return;
        }
        let group = self.clone();
        self.core.spawn("share group check", async move {
            let read = group.states.call(&group.id, &Request::Read);
            // After a failure, a later fetch checks again.
            let Some(Ok(stored)) = group.core.stop.run_until_cancelled(read).await else {
                return;
            };
            let stored: BTreeMap<_, _> = stored.into_iter().collect();
            for partition in idle {
                let own = partition.with_ledger(|ledger| ledger.snapshot(partition.id));
                if own.is_some_and(|own| own.as_ref() != stored.get(&partition.id)) {
                    group.write(&partition);
                }
            }
        });
    }

    /// Ensures that the locks are checked for expiry by `deadline`.
    pub(super) fn schedule(&self, deadline: Duration) {
        let mut state = self.state.lock();
        if deadline < state.due {
            state.due = deadline;
            self.is_due_earlier.notify_one();
        }
    }

    /// Reports the outcomes of a partition's records in the metrics and the log.
    pub(super) fn report(&self, id: PartitionId, counts: Counts) {
        self.metrics.count(counts);
        self.log_exhausted(id, counts.exhausted);
    }

    fn log_exhausted(&self, id: PartitionId, records: usize) {
        if records > 0 {
            tracing::warn!(
                group = %self.id,
                partition = %self.core.node.partition_name(id),
                records,
                reason = "exhausted",
                "gave up on records that have reached share.delivery.count.limit"
            );
        }
    }

    fn partitions(&self) -> Vec<Arc<SharePartition>> {
        self.state.lock().partitions.values().cloned().collect()
    }

    /// Releases the delivered records whose member and deadline `select` accepts.
    fn release(&self, interrupted: bool, select: impl Fn(MemberId, Duration) -> bool) -> Counts {
        let settlement = if interrupted {
            Settlement::Undelivered
        } else {
            Settlement::Released(self.settings().delivery_count_max)
        };
        // A lock without a deadline belongs to a fetch that is not answered yet.
        let select = |member: MemberId, deadline: Duration| {
            deadline < Duration::MAX && select(member, deadline)
        };

        let mut counts = Counts::default();
        for partition in self.partitions() {
            let mut released = 0;
            let mut exhausted = 0;
            partition.with_ledger(|ledger| {
                for offsets in ledger.locks(partition.id, &(BEGINNING..Offset(i64::MAX)), select) {
                    released += count(&offsets);
                    exhausted += ledger.settle_range(partition.id, &offsets, settlement);
                }
            });

            if released > 0 {
                self.write(&partition);
                partition.wake.notify_one();
            }
            self.log_exhausted(partition.id, exhausted);
            counts.released += released;
            counts.exhausted += exhausted;
        }

        counts
    }

    fn lose(&self, partition: &Arc<SharePartition>) {
        let mut state = self.state.lock();
        if state
            .partitions
            .get(&partition.id)
            .is_some_and(|known| Arc::ptr_eq(known, partition))
        {
            state.partitions.remove(&partition.id);
        }
        drop(state);
        partition.lose();
    }

    /// Drops a partition whose ledger has failed its check. The next fetch opens the partition from
    /// the stored state, as after a change of leader.
    fn discard(&self, partition: &Arc<SharePartition>, violation: LedgerViolation) {
        tracing::error!(
            group = %self.id,
            partition = %self.core.node.partition_name(partition.id),
            %violation,
            "share group position violates an invariant; reloading the stored position"
        );
        self.core.violations.share.record(&violation);
        self.lose(partition);
    }

    async fn run(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => {}
            () = self.write_all() => {}
            () = self.watch() => {}
        }
        self.state.lock().has_ended = true;
        self.partitions()
            .iter()
            .for_each(|partition| self.lose(partition));
    }

    /// Writes the queued partitions, one call at a time. Returns when the group has ended.
    async fn write_all(&self) {
        while let Some(queued) = self.take_writes() {
            let mut written = Vec::new();
            let mut entries = Vec::new();
            for partition in &queued {
                match partition.begin_write() {
                    Some(Ok(entry)) => {
                        written.push((partition, entry.version));
                        entries.push((partition.id, entry));
                    }
                    Some(Err(violation)) => self.discard(partition, violation),
                    None => {}
                }
            }

            if queued.is_empty() {
                self.has_writes.notified().await;
            }
            if entries.is_empty() {
                continue;
            }

            let answer = self.states.call(&self.id, &Request::Write(entries)).await;
            for (partition, version) in written {
                match &answer {
                    Ok(fenced) if fenced.iter().any(|state| state.0 == partition.id) => {
                        self.lose(partition);
                    }
                    Ok(_) => partition.end_write(version),
                    Err(_) => {
                        self.write(partition);
                    }
                }
            }

            if let Err(code) = answer {
                self.pause_after(code).await;
            }
        }
    }

    /// Takes the partitions for the next write. `None` ends the group, which requires an empty
    /// queue, because a successor reads the stored state.
    fn take_writes(&self) -> Option<Vec<Arc<SharePartition>>> {
        let mut state = self.state.lock();
        state.has_ended = state.sessions == 0 && state.writes.is_empty();
        let count = state.writes.len().min(WRITE_PARTITIONS_MAX);
        (!state.has_ended).then(|| state.writes.drain(..count).collect())
    }

    async fn pause_after(&self, code: ErrorCode) {
        self.metrics.state_failures.inc();
        tracing::warn!(
            group = %self.id,
            reason = code.name(),
            "failed to store the state of a share group; its consumers wait"
        );
        self.core.env.sleep(RETRY_PAUSE).await;
    }

    /// Releases expired locks, and drops the partitions that this node no longer leads.
    async fn watch(&self) {
        let env = &self.core.env;
        let mut changes = self.core.partitions.led_changes();
        loop {
            let due = self.state.lock().due;
            let Some(wait) = due.checked_sub(env.now()).filter(|wait| !wait.is_zero()) else {
                self.expire();
                continue;
            };
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {
                    let all = self.partitions();
                    let moved = all
                        .iter()
                        .filter(|held| self.core.partitions.partition(held.id).is_err());
                    moved.for_each(|partition| self.lose(partition));
                }
                () = self.is_due_earlier.notified() => {}
                () = env.sleep(wait.min(IDLE_SLEEP)) => {}
            }
        }
    }

    fn expire(&self) {
        self.state.lock().due = Duration::MAX;
        let now = self.core.env.now();
        let mut counts = self.release(false, |_, deadline| deadline <= now);
        counts.expired = std::mem::take(&mut counts.released);
        self.metrics.count(counts);
        for partition in self.partitions() {
            let deadline = partition.with_ledger(|ledger| ledger.deadline());
            self.schedule(deadline.unwrap_or(Duration::MAX));
        }
    }

    /// Opens a partition. `ends` is the range of the log at the first fetch.
    async fn open(self: Arc<Self>, partition: Arc<SharePartition>, ends: Range<Offset>) {
        loop {
            let loaded = tokio::select! {
                biased;
                // A late opening would take the state from the successor.
                () = partition.settled(u64::MAX) => return,
                loaded = Box::pin(self.load(&partition, &ends)) => loaded,
            };
            match loaded {
                Ok(snapshot) => return partition.open(&snapshot, self.core.image().version),
                Err(_) if self.core.partitions.partition(partition.id).is_err() => {
                    self.lose(&partition)
                }
                Err(code) if code.is_retriable() => self.pause_after(code).await,
                Err(code) => {
                    partition.reject(code);
                    self.pause_after(code).await;
                    self.lose(&partition);
                }
            }
        }
    }

    /// Becomes the owner of the stored state, and creates the state if there is none.
    async fn load(
        &self,
        partition: &SharePartition,
        ends: &Range<Offset>,
    ) -> Result<Snapshot, ErrorCode> {
        let opening = |start| Request::Open {
            leader: self.core.node_id(),
            partition: partition.id,
            owner: partition.owner,
            start,
        };
        if let Some((_, known)) = self.states.call(&self.id, &opening(None)).await?.pop() {
            return Ok(known);
        }

        // The start offset is chosen only once, so the configs must be up to date.
        let current = self.core.metadata.barrier().await;
        current.map_err(|_| ErrorCode::NotController)?;
        let start = match self.settings().offset_reset {
            OffsetReset::Earliest => ends.start,
            OffsetReset::Latest => ends.end,
            OffsetReset::ByDuration(age) => {
                self.offset_at(partition.id, age).await?.unwrap_or(ends.end)
            }
        };

        let created = self
            .states
            .call(&self.id, &opening(Some(start)))
            .await?
            .pop();
        Ok(created.ok_or(ErrorCode::UnknownServerError)?.1)
    }

    /// Returns the offset of the first record that is at most `age` old.
    async fn offset_at(&self, id: PartitionId, age: Duration) -> Result<Option<Offset>, ErrorCode> {
        let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
        let time = TimestampMs(self.core.env.timeline().cutoff_ms(age_ms).max(0));
        let topic = UNCHECKED.topic(op::Describe, TopicRef::Id(id.topic))?;
        let level = Isolation::ReadUncommitted;
        let query = OffsetQuery::Timestamp(time);
        let found =
            self.core
                .fetch_path
                .list_offset(topic, id.index, LeaderEpoch::NONE, level, query);
        Ok(Some(Box::pin(found).await?.offset).filter(|offset| *offset >= Offset::ZERO))
    }
}
