//! Finds the segments of a local log that a compacted segment replaces.

use mainstem_log::SegmentInfo;
use mainstem_record::{Offset, SegmentId};

/// The action that a compacted segment in a partition's record requires.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Replaced {
    /// The log already has the segment, or has none of its offsets.
    Nothing,
    /// The segment replaces these local segments.
    Segments(Vec<SegmentId>),
    /// The record is outdated.
    Outdated,
}

/// Returns the segments of `chain` that the compacted segment `new` replaces.
///
/// The compactor changes the local chain itself, once its image has the change. An older record
/// would undo that change and delete the files of the newer segment. `is_newest` detects such a
/// record: it returns whether an image taken after `chain` has a segment.
pub(super) fn replaced(
    chain: &[SegmentInfo],
    new: SegmentId,
    base: Offset,
    end: Option<Offset>,
    is_newest: impl FnOnce(SegmentId) -> bool,
) -> Replaced {
    let from_there = chain
        .iter()
        .skip(chain.partition_point(|known| known.base < base));
    let within = from_there.take_while(|known| known.end.is_some() && known.end <= end);
    let old: Vec<SegmentId> = within.map(|known| known.id).collect();
    if old.is_empty() || old.contains(&new) {
        return Replaced::Nothing;
    }
    if is_newest(new) {
        Replaced::Segments(old)
    } else {
        Replaced::Outdated
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{LeaderEpoch, TimestampMs};
    use uuid::Uuid;

    use super::*;

    fn id(number: u128) -> SegmentId {
        SegmentId(Uuid::from_u128(number))
    }

    fn segment(number: u128, base: i64, end: Option<i64>) -> SegmentInfo {
        SegmentInfo {
            id: id(number),
            base: Offset(base),
            end: end.map(Offset),
            epoch: LeaderEpoch(0),
            compacted_from: None,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            held: true,
            created_wall_ms: 0,
            newest_ms: None,
        }
    }

    #[test]
    fn an_older_record_does_not_undo_a_compaction() {
        // Segments 1 and 2 were compacted to 10, and that again to 11.
        let base = Offset(0);
        let end = Some(Offset(8));
        let (open, is_newest) = (segment(3, 8, None), |found| found == id(11));
        let behind = [segment(1, 0, Some(4)), segment(2, 4, Some(8)), open];
        let both = Replaced::Segments(vec![id(1), id(2)]);
        assert_eq!(replaced(&behind, id(11), base, end, is_newest), both);
        let compactor = [segment(11, 0, Some(8)), open];
        assert_eq!(
            replaced(&compactor, id(11), base, end, is_newest),
            Replaced::Nothing
        );
        assert_eq!(
            replaced(&compactor, id(10), base, end, is_newest),
            Replaced::Outdated
        );
    }
}
