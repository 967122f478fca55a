//! Repacks the MQTT batches of sealed segments (decision 0095). Repacking runs on the cleaner's
//! task, because a partition's segments must be replaced one at a time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_config::TopicConfig;
use mainstem_log::{CompactError, Partition, SegmentInfo};
use mainstem_metadata::{PartitionRecord, SegmentRecord};
use mainstem_record::{Compression, PartitionId, RepackOptions, SegmentId};
use parking_lot::Mutex;

use super::{Maintenance, metrics::RepackMetrics};

/// The maximum size of a merged batch before compression. Larger batches save a little more, but a
/// reader of one MQTT topic decompresses a whole batch for each matching record.
const BATCH_BYTES_MAX: usize = 4 << 10;
/// A smaller segment is not worth a metadata command.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;
/// An active segment of this size and age is rolled, so that a slow topic is repacked too.
const ROLL_BYTES: u64 = 32 << 20;
const ROLL_AGE_MS: i64 = 3_600_000;
/// The time after which no further repack begins until compaction has had a turn.
const TURN: Duration = Duration::from_secs(5);
/// The first and the longest pause after a failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The repacking state that the uploader of tiered storage shares, so that an upload can wait for a
/// repack.
#[derive(Default)]
pub(crate) struct Repacks {
    /// The segments that were examined and will not be repacked.
    passed: Mutex<BTreeSet<SegmentId>>,
    is_awaited: AtomicBool,
}

/// Repacks one segment at a time.
pub(super) struct Repacker {
    maintenance: Arc<Maintenance>,
    metrics: RepackMetrics,
    shared: Arc<Repacks>,
    /// The partitions that are waiting for a turn.
    queue: VecDeque<PartitionId>,
    /// The length and the end time of the backoff of each partition whose last repack failed.
    retries: BTreeMap<PartitionId, (Duration, Duration)>,
}

/// Returns the compression of a topic's history, or `None` if the topic is not repacked.
pub(crate) fn compression(config: &TopicConfig) -> Option<Compression> {
    if config.cleanup.compact {
        return None;
    }

    config.history_compression()
}

/// Whether an active segment should be rolled so that the segment can be repacked.
pub(super) fn is_roll_due(config: &TopicConfig, active: &SegmentInfo, age_ms: i64) -> bool {
    active.bytes >= ROLL_BYTES && age_ms >= ROLL_AGE_MS && compression(config).is_some()
}

/// Whether a segment is sealed, was never rewritten, and has records that are not in the store yet.
fn is_candidate(record: &PartitionRecord, segment: &SegmentRecord) -> bool {
    segment.compaction.is_none()
        && segment.bytes >= SEGMENT_BYTES_MIN
        && segment.end > Some(record.log_start)
        && !record.is_tiered(segment)
}

// === impl Repacks ===

impl Repacks {
    /// Whether a segment of a topic with a [`compression`] still awaits a repack. If so, the call
    /// also ends the cleaner's backoff early.
    pub(crate) fn request(&self, record: &PartitionRecord, segment: &SegmentRecord) -> bool {
        let is_pending = is_candidate(record, segment) && !self.passed.lock().contains(&segment.id);
        self.is_awaited.fetch_or(is_pending, Ordering::Relaxed);
        is_pending
    }
}

// === impl Repacker ===

impl Repacker {
    pub(super) fn new(maintenance: &Arc<Maintenance>, metrics: RepackMetrics) -> Self {
        let shared = maintenance
            .tiering
            .tier()
            .map(|tier| tier.uploads.repacks.clone());
        Self {
            maintenance: maintenance.clone(),
            metrics,
            shared: shared.unwrap_or_default(),
            queue: VecDeque::new(),
            retries: BTreeMap::new(),
        }
    }

    /// Whether an upload has begun to wait since the last call.
    pub(super) fn take_awaited(&self) -> bool {
        self.shared.is_awaited.swap(false, Ordering::Relaxed)
    }

    /// Repacks due segments, taking the partitions in turn. Returns whether work may be left.
    pub(super) async fn round(&mut self) -> bool {
        let maintenance = self.maintenance.clone();
        if self.queue.is_empty() {
            self.survey();
        }

        let until = maintenance.node.env.now() + TURN;
        while maintenance.node.env.now() < until {
            let Some(id) = self.queue.pop_front() else {
                return false;
            };
            let Some((partition, segment, options)) = self.due(id) else {
                continue;
            };

            let began = maintenance.node.env.now();
            let result = Box::pin(self.repack(&partition, segment, options)).await;
            let took = maintenance.node.env.now().saturating_sub(began);
            self.metrics.seconds.inc_by(took.as_secs_f64());

            match result {
                Ok(true) => {
                    self.retries.remove(&id);
                    self.queue.push_back(id);
                }
                Ok(false) => self.postpone(id),
                Err(error) => self.note_failure(&partition, segment, &error).await,
            }
        }

        // A partition with a long history must not keep the others out of the queue.
        self.survey();
        true
    }

    /// Enqueues the partitions that have candidates, and drops the state of partitions that this
    /// node no longer leads.
    fn survey(&mut self) {
        let image = self.maintenance.node.image();
        let partitions = &self.maintenance.partitions;
        let led = partitions
            .led_partitions_of(|topic| compression(&partitions.topic_config(topic)).is_some());

        let queued: BTreeSet<PartitionId> = self.queue.iter().copied().collect();
        let mut passed = BTreeSet::new();
        let mut retries = BTreeMap::new();
        let mut known = self.shared.passed.lock();
        for id in led.iter().map(Partition::id) {
            let Some(record) = image.partition(id) else {
                continue;
            };

            let mut is_due = false;
            for segment in record
                .segments
                .iter()
                .filter(|segment| is_candidate(record, segment))
            {
                if known.contains(&segment.id) {
                    passed.extend([segment.id])
                } else {
                    is_due = true;
                }
            }

            retries.extend(self.retries.remove_entry(&id));
            if is_due && !queued.contains(&id) {
                self.queue.push_back(id);
            }
        }

        (*known, self.retries) = (passed, retries);
    }

    /// Returns the newest segment that can be repacked now. An older segment is closer to deletion,
    /// and to an upload that stops waiting.
    fn due(&self, id: PartitionId) -> Option<(Partition, SegmentId, RepackOptions)> {
        let maintenance = &self.maintenance;
        let image = self.maintenance.node.image();
        let retry = self.retries.get(&id);
        if !maintenance.partitions.leads(id)
            || retry.is_some_and(|(_, until)| maintenance.node.env.now() < *until)
        {
            return None;
        }

        let config = maintenance
            .partitions
            .topic_config(image.topic_by_id(id.topic)?);
        let options = RepackOptions {
            compression: compression(&config)?,
            batch_bytes_max: BATCH_BYTES_MAX.min(config.batch_bytes_max()),
            decompressed_bytes_max: maintenance.node.config.storage.decompressed_batch_bytes_max,
        };

        let record = image.partition(id)?;
        let partition = maintenance.partitions.partition(id).ok()?;
        let space = maintenance
            .node
            .env
            .fs
            .space(&maintenance.node.config.data_dir)
            .ok()?;
        let room = space
            .available
            .saturating_sub(maintenance.node.config.storage.low_space_bytes);

        let replaceable = maintenance.node.replication.replaceable(id);
        let passed = self.shared.passed.lock();
        let segment = record.segments.iter().rev().find(|segment| {
            is_candidate(record, segment)
                && segment.bytes <= room
                && replaceable.contains(&segment.id)
                && !passed.contains(&segment.id)
        })?;

        Some((partition, segment.id, options))
    }

    /// Repacks one segment. Returns false if the result could not be committed.
    async fn repack(
        &self,
        partition: &Partition,
        segment: SegmentId,
        options: RepackOptions,
    ) -> Result<bool, CompactError> {
        let maintenance = &self.maintenance;
        let _rewriting = maintenance.rewriting.lock().await;

        let before = self.maintenance.node.image();
        let ids = (segment, maintenance.node.new_segment_id());
        let Some(new) = partition
            .repack(ids, options, maintenance.cleaner_rate())
            .await?
        else {
            self.shared.passed.lock().insert(segment);
            self.metrics.skipped.inc();
            return Ok(true);
        };

        if !maintenance
            .commit_replacement(partition, &new, &before)
            .await
        {
            self.metrics.failures.inc();
            return Ok(false);
        }
        maintenance
            .node
            .log
            .settle_dictionary(partition, new.new.id)
            .await;

        self.metrics.bytes_in.inc_by(new.old_bytes);
        self.metrics.bytes_out.inc_by(new.bytes);
        self.metrics.segments.inc();
        tracing::info!(
            partition = %maintenance.node.partition_name(partition.id()),
            base = new.new.base.0,
            bytes_in = new.old_bytes,
            bytes_out = new.bytes,
            "segment repacked"
        );
        Ok(true)
    }

    fn postpone(&mut self, id: PartitionId) {
        let (pause, until) = self.retries.entry(id).or_default();
        *pause = (*pause * 2).clamp(RETRY_MIN, RETRY_MAX);
        *until = self.maintenance.node.env.now() + *pause;
    }

    async fn note_failure(
        &mut self,
        partition: &Partition,
        segment: SegmentId,
        error: &CompactError,
    ) {
        if matches!(error, CompactError::Removed | CompactError::Closed) {
            return;
        }
        self.metrics.failures.inc();
        self.postpone(partition.id());
        tracing::warn!(
            partition = %self.maintenance.node.partition_name(partition.id()), %error,
            "failed to repack a segment"
        );
        if let CompactError::Damaged { .. } = error {
            self.shared.passed.lock().insert(segment);
            // This reports the segment for repair.
            let _ = Box::pin(partition.verify_copy(segment)).await;
        }
    }
}
