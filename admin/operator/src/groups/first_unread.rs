//! Finds the age of the first record at or after a group's offset, at the partition's leader.
//!
//! The offset itself may hold a transaction marker or an aborted record, or nothing after
//! compaction or a gap. The leader therefore searches forward. It keeps a bookmark of each search,
//! so that a stopped group causes almost no reads, and none from the object store.

use std::{collections::BTreeMap, time::Duration};

use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_core::{Core, Isolation};
use mainstem_broker_mqtt::lag_time::REREAD_INTERVAL;
use mainstem_log::{Chunk, Partition, Read, ReadError};
use mainstem_record::{Batches, Offset, PartitionId, TimestampMs, records};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The bytes of a search's first read, which is nearly always its last.
const FIRST_READ_BYTES: usize = 4 << 10;
/// The maximum bytes of one search. The next search continues at the bookmark.
const SEARCH_BYTES_MAX: usize = 4 << 20;
/// The maximum number of bookmarks at one leader. Further offsets are searched each time.
const BOOKMARKS_MAX: usize = 100_000;
/// The time after which an unused bookmark is dropped.
const UNUSED_MAX: Duration = Duration::from_secs(60);

/// The offset from which a group has yet to read a partition.
pub(crate) type ReadPosition = (PartitionId, Offset);

/// A leader's findings about the records from a [`ReadPosition`] on.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Unread {
    #[serde(flatten)]
    pub(super) lag_time: LagTime,
    /// True if no record is left, but at most transaction markers, aborted records and gaps.
    pub(super) is_empty: bool,
}

/// The searches in the partitions that this node leads.
#[derive(Default)]
pub(crate) struct FirstUnread {
    bookmarks: Mutex<BTreeMap<ReadPosition, Bookmark>>,
}

#[derive(Clone, Copy)]
struct Bookmark {
    /// No committed record lies between the group's offset and this offset.
    offset: Offset,
    /// The timestamp of the record at `offset`. `None` if the search has found no record.
    timestamp: Option<TimestampMs>,
    read_at: Duration,
    used_at: Duration,
}

/// Returns the first data record of `chunk` from `from` on, or the end of the chunk without a
/// timestamp. Returns `None` if a batch cannot be decoded.
fn first_in(core: &Core, chunk: &Chunk, from: Offset) -> Option<(Offset, Option<TimestampMs>)> {
    for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
        let (header, bytes) = batch.ok()?;
        if header.attributes.is_control() || chunk.is_aborted(&header) {
            continue;
        }
        let opened = records(&bytes, core.config.storage.decompressed_batch_bytes_max).ok()?;
        for record in opened.iter() {
            let record = record.ok()?;
            if record.offset >= from {
                return Some((record.offset, Some(record.arrival)));
            }
        }
    }
    Some((chunk.next, None))
}

/// Searches from `from` until a record is found, a read fails, or the budget or the partition ends.
async fn search(core: &Core, led: &Partition, from: Offset, isolation: Isolation) -> Bookmark {
    let end = isolation.end_of(&led.ends());
    let mut offset = from;
    let mut timestamp = None;
    let mut bytes = 0;

    while timestamp.is_none() && offset < end && bytes < SEARCH_BYTES_MAX {
        let read = Read {
            from: offset,
            bytes_max: bytes.max(FIRST_READ_BYTES),
            at_least_one_batch: true,
            end,
        };
        match Box::pin(core.routing.read_replica_isolated(led, read, isolation)).await {
            // A read that does not advance has found no batch below the end.
            Ok(chunk) if chunk.next <= offset => offset = end,
            Ok(chunk) => {
                let Some(first) = first_in(core, &chunk, offset) else {
                    break;
                };
                (offset, timestamp) = first;
                bytes += chunk.bytes;
            }
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > offset => {
                offset = log_start
            }
            Err(_) => break,
        }
        tokio::task::yield_now().await;
    }

    let now = core.env.now();
    Bookmark {
        offset,
        timestamp,
        read_at: now,
        used_at: now,
    }
}

impl FirstUnread {
    pub(super) async fn find(&self, core: &Core, position: ReadPosition) -> Unread {
        let Ok(led) = core.partitions.led(position.0) else {
            return Unread::default();
        };
        let ends = led.ends();
        let mut found = self.first_committed(core, &led, position).await;
        // The records of an open transaction count, because consumers wait behind them. They get
        // no bookmark, because the transaction may still abort.
        if found.timestamp.is_none()
            && (ends.stable_end..ends.committed_end).contains(&found.offset)
        {
            found = search(core, &led, found.offset, Isolation::ReadUncommitted).await;
        }

        let is_empty = found.timestamp.is_none() && found.offset >= ends.committed_end;
        let lag_time = match found.timestamp {
            Some(timestamp) => LagTime::since(timestamp, &core.env.timeline()),
            None if is_empty => LagTime::ZERO,
            None => LagTime::UNKNOWN,
        };
        Unread { lag_time, is_empty }
    }

    pub(super) fn drop_unused(&self, now: Duration) {
        let mut bookmarks = self.bookmarks.lock();
        bookmarks.retain(|_, bookmark| now < bookmark.used_at + UNUSED_MAX);
    }

    async fn first_committed(
        &self,
        core: &Core,
        led: &Partition,
        position: ReadPosition,
    ) -> Bookmark {
        let (id, mut from) = position;
        let now = core.env.now();
        if let Some(known) = self.bookmarks.lock().get_mut(&position) {
            known.used_at = now;
            let is_valid =
                now < known.read_at + REREAD_INTERVAL || core.tiering.needs_store(id, known.offset);
            if known.timestamp.is_some() && is_valid {
                return *known;
            }
            from = known.offset;
        }
        let found = search(core, led, from, Isolation::ReadCommitted).await;
        let mut bookmarks = self.bookmarks.lock();
        if bookmarks.len() < BOOKMARKS_MAX || bookmarks.contains_key(&position) {
            bookmarks.insert(position, found);
        }
        found
    }
}
