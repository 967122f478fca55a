//! Reads of repacked history that a session has not used up.
//!
//! One such read holds ten times the messages that fit a queue, and costs the log a check of a
//! whole chunk of the file. So the read is kept for the session's next turns.

use mainstem_broker_mqtt_base::scan::is_packed;
use mainstem_log::Chunk;
use mainstem_record::{BatchHeader, Offset, PartitionId};

/// The maximum number of partitions for which a catching-up session caches a partly consumed read
/// of the log.
const PARTITIONS_MAX: usize = 8;

/// A session's cache of partly consumed reads of compressed history, each with the partition and
/// the offset at which the read began.
#[derive(Debug, Default)]
pub(crate) struct Unread(Vec<(PartitionId, Offset, Chunk)>);

impl Unread {
    /// Caches a partly consumed log read that began at `from`, if the read is compressed history
    /// from the disk.
    pub(crate) fn keep(&mut self, id: PartitionId, from: Offset, chunk: Chunk) {
        let first = chunk.batches.first().map(|run| BatchHeader::parse(run));
        let is_history =
            !chunk.from_cache && matches!(first, Some(Ok(header)) if is_packed(&header));
        if is_history && self.0.len() < PARTITIONS_MAX {
            self.0.push((id, from, chunk));
        }
    }

    /// Returns the bytes of the cached reads.
    pub(crate) fn bytes(&self) -> usize {
        let runs = self.0.iter().flat_map(|(.., chunk)| &chunk.batches);
        runs.map(|run| run.len()).sum()
    }

    /// Removes the cached log read of a partition, and returns the read if it contains the offset
    /// `from`.
    pub(crate) fn take(&mut self, id: PartitionId, from: Offset) -> Option<Chunk> {
        let at = self.0.iter().position(|(other, ..)| *other == id)?;
        let (_, began, chunk) = self.0.swap_remove(at);
        (began..chunk.next).contains(&from).then_some(chunk)
    }
}
