//! Detects a recreated topic at a remote that has no topic ids. This module does no I/O.
//!
//! At such a remote, a position holds a hash of the preceding record's timestamp in place of a
//! leader epoch. A new session first fetches that record again. A different timestamp means a
//! different log.

use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_record::{Batches, TimestampMs, murmur2, records};

use super::committed::DECOMPRESSED_BYTES_MAX;
use crate::running::RemotePosition;

/// The epoch of a position that has neither an epoch nor a fingerprint.
pub(super) const NO_EPOCH: i32 = -1;

pub(super) enum Verdict {
    /// The record is the same, or compaction has removed the record.
    Same,
    Another,
    /// The response does not reach the record.
    Open,
}

/// Returns the fingerprint of a timestamp, which is a number below [`NO_EPOCH`].
pub(super) fn of(timestamp: TimestampMs) -> i32 {
    (murmur2(&timestamp.0.to_be_bytes()) | i32::MIN).min(NO_EPOCH - 1)
}

/// Judges the response to a fetch from the offset before `position`.
pub(super) fn verify(position: RemotePosition, data: &PartitionData) -> Verdict {
    let wanted = position.offset - 1;
    let mut batches = Batches::new(data.records.clone().unwrap_or_default()).map_while(Result::ok);
    let Some((_, batch)) = batches.find(|(header, _)| header.last_offset().0 >= wanted) else {
        return Verdict::Open;
    };
    let Ok(opened) = records(&batch, DECOMPRESSED_BYTES_MAX) else {
        return Verdict::Same;
    };
    let mut all = opened.iter().map_while(Result::ok);
    match all.find(|record| record.offset.0 == wanted) {
        Some(record) if of(record.timestamp) != position.epoch => Verdict::Another,
        _ => Verdict::Same,
    }
}
