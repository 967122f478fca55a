//! Reading the log for a subscriber that is behind the dispatcher, and counting what it loses.

use std::ops::Range;

use mainstem_broker_core::{Core, ErrorCode, Isolation};
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Deliverer;
use crate::{
    drops::{Dropped, Lost},
    limits::CATCH_UP_READ_BYTES,
};

/// What a read of the log gave.
pub(crate) enum Reading {
    /// Records, to be gone on with at `Chunk::next`.
    Chunk(Chunk),
    /// Nothing can be had below this offset.
    Gap(Offset, Lost),
    /// The partition is not here.
    Gone,
    /// Not now.
    Retry,
}

/// Bounds the reads that are in flight. Those from the object store have turns of their own, so that a
/// slow store does not hold up the others.
#[derive(Debug)]
pub(crate) struct ReadTurns {
    brokers: Semaphore,
    store: Semaphore,
}

// === impl ReadTurns ===

impl ReadTurns {
    pub(crate) fn new(each: usize) -> Self {
        Self {
            brokers: Semaphore::new(each),
            store: Semaphore::new(each),
        }
    }

    /// Waits for a turn to read from `from` on, which lasts until the result is dropped.
    pub(crate) async fn wait(
        &self,
        core: &Core,
        id: PartitionId,
        from: Offset,
    ) -> Option<SemaphorePermit<'_>> {
        let turns = match core.needs_store(id, from) {
            true => &self.store,
            false => &self.brokers,
        };
        // It is never closed.
        turns.acquire().await.ok()
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Reads from `from` on up to the high watermark, whatever transactions are open or aborted: for
    /// records that were delivered before, or that are known to be outside any transaction.
    pub(crate) async fn read_log(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Reading {
        self.read_at((id, from), bytes_max, Isolation::ReadUncommitted)
            .await
    }

    /// Reads from `from` on what subscribers may get, for one that is behind the dispatcher.
    pub(crate) async fn read_behind(&self, id: PartitionId, from: Offset) -> Reading {
        let reading = self.read_at((id, from), CATCH_UP_READ_BYTES, self.isolation_of(id));
        reading.await.or_retry(from)
    }

    async fn read_at(
        &self,
        (id, from): (PartitionId, Offset),
        bytes_max: usize,
        isolation: Isolation,
    ) -> Reading {
        let partition = match self.core.reader_when_open(id).await {
            Ok(partition) => partition,
            Err(ErrorCode::UnknownTopicOrPartition) => return Reading::Gone,
            Err(_) => return Reading::Retry,
        };
        let end = isolation.end_of(&partition.ends());
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end,
        };
        Reading::of(partition.read_isolated(read, isolation).await, from)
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
            self.metrics.record_drop(why, client_id, count, &partition);
        }
    }
}

// === impl Reading ===

impl Reading {
    /// Turns a read that got nowhere into a retry, so that it does not become a busy loop. The
    /// dispatcher is ahead of what can be read for a moment after the replica or the isolation level
    /// has changed.
    pub(super) fn or_retry(self, from: Offset) -> Self {
        match self {
            Self::Chunk(chunk) if chunk.next <= from => Self::Retry,
            reading => reading,
        }
    }

    /// What a read from `from` on gave.
    pub(super) fn of(read: Result<Chunk, ReadError>, from: Offset) -> Self {
        match read {
            Ok(chunk) => Self::Chunk(chunk),
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > from => {
                Self::Gap(log_start, Lost::Retention)
            }
            // A position above the end: unsynced records were lost with the machine's power.
            Err(ReadError::OutOfRange { log_end, .. }) => Self::Gap(log_end, Lost::Retention),
            Err(ReadError::Damaged { end, .. }) => Self::Gap(end.max(from.next()), Lost::Damage),
            Err(ReadError::Removed) => Self::Gone,
            // Who has it may be back.
            Err(ReadError::NotHeld { .. } | ReadError::Io(_)) => Self::Retry,
        }
    }
}
