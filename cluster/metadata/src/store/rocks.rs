//! The store on RocksDB.
//!
//! The column families are `log` (big-endian index to entry), `meta` (vote, committed, purged) and
//! `snapshot` (the snapshot's metadata, and the image). All share one write-ahead log, so a batch
//! over several families is atomic, and a synced write makes every earlier write durable.
//!
//! A bad last record in the write-ahead log may be an unsynced tail that a crash has torn, or a
//! synced write with bit rot. To distinguish the two cases, synced writes are counted twice: in
//! their own batch, and afterwards in the [`SyncPoint`]. Recovery stops at the first bad record,
//! and must have reached that count.
//!
//! RocksDB takes no more writes once it has failed to create a file, even if it only lacked a
//! descriptor. The store then opens the database again, as after a crash, and repeats the call.

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BlockBasedOptions, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode,
    Direction, FlushOptions, IteratorMode, Options, WriteBatch, WriteOptions,
};

use super::{
    Durability, Key, Store,
    sync_point::{StoredCount, SyncPoint},
};
use crate::error::StoreError;

const LOG: &str = "log";
const META: &str = "meta";
const SNAPSHOT: &str = "snapshot";
/// The key in [`META`] that holds the number of synced writes, big-endian.
const SYNCED_WRITES: &[u8] = b"synced";

/// The bounds on the size of the write-ahead log, at which RocksDB flushes the column families that
/// keep the log alive. RocksDB preallocates the space, so a small disk gets less.
const WAL_BYTES: std::ops::RangeInclusive<u64> = (2 << 20)..=(64 << 20);
/// The divisor of the disk size that gives the size of the write-ahead log, within [`WAL_BYTES`].
const WAL_PART: u64 = 64;
/// The divisor of the write-ahead log's size that gives each column family's write buffer.
const WRITE_BUFFER_PART: u64 = 4;
/// The largest write buffer. A buffer keeps purged entries and overwritten values until it is full,
/// so a node's memory grows with its age up to this size for each family.
const WRITE_BUFFER_BYTES_MAX: u64 = 2 << 20;
/// The number of RocksDB's own log files that are kept. The next constant is the size of each.
const INFO_LOGS_MAX: usize = 3;
const INFO_LOG_BYTES_MAX: usize = 1024 * 1024;

/// The texts of `EMFILE` and `ENFILE` in glibc and musl, since RocksDB reports no error numbers.
const NO_DESCRIPTOR_TEXTS: [&str; 2] = ["Too many open files", "No file descriptors available"];
/// The pause before the database is opened again for lack of descriptors.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);

/// A key that sorts after every index.
const AFTER_ALL: [u8; 9] = [0xff; 9];

/// A RocksDB database, until it is closed.
pub(crate) struct RocksStore {
    db: RwLock<Option<DB>>,
    path: PathBuf,
    wal_bytes: u64,
    failed_reopenings: AtomicU64,
    /// The count of synced writes. The lock is held for a whole synced write, so that counts reach
    /// the write-ahead log in order. `None` in a read-only store.
    sync_point: Option<Mutex<SyncPoint>>,
}

// === impl RocksStore ===

impl RocksStore {
    /// Opens the database in `path`. Creates the database and missing column families only if
    /// `create` is set. `disk_bytes` is the size of the disk.
    ///
    /// # Errors
    /// Fails if the database is missing, corrupt, incomplete or open in another process.
    pub(crate) fn open(path: &Path, create: bool, disk_bytes: u64) -> Result<Self, StoreError> {
        let stored = SyncPoint::read(path)?;
        let synced = stored.valid();
        let wal_bytes = (disk_bytes / WAL_PART).clamp(*WAL_BYTES.start(), *WAL_BYTES.end());
        let db = open_database(path, create, wal_bytes, synced)?;
        let sync_point = SyncPoint::open(path, recovered_writes(&db, synced)?, stored)?;
        Ok(Self {
            db: RwLock::new(Some(db)),
            path: path.to_owned(),
            failed_reopenings: AtomicU64::new(0),
            wal_bytes,
            sync_point: Some(Mutex::new(sync_point)),
        })
    }

    /// Opens the database in `path` for reading, without writing, moving or deleting any data file.
    /// [`Self::open`], in contrast, turns the write-ahead log into a table before anything can be
    /// checked.
    ///
    /// # Errors
    /// Fails if the database is missing, corrupt or incomplete.
    pub(crate) fn open_to_read(path: &Path) -> Result<Self, StoreError> {
        /// A write-ahead log is expected, because it still holds the last process's writes.
        const LOG_FILE_IS_ERROR: bool = false;
        let synced = SyncPoint::read(path)?.valid();
        let options = options(synced);
        let db = DB::open_cf_descriptors_read_only(
            &options,
            path,
            families(*WAL_BYTES.end()),
            LOG_FILE_IS_ERROR,
        )
        .map_err(engine)?;
        recovered_writes(&db, synced)?;
        Ok(Self {
            db: RwLock::new(Some(db)),
            path: path.to_owned(),
            failed_reopenings: AtomicU64::new(0),
            wal_bytes: *WAL_BYTES.end(),
            sync_point: None,
        })
    }

    /// Returns true if the store in `path` has a corrupt sync point, so that nothing shows whether
    /// its write-ahead log has lost synced writes.
    pub(crate) fn has_corrupt_sync_point(path: &Path) -> Result<bool, StoreError> {
        Ok(SyncPoint::read(path)? == StoredCount::Corrupt)
    }

    /// Runs `work`, which must be safe to repeat.
    fn with<T>(&self, work: impl Fn(&DB) -> Result<T, StoreError>) -> Result<T, StoreError> {
        loop {
            // Calls share the lock. Closing and reopening take the lock exclusively, and so wait for
            // running calls.
            let result = work(self.db.read().as_ref().ok_or(StoreError::Closed)?);
            match (result, &self.sync_point) {
                (Err(error), Some(sync_point)) if is_out_of_descriptors(&error) => {
                    tracing::warn!(
                        %error,
                        "out of file descriptors: the metadata store waits; raise the open file limit (ulimit -n)"
                    );
                    self.reopen(sync_point)?;
                }
                (result, _) => return result,
            }
        }
    }

    /// Closes the database, and opens it as soon as there are enough descriptors. After any other
    /// error, the store stays closed.
    fn reopen(&self, sync_point: &Mutex<SyncPoint>) -> Result<(), StoreError> {
        let mut slot = self.db.write();
        drop(slot.take().ok_or(StoreError::Closed)?);
        let synced = Some(sync_point.lock().count());
        loop {
            match open_database(&self.path, false, self.wal_bytes, synced) {
                Err(error) if is_out_of_descriptors(&error) => {
                    self.failed_reopenings.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(REOPEN_PAUSE);
                }
                opened => {
                    let db = opened?;
                    recovered_writes(&db, synced)?;
                    *slot = Some(db);
                    return Ok(());
                }
            }
        }
    }

    fn write(
        &self,
        durability: Durability,
        fill: impl Fn(&DB, &mut WriteBatch) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.with(|db| {
            let mut batch = WriteBatch::default();
            fill(db, &mut batch)?;
            if durability == Durability::Lazy {
                return db.write(batch).map_err(engine);
            }
            let mut sync_point = self.sync_point.as_ref().ok_or(StoreError::Closed)?.lock();
            let count = sync_point.count() + 1;
            batch.put_cf(family(db, META)?, SYNCED_WRITES, count.to_be_bytes());
            let mut options = WriteOptions::default();
            options.set_sync(true);
            db.write_opt(batch, &options).map_err(engine)?;
            sync_point.advance(count)
        })
    }
}

fn open_database(
    path: &Path,
    create: bool,
    wal_bytes: u64,
    synced: Option<u64>,
) -> Result<DB, StoreError> {
    let mut options = options(synced);
    options.set_max_total_wal_size(wal_bytes);
    options.set_manifest_preallocation_size((wal_bytes / 16) as usize);
    options.create_if_missing(create);
    options.create_missing_column_families(create);
    DB::open_cf_descriptors(&options, path, families(wal_bytes)).map_err(engine)
}

fn is_out_of_descriptors(error: &StoreError) -> bool {
    let StoreError::Engine(message) = error else {
        return false;
    };
    NO_DESCRIPTOR_TEXTS
        .iter()
        .any(|text| message.contains(text))
}

/// Returns the number of synced writes that the database holds.
///
/// # Errors
/// Fails if the number is below `synced`, the number of writes that had completed.
fn recovered_writes(db: &DB, synced: Option<u64>) -> Result<u64, StoreError> {
    let found = db
        .get_cf(family(db, META)?, SYNCED_WRITES)
        .map_err(engine)?
        .and_then(|bytes| <[u8; 8]>::try_from(bytes).ok())
        .map_or(0, u64::from_be_bytes);
    match synced {
        Some(synced) if found < synced => Err(StoreError::SyncedWritesLost { found, synced }),
        _ => Ok(found),
    }
}

fn options(synced: Option<u64>) -> Options {
    let mut options = Options::default();
    options.set_paranoid_checks(true);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_wal_recovery_mode(match synced {
        // This mode silently drops everything from the first bad record on. The count then shows
        // whether synced writes were lost.
        Some(_) => DBRecoveryMode::PointInTime,
        // Without a count, a bad checksum may be in an acknowledged write, so only a truncated
        // record is tolerated.
        None => DBRecoveryMode::TolerateCorruptedTailRecords,
    });
    options.set_keep_log_file_num(INFO_LOGS_MAX);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options
}

fn families(wal_bytes: u64) -> [ColumnFamilyDescriptor; 3] {
    let write_buffer_bytes = (wal_bytes / WRITE_BUFFER_PART).min(WRITE_BUFFER_BYTES_MAX);

    // Tables are read at a start and for a follower that lags, which the page cache serves well.
    let mut tables = BlockBasedOptions::default();
    tables.disable_cache();

    [LOG, META, SNAPSHOT].map(|name| {
        let mut options = Options::default();
        options.set_write_buffer_size(write_buffer_bytes as usize);
        options.set_block_based_table_factory(&tables);
        options.set_compression_type(DBCompressionType::None);
        ColumnFamilyDescriptor::new(name, options)
    })
}

impl Store for RocksStore {
    fn failed_reopenings(&self) -> u64 {
        self.failed_reopenings.load(Ordering::Relaxed)
    }

    fn append(&self, entries: &[(u64, Vec<u8>)]) -> Result<(), StoreError> {
        self.write(Durability::Synced, |db, batch| {
            let log = family(db, LOG)?;
            for (index, entry) in entries {
                batch.put_cf(log, index.to_be_bytes(), entry);
            }
            Ok(())
        })
    }

    fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.with(|db| {
            let from = start.to_be_bytes();
            let mode = IteratorMode::From(&from, Direction::Forward);
            let mut found = Vec::new();
            let mut bytes: usize = 0;
            for item in db.iterator_cf(family(db, LOG)?, mode) {
                let (key, entry) = item.map_err(engine)?;
                let index = index_of(&key)?;
                if index >= end {
                    break;
                }
                bytes = bytes.saturating_add(entry.len());
                found.push((index, entry.into_vec()));
                if bytes > bytes_max {
                    break;
                }
            }
            Ok(found)
        })
    }

    fn last(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.with(|db| {
            let mut entries = db.iterator_cf(family(db, LOG)?, IteratorMode::End);
            let last = entries.next().transpose().map_err(engine)?;
            Ok(last.map(|(_, entry)| entry.into_vec()))
        })
    }

    fn truncate(&self, from: u64) -> Result<(), StoreError> {
        self.write(Durability::Synced, |db, batch| {
            batch.delete_range_cf(family(db, LOG)?, &from.to_be_bytes()[..], &AFTER_ALL[..]);
            Ok(())
        })
    }

    fn purge(&self, to: u64, purged: &[u8]) -> Result<(), StoreError> {
        // The purge is not synced. After a crash, the entries reappear and are purged again.
        self.write(Durability::Lazy, |db, batch| {
            let after = to.saturating_add(1).to_be_bytes();
            batch.delete_range_cf(family(db, LOG)?, &0u64.to_be_bytes()[..], &after[..]);
            let (name, key) = place(Key::Purged);
            batch.put_cf(family(db, name)?, key, purged);
            Ok(())
        })
    }

    fn get(&self, key: Key) -> Result<Option<Vec<u8>>, StoreError> {
        let (name, key) = place(key);
        self.with(|db| db.get_cf(family(db, name)?, key).map_err(engine))
    }

    fn put(&self, key: Key, value: &[u8], durability: Durability) -> Result<(), StoreError> {
        let (name, key) = place(key);
        self.write(durability, |db, batch| {
            batch.put_cf(family(db, name)?, key, value);
            Ok(())
        })
    }

    fn put_snapshot(&self, meta: &[u8], data: &[u8]) -> Result<(), StoreError> {
        self.write(Durability::Synced, |db, batch| {
            for (key, value) in [(Key::SnapshotMeta, meta), (Key::SnapshotData, data)] {
                let (name, key) = place(key);
                batch.put_cf(family(db, name)?, key, value);
            }
            Ok(())
        })
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.with(flush_to_tables)
    }

    fn close(&self) -> Result<(), StoreError> {
        let Some(db) = self.db.write().take() else {
            return Ok(());
        };
        flush_to_tables(&db)?;
        self.sync_point
            .as_ref()
            .map_or(Ok(()), |sync_point| sync_point.lock().remove())
    }
}

/// Writes all data to table files. Those are checksummed and named in the manifest, so the data no
/// longer depends on the write-ahead log.
fn flush_to_tables(db: &DB) -> Result<(), StoreError> {
    let families = [family(db, LOG)?, family(db, META)?, family(db, SNAPSHOT)?];
    let mut options = FlushOptions::default();
    options.set_wait(true);
    db.flush_cfs_opt(&families, &options).map_err(engine)
}

fn family<'a>(db: &'a DB, name: &'static str) -> Result<&'a ColumnFamily, StoreError> {
    db.cf_handle(name).ok_or(StoreError::Missing { what: name })
}

/// Returns the column family and the RocksDB key of a value.
fn place(key: Key) -> (&'static str, &'static [u8]) {
    match key {
        Key::Vote => (META, b"vote"),
        Key::Committed => (META, b"committed"),
        Key::Purged => (META, b"purged"),
        Key::Promise => (META, b"promise"),
        Key::SnapshotMeta => (SNAPSHOT, b"meta"),
        Key::SnapshotData => (SNAPSHOT, b"data"),
    }
}

fn index_of(key: &[u8]) -> Result<u64, StoreError> {
    let bytes = <[u8; 8]>::try_from(key);
    bytes
        .map(u64::from_be_bytes)
        .map_err(|_| StoreError::Missing {
            what: "index of a log entry",
        })
}

fn engine(error: rocksdb::Error) -> StoreError {
    StoreError::Engine(error.into_string())
}

#[cfg(test)]
mod tests;
