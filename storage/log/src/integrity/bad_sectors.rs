//! Reads sealed segments from a disk that has unreadable sectors.
//!
//! An unreadable page is returned as zeros, and so becomes ordinary corruption. Checksums and
//! digests identify the affected batches, all other batches are served, and parity restores the
//! page.
//!
//! A disk error may be transient, and a reader that skips corrupt batches does not come back. So
//! for readers, a page counts as lost only after failing for a minute. Active segments, and data
//! that is read in order to be rewritten, are not read this way at all: there an error must not
//! look like the end of the written data.

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_env::{Clock, File, Fs, OpenMode};
use mainstem_record::PartitionName;
use parking_lot::Mutex;

/// The size of an operating system page, the unit in which reads succeed or fail.
const PAGE_BYTES: u64 = 4096;

/// The most pages that one read may lose. With more, the disk itself counts as failed.
const LOST_PAGES_MAX: usize = 16;

/// The time for which a file must keep failing before readers get zeros for the lost pages.
const PERMANENT_AFTER: Duration = Duration::from_secs(60);

/// The time without a failure after which earlier failures are forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// The `errno` of an unreadable sector.
const EIO: i32 = 5;

struct BadSectorFile {
    file: Arc<dyn File>,
    /// `None` in offline tools, which read no metadata.
    partition: Option<PartitionName>,
    path: PathBuf,
    /// The clock that times failures. `None` makes every error count as permanent at once.
    clock: Option<Arc<dyn Clock>>,
    /// The times of the first and the latest failure.
    failing: Mutex<Option<(Duration, Duration)>>,
    /// True once the loss has been logged, which happens only once.
    corruption_logged: AtomicBool,
}

/// Opens a sealed segment's file for a caller that looks for corruption. Unreadable pages read as
/// zeros at once.
pub(crate) fn open(
    fs: &dyn Fs,
    partition: &PartitionName,
    path: &Path,
    mode: OpenMode,
) -> io::Result<Arc<dyn File>> {
    Ok(of_sealed(fs.open(path, mode)?, Some(partition), path, None))
}

/// Returns true if the error is that of an unreadable sector.
pub(crate) fn is_lost_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

/// Wraps the open file of a sealed segment. Readers pass a `clock`, so that transient errors are
/// not treated as losses.
pub(crate) fn of_sealed(
    file: Arc<dyn File>,
    partition: Option<&PartitionName>,
    path: &Path,
    clock: Option<Arc<dyn Clock>>,
) -> Arc<dyn File> {
    Arc::new(BadSectorFile {
        file,
        partition: partition.cloned(),
        path: path.to_owned(),
        clock,
        failing: Mutex::new(None),
        corruption_logged: AtomicBool::new(false),
    })
}

// === impl BadSectorFile ===

impl BadSectorFile {
    /// Records a failure, and returns true if the file has been failing for [`PERMANENT_AFTER`].
    fn is_permanent_failure(&self) -> bool {
        let Some(clock) = &self.clock else {
            return true;
        };
        let now = clock.now();
        let mut failing = self.failing.lock();
        let before = failing.filter(|(_, last)| now.saturating_sub(*last) < FORGOTTEN_AFTER);
        let first = before.map_or(now, |(first, _)| first);
        *failing = Some((first, now));
        now.saturating_sub(first) >= PERMANENT_AFTER
    }

    /// Retries a read that failed with `error` page by page, with zeros for the unreadable pages.
    fn read_around(&self, buffer: &mut [u8], offset: u64, error: io::Error) -> io::Result<usize> {
        if !is_lost_sector(&error) || !self.is_permanent_failure() {
            return Err(error);
        }

        let mut filled = 0;
        let mut lost = 0;
        while filled < buffer.len() {
            let at = offset + filled as u64;
            let page = (PAGE_BYTES - at % PAGE_BYTES) as usize;
            let end = buffer.len().min(filled + page);
            let Some(rest) = buffer.get_mut(filled..end) else {
                break;
            };
            match self.file.read_at(rest, at) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(again) if is_lost_sector(&again) && lost < LOST_PAGES_MAX => {
                    rest.fill(0);
                    (filled, lost) = (end, lost + 1);
                }
                Err(_) => return Err(error),
            }
        }

        if lost > 0 && !self.corruption_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(
                partition = self.partition.as_ref().map(tracing::field::display),
                path = %self.path.display(), position = offset, pages = lost,
                "unreadable disk sectors in a sealed segment"
            );
        }
        Ok(filled)
    }
}

impl File for BadSectorFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.file.read_at(buffer, offset) {
            Err(error) => self.read_around(buffer, offset, error),
            read => read,
        }
    }

    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        let before = buffer.len();
        let Err(error) = self.file.read_append_at(buffer, len, offset) else {
            return Ok(buffer.len() - before);
        };
        buffer.resize(before + len, 0);
        let rest = buffer.get_mut(before..).unwrap_or_default();
        let read = self.read_around(rest, offset, error);
        buffer.truncate(before + read.as_ref().copied().unwrap_or_default());
        read
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.file.read_cached_at(buffer, offset)
    }

    fn read_ahead(&self, offset: u64, len: u64) {
        self.file.read_ahead(offset, len);
    }

    fn read_once(&self) {
        self.file.read_once();
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.file.write_all_vectored_at(slices, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use mainstem_env::MemFs;

    use super::*;

    /// A file of which some bytes cannot be read.
    struct Bad(Arc<dyn File>, Range<u64>);

    impl File for Bad {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            if offset < self.1.end && offset + buffer.len() as u64 > self.1.start {
                return Err(io::Error::from_raw_os_error(EIO));
            }
            self.0.read_at(buffer, offset)
        }

        fn write_all_vectored_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
            Err(io::ErrorKind::PermissionDenied.into())
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn sync_all(&self) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    #[test]
    fn zeros_stand_for_lost_pages_and_all_else_is_read() {
        let fs = MemFs::new();
        let file = fs.open(Path::new("/f"), OpenMode::Create).expect("file");
        let bytes: Vec<u8> = (0..200_001).map(|at| (at % 250 + 1) as u8).collect();
        file.write_all_vectored_at(&[IoSlice::new(&bytes)], 0)
            .expect("write");
        let lost = 5 * PAGE_BYTES as usize..7 * PAGE_BYTES as usize;
        let sectors = lost.start as u64 + 512..lost.end as u64 - 512;
        let lossy = of_sealed(
            Arc::new(Bad(file.clone(), sectors)),
            None,
            Path::new("/f"),
            None,
        );
        let mut expected = bytes;
        expected[lost].fill(0);
        for start in [0, 777, 5 * 4096 + 3] {
            let mut read = b"before".to_vec();
            let count = lossy.read_append_at(&mut read, 300_000, start as u64);
            assert_eq!(count.expect("read"), expected.len() - start);
            assert!(read[6..] == expected[start..]);
        }
        let failed = Bad(file, 0..LOST_PAGES_MAX as u64 * PAGE_BYTES + 1);
        let read =
            of_sealed(Arc::new(failed), None, Path::new("/f"), None).read_at(&mut [0; 100_000], 0);
        assert_eq!(read.err().and_then(|error| error.raw_os_error()), Some(EIO));
    }
    #[derive(Default)]
    struct Hand(Mutex<Duration>);

    impl Clock for Hand {
        fn now(&self) -> Duration {
            *self.0.lock()
        }

        fn wall_ms(&self) -> i64 {
            0
        }

        fn sleep(&self, _: Duration) -> mainstem_env::BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }
    }

    #[test]
    fn readers_lose_nothing_by_an_error_that_passes() {
        let fs = MemFs::new();
        let file = fs.open(Path::new("/f"), OpenMode::Create).expect("file");
        file.write_all_vectored_at(&[IoSlice::new(&[7; 9000])], 0)
            .expect("write");
        let clock = Arc::new(Hand::default());
        let bad = Arc::new(Bad(file, 0..1));
        let lossy = of_sealed(bad, None, Path::new("/f"), Some(clock.clone()));
        let mut read_at = |seconds| {
            *clock.0.lock() = Duration::from_secs(seconds);
            lossy.read_at(&mut [0; 9000], 0).is_ok()
        };
        // It fails for a while, is well again, and then fails for good.
        let read = [0, 30, 59, 200, 230, 259, 260, 300].map(&mut read_at);
        assert_eq!(read, [false, false, false, false, false, false, true, true]);
    }
}
