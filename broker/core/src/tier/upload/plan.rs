//! Chooses the segments of the next packs, and decides whether those packs are due. This module
//! does no I/O.

/// The maximum number of packs in one commit. The packs are uploaded concurrently, because one
/// stream may be slower than a producer.
const PACKS_MAX: usize = 4;

/// The maximum number of segments in one commit or one `DropLocal`, which bounds the size of the
/// metadata commands.
pub(in crate::tier) const SEGMENTS_MAX: usize = 1024;

/// A sealed segment that the store lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct UntieredSegment {
    pub(super) bytes: u64,
    /// True if the segment is local, ends at or below the last stable offset, and waits for no
    /// repack.
    pub(super) is_ready: bool,
    /// True if the local copy is known to be corrupt.
    pub(super) is_damaged: bool,
    /// True if the segment has waited `pack.wait.ms`, or if local retention wants to drop the
    /// segment.
    pub(super) is_urgent: bool,
}

/// The next uploads of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UploadPlan {
    /// The packs to upload. Each value is a pack's number of segments, oldest first.
    Packs(Vec<usize>),
    /// A pack is due, but some of the pack's segments are not ready.
    Blocked,
    /// The waiting segments neither fill a pack nor are urgent.
    Wait,
}

/// Plans the next packs. `waiting` is ordered oldest first.
pub(super) fn plan(waiting: &[UntieredSegment], pack_bytes: u64) -> UploadPlan {
    let mut rest = waiting.get(..SEGMENTS_MAX).unwrap_or(waiting);
    let mut counts = Vec::new();
    while counts.len() < PACKS_MAX {
        match next_pack(rest, pack_bytes) {
            Ok(count) => {
                counts.push(count);
                rest = rest.split_at(count).1;
            }
            Err(none) if counts.is_empty() => return none,
            Err(_) => break,
        }
    }
    UploadPlan::Packs(counts)
}

/// Returns the number of segments in the first pack. The segment that reaches `pack_bytes` is the
/// pack's last.
fn next_pack(waiting: &[UntieredSegment], pack_bytes: u64) -> Result<usize, UploadPlan> {
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|segment| {
        let has_room = bytes < pack_bytes;
        bytes += segment.bytes;
        has_room
    });
    let pack = waiting.get(..fitting.count()).unwrap_or_default();
    let is_full = bytes >= pack_bytes || pack.len() == SEGMENTS_MAX;
    // A corrupt segment is tried only as the first of a pack, so that the failure holds back no
    // older segment.
    let joins = |(place, segment): &(usize, &UntieredSegment)| {
        segment.is_ready && (*place == 0 || !segment.is_damaged)
    };
    let ready = pack.iter().enumerate().take_while(joins).count();
    let first_urgent = pack.iter().position(|segment| segment.is_urgent);
    match first_urgent {
        Some(place) if place < ready => Ok(ready),
        _ if is_full && ready > 0 && ready == pack.len() => Ok(ready),
        None if !is_full => Err(UploadPlan::Wait),
        _ => Err(UploadPlan::Blocked),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(sizes: &[u64]) -> Vec<UntieredSegment> {
        let segments = sizes.iter().map(|bytes| UntieredSegment {
            bytes: *bytes,
            is_ready: true,
            is_damaged: false,
            is_urgent: false,
        });
        segments.collect()
    }

    #[test]
    fn pack_ends_with_the_segment_that_fills_it() {
        assert_eq!(plan(&[], 100), UploadPlan::Wait);
        assert_eq!(plan(&waiting(&[40, 59]), 100), UploadPlan::Wait);
        assert_eq!(
            plan(&waiting(&[40, 60, 1]), 100),
            UploadPlan::Packs(vec![2])
        );
        assert_eq!(
            plan(&waiting(&[40, 59, 500, 1]), 100),
            UploadPlan::Packs(vec![3])
        );
        assert_eq!(
            plan(&waiting(&[500; 5]), 100),
            UploadPlan::Packs(vec![1; PACKS_MAX])
        );
        let tiny = waiting(&[1; SEGMENTS_MAX + 1]);
        assert_eq!(plan(&tiny, u64::MAX), UploadPlan::Packs(vec![SEGMENTS_MAX]));
    }

    #[test]
    fn urgent_segment_takes_along_those_that_are_ready() {
        let mut segments = waiting(&[10, 10, 10]);
        segments[0].is_urgent = true;
        assert_eq!(plan(&segments, 100), UploadPlan::Packs(vec![3]));
        segments[2].is_ready = false;
        assert_eq!(plan(&segments, 100), UploadPlan::Packs(vec![2]));
        segments[1].is_damaged = true;
        assert_eq!(plan(&segments, 100), UploadPlan::Packs(vec![1]));
        assert_eq!(
            plan(&segments[1..], 10),
            UploadPlan::Packs(vec![1]),
            "tried alone"
        );
        segments[0].is_ready = false;
        assert_eq!(plan(&segments, 100), UploadPlan::Blocked);
    }

    #[test]
    fn full_pack_waits_for_all_its_segments() {
        let mut segments = waiting(&[50, 50]);
        segments[1].is_ready = false;
        assert_eq!(plan(&segments, 100), UploadPlan::Blocked);
        assert_eq!(plan(&segments, 101), UploadPlan::Wait);
    }
}
