//! An I/O shard is one task that owns the active segments of some partitions. The task may block: a
//! stalled write stalls neither other shards nor connections.
//!
//! In each turn, the shard takes all waiting messages, stages the appends by partition, issues one
//! vectored write per segment, publishes the new ends, and completes the tickets. Syncs run on
//! other threads, except for a lone waiter's sync. Batching comes from load: only the writes of
//! [`deferral`] wait for more appends.

pub(crate) mod acks;
pub(crate) mod activity;
mod deferral;
pub(crate) mod inbox;
mod rounds;
pub(crate) mod syncer;
pub(crate) mod writer;

use std::{
    future::pending,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_env::Env;
use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{
    cache_lease::{CacheKind, CacheLease},
    directory::{paths, space::SpaceGuard},
    error::{AppendError, LogError, PartitionError},
    event::{LogEvent, ShardFailure},
    journal::{ENTRY_PAYLOAD_BYTES_MAX, Journal, Overlap},
    metrics::Metrics,
    options::LogOptions,
    partition::{
        Tools,
        append::Ack,
        shared::{SharedPartition, Status},
        spec::{PartitionSettings, Role},
    },
    planted::{Bug, planted},
    producer_state::ProducerExpiry,
    recovery::{
        checkpoint::{Checkpoint, SyncedPoint},
        points::{PointDraft, RecoveryPoints},
    },
    segment::{
        active::Active,
        open_files::Files,
        tail_cache::ShardCache,
        tail_share::{TailPool, TailShare},
    },
    shard::{
        acks::Acks,
        inbox::{AppendMessage, Control, FailureReports, Health, HighWatermarkUpdates, Message},
        syncer::SyncQueue,
        writer::{Staged, Writer},
    },
};

use deferral::Deferral;
use rounds::{Completion, IntervalTimers, Linger, Rounds};

/// The most messages that are taken from the inbox at once.
const TURN_MESSAGES_MAX: usize = 4096;

/// The bytes of inline writes after which the shard yields to other tasks.
const YIELD_BYTES: usize = 4 << 20;

/// The approximate memory limit for recovery point drafts at a clean stop.
const POINT_BYTES_MAX: usize = 32 << 20;

/// The most bytes of batches that a shard retains for the journal. Beyond this, partitions are
/// synced in place. Producers that do not wait for durability are not slowed by the disk, and must
/// not fill the memory.
const JOURNAL_BATCH_BYTES_MAX: usize = 16 << 20;
/// All shards together retain at most the node's memory budget divided by this number.
const JOURNAL_BATCH_PART: usize = 16;

/// The state that the writers of a shard share.
pub(crate) struct ShardCore {
    pub(crate) env: Env,
    pub(crate) options: Arc<LogOptions>,
    pub(crate) files: Arc<Files>,
    pub(crate) producer_expiry: ProducerExpiry,
    pub(crate) metrics: Metrics,
    pub(crate) health: Arc<Health>,
    pub(crate) events: mpsc::Sender<LogEvent>,
    pub(crate) space: SpaceGuard,
    /// The tail cache, which the log's tick also trims.
    pub(crate) cache: Arc<Mutex<ShardCache>>,
    pub(crate) syncs: SyncQueue,
    pub(crate) intervals: IntervalTimers,
    pub(crate) points: RecoveryPoints,
    pub(crate) checkpoint: Arc<Checkpoint>,
    /// `None` until the journal is created.
    pub(crate) journal: Option<Journal>,
    pub(crate) overlap: Arc<Overlap>,
    pub(crate) linger: Linger,
    /// True if the journal must be created, for `flush=always` or for many small interval syncs.
    pub(crate) journal_wanted: bool,
    /// The bytes of batches that the partitions retain for the journal.
    pub(crate) journal_batch_bytes: usize,
    pub(crate) journal_batch_bytes_max: usize,
    /// The bytes of appends that wait at the partitions' gates.
    pub(crate) held_bytes: usize,
    /// The acknowledgements to deliver at the end of the turn.
    pub(crate) acks: Acks,
    /// The time of the last acknowledgement that waited for no sync.
    pub(crate) unsynced_ack_at: Option<Duration>,
    /// Empty buffers for the partitions that stage appends next.
    spare_buffers: Vec<Staged>,
    /// The time at which the checkpoint must be written.
    checkpoint_due: Option<Duration>,
    /// The monotonic time of this turn. `wall_ms` is the wall clock time.
    pub(crate) now: Duration,
    pub(crate) wall_ms: i64,
}

/// An I/O shard.
pub(crate) struct Shard {
    core: ShardCore,
    writers: Vec<Option<Box<Writer>>>,
    free: Vec<usize>,
    /// The number of writers that were ever opened.
    opened: u64,
    receiver: mpsc::Receiver<Message>,
    hw_updates: Arc<HighWatermarkUpdates>,
    /// The slots of the writers with staged appends.
    touched: Vec<usize>,
    deferral: Deferral,
    rounds: Rounds,
    closing: Option<oneshot::Sender<Result<(), LogError>>>,
}

/// The deadline of the shard's timer, and the sleep that ends at that deadline.
type Timer = Option<(Duration, mainstem_env::BoxFuture<'static, ()>)>;

/// The event that begins a turn of the shard's loop.
enum ShardWakeup {
    Completion(Completion),
    Messages(usize),
    /// High watermarks have moved.
    HighWatermarkUpdates,
    Timer,
}

// === impl ShardCore ===

impl ShardCore {
    pub(crate) fn new(
        tools: &Tools,
        health: Arc<Health>,
        events: mpsc::Sender<LogEvent>,
        checkpoint: Arc<Checkpoint>,
        tail_pool: TailPool,
    ) -> Self {
        let Tools {
            env,
            options,
            files,
            metrics,
            alarm,
            producer_expiry,
            overlap,
            ..
        } = tools.clone();
        let space = SpaceGuard::new(alarm);
        let lease = CacheLease::new(env.memory(), CacheKind::Tail, options.tail_cache_bytes);
        let share = TailShare::new(lease, options.shards, tail_pool);
        let cache = Arc::new(Mutex::new(ShardCache::new(share)));

        let journal_batch_bytes_max =
            (env.memory().bytes_max() / JOURNAL_BATCH_PART / options.shards)
                .clamp(ENTRY_PAYLOAD_BYTES_MAX, JOURNAL_BATCH_BYTES_MAX);
        let points = RecoveryPoints::new(&options);
        let linger = Linger::new(options.journal_linger);
        let now = env.now();
        let wall_ms = env.wall_ms();

        Self {
            env,
            options,
            files,
            producer_expiry,
            metrics,
            health,
            events,
            space,
            cache,
            syncs: SyncQueue::default(),
            intervals: IntervalTimers::default(),
            points,
            checkpoint,
            journal: None,
            overlap,
            linger,
            journal_wanted: false,
            journal_batch_bytes: 0,
            journal_batch_bytes_max,
            held_bytes: 0,
            acks: Acks::default(),
            unsynced_ack_at: None,
            spare_buffers: Vec::new(),
            checkpoint_due: None,
            now,
            wall_ms,
        }
    }

    /// Sends an event to the owner. Returns false if the queue is full.
    pub(crate) fn send_event(&self, event: LogEvent) -> bool {
        self.events.try_send(event).is_ok()
    }

    /// Records how far a segment is synced, and schedules a checkpoint write.
    pub(crate) fn note_synced(&mut self, id: PartitionId, active: &Active) {
        let mut point = SyncedPoint {
            segment: active.segment.id,
            offset: active.synced,
            position: active.synced_position,
        };
        if planted(Bug::SyncedPointAhead) {
            point.offset = active.next;
            point.position = active.position;
        }
        self.checkpoint_due = Some(self.checkpoint.note(id, point, self.now));
    }

    async fn save_points(&self, drafts: Vec<PointDraft>) {
        let fs = self.env.fs.clone();
        let interval = self.options.index_interval_bytes;
        let work = move || {
            for draft in drafts {
                draft.save(&*fs, interval, false);
            }
        };
        self.env.blocking("log-points", work).await;
    }

    fn refresh_time(&mut self) {
        self.now = self.env.now();
        self.wall_ms = self.env.wall_ms();
    }

    /// Returns true if the journal is free for a round.
    fn awaits_journal_round(&self) -> bool {
        self.journal.as_ref().is_some_and(Journal::accepts_record) && !self.health.has_failed()
    }

    fn next_deadline(&self) -> Option<Duration> {
        let linger_deadline = match self.linger.deadline() {
            Some(deadline) if self.awaits_journal_round() => Some(deadline),
            _ => None,
        };
        let deadlines = [
            self.syncs.next_deadline(),
            self.intervals.next_deadline(),
            linger_deadline,
            self.checkpoint_due,
            self.space.next_check(),
        ];
        deadlines.into_iter().flatten().min()
    }
}

// === impl Shard ===

impl Shard {
    pub(crate) fn new(
        core: ShardCore,
        receiver: mpsc::Receiver<Message>,
        reports: FailureReports,
        hw_updates: Arc<HighWatermarkUpdates>,
    ) -> Self {
        Self {
            deferral: Deferral::new(core.options.forwarded_linger),
            core,
            writers: Vec::new(),
            free: Vec::new(),
            opened: 0,
            receiver,
            hw_updates,
            touched: Vec::new(),
            rounds: Rounds::new(reports),
            closing: None,
        }
    }

    /// Runs until the log is closed or all handles of the log are dropped.
    pub(crate) async fn run(mut self) {
        let mut messages = Vec::new();
        let mut replicas = Vec::new();
        let mut timer: Timer = None;
        loop {
            self.arm_timer(&mut timer);
            let wakeup = tokio::select! {
                biased;
                done = self.rounds.next(&mut self.core.journal) => ShardWakeup::Completion(done),
                count = self.receiver.recv_many(&mut messages, TURN_MESSAGES_MAX) => {
                    ShardWakeup::Messages(count)
                }
                () = self.hw_updates.wait() => ShardWakeup::HighWatermarkUpdates,
                () = poll_timer(&mut timer) => ShardWakeup::Timer,
            };

            self.core.refresh_time();
            match wakeup {
                ShardWakeup::Completion(done) => self.handle_completion(done),
                ShardWakeup::Messages(0) if messages.is_empty() => break,
                // The inbox is closed, so there is nothing more to wait for.
                ShardWakeup::Messages(0) => self.deferral = Deferral::new(Duration::ZERO),
                ShardWakeup::Messages(_) | ShardWakeup::HighWatermarkUpdates => {}
                ShardWakeup::Timer => timer = None,
            }

            if let Some(due) = self.split_off_due(&mut messages, &mut replicas) {
                self.process(due).await;
            }

            self.apply_high_watermarks();
            self.run_due_timers();
            self.begin_recovery_point();
            self.start_rounds();
            self.core.acks.deliver();
        }

        if let Some(reply) = self.closing.take() {
            let result = self.shut_down().await;
            let _ = reply.send(result);
        }
    }

    /// Sets the timer to the earliest deadline. A timer that has this deadline keeps running.
    fn arm_timer(&self, timer: &mut Timer) {
        let deadlines = [self.core.next_deadline(), self.deferral.deadline()];
        let deadline = deadlines.into_iter().flatten().min();
        if timer.as_ref().map(|(at, _)| *at) != deadline {
            *timer = deadline.map(|at| {
                let sleep = self.core.env.sleep(at.saturating_sub(self.core.env.now()));
                (at, sleep)
            });
        }
    }

    /// Returns the messages to process in this turn. These are all `messages`, unless the
    /// [`deferral`] lets the appends wait. Then only replicated batches are due, and move to
    /// `replicas`.
    fn split_off_due<'a>(
        &mut self,
        messages: &'a mut Vec<Message>,
        replicas: &'a mut Vec<Message>,
    ) -> Option<&'a mut Vec<Message>> {
        if messages.is_empty() {
            return None;
        }

        self.follow_load(messages);
        let acks = messages
            .iter()
            .filter(|message| !message.is_replica())
            .map(Message::ack);
        if self.deferral.releases(acks, self.core.now) {
            return Some(messages);
        }

        // A change of a partition's role ends the wait, so no partition accepts both the batches
        // that overtake here and the appends that wait.
        replicas.extend(messages.extract_if(.., |message| message.is_replica()));
        if replicas.is_empty() {
            return None;
        }
        Some(replicas)
    }

    /// Passes the node's load to a deferral that follows it, if any of `messages` could wait.
    fn follow_load(&mut self, messages: &[Message]) {
        let mut acks = messages.iter().filter_map(Message::ack);
        if self.core.options.forwarded_linger_follows_load && acks.any(Ack::is_unhurried) {
            self.deferral.follow(self.core.env.cpu_load());
        }
    }

    /// Stages the appends and runs the commands in their order, and then writes what is staged.
    async fn process(&mut self, messages: &mut Vec<Message>) {
        let bytes = messages.iter().map(Message::bytes).sum();
        self.core.space.begin(&self.core.env, self.core.now, bytes);

        for message in messages.drain(..) {
            match message {
                Message::Append(message) => self.stage(message),
                Message::Control(shared, control) => self.control(shared, control),
                Message::Pass(next_within) => {
                    self.deferral.expect_pass(self.core.now + next_within)
                }
                Message::Close(reply) => {
                    // Messages that are already in the inbox are still processed.
                    self.receiver.close();
                    self.closing = Some(reply);
                }
            }
        }

        self.write_touched().await;
        self.core.space.end();
    }

    /// Passes an append to its partition's writer, and lists that writer for this turn's write.
    fn stage(&mut self, message: AppendMessage) {
        let slot = message.shared.slot();
        let Some(writer) = find(&mut self.writers, slot, &message.shared) else {
            return message.fail(AppendError::Removed);
        };

        writer.stage(&mut self.core, message);
        if !writer.touched {
            writer.touched = true;
            self.touched.push(slot);
        }
    }

    /// Writes the staged appends of each listed writer, and yields between large writes.
    async fn write_touched(&mut self) {
        let mut written = 0;
        let mut touched = std::mem::take(&mut self.touched);
        for slot in touched.drain(..) {
            if let Some(Some(writer)) = self.writers.get_mut(slot) {
                written += writer.write_staged(&mut self.core);
            }
            if written > YIELD_BYTES {
                written = 0;
                // Syncs need not wait until all is written.
                self.start_rounds();
                self.core.acks.deliver();
                tokio::task::yield_now().await;
            }
        }
        self.touched = touched;
    }

    /// Applies the high watermarks that have moved.
    fn apply_high_watermarks(&mut self) {
        for shared in self.hw_updates.take() {
            // Clear the flag first, so that any later update is queued again.
            shared.hw_update_queued.store(false, Ordering::Release);
            if let Some(writer) = find(&mut self.writers, shared.slot(), &shared) {
                writer.apply_high_watermark(&mut self.core);
            }
        }
    }

    fn control(&mut self, shared: Arc<SharedPartition>, control: Control) {
        if let Control::Open(active, settings, role, reply) = control {
            self.open(shared, active.map(|active| *active), settings, role);
            let _ = reply.send(());
            return;
        }

        let slot = shared.slot();
        let core = &mut self.core;
        // Dropping the command tells the caller that the partition is gone.
        let Some(writer) = find(&mut self.writers, slot, &shared) else {
            return;
        };

        // Earlier appends are written before the command runs.
        writer.write_staged(core);
        match control {
            Control::Freeze(reply) => writer.freeze(core, reply),
            Control::Install(install, reply) => {
                let _ = reply.send(writer.install(core, *install));
            }
            Control::Look(reply) => {
                // The caller may be gone.
                let _ = reply.send(writer.look());
            }
            Control::ProducerState(reply) => {
                let _ = reply.send(writer.base_producer_state());
            }
            Control::InstallProducerState(producer_state, reply) => {
                let _ = reply.send(writer.install_producer_state(*producer_state));
            }
            Control::Cut(cut, reply) => writer.cut(core, cut, reply),
            Control::Recut(rebuilt, reply) => {
                let _ = reply.send(writer.recut(core, rebuilt));
            }
            Control::Role(role, reply) => {
                let _ = reply.send(writer.set_role(core, role));
            }
            Control::RetryTruncation(reply) => {
                let _ = reply.send(writer.retry_truncation(core));
            }
            Control::WatchKey(watch, reply) => {
                writer.key_watches.add(watch);
                let _ = reply.send(());
            }
            Control::Thaw(reply) => {
                writer.thaw(core);
                let _ = reply.send(());
            }
            Control::Flush(reply) => writer.flush(core, reply),
            Control::Sync(reply) => writer.sync(core, reply),
            Control::Settings(settings, reply) => {
                writer.set_settings(core, settings);
                let _ = reply.send(());
            }
            Control::DeferSyncs(reserved, reply) => {
                writer.defer_syncs(core, reserved);
                let _ = reply.send(());
            }
            Control::SkipTo(end, reply) => writer.skip_to(core, end, reply),
            Control::Remove(reply) => {
                shared.set_status(Status::Removed);
                writer.fail_all(core, PartitionError::Removed);
                writer.leave_journal(core);
                core.cache.lock().remove(&shared, &core.metrics);
                core.checkpoint_due = Some(core.checkpoint.remove(shared.id, core.now));
                core.points.track(slot, 0);
                if let Some(place) = self.writers.get_mut(slot) {
                    *place = None;
                    self.free.push(slot);
                }
                let _ = reply.send(());
            }
            Control::Open(..) => {}
        }
    }

    fn open(
        &mut self,
        shared: Arc<SharedPartition>,
        active: Option<Active>,
        settings: PartitionSettings,
        role: Role,
    ) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.writers.push(None);
            self.writers.len() - 1
        });
        shared.slot.store(slot, Ordering::Release);
        let unsaved = active.as_ref().map_or(0, |active| {
            self.core.note_synced(shared.id, active);
            active.position - active.saved_position
        });
        self.core.points.track(slot, unsaved);
        self.opened += 1;
        let writer = Writer::new(shared, slot, self.opened, settings, role, active);
        if let Some(place) = self.writers.get_mut(slot) {
            *place = Some(Box::new(writer));
        }
    }

    fn run_due_timers(&mut self) {
        let now = self.core.now;
        while let Some(slot) = self.core.syncs.pop_due(now) {
            if let Some(Some(writer)) = self.writers.get_mut(slot) {
                writer.interval_over(&mut self.core);
            }
        }
        self.end_intervals();

        if self.core.space.next_check().is_some_and(|due| due <= now) {
            self.core.space.begin(&self.core.env, now, 0);
        }
        if self.core.checkpoint_due.is_some_and(|due| due <= now) {
            self.core.checkpoint_due = self.core.checkpoint.write_if_due(now);
        }
    }

    /// Begins the next recovery point that is due.
    fn begin_recovery_point(&mut self) {
        if self.core.health.has_failed() {
            return;
        }
        let Some(slot) = self.core.points.next() else {
            return;
        };
        match self.writers.get_mut(slot) {
            Some(Some(writer)) => writer.begin_point(&mut self.core),
            Some(None) | None => self.core.points.track(slot, 0),
        }
    }

    /// Stops acknowledging permanently. After a failed sync, the fate of the data since the
    /// previous sync is unknown, and the next sync may succeed without writing that data.
    fn fail(&mut self, failure: ShardFailure) {
        if !self.core.health.fail(&failure) {
            return;
        }
        let shard = self.core.health.shard;
        tracing::error!(shard, %failure, "the I/O shard has failed and no longer acknowledges appends");
        self.core.metrics.shard_failed.inc();
        for writer in self.writers.iter_mut().flatten() {
            writer.fail_all(&mut self.core, PartitionError::ShardFailed);
            writer.shared.wake();
        }
        let cuts = self.core.syncs.cuts.drain(..).map(|(_, reply)| reply);
        for reply in cuts.chain(self.rounds.cutting.drain(..)) {
            let _ = reply.send(Err(PartitionError::ShardFailed));
        }
        self.core
            .send_event(LogEvent::ShardFailed { shard, failure });
    }

    /// Syncs everything, and writes the files that let the next start trust the segments.
    async fn shut_down(&mut self) -> Result<(), LogError> {
        if !self.sync_all().await {
            return Err(LogError::NotClean);
        }

        let path = paths::ring(&self.core.options.dir, self.core.health.shard);
        self.close_journal().await.map_err(LogError::io(path))?;

        self.core.points.settle().await;
        let mut drafts = Vec::new();
        let mut bytes = 0;
        let mut clean = true;
        for writer in self.writers.iter_mut().flatten() {
            writer.fail_all(&mut self.core, PartitionError::Closed);
            clean &= writer.shared.status() == Status::Open;
            let draft = writer.unsaved_draft(&self.core);
            bytes += draft.as_ref().map_or(0, PointDraft::size_bytes);
            drafts.extend(draft);
            if bytes >= POINT_BYTES_MAX {
                bytes = 0;
                self.core.save_points(std::mem::take(&mut drafts)).await;
            }
        }
        self.core.save_points(drafts).await;

        if clean {
            Ok(())
        } else {
            Err(LogError::NotClean)
        }
    }
}

/// Returns the writer of `shared`, if still at `slot`.
fn find<'a>(
    writers: &'a mut [Option<Box<Writer>>],
    slot: usize,
    shared: &Arc<SharedPartition>,
) -> Option<&'a mut Writer> {
    let writer = writers.get_mut(slot)?.as_deref_mut()?;
    Arc::ptr_eq(&writer.shared, shared).then_some(writer)
}

async fn poll_timer(timer: &mut Timer) {
    match timer {
        Some((_, sleep)) => sleep.await,
        None => pending().await,
    }
}
