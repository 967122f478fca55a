//! The chain of a partition's segments, as a persistent vector that images share.

use std::{cmp::Ordering, iter, ops::Index, sync::Arc};

use imbl::{Vector, shared_ptr::DefaultSharedPtr, vector};
use serde::{Deserialize, Serialize};

use crate::image::SegmentRecord;

/// Segment records, oldest first, shared between images.
///
/// Each record is behind a pointer, because a [`Vector`] allocates and copies 64 elements at a
/// time. With inline records, a partition of one segment would take 17 KB.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Chain(Vector<Arc<SegmentRecord>>);

/// The iterator of a [`Chain`].
pub type ChainIter<'a> = iter::Map<
    vector::Iter<'a, Arc<SegmentRecord>, DefaultSharedPtr>,
    fn(&Arc<SegmentRecord>) -> &SegmentRecord,
>;

// === impl Chain ===

impl Chain {
    /// The number of segments.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no segment.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the segments, oldest first.
    pub fn iter(&self) -> ChainIter<'_> {
        self.0.iter().map(Arc::as_ref)
    }

    /// Returns the segment at index `place`.
    pub fn get(&self, place: usize) -> Option<&SegmentRecord> {
        self.0.get(place).map(Arc::as_ref)
    }

    /// The oldest segment.
    pub fn front(&self) -> Option<&SegmentRecord> {
        self.0.front().map(Arc::as_ref)
    }

    /// The newest segment.
    pub fn last(&self) -> Option<&SegmentRecord> {
        self.0.last().map(Arc::as_ref)
    }

    /// Searches the chain as [`slice::binary_search_by`] does.
    ///
    /// # Errors
    /// If no segment matches, returns the index at which a matching segment would be inserted.
    pub fn binary_search_by(
        &self,
        mut compare: impl FnMut(&SegmentRecord) -> Ordering,
    ) -> Result<usize, usize> {
        self.0.binary_search_by(|segment| compare(segment))
    }

    /// Returns the segment at index `place` for modification, and copies the record first if
    /// another image shares it.
    pub(crate) fn get_mut(&mut self, place: usize) -> Option<&mut SegmentRecord> {
        self.0.get_mut(place).map(Arc::make_mut)
    }

    pub(crate) fn back_mut(&mut self) -> Option<&mut SegmentRecord> {
        self.0.back_mut().map(Arc::make_mut)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut SegmentRecord> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    pub(crate) fn push_back(&mut self, segment: SegmentRecord) {
        self.0.push_back(Arc::new(segment));
    }

    pub(crate) fn pop_back(&mut self) {
        self.0.pop_back();
    }

    /// Removes and returns the segments from index `place` on.
    pub(crate) fn split_off(&mut self, place: usize) -> Self {
        Self(self.0.split_off(place))
    }

    pub(crate) fn append(&mut self, later: Self) {
        self.0.append(later.0);
    }
}

impl Index<usize> for Chain {
    type Output = SegmentRecord;

    fn index(&self, place: usize) -> &SegmentRecord {
        &self.0[place]
    }
}

impl FromIterator<SegmentRecord> for Chain {
    fn from_iter<I: IntoIterator<Item = SegmentRecord>>(segments: I) -> Self {
        Self(segments.into_iter().map(Arc::new).collect())
    }
}

impl<'a> IntoIterator for &'a Chain {
    type Item = &'a SegmentRecord;
    type IntoIter = ChainIter<'a>;

    fn into_iter(self) -> ChainIter<'a> {
        self.iter()
    }
}
