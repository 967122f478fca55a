//! The cache over a scripted store, on one thread.

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use mainstem_env::{BoxFuture, Env, MemFs, Memory, MemoryKind, Tasks};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::watch;
use uuid::Uuid;

use super::{Cache, CacheOptions, Chunked, DOWNLOAD_CHUNKS, Digests, Fault};
use crate::{DirectoryStore, Key, Kind, Page, Store, StoreError, Upload};

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const PARTITION: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(1)),
    index: PartitionIndex(0),
};
const DIR: &str = "/cache";

type Job = Box<dyn FnOnce() + Send>;

/// Runs blocking work at once, except that the cache's writer can be held back.
#[derive(Default)]
struct Inline {
    held: Mutex<Option<Vec<Job>>>,
}

/// A directory store that records its reads, and can delay and corrupt them.
pub(crate) struct Scripted {
    inner: DirectoryStore,
    pub(crate) gets: Mutex<Vec<(String, Range<u64>)>>,
    /// So many of the next reads have a wrong first byte.
    wrong: AtomicUsize,
    is_open: watch::Sender<bool>,
}

pub(crate) struct World {
    pub(crate) env: Env,
    pub(crate) store: Arc<Scripted>,
    pub(crate) size: IntGauge,
    tasks: Arc<Inline>,
}

/// Every byte of chunk `n` is `n`.
struct Numbered;

impl Tasks for Inline {
    #[expect(clippy::disallowed_methods, reason = "this is an injected spawner")]
    fn spawn(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        tokio::spawn(future);
    }

    fn blocking(&self, name: &'static str, work: Job) {
        if let ("tier-cache-write", Some(held)) = (name, &mut *self.held.lock()) {
            return held.push(work);
        }
        work();
    }
}

impl Store for Scripted {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        self.inner.put(key, bytes)
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        self.inner.upload(key)
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            self.gets.lock().push((key.to_owned(), range.clone()));
            let mut is_open = self.is_open.subscribe();
            is_open.wait_for(|is_open| *is_open).await.unwrap();
            let bytes = self.inner.get(key, range).await?;
            if self.wrong.load(Ordering::Relaxed) == 0 {
                return Ok(bytes);
            }
            self.wrong.fetch_sub(1, Ordering::Relaxed);
            let mut wrong = bytes.to_vec();
            wrong[0] ^= 0x80;
            Ok(wrong.into())
        })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        self.inner.list(prefix, token)
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        self.inner.delete(key)
    }
}

impl Digests for Numbered {
    fn is_chunk(&self, number: usize, bytes: &[u8]) -> bool {
        bytes.len() as u64 == MIB && usize::from(bytes[0]) == number
    }
}

impl World {
    pub(crate) fn new() -> Self {
        let tasks = Arc::new(Inline::default());
        let mut env = Env::real().with_fs(Arc::new(MemFs::new()));
        env.tasks = tasks.clone();
        env.fs.create_dir_all(Path::new("/store")).unwrap();
        let store = Arc::new(Scripted {
            inner: DirectoryStore::new(env.clone(), Path::new("/store")),
            gets: Mutex::default(),
            wrong: AtomicUsize::new(0),
            is_open: watch::Sender::new(true),
        });
        let size = IntGauge::new("size", "size").unwrap();
        Self {
            env,
            store,
            size,
            tasks,
        }
    }

    pub(crate) fn options(bytes_max: u64) -> CacheOptions {
        CacheOptions {
            dir: DIR.into(),
            bytes_max,
            free_bytes_min: 0,
        }
    }

    fn cache(&self, options: &CacheOptions) -> Arc<Cache> {
        Cache::start(
            self.env.clone(),
            self.store.clone(),
            options,
            self.size.clone(),
        )
    }

    async fn pack(&self, chunks: u8) -> Chunked {
        let pack = Key::random(&self.env, PARTITION, 1, Kind::Pack);
        let content: Vec<_> = (0..chunks).map(|n| vec![n; MIB as usize]).collect();
        let key = pack.to_string();
        self.store.put(&key, content.concat().into()).await.unwrap();
        Chunked {
            pack,
            range: 0..u64::from(chunks) * MIB,
            digests: Arc::new(Numbered),
        }
    }

    /// The requests since the last call, in chunks.
    fn requests(&self) -> Vec<Range<u64>> {
        let gets = std::mem::take(&mut *self.store.gets.lock());
        gets.iter()
            .map(|(_, it)| it.start / MIB..it.end / MIB)
            .collect()
    }

    fn disk_bytes(&self) -> u64 {
        let files = self.env.fs.read_dir(Path::new(DIR)).unwrap();
        files.iter().map(|file| file.len).sum()
    }
}

/// Lets all tasks get as far as they can.
pub(crate) async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

async fn first_byte(cache: &Arc<Cache>, of: &Chunked, number: usize, window: usize) -> u8 {
    cache.chunks(of, number, window).await.unwrap()[0]
}

fn forget_memory(cache: &Cache) {
    let chunks = &mut cache.state.lock().chunks;
    *chunks = super::Lru::new(chunks.capacity());
}

#[tokio::test]
async fn files_and_memory_stay_within_their_bounds() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(4 * MIB)), world.pack(48).await);
    for number in 0..48 {
        let window = if number < 24 { 1 + number % 3 } else { 8 };
        assert_eq!(
            first_byte(&cache, &pack, number, window).await,
            number as u8
        );
        assert!(world.disk_bytes() <= 4 * MIB);
        assert_eq!(world.size.get() as u64, world.disk_bytes());
        assert!(cache.state.lock().chunks.used() <= 32 * MIB);
    }
    assert!(world.disk_bytes() > 0);
    let downloaded: u64 = world.requests().iter().map(|it| it.end - it.start).sum();
    assert_eq!(downloaded, 48);
}

#[tokio::test]
async fn least_recently_used_file_is_evicted_and_a_corrupt_one_is_replaced() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(2 * MIB)), world.pack(3).await);
    for number in [0, 1, 0, 2, 0, 2] {
        assert_eq!(first_byte(&cache, &pack, number, 1).await, number as u8);
        forget_memory(&cache);
    }
    assert_eq!(world.requests(), [0..1, 1..2, 2..3]);
    let first = Path::new(DIR).join("1.cached");
    world
        .env
        .fs
        .write_atomic(&first, &vec![9; MIB as usize])
        .unwrap();
    assert_eq!(first_byte(&cache, &pack, 0, 1).await, 0);
    assert_eq!(world.requests().as_slice(), std::slice::from_ref(&(0..1)));
    assert_eq!(world.disk_bytes(), 2 * MIB);
}

#[tokio::test]
async fn start_deletes_the_old_files_and_no_others() {
    let world = World::new();
    let (fs, dir) = (&world.env.fs, Path::new(DIR));
    fs.create_dir_all(dir).unwrap();
    fs.write_atomic(&dir.join("7.cached"), b"old").unwrap();
    fs.write_atomic(&dir.join("store.json"), b"{}").unwrap();
    world.cache(&World::options(4 * MIB));
    assert_eq!(world.disk_bytes(), 2);
}

#[tokio::test]
async fn one_download_serves_all_who_wait_and_outlives_a_cancelled_reader() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(64 * MIB)), world.pack(8).await);
    world.store.is_open.send_replace(false);
    assert!(cache.chunks(&pack, 0, 4).now_or_never().is_none());
    assert!(cache.chunks(&pack, 6, 1).now_or_never().is_none());
    let readers = join_all((0..6).map(|number| first_byte(&cache, &pack, number, 8)));
    let open = async {
        settle().await;
        world.store.is_open.send_replace(true);
    };
    assert_eq!(tokio::join!(readers, open).0, [0, 1, 2, 3, 4, 5]);
    settle().await;
    // Nobody has waited for this one.
    assert!(cache.has(&pack, 6));
    assert_eq!(world.requests(), [0..4, 6..7, 4..6]);
}

#[tokio::test]
async fn downloads_in_flight_are_bounded_and_read_ahead_leaves_room() {
    let world = World::new();
    let (cache, mut pack) = (
        world.cache(&World::options(1024 * MIB)),
        world.pack(1).await,
    );
    pack.range.end = 200 * MIB;
    world.store.is_open.send_replace(false);
    cache.read_ahead(&pack, 0..100, 8);
    settle().await;
    assert_eq!(world.requests().len(), 6);
    for number in 100..200 {
        assert!(cache.chunks(&pack, number, 1).now_or_never().is_none());
    }
    settle().await;
    assert_eq!(world.requests().len(), DOWNLOAD_CHUNKS.end as usize - 48);
    assert_eq!(cache.downloads.available_permits(), 0);
}

#[tokio::test]
async fn chunks_follow_the_memory_budget_and_any_budget_serves_reads() {
    for (budget_mib, full_mib) in [(1, 7), (96, 15)] {
        let memory = Memory::new((budget_mib * MIB) as usize);
        let mut world = World::new();
        world.env = world.env.clone().with_memory(memory.clone());
        let (cache, pack) = (world.cache(&World::options(0)), world.pack(20).await);
        for number in 0..20 {
            assert_eq!(first_byte(&cache, &pack, number, 1).await, number as u8);
        }
        let held_mib = || memory.share(MemoryKind::Cache).used() as u64 / MIB;
        assert_eq!(held_mib(), full_mib);
        let mut delivery = memory.share(MemoryKind::Delivery).lease();
        delivery.set(memory.bytes_max());
        cache.trim();
        assert_eq!(held_mib(), 7);
        assert_eq!(first_byte(&cache, &pack, 0, 8).await, 0);
    }
}

#[tokio::test]
async fn wrong_bytes_are_requested_again_and_are_corrupt_the_second_time() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(64 * MIB)), world.pack(8).await);
    world.store.wrong.store(1, Ordering::Relaxed);
    assert_eq!(first_byte(&cache, &pack, 0, 2).await, 0);
    assert_eq!(world.requests(), [0..2, 0..1]);
    world.store.wrong.store(2, Ordering::Relaxed);
    let (wrong, later) = tokio::join!(cache.chunks(&pack, 4, 4), cache.chunks(&pack, 5, 1));
    assert_eq!(wrong, Err(Fault::Corrupt));
    assert_eq!(later.unwrap()[0], 5);
    assert_eq!(cache.chunks(&pack, 4, 4).await, Err(Fault::Corrupt));
    assert_eq!(world.requests(), [4..8, 4..5, 5..6]);
    assert_eq!(world.disk_bytes(), 2 * MIB);
}

#[tokio::test]
async fn truncated_pack_serves_its_beginning_and_a_missing_one_is_not_corrupt() {
    let world = World::new();
    let (cache, mut pack) = (world.cache(&World::options(64 * MIB)), world.pack(2).await);
    pack.range.end = 4 * MIB;
    assert_eq!(
        cache.chunks(&pack, 0, 4).await.unwrap().len() as u64,
        2 * MIB
    );
    assert_eq!(cache.chunks(&pack, 2, 4).await, Err(Fault::Corrupt));
    pack.pack.seq += 1;
    assert_eq!(cache.chunks(&pack, 0, 1).await, Err(Fault::Missing));
}

#[tokio::test]
async fn reader_waits_neither_for_a_write_nor_for_a_trim() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(2 * MIB)), world.pack(6).await);
    *world.tasks.held.lock() = Some(Vec::new());
    for number in [0, 1, 2, 3, 4, 5, 4] {
        assert_eq!(first_byte(&cache, &pack, number, 1).await, number as u8);
        forget_memory(&cache);
    }
    assert_eq!((world.requests().len(), world.disk_bytes()), (6, 0));
    let held = world.tasks.held.lock().take().unwrap();
    held.into_iter().for_each(|job| job());
    assert_eq!(world.disk_bytes(), 2 * MIB);
}

#[tokio::test]
async fn full_disk_is_left_alone_and_reads_pass_through_memory() {
    let world = World::new();
    let options = CacheOptions {
        free_bytes_min: u64::MAX,
        ..World::options(1024 * MIB)
    };
    let (cache, pack) = (world.cache(&options), world.pack(3).await);
    for number in [0, 1, 2, 0] {
        assert_eq!(first_byte(&cache, &pack, number, 1).await, number as u8);
    }
    assert_eq!((world.disk_bytes(), world.size.get()), (0, 0));
    assert_eq!((world.requests().len(), cache.room()), (3, 128));
}

#[tokio::test]
async fn parsed_values_are_bounded_and_their_bytes_count_in_the_files() {
    let world = World::new();
    let (cache, pack) = (world.cache(&World::options(64 * MIB)), world.pack(3).await);
    let parses = Arc::new(AtomicUsize::new(0));
    for number in [0, 0, 1, 2, 0] {
        let parses = parses.clone();
        let parse = move |bytes: Bytes| {
            parses.fetch_add(1, Ordering::Relaxed);
            Some((bytes[0], 30 << 20))
        };
        let parsed = cache.parsed(pack.pack, number * MIB..(number + 1) * MIB, parse);
        assert_eq!(u64::from(*parsed.await.unwrap()), number);
    }
    // The third has evicted the first, which was then parsed from its file.
    assert_eq!(parses.load(Ordering::Relaxed), 4);
    assert_eq!((world.requests().len(), world.disk_bytes()), (3, 3 * MIB));
}
