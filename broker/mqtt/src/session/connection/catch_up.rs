//! Carries out the reads that a session's inbox asks for.
//!
//! A read runs in a separate task, so that the connection keeps handling packets and queued
//! messages while the read waits for a turn. The task ends with the first read that finds a
//! message, and wakes the session.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_follower::ReadRequest;
use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::drops::{Dropped, Lost};
use mainstem_log::Chunk;
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::resume::as_subscribed;
use crate::{
    delivery::{Deliverer, Reading},
    limits::{CATCH_UP_READ_BYTES, RETRY_PAUSE},
    session::{
        inbox::{MatchedRange, ReadJob, ReadPurpose, matcher::Matcher},
        state::{SessionEntry, SessionState},
    },
};

/// The maximum number of lookups in the log's in-memory topic index that a catching-up connection
/// makes on its own task, before queueing for a read permit.
const SKIPS_AT_ONCE: usize = 256;

/// Reads the log for one connection whose session is behind, and queues the messages that match the
/// subscriptions.
pub(crate) struct CatchUp<'a> {
    pub(crate) deliverer: &'a Arc<Deliverer>,
    pub(crate) entry: &'a Arc<SessionEntry>,
    /// The session's epoch for this connection. A later epoch means that the connection was taken
    /// over, and the read is discarded.
    pub(crate) epoch: u32,
}

/// The result of reading an evicted queue entry again: the partition and offset, with the message
/// or the reason why the log no longer has the record.
type Reloaded = ((PartitionId, Offset), Result<Arc<Message>, Lost>);

/// The result of one log read for a lagging session: the matching messages, the reloaded evicted
/// messages, or a failure.
enum ReadOutcome {
    /// The messages for the session in a range of offsets, and the reason if the log no longer has
    /// that range.
    Matched(MatchedRange, Option<Lost>),
    Reloaded(Vec<Reloaded>),
    /// The session's read of the log has failed, and is repeated after a pause.
    Failed,
}

/// A count of the records of one partition that a session does not get, with the reason, for the
/// drop metrics.
struct DroppedRecords {
    why: Dropped,
    count: u64,
    id: PartitionId,
}

impl ReadOutcome {
    /// Returns the result that says that `request` has no message for the session below `end`.
    fn nothing(request: &ReadRequest, end: Offset, lost: Option<Lost>) -> Self {
        let empty = MatchedRange {
            partition: request.partition,
            range: request.from..end,
            deliveries: Vec::new(),
        };
        Self::Matched(empty, lost)
    }
}

impl CatchUp<'_> {
    /// Starts a background read of the log for the session. The job's copy of the subscriptions
    /// must be current. No task is started if the log's in-memory index shows that nothing matches.
    pub(crate) fn start(&self, job: ReadJob) {
        let Some(job) = self.skip_all(job) else {
            return;
        };
        let deliverer = self.deliverer.clone();
        let entry = self.entry.clone();
        let epoch = self.epoch;
        self.deliverer.core.spawn("mqtt catch-up", async move {
            let catch_up = CatchUp {
                deliverer: &deliverer,
                entry: &entry,
                epoch,
            };
            let running = Box::pin(catch_up.run(job));
            deliverer.core.stop.run_until_cancelled(running).await;
            entry.notify.notify_one();
        });
    }

    async fn run(&self, job: ReadJob) {
        let mut next = Some(job);
        let mut turn = None;
        while let Some(job) = next {
            let request = job.purpose.request();
            let filters = &job.matcher.filters;
            let is_replay = job.stream.is_some();
            turn = Some(
                self.deliverer
                    .turn(turn, &request, filters, is_replay)
                    .await,
            );
            if !self.entry.state.lock().is_connected(self.epoch) {
                return;
            }
            // Reads that had earlier turns may have built the index.
            if let Some(found) = self.skip(&job) {
                next = self.finish(job, found).and_then(|job| self.skip_all(job));
                continue;
            }
            let mut job = job;
            let found = self.read(&mut job).await.unwrap_or(ReadOutcome::Failed);
            next = self.finish(job, found);
        }
    }

    /// Advances a lagging session past the records that the log's in-memory topic index shows not
    /// to match, one partition after another. Returns the job that needs a real read, if one is
    /// left.
    fn skip_all(&self, mut job: ReadJob) -> Option<ReadJob> {
        for _ in 0..SKIPS_AT_ONCE {
            let Some(found) = self.skip(&job) else {
                break;
            };
            job = self.finish(job, found)?;
        }
        Some(job)
    }

    fn skip(&self, job: &ReadJob) -> Option<ReadOutcome> {
        let ReadPurpose::CatchUp(request, _) = &job.purpose else {
            return None;
        };
        let end = self.deliverer.skip_unmatched(request, &job.matcher.filters);
        (end > request.from).then(|| ReadOutcome::nothing(request, end, None))
    }

    /// Reads the log for a session, in order to catch up, count the backlog or reload evicted
    /// messages. Returns `None` if the read fails.
    async fn read(&self, job: &mut ReadJob) -> Option<ReadOutcome> {
        let bytes_max = job.matcher.bytes_max.min(CATCH_UP_READ_BYTES);
        let (request, room) = match &job.purpose {
            ReadPurpose::CatchUp(request, room) => (*request, *room),
            ReadPurpose::Count(request) => (*request, usize::MAX),
            ReadPurpose::Reload(records) => return Box::pin(self.reload(records, bytes_max)).await,
        };

        let deliverer = self.deliverer;
        let is_replay = job.stream.is_some();
        let matcher = &mut *job.matcher;
        if is_replay && let Some(first) = Box::pin(self.seek(matcher, &request)).await {
            return Some(ReadOutcome::nothing(&request, first, None));
        }

        let id = request.partition;
        let chunk = match self.take_unread(matcher, &request) {
            Some(chunk) => chunk,
            None => match deliverer
                .read_behind(&request, &matcher.filters, bytes_max)
                .await
            {
                Reading::Chunk(chunk) => chunk,
                Reading::Gap(end, why) => {
                    return Some(ReadOutcome::nothing(&request, end, Some(why)));
                }
                // The session stops following a deleted topic when the node has seen the deletion.
                Reading::Gone | Reading::Retry => return None,
            },
        };

        let client_id = &self.entry.client_id;
        let matched = matcher.match_chunk(deliverer, client_id, &request, &chunk, room)?;
        if matched.range.end < chunk.next && !self.is_compacted(id) {
            matcher.unread.keep(id, request.from, chunk);
        }
        Some(ReadOutcome::Matched(matched, None))
    }

    /// Takes the cached read that contains the start of `request`. Drops that read instead unless the
    /// log is known to still have that offset.
    fn take_unread(&self, matcher: &mut Matcher, request: &ReadRequest) -> Option<Chunk> {
        let id = request.partition;
        let chunk = matcher.unread.take(id, request.from)?;
        let log_start = self
            .deliverer
            .core
            .routing
            .reader(id)
            .ok()?
            .ends()
            .log_start;
        (log_start <= request.from).then_some(chunk)
    }

    /// Returns the first offset that may belong to a replay, if the time index puts that offset
    /// above the start of `request`. This only saves reading, because each record's arrival is
    /// checked anyway.
    async fn seek(&self, matcher: &mut Matcher, request: &ReadRequest) -> Option<Offset> {
        let id = request.partition;
        let from = request.from;
        let subscription = matcher.replay.as_ref()?;
        let from_ms = subscription.replay.as_ref()?.from_ms;
        if from_ms == i64::MIN || matcher.sought.contains(&id) {
            return None;
        }
        let live_from = subscription.start(id).filter(|live| from < *live)?;
        let first = self
            .deliverer
            .core
            .routing
            .arrived_since(id, TimestampMs(from_ms))
            .await?;
        matcher.sought.insert(id);
        Some(first.min(live_from)).filter(|first| *first > from)
    }

    /// Whether the partition's topic is compacted or deleted. A read of such a partition must not
    /// be cached, because the records may be removed meanwhile.
    fn is_compacted(&self, id: PartitionId) -> bool {
        let core = &self.deliverer.core;
        let image = core.image();
        let topic = image.topic_by_id(id.topic);
        topic.is_none_or(|topic| core.partitions.topic_config(topic).cleanup.compact)
    }

    /// Reads the messages of evicted queue entries from the log again. Covers a non-empty prefix of
    /// `records`, up to about `bytes_max`.
    async fn reload(
        &self,
        records: &[(PartitionId, Offset)],
        bytes_max: usize,
    ) -> Option<ReadOutcome> {
        let deliverer = self.deliverer;
        let entry = self.entry;
        let mut known = BTreeMap::new();
        let mut reloaded = Vec::new();
        let mut bytes = 0;
        for (place, record) in records.iter().enumerate() {
            let id = record.0;
            if !known.contains_key(record) && bytes < bytes_max {
                let later = records[place..].iter().filter(|later| later.0 == id);
                let mut offsets: Vec<Offset> = later.map(|later| later.1).collect();
                offsets.retain(|offset| *offset >= record.1);
                offsets.sort_unstable();
                offsets.dedup();
                let messages = deliverer
                    .read_messages(&entry.client_id, id, &offsets, bytes_max)
                    .await?;
                for (offset, message) in offsets.into_iter().zip(messages) {
                    bytes += message.as_ref().map_or(0, |message| message.queued_bytes());
                    known.insert((id, offset), message);
                }
            }

            let Some(message) = known.get(record).cloned() else {
                break;
            };
            let message = message.map(|message| as_subscribed(deliverer, entry, id, message));
            reloaded.push((*record, message));
        }
        Some(ReadOutcome::Reloaded(reloaded))
    }

    /// Passes the result of a log read to the session's inbox, and counts the dropped records.
    /// Returns the next read if this one has only advanced the session's position without finding a
    /// message.
    fn finish(&self, job: ReadJob, found: ReadOutcome) -> Option<ReadJob> {
        let core = &self.deliverer.core;
        let mut state = self.entry.state.lock();
        if !state.is_connected(self.epoch) {
            return None;
        }

        let mut drops = Vec::new();
        let mut retry_at = None;
        let mut may_continue = false;
        match (found, &job.purpose) {
            (ReadOutcome::Failed, _) => retry_at = Some(core.env.now() + RETRY_PAUSE),
            // The subscriptions have changed meanwhile, so the read is repeated with the new ones.
            (ReadOutcome::Matched(..), _) if !job.matcher.is_current(&state) => {}
            // A loss is not reported here, because the follower reports it on reaching the range.
            (ReadOutcome::Matched(read, _), ReadPurpose::Count(_)) => {
                state.count_read(&read, &core.env.timeline());
            }
            (ReadOutcome::Matched(read, lost), _) => {
                may_continue = read.deliveries.is_empty() && lost.is_none();
                drops = self.queue(&mut state, &job, read, lost);
            }
            (ReadOutcome::Reloaded(messages), _) => drops = restore(&mut state, &job, messages),
        }

        if may_continue {
            return state.continue_read(job, &core.image(), core.env.now());
        }
        state.end_read(job, retry_at);
        drop(state);
        for DroppedRecords { why, count, id } in drops {
            let client_id = &self.entry.client_id;
            self.deliverer.record_drops(why, client_id, count, id);
        }
        None
    }

    /// Queues the messages that a catch-up read has found for the session, and returns the counts
    /// of records that were dropped instead. `lost` is set if the log no longer has the range.
    fn queue(
        &self,
        state: &mut SessionState,
        job: &ReadJob,
        read: MatchedRange,
        lost: Option<Lost>,
    ) -> Vec<DroppedRecords> {
        let core = &self.deliverer.core;
        let id = read.partition;
        let from = read.range.start;
        let image = core.image();
        let time = core.env.timeline();
        let Some(counts) = state.queue_read(&image, job.stream, read, &time) else {
            return Vec::new();
        };

        let delivered = &self.deliverer.metrics.catch_up_delivered;
        delivered.inc_by(counts.queued);

        let skipped = lost.map(|why| {
            let count = image.count_offsets(id, from..counts.reached);
            let replay = job
                .matcher
                .replay
                .as_ref()
                .and_then(|one| one.replay_number());
            let filters = state
                .subscriptions()
                .values()
                .filter(|one| one.group.is_none() && one.replay_number() == replay)
                .flat_map(|one| one.filters())
                .map(|filter| &**filter);
            let why = self.deliverer.gap_reason(id, why, filters);
            (why, u64::try_from(count).unwrap_or(0))
        });
        let unsent = [
            (Dropped::Expired, counts.expired),
            (Dropped::Behind, counts.shed),
        ];
        unsent
            .into_iter()
            .chain(skipped)
            .filter(|(_, count)| *count > 0)
            .map(|(why, count)| DroppedRecords { why, count, id })
            .collect()
    }
}

/// Puts messages that were read again from the log back into the session's evicted queue entries,
/// as far as memory allows. Returns the counts of messages that the log has lost.
fn restore(
    state: &mut SessionState,
    job: &ReadJob,
    messages: Vec<Reloaded>,
) -> Vec<DroppedRecords> {
    let mut drops: Vec<DroppedRecords> = Vec::new();
    for (record, message) in messages {
        let lost = message.as_ref().err().copied();
        if !state.reload(job.stream, record, message.ok()) {
            break;
        }
        let (Some(why), id) = (lost.map(Dropped::Lost), record.0) else {
            continue;
        };
        match drops.last_mut() {
            Some(last) if last.why == why && last.id == id => last.count += 1,
            _ => drops.push(DroppedRecords { why, count: 1, id }),
        }
    }
    drops
}
