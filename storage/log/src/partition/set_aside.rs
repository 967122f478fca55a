//! Preserves the records that an unclean recovery has left out of a segment (R48).

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{Offset, SegmentId};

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
            let name = named.file_name().unwrap_or_default().display();
            let what = format!("{}-{}-{name}", shared.id.topic.0, shared.id.index.0);
            trash::put(fs, &tools.options.dir, &copy, &what, tools.env.wall_ms()).map(Some)
        })
        .await
    }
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
