//! What happens when the process may open no more files.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use mainstem_env::{DirEntry, DirLock, Env, File, Fs, MemFs, OpenMode, Space};
use mainstem_log::{Flush, Log, OpenOptions, Partition};
use mainstem_record::Offset;

use crate::support::{
    append, assert_undamaged, batch, options, partition_id, run, segment_spec, spec, start, values,
};

const EMFILE: i32 = 24;

/// Refuses some descriptors, or all of them.
#[derive(Default)]
struct Scarce {
    inner: MemFs,
    /// The request with this number is refused. Numbers begin at 1.
    refused: usize,
    requests: AtomicUsize,
    is_exhausted: AtomicBool,
}

impl Scarce {
    fn take_descriptor(&self) -> io::Result<()> {
        let number = self.requests.fetch_add(1, SeqCst) + 1;
        if number == self.refused || self.is_exhausted.load(SeqCst) {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        Ok(())
    }
}

impl Fs for Scarce {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.take_descriptor()?;
        self.inner.read_dir(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.take_descriptor()?;
        self.inner.remove_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.take_descriptor()?;
        self.inner.sync_dir(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        self.inner.space(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.take_descriptor()?;
        self.inner.lock(path)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.take_descriptor()?;
        self.inner.open(path, mode)
    }
}

async fn put(partition: &Partition, value: &str) {
    let ticket = partition.append(append(batch(&[value]))).await.unwrap();
    ticket.await.unwrap();
}

/// Creates a log, rolls a segment, stops, recovers, reads and scrubs.
async fn live(fs: Arc<dyn Fs>) {
    let (log, _events) = start(&fs, options()).await;
    let mut spec = spec(Flush::Always);
    let partition = log
        .open_partition(spec.clone(), OpenOptions::default())
        .await
        .unwrap();
    put(&partition, "a").await;
    partition.seal_begin().await.unwrap();
    partition.seal_commit(segment_spec(1, 1)).await.unwrap();
    put(&partition, "b").await;
    log.close().await.unwrap();

    spec.segments[0].end = Some(Offset(1));
    spec.segments.push(segment_spec(1, 1));
    let (log, _events) = start(&fs, options()).await;
    let partition = log
        .open_partition(spec, OpenOptions::default())
        .await
        .unwrap();
    assert_eq!(values(&partition).await, ["a", "b"]);
    assert_eq!(log.scrub().await, 0);
    assert!(log.damages().is_empty());
    log.close().await.unwrap();
}

#[test]
fn no_refused_descriptor_is_an_error_or_damage() {
    for refused in 1.. {
        let fs = Arc::new(Scarce {
            refused,
            ..Scarce::default()
        });
        run(live(fs.clone()));
        assert_undamaged(&fs.inner);
        if fs.requests.load(SeqCst) < refused {
            break;
        }
    }
}

#[test]
fn append_waits_for_a_descriptor_and_the_disk_is_not_blamed() {
    run(async {
        let fs = Arc::new(Scarce::default());
        let env = Env::real().with_fs(fs.clone());
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env.clone(), options(), &registry).await.unwrap();
        let partition = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        // The pool has one place, which this partition takes.
        let mut other = spec(Flush::Os);
        other.id = partition_id(1);
        other.segments[0].id = segment_spec(100, 0).id;
        let _other = log
            .open_partition(other, OpenOptions::default())
            .await
            .unwrap();

        fs.is_exhausted.store(true, SeqCst);
        let before = fs.requests.load(SeqCst);
        let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
        while fs.requests.load(SeqCst) < before + 5 {
            env.sleep(Duration::from_millis(5)).await;
        }
        let activity = log.activity();
        fs.is_exhausted.store(false, SeqCst);
        for shard in activity {
            assert_eq!(shard.failed_writes, 0);
            assert!(shard.io.iter().all(|io| io.begun == io.ended));
        }
        ticket.await.unwrap();
        assert_eq!(values(&partition).await, ["a"]);
    });
}
