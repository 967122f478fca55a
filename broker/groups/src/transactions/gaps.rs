//! Transactions that are open when an unclean recovery leaves a gap in one of their partitions.
//!
//! Nobody knows what the gap has taken. So the coordinator notes where each partition stood when it was
//! added, and commits no transaction with a gap above that.

use mainstem_broker_core::{Core, ErrorCode};
use mainstem_metadata::{FeatureLevel, PartitionRecord, SegmentState};
use mainstem_record::{Offset, PartitionId, UNCLEAN_GAP};

use super::{
    coordinator::Coordinator,
    machine::{Outcome, State, Status},
    table::Entry,
};

impl Coordinator {
    /// Prepares the step from `before` to `next` for being stored. Returns whether it has turned a
    /// commit into an abort.
    pub(super) fn check_gaps(
        &self,
        entry: &Entry,
        before: Option<&State>,
        next: &mut State,
    ) -> Result<bool, ErrorCode> {
        let image = self.core.image();
        // An error that clients retry: the partition is about to show whether it has a gap.
        let record = |id: PartitionId| match image.partition(id) {
            Some(record) if is_recovering(record) => Err(ErrorCode::ConcurrentTransactions),
            record => Ok(record),
        };
        if next.status == Status::Ongoing && image.feature_level >= FeatureLevel::V3 {
            let is_new = |id: &PartitionId| before.is_none_or(|it| !it.partitions.contains(*id));
            // A gap in the coordinator's own log may have taken the record that added a partition.
            let own = self.log.partition_id(entry.term.index);
            for id in next.partitions.ids().filter(is_new).chain([own]) {
                if let Some(open) = record(id)?.and_then(|it| it.segments.last()) {
                    next.bases.entry(id).or_insert(open.base);
                }
            }
        }
        if next.status != Status::Prepare(Outcome::Commit) {
            return Ok(false);
        }
        for (&id, &base) in &next.bases {
            if record(id)?.is_some_and(|it| precedes_gap(it, base)) {
                tracing::warn!(
                    transactional_id = %entry.id,
                    partition = %self.core.partition_name(id),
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

/// The partitions of a transaction that have got a gap since they were added, with their bases.
pub(super) fn cut_partitions(core: &Core, state: &State) -> Vec<(PartitionId, Offset)> {
    let image = core.image();
    let bases = state.bases.iter().map(|(&id, &base)| (id, base));
    let cut = bases.filter(|&(id, base)| {
        let record = image.partition(id);
        state.partitions.contains(id) && record.is_some_and(|it| precedes_gap(it, base))
    });
    cut.collect()
}

/// Whether it waits for a seal, and a replica that it relied on has returned without its data.
fn is_recovering(record: &PartitionRecord) -> bool {
    let open = record.active();
    open.is_some_and(|it| it.state == SegmentState::Sealing && !it.lost.is_empty())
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
    // Among segments that have left the chain, only its size tells a gap.
    next.is_some_and(|front| front >= offset.plus(UNCLEAN_GAP / 2))
}
