//! The cleaner, which chooses the next partition to compact and commits the compacted segments.
//!
//! The leader writes the new segment, other replicas copy that segment, the metadata commits the
//! replacement ([`Command::ReplaceSegments`]), and then each replica changes its chain. A crash
//! between two steps leaves either files that are removed later, or a commit that the next start
//! applies.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_config::TopicConfig;
use mainstem_env::Timeline;
use mainstem_log::{
    CompactError, CompactOptions, Compaction, Partition, ReadError, Replacement, SegmentInfo,
};
use mainstem_metadata::{
    ApplyError, Command, Image, PartitionRecord, ProposeError, ReplacementSegment,
};
use mainstem_record::{Member, Offset, PartitionId, SegmentId};
use mainstem_replication::TooFewCopies;

use super::{
    Maintenance, age_ms, dated, disk_share::DiskShare, metrics::CleanerMetrics,
    outgrown::EarlyRolls, repack::Repacker,
};

/// The first and the longest pause of a partition after a compaction without a result. Such a
/// compaction may have read the whole partition.
const POSTPONED_MIN: Duration = Duration::from_secs(30);
const POSTPONED_MAX: Duration = Duration::from_secs(3600);
/// The pause before a metadata command is proposed again.
const PAUSE: Duration = Duration::from_secs(1);

/// The reason why a rewritten segment was not committed.
#[derive(Debug, thiserror::Error)]
enum NotCommitted {
    #[error("this node is not a complete replica of the compacted segments")]
    NotComplete,
    #[error(transparent)]
    TooFewCopies(#[from] TooFewCopies),
    #[error(transparent)]
    Rejected(ApplyError),
}

/// Waits for `log.cleaner.backoff.ms`, which may change meanwhile. Returns early if an upload waits
/// for a repack, the disk share or a held topic may wait for a trim, or an internal topic is due for a
/// roll. Returns false if the node stops.
async fn back_off(cleaner: &Cleaner, repacker: &Repacker) -> bool {
    let maintenance = &cleaner.maintenance;
    let node = &maintenance.node;
    let began = node.env.now();
    let configured = node.config.storage.cleaner_backoff_ms;
    loop {
        let backoff = Duration::from_millis(node.in_force("log.cleaner.backoff.ms", configured));
        let left = backoff.saturating_sub(node.env.now().saturating_sub(began));
        let goes_on = node.sleep_unless_stopped(left.min(PAUSE)).await;

        let is_awaited = repacker.take_awaited()
            || cleaner.share.awaits_trim()
            || maintenance.floods.holds_any()
            || cleaner.early_rolls.is_due(maintenance);
        if !goes_on || is_awaited || left <= PAUSE {
            return goes_on;
        }
    }
}

/// Compacts one partition at a time.
pub(super) struct Cleaner {
    maintenance: Arc<Maintenance>,
    metrics: CleanerMetrics,
    share: Arc<DiskShare>,
    /// The partitions whose last compaction failed on the partition's content. The value is the
    /// segment that must be repaired first, if the log knows that segment to be corrupt.
    uncleanable: HashMap<PartitionId, Option<SegmentId>>,
    /// The partitions whose last compactions had no result.
    postponed: HashMap<PartitionId, Postponed>,
    early_rolls: EarlyRolls,
}

/// The backoff of a partition whose compaction is postponed.
#[derive(Default)]
struct Postponed {
    times: u32,
    until: Duration,
}

/// A partition that could be compacted.
struct Candidate {
    partition: Partition,
    config: Arc<TopicConfig>,
    dirty: DirtyRange,
}

/// The range of a partition that is eligible for compaction and not compacted yet.
struct DirtyRange {
    first: Offset,
    end: Offset,
    /// The dirty bytes as a share of the clean and dirty bytes.
    ratio: f64,
    /// True if the oldest dirty record has exceeded `max.compaction.lag.ms`, or if aborted
    /// transactions must be removed.
    is_overdue: bool,
}

// === impl Cleaner ===

impl Cleaner {
    pub(super) fn new(
        maintenance: &Arc<Maintenance>,
        metrics: CleanerMetrics,
        share: Arc<DiskShare>,
    ) -> Self {
        Self {
            maintenance: maintenance.clone(),
            metrics,
            share,
            uncleanable: HashMap::new(),
            postponed: HashMap::new(),
            early_rolls: EarlyRolls::default(),
        }
    }

    /// Compacts and repacks in turn until the broker stops.
    pub(super) async fn run(mut self, mut repacker: Repacker) {
        let maintenance = self.maintenance.clone();
        // A stopping node needs its CPU to store its sessions, and a roll would pause their appends.
        while !maintenance.node.is_stopping.load(Ordering::SeqCst) {
            let worked = tokio::select! {
                biased;
                () = maintenance.node.stop.cancelled() => return,
                worked = async { self.round().await | repacker.round().await } => worked,
            };
            let pause = back_off(&self, &repacker);
            if !worked && !maintenance.hurry_if_space_is_scarce(pause).await {
                return;
            }
        }
    }

    /// Performs the due trims and rolls, then compacts the partition with the greatest need. Returns
    /// false if no partition needs compaction, or if the compaction failed.
    pub(super) async fn round(&mut self) -> bool {
        self.trim_all().await;
        self.early_rolls.run(&self.maintenance).await;

        let Some(candidate) = self.choose().await else {
            return false;
        };
        let id = candidate.partition.id();
        let started = self.maintenance.node.env.now();
        let result = self.compact(&candidate).await;
        let took = self.maintenance.node.env.now().saturating_sub(started);
        self.metrics.seconds.inc_by(took.as_secs_f64());
        match result {
            Ok(true) => {
                self.metrics.runs.inc();
                self.uncleanable.remove(&id);
                self.postponed.remove(&id);
                true
            }
            Ok(false) => {
                self.metrics.given_up.inc();
                self.postpone(id);
                false
            }
            Err(error) => {
                self.metrics.failures.inc();
                self.note_failure(&candidate.partition, &error).await;
                self.postpone(id);
                false
            }
        }
    }

    async fn trim_all(&mut self) {
        let mut for_share = self.share.take_trims();
        for partition in self.maintenance.trimmable_partitions(&for_share) {
            let id = partition.id();
            let share = for_share.remove(&id);
            if let Some(trim) = self.maintenance.due_trim(&partition, share)
                && !self.is_postponed(id)
                && self.maintenance.prepare_trim(id, trim)
            {
                match self.maintenance.trim(&partition, trim).await {
                    Ok(Some(bytes)) => {
                        self.postponed.remove(&id);
                        if share.is_some() {
                            self.share.report(&self.maintenance, &partition, bytes);
                        }
                    }
                    // The first batch is larger than the excess. The disk share will ask again once
                    // the excess has grown.
                    Ok(None) if share.is_some() => {}
                    Ok(None) => self.postpone(id),
                    Err(error) => {
                        tracing::warn!(
                            partition = %self.maintenance.node.partition_name(id), %error,
                            "failed to trim a segment; will retry"
                        );
                        // A full disk causes no backoff, because the operator is about to make
                        // room, or to lower the limit further.
                        if error != CompactError::Io(std::io::ErrorKind::StorageFull) {
                            self.postpone(id);
                        }
                    }
                }
            }
        }
    }

    fn is_postponed(&self, id: PartitionId) -> bool {
        let postponed = self.postponed.get(&id);
        postponed.is_some_and(|postponed| self.maintenance.node.env.now() < postponed.until)
    }

    fn postpone(&mut self, id: PartitionId) {
        let postponed = self.postponed.entry(id).or_default();
        let pause = POSTPONED_MIN * 2_u32.saturating_pow(postponed.times.min(16));
        postponed.times = postponed.times.saturating_add(1);
        postponed.until = self.maintenance.node.env.now() + pause.min(POSTPONED_MAX);
    }

    async fn note_failure(&mut self, partition: &Partition, error: &CompactError) {
        let id = partition.id();
        match error {
            CompactError::Damaged { .. } | CompactError::Batch(_) | CompactError::TooLarge => {
                tracing::error!(
                    partition = %self.maintenance.node.partition_name(id),
                    %error,
                    "compaction failed; partition is uncleanable until it is repaired"
                );
                let mut corrupt = None;
                if let CompactError::Damaged { segment, .. } = error {
                    // This also reports the segment for repair.
                    let verified = Box::pin(partition.verify_copy(*segment)).await;
                    corrupt =
                        matches!(verified, Err(ReadError::Damaged { .. })).then_some(*segment);
                }
                self.uncleanable.insert(id, corrupt);
                self.metrics.uncleanable.set(self.uncleanable.len() as i64);
            }
            CompactError::Removed | CompactError::Closed => {}
            _ => {
                tracing::warn!(
                    partition = %self.maintenance.node.partition_name(id),
                    %error,
                    "compaction failed; will retry"
                );
            }
        }
    }

    /// Ends the pause of partitions whose corrupt segment was repaired or deleted.
    fn resume_repaired(&mut self) {
        let damages = self.maintenance.node.log.damages();
        self.uncleanable.retain(|id, corrupt| {
            let waits = corrupt.is_none_or(|id| damages.iter().any(|damage| damage.segment == id));
            if !waits {
                self.postponed.remove(id);
            }
            waits
        });
    }

    /// Chooses the partition with the highest dirty ratio. Overdue partitions come first.
    async fn choose(&mut self) -> Option<Candidate> {
        self.resume_repaired();
        let image = self.maintenance.node.image();
        let known = |id: &PartitionId| image.topic_by_id(id.topic).is_some();
        self.uncleanable
            .retain(|id, _| self.maintenance.partitions.leads(*id));
        self.postponed.retain(|id, _| known(id));
        self.metrics.uncleanable.set(self.uncleanable.len() as i64);

        let mut dirtiest: f64 = 0.0;
        let mut best: Option<Candidate> = None;
        let partitions = &self.maintenance.partitions;
        let compacted =
            partitions.led_partitions_of(|topic| partitions.topic_config(topic).cleanup.compact);
        for partition in compacted {
            let id = partition.id();
            let (Some(topic), Some(record)) = (image.topic_by_id(id.topic), image.partition(id))
            else {
                continue;
            };
            let config = self.maintenance.partitions.topic_config(topic);
            // A broker's default may ask for compaction of a tiered topic, which is never compacted.
            if !config.cleanup.compact || topic.is_tiered() {
                continue;
            }

            let time = self.maintenance.node.env.deletion_timeline();
            let mut segments = dated(partition.segments());
            let Some(all) = dirty(&segments, record, &config, &time) else {
                continue;
            };
            dirtiest = dirtiest.max(all.ratio);

            if self.is_postponed(id) {
                continue;
            }
            // Segments whose replacement could not be committed are not worth compacting.
            segments.truncate(self.maintenance.node.replication.compactable(id));
            self.maintenance.truncate_to_read(id, &mut segments).await;
            let Some(mut dirty) = dirty(&segments, record, &config, &time) else {
                continue;
            };

            dirty.is_overdue |= partition.has_many_aborted();
            let is_worth_it = dirty.is_overdue || dirty.ratio > config.min_cleanable_dirty_ratio;
            let best_so_far = best.as_ref().map(|best| best.dirty.rank());
            if is_worth_it && best_so_far.is_none_or(|best| dirty.rank() > best) {
                best = Some(Candidate {
                    partition,
                    config,
                    dirty,
                });
            }
        }

        self.metrics.dirty_ratio_max.set(dirtiest);
        best
    }

    /// Compacts one partition. Returns false if the compaction was aborted, or had nothing to
    /// replace.
    async fn compact(&self, candidate: &Candidate) -> Result<bool, CompactError> {
        let Candidate {
            partition,
            config,
            dirty,
        } = candidate;
        let partitions = &self.maintenance.partitions;
        if !partitions.release_below(partition.id(), dirty.end).await {
            return Ok(false);
        }

        let map_bytes = self
            .maintenance
            .node
            .config
            .storage
            .cleaner_dedupe_buffer_bytes;
        let options = CompactOptions {
            first_dirty: dirty.first,
            end: dirty.end,
            segment_bytes_max: config.segment_bytes,
            delete_retention_ms: config.delete_retention_ms,
            map_bytes_max: self
                .maintenance
                .node
                .in_force("log.cleaner.dedupe.buffer.size", map_bytes),
            io_bytes_per_second: self.maintenance.cleaner_rate(),
        };
        let mut compaction: Compaction = partition.compact(options).await?;

        let mut bytes_in = 0;
        let mut bytes_out = 0;
        loop {
            let before = self.maintenance.node.image();
            let Some(replacement) = compaction
                .next(self.maintenance.node.new_segment_id())
                .await?
            else {
                break;
            };

            bytes_in += replacement.old_bytes;
            bytes_out += replacement.bytes;
            self.metrics.bytes_in.inc_by(replacement.old_bytes);
            self.metrics.bytes_out.inc_by(replacement.bytes);

            if !self
                .maintenance
                .commit_replacement(partition, &replacement, &before)
                .await
            {
                return Ok(false);
            }
        }

        if bytes_in == 0 {
            // The compaction cannot make progress until the partition changes.
            return Ok(false);
        }

        tracing::info!(
            partition = %self.maintenance.node.partition_name(partition.id()),
            clean_end = compaction.clean_end().0,
            keys = compaction.keys(),
            bytes_in,
            bytes_out,
            "partition compacted"
        );
        Ok(true)
    }
}

// === impl DirtyRange ===

impl DirtyRange {
    fn rank(&self) -> (bool, f64) {
        (self.is_overdue, self.ratio)
    }
}

/// Returns the dirty range of a partition's leading `segments`, chosen as by Kafka's cleaner.
/// Returns `None` if nothing can be compacted.
fn dirty(
    segments: &[SegmentInfo],
    record: &PartitionRecord,
    config: &TopicConfig,
    time: &Timeline,
) -> Option<DirtyRange> {
    let first = first_dirty(record)?;

    let mut clean_bytes = 0;
    let mut dirty_bytes = 0;
    let mut end = None;
    let mut oldest_ms = i64::MAX;
    for (segment, segment_end) in segments.iter().map_while(|s| Some((s, s.end?))) {
        if segment_end <= first {
            clean_bytes += segment.bytes;
            continue;
        }
        if config.min_compaction_lag_ms > 0 && age_ms(segment, time) < config.min_compaction_lag_ms
        {
            break;
        }
        dirty_bytes += segment.bytes;
        // For the compaction lag, no record counts as older than the segment that holds the record.
        oldest_ms = oldest_ms.min(segment.created_wall_ms);
        end = Some(segment_end);
    }

    if dirty_bytes == 0 {
        return None;
    }

    let end = end?;
    let all = clean_bytes + dirty_bytes;
    Some(DirtyRange {
        first,
        end,
        ratio: dirty_bytes as f64 / all as f64,
        is_overdue: time.age_ms(oldest_ms) > config.max_compaction_lag_ms,
    })
}

/// Returns the first offset that has never been compacted.
pub(super) fn first_dirty(record: &PartitionRecord) -> Option<Offset> {
    for segment in &record.segments {
        match (&segment.compaction, segment.end) {
            (Some(compaction), Some(end)) if compaction.clean_end >= end => {}
            (Some(compaction), _) => return Some(compaction.clean_end.max(segment.base)),
            (None, _) => return Some(segment.base),
        }
    }
    record.segments.last()?.end
}

// === impl Maintenance ===

impl Maintenance {
    /// Commits a rewritten segment: has enough replicas copy the segment, proposes the replacement
    /// to the metadata, and swaps the segment into the local log. Returns false if the chain has
    /// changed or too few replicas have the segment, and the compaction must then end.
    ///
    /// `before` is an image from before the segment was written.
    pub(super) async fn commit_replacement(
        &self,
        partition: &Partition,
        done: &Replacement,
        before: &Image,
    ) -> bool {
        let id = partition.id();
        let new = done.new;
        let committed = async {
            let observed = self.observed(before, id, done)?;
            let complete = self.node.replication.spread(id, done).await?;
            self.propose_replacement(id, done, complete, observed).await
        };
        let committed = committed.await;

        if let Err(error) = committed {
            let reason = error.to_string();
            tracing::info!(partition = %self.node.partition_name(id), reason, "compaction aborted");
            partition.discard_replacement(new).await;
            self.node.replication.take_back(id, new.id);
            return false;
        }

        match partition.replace_segments(&done.old, new).await {
            Ok(_) => true,
            Err(error) => {
                tracing::warn!(
                    partition = %self.node.partition_name(id),
                    %error,
                    "failed to swap in compacted segment"
                );
                false
            }
        }
    }

    /// Returns the versions of the old segments, which are the precondition of the commit (R35).
    fn observed(
        &self,
        before: &Image,
        id: PartitionId,
        done: &Replacement,
    ) -> Result<u64, NotCommitted> {
        let chain = before
            .partition(id)
            .into_iter()
            .flat_map(|record| &record.segments);
        let mut held: Vec<_> = chain
            .filter(|segment| done.old.contains(&segment.id))
            .collect();
        held.retain(|segment| {
            segment
                .complete
                .iter()
                .any(|copy| copy.member() == self.node.me())
        });
        if held.len() == done.old.len() {
            Ok(ReplacementSegment::versions_of(held.into_iter()))
        } else {
            Err(NotCommitted::NotComplete)
        }
    }

    /// Proposes the replacement until the metadata gives a definite answer. This node and the other
    /// replicas keep the new segment for as long as the metadata may still refer to that segment.
    async fn propose_replacement(
        &self,
        partition: PartitionId,
        done: &Replacement,
        complete: Vec<Member>,
        observed: u64,
    ) -> Result<(), NotCommitted> {
        let new = done.new;
        let command = Command::ReplaceSegments {
            partition,
            old: done.old.clone(),
            new: ReplacementSegment {
                id: new.id,
                base: new.base,
                end: new.end.unwrap_or(new.base),
                epoch: new.epoch,
                clean_end: done.clean_end,
                bytes: done.bytes,
                max_timestamp: done.max_timestamp,
                digest: Some(done.digest.to_be_bytes()),
                complete,
                observed: Some(observed),
            },
        };
        loop {
            match self.node.metadata.propose(command.clone()).await {
                Ok(_) => return Ok(()),
                // Retention, a deletion or an earlier attempt of this command came first.
                Err(ProposeError::Apply(error)) => {
                    let image = self.node.image();
                    let record = image.partition(partition);
                    let is_there = record.is_some_and(|record| {
                        let mut segments = record.segments.iter();
                        segments.any(|segment| segment.id == new.id)
                    });
                    return is_there.then_some(()).ok_or(NotCommitted::Rejected(error));
                }
                Err(error) => {
                    tracing::debug!(
                        partition = %self.node.partition_name(partition),
                        %error,
                        "failed to commit compacted segment to metadata; retrying"
                    );
                    self.node.env.sleep(PAUSE).await;
                }
            }
        }
    }
}
