//! The file system.
//!
//! All calls block. Writes of at most a few hundred KiB into the page cache may be made on an
//! asynchronous task; syncs, directory operations and cold reads go through [`crate::Env::blocking`].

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

/// The most slices that one positional vectored write takes (`IOV_MAX` on Linux).
const WRITE_SLICES_MAX: usize = 1024;

/// Bytes of a page of memory, or a part of one.
const PAGE_BYTES: u64 = 4096;

/// How [`Fs::open`] opens a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read an existing file.
    Read,
    /// Read and write an existing file.
    ReadWrite,
    /// Read and write; made if it is not there, kept as it is otherwise.
    Create,
    /// Read and write; made new, an error if it is there.
    CreateNew,
    /// Read and write; made if it is not there, emptied otherwise.
    Truncate,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    /// The last part of the path.
    pub name: String,
    /// Whether it is a directory, or a link to one.
    pub is_dir: bool,
    /// Bytes of a file; 0 for a directory.
    pub len: u64,
}

/// Space of the file system that holds a path, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// What an unprivileged user may still write.
    pub available: u64,
    /// The size of the file system.
    pub total: u64,
}

/// An open file. Positions are explicit, so it can be shared.
pub trait File: Send + Sync {
    /// Reads up to `buffer.len()` bytes at `offset`; 0 at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `slices`, one after the other, from `offset` on. After an error any prefix may
    /// have been written.
    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Data and length are on stable storage when it returns `Ok` (fdatasync). After an error
    /// nothing is known of what was written since the last success: never retry.
    fn sync_data(&self) -> io::Result<()>;
    /// Data and all metadata are on stable storage when it returns `Ok` (fsync).
    fn sync_all(&self) -> io::Result<()>;
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Cuts or extends (with zeros) to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Appends to `buffer` up to `len` bytes from `offset` on; 0 at the end of the file. What it
    /// grows by need not be zeroed before, if the file can do without.
    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        let before = buffer.len();
        buffer.resize(before + len, 0);
        let read = self.read_at(buffer.get_mut(before..).unwrap_or_default(), offset);
        buffer.truncate(before + read.as_ref().copied().unwrap_or_default());
        read
    }

    /// Fills `buffer` from `offset` without waiting for the disk. Returns `false` if not all of it is in the page
    /// cache, or on any error. It may start to read what is missing, or what follows.
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        let _ = (buffer, offset);
        false
    }

    /// Asks for `len` bytes from `offset` on to be in memory soon. A hint: nobody waits for it, and
    /// nothing depends on it.
    fn read_ahead(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// A hint: `len` bytes from `offset` on, beyond the end of the file, will be written soon. The disk
    /// gives room for them at once, which makes each write cheaper; the length stays.
    fn reserve(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// Gives back what was reserved beyond the end of the file. A hint, too.
    fn give_back(&self) {}

    /// A hint: nobody will read these `len` bytes from `offset` on soon, so they need not stay in memory. It
    /// takes effect on what is on stable storage.
    fn let_go(&self, offset: u64, len: u64) {
        let _ = (offset, len);
    }

    /// A hint: what is read through this handle is read once, so it need not stay in memory.
    fn read_once(&self) {}

    /// Gives a socket up to `len` bytes from `offset` on without copying them (sendfile); 0 at the end of
    /// the file. `Unsupported` where that cannot be done.
    fn send_to(&self, socket: BorrowedFd<'_>, offset: u64, len: usize) -> io::Result<usize> {
        let _ = (socket, offset, len);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fills `buffer` from `offset`; `UnexpectedEof` if the file ends before.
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

/// A place in a file. It does not keep the file open: who closes a removed one last waits for the disk.
#[derive(Debug, Clone)]
pub struct FilePosition {
    /// The file.
    pub file: Weak<dyn File>,
    /// Bytes before it.
    pub offset: u64,
}

/// Holds a directory for one process; released when dropped or when the process ends.
pub trait DirLock: Send + Sync {}

/// The file system.
pub trait Fs: Send + Sync {
    /// Opens a regular file, at once: `InvalidInput` if it is something else, as a FIFO.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Makes a directory and its parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The entries of a directory, sorted by name. Links are followed; those that lead nowhere are there,
    /// too.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;
    /// Renames a file or directory, replacing a file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and all in it.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Whether something is there. An error is not "no".
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Free and total space.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Takes `path` (a lock file, made if it is not there) for this process alone;
    /// `WouldBlock` if another has it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>>;

    /// A number that changes when the file system of `path` loses its page cache by being mounted anew, and
    /// that is the same in every container. `None` where that cannot be told.
    fn mount_instance(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Creates a new file and its missing parents, for their owner alone where there are permissions.
    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if let Some(parent) = path.parent() {
            self.create_dir_all(parent)?;
        }
        self.open(path, OpenMode::CreateNew)
    }

    /// The whole file, if it has at most `bytes_max` bytes (`FileTooLarge` otherwise).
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

    /// Replaces `path` by a file with `bytes`, so that after a crash it is the old or the new one:
    /// temporary file, fsync, rename, directory fsync.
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
        // Nothing else of it holds for regular files: opening a FIFO would wait for its other end.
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
                // As whoever opens it will find it.
                Ok(link) if link.is_symlink() => fs::metadata(entry.path()).unwrap_or(link),
                Ok(metadata) => metadata,
                // Removed since its name was read.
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

    /// Linux makes a directory in `/sys/fs` for each mounted superblock, with a new inode number. The ids of
    /// mounts would not do, because each container has its own.
    fn mount_instance(&self, path: &Path) -> Option<u64> {
        let device = fs::metadata(path).ok()?.dev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        let name = device.file_name()?;
        let found = ["ext4", "xfs", "f2fs"]
            .into_iter()
            .find_map(|kind| fs::metadata(Path::new("/sys/fs").join(kind).join(name)).ok());
        Some(found?.ino())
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

/// A symbolic link that leads nowhere is no file either; what the standard library calls it has no
/// stable name.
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
        // There may be more room than was asked for.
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
        // To the length that it has: what is allocated beyond it is free again.
        if let Ok(metadata) = self.0.metadata() {
            let _ = self.0.set_len(metadata.len());
        }
    }

    fn let_go(&self, offset: u64, len: u64) {
        // The first page was written to before, so it is let go as a whole. The last one will be written to
        // again, and that would wait for the disk: the kernel keeps it only where the file goes on behind it.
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
        // Pages that others use stay; ours are the first to go. Without support it changes
        // nothing.
        let _ = rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::NoReuse);
    }
}

/// One vectored write; a short one (signal, nearly full disk) is finished slice by slice.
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
