//! Which segments of a log a compacted segment takes the place of.

use mainstem_log::SegmentInfo;
use mainstem_record::{Offset, SegmentId};

/// What is to be done about a compacted segment of a partition's record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Replaced {
    /// The log has it, or nothing of its offsets.
    Nothing,
    /// It takes the place of these.
    Segments(Vec<SegmentId>),
    /// The record is outdated.
    Outdated,
}

/// The compactor changes the chain itself, once its image has the change. So `is_newest`, which tells
/// whether an image taken after `chain` has a segment, shows whether an older record would undo that,
/// and have the files of the newer segment deleted.
pub(super) fn replaced(
    chain: &[SegmentInfo],
    (new, base, end): (SegmentId, Offset, Option<Offset>),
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
    match is_newest(new) {
        true => Replaced::Segments(old),
        false => Replaced::Outdated,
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
        let compacted = |number| (id(number), Offset(0), Some(Offset(8)));
        let (open, is_newest) = (segment(3, 8, None), |found| found == id(11));
        let behind = [segment(1, 0, Some(4)), segment(2, 4, Some(8)), open];
        let both = Replaced::Segments(vec![id(1), id(2)]);
        assert_eq!(replaced(&behind, compacted(11), is_newest), both);
        let compactor = [segment(11, 0, Some(8)), open];
        assert_eq!(
            replaced(&compactor, compacted(11), is_newest),
            Replaced::Nothing
        );
        assert_eq!(
            replaced(&compactor, compacted(10), is_newest),
            Replaced::Outdated
        );
    }
}
