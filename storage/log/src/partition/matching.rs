//! Uses a sealed segment's dictionary to read only the batches with a matching label.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_env::OpenMode;
use mainstem_record::Offset;

use super::{
    Tools,
    reader::{blocking, in_range, io_error, not_held},
};
use crate::{
    directory::paths,
    error::ReadError,
    partition::{read::Chunk, shared::SharedPartition},
    segment::{
        Located, Segment,
        index_file::{self, Labelled},
        open_files::Files,
        scan::{BatchReader, BatchRule, SEEK_WINDOW_BYTES},
    },
};

/// A read size that usually covers a repacked batch and the following header.
const HIT_BYTES: usize = 1536;

/// The result of a dictionary lookup. See [`super::Partition::matching`].
#[derive(Debug, Clone)]
pub enum Lookup {
    /// Up to [`Hits::end`], only these batches need to be read.
    Hits(Hits),
    /// Everything up to this offset must be read, because there is no dictionary or too many
    /// batches match.
    All(Offset),
}

/// The batches of one sealed segment that have a matching label.
#[derive(Clone)]
pub struct Hits {
    segment: Arc<Segment>,
    /// The byte positions of the batches, in ascending order.
    positions: Arc<[u32]>,
    end: Offset,
}

// === impl Lookup ===

impl Lookup {
    /// Returns the hits, or `None` if everything must be read.
    pub fn hits(self) -> Option<Hits> {
        match self {
            Self::Hits(hits) => Some(hits),
            Self::All(_) => None,
        }
    }
}

// === impl Hits ===

impl Hits {
    /// Returns the segment's end offset. Below this offset, no record outside these batches
    /// matches.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Returns the number of batches.
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    /// Returns true if no batch matches.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

impl std::fmt::Debug for Hits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hits")
            .field("segment", &self.segment.id)
            .field("batches", &self.len())
            .finish_non_exhaustive()
    }
}

/// Looks in the dictionary of the sealed segment that holds `from`.
pub(super) async fn matching(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    from: Offset,
    matches: impl FnMut(&[u8]) -> bool + Send + 'static,
) -> Result<Lookup, ReadError> {
    let segment = shared.segment_at(from);
    // The range is checked second, so that a segment dropped in between does not look like a gap.
    let committed = in_range(shared, from)?;
    let sealed = segment.and_then(|segment| Some((segment.end()?, segment)));
    let Some((end, segment)) = sealed.filter(|(end, _)| *end <= committed) else {
        return Ok(Lookup::All(committed));
    };
    if segment.labelled() != Labelled::Yes {
        return Ok(Lookup::All(end));
    }

    let files = tools.files.clone();
    blocking(tools, move || {
        let path = segment.path.with_extension(paths::INDEX);
        let found = files
            .fs
            .open(&path, OpenMode::Read)
            .and_then(|file| index_file::read_labels(&*file));
        let dictionary = match found {
            Ok(Ok(dictionary)) => dictionary,
            Ok(Err(error)) => {
                tracing::warn!(
                    partition = %segment.partition, %error, path = %path.display(),
                    "label dictionary is corrupt"
                );
                segment.set_labelled(Labelled::Never);
                None
            }
            Err(error) => {
                tracing::warn!(
                    partition = %segment.partition, %error, path = %path.display(),
                    "failed to read the label dictionary"
                );
                None
            }
        };

        let found = dictionary.and_then(|dictionary| dictionary.find_few(matches));
        Ok(match found {
            Some(positions) => Lookup::Hits(Hits {
                segment,
                positions: positions.into(),
                end,
            }),
            None => Lookup::All(end),
        })
    })
    .await
}

/// Reads the batches of `hits` that have records at or above `from`.
pub(super) async fn read_hits(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    hits: &Hits,
    from: Offset,
    bytes_max: usize,
) -> Result<Chunk, ReadError> {
    in_range(shared, from)?;
    if !shared.has_segment(hits.segment.id) {
        // Compaction has replaced the segment. The old file may still exist, with superseded
        // records.
        return Err(not_held(&hits.segment));
    }
    let files = tools.files.clone();
    let hits = hits.clone();
    let result = blocking(tools, move || hits.read(&files, from, bytes_max)).await;
    match result {
        Ok(chunk) => {
            tools.metrics.read_bytes_file.inc_by(chunk.bytes as u64);
            Ok(chunk)
        }
        Err(error) => {
            // The segment may have been dropped meanwhile, which is not corruption.
            in_range(shared, from)?;
            Err(error)
        }
    }
}

impl Hits {
    /// Reads the hits. A compacted segment is read in whole chunks, which are compared with the
    /// digests. A repacked segment has the same form but no gaps, so the adjacent batches confirm a
    /// hit's offset at a fraction of the cost.
    fn read(&self, files: &Files, from: Offset, bytes_max: usize) -> Result<Chunk, ReadError> {
        let gapless = self.segment.rule.without_gaps();
        match gapless.map(|rule| self.read_by(Some(rule), files, from, bytes_max)) {
            Some(Ok(chunk)) => Ok(chunk),
            Some(Err(_)) | None => self.read_by(None, files, from, bytes_max),
        }
    }

    /// Reads the hits. With `gapless`, skips the digests and fails at the first gap or corruption.
    fn read_by(
        &self,
        gapless: Option<BatchRule>,
        files: &Files,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Chunk, ReadError> {
        let segment = &*self.segment;
        let from = from.max(segment.base);
        let io = |error| io_error(&error, segment, from, self.end);
        let located = segment.locate_offset(files, from).map_err(io)?;
        let file = match gapless {
            Some(_) => files.get(segment, located.limit).map_err(io)?.unchecked(),
            None => located.file.clone(),
        };
        let mut reader = BatchReader::new(&*file, located.limit, SEEK_WINDOW_BYTES);

        let start = located.start;
        let mut walk = Walk {
            segment,
            gapless,
            at: located,
        };

        let before = |position: &u32| u64::from(*position) < start;
        let behind = self.positions.partition_point(before);
        let mut chunk = Chunk::empty(self.end);
        chunk.from_cache = false;
        for position in self.positions.get(behind..).unwrap_or_default() {
            let batch = match walk.batch(files, &mut reader, u64::from(*position), from) {
                Ok(Some(batch)) => batch,
                Ok(None) => continue,
                // Return the batches before the corruption first. The next read reports the error.
                Err(ReadError::Damaged { base, .. }) if base > from && gapless.is_none() => {
                    chunk.next = base;
                    return Ok(chunk);
                }
                Err(error) => return Err(error),
            };

            let full = chunk.bytes > 0 && chunk.bytes + batch.len() > bytes_max;
            if full {
                chunk.next = walk.at.next;
                return Ok(chunk);
            }
            chunk.bytes += batch.len();
            chunk.batches.push(batch);
        }

        Ok(chunk)
    }
}

/// A walk over a segment's batch headers to batches at known positions. Only the walk makes a
/// batch's offset trustworthy, since the checksum does not cover the offset.
struct Walk<'a> {
    segment: &'a Segment,
    gapless: Option<BatchRule>,
    at: Located,
}

impl Walk<'_> {
    /// Returns the batch at `position`, or `None` if all the batch's records are below `from`. The
    /// walk stays before that batch until the next call.
    fn batch(
        &mut self,
        files: &Files,
        reader: &mut BatchReader<'_>,
        position: u64,
        from: Offset,
    ) -> Result<Option<Bytes>, ReadError> {
        let end = self.segment.end().unwrap_or(from);
        let io = |error| io_error(&error, self.segment, from, end);
        let nearer = self.segment.locate_position(files, position).map_err(io)?;
        if nearer.start > self.at.start {
            self.at = nearer;
        }

        let way = usize::try_from(position.saturating_sub(self.at.start)).unwrap_or(usize::MAX);
        reader.set_read_bytes(way.saturating_add(HIT_BYTES).min(SEEK_WINDOW_BYTES));
        let rule = self.gapless.unwrap_or(self.segment.rule);
        loop {
            let damaged = |at: &Located| {
                let after = self.segment.offset_after(files, at.start, end);
                let base = at.next.max(from);
                ReadError::Damaged {
                    segment: self.segment.id,
                    base,
                    end: after.max(base.next()),
                }
            };

            let header = match reader.header(self.at.start).map_err(io)? {
                Ok(header) if rule.check(&header, self.at.next).is_ok() => header,
                Ok(_) | Err(_) => return Err(damaged(&self.at)),
            };

            if self.at.start > position {
                // The dictionary does not match the batches.
                return Err(damaged(&self.at));
            }
            if self.at.start < position {
                self.at.start += header.size_bytes() as u64;
                self.at.next = header.next_offset();
                continue;
            }

            // Bit rot in a batch's offset could close the gap before the batch, but not also the
            // gap after.
            if self.gapless.is_some() {
                let after = position + header.size_bytes() as u64;
                let next = if after == self.at.limit {
                    Some(end)
                } else {
                    reader
                        .header(after)
                        .map_err(io)?
                        .ok()
                        .map(|following| following.base_offset)
                };
                if next != Some(header.next_offset()) {
                    return Err(damaged(&self.at));
                }
            }

            if header.last_offset() < from {
                return Ok(None);
            }
            self.at.next = header.base_offset;
            return match reader.batch(position, &header).map_err(io)? {
                Ok(bytes) => Ok(Some(Bytes::copy_from_slice(bytes))),
                Err(_) => Err(damaged(&self.at)),
            };
        }
    }
}
