//! Verifies the journal. Data that the rings hold beyond the segment files counts as stored, since
//! the next start replays that data.
//!
//! A running node writes the rings during the check. So an inconsistent ring is read again, and is
//! not corrupt if the ring has changed in between.

use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    path::Path,
    sync::Arc,
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::PartitionId;

use super::{Checker, Finding, Problem, layout};
use crate::{
    directory::paths,
    error::LogError,
    journal::{Piece, Plan, Target, plan_ring_replay},
    recovery::checkpoint::{SyncedPoint, SyncedPoints},
};

/// The number of times that an inconsistent ring is read.
const TRIES: usize = 3;

/// A view of a segment file with the journal's data applied, as after a start.
struct Overlay {
    file: Arc<dyn File>,
    pieces: Vec<Piece>,
    len: u64,
}

// === impl Checker ===

impl Checker<'_> {
    /// Reads all rings, and raises the synced points to the points in the rings.
    pub(super) fn journal(&mut self, dir: &Path, points: &mut SyncedPoints) {
        let journal = paths::journal(dir);
        let entries = match self.fs.read_dir(&journal) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                self.found(Finding::unread(self.fs, &journal, &error));
                return;
            }
        };

        for entry in entries {
            let path = journal.join(&entry.name);
            if let Err(unknown_name) = paths::parse_ring(&entry.name) {
                self.found(layout::other(path, unknown_name));
                continue;
            }

            match read_ring(self.fs, &path) {
                Ok(found) => {
                    for (id, (point, base)) in found.points {
                        // An idle journal keeps naming a segment that the node has left.
                        let left_at = points.get(&id).and_then(|known| known.left_at());
                        if left_at.is_none_or(|left_at| left_at < base) {
                            self.bases.insert(point.segment, base);
                            raise(points, id, point);
                        }
                    }
                    for (target, pieces) in found.pieces {
                        self.pieces.entry(target).or_default().extend(pieces);
                    }
                }
                Err(problem) => self.found(Finding::new(path, problem)),
            }
        }
    }

    /// Checks that each ring that the checkpoint lists as in use exists.
    pub(super) fn rings_in_use(&mut self, dir: &Path, rings: &BTreeSet<usize>) {
        for shard in rings {
            let path = paths::ring(dir, *shard);
            let is_there = || self.fs.exists(&path).unwrap_or(true);
            // Reread the checkpoint, since a start unregisters a ring before deleting the ring.
            if !is_there()
                && self
                    .checkpoint(&paths::checkpoint(dir))
                    .rings
                    .contains(shard)
            {
                self.found(Finding::new(path, Problem::NoRing));
            }
        }
    }

    /// Returns a view of a segment file as the next start's replay would leave the file.
    pub(super) fn with_journal(
        &mut self,
        file: Arc<dyn File>,
        path: &Path,
        target: Target,
    ) -> io::Result<Arc<dyn File>> {
        let Some(pieces) = self.pieces.remove(&target) else {
            return Ok(file);
        };
        let before = file.len()?;
        let overlay = Overlay::new(file, pieces, before)?;
        if overlay.len > before {
            let bytes = overlay.len - before;
            self.found(Finding::new(path, Problem::Journalled { bytes }).at(before));
        }
        Ok(Arc::new(overlay))
    }
}

fn raise(points: &mut SyncedPoints, id: PartitionId, point: SyncedPoint) {
    let known = points.entry(id).or_insert(point);
    if known.offset < point.offset {
        *known = point;
    }
}

fn read_ring(fs: &dyn Fs, path: &Path) -> Result<Plan, Problem> {
    let mut before = None;
    for _ in 0..TRIES {
        let file = match fs.open(path, OpenMode::Read) {
            Ok(file) => file,
            Err(error) => return Err(Problem::unread(fs, path, &error)),
        };
        let mut plan = Plan::default();
        let problem = match plan_ring_replay(file, path, &mut plan) {
            Ok(_) => return Ok(plan),
            Err(LogError::Io { source, .. }) => Problem::unread(fs, path, &source),
            Err(error) => Problem::Journal {
                reason: error.to_string(),
            },
        };
        if before.as_ref() == Some(&problem) {
            return Err(problem);
        }
        before = Some(problem);
    }
    // Each read failed differently, so the node is writing to the ring.
    Ok(Plan::default())
}

// === impl Overlay ===

impl Overlay {
    /// Applies the pieces up to the first hole, as replay at a start does.
    fn new(file: Arc<dyn File>, pieces: Vec<Piece>, before: u64) -> io::Result<Self> {
        let mut len = before;
        let mut kept = Vec::with_capacity(pieces.len());
        for piece in pieces {
            if piece.entry.position > len {
                break;
            }
            // A payload that is corrupt in the ring may be intact in the file.
            if piece.is_good()? {
                len = len.max(piece.end());
                kept.push(piece);
            }
        }
        Ok(Self {
            file,
            pieces: kept,
            len,
        })
    }
}

impl File for Overlay {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let room = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let wanted = buffer.len().min(room);
        let Some(buffer) = buffer.get_mut(..wanted) else {
            return Ok(0);
        };

        let mut filled = 0;
        while filled < buffer.len() {
            let rest = buffer.get_mut(filled..).unwrap_or_default();
            match self.file.read_at(rest, offset + filled as u64)? {
                0 => break,
                count => filled += count,
            }
        }

        // Later pieces win where pieces overlap.
        for piece in &self.pieces {
            let start = piece.entry.position;
            let end = piece.end();
            let from = start.max(offset);
            let to = end.min(offset + buffer.len() as u64);
            if from < to {
                let place = (from - offset) as usize..(to - offset) as usize;
                if let Some(place) = buffer.get_mut(place) {
                    piece.file.read_exact_at(place, piece.at + (from - start))?;
                }
            }
        }

        Ok(buffer.len())
    }

    fn write_all_vectored_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
