//! The places that a selecting read gets its batches and its dictionary from.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_env::{BoxFuture, OpenMode};
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{cache::Scope, rewritten};
use crate::{
    directory::paths,
    error::ReadError,
    partition::{
        Partition,
        read::{Chunk, Read},
        reader::blocking,
    },
    segment::{
        Segment,
        index_file::{self, Labelled},
    },
};

/// Plain reads of one partition, wherever its records are.
pub trait BatchSource: Sync {
    /// Reads like [`Partition::read`], or like [`Partition::read_committed`] if
    /// [`BatchSource::hides_aborted`].
    fn read(&self, read: Read) -> BoxFuture<'_, Result<Chunk, ReadError>>;

    /// Returns true if the reader must not get the records of aborted transactions.
    fn hides_aborted(&self) -> bool;
}

/// The dictionary of a segment that is stored outside the log.
pub trait DictionarySource: Send + Sync {
    /// A number that differs between different dictionaries of one segment.
    fn id(&self) -> u64;

    /// Reads a range of the dictionary's bytes. Returns `None` if the dictionary is missing.
    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Option<Bytes>, ReadError>>;
}

/// The readable part of one segment, for a [`super::Selector`].
pub struct SegmentView {
    partition: PartitionId,
    id: SegmentId,
    pub(super) offsets: Range<Offset>,
    place: SegmentLocation,
}

enum SegmentLocation {
    Held {
        partition: Partition,
        segment: Arc<Segment>,
    },
    Remote(Option<Box<dyn DictionarySource>>),
}

// === impl Partition ===

impl Partition {
    /// The committed part of the segment that holds `from`, if this replica can read that segment.
    pub fn segment_view(&self, from: Offset) -> Option<SegmentView> {
        // The committed end is read first, so a segment that is sealed afterwards does not end
        // below this offset.
        let committed_end = self.ends_if_readable(from)?.committed_end;
        let segment = self.shared().segment_at(from)?;
        let end = segment.end().unwrap_or(committed_end).min(committed_end);
        let offsets = segment.base..end;
        (segment.held && offsets.contains(&from)).then(|| SegmentView {
            partition: self.id(),
            id: segment.id,
            offsets,
            place: SegmentLocation::Held {
                partition: self.clone(),
                segment,
            },
        })
    }
}

// === impl SegmentView ===

impl SegmentView {
    /// Creates a view of the committed `offsets` of a segment that other nodes or the object store
    /// hold.
    pub fn elsewhere(
        partition: PartitionId,
        id: SegmentId,
        offsets: Range<Offset>,
        dictionary: Option<Box<dyn DictionarySource>>,
    ) -> Self {
        Self {
            partition,
            id,
            offsets,
            place: SegmentLocation::Remote(dictionary),
        }
    }

    /// The part of this view below `end`.
    #[must_use]
    pub fn below(mut self, end: Offset) -> Self {
        self.offsets.end = self.offsets.end.min(end);
        self
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.partition
    }

    pub(super) fn is_held(&self) -> bool {
        matches!(self.place, SegmentLocation::Held { .. })
    }

    pub(super) fn scope(&self, tag: u64) -> Scope {
        Scope {
            segment: self.id,
            partition: self.partition,
            tag,
        }
    }

    /// The scope of the dictionary's parts in the caches, or `None` if the segment has no dictionary.
    pub(super) fn dictionary(&self) -> Option<Scope> {
        let id = match &self.place {
            SegmentLocation::Held { segment, .. } => {
                let id = segment.dictionary_id();
                (segment.labelled() == Labelled::Seekable).then_some(id)
            }
            SegmentLocation::Remote(dictionary) => dictionary.as_ref().map(|source| source.id()),
        };
        Some(self.scope(id?))
    }

    /// As [`DictionarySource::read`].
    pub(super) async fn read_dictionary(
        &self,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, ReadError> {
        match &self.place {
            SegmentLocation::Held { partition, segment } => {
                let fs = partition.tools().env.fs.clone();
                let path = segment.path.with_extension(paths::INDEX);
                let read = move || {
                    let file = fs.open(&path, OpenMode::Read);
                    let bytes = file.and_then(|file| index_file::read_dictionary(&*file, range));
                    Ok(bytes.ok().flatten())
                };
                blocking(partition.tools(), read).await
            }
            SegmentLocation::Remote(Some(dictionary)) => dictionary.read(range).await,
            SegmentLocation::Remote(None) => Ok(None),
        }
    }

    /// Marks a local dictionary for rebuilding, unless the dictionary has been replaced since
    /// `scope` was taken.
    pub(super) fn reject_dictionary(&self, scope: Scope, reason: &'static str) {
        if let SegmentLocation::Held { segment, .. } = &self.place
            && self.dictionary() == Some(scope)
            && !segment.is_dropped()
        {
            tracing::warn!(
                partition = %segment.partition, path = %segment.path.display(), reason,
                "label dictionary is unusable and will be rebuilt"
            );
            segment.set_labelled(Labelled::NotYet);
        }
    }

    /// Reads the batches at the first few of the ascending `offsets` in a local compacted or repacked
    /// segment, and no batch between them. `None` leaves the first offset to a plain read.
    pub(super) async fn read_rewritten(&self, offsets: &[Offset]) -> Option<Chunk> {
        let SegmentLocation::Held { partition, segment } = &self.place else {
            return None;
        };
        segment.rule.compacted_from?;
        let tools = partition.tools();
        let files = tools.files.clone();
        let segment = segment.clone();
        let offsets = offsets[..offsets.len().min(rewritten::BATCHES_MAX)].to_vec();
        let read = move || Ok(rewritten::read(&files, &segment, &offsets));
        let chunk = blocking(tools, read).await.ok()??;
        tools.metrics.read_bytes_file.inc_by(chunk.bytes as u64);
        Some(chunk)
    }
}
