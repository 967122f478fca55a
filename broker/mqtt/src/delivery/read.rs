//! Reads the log for a follower that is behind, and counts what it loses.
//!
//! A whole fleet may return at once. So reads wait for a turn, in the order in which they were asked for,
//! and each has a bounded size. Connections and dispatchers take no turn, and run between them.

use std::ops::Range;

use mainstem_broker_core::{ErrorCode, Isolation, routing::Reader};
use mainstem_broker_follower::ReadRequest;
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
use crate::limits::{
    CATCH_UP_READ_BYTES, INDEXED_READS_AT_ONCE, REPLAY_READS_AT_ONCE, SCANS_AT_ONCE,
};

/// What a read of the log gave.
pub(crate) enum Reading {
    /// Records, to be gone on with at `Chunk::next`.
    Chunk(Chunk),
    /// Nothing can be had below this offset.
    Gap(Offset, Lost),
    /// The partition is not here.
    Gone,
    /// The read is to be repeated later.
    Retry,
}

/// Bounds the reads of followers that are behind. Each kind has turns of its own, so that a fleet's return,
/// a subscriber that has fallen behind a burst and a replay of history do not wait for each other.
#[derive(Debug)]
pub(super) struct CatchUpTurns {
    indexed: ReadTurns,
    scans: ReadTurns,
    replays: ReadTurns,
}

/// The turns of one kind of read, by the place of its records. A slow peer or store holds up no local read.
#[derive(Debug)]
struct ReadTurns {
    local: Semaphore,
    remote: Semaphore,
    store: Semaphore,
}

/// Counts a read as waiting until it is dropped.
struct Waiting<'a>(&'a IntGauge);

impl Default for CatchUpTurns {
    fn default() -> Self {
        let turns = |each| ReadTurns {
            local: Semaphore::new(each),
            remote: Semaphore::new(each),
            store: Semaphore::new(each),
        };
        Self {
            indexed: turns(INDEXED_READS_AT_ONCE),
            scans: turns(SCANS_AT_ONCE),
            replays: turns(REPLAY_READS_AT_ONCE),
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// The offset below which `filters` match nothing of what `request` asks for, as far as the node knows that
    /// without reading.
    pub(crate) fn skip_unmatched(&self, request: &ReadRequest, filters: &ReadFilters) -> Offset {
        let (id, range) = (
            request.partition,
            request.from..request.end.min(request.tail),
        );
        let image = self.core.image();
        let labels = image
            .topic_by_id(id.topic)
            .and_then(|topic| filters.labels(topic));
        let skipped = labels.filter(|_| !range.is_empty()).and_then(|labels| {
            let reader = self.core.reader(id).ok()?;
            Some(reader.skip_unmatched(labels, range))
        });
        // The index answers for the routes that this node knows. If it may lack a change, a read finds out.
        let knows_routes = |_: &Offset| {
            !self.core.may_be_fenced() && self.core.image().mqtt_routes.version() <= image.version
        };
        skipped.filter(knows_routes).unwrap_or(request.from)
    }

    /// Waits for a turn to read, which lasts until the result is dropped.
    pub(crate) async fn turn(
        &self,
        request: &ReadRequest,
        filters: &ReadFilters,
        is_replay: bool,
    ) -> Option<SemaphorePermit<'_>> {
        let id = request.partition;
        let kind = match self.labels_in(id, filters) {
            _ if is_replay => &self.turns.replays,
            Some(_) => &self.turns.indexed,
            None => &self.turns.scans,
        };
        let turns = if self.core.needs_store(id, request.from) {
            &kind.store
        } else if self.core.access().is_none() || self.core.reads_here(id) {
            &kind.local
        } else {
            &kind.remote
        };
        self.metrics.catch_up_waiting.inc();
        let waiting = Waiting(&self.metrics.catch_up_waiting);
        // The semaphore is never closed.
        let turn = turns.acquire().await.ok();
        drop(waiting);
        // Reads from memory never wait, and would otherwise pass the thread only to each other.
        tokio::task::yield_now().await;
        turn
    }

    /// Reads what subscribers may get of `request`. Records that `filters` do not match may be left out.
    pub(crate) async fn read_behind(
        &self,
        request: &ReadRequest,
        filters: &ReadFilters,
    ) -> Reading {
        let (id, from) = (request.partition, request.from);
        let reader = match self.reader(id).await {
            Ok(reader) => reader,
            Err(reading) => return reading,
        };
        let known = self.core.image().version;
        let isolation = self.isolation_of(id);
        let read = Read {
            from,
            bytes_max: CATCH_UP_READ_BYTES,
            at_least_one_batch: true,
            end: isolation.end_of(&reader.ends()).min(request.end),
        };
        let found = match self.labels_in(id, filters) {
            Some(labels) => reader.read_matching(labels, read, isolation).await,
            None => reader.read_isolated(read, isolation).await,
        };
        match Reading::of(found, from) {
            // The tail is ahead of what can be read after the replica or the isolation level has changed.
            Reading::Chunk(chunk) if chunk.next <= from => Reading::Retry,
            Reading::Chunk(_) if !self.router.knows_changes(id, known).await => Reading::Retry,
            Reading::Chunk(chunk) => {
                self.metrics.catch_up_scanned.inc_by(record_count(&chunk));
                self.until_granted().await;
                Reading::Chunk(chunk)
            }
            reading => reading,
        }
    }

    /// Reads from `from` on up to the high watermark, whatever transactions are open or aborted: for
    /// records that are known to be outside any transaction.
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
        let opened = self.core.reader_when_open(id).await;
        opened.map_err(|code| match code {
            ErrorCode::UnknownTopicOrPartition => Reading::Gone,
            _ => Reading::Retry,
        })
    }

    fn labels_in<'f>(&self, id: PartitionId, filters: &'f ReadFilters) -> Option<&'f LabelFilters> {
        filters.labels(self.core.image().topic_by_id(id.topic)?)
    }

    /// How the records of a partition are decoded.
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

    /// As [`Deliverer::scan_of`]; `None` if the partition's topic is deleted.
    pub(crate) fn scan_in<'a>(&'a self, image: &'a Image, id: PartitionId) -> Option<Scan<'a>> {
        Some(self.scan_of(image, &image.topic_by_id(id.topic)?.name, id))
    }

    /// Counts and logs the offsets of a partition that a subscriber has to skip, if there are any.
    pub(crate) fn record_gap(
        &self,
        client_id: &str,
        id: PartitionId,
        gap: Range<Offset>,
        why: Lost,
    ) {
        let count = u64::try_from(self.core.image().count_offsets(id, gap)).unwrap_or(0);
        self.record_drops(Dropped::Lost(why), client_id, count, id);
    }

    /// Counts and logs records of a partition that a subscriber does not get, if there are any.
    pub(crate) fn record_drops(&self, why: Dropped, client_id: &str, count: u64, id: PartitionId) {
        if count > 0 {
            let partition = self.core.partition_name(id);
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
    /// What a read from `from` on gave.
    pub(super) fn of(read: Result<Chunk, ReadError>, from: Offset) -> Self {
        match read {
            Ok(chunk) => Self::Chunk(chunk),
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > from => {
                Self::Gap(log_start, Lost::Retention)
            }
            // A position above the end: unsynced records were lost with the machine's power.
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
