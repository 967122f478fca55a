//! Reads of repacked history that a session has not used up.
//!
//! One such read holds ten times the messages that fit a queue, and the log checks a whole chunk of the
//! file for it. So it is kept for the session's next turns.

use mainstem_broker_mqtt_base::scan::is_packed;
use mainstem_log::Chunk;
use mainstem_record::{BatchHeader, Offset, PartitionId};

/// For so many partitions a read is kept.
const PARTITIONS_MAX: usize = 8;

/// Each read with the offset at which it began.
#[derive(Debug, Default)]
pub(crate) struct Unread(Vec<(PartitionId, Offset, Chunk)>);

impl Unread {
    /// Keeps a read from `from` on, if it is worth it.
    pub(crate) fn keep(&mut self, id: PartitionId, from: Offset, chunk: Chunk) {
        let first = chunk.batches.first().map(|run| BatchHeader::parse(run));
        let is_history = !chunk.from_cache && matches!(first, Some(Ok(it)) if is_packed(&it));
        if is_history && self.0.len() < PARTITIONS_MAX {
            self.0.push((id, from, chunk));
        }
    }

    /// Gives up what is kept of a partition, and returns it if it has the records from `from` on.
    pub(crate) fn take(&mut self, id: PartitionId, from: Offset) -> Option<Chunk> {
        let at = self.0.iter().position(|(other, ..)| *other == id)?;
        let (_, began, chunk) = self.0.swap_remove(at);
        (began..chunk.next).contains(&from).then_some(chunk)
    }
}
