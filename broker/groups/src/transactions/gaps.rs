//! Transactions that are open when an unclean recovery leaves a gap in one of their partitions.
//!
//! The records that a gap has removed are unknown. So the coordinator notes the position of each
//! partition when the partition is added, and commits no transaction with a gap above that
//! position.

use mainstem_broker_core::{Core, ErrorCode};
use mainstem_metadata::{PartitionRecord, SegmentState};
use mainstem_record::{Offset, PartitionId, UNCLEAN_GAP};

use super::{
    coordinator::Coordinator,
    machine::{Outcome, Status, TransactionState},
    table::Entry,
};

impl Coordinator {
    /// Prepares the step from `before` to `next` for storage. Notes the bases of new partitions,
    /// and turns a commit into an abort if there is a gap. Returns true in that case.
    pub(super) fn check_gaps(
        &self,
        entry: &Entry,
        before: Option<&TransactionState>,
        next: &mut TransactionState,
    ) -> Result<bool, ErrorCode> {
        let image = self.core.image();
        // Clients retry this error. The recovery will soon show whether the partition has a gap.
        let record = |id: PartitionId| match image.partition(id) {
            Some(record) if is_recovering(record) => Err(ErrorCode::ConcurrentTransactions),
            record => Ok(record),
        };

        if next.status == Status::Ongoing {
            let is_new =
                |id: &PartitionId| before.is_none_or(|state| !state.partitions.contains(*id));
            // A gap in the coordinator's own log may have removed the record that added a
            // partition.
            let own = self.log.partition_id(entry.term.index);
            for id in next.partitions.ids().filter(is_new).chain([own]) {
                if let Some(open) = record(id)?.and_then(|partition| partition.segments.last()) {
                    next.bases.entry(id).or_insert(open.base);
                }
            }
        }

        if next.status != Status::Prepare(Outcome::Commit) {
            return Ok(false);
        }
        for (&id, &base) in &next.bases {
            if record(id)?.is_some_and(|partition| precedes_gap(partition, base)) {
                tracing::warn!(
                    transactional_id = %entry.id,
                    partition = %self.core.node.partition_name(id),
                    reason = "records_lost",
                    "aborted a transaction that was open at an unclean recovery"
                );
                next.status = Status::Prepare(Outcome::Abort);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns a transaction's partitions that have a gap since they were added, each with its base.
pub(super) fn cut_partitions(core: &Core, state: &TransactionState) -> Vec<(PartitionId, Offset)> {
    let image = core.image();
    let bases = state.bases.iter().map(|(&id, &base)| (id, base));
    let cut = bases.filter(|&(id, base)| {
        let record = image.partition(id);
        state.partitions.contains(id) && record.is_some_and(|record| precedes_gap(record, base))
    });
    cut.collect()
}

/// Whether the partition waits for a seal, and a replica of the open segment has returned without
/// its data.
fn is_recovering(record: &PartitionRecord) -> bool {
    let open = record.active();
    open.is_some_and(|segment| segment.state == SegmentState::Sealing && !segment.lost.is_empty())
}

/// Whether there is a gap or a lost segment above `offset`.
pub(super) fn precedes_gap(record: &PartitionRecord, offset: Offset) -> bool {
    let mut next = None;
    for segment in record.segments.iter().rev() {
        if next.is_some_and(|next| segment.end != Some(next)) || record.is_lost(segment) {
            return true;
        }
        if segment.base <= offset {
            return false;
        }
        next = Some(segment.base);
    }
    // Before the first segment of the chain, only the distance in offsets reveals a gap.
    next.is_some_and(|front| front >= offset.plus(UNCLEAN_GAP / 2))
}
