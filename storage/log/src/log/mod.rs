//! The log of a node: shards, partitions, start and stop.

mod removal;

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use mainstem_env::{BoxFuture, Env};
use mainstem_record::PartitionId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc};
use twox_hash::XxHash3_64;

use crate::{
    descriptors::PatientFs,
    directory::{leave_mark, paths, prepare, space::SpaceAlarm, trash},
    error::LogError,
    event::{EVENTS_MAX, LogEvent, ShardHealth},
    integrity::{
        damage::{Damage, Damages},
        upkeep::{self, ScrubState},
    },
    journal::{Overlap, RING_BYTES_MAX, RING_BYTES_MIN, replay},
    metrics::Metrics,
    options::LogOptions,
    partition::{
        Partition, Tools,
        change_feed::ChangeFeed,
        run_to_completion,
        shared::{PartitionState, SharedPartition, Status},
        spec::{OnLoss, OpenOptions, PartitionSpec},
    },
    producer_state::ProducerExpiry,
    recovery::{
        RecoverOptions, Recovered, checkpoint::Checkpoint, directory, progress::Progress, recover,
        salvage,
    },
    segment::{
        file_pool::Pool, labels::Labels, open_files::Files, tail_cache::ShardCache,
        tail_share::TailPool,
    },
    select::Selector,
    shard::{
        Shard, ShardCore,
        activity::ShardActivity,
        inbox::{Control, Health, Inbox},
    },
};

/// The most threads that read files concurrently.
const READERS_MAX: usize = 64;

/// The log of a node. Cheap to clone.
#[derive(Clone)]
pub struct Log {
    inner: Arc<LogInner>,
}

/// A handle that does not keep the log alive.
pub(crate) struct WeakLog(Weak<LogInner>);

struct LogInner {
    tools: Tools,
    shards: Vec<Inbox>,
    /// The tail cache of each shard.
    tail_caches: Vec<Arc<Mutex<ShardCache>>>,
    /// The file system of `tools`.
    fs: Arc<PatientFs>,
    partitions: RwLock<HashMap<PartitionId, Entry>>,
    /// As in [`RecoverOptions`].
    dirs: Arc<RwLock<()>>,
    checkpoint: Arc<Checkpoint>,
    events: mpsc::Sender<LogEvent>,
    /// True if the previous run ended with a clean stop.
    clean: bool,
    progress: Arc<Progress>,
    run_id: u128,
    closed: AtomicBool,
    scrub: Arc<ScrubState>,
    trash: Arc<trash::TrashAges>,
    selector: Selector,
}

enum Entry {
    /// The partition is being opened or removed.
    Busy,
    Open(Partition),
}

/// A claim on a partition's entry in the map. Dropping an unfilled reservation frees the entry.
struct Reservation<'a> {
    inner: &'a LogInner,
    id: PartitionId,
    filled: bool,
}

// === impl Log ===

impl Log {
    /// Starts the log with no partition open, creating the directory if necessary. The receiver
    /// delivers the events on which the owner should act.
    ///
    /// # Errors
    /// [`LogError`].
    pub fn start(
        env: Env,
        options: LogOptions,
        metrics_registry: &prometheus::Registry,
    ) -> BoxFuture<'_, Result<(Self, mpsc::Receiver<LogEvent>), LogError>> {
        Box::pin(Self::start_in(env, options, metrics_registry, false))
    }

    /// Starts the log like [`Log::start`], in a directory that an earlier start created. A missing
    /// directory is not recreated.
    ///
    /// # Errors
    /// [`LogError::Lost`], with nothing changed, or any other [`LogError`].
    pub fn start_existing(
        env: Env,
        options: LogOptions,
        metrics_registry: &prometheus::Registry,
    ) -> BoxFuture<'_, Result<(Self, mpsc::Receiver<LogEvent>), LogError>> {
        Box::pin(Self::start_in(env, options, metrics_registry, true))
    }

    async fn start_in(
        env: Env,
        options: LogOptions,
        metrics_registry: &prometheus::Registry,
        must_exist: bool,
    ) -> Result<(Self, mpsc::Receiver<LogEvent>), LogError> {
        if options.shards == 0 {
            return Err(LogError::Options("the log needs at least one I/O shard"));
        }
        let journal = options.journal_bytes;
        if journal != 0 && !(RING_BYTES_MIN..=RING_BYTES_MAX).contains(&journal) {
            return Err(LogError::Options("the journal size is out of range"));
        }

        let metrics = Metrics::register(metrics_registry)?;
        let options = Arc::new(options);
        let fs = PatientFs::new(&env);
        let env = env.with_fs(fs.clone());

        let (clean_run, checkpoint) = prepare(&env, &options, must_exist).await?;
        let checkpoint = Arc::new(checkpoint);
        replay(&env, &options, &checkpoint).await?;
        let overlap = Overlap::choose(&env, &options).await;

        let files = Arc::new(Files::new(
            &env,
            // The other half is for active segments.
            options.open_files_max / 2,
            options.index_interval_bytes,
            expiry_ms(&options),
        ));
        let pool = Pool::new(env.clone(), options.open_files_max.div_ceil(2));
        fs.reclaim_from(&files, &pool);

        let alarm = SpaceAlarm::new(&options, metrics.out_of_space.disk.clone());
        let tools = Tools {
            alarm: Arc::new(alarm),
            damages: Arc::new(Damages::new(metrics.damaged_segments.clone())),
            checkpoint: checkpoint.clone(),
            producer_expiry: ProducerExpiry::new(env.clock.clone(), expiry_ms(&options)),
            overlap: Arc::new(overlap),
            env,
            options,
            files,
            pool,
            metrics,
            newly_sealed: Arc::default(),
            change_feeds: Arc::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        };

        let env = &tools.env;
        let options = &tools.options;
        let run_id = u128::from_be_bytes(env.random_uuid());
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let scrub = Arc::new(ScrubState::load(&*env.fs, paths::scrub(&options.dir)));

        let mut shards = Vec::with_capacity(options.shards);
        let mut tail_caches = Vec::with_capacity(options.shards);
        let tail_pool = TailPool::default();
        for shard in 0..options.shards {
            let (health, reports) = Health::new(shard);
            let (inbox, messages) = Inbox::new(env, options, health.clone());
            let core = ShardCore::new(
                &tools,
                health,
                events.clone(),
                checkpoint.clone(),
                tail_pool.clone(),
            );
            tail_caches.push(core.cache.clone());
            let run = Shard::new(core, messages, reports, inbox.hw_updates().clone()).run();
            env.tasks
                .may_block("log-shard", shard, Box::pin(run))
                .map_err(LogError::io(&options.dir))?;
            shards.push(inbox);
        }

        let selector = Selector::new(env.clone(), options, tools.metrics.labels.clone());
        let inner = LogInner {
            tools,
            shards,
            tail_caches,
            fs,
            partitions: RwLock::default(),
            dirs: Arc::default(),
            checkpoint,
            events,
            clean: clean_run.is_some(),
            progress: Arc::default(),
            run_id,
            closed: AtomicBool::new(false),
            scrub,
            trash: Arc::default(),
            selector,
        };

        let inner = Arc::new(inner);
        let log = Self { inner };
        if log.inner.tools.options.scrub_bytes_per_second > 0 {
            log.start_upkeep();
        }
        Ok((log, receiver))
    }

    /// Starts building dictionaries of `labels` for sealed segments, so that the [`Selector`] can
    /// look up records. Only the first call has an effect.
    pub fn set_labels(&self, labels: Arc<dyn Labels>) {
        let is_first = self.inner.selector.set_labels(labels);
        if is_first && self.inner.tools.options.scrub_bytes_per_second == 0 {
            self.start_upkeep();
        }
    }

    /// Replaces [`LogOptions::producer_expiry`] for the producers of all partitions, from each
    /// producer's next batch on. Transient QoS 2 sessions keep the original option, on which the
    /// retry of a will relies.
    pub fn set_producer_expiry_ms(&self, expiry_ms: i64) {
        self.inner.tools.producer_expiry.set(expiry_ms);
    }

    /// Returns the indexes and caches for reads that select records by label.
    pub fn selector(&self) -> &Selector {
        &self.inner.selector
    }

    fn start_upkeep(&self) {
        let log = WeakLog(Arc::downgrade(&self.inner));
        let env = &self.inner.tools.env;
        let newly_sealed = self.inner.tools.newly_sealed.clone();
        let upkeep = upkeep::run(env.clone(), log, newly_sealed, self.change_feed());
        env.spawn("log-upkeep", upkeep);
    }

    /// Frees the idle entries of the caches, and the entries for which the node's memory has no
    /// room any more.
    pub(crate) fn trim_caches(&self) {
        let tools = self.tools();
        self.inner.selector.expire();
        tools.files.trim();
        for cache in &self.inner.tail_caches {
            cache.lock().trim(tools.env.now(), &tools.metrics);
        }
    }

    pub(crate) fn tools(&self) -> &Tools {
        &self.inner.tools
    }

    pub(crate) fn scrub_state(&self) -> &Arc<ScrubState> {
        &self.inner.scrub
    }

    /// Returns true until the log is closed.
    pub(crate) fn is_open(&self) -> bool {
        !self.inner.closed.load(Ordering::Acquire)
    }

    /// Sends an event to the owner. The event is dropped if the queue is full.
    pub(crate) fn send_event(&self, event: LogEvent) {
        let _ = self.inner.events.try_send(event);
    }

    /// Opens a partition, creating a new one or recovering an existing one. Many partitions may be
    /// opened concurrently. A partition that is corrupt below the synced point is opened read-only,
    /// and [`LogEvent::PartitionFailed`] gives the reason.
    ///
    /// # Errors
    /// [`LogError::AlreadyOpen`], [`LogError::Chain`], [`LogError::Io`], [`LogError::Closed`],
    /// [`LogError::ActiveSegmentLost`].
    pub fn open_partition(
        &self,
        spec: PartitionSpec,
        open: OpenOptions,
    ) -> BoxFuture<'_, Result<Partition, LogError>> {
        Box::pin(async move {
            let log = self.clone();
            self.run_to_completion("log-open", async move { log.open(spec, open).await })
                .await
        })
    }

    /// Runs `work` to completion even if the caller stops waiting. Otherwise a second operation
    /// could reach the files of a half-finished one.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, LogError>> + Send + 'static,
    ) -> Result<T, LogError> {
        let env = &self.inner.tools.env;
        run_to_completion(env, name, work)
            .await
            .unwrap_or(Err(LogError::Closed))
    }

    async fn open(&self, spec: PartitionSpec, open: OpenOptions) -> Result<Partition, LogError> {
        let inner = &*self.inner;
        if inner.closed.load(Ordering::Acquire) {
            return Err(LogError::Closed);
        }

        let id = spec.id;
        let name = spec.name.clone();
        let Some(mut reservation) = inner.reserve(id) else {
            return Err(LogError::AlreadyOpen(name));
        };

        let settings = spec.settings;
        let role = spec.role;
        let dir = paths::partition(&inner.tools.options.dir, id);
        let inbox = inner.shard_of(id).ok_or(LogError::Closed)?;
        let recover_options = inner.recover_options(&spec, open, inbox);

        let recover_dir = dir.clone();
        let checkpoint = inner.checkpoint.clone();
        let env = &inner.tools.env;
        let mut parents = directory::create(env, &recover_options, &dir, &spec).await?;
        let recovering = env.blocking("log-recover", move || {
            if let Some(last) = spec.segments.last() {
                checkpoint.leave_before(&*recover_options.fs, id, last);
            }
            let recovered = recover(&recover_options, &recover_dir, &spec)?;
            // An earlier checkpoint write may have lacked the space that recovery has freed.
            checkpoint.write_if_left(&*recover_options.fs);
            if let Some(active) = &recovered.active
                && open.on_loss == OnLoss::Salvage
            {
                salvage::save_point(&recover_options, &checkpoint, id, active)?;
            }
            Ok::<_, LogError>(recovered)
        });

        let (synced, recovered) = tokio::join!(parents.sync(env), recovering);
        synced?;
        let recovered = recovered.ok_or(LogError::Closed)??;
        let Recovered {
            chain,
            active,
            ends,
            dedupe,
            damaged,
            failure,
            needs_producer_state,
            dropped_end,
        } = recovered;

        let status = match failure {
            Some(_) => Status::Failed,
            None => Status::Open,
        };
        let state = PartitionState {
            ends,
            status,
            dropped_end,
        };

        let feeds = inner.tools.change_feeds.clone();
        let shared = SharedPartition::new(id, name, dir, state, chain, dedupe, feeds);
        let shared = Arc::new(shared);
        shared
            .needs_producer_state
            .store(needs_producer_state, Ordering::Release);

        inbox
            .ask(&shared, |reply| {
                Control::Open(active.map(Box::new), settings, role, reply)
            })
            .await
            .map_err(|_| LogError::Closed)?;

        let partition = Partition::new(shared, inbox.clone(), inner.tools.clone());
        reservation.fill(partition.clone());
        inner.tools.change_feeds.add(id);

        for (segment, kind) in damaged {
            inner.tools.damages.note(id, &segment, kind);
        }
        if let Some(failure) = failure {
            let event = LogEvent::PartitionFailed {
                partition: id,
                failure,
            };
            // If the event is dropped, the partition's status still shows the failure.
            let _ = inner.events.try_send(event);
        }

        Ok(partition)
    }

    /// Returns the bytes of batches that partition recovery has scanned since the start.
    pub fn scanned_bytes(&self) -> u64 {
        self.inner.progress.scanned_bytes()
    }

    /// Returns the partition, or `None` if the partition is not open.
    pub fn partition(&self, id: PartitionId) -> Option<Partition> {
        match self.inner.partitions.read().get(&id) {
            Some(Entry::Open(partition)) => Some(partition.clone()),
            Some(Entry::Busy) | None => None,
        }
    }

    /// Returns all open partitions, in no particular order.
    pub fn partitions(&self) -> Vec<Partition> {
        let partitions = self.inner.partitions.read();
        partitions
            .values()
            .filter_map(|entry| match entry {
                Entry::Open(partition) => Some(partition.clone()),
                Entry::Busy => None,
            })
            .collect()
    }

    /// Creates a feed of the partitions that change, which begins with all open partitions.
    pub fn change_feed(&self) -> ChangeFeed {
        let feed = self.inner.tools.change_feeds.subscribe();
        feed.add_all(self.partitions().iter().map(Partition::id));
        feed
    }

    /// Returns the segments that are known to be missing or corrupt, ordered by partition and
    /// offset.
    pub fn damages(&self) -> Vec<Damage> {
        self.inner.tools.damages.all()
    }

    /// Waits for the next check that finds less than four times [`LogOptions::low_space_bytes`]
    /// free. The log checks while appends arrive or are rejected.
    pub async fn wait_until_space_is_scarce(&self) {
        self.inner.tools.alarm.wait_until_scarce().await;
    }

    /// Returns the approximate bytes that leaders and followers have appended since the start.
    pub fn appended_bytes(&self) -> u64 {
        self.inner.tools.alarm.appended_bytes()
    }

    /// Waits until [`Log::appended_bytes`] has reached `total`.
    pub async fn wait_until_appended(&self, total: u64) {
        self.inner.tools.alarm.wait_until_appended(total).await;
    }

    /// Names in `mainstem_log_out_of_space` the topics whose appends are rejected before the disk is
    /// full.
    pub fn show_held_topics(&self, names: &[String]) {
        self.inner.tools.metrics.out_of_space.show_topics(names);
    }

    /// Writes the [`crate::Ack::Deferrable`] appends that wait, and lets later ones wait for the next
    /// call, but at most for `next_within`. So all shards write at the same moment.
    pub fn end_deferral(&self, next_within: std::time::Duration) {
        for inbox in &self.inner.shards {
            inbox.pass(next_within);
        }
    }

    /// Returns the health of each shard.
    pub fn health(&self) -> Vec<ShardHealth> {
        self.inner
            .shards
            .iter()
            .map(|inbox| inbox.health().report())
            .collect()
    }

    /// Returns the I/O activity of each shard so far. While the log waits for a file descriptor, no
    /// operation counts as in flight, because the disk is not what holds it up.
    pub fn activity(&self) -> Vec<ShardActivity> {
        let mut activity: Vec<_> = self
            .inner
            .shards
            .iter()
            .map(|inbox| inbox.health().activity.report())
            .collect();
        if self.inner.fs.is_waiting() {
            for counts in activity.iter_mut().flat_map(|shard| &mut shard.io) {
                counts.begun = counts.ended;
            }
        }
        activity
    }

    /// Stops accepting appends, writes and syncs the accepted appends, and leaves a mark that lets
    /// the next start trust the files. Reads remain possible.
    ///
    /// # Errors
    /// [`LogError::NotClean`] if a shard or partition has failed, or [`LogError::Io`]. After
    /// either, the next start scans the files. [`LogError::Closed`] if the log is already closed.
    pub fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            let inner = &*self.inner;
            if inner.closed.swap(true, Ordering::AcqRel) {
                return Err(LogError::Closed);
            }

            let mut result = Ok(());
            for shard in &inner.shards {
                let closed = shard.close().await;
                result = result.and(closed);
            }
            result?;

            let fs = inner.tools.env.fs.clone();
            let dir = inner.tools.options.dir.clone();
            let checkpoint = inner.checkpoint.clone();
            let run_id = inner.run_id;
            let error_path = dir.clone();
            inner
                .tools
                .env
                .blocking("log-close", move || {
                    // The shards have emptied all rings.
                    checkpoint.take_rings();
                    checkpoint.close(&*fs)?;
                    leave_mark(&*fs, &dir, run_id)
                })
                .await
                .ok_or(LogError::Closed)?
                .map_err(LogError::io(error_path))
        })
    }
}

// === impl WeakLog ===

impl WeakLog {
    pub(crate) fn upgrade(&self) -> Option<Log> {
        self.0.upgrade().map(|inner| Log { inner })
    }
}

// === impl LogInner ===

impl LogInner {
    /// Claims a partition. Returns `None` if the partition is open, or is being opened or removed.
    fn reserve(&self, id: PartitionId) -> Option<Reservation<'_>> {
        let mut partitions = self.partitions.write();
        if partitions.contains_key(&id) {
            return None;
        }
        partitions.insert(id, Entry::Busy);
        Some(Reservation {
            inner: self,
            id,
            filled: false,
        })
    }

    fn shard_of(&self, id: PartitionId) -> Option<&Inbox> {
        self.shards.get(shard_number(id, self.shards.len()))
    }

    fn recover_options(
        &self,
        spec: &PartitionSpec,
        open: OpenOptions,
        inbox: &Inbox,
    ) -> RecoverOptions {
        let options = &self.tools.options;
        RecoverOptions {
            partition: spec.name.clone(),
            fs: self.tools.env.fs.clone(),
            pool: self.tools.pool.for_shard(inbox.health().clone()),
            wall_ms: self.tools.env.wall_ms(),
            index_interval: options.index_interval_bytes,
            expiry_ms: expiry_ms(options),
            decompressed_bytes_max: options.decompressed_bytes_max,
            open,
            clean: self.clean,
            log_dir: options.dir.clone(),
            progress: self.progress.clone(),
            synced: self.checkpoint.get(spec.id),
            is_checkpoint_incomplete: self.checkpoint.is_incomplete(),
            is_journal_lost: self.checkpoint.is_journal_lost(),
            dirs: self.dirs.clone(),
        }
    }
}

// === impl Reservation ===

impl Reservation<'_> {
    fn fill(&mut self, partition: Partition) {
        let mut partitions = self.inner.partitions.write();
        partitions.insert(self.id, Entry::Open(partition));
        self.filled = true;
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if !self.filled {
            self.inner.partitions.write().remove(&self.id);
        }
    }
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log")
            .field("dir", &self.inner.tools.options.dir)
            .field("shards", &self.inner.shards.len())
            .finish_non_exhaustive()
    }
}

/// Returns the shard of a partition. A topic's partitions get consecutive shards, so that they use as
/// many as possible.
///
/// The result must not change while the log runs, because replay needs all entries of a partition in
/// one journal. A start replays and empties all journals first, so it may differ from the last run's.
pub(crate) fn shard_number(id: PartitionId, shards: usize) -> usize {
    let first = XxHash3_64::oneshot(id.topic.0.as_bytes()) % shards as u64;
    (first as usize + id.index.0.unsigned_abs() as usize) % shards
}

// === start and stop ===

pub(crate) fn expiry_ms(options: &LogOptions) -> i64 {
    i64::try_from(options.producer_expiry.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mainstem_record::{PartitionIndex, TopicId};
    use uuid::Uuid;

    use super::*;

    fn shard_among_16(topic: u128, index: i32) -> usize {
        let id = PartitionId {
            topic: TopicId(Uuid::from_u128(topic)),
            index: PartitionIndex(index),
        };
        shard_number(id, 16)
    }

    #[test]
    fn the_partitions_of_a_topic_and_the_first_ones_of_many_topics_use_all_shards() {
        for topic in 1..20 {
            let shards: BTreeSet<_> = (0..16).map(|index| shard_among_16(topic, index)).collect();
            assert_eq!(shards.len(), 16);
        }

        let shards: BTreeSet<_> = (1..200).map(|topic| shard_among_16(topic, 0)).collect();
        assert_eq!(shards.len(), 16);
    }
}
