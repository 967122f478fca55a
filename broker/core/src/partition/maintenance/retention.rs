//! Total retention: `retention.ms`, `retention.bytes` and the log start, over local and tiered segments.
//!
//! Retention sends no request to the store, but waits until the uploader has confirmed that the
//! store is not ahead of the metadata. The uploader trims the manifest once the log start has
//! moved.

use mainstem_log::Partition;
use mainstem_metadata::{ApplyError, Command, PartitionRecord, ProposeError, Topic};
use mainstem_record::{Offset, SegmentId};

use super::{
    Maintenance,
    spans::{self, Limits, Span},
};

/// An error in deleting records.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeleteError {
    #[error(transparent)]
    Metadata(#[from] ProposeError),
    #[error(transparent)]
    Log(#[from] mainstem_log::PartitionError),
    #[error("the retained messages among the records are not stored yet")]
    Held,
}

// === impl Maintenance ===

impl Maintenance {
    /// Applies retention by time and by size once to all led partitions.
    pub(crate) async fn apply_retention(&self) {
        self.apply_retention_to(self.partitions.led_partitions())
            .await;
    }

    /// Applies retention once to the led partitions of the topics that have `retention.bytes`.
    pub(super) async fn apply_size_limits(&self) {
        let is_limited = |topic: &Topic| self.size_limit_of(topic).is_some();
        let limited = self.partitions.led_partitions_of(is_limited);
        self.apply_retention_to(limited).await;
    }

    /// Returns the `retention.bytes` that applies to a topic, or `None` without a limit.
    pub(super) fn size_limit_of(&self, topic: &Topic) -> Option<u64> {
        let limits = Limits::total(&self.partitions.topic_config(topic), Offset::ZERO);
        u64::try_from(limits.bytes).ok()
    }

    async fn apply_retention_to(&self, partitions: Vec<Partition>) {
        for partition in partitions {
            if self.tiering.is_store_ahead(partition.id()) {
                continue;
            }
            self.shrink_if_oversized(&partition).await;
            let mut last = self.last_expired(&partition);
            if let Some(active) = last.filter(|span| span.end.is_none()) {
                self.seal(&partition, active).await;
                // Younger records may have arrived meanwhile.
                last = self.last_expired(&partition);
            }
            if let Some(last) = last {
                self.delete_expired(&partition, last.end.unwrap_or(last.base))
                    .await;
            }
        }
    }

    /// Deletes the records below `end`. If retained messages hold some of them, deletes the earlier
    /// segments, because a full disk needs room before it can store those messages.
    async fn delete_expired(&self, partition: &Partition, end: Offset) {
        if self.delete_below(partition, end).await {
            return;
        }
        let Some(kept) = self.partitions.kept_on_full_disk(partition.id(), end).await else {
            return;
        };

        let ends = partition.segments().into_iter().filter_map(|span| span.end);
        if let Some(free_end) = ends.filter(|end| *end <= kept).max() {
            self.delete_below(partition, free_end).await;
        }
    }

    /// Seals an active segment that alone is far larger than `retention.bytes`, so that the cleaner
    /// can trim the segment. A tiered topic's oversized segment is instead removed from the disk
    /// after the upload.
    async fn shrink_if_oversized(&self, partition: &Partition) {
        let image = self.node.image();
        let id = partition.id();
        let Some((topic, record)) = image.topic_by_id(id.topic).zip(image.partition(id)) else {
            return;
        };
        let limits = Limits::total(&self.partitions.topic_config(topic), Offset::ZERO);
        if limits.bytes < 0 {
            return;
        }

        let active = spans::of_log(partition.segments()).pop();
        if let Some(active) = active.filter(|span| spans::excess(&[*span], limits).is_some()) {
            self.seal(partition, active).await;
        }

        if !topic.is_tiered() {
            return;
        }

        let mut all = spans::of_all_replicas(record, partition.segments());
        spans::age_from_storing(&mut all, record, partition.last_write_ms());
        // The release is repeated in every round, because a release does not survive a change of
        // leader.
        let (_, kept) = all.split_at(spans::expired(
            &all,
            limits,
            &self.node.env.deletion_timeline(),
        ));
        if let Some(oldest) = kept.first().filter(|span| span.end.is_some())
            && spans::excess(kept, limits).is_some()
        {
            self.tiering.release_local(id, oldest.base);
        }
    }

    /// Returns the newest span that has expired by time, size or the log start. All earlier spans
    /// have expired too.
    fn last_expired(&self, partition: &Partition) -> Option<Span> {
        // The flag is read before the image, whose configs are then at least as new as the checked
        // configs.
        let is_checked = self.tiering.is_store_checked(partition.id());
        // The segments are read before the image, because a segment leaves the log only after
        // leaving the metadata.
        let segments = partition.segments();
        let image = self.node.image();
        let id = partition.id();
        let topic = image.topic_by_id(id.topic)?;
        let record = image.partition(id)?;

        let mut spans = match record.tier {
            None => spans::of_all_replicas(record, segments),
            Some(_) => {
                let mut all = self.tiering.spans_only_in_store(id, record);
                all.extend(spans::of_chain(record, segments));
                all
            }
        };
        spans::age_from_storing(&mut spans, record, partition.last_write_ms());

        let mut limits = Limits::total(
            &self.partitions.topic_config(topic),
            partition.ends().log_start,
        );
        // The store may know of a longer retention that the metadata has lost. `DeleteRecords` still applies.
        if record.manifest().is_some() && !is_checked {
            (limits.ms, limits.bytes) = (-1, -1);
        }

        let count = spans::expired(&spans, limits, &self.node.env.deletion_timeline());
        spans.get(count.checked_sub(1)?).copied()
    }

    /// Seals `span` if the span is the active segment. Returns the span's end, or `None` if the
    /// roll failed.
    pub(super) async fn seal(&self, partition: &Partition, span: Span) -> Option<Offset> {
        if span.end.is_some() {
            return span.end;
        }
        let find = || {
            partition
                .segments()
                .into_iter()
                .find(|segment| segment.base == span.base)
        };
        // A failed roll is logged, and retried at the next check.
        let id = partition.id();
        if self.partitions.roll(id, find()?.id).await.is_ok() {
            return find()?.end;
        }
        if !self.node.replication.has_min_insync(id) {
            tracing::warn!(
                partition = %self.node.partition_name(id),
                "retention cannot free the active segment while too few replicas are in sync; \
                 bring one back, or lower the topic's min.insync.replicas until space is free"
            );
        }
        None
    }

    /// Deletes the records below `end`, which must be a segment boundary. Returns whether the
    /// deletion succeeded.
    pub(super) async fn delete_below(&self, partition: &Partition, end: Offset) -> bool {
        match self.try_delete_below(partition, end).await {
            Ok(()) => return true,
            // Local retention or compaction has changed the chain; the next check continues.
            Err(DeleteError::Metadata(ProposeError::Apply(ApplyError::StaleSegment {
                ..
            }))) => {}
            Err(reason) => tracing::warn!(
                partition = %self.node.partition_name(partition.id()),
                %reason,
                "failed to delete segments for retention"
            ),
        }
        false
    }

    pub(super) async fn move_log_start(
        &self,
        partition: &Partition,
        log_start: Offset,
    ) -> Result<(), DeleteError> {
        let command = Command::SetLogStart {
            partition: partition.id(),
            log_start,
        };
        self.node.metadata.propose(command).await?;
        partition.set_log_start(log_start).await?;
        Ok(())
    }

    async fn try_delete_below(
        &self,
        partition: &Partition,
        end: Offset,
    ) -> Result<(), DeleteError> {
        let id = partition.id();
        if !self.partitions.release_below(id, end).await {
            return Err(DeleteError::Held);
        }

        let record = || self.node.image().partition(id).cloned();
        // The log start moves even if local retention takes the same segments off the chain.
        if record().is_some_and(|record| record.tier.is_some() && record.log_start < end) {
            self.move_log_start(partition, end).await?;
        }

        let segments = record().map_or_else(Vec::new, |record| segments_below(&record, end));
        if segments.is_empty() {
            return Ok(());
        }

        let log_start = end.max(partition.ends().log_start);
        let command = Command::DeleteSegments {
            partition: id,
            segments: segments.clone(),
            log_start,
        };
        self.node.metadata.propose(command).await?;
        partition.drop_segments(&segments, log_start).await?;

        tracing::info!(
            partition = %self.node.partition_name(id),
            segments = segments.len(),
            "segments deleted"
        );
        Ok(())
    }
}

fn segments_below(record: &PartitionRecord, end: Offset) -> Vec<SegmentId> {
    let segments = record.segments.iter();
    let below =
        segments.take_while(|segment| segment.end.is_some_and(|segment_end| segment_end <= end));
    below.map(|segment| segment.id).collect()
}
