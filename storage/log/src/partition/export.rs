//! Exports a sealed segment, to be stored outside the log and read without the log.

use std::{io, sync::Arc};

use bytes::Bytes;
use mainstem_record::SegmentId;

use super::{
    Partition,
    copies::{damaged, held},
    reader,
};
use crate::{
    directory::paths,
    error::ReadError,
    integrity::damage::DamageKind,
    partition::spec::SegmentInfo,
    producer_state::aborted::AbortedTransaction,
    segment::{
        Segment,
        exported::SegmentIndex,
        index_file::{self, INDEX_FILE_BYTES_MAX, LABELS_BYTES_MAX, Labelled},
    },
};

/// A sealed segment that is being exported.
pub struct Export {
    pub info: SegmentInfo,
    /// The encoded [`SegmentIndex`].
    pub index_bytes: Bytes,
    /// The encoded label dictionary, if the segment has one.
    pub dictionary: Option<Bytes>,
    index: Arc<SegmentIndex>,
    partition: Partition,
    segment: Arc<Segment>,
}

impl Partition {
    /// Begins to export sealed segment `id`, which must end at or below the last stable offset.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`]; [`ReadError::Damaged`] if the index file is corrupt and cannot be
    /// rebuilt; [`ReadError::Io`] with `WouldBlock` while this node does not know the outcome of a
    /// transaction in the segment.
    pub async fn export(&self, id: SegmentId) -> Result<Export, ReadError> {
        let segment = held(&self.inner.shared, id)?;
        let spanning: Arc<[_]> = self.spanning_aborted(&segment)?.into();

        let read = || {
            let tools = &self.inner.tools;
            let fs = tools.env.fs.clone();
            let segment = segment.clone();
            let spanning = spanning.clone();
            reader::blocking(tools, move || read_index(&*fs, &segment, &spanning))
        };
        let (index, index_bytes, dictionary) = match read().await {
            Err(ReadError::Damaged { .. }) if self.rebuild_index(&segment).await => read().await,
            read => read,
        }
        .map_err(|error| self.export_failed(&segment, error))?;

        Ok(Export {
            info: segment.info(),
            index_bytes,
            dictionary,
            index: Arc::new(index),
            partition: self.clone(),
            segment,
        })
    }

    /// Returns the aborted transactions that overlap a segment and extend beyond the segment.
    fn spanning_aborted(&self, segment: &Segment) -> Result<Vec<AbortedTransaction>, ReadError> {
        let base = segment.base;
        let end = segment.end().unwrap_or(segment.base);
        let is_stable = end <= self.ends().stable_end && !self.needs_producer_state();
        let clean_end = self.clean_end();
        let state = self.inner.shared.dedupe.lock();
        let spanning = &state.transactions.spanning;
        if !is_stable || base.max(clean_end) < end.min(spanning.complete_from()) {
            return Err(ReadError::Io(io::ErrorKind::WouldBlock));
        }
        Ok(spanning.overlapping(base, end).collect())
    }

    /// Registers corruption for repair. A segment that was dropped meanwhile counts as not held
    /// instead.
    fn export_failed(&self, segment: &Arc<Segment>, error: ReadError) -> ReadError {
        let shared = &self.inner.shared;
        if !shared.has_segment(segment.id) {
            return reader::not_held(segment);
        }
        if matches!(error, ReadError::Damaged { .. }) {
            let damages = &self.inner.tools.damages;
            damages.note(shared.id, segment, DamageKind::Damaged);
        }
        error
    }
}

// === impl Export ===

impl Export {
    /// Returns the segment's index.
    pub fn index(&self) -> &SegmentIndex {
        &self.index
    }

    /// Reads a chunk of the segment and verifies the chunk's digest, off the async workers.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if the segment was dropped; [`ReadError::Damaged`];
    /// [`ReadError::Io`].
    pub async fn chunk(&self, number: u32) -> Result<Bytes, ReadError> {
        let checked = async {
            let bytes = self.partition.read_chunk(self.segment.id, number).await?;
            let index = self.index.clone();
            let segment = self.segment.clone();
            let check = move || {
                if index.is_chunk(number as usize, &bytes) {
                    Ok(bytes)
                } else {
                    Err(damaged(&segment))
                }
            };
            reader::blocking(&self.partition.inner.tools, check).await
        };
        let failed = |error| self.partition.export_failed(&self.segment, error);
        checked.await.map_err(failed)
    }
}

/// Returns the exported index, both parsed and encoded, and the dictionary. Blocks.
fn read_index(
    fs: &dyn mainstem_env::Fs,
    segment: &Segment,
    spanning: &[AbortedTransaction],
) -> Result<(SegmentIndex, Bytes, Option<Bytes>), ReadError> {
    let offsets = segment.base..segment.end().unwrap_or(segment.base);
    let path = segment.path.with_extension(paths::INDEX);
    let file = fs
        .read(&path, INDEX_FILE_BYTES_MAX)
        .map_err(|error| reader::io_error(&error, segment, offsets.start, offsets.end))?;

    let exported = || {
        let mut contents = index_file::decode(&file, 1, i64::MAX).ok()?;
        contents.index.aborted.merge(spanning);
        // A pack's index has one header value for both formats of the dictionary.
        if contents.header.labelled == Labelled::Seekable {
            contents.header.labelled = Labelled::Yes;
        }

        let chunks = contents.digest.chunks()?;
        let bytes =
            index_file::encode(&contents.header, &chunks, &contents.index, &contents.dedupe);
        let index = SegmentIndex::parse(&bytes)?;
        let is_ours = index.id() == segment.id
            && index.offsets() == offsets
            && index.bytes() == segment.state.read().bytes;

        let dictionary = index_file::labels(&file)
            .ok()?
            .filter(|bytes| bytes.len() <= LABELS_BYTES_MAX)
            .map(Bytes::copy_from_slice);
        is_ours.then(|| (index, bytes.into(), dictionary))
    };

    exported().ok_or_else(|| damaged(segment))
}
