//! The file system interface, and the implementation on the operating system.
//!
//! All calls block. An asynchronous task may write up to a few hundred KiB into the page cache
//! directly. Syncs, directory operations and cold reads go through [`crate::Env::blocking`].

mod mounts;

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    num::NonZeroU64,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    },
    path::Path,
    sync::{Arc, Weak},
};

use rustix::{
    buffer::spare_capacity,
    fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, sendfile},
    io::{ReadWriteFlags, preadv2},
};

/// The maximum number of slices in one positional vectored write (`IOV_MAX` on Linux).
const WRITE_SLICES_MAX: usize = 1024;

/// The smallest page size, which divides every larger page size.
const PAGE_BYTES: u64 = 4096;

/// The mode in which [`Fs::open`] opens a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Opens a file for reading and writing. Creates a missing file, and keeps existing content.
    Create,
    /// Creates a file for reading and writing. Fails if the file exists.
    CreateNew,
    /// Opens a file for reading and writing. Creates a missing file, and empties an existing one.
    Truncate,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    /// The last component of the path.
    pub name: String,
    /// Whether the entry is a directory, or a link to a directory.
    pub is_dir: bool,
    /// The size of a file in bytes, or 0 for a directory.
    pub len: u64,
}

/// The space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes that an unprivileged user may still write.
    pub available: u64,
    /// The size of the file system.
    pub total: u64,
}

/// An open file. Every call names a position, so the handle can be shared.
pub trait File: Send + Sync {
    /// Reads up to `buffer.len()` bytes at `offset`. Returns 0 at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `slices`, one after the other, from `offset` on. After an error any prefix may
    /// have been written.
    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Syncs the data and the length to stable storage (fdatasync). After an error, the state of
    /// all writes since the last successful sync is unknown, so never retry.
    fn sync_data(&self) -> io::Result<()>;
    /// Syncs the data and all metadata to stable storage (fsync).
    fn sync_all(&self) -> io::Result<()>;
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates the file, or extends the file with zeros, to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Appends to `buffer` up to `len` bytes from `offset` on. Returns 0 at the end of the file. An
    /// implementation may avoid zeroing the buffer's new part first.
    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        let before = buffer.len();
        buffer.resize(before + len, 0);
        let read = self.read_at(buffer.get_mut(before..).unwrap_or_default(), offset);
        buffer.truncate(before + read.as_ref().copied().unwrap_or_default());
        read
    }

    /// Fills `buffer` from `offset` without waiting for the disk. Returns `false` if part of the
    /// range is not in the page cache, or on any error. The call may start a read of the missing or
    /// the following pages.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        let _ = (buffer, offset);
        false
    }

    /// Hints that `len` bytes from `offset` on should be read into memory soon. The call does not
    /// wait, and correctness does not depend on the hint.
    fn read_ahead(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// Hints that `len` bytes from `offset` on, beyond the end of the file, will be written soon.
    /// The disk allocates the space at once, which makes each write cheaper. The file's length is
    /// unchanged.
    fn reserve(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// Hints that the space that was reserved beyond the end of the file can be released.
    fn give_back(&self) {}

    /// Hints that `len` bytes from `offset` on will not be read soon, and need not stay in memory.
    /// The hint affects only data that is on stable storage.
    fn let_go(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// Hints that data is read only once through this handle, and need not stay in memory.
    fn read_once(&self) {}

    /// Sends up to `len` bytes from `offset` on to a socket without copying (sendfile). Returns 0
    /// at the end of the file, and fails with `Unsupported` if the implementation has no sendfile.
    fn send_to(&self, socket: BorrowedFd<'_>, offset: u64, len: usize) -> io::Result<usize> {
        let _ = (socket, offset, len);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fills `buffer` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.read_at(buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    buffer = &mut buffer[count..];
                    offset += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A position in a file. The reference is weak, because the thread that closes a removed file last
/// has to wait for the disk.
#[derive(Debug, Clone)]
pub struct FilePosition {
    pub file: Weak<dyn File>,
    /// The offset from the start of the file, in bytes.
    pub offset: u64,
}

/// An exclusive lock on a directory. The lock is released when dropped, or when the process ends.
pub trait DirLock: Send + Sync {}

/// The file system.
pub trait Fs: Send + Sync {
    /// Opens a regular file without waiting. Fails with `InvalidInput` for any other kind of file,
    /// such as a FIFO.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Creates a directory and all missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Returns the entries of a directory, sorted by name. Links are followed, and dangling links
    /// are listed too.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;
    /// Renames a file or directory, replacing a file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and all contents.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns whether `path` exists. An error does not mean that the path is absent.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Returns the free and total space of the file system that holds `path`.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Locks the file `path` for this process alone, and creates the file if necessary. Fails with
    /// `WouldBlock` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>>;

    /// Returns a number that changes when the file system of `path` is mounted again and so loses
    /// the page cache. The number is the same in every container. Returns `None` if no such number
    /// is available.
    fn mount_instance(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Returns whether `path` is in a `/tmp` or `/var/tmp` that belongs to this service alone, and
    /// that systemd deletes when the service stops. A machine that keeps even `/var/tmp` in memory
    /// cannot be told from that. The path need not exist.
    fn is_in_private_tmp(&self, _path: &Path) -> bool {
        false
    }

    /// Creates a new file and any missing parents. On a file system with permissions, only the
    /// owner gets access.
    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if let Some(parent) = path.parent() {
            self.create_dir_all(parent)?;
        }
        self.open(path, OpenMode::CreateNew)
    }

    /// Reads a whole file. Fails with `FileTooLarge` if the file has more than `bytes_max` bytes.
    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let len = file.len()?;
        if len > bytes_max as u64 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Replaces `path` with a file that holds `bytes`, so that a crash leaves either the old or the
    /// new content. The steps are: write a temporary file, fsync, rename, and fsync the directory.
    fn write_atomic(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_added_extension("tmp");
        let file = self.open(&temporary, OpenMode::Truncate)?;
        file.write_all_vectored_at(&[IoSlice::new(bytes)], 0)?;
        file.sync_all()?;
        self.rename(&temporary, path)?;
        match path.parent() {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }
}

/// The operating system's files.
#[derive(Debug, Default)]
pub struct RealFs;

struct RealFile(fs::File);

struct RealLock(#[expect(dead_code, reason = "the lock lives as long as the open file")] fs::File);

// === impl RealFs ===

impl Fs for RealFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read);
        // Without this flag, opening a FIFO would wait for the other end. The flag has no effect on
        // regular files.
        options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        match mode {
            OpenMode::Read | OpenMode::ReadWrite => {}
            OpenMode::Create => {
                options.create(true);
            }
            OpenMode::CreateNew => {
                options.create_new(true);
            }
            OpenMode::Truncate => {
                options.create(true).truncate(true);
            }
        }

        let file = options.open(path).map_err(no_file)?;
        if !file.metadata()?.is_file() {
            return Err(not_regular());
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if let Some(parent) = path.parent() {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(parent)?;
        }
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let metadata = match entry.metadata() {
                // A link is described by its target, which is what an open would find.
                Ok(link) if link.is_symlink() => fs::metadata(entry.path()).unwrap_or(link),
                Ok(metadata) => metadata,
                // The entry was removed after the name was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            entries.push(DirEntry {
                name: entry.file_name().to_string_lossy().into_owned(),
                is_dir: metadata.is_dir(),
                len: if metadata.is_dir() { 0 } else { metadata.len() },
            });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space {
            available: stat.f_bavail.saturating_mul(stat.f_frsize),
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    /// Linux creates a directory with a new inode number in `/sys/fs` for each mounted superblock.
    /// Mount ids would not work, because each container has different ones.
    fn mount_instance(&self, path: &Path) -> Option<u64> {
        let name = mounts::device_name(fs::metadata(path).ok()?.dev())?;
        let found = ["ext4", "xfs", "f2fs"]
            .into_iter()
            .find_map(|kind| fs::metadata(Path::new("/sys/fs").join(kind).join(&name)).ok());
        Some(found?.ino())
    }

    fn is_in_private_tmp(&self, path: &Path) -> bool {
        mounts::is_in_private_tmp(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        rustix::fs::flock(
            file.as_fd(),
            rustix::fs::FlockOperation::NonBlockingLockExclusive,
        )?;
        Ok(Box::new(RealLock(file)))
    }
}

impl DirLock for RealLock {}

fn not_regular() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")
}

/// Maps the error for a loop of symbolic links to "not a regular file". The standard library's
/// error kind for such a loop has no stable name.
fn no_file(error: io::Error) -> io::Error {
    let is_loop = error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error());
    if is_loop { not_regular() } else { error }
}

// === impl RealFile ===

impl File for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        let before = buffer.len();
        buffer.reserve(len);
        let read = rustix::io::pread(&self.0, spare_capacity(buffer), offset)?;
        // The buffer's spare capacity may exceed `len`.
        buffer.truncate(before + len);
        Ok(read.min(len))
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        let len = buffer.len();
        let slices = &mut [IoSliceMut::new(buffer)];
        preadv2(&self.0, slices, offset, ReadWriteFlags::NOWAIT) == Ok(len)
    }

    fn read_ahead(&self, offset: u64, len: u64) {
        let _ = fadvise(&self.0, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn reserve(&self, offset: u64, len: u64) {
        let _ = fallocate(&self.0, FallocateFlags::KEEP_SIZE, offset, len);
    }

    fn give_back(&self) {
        // Truncating to the current length frees the space that is allocated beyond the end.
        if let Ok(metadata) = self.0.metadata() {
            let _ = self.0.set_len(metadata.len());
        }
    }

    fn let_go(&self, offset: u64, len: u64) {
        // The first page is complete, so the whole page is dropped. The last page is kept, because
        // the next write to that page would wait for the disk. The kernel keeps a partial page by
        // itself only if the file continues after that page.
        let start = offset - offset % PAGE_BYTES;
        let end = offset + len;
        if let Some(len) = NonZeroU64::new(end - end % PAGE_BYTES - start) {
            let _ = fadvise(&self.0, start, Some(len), Advice::DontNeed);
        }
    }

    fn send_to(&self, socket: BorrowedFd<'_>, mut offset: u64, len: usize) -> io::Result<usize> {
        Ok(sendfile(socket, &self.0, Some(&mut offset), len)?)
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut position = offset;
        for group in slices.chunks(WRITE_SLICES_MAX) {
            position += write_group(&self.0, group, position)?;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn read_once(&self) {
        // Pages that other handles use stay, and this handle's pages are evicted first. A kernel
        // without support ignores the advice.
        let _ = rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::NoReuse);
    }
}

/// Performs one vectored write. A short write, after a signal or on a nearly full disk, is
/// completed slice by slice.
fn write_group(file: &fs::File, group: &[IoSlice<'_>], offset: u64) -> io::Result<u64> {
    let total: usize = group.iter().map(|slice| slice.len()).sum();
    let mut written = match rustix::io::pwritev(file, group, offset) {
        Ok(count) => count,
        Err(rustix::io::Errno::INTR) => 0,
        Err(error) => return Err(error.into()),
    };
    let mut skip = written;
    for slice in group {
        if skip >= slice.len() {
            skip -= slice.len();
            continue;
        }
        let rest = &slice[skip..];
        file.write_all_at(rest, offset + written as u64)?;
        written += rest.len();
        skip = 0;
    }
    debug_assert_eq!(written, total);
    Ok(total as u64)
}

#[cfg(test)]
mod tests;
