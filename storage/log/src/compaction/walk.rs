//! Reads the batches of consecutive sealed segments in bounded steps.

use std::{io, path::PathBuf, sync::Arc};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{BatchHeader, Offset, PartitionName};

use super::CompactError;
use crate::{
    integrity::{bad_sectors, checked},
    partition::spec::SegmentSpec,
    segment::{
        Segment,
        scan::{BatchReader, BatchRule, WINDOW_BYTES},
    },
};

/// A sealed segment that is an input of a rewrite.
#[derive(Clone)]
pub(super) struct SourceSegment {
    pub(super) spec: SegmentSpec,
    pub(super) end: Offset,
    pub(super) bytes: u64,
    pub(super) created_wall_ms: i64,
    pub(super) written_wall_ms: i64,
    partition: PartitionName,
    path: PathBuf,
}

/// A cursor over the batches of the sources.
#[derive(Clone)]
pub(super) struct Walk {
    fs: Arc<dyn Fs>,
    sources: Arc<[SourceSegment]>,
    /// The index of the current source. `position` and `next` are the byte position and the lowest
    /// possible offset of the next batch.
    at: usize,
    position: u64,
    next: Offset,
    file: Option<Arc<dyn File>>,
}

/// A visitor's decision after seeing a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Visit {
    Next,
    /// Stops the walk, with the cursor left before this batch.
    Stop,
}

/// The reason why a step ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The budget is used up, and batches remain.
    More,
    /// The visitor returned [`Visit::Stop`].
    Stopped,
    /// All batches were visited.
    Done,
}

// === impl SourceSegment ===

impl SourceSegment {
    /// Returns `None` if the segment is not sealed, or is not stored on this node.
    pub(super) fn of(segment: &Segment) -> Option<Self> {
        let info = segment.info();
        if !info.held {
            return None;
        }

        let end = info.end?;
        Some(Self {
            spec: segment.spec(),
            end,
            bytes: info.bytes,
            created_wall_ms: info.created_wall_ms,
            written_wall_ms: segment.written_wall_ms(),
            partition: segment.partition.clone(),
            path: segment.path.clone(),
        })
    }

    /// Returns the path of the segment file.
    pub(super) fn path(&self) -> &PathBuf {
        &self.path
    }

    /// Opens the segment file. A compacted segment is checked against its chunk digests, because a
    /// corrupt offset would otherwise be copied into the new segment.
    fn open(&self, fs: &dyn Fs) -> io::Result<Arc<dyn File>> {
        match self.spec.compacted_from {
            Some(_) => checked::open(fs, &self.partition, &self.path, self.bytes),
            None => bad_sectors::open(fs, &self.partition, &self.path, OpenMode::Read),
        }
    }

    /// Returns the lowest leader epoch of the segment's batches.
    pub(super) fn first_epoch(&self) -> mainstem_record::LeaderEpoch {
        self.spec.compacted_from.unwrap_or(self.spec.epoch)
    }
}

// === impl Walk ===

impl Walk {
    pub(super) fn new(fs: Arc<dyn Fs>, sources: Arc<[SourceSegment]>) -> Self {
        let next = sources
            .first()
            .map_or(Offset::ZERO, |first| first.spec.base);
        Self {
            fs,
            sources,
            at: 0,
            position: 0,
            next,
            file: None,
        }
    }

    /// Visits validated batches until about `budget` bytes are read, and subtracts the bytes read
    /// from `budget`.
    pub(super) fn step(
        &mut self,
        budget: &mut u64,
        mut visit: impl FnMut(&BatchHeader, &[u8]) -> Result<Visit, CompactError>,
    ) -> Result<Step, CompactError> {
        while let Some(source) = self.sources.get(self.at) {
            let rule = BatchRule::of(&source.spec);
            let file = match &self.file {
                Some(file) => file.clone(),
                None => source.open(&*self.fs)?,
            };
            self.file = Some(file.clone());

            let mut reader = BatchReader::new(&*file, source.bytes, WINDOW_BYTES);
            while self.position < source.bytes {
                if *budget == 0 {
                    return Ok(Step::More);
                }

                let damaged = |bad: &dyn std::fmt::Display| CompactError::Damaged {
                    segment: source.spec.id,
                    position: self.position,
                    reason: bad.to_string(),
                };
                let io = |error: io::Error| match checked::corrupt_range(&error) {
                    Some(corrupt) => damaged(corrupt),
                    None => error.into(),
                };

                let header = reader
                    .header(self.position)
                    .map_err(io)?
                    .map_err(|bad| damaged(&bad))?;
                rule.check(&header, self.next)
                    .map_err(|bad| damaged(&bad))?;
                let batch = reader
                    .batch(self.position, &header)
                    .map_err(io)?
                    .map_err(|bad| damaged(&bad))?;

                let wanted = visit(&header, batch).map_err(|error| match error {
                    CompactError::Batch(error) => damaged(&error),
                    other => other,
                })?;
                if wanted == Visit::Stop {
                    return Ok(Step::Stopped);
                }

                self.position += header.size_bytes() as u64;
                self.next = header.next_offset();
                *budget = budget.saturating_sub(header.size_bytes() as u64);
            }

            if self.next != source.end {
                return Err(CompactError::Damaged {
                    segment: source.spec.id,
                    position: self.position,
                    reason: format!(
                        "end offset mismatch: found {}, expected {}",
                        self.next, source.end
                    ),
                });
            }

            self.at += 1;
            self.position = 0;
            self.file = None;
            if let Some(following) = self.sources.get(self.at) {
                self.next = following.spec.base;
            }
        }

        Ok(Step::Done)
    }
}
