//! Reads the messages that a shared subscription has not finished, without moving the group.

use std::{
    ops::{ControlFlow, Range},
    time::Duration,
};

use bytes::Bytes;
use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_core::share::Progress;
use mainstem_broker_follower::{ReadRequest, StartAt};
use mainstem_broker_mapping::{self as mapping, QoS, Source, presence, topic};
use mainstem_broker_mqtt_base::{
    partitions_of,
    scan::{Scanned, inspect},
};
use mainstem_env::Timeline;
use mainstem_log::Chunk;
use mainstem_record::{Offset, PartitionId, TimestampMs};

use crate::{
    delivery::{ReadFilters, Reading},
    operator::{inputs::CountInputs, sessions::SessionAdmin},
    share::{name::filter_of, position::GroupPosition},
};

/// The maximum bytes that one search for the first unfinished message of a partition reads.
const SEARCH_BYTES_MAX: usize = 4 << 20;
/// The pause before a failed read is repeated. This node may learn of the newest records a little
/// later than the leader that has reported the end.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const RETRIES_MAX: usize = 3;

/// A reader of one shared subscription's unfinished messages.
pub(super) struct UnfinishedReader<'a> {
    admin: &'a SessionAdmin,
    position: &'a GroupPosition,
    filter: &'a str,
    filters: ReadFilters,
}

/// The unfinished messages that were found in one partition.
pub(super) struct Unfinished {
    pub(super) first: Option<FirstMessage>,
    pub(super) messages: u64,
    pub(super) bytes_read: usize,
    /// The offsets that were not examined. Empty if the count is complete.
    pub(super) rest: Range<Offset>,
}

#[derive(Clone, Copy)]
pub(super) struct FirstMessage {
    pub(super) offset: Offset,
    pub(super) timestamp: TimestampMs,
    /// The time until the message expires. `None` if the message never does.
    pub(super) lifetime: Option<Duration>,
}

/// Returns the lowest offset at or above `from` that the group has not finished.
pub(super) fn next_unfinished(progress: &Progress, from: Offset) -> Offset {
    let place = progress.pending.partition_point(|offset| *offset < from);
    let pending = progress.pending.get(place).copied();
    pending.unwrap_or_else(|| from.max(progress.next))
}

// === impl Unfinished ===

impl Unfinished {
    pub(super) fn lag_time(&self, time: &Timeline) -> LagTime {
        match self.first {
            Some(first) => LagTime::since(first.timestamp, time),
            None if self.rest.is_empty() => LagTime::ZERO,
            None => LagTime::UNKNOWN,
        }
    }
}

// === impl UnfinishedReader ===

impl<'a> UnfinishedReader<'a> {
    pub(super) fn new(admin: &'a SessionAdmin, name: &'a str, position: &'a GroupPosition) -> Self {
        let filter = filter_of(name);
        Self {
            admin,
            position,
            filter,
            filters: ReadFilters::new([filter].into_iter()),
        }
    }

    /// Whether QoS 0 messages count. A group without a connected member skips those messages.
    pub(super) fn counts_qos0(&self) -> bool {
        self.position.online > 0
    }

    /// Returns the group's progress in each partition that the filter may match, including the
    /// partitions that were created after the last member had left.
    pub(super) fn partitions(&self) -> Vec<Progress> {
        let deliverer = &self.admin.delivery;
        let image = self.admin.core.image();
        let known = &self.position.partitions;
        let mut all = Vec::new();
        for topic in deliverer.router.relevant_topics(&image, [self.filter]) {
            if topic.internal || !deliverer.is_readable(topic) {
                continue;
            }
            all.extend(partitions_of(topic).filter_map(|id| {
                if let Ok(place) = known.binary_search_by_key(&id, |progress| progress.partition) {
                    return Some(known[place].clone());
                }
                let first =
                    deliverer.first_offset(&image, self.filter, topic, id, StartAt::Resumed);
                Some(Progress::at(id, first?))
            }));
        }
        all
    }

    /// Returns the offsets at which unfinished messages may lie, or `None` without a leader.
    pub(super) async fn range(
        &self,
        progress: &Progress,
        inputs: &mut CountInputs,
    ) -> Option<Range<Offset>> {
        let id = progress.partition;
        let ends = inputs.ends(self.admin, id).await?;
        let end = self.admin.delivery.isolation_of(id).end_of(&ends);
        Some(next_unfinished(progress, ends.log_start)..end)
    }

    /// Counts the offsets that were deleted before the group had finished them.
    pub(super) async fn lost(&self, progress: &Progress, inputs: &mut CountInputs) -> i64 {
        let id = progress.partition;
        let Some(ends) = inputs.ends(self.admin, id).await else {
            return 0;
        };

        let pending = progress
            .pending
            .partition_point(|offset| *offset < ends.log_start);
        let unsent = progress.next.min(ends.log_start)..ends.log_start;
        let unsent = self.admin.core.image().count_offsets(id, unsent);
        unsent.saturating_add(i64::try_from(pending).unwrap_or(i64::MAX))
    }

    /// Finds the first unfinished message in `range`, and counts further ones until `count_bytes`
    /// of the log are read.
    pub(super) async fn read(
        &self,
        progress: &Progress,
        range: Range<Offset>,
        count_bytes: usize,
    ) -> Unfinished {
        let core = &self.admin.core;
        let mut found = Unfinished {
            first: None,
            messages: 0,
            bytes_read: 0,
            rest: range,
        };

        let mut retries = 0;
        while core
            .image()
            .count_offsets(progress.partition, found.rest.clone())
            > 0
        {
            let bytes_max = found.first.map_or(SEARCH_BYTES_MAX, |_| count_bytes);
            if found.bytes_read >= bytes_max || retries > RETRIES_MAX {
                return found;
            }
            if let Some(next) = self.read_once(progress, &mut found).await {
                found.rest.start = next_unfinished(progress, next);
                tokio::task::yield_now().await;
            } else {
                retries += 1;
                core.env.sleep(RETRY_PAUSE).await;
            }
        }

        found.rest.start = found.rest.start.max(found.rest.end);
        found
    }

    /// Returns the offset of the next read, or `None` if this read has failed.
    async fn read_once(&self, progress: &Progress, found: &mut Unfinished) -> Option<Offset> {
        let deliverer = &self.admin.delivery;
        let request = ReadRequest {
            tail: found.rest.end,
            ..ReadRequest::unbounded(progress.partition, found.rest.start)
        };
        let skipped_to = deliverer.skip_unmatched(&request, &self.filters);
        if skipped_to > request.from {
            return Some(skipped_to);
        }
        match Box::pin(deliverer.read_unmetered(&request, &self.filters)).await {
            Reading::Chunk(chunk) => {
                self.count(progress, &chunk, found);
                (chunk.next > request.from).then_some(chunk.next)
            }
            Reading::Gap(next, _) if next > request.from => Some(next),
            Reading::Gap(..) | Reading::Gone | Reading::Retry => None,
        }
    }

    fn count(&self, progress: &Progress, chunk: &Chunk, found: &mut Unfinished) {
        let image = self.admin.core.image();
        let time = self.admin.core.env.timeline();
        let Some(how) = self.admin.delivery.scan_in(&image, progress.partition) else {
            return;
        };

        found.bytes_read += chunk.bytes;
        inspect(
            &how,
            chunk,
            found.rest.start,
            &mut String::new(),
            |record| {
                let is_withheld = self.admin.rules.is_some()
                    && mapping::is_misrouted(&image, record.topic, how.kafka_topic);
                let is_finished = next_unfinished(progress, record.offset) > record.offset;
                if is_withheld || is_finished || !self.matches(progress.partition, record) {
                    return ControlFlow::Continue(());
                }

                let batch = &Bytes::new();
                let (message, _) = record.view.message(record.topic, &Source { batch });
                let is_kept = message.qos > QoS::AtMostOnce || self.counts_qos0();
                if is_kept && !message.has_expired(&time) {
                    let seconds_left = message.seconds_left(&time);
                    found.messages += 1;
                    found.first.get_or_insert_with(|| FirstMessage {
                        offset: record.offset,
                        timestamp: record.arrival,
                        lifetime: seconds_left.map(|seconds| Duration::from_secs(seconds.into())),
                    });
                }
                ControlFlow::Continue(())
            },
        );
    }

    fn matches(&self, id: PartitionId, record: &Scanned<'_>) -> bool {
        let alias = record.alias();
        let name = match alias.as_deref() {
            Some(alias) if !presence::is_name(self.filter) => alias,
            _ => record.topic,
        };

        let in_progress = &self.position.in_progress;
        topic::matches(self.filter, name)
            && !in_progress.excludes(id, record.offset, record.transaction)
    }
}
