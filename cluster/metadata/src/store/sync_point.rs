//! The number of synced writes that the store has completed, kept outside the write-ahead log.
//!
//! The file `sync-point` holds the count (8 bytes) and its CRC-32C (4 bytes), both little-endian.
//! The file is overwritten in place, within one sector, and is synced before a write is
//! acknowledged.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{File, Fs, OpenMode, RealFs};

use crate::error::StoreError;

/// The name of the file in the store's directory.
pub(super) const FILE: &str = "sync-point";
const FILE_BYTES: usize = 12;

/// The open `sync-point` file and the current count.
pub(super) struct SyncPoint {
    path: PathBuf,
    file: Arc<dyn File>,
    count: u64,
}

// === impl SyncPoint ===

impl SyncPoint {
    /// The count of the store in `dir`; `None` if the file is missing or corrupt.
    pub(super) fn read(dir: &Path) -> Result<Option<u64>, StoreError> {
        let path = dir.join(FILE);
        let mut bytes = [0; FILE_BYTES];
        let read = RealFs
            .open(&path, OpenMode::Read)
            .and_then(|file| file.read_exact_at(&mut bytes, 0));
        match read {
            Ok(()) => {
                let count = bytes.first_chunk().copied().map(u64::from_le_bytes);
                Ok(count.filter(|count| encode(*count) == bytes))
            }
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => Ok(None),
                _ => Err(failed(&path, &error)),
            },
        }
    }

    /// Opens the file of a store that durably holds `count` writes. `stored` is the result of
    /// [`Self::read`].
    pub(super) fn open(dir: &Path, count: u64, stored: Option<u64>) -> Result<Self, StoreError> {
        let path = dir.join(FILE);
        let open = || {
            if stored != Some(count) {
                RealFs.write_atomic(&path, &encode(count))?;
            }
            RealFs.open(&path, OpenMode::ReadWrite)
        };
        let file = open().map_err(|error| failed(&path, &error))?;
        Ok(Self { path, file, count })
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Removes the file of a store whose write-ahead log is no longer needed. The first release
    /// does not update the file, and would leave a stale count if it ran on the store next.
    pub(super) fn remove(&self) -> Result<(), StoreError> {
        let removed = RealFs.remove_file(&self.path);
        removed.map_err(|error| failed(&self.path, &error))
    }

    /// Records durably that write number `count` is on stable storage.
    pub(super) fn advance(&mut self, count: u64) -> Result<(), StoreError> {
        self.count = count;
        self.file
            .write_all_vectored_at(&[IoSlice::new(&encode(count))], 0)
            .and_then(|()| self.file.sync_data())
            .map_err(|error| failed(&self.path, &error))
    }
}

fn encode(count: u64) -> [u8; FILE_BYTES] {
    let mut bytes = [0; FILE_BYTES];
    let (number, checksum) = bytes.split_at_mut(size_of::<u64>());
    number.copy_from_slice(&count.to_le_bytes());
    checksum.copy_from_slice(&crc32c::crc32c(number).to_le_bytes());
    bytes
}

fn failed(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Engine(format!("{}: {error}", path.display()))
}
