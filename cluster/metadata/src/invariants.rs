//! What metadata alone keeps of the replication's invariants, as checks: tests hold every image that they see
//! against them.

use mainstem_record::UNCLEAN_GAP;

use crate::image::{SegmentRecord, SegmentState};

/// I-SEAL-4, of the segments of a partition, oldest first: each begins where the one before ended, or far
/// above it after a lossy seal, and epochs grow.
///
/// # Errors
/// Says which two break it.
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

/// I-SEAL-10 and R7, of one segment at two moments: its states follow each other, and its version counts
/// what changes are conditioned on.
///
/// # Errors
/// Says what it was and what it became.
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
