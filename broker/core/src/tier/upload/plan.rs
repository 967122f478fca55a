//! Which segments make the next packs, and whether they are due. Pure.

/// Packs of one commit. They are uploaded at once, since one stream may be slower than a producer.
const PACKS_MAX: usize = 4;

/// Segments of one commit, and of one `DropLocal`: it bounds the size of the metadata commands.
pub(in crate::tier) const SEGMENTS_MAX: usize = 1024;

/// A sealed segment that the store lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) bytes: u64,
    /// It is held here, ends at or below the last stable offset, and waits for no repack.
    pub(super) is_ready: bool,
    /// The local copy is known to be corrupt.
    pub(super) is_damaged: bool,
    /// It has waited `pack.wait.ms`, or local retention wants it gone.
    pub(super) is_urgent: bool,
}

/// What to upload next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Packs of so many of the oldest segments each.
    Packs(Vec<usize>),
    /// A pack is due, but some of its segments are not ready.
    Blocked,
    /// Too little has waited too briefly.
    Wait,
}

/// `waiting` is oldest first.
pub(super) fn plan(waiting: &[Waiting], pack_bytes: u64) -> Plan {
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
    Plan::Packs(counts)
}

/// The segments of the first pack, which ends with the one that takes it to `pack_bytes`.
fn next_pack(waiting: &[Waiting], pack_bytes: u64) -> Result<usize, Plan> {
    let mut bytes = 0;
    let fitting = waiting.iter().take_while(|segment| {
        let has_room = bytes < pack_bytes;
        bytes += segment.bytes;
        has_room
    });
    let pack = waiting.get(..fitting.count()).unwrap_or_default();
    let is_full = bytes >= pack_bytes || pack.len() == SEGMENTS_MAX;
    // A corrupt segment is tried only as the first of a pack, so that it keeps no older one back.
    let joins = |(place, it): &(usize, &Waiting)| it.is_ready && (*place == 0 || !it.is_damaged);
    let ready = pack.iter().enumerate().take_while(joins).count();
    let first_urgent = pack.iter().position(|segment| segment.is_urgent);
    match first_urgent {
        Some(place) if place < ready => Ok(ready),
        _ if is_full && ready > 0 && ready == pack.len() => Ok(ready),
        None if !is_full => Err(Plan::Wait),
        _ => Err(Plan::Blocked),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(sizes: &[u64]) -> Vec<Waiting> {
        let segments = sizes.iter().map(|bytes| Waiting {
            bytes: *bytes,
            is_ready: true,
            is_damaged: false,
            is_urgent: false,
        });
        segments.collect()
    }

    #[test]
    fn pack_ends_with_the_segment_that_fills_it() {
        assert_eq!(plan(&[], 100), Plan::Wait);
        assert_eq!(plan(&waiting(&[40, 59]), 100), Plan::Wait);
        assert_eq!(plan(&waiting(&[40, 60, 1]), 100), Plan::Packs(vec![2]));
        assert_eq!(plan(&waiting(&[40, 59, 500, 1]), 100), Plan::Packs(vec![3]));
        assert_eq!(
            plan(&waiting(&[500; 5]), 100),
            Plan::Packs(vec![1; PACKS_MAX])
        );
        let tiny = waiting(&[1; SEGMENTS_MAX + 1]);
        assert_eq!(plan(&tiny, u64::MAX), Plan::Packs(vec![SEGMENTS_MAX]));
    }

    #[test]
    fn urgent_segment_takes_along_those_that_are_ready() {
        let mut segments = waiting(&[10, 10, 10]);
        segments[0].is_urgent = true;
        assert_eq!(plan(&segments, 100), Plan::Packs(vec![3]));
        segments[2].is_ready = false;
        assert_eq!(plan(&segments, 100), Plan::Packs(vec![2]));
        segments[1].is_damaged = true;
        assert_eq!(plan(&segments, 100), Plan::Packs(vec![1]));
        assert_eq!(
            plan(&segments[1..], 10),
            Plan::Packs(vec![1]),
            "tried alone"
        );
        segments[0].is_ready = false;
        assert_eq!(plan(&segments, 100), Plan::Blocked);
    }

    #[test]
    fn full_pack_waits_for_all_its_segments() {
        let mut segments = waiting(&[50, 50]);
        segments[1].is_ready = false;
        assert_eq!(plan(&segments, 100), Plan::Blocked);
        assert_eq!(plan(&segments, 101), Plan::Wait);
    }
}
