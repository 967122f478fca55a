//! Which segments make the next pack, and whether it is due. Pure.

/// Segments of a pack, and of one `DropLocal`: it bounds the size of the metadata commands.
pub(in crate::tier) const SEGMENTS_MAX: usize = 1024;

/// A sealed segment that the store lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub(super) bytes: u64,
    /// It is held here, and ends at or below the last stable offset.
    pub(super) is_ready: bool,
    /// The local copy is known to be corrupt.
    pub(super) is_damaged: bool,
    /// It has waited `pack.wait.ms`, or local retention wants it gone.
    pub(super) is_urgent: bool,
}

/// What to upload next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// So many of the oldest segments.
    Pack(usize),
    /// A pack is due, but some of its segments are not ready.
    Blocked,
    /// Too little has waited too briefly.
    Wait,
}

/// `waiting` is oldest first. A pack ends with the segment that takes it to `pack_bytes`.
pub(super) fn plan(waiting: &[Waiting], pack_bytes: u64) -> Plan {
    let mut bytes = 0;
    let candidates = waiting.iter().take(SEGMENTS_MAX);
    let fitting = candidates.take_while(|segment| {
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
        Some(place) if place < ready => Plan::Pack(ready),
        _ if is_full && ready > 0 && ready == pack.len() => Plan::Pack(ready),
        None if !is_full => Plan::Wait,
        _ => Plan::Blocked,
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
        assert_eq!(plan(&waiting(&[40, 60, 1]), 100), Plan::Pack(2));
        assert_eq!(plan(&waiting(&[40, 59, 500, 1]), 100), Plan::Pack(3));
        assert_eq!(plan(&waiting(&[500, 500]), 100), Plan::Pack(1));
        let tiny = waiting(&[1; SEGMENTS_MAX + 1]);
        assert_eq!(plan(&tiny, u64::MAX), Plan::Pack(SEGMENTS_MAX));
    }

    #[test]
    fn urgent_segment_takes_along_those_that_are_ready() {
        let mut segments = waiting(&[10, 10, 10]);
        segments[0].is_urgent = true;
        assert_eq!(plan(&segments, 100), Plan::Pack(3));
        segments[2].is_ready = false;
        assert_eq!(plan(&segments, 100), Plan::Pack(2));
        segments[1].is_damaged = true;
        assert_eq!(plan(&segments, 100), Plan::Pack(1));
        assert_eq!(plan(&segments[1..], 10), Plan::Pack(1), "tried alone");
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
