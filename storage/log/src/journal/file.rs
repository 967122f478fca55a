//! Creates, reuses and empties the file of a journal ring.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Env, File, Fs, OpenMode};

use super::{
    header::{self, Header, HeaderDamage, SLOTS},
    record::BLOCK_BYTES,
};
use crate::{
    directory::paths,
    error::{JournalDamage, LogError},
    options::LogOptions,
};

/// The size of each write that fills a new ring with zeros.
const ZEROS_BYTES: usize = 1 << 20;

/// An open ring file with its current header.
pub(crate) struct RingFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
    pub(crate) header: Header,
}

/// Reuses the empty ring of a shard, or creates one. On success the ring's name is durable. Blocks.
///
/// # Errors
/// `StorageFull`, with nothing written, if the ring would take space that appends or the metadata
/// may need.
pub(crate) fn open(env: &Env, options: &LogOptions, shard: usize) -> io::Result<RingFile> {
    let fs = &*env.fs;
    let dir = &*options.dir;
    let journal = paths::journal(dir);
    let path = paths::ring(dir, shard);
    let id = u128::from_le_bytes(env.random_uuid());
    let bytes = options.ring_bytes();

    let ring = match take_over(fs, &path, id, bytes)? {
        Some(ring) => ring,
        None => {
            check_room(fs, options)?;
            fs.create_dir_all(&journal)?;
            let temporary = path.with_added_extension(paths::TEMPORARY);
            make(fs, &temporary, path, id, bytes).inspect_err(|_| {
                // Free the space for other writers. The next start would remove the file too.
                let _ = fs.remove_file(&temporary);
            })?
        }
    };

    // The zeros or a replay may have left the ring in large folios of the page cache. Each small
    // record would dirty a whole folio, which costs CPU and counts as up to a megabyte written.
    ring.file.let_go(0, bytes);

    // Sync for an existing ring too: an earlier process may have ended or failed after naming the
    // file or the directory, and before that name was durable.
    fs.sync_dir(&journal)?;
    fs.sync_dir(dir)?;
    Ok(ring)
}

/// Reopens the existing ring, if the ring is empty and has the size `bytes`.
fn take_over(fs: &dyn Fs, path: &Path, ring: u128, bytes: u64) -> io::Result<Option<RingFile>> {
    if !fs.exists(path)? {
        return Ok(None);
    }
    let file = fs.open(path, OpenMode::ReadWrite)?;
    let found = read_header(&*file, path).map_err(io::Error::other)?;
    // Replay normally leaves the ring empty.
    if found.open || found.bytes != bytes {
        return Ok(None);
    }
    let header = Header {
        generation: found.generation + 1,
        ring,
        open: true,
        ..found
    };
    write_header(&*file, &header)?;
    let path = path.to_owned();
    Ok(Some(RingFile { path, file, header }))
}

/// Fails unless the rings of all shards, which may be created concurrently, would leave twice the
/// low-space limit free.
fn check_room(fs: &dyn Fs, options: &LogOptions) -> io::Result<()> {
    let rings = options.ring_bytes().saturating_mul(options.shards as u64);
    let needed = rings.saturating_add(options.low_space_bytes.saturating_mul(2));
    if fs.space(&options.dir)?.available < needed {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

/// Creates a ring file. Every block is written once, because syncing an overwrite is cheap.
fn make(
    fs: &dyn Fs,
    temporary: &Path,
    path: PathBuf,
    ring: u128,
    bytes: u64,
) -> io::Result<RingFile> {
    let file = fs.open(temporary, OpenMode::Truncate)?;

    let closed = Header {
        generation: 0,
        ring,
        bytes,
        open: false,
    };
    let header = Header {
        generation: 1,
        open: true,
        ..closed
    };
    let mut slots = closed.encode().to_vec();
    slots.extend_from_slice(&header.encode());
    file.write_all_vectored_at(&[IoSlice::new(&slots)], 0)?;

    let zeros = vec![0; ZEROS_BYTES];
    let mut position = SLOTS * BLOCK_BYTES as u64;
    while position < bytes {
        let length = (bytes - position).min(ZEROS_BYTES as u64) as usize;
        let zeros = zeros.get(..length).unwrap_or_default();
        file.write_all_vectored_at(&[IoSlice::new(zeros)], position)?;
        position += length as u64;
    }

    file.sync_all()?;
    fs.rename(temporary, &path)?;
    Ok(RingFile { path, file, header })
}

/// Reads the newest header, and checks the file's length against the header.
pub(crate) fn read_header(file: &dyn File, path: &Path) -> Result<Header, LogError> {
    let damaged = |damage| LogError::Journal {
        path: path.to_owned(),
        damage,
    };

    let length = file.len().map_err(LogError::io(path))?;
    let mut slots = vec![0; SLOTS as usize * BLOCK_BYTES];
    if length < slots.len() as u64 {
        return Err(damaged(JournalDamage::Slot { position: length }));
    }
    file.read_exact_at(&mut slots, 0)
        .map_err(LogError::io(path))?;

    let header = header::newest(&slots).map_err(|damage| {
        damaged(match damage {
            HeaderDamage::Slot(slot) => JournalDamage::Slot {
                position: slot * BLOCK_BYTES as u64,
            },
            HeaderDamage::Version(found) => JournalDamage::Version { found },
        })
    })?;

    if header.bytes != length {
        return Err(damaged(JournalDamage::Length {
            expected: header.bytes,
            found: length,
        }));
    }
    Ok(header)
}

/// Marks the ring as having no live records. The mark is durable on success. Blocks.
pub(crate) fn close(file: &dyn File, header: &Header) -> io::Result<()> {
    let closed = Header {
        generation: header.generation + 1,
        open: false,
        ..*header
    };
    write_header(file, &closed)
}

fn write_header(file: &dyn File, header: &Header) -> io::Result<()> {
    let position = header.slot() * BLOCK_BYTES as u64;
    let mut before = [0; BLOCK_BYTES];
    file.read_exact_at(&mut before, position)?;
    if let Err(error) = file.write_all_vectored_at(&[IoSlice::new(&header.encode())], position) {
        // The slot may be half written, which reads as corruption. With the old bytes restored, the
        // other slot stays current.
        if let Err(error) = file.write_all_vectored_at(&[IoSlice::new(&before)], position) {
            tracing::error!(%error, position, "failed to restore a journal header slot: it may be partially written");
        }
        return Err(error);
    }
    file.sync_data()
}
