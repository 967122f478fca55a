//! Preserves the records that an unclean recovery has left out of a segment (R48), and the file that
//! a failed replica gives up (R50).

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{Partition, chain};
use crate::{
    directory::{paths, trash},
    error::PartitionError,
    integrity::digest::CHUNK_BYTES,
    segment::{open_files::delete_file, scan::read_range},
};

impl Partition {
    /// Copies the part of segment `id`'s file after the first `bytes` into the trash, as a segment
    /// file with base offset `end`. Returns the new path, or `None` if the file has no such part.
    ///
    /// # Errors
    /// [`PartitionError::Io`], [`PartitionError::Closed`].
    pub async fn set_aside(
        &self,
        id: SegmentId,
        (end, bytes): (Offset, u64),
    ) -> Result<Option<PathBuf>, PartitionError> {
        let shared = self.inner.shared.clone();
        let tools = self.inner.tools.clone();
        let Some(segment) = shared.segment(id) else {
            return Ok(None);
        };
        chain::blocking(&self.inner, move || {
            let fs = &*tools.env.fs;
            let file = match fs.open(&segment.path, OpenMode::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                opened => opened?,
            };
            if file.len()? <= bytes {
                return Ok(None);
            }
            let named = paths::segment(&shared.dir, end, id);
            let copy = named.with_added_extension(paths::TEMPORARY);
            if let Err(error) = copy_from(fs, &*file, bytes, &copy) {
                delete_file(fs, &copy)?;
                return Err(error);
            }
            let what = trash_name(shared.id, &named);
            trash::put(fs, &tools.options.dir, &copy, &what, tools.env.wall_ms()).map(Some)
        })
        .await
    }

    /// Moves the file of a failed partition's segment `id` into the trash. Returns the new path, or
    /// `None` if there is no such file or the partition has not failed. The owner must have recorded
    /// the loss, and then closes the partition. The next opening finds the segment missing.
    ///
    /// # Errors
    /// [`PartitionError::Io`], [`PartitionError::Closed`].
    pub async fn trash_segment(&self, id: SegmentId) -> Result<Option<PathBuf>, PartitionError> {
        let shared = self.inner.shared.clone();
        let tools = self.inner.tools.clone();
        let Some(segment) = shared.segment(id) else {
            return Ok(None);
        };
        if !self.has_failed() {
            return Ok(None);
        }

        chain::blocking(&self.inner, move || {
            let fs = &*tools.env.fs;
            let path = &segment.path;
            if !fs.exists(path)? {
                return Ok(None);
            }
            let what = trash_name(shared.id, path);
            trash::put(fs, &tools.options.dir, path, &what, tools.env.wall_ms()).map(Some)
        })
        .await
    }
}

/// Returns the name in the trash of a partition's segment file.
fn trash_name(id: PartitionId, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().display();
    format!("{}-{}-{name}", id.topic.0, id.index.0)
}

/// Copies `file` from `start` on to `path`, and syncs the copy. Blocks.
fn copy_from(fs: &dyn Fs, file: &dyn File, start: u64, path: &Path) -> io::Result<()> {
    let copy = fs.open(path, OpenMode::Truncate)?;
    let mut at = start;
    loop {
        let chunk = read_range(file, at, at + CHUNK_BYTES)?;
        if chunk.is_empty() {
            return copy.sync_all();
        }
        copy.write_all_vectored_at(&[IoSlice::new(&chunk)], at - start)?;
        at += chunk.len() as u64;
    }
}
