//! Looks up offsets by time, by epoch and at the ends of a partition. This module also deletes
//! records.

use std::{sync::Arc, time::Duration};

use mainstem_log::{Ends, Partition, Sought};
use mainstem_metadata::{Command, PartitionRecord, ProposeError};
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex, TimestampMs};
use tokio::sync::Notify;

use crate::{
    Isolation, TopicError, TopicRef,
    error_code::ErrorCode,
    partition::fetch::{FetchPath, read_code},
    rights::{Permit, op},
    tier::stored::is_only_stored,
};

/// The longest wait for a sync that is in progress. A stalled disk must not keep consumers from starting.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(5);

/// The offset that a `ListOffsets` request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The end of the readable records.
    Latest,
    /// The first offset that has not been deleted.
    Earliest,
    /// The record with the largest timestamp (KIP-734).
    MaxTimestamp,
    /// The first offset on local disks (KIP-405).
    EarliestLocal,
    /// The last offset in object storage (KIP-1005).
    LatestTiered,
    /// The first record with at least this timestamp.
    Timestamp(TimestampMs),
}

/// The result of an offset look-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundOffset {
    /// The offset, or -1.
    pub offset: Offset,
    /// The record's timestamp, or -1.
    pub timestamp: TimestampMs,
    /// The epoch of the record's segment, or -1.
    pub epoch: LeaderEpoch,
}

/// Returns `offset`, or the next segment's base if `offset` lies in the gap of an unclean recovery.
fn past_gap(record: &PartitionRecord, offset: Offset) -> Offset {
    record
        .segments
        .iter()
        .find(|segment| segment.end.is_none_or(|end| offset < end))
        .map_or(offset, |segment| segment.base.max(offset))
}

/// Whether the open segment begins at `offset`, right after the gap of an unclean recovery or of a
/// restore.
fn ends_gap(record: &PartitionRecord, offset: Offset) -> bool {
    let mut newest_first = record.segments.iter().rev();
    let begins_there = newest_first.next().is_some_and(|open| open.base == offset);
    begins_there
        && match newest_first.next() {
            Some(before) => before.end != Some(offset),
            None => record.tiered_holes().any(|hole| hole.next_base == offset),
        }
}

/// The epoch of the segment of the chain that holds `offset`.
fn epoch_of(record: &PartitionRecord, offset: Offset) -> LeaderEpoch {
    let mut newest_first = record.segments.iter().rev();
    let segment = newest_first.find(|segment| segment.base <= offset);
    segment.map_or(LeaderEpoch::NONE, |segment| segment.epoch)
}

/// Builds the result for an offset at the start or the end of the chain.
fn boundary(record: &PartitionRecord, ends: &Ends, offset: Offset) -> FoundOffset {
    FoundOffset {
        offset,
        timestamp: TimestampMs::NONE,
        // The marker of a gap has no epoch for the same reason: an epoch that stays empty would
        // later be reported to end before this offset.
        epoch: if offset == ends.committed_end && ends_gap(record, offset) {
            LeaderEpoch::NONE
        } else {
            epoch_of(record, offset)
        },
    }
}

// === impl FoundOffset ===

impl FoundOffset {
    const NONE: Self = Self {
        offset: Offset(-1),
        timestamp: TimestampMs::NONE,
        epoch: LeaderEpoch::NONE,
    };
}

// === impl FetchPath ===

impl FetchPath {
    /// Waits until the only replica shows all that it has written. `acks=1` is answered before the
    /// sync, and with one replica a program expects to see its own write.
    async fn await_written(&self, partition: &Partition) {
        let written = partition.ends().log_end;
        let is_shown = || partition.ends().committed_end >= written || partition.has_failed();
        if is_shown() || self.partitions.replica_count(partition.id()) > 1 {
            return;
        }
        let notify = Arc::new(Notify::new());
        let _subscription = partition.subscribe(&notify);
        let synced = async {
            while !is_shown() {
                notify.notified().await;
            }
        };
        let _ = self.node.env.timeout(SYNC_WAIT_MAX, synced).await;
    }

    /// Serves `ListOffsets` for one partition.
    pub async fn list_offset(
        &self,
        topic: Permit<op::Describe, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        query: OffsetQuery,
    ) -> Result<FoundOffset, ErrorCode> {
        let (partition, record) = self.led_partition(topic.get(), index, current_leader_epoch)?;
        let id = partition.id();
        if matches!(
            query,
            OffsetQuery::Latest | OffsetQuery::MaxTimestamp | OffsetQuery::Timestamp(_)
        ) {
            self.await_written(&partition).await;
        }

        let ends = partition.ends();
        let end = record.shown_end(isolation.end_of(&ends));
        let log_start = ends.log_start.max(record.log_start);
        let found = match query {
            OffsetQuery::MaxTimestamp => self.routing.max_timestamp(&partition).await,
            OffsetQuery::Timestamp(at_least) => {
                let sought = Sought::AtLeast(at_least);
                self.routing.find_first(&partition, sought).await
            }
            OffsetQuery::LatestTiered => {
                let last = record.tiered_range().map(|range| range.end.plus(-1));
                Ok(last.map(|offset| (offset, TimestampMs::NONE)))
            }
            OffsetQuery::Latest => return Ok(boundary(&record, &ends, end)),
            OffsetQuery::Earliest if is_only_stored(&record, log_start) => {
                // While the store is down, consumers still get the start offset, but without an
                // epoch.
                let located = self
                    .tiering
                    .locate_stored(id, log_start)
                    .await
                    .unwrap_or(Some((log_start, LeaderEpoch::NONE)));
                return Ok(match located {
                    Some((offset, epoch)) => FoundOffset {
                        offset,
                        epoch,
                        ..FoundOffset::NONE
                    },
                    None => boundary(&record, &ends, past_gap(&record, log_start).min(end)),
                });
            }
            OffsetQuery::Earliest | OffsetQuery::EarliestLocal => {
                let first = past_gap(&record, log_start);
                return Ok(boundary(&record, &ends, first.min(end)));
            }
        };

        // The ends are read again, because a look-up may find a record that was committed during
        // the look-up.
        let found = found.map_err(|error| read_code(&error))?;
        let end = isolation.end_of(&partition.ends());
        let Some((offset, timestamp)) = found.filter(|(offset, _)| *offset < end) else {
            return Ok(FoundOffset::NONE);
        };

        let epoch = if is_only_stored(&record, offset) {
            let located = self.tiering.locate_stored(id, offset).await.ok().flatten();
            located.map_or(LeaderEpoch::NONE, |(_, epoch)| epoch)
        } else {
            epoch_of(&record, offset)
        };
        Ok(FoundOffset {
            offset,
            timestamp,
            epoch,
        })
    }

    /// Serves `OffsetForLeaderEpoch`. Returns the largest epoch at or below `asked`, and the end
    /// offset of that epoch (see [`PartitionRecord::end_of_epoch`]). Returns (-1, -1) if the chain
    /// has no such epoch.
    ///
    /// [`PartitionRecord::end_of_epoch`]: mainstem_metadata::PartitionRecord::end_of_epoch
    pub fn epoch_end(
        &self,
        topic: Permit<op::DescribeEpochs, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<(LeaderEpoch, Offset), ErrorCode> {
        let (_, record) = self.led_partition(topic.get(), index, current_leader_epoch)?;
        let found = record.end_of_epoch(asked);
        Ok(found.unwrap_or((LeaderEpoch::NONE, Offset(-1))))
    }

    /// Serves `DeleteRecords`. All records below `before` become invisible to readers at once, and
    /// -1 stands for the high watermark. Returns the new log start offset.
    pub async fn delete_records(
        &self,
        topic: Permit<op::Delete, TopicRef<'_>>,
        index: PartitionIndex,
        before: Offset,
    ) -> Result<Offset, ErrorCode> {
        let image = self.node.image();
        let found = topic.get().resolve(&image)?;
        if found.internal {
            return Err(ErrorCode::InvalidTopicException);
        }
        let config = self.partitions.topic_config(&found);
        if config.cleanup.compact && !config.cleanup.delete {
            return Err(ErrorCode::PolicyViolation);
        }

        let (partition, record) = self.led_partition(topic.get(), index, LeaderEpoch::NONE)?;
        if before == Offset(-1) || before > partition.ends().committed_end {
            self.await_written(&partition).await;
        }
        let ends = partition.ends();
        let log_start = if before == Offset(-1) {
            record.shown_end(ends.committed_end)
        } else {
            before
        };

        if log_start < Offset::ZERO || log_start > ends.committed_end {
            return Err(ErrorCode::OffsetOutOfRange);
        }
        if log_start <= ends.log_start {
            return Ok(ends.log_start);
        }

        if !self
            .partitions
            .release_below(partition.id(), log_start)
            .await
        {
            return Err(ErrorCode::RequestTimedOut);
        }

        let name = || self.node.partition_name(partition.id());
        if log_start > ends.synced_end {
            // After a power cut, the log must not end below the log start. Offsets that are
            // assigned again there would count as deleted.
            partition.flush().await.map_err(|error| {
                tracing::warn!(
                    %error,
                    partition = %name(),
                    "failed to flush before advancing log start offset"
                );
                ErrorCode::KafkaStorageError
            })?;
        }

        let command = Command::SetLogStart {
            partition: partition.id(),
            log_start,
        };
        self.node.metadata.propose(command).await.map_err(|error| {
            tracing::warn!(%error, partition = %name(), "failed to commit log start offset");
            match error {
                // The client retries after this code.
                ProposeError::Unavailable(_) => ErrorCode::RequestTimedOut,
                error => TopicError::from(error).code,
            }
        })?;

        partition.set_log_start(log_start).await.map_err(|error| {
            tracing::error!(%error, partition = %name(), "failed to advance log start offset");
            ErrorCode::KafkaStorageError
        })?;
        Ok(partition.ends().log_start)
    }
}
