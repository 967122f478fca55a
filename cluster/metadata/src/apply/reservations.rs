//! Applies the commands about the offsets that a single replica shows before it syncs them (R51).

use mainstem_record::{Offset, PartitionId, SegmentId, UNCLEAN_GAP};

use super::{
    find_partition,
    isr::{check_state, open_mut, open_segment},
    partition_mut,
};
use crate::{
    command::{Applied, ApplyError, Reservation},
    image::{Image, SegmentState},
};

/// Applies [`Command::ReserveOffsets`](crate::Command::ReserveOffsets).
pub(super) fn reserve(image: &mut Image, reservations: &[Reservation]) -> Applied {
    let results = reservations.iter().map(|one| reserve_one(image, one));
    Applied::CopiesChanged {
        results: results.collect(),
    }
}

fn reserve_one(image: &mut Image, reservation: &Reservation) -> Result<(), ApplyError> {
    let partition = find_partition(image, reservation.partition)?;
    let segment = open_segment(partition, reservation.segment)?;
    // A restart of the leader ends this state, so the new incarnation sees the final reservation.
    check_state(segment, SegmentState::Active)?;
    if segment.replicas.len() > 1 || reservation.end >= segment.base.plus(UNCLEAN_GAP) {
        return Err(ApplyError::InvalidRange);
    }
    let segment = open_mut(image, reservation.partition)?;
    segment.reserved_end = segment.reserved_end.max(Some(reservation.end));
    Ok(())
}

/// Applies [`Command::SkipReserved`](crate::Command::SkipReserved).
pub(super) fn skip(
    image: &mut Image,
    id: PartitionId,
    segment: SegmentId,
    from: Offset,
) -> Result<Applied, ApplyError> {
    let segment = open_segment(find_partition(image, id)?, segment)?;
    check_state(segment, SegmentState::Sealing)?;
    let end = segment.reserved_end;
    let end = end.filter(|end| (segment.base..*end).contains(&from));
    let end = end.ok_or(ApplyError::InvalidRange)?;
    let gaps = &mut partition_mut(image, id)?.restore_gaps;
    // A crash before the log has skipped the offsets repeats the command.
    gaps.pop_if(|last| last.end == end);
    gaps.push(from..end);
    Ok(Applied::BrokerChanged)
}
