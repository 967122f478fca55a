//! The task that tracks the segments that are missing or corrupt locally, and schedules their
//! copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use mainstem_env::MemoryKind;
use mainstem_log::{CHUNK_BYTES, DamageKind, Moved, Partition, PartitionError};
use mainstem_metadata::{Image, PartitionRecord, SegmentCopy};
use mainstem_record::{PartitionId, SegmentId};
use tokio::sync::mpsc;

use super::{
    Repair, RepairHost, RepairInner,
    copier::NotCopied,
    plan::{PartitionView, RepairStep, WantedSegment},
    tail::FetchGuard,
};

/// The maximum number of concurrent copies.
const COPIES_MAX: usize = 4;
/// The interval at which the worker checks for corrupt segments and retries failures.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The first pause before a segment is tried again. The pause doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The longest pause for a corrupt segment. Each attempt reads the whole segment, and the sound
/// parts are served meanwhile.
const REBUILD_BACKOFF_MAX: Duration = Duration::from_secs(600);

/// The worker's state, which is rebuilt from the image and the logs after a restart.
pub(super) struct Worker<H: RepairHost> {
    repair: Repair<H>,
    changed: Arc<Moved>,
    /// The missing segments, by partition.
    wanted: BTreeMap<PartitionId, Vec<WantedSegment>>,
    running: BTreeSet<SegmentId>,
    failed: BTreeMap<SegmentId, RetryState>,
    /// The segments whose local file was checked and is not a complete copy.
    looked_at: BTreeSet<SegmentId>,
    /// The segments that are complete and synced locally, and that the metadata does not list as
    /// such yet.
    synced: BTreeMap<PartitionId, BTreeSet<SegmentId>>,
    /// The segments that have left `synced` because the metadata lists them, for as long as they
    /// stay listed.
    listed: BTreeMap<PartitionId, BTreeSet<SegmentId>>,
    damaged: BTreeMap<PartitionId, BTreeMap<SegmentId, DamageKind>>,
    /// The segments passed to [`Repair::request`] between the last two checks.
    requested: BTreeMap<PartitionId, SegmentId>,
    /// The image whose brokers all partitions were last planned with.
    brokers_of: Arc<Image>,
    /// True if a partition has been planned with other brokers since. The brokers may be back in
    /// their former state by the next check, as after a short fence.
    has_seen_other_brokers: bool,
    done: (mpsc::Sender<CopyOutcome>, mpsc::Receiver<CopyOutcome>),
}

/// The retry state of a segment whose copy has failed.
struct RetryState {
    times: u32,
    again: Duration,
}

/// The outcome of a copy.
struct CopyOutcome {
    wanted: WantedSegment,
    result: Result<(), NotCopied>,
    /// True if the local file was checked and is not a complete copy.
    looked: bool,
}

// === impl Worker ===

impl<H: RepairHost> Worker<H> {
    pub(super) fn new(repair: Repair<H>) -> Self {
        let changed = repair.inner.host.watch();
        Self {
            brokers_of: repair.inner.host.image(),
            has_seen_other_brokers: false,
            repair,
            changed,
            wanted: BTreeMap::new(),
            running: BTreeSet::new(),
            failed: BTreeMap::new(),
            looked_at: BTreeSet::new(),
            synced: BTreeMap::new(),
            listed: BTreeMap::new(),
            damaged: BTreeMap::new(),
            requested: BTreeMap::new(),
            done: mpsc::channel(COPIES_MAX),
        }
    }

    pub(super) async fn run(mut self) {
        let env = self.repair.inner.env.clone();
        let mut look = std::pin::pin!(env.sleep_until_tick(LOOK_EVERY));
        loop {
            let mut due = self.next_due().map(|due| {
                let wait = due.saturating_sub(env.now());
                Box::pin(env.sleep(wait))
            });
            let ids = tokio::select! {
                biased;
                Some(done) = self.done.1.recv() => self.over(done),
                ids = self.changed.next() => ids,
                () = when(&mut due) => BTreeSet::new(),
                () = &mut look => {
                    look.set(env.sleep_until_tick(LOOK_EVERY));
                    self.repair.inner.sweep_staged().await;
                    self.repair.inner.sweep_remnants();
                    self.forget_unwanted();
                    let mut ids = self.look_for_damage();
                    ids.extend(self.look_at_brokers());
                    self.requested = std::mem::take(&mut *self.repair.inner.requested.lock());
                    ids.extend(self.requested.keys());
                    ids
                }
            };
            for id in ids {
                self.look_at(id).await;
            }
            self.begin();
        }
    }

    /// Returns all partitions if brokers have joined, left or begun to drain, or if the restore
    /// state has changed. A partition's record does not change when that happens to a broker that
    /// holds only the partition's history. The record does not change at the end of a restore
    /// either, after which a segment without a copy is lost.
    fn look_at_brokers(&mut self) -> Vec<PartitionId> {
        let image = self.repair.inner.host.image();
        let before = std::mem::replace(&mut self.brokers_of, image.clone());
        let has_seen_other_brokers = std::mem::take(&mut self.has_seen_other_brokers);
        let has_same_brokers = !has_seen_other_brokers && image.has_same_brokers(&before);
        if has_same_brokers && image.restore == before.restore {
            Vec::new()
        } else {
            image.partitions().map(|(id, ..)| id).collect()
        }
    }

    /// Returns the partitions that have corrupt segments, or had some at the last check.
    fn look_for_damage(&mut self) -> BTreeSet<PartitionId> {
        let mut damaged: BTreeMap<PartitionId, BTreeMap<_, _>> = BTreeMap::new();
        for damage in self.repair.inner.log.damages() {
            let of = damaged.entry(damage.partition).or_default();
            of.insert(damage.segment, damage.kind);
        }
        let is_damaged =
            |id: &SegmentId| damaged.values().any(|segments| segments.contains_key(id));
        self.repair.inner.not_rebuilt.lock().retain(is_damaged);
        let before = std::mem::replace(&mut self.damaged, damaged);
        // Known corruption is included too, because its report may have been lost.
        let now = self.damaged.keys().copied();
        now.chain(before.into_keys()).collect()
    }

    /// Plans the repair of a partition, and reports the copies that have become complete.
    async fn look_at(&mut self, id: PartitionId) {
        let before = self.wanted.remove(&id).unwrap_or_default();
        let spare_at = self.repair.inner.env.now() + self.repair.inner.offline_max;
        let host = self.repair.inner.host.clone();
        let image = host.image();
        let found = image.topic_by_id(id.topic).zip(image.partition(id));
        let (Some((topic, record)), Some(log)) = (found, host.log(id)) else {
            self.synced.remove(&id);
            self.listed.remove(&id);
            self.show_missing();
            return;
        };

        self.has_seen_other_brokers |= !image.has_same_brokers(&self.brokers_of);
        self.look_for_unlisted(id, record);
        self.report_synced(&image, &log);

        let segments = log.segments();
        let sound = BTreeMap::new();
        let view = PartitionView {
            image: &image,
            me: host.me(),
            id,
            topic,
            record,
            needs_history: topic.is_tiered() || host.is_compacted(topic),
            requested: self.requested.get(&id).copied(),
            segments: &segments,
            damaged: self.damaged.get(&id).unwrap_or(&sound),
        };

        for sealed in view.undated() {
            log.tell_max_timestamp(sealed.id, sealed.max_timestamp);
        }
        for copy in view.newly_corrupt() {
            host.mark_corrupt(copy);
        }

        let steps = view.steps();
        let mut wanted = Vec::new();
        for step in steps {
            match step {
                // The metadata is about to learn that the segment is repaired.
                RepairStep::Copy(new) if self.is_repaired(&new) => {}
                RepairStep::Copy(mut new) => {
                    if new.is_spare {
                        let known = before
                            .iter()
                            .find(|known| known.segment == new.segment)
                            .filter(|known| known.is_spare);
                        new.not_before = known.map_or(spare_at, |known| known.not_before);
                    }
                    wanted.push(new);
                }
                RepairStep::RemoveComplete(copy) => {
                    tracing::error!(
                        partition = %image.partition_name(id), segment = %copy.segment,
                        "local segment replica is missing or unreadable; removing it from the \
                         complete replicas"
                    );
                    host.remove_complete(copy);
                }
                RepairStep::Discard(copy) => {
                    self.deleted(id, copy.segment, log.remove_copy(copy.segment).await);
                    // A proposal to add the copy may still be in flight (R34).
                    host.remove_complete(copy);
                }
                // The metadata is about to list the copy, and the controller then releases it
                // again.
                RepairStep::Release(segment) if self.is_being_added(id, segment) => {}
                RepairStep::Release(segment) => {
                    self.deleted(id, segment, log.delete_copy(segment).await);
                }
            }
        }

        if !wanted.is_empty() {
            self.wanted.insert(id, wanted);
        }
        self.repair.fetch_producer_state(id);
        self.show_missing();
    }

    fn is_being_added(&self, id: PartitionId, segment: SegmentId) -> bool {
        let synced = self.synced.get(&id);
        self.running.contains(&segment)
            || synced.is_some_and(|segments| segments.contains(&segment))
    }

    fn is_repaired(&self, wanted: &WantedSegment) -> bool {
        let synced = self.synced.get(&wanted.partition);
        wanted.is_corrupt
            && synced.is_some_and(|segments| segments.contains(&wanted.segment))
            && !self.repair.inner.is_corrupt_here(wanted.segment)
    }

    fn deleted(
        &mut self,
        id: PartitionId,
        segment: SegmentId,
        outcome: Result<(), PartitionError>,
    ) {
        if let Err(error) = outcome {
            let partition = self.repair.inner.host.image().partition_name(id);
            tracing::warn!(%partition, %segment, %error, "failed to delete segment replica");
            return;
        }
        // The segment counts as missing from here on, and its replacement is not corrupt.
        self.changed.add(id);
        self.forget_damage(id, segment);
    }

    fn forget_damage(&mut self, id: PartitionId, segment: SegmentId) {
        if let Some(damaged) = self.damaged.get_mut(&id) {
            damaged.remove(&segment);
        }
        self.repair.inner.not_rebuilt.lock().remove(&segment);
    }

    /// Stops reporting a lack of room for the segments that are no longer wanted.
    fn forget_unwanted(&self) {
        let mut without_room = self.repair.inner.without_room.lock();
        if without_room.is_empty() {
            return;
        }

        let wanted = self.wanted.values().flatten();
        let segments: BTreeSet<SegmentId> = wanted.map(|wanted| wanted.segment).collect();
        without_room.retain(|segment| segments.contains(segment));
    }

    fn show_missing(&self) {
        let missing = self.wanted.values().map(Vec::len).sum::<usize>();
        let gauge = &self.repair.inner.metrics.missing;
        gauge.set(i64::try_from(missing).unwrap_or(i64::MAX));
    }

    /// Schedules a new report for repaired copies that the metadata no longer lists. The removal of
    /// the replaced copy may be applied after the repair (R34).
    fn look_for_unlisted(&mut self, id: PartitionId, record: &PartitionRecord) {
        let Some(listed) = self.listed.remove(&id) else {
            return;
        };
        let me = self.repair.inner.host.me();
        let own = record.segments.iter().filter(|segment| {
            listed.contains(&segment.id) && segment.replicas.contains(&me.broker)
        });
        for sealed in own {
            if sealed.complete.iter().any(|copy| copy.member() == me) {
                self.listed.entry(id).or_default().insert(sealed.id);
            } else if !self.repair.inner.is_corrupt_here(sealed.id) {
                self.synced.entry(id).or_default().insert(sealed.id);
            }
        }
    }

    /// Reports the complete local copies that the metadata does not yet list as durable (R32, R34).
    fn report_synced(&mut self, image: &Image, log: &Partition) {
        let host = &self.repair.inner.host;
        let id = log.id();
        let Some(synced) = self.synced.get_mut(&id) else {
            return;
        };

        let me = host.me();
        let record = image.partition(id);
        let here = log.segments();
        synced.retain(|segment| {
            let sealed = record
                .and_then(|record| record.segments.iter().find(|sealed| sealed.id == *segment));
            // The segment may have been deleted since, alone or with the partition.
            let is_held = here.iter().any(|local| local.id == *segment && local.held);
            if !is_held {
                return false;
            }
            let Some(sealed) = sealed else {
                return false;
            };

            let copy = SegmentCopy::of(image, id, sealed, me);
            match sealed.complete.iter().find(|copy| copy.member() == me) {
                Some(known) if known.durable && !known.corrupt => {
                    self.listed.entry(id).or_default().insert(*segment);
                    return false;
                }
                Some(_) => host.mark_durable(copy),
                None => host.add_complete(copy),
            }
            true
        });

        if synced.is_empty() {
            self.synced.remove(&id);
        }
    }

    /// Returns the earliest time at which a copy may begin, or zero if it may begin at once.
    fn due(&self, wanted: &WantedSegment) -> Duration {
        let failed = self.failed.get(&wanted.segment);
        failed.map_or(wanted.not_before, |failed| {
            failed.again.max(wanted.not_before)
        })
    }

    /// Returns the number of copies at a time, whose chunks take at most a quarter of the memory for
    /// replication.
    fn copies_max(&self) -> usize {
        let share = self
            .repair
            .inner
            .env
            .memory()
            .share(MemoryKind::Replication);
        (share.bytes_max() / 4 / CHUNK_BYTES as usize).clamp(1, COPIES_MAX)
    }

    /// Returns the time at which the next waiting copy is due, or `None` if no copy can begin.
    fn next_due(&self) -> Option<Duration> {
        if self.running.len() >= self.copies_max() {
            return None;
        }

        self.wanted
            .values()
            .flatten()
            .filter(|wanted| !self.running.contains(&wanted.segment))
            .map(|wanted| self.due(wanted))
            .min()
    }

    /// Begins the copies that are due, starting with the segments that have the fewest copies.
    fn begin(&mut self) {
        let now = self.repair.inner.env.now();
        while self.running.len() < self.copies_max() {
            let first = self
                .wanted
                .values()
                .flatten()
                .filter(|wanted| self.due(wanted) <= now && !self.running.contains(&wanted.segment))
                .min_by_key(|wanted| (wanted.copies, wanted.partition, wanted.base));
            let Some(wanted) = first.cloned() else {
                return;
            };

            self.running.insert(wanted.segment);
            let times = self.failed.get(&wanted.segment).map_or(0, |f| f.times);
            let looks = !self.looked_at.contains(&wanted.segment);
            let inner = self.repair.inner.clone();
            let done = self.done.0.clone();
            self.repair.spawn("copy segment", async move {
                let fetch_guard = FetchGuard::take(&inner, wanted.segment);
                let (result, looked) = match &fetch_guard {
                    Some(_) => obtain(&inner, &wanted, times, looks).await,
                    None => (Err(NotCopied::InFlight), false),
                };
                drop(fetch_guard);

                let done_with = CopyOutcome {
                    wanted,
                    result,
                    looked,
                };
                // The worker may be gone.
                let _ = done.send(done_with).await;
            });
        }
    }

    fn over(&mut self, done: CopyOutcome) -> BTreeSet<PartitionId> {
        let CopyOutcome {
            wanted,
            result,
            looked,
        } = done;
        let WantedSegment {
            partition, segment, ..
        } = wanted;
        self.running.remove(&segment);
        if looked {
            self.looked_at.insert(segment);
        }

        let lacks_room = matches!(
            &result,
            Err(NotCopied::Log(PartitionError::Io(
                io::ErrorKind::StorageFull
            )))
        );
        if lacks_room {
            self.repair.inner.without_room.lock().insert(segment);
        } else {
            self.repair.inner.without_room.lock().remove(&segment);
        }

        let metrics = &self.repair.inner.metrics;
        let image = self.repair.inner.host.image();
        match result {
            Ok(()) => {
                tracing::info!(
                    partition = %image.partition_name(partition), %segment, bytes = wanted.bytes,
                    "repaired segment replica"
                );
                metrics.copied.inc();
                self.failed.remove(&segment);
                self.looked_at.remove(&segment);
                self.forget_damage(partition, segment);
                self.synced.entry(partition).or_default().insert(segment);
            }
            Err(error) => {
                tracing::info!(
                    partition = %image.partition_name(partition), %segment, %error,
                    "failed to repair segment replica; retrying"
                );
                metrics.failed.inc();

                let failed = self.failed.entry(segment).or_insert(RetryState {
                    times: 0,
                    again: Duration::ZERO,
                });
                let doubled = BACKOFF_MIN * 2_u32.saturating_pow(failed.times.min(16));
                failed.times = failed.times.saturating_add(1);
                let has_begun = !matches!(
                    error,
                    NotCopied::Store(_) | NotCopied::InFlight | NotCopied::NotOpen
                );
                let mut max = BACKOFF_MAX;
                if wanted.is_corrupt && has_begun {
                    self.repair.inner.not_rebuilt.lock().insert(segment);
                    max = REBUILD_BACKOFF_MAX;
                }
                failed.again = self.repair.inner.env.now() + doubled.min(max);
            }
        }
        BTreeSet::from([partition])
    }
}

/// Obtains a segment by copying it from a holder, or else by verifying the local file if `looks` is
/// set, or else by a rebuild. Also returns [`CopyOutcome::looked`].
async fn obtain<H: RepairHost>(
    inner: &RepairInner<H>,
    wanted: &WantedSegment,
    times: u32,
    looks: bool,
) -> (Result<(), NotCopied>, bool) {
    if wanted.is_corrupt {
        if !inner.is_corrupt_here(wanted.segment)
            && let Some(log) = inner.host.log(wanted.partition)
            && Box::pin(log.verify_copy(wanted.segment)).await.is_ok()
        {
            return (Ok(()), false);
        }
        return (Box::pin(inner.rebuild(wanted)).await, false);
    }

    let mut result = inner.copy_segment(wanted, times as usize).await;
    let mut looked = false;
    if looks && let Err(NotCopied::NoSource | NotCopied::Ask { .. }) = &result {
        match inner.verify_own(wanted).await {
            Ok(true) => result = Ok(()),
            Ok(false) => looked = true,
            Err(error) => result = Err(error),
        }
    }
    if let Err(NotCopied::NoSource | NotCopied::Bad { .. }) = &result {
        result = Box::pin(inner.rebuild(wanted)).await;
    }

    let place = (wanted.partition, wanted.segment);
    match &result {
        Err(NotCopied::NoSource | NotCopied::NoIndex | NotCopied::Incomplete { .. }) => {
            Box::pin(inner.keep_remnant(place)).await;
        }
        Err(_) => {}
        Ok(()) => drop(inner.remnants.lock().remove(&place)),
    }
    (result, looked)
}

/// Awaits the future, or waits forever if there is none.
async fn when<F: Future + Unpin>(there: &mut Option<F>) -> F::Output {
    match there {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
