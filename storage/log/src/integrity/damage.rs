//! The list of segments that are known to be missing or corrupt. Recovery, readers, the scrub and
//! the check for missing files all add to the list.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc};

use mainstem_record::{Offset, PartitionId, SegmentId};
use parking_lot::Mutex;
use prometheus::IntGauge;

use crate::segment::Segment;

/// The kind of damage that a segment has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// The segment file does not exist.
    Missing,
    /// The segment file cannot be opened.
    Unreadable,
    /// The segment file is shorter than expected.
    Short,
    /// Some batches in the segment are corrupt.
    Damaged,
}

/// A segment with lost or unreadable records. The rest of the partition is still served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    pub partition: PartitionId,
    pub segment: SegmentId,
    pub path: PathBuf,
    pub base: Offset,
    /// The offset after the segment's last record. `None` for the active segment.
    pub end: Option<Offset>,
    pub kind: DamageKind,
}

/// The damaged segments, ordered by partition and base offset.
type DamageMap = BTreeMap<(PartitionId, Offset, SegmentId), (Arc<Segment>, DamageKind)>;

/// The registry of all segments that are known to be damaged.
pub(crate) struct Damages {
    known: Mutex<DamageMap>,
    count: IntGauge,
}

// === impl Damages ===

impl Damages {
    /// Creates an empty registry that reports its size in the gauge `count`.
    pub(crate) fn new(count: IntGauge) -> Self {
        let known = Mutex::default();
        Self { known, count }
    }

    /// Records a damaged segment. Returns true if the finding is new.
    pub(crate) fn note(&self, id: PartitionId, segment: &Arc<Segment>, kind: DamageKind) -> bool {
        let mut known = self.known.lock();
        let place = (id, segment.base, segment.id);
        let before = known.get(&place).map(|(_, before)| *before);
        // Reading a missing file also reports corruption, which must not replace the finding.
        let is_new = before.is_none_or(|before| before != kind && kind != DamageKind::Damaged);
        if is_new {
            known.insert(place, (segment.clone(), kind));
            self.count.set(known.len() as i64);
        }
        is_new
    }

    /// Removes a segment that was checked and is intact.
    pub(crate) fn clear(&self, id: PartitionId, segment: &Segment) {
        let mut known = self.known.lock();
        known.remove(&(id, segment.base, segment.id));
        self.count.set(known.len() as i64);
    }

    /// Returns the damaged segments that have not been dropped, ordered by partition and base
    /// offset.
    pub(crate) fn all(&self) -> Vec<Damage> {
        let mut known = self.known.lock();
        known.retain(|_, (segment, _)| !segment.is_dropped());
        self.count.set(known.len() as i64);
        let damages = known.iter().map(|((id, ..), (segment, kind))| Damage {
            partition: *id,
            segment: segment.id,
            path: segment.path.clone(),
            base: segment.base,
            end: segment.end(),
            kind: *kind,
        });
        damages.collect()
    }
}

impl fmt::Display for DamageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "missing",
            Self::Unreadable => "unreadable",
            Self::Short => "truncated",
            Self::Damaged => "corrupt",
        })
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match self.end {
            Some(end) => write!(
                f,
                "{path} (offsets {} to {end}) is {}",
                self.base, self.kind
            ),
            None => write!(f, "{path} (offsets from {}) is {}", self.base, self.kind),
        }
    }
}
