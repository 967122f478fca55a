//! Checks of the replication invariants that depend only on the metadata. Tests run the checks on
//! every image that they see.

use mainstem_record::UNCLEAN_GAP;

use crate::image::{PartitionRecord, SegmentRecord, SegmentState, TIER_HOLES_MAX};

/// Checks I-SEAL-4 on the segments of a partition, oldest first: each segment begins where the
/// previous one ends, or far above after a lossy seal, and epochs increase.
///
/// # Errors
/// Returns a message with the two segments that violate the invariant.
pub fn check_chain<'a>(
    segments: impl IntoIterator<Item = &'a SegmentRecord>,
) -> Result<(), String> {
    let mut previous: Option<&SegmentRecord> = None;
    for next in segments {
        if let Some(one) = previous {
            let follows = if one.lossy {
                next.base >= one.base.plus(UNCLEAN_GAP)
            } else {
                one.end == Some(next.base)
            };
            if !follows || one.epoch >= next.epoch {
                return Err(format!(
                    "I-SEAL-4: segments are not contiguous or the leader epoch does not increase: \
                     {one:?} is followed by {next:?}"
                ));
            }
        }
        previous = Some(next);
    }
    Ok(())
}

/// Checks one segment at two moments: the state transition is legal (I-SEAL-10), and the version
/// has grown if the ISR, ELR, leader, state or `min_insync` has changed.
///
/// # Errors
/// Returns a message with both records.
pub fn check_change(was: &SegmentRecord, now: &SegmentRecord) -> Result<(), String> {
    use SegmentState::{Active, Sealed, Sealing};
    let is_step = was.state == now.state
        || matches!(
            (was.state, now.state),
            (Active, Sealing | Sealed) | (Sealing, Sealed)
        );

    let of = |segment: &SegmentRecord| {
        let sets = (segment.isr.clone(), segment.elr.clone());
        (
            sets,
            segment.leader_member(),
            segment.state,
            segment.min_insync,
        )
    };
    let is_counted = of(was) == of(now) || was.version < now.version;

    if !is_step || !is_counted || was.version > now.version {
        return Err(format!(
            "I-SEAL-10: invalid segment state or version change: {was:?} became {now:?}"
        ));
    }
    Ok(())
}

/// Checks I-SEAL-12 on one partition: every offset from the log start on is in the chain, in the
/// store or in a hole, and the tier ends at a segment boundary.
///
/// # Errors
/// Returns a message that describes the violation.
pub fn check_tier(partition: &PartitionRecord) -> Result<(), String> {
    let (Some(tier), Some(front)) = (&partition.tier, partition.segments.front()) else {
        return Ok(());
    };
    let fail = |what: &str| Err(format!("I-SEAL-12: {what}: {partition:?}"));
    let is_reached = |hole: &crate::Hole| hole.start == tier.end && hole.next_base == front.base;
    let has_gap = partition.tiered_range().is_some() && tier.end < front.base;
    if has_gap && !tier.holes.last().is_some_and(is_reached) {
        return fail("offsets are neither tiered nor local");
    }
    let is_split =
        |segment: &SegmentRecord| segment.base < tier.end && !partition.is_tiered(segment);
    if partition.segments.iter().any(is_split) {
        return fail("the tier ends inside a segment");
    }
    if tier.manifest.is_none() && partition.tiered_range().is_some() {
        return fail("records are tiered without a manifest");
    }
    if tier.holes.len() > TIER_HOLES_MAX || !tier.holes.is_sorted_by_key(|hole| hole.start) {
        return fail("too many holes, or holes out of order");
    }
    Ok(())
}

/// Checks I-SEAL-12 on one partition at two moments: a sequence number names one manifest and is
/// never reused, and a segment leaves the chain only if it is tiered, compacted or below the log
/// start.
///
/// # Errors
/// Returns a message with both records.
pub fn check_tier_change(was: &PartitionRecord, now: &PartitionRecord) -> Result<(), String> {
    let commit = |record: &PartitionRecord| (record.manifest().cloned(), record.tier_end());
    let is_counted = was.tier_seq() < now.tier_seq()
        || (was.tier_seq() == now.tier_seq() && commit(was) == commit(now));
    let kept = now.log_start.max(now.tier_end());
    let is_lost = |segment: &SegmentRecord| segment.end > Some(kept);
    let front = now.segments.front().map(|front| front.base);
    let mut left = was
        .segments
        .iter()
        .filter(|segment| Some(segment.base) < front);
    if !is_counted || left.any(is_lost) {
        return Err(format!(
            "I-SEAL-12: a segment was dropped before it was tiered, or a tier sequence number was \
             reused: {was:?} became {now:?}"
        ));
    }
    Ok(())
}
