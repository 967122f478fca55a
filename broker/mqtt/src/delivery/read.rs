//! Reads the log for a follower that is behind, and counts the records that the follower loses.
//!
//! A whole fleet may return at once. So reads wait for a turn in FIFO order, and each read has a
//! bounded size. Connections and dispatchers need no turn, and run between the reads.

use std::{ops::Range, time::Duration};

use mainstem_broker_core::{ErrorCode, Isolation, routing::Reader};
use mainstem_broker_follower::ReadRequest;
use mainstem_broker_mapping::matches_whole_topic;
use mainstem_broker_mqtt_base::{
    drops::{Dropped, Lost},
    scan::Scan,
};
use mainstem_log::{Chunk, LabelFilters, Read, ReadError};
use mainstem_metadata::Image;
use mainstem_record::{BatchHeader, Batches, Offset, PartitionId};
use prometheus::IntGauge;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{Deliverer, ReadFilters};
use crate::limits::CATCH_UP_READ_BYTES;

/// The longest time for which a catching-up subscriber keeps a read permit while the reads find no
/// matching record. `TURN_READS_MAX` limits the number of such reads.
const TURN_TIME: Duration = Duration::from_millis(10);
const TURN_READS_MAX: u32 = 64;

/// The maximum number of concurrent catch-up reads of the local log, for each kind of read. Further
/// reads wait. A local read needs only CPU, whereas a remote read mostly waits and so has a higher
/// limit.
const LOCAL_READS_AT_ONCE: usize = 8;
const REMOTE_READS_AT_ONCE: usize = 32;

/// The result of reading the log for an MQTT subscriber: records, a gap to skip, or a failure.
pub(crate) enum Reading {
    /// The subscriber's read of the log has returned these records, and the next read begins at
    /// `Chunk::next`.
    Chunk(Chunk),
    /// The records below this offset are lost for the given reason, so the subscriber skips to the
    /// offset.
    Gap(Offset, Lost),
    /// The subscriber's read of the log has failed, because this node does not know the partition.
    Gone,
    /// The partition cannot be read at the moment, so the subscriber repeats the read later.
    Retry,
}

/// Bounds the reads of followers that are behind. Each kind of read has separate turns, so that a
/// fleet's return, a subscriber that has fallen behind a burst, and a replay of history do not wait
/// for each other.
#[derive(Debug, Default)]
pub(super) struct CatchUpTurns {
    indexed: ReadTurns,
    scans: ReadTurns,
    replays: ReadTurns,
}

/// The semaphores that limit one kind of catch-up read. Reads of the local log, of a peer and of
/// the object store have separate permits, so that a slow peer or store holds up no local read.
#[derive(Debug)]
struct ReadTurns {
    local: Semaphore,
    remote: Semaphore,
    store: Semaphore,
}

/// A lagging subscriber's permit to read the log. Dropping the permit lets the next subscriber
/// read.
pub(crate) struct ReadTurn<'a> {
    turns: &'a Semaphore,
    _permit: Option<SemaphorePermit<'a>>,
    reads: u32,
    /// The node's monotonic time after which the subscriber must queue for a new permit before
    /// reading the log again.
    until: Duration,
}

/// A guard that counts a catch-up read in the gauge of reads that wait for a permit, until dropped.
struct WaitingReadGuard<'a>(&'a IntGauge);

impl Default for ReadTurns {
    fn default() -> Self {
        Self {
            local: Semaphore::new(LOCAL_READS_AT_ONCE),
            remote: Semaphore::new(REMOTE_READS_AT_ONCE),
            store: Semaphore::new(REMOTE_READS_AT_ONCE),
        }
    }
}

impl Drop for WaitingReadGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Returns the offset to which a lagging subscriber may skip, because the log's in-memory index
    /// shows that `filters` match no earlier record in the range of `request`. The log is not read.
    pub(crate) fn skip_unmatched(&self, request: &ReadRequest, filters: &ReadFilters) -> Offset {
        let id = request.partition;
        let range = request.from..request.end.min(request.tail);
        if range.is_empty() {
            return request.from;
        }

        let image = self.core.image();
        let skipped = image
            .topic_by_id(id.topic)
            .and_then(|topic| filters.labels(topic))
            .and_then(|labels| {
                let reader = self.core.routing.reader(id).ok()?;
                Some(reader.skip_unmatched(labels, range))
            });

        // The index answers for the routes that this node knows. If the node may lack a route
        // change, a real read must decide.
        let knows_routes = || {
            !self.core.replication.may_be_fenced()
                && self.core.image().mqtt_routes.version() <= image.version
        };
        match skipped {
            Some(offset) if knows_routes() => offset,
            _ => request.from,
        }
    }

    /// Waits for a permit for a catch-up read of the log, which lasts until the result is dropped.
    /// A subscriber whose last read found nothing may pass in the `present` permit, and briefly
    /// keeps that permit. A fleet would otherwise queue once for each partition whose index is
    /// being built.
    pub(crate) async fn turn<'a>(
        &'a self,
        present: Option<ReadTurn<'a>>,
        request: &ReadRequest,
        filters: &ReadFilters,
        is_replay: bool,
    ) -> ReadTurn<'a> {
        let id = request.partition;
        let env = &self.core.env;
        let kind = match self.labels_in(id, filters) {
            _ if is_replay => &self.turns.replays,
            Some(_) => &self.turns.indexed,
            None => &self.turns.scans,
        };
        let here = self.core.log.partition(id);
        let turns = if here.is_some_and(|here| here.segment_view(request.from).is_some()) {
            &kind.local
        } else if self.core.tiering.needs_store(id, request.from) {
            &kind.store
        } else {
            &kind.remote
        };

        let is_kept = |turn: &ReadTurn<'_>| {
            std::ptr::eq(turn.turns, turns) && turn.reads < TURN_READS_MAX && env.now() < turn.until
        };
        if let Some(mut turn) = present.filter(is_kept) {
            turn.reads += 1;
            return turn;
        }

        self.metrics.catch_up_waiting.inc();
        let waiting = WaitingReadGuard(&self.metrics.catch_up_waiting);
        // The semaphore is never closed.
        let permit = turns.acquire().await.ok();
        drop(waiting);

        // Reads from memory never wait, and would otherwise pass the thread only to each other.
        tokio::task::yield_now().await;
        ReadTurn {
            turns,
            _permit: permit,
            reads: 1,
            until: env.now() + TURN_TIME,
        }
    }

    /// Reads the log for a lagging subscriber, within the range of `request` and up to the end that
    /// the topic's isolation level allows. Records that `filters` do not match may be left out.
    pub(crate) async fn read_behind(
        &self,
        request: &ReadRequest,
        filters: &ReadFilters,
        bytes_max: usize,
    ) -> Reading {
        let reading = self.read_within(request, filters, bytes_max).await;
        if let Reading::Chunk(chunk) = &reading {
            self.metrics.catch_up_scanned.inc_by(record_count(chunk));
        }
        reading
    }

    /// Like [`Deliverer::read_behind`], for a reader that delivers nothing and therefore must not
    /// appear in the metrics of delivery.
    pub(crate) async fn read_unmetered(
        &self,
        request: &ReadRequest,
        filters: &ReadFilters,
    ) -> Reading {
        self.read_within(request, filters, CATCH_UP_READ_BYTES)
            .await
    }

    async fn read_within(
        &self,
        request: &ReadRequest,
        filters: &ReadFilters,
        bytes_max: usize,
    ) -> Reading {
        let id = request.partition;
        let from = request.from;
        let reader = match self.reader(id).await {
            Ok(reader) => reader,
            Err(reading) => return reading,
        };

        let known = self.core.image().version;
        let isolation = self.isolation_of(id);
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end: isolation.end_of(&reader.ends()).min(request.end),
        };
        let found = match self.labels_in(id, filters) {
            Some(labels) => reader.read_matching(labels, read, isolation).await,
            None => reader.read_isolated(read, isolation).await,
        };

        match Reading::of(found, from) {
            // The tail can be ahead of the readable end after the replica or the isolation level
            // has changed.
            Reading::Chunk(chunk) if chunk.next <= from => Reading::Retry,
            Reading::Chunk(_) if !self.router.knows_changes(id, known).await => Reading::Retry,
            Reading::Chunk(chunk) => {
                self.until_granted().await;
                Reading::Chunk(chunk)
            }
            reading => reading,
        }
    }

    /// Reads from `from` up to the high watermark, ignoring open and aborted transactions. Use this
    /// only for records that are known to be outside any transaction.
    pub(super) async fn read_log(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Reading {
        let reader = match self.reader(id).await {
            Ok(reader) => reader,
            Err(reading) => return reading,
        };
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end: reader.ends().committed_end,
        };
        let found = reader.read_isolated(read, Isolation::ReadUncommitted);
        Reading::of(found.await, from)
    }

    pub(super) async fn reader(&self, id: PartitionId) -> Result<Reader, Reading> {
        let opened = self.core.routing.reader_when_open(id).await;
        opened.map_err(|code| match code {
            ErrorCode::UnknownTopicOrPartition => Reading::Gone,
            _ => Reading::Retry,
        })
    }

    fn labels_in<'f>(&self, id: PartitionId, filters: &'f ReadFilters) -> Option<&'f LabelFilters> {
        filters.labels(self.core.image().topic_by_id(id.topic)?)
    }

    /// Returns the context for decoding the records of a partition.
    pub(crate) fn scan_of<'a>(
        &'a self,
        image: &'a Image,
        kafka_topic: &'a str,
        partition: PartitionId,
    ) -> Scan<'a> {
        Scan {
            kafka_topic,
            partition,
            image,
            drops: &self.metrics.drops,
            core: &self.core,
        }
    }

    /// Returns the context for decoding a partition's records into MQTT messages, or `None` if the
    /// partition's topic is deleted.
    pub(crate) fn scan_in<'a>(&'a self, image: &'a Image, id: PartitionId) -> Option<Scan<'a>> {
        Some(self.scan_of(image, &image.topic_by_id(id.topic)?.name, id))
    }

    /// Returns the reason under which a subscriber with `filters` skips records that it has never
    /// read. Deleted records are a known loss only if a filter matches all of their topic.
    pub(crate) fn gap_reason<'a>(
        &self,
        id: PartitionId,
        why: Lost,
        filters: impl IntoIterator<Item = &'a str>,
    ) -> Dropped {
        let image = self.core.image();
        let is_known = image.topic_by_id(id.topic).is_some_and(|topic| {
            let mut filters = filters.into_iter();
            filters.any(|filter| matches_whole_topic(&image, filter, topic))
        });

        if why == Lost::Retention && !is_known {
            return Dropped::MaybeMissed;
        }
        Dropped::Lost(why)
    }

    /// Counts and logs the offsets of a partition that a subscriber has to skip, if there are any.
    pub(crate) fn record_gap(
        &self,
        client_id: &str,
        id: PartitionId,
        gap: Range<Offset>,
        why: Dropped,
    ) {
        let count = u64::try_from(self.core.image().count_offsets(id, gap)).unwrap_or(0);
        self.record_drops(why, client_id, count, id);
    }

    /// Counts and logs records of a partition that a subscriber does not get, if there are any.
    pub(crate) fn record_drops(&self, why: Dropped, client_id: &str, count: u64, id: PartitionId) {
        if count > 0 {
            let partition = self.core.node.partition_name(id);
            self.metrics.drops.record(why, client_id, count, &partition);
        }
    }
}

fn record_count(chunk: &Chunk) -> u64 {
    let batches = chunk.batches.iter().cloned().flat_map(Batches::new);
    let headers = batches.map_while(Result::ok).map(|(header, _)| header);
    let count = |header: BatchHeader| u64::try_from(header.record_count).unwrap_or(0);
    headers.map(count).sum()
}

// === impl Reading ===

impl Reading {
    /// Converts the result of a log read that began at `from` into what an MQTT subscriber does
    /// next: take the records, skip lost offsets, give up the partition, or retry.
    pub(super) fn of(read: Result<Chunk, ReadError>, from: Offset) -> Self {
        match read {
            Ok(chunk) => Self::Chunk(chunk),
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > from => {
                Self::Gap(log_start, Lost::Retention)
            }
            // The position is above the log end, because a power cut has taken unsynced records.
            Err(ReadError::OutOfRange { log_end, .. }) if log_end < from => {
                Self::Gap(log_end, Lost::Retention)
            }
            Err(ReadError::Damaged { end, .. }) => Self::Gap(end.max(from.next()), Lost::Damage),
            Err(ReadError::Removed) => Self::Gone,
            // A node that has the records may be back soon.
            Err(ReadError::OutOfRange { .. } | ReadError::NotHeld { .. } | ReadError::Io(_)) => {
                Self::Retry
            }
        }
    }
}
