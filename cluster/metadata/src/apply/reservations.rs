//! Applies the commands about the offsets that a single replica shows before it syncs them (R51).

use mainstem_record::{Offset, PartitionId, SegmentId, UNCLEAN_GAP};

use super::{
    find_partition,
    isr::{check_state, open_mut, open_segment},
    partition_mut,
};
use crate::{
    FeatureLevel,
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
    let end = segment
        .reserved_end
        .filter(|end| (segment.base..*end).contains(&from))
        .ok_or(ApplyError::InvalidRange)?;

    let is_hidden = hides_gaps(image);
    let partition = partition_mut(image, id)?;
    partition.power_cut_gap = is_hidden.then_some(from..end);
    let gaps = &mut partition.restore_gaps;
    // A crash before the log has skipped the offsets repeats the command.
    gaps.pop_if(|last| last.end == end);
    gaps.push(from..end);
    Ok(Applied::BrokerChanged)
}

/// Whether a power cut's gap is hidden until a record follows it.
///
/// While the replica was down, another broker may have told a consumer a commit that now lies in
/// the gap. A client that compares that commit with the end offset would reset it. So only a
/// cluster's sole broker hides the gap, which it knows before it serves any client.
fn hides_gaps(image: &Image) -> bool {
    let brokers = image
        .brokers
        .values()
        .filter(|node| node.roles.broker && !node.lost);
    image.feature_level >= FeatureLevel::V6 && brokers.count() == 1
}
