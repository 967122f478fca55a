//! The read cache: chunks of packs, and parsed manifests, pages, indexes and dictionaries.
//!
//! A look-up tries memory, the loads in flight, the cache's files and the store, in that order.
//! Each load is a separate task, which serves all waiting readers and continues after the readers
//! have gone. Bytes are verified whenever they enter memory, from the store or from a file, and
//! never while in memory.

mod disk;
mod load;
mod lru;
#[cfg(test)]
pub(crate) mod tests;

use std::{any::Any, collections::BTreeMap, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::Shared};
use mainstem_env::Env;
use mainstem_log::{CHUNK_BYTES, CacheKind, CacheLease};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Semaphore, oneshot};

use self::{
    disk::Disk,
    load::{Load, VerifiedRange},
    lru::{Lru, ObjectPosition, covering},
};
use crate::{Key, Store};

/// The maximum number of chunks in one request.
pub(crate) const REQUEST_CHUNKS_MAX: usize = 8;
/// The bounds on the size of the chunks in memory. Within these bounds, the size equals the limit
/// of the cache's files. The node's memory budget can lower this limit and the next.
const CHUNKS_BYTES: Range<u64> = 32 << 20..128 << 20;
/// The maximum total size of the parsed manifests, pages, indexes and dictionaries in memory. A
/// larger item is kept alone.
const PARSED_BYTES_MAX: usize = 64 << 20;
/// The cost of the bookkeeping of one item in memory.
const ITEM_BYTES: u64 = 1 << 10;
/// The bounds on the number of chunks in download. A smaller request counts as one chunk, and
/// further requests wait.
const DOWNLOAD_CHUNKS: Range<u64> = 4..64;
/// Within those bounds, downloads take the node's memory budget divided by this number. So do the
/// downloads that wait to be written to the cache's files.
const DOWNLOAD_PART: u64 = 16;
/// Read-ahead leaves the capacity for downloads divided by this number to waiting readers.
const WAITING_READERS_PART: u32 = 4;
/// The maximum number of loads that are in flight or queued. A reader that needs another load
/// fails.
const LOADS_MAX: usize = 4096;
/// The time for which a corrupt range is not requested again.
const CORRUPT_MEMORY: Duration = Duration::from_secs(2);

/// The location and the size limits of the cache's files.
#[derive(Clone, Debug)]
pub struct CacheOptions {
    /// The directory, which is created and emptied at start.
    pub dir: PathBuf,
    /// The maximum total size of the files.
    pub bytes_max: u64,
    /// The free space that the cache leaves on the disk.
    pub free_bytes_min: u64,
}

/// The reason why a range of an object cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The store is down or slow, or too many downloads are waiting.
    #[error("{0}")]
    Unavailable(String),
    /// The store has no such object.
    #[error("the object is missing")]
    Missing,
    /// Two consecutive downloads have failed verification.
    #[error("the object is corrupt")]
    Corrupt,
}

/// Checks the chunks of one segment.
pub(crate) trait Digests: Send + Sync + 'static {
    fn is_chunk(&self, number: usize, bytes: &[u8]) -> bool;
}

/// The batches of one segment in a pack, divided into chunks from the first byte on.
#[derive(Clone)]
pub(crate) struct Chunked {
    pub(crate) pack: Key,
    pub(crate) range: Range<u64>,
    pub(crate) digests: Arc<dyn Digests>,
}

pub(crate) struct Cache {
    env: Env,
    store: Arc<dyn Store>,
    disk: Arc<Disk>,
    /// Locked before the state of `disk`.
    state: Mutex<CacheState>,
    downloads: Semaphore,
    /// The number of permits of `downloads`.
    download_chunks_max: u32,
}

struct CacheState {
    chunks: Lru<Bytes>,
    chunks_lease: CacheLease,
    parsed: Lru<Parsed>,
    parsed_lease: CacheLease,
    loads: BTreeMap<ObjectPosition, InFlight>,
    /// The sum of [`Load::weight`] of `loads`.
    loading_chunks: u32,
    /// The ranges that failed verification twice, each with the time until which the range is not
    /// requested.
    corrupt: BTreeMap<ObjectPosition, Duration>,
}

type Parsed = Arc<dyn Any + Send + Sync>;
type Outcome = Result<VerifiedRange, Fault>;
/// The outcome of a load, for all its readers. A `watch` would wake the concurrent reads of one task
/// in a random order, which no simulation could repeat.
type SharedOutcome = Shared<oneshot::Receiver<Outcome>>;

struct InFlight {
    bytes: u64,
    outcome: SharedOutcome,
}

/// The load that a look-up waits for after a miss in memory.
struct PendingLoad {
    /// The position at which the load begins.
    start: u64,
    outcome: SharedOutcome,
    /// A new load, which is started after the lock is released. `None` if the load was already in
    /// flight.
    new: Option<(Load, oneshot::Sender<Outcome>)>,
}

// === impl Chunked ===

impl Chunked {
    pub(crate) fn count(&self) -> usize {
        (self.range.end - self.range.start).div_ceil(CHUNK_BYTES) as usize
    }

    /// Returns the position at which a chunk begins, or the end of the range for a number beyond
    /// the last chunk.
    fn place(&self, number: usize) -> ObjectPosition {
        let position = self.range.start + number as u64 * CHUNK_BYTES;
        (self.pack, position.min(self.range.end))
    }
}

// === impl Cache ===

impl Cache {
    /// Creates the cache, which keeps the gauge `size` at the total size of the cache's files.
    pub(crate) fn start(
        env: Env,
        store: Arc<dyn Store>,
        options: &CacheOptions,
        size: IntGauge,
    ) -> Arc<Self> {
        let chunks_bytes = options
            .bytes_max
            .clamp(CHUNKS_BYTES.start, CHUNKS_BYTES.end);
        let memory = env.memory();
        let chunks_lease = CacheLease::new(memory, CacheKind::TierChunks, chunks_bytes as usize);
        let parsed_lease = CacheLease::new(memory, CacheKind::TierIndexes, PARSED_BYTES_MAX);

        let download_chunks_max = (memory.bytes_max() as u64 / DOWNLOAD_PART / CHUNK_BYTES)
            .clamp(DOWNLOAD_CHUNKS.start, DOWNLOAD_CHUNKS.end);
        let backlog_bytes_max = (download_chunks_max * CHUNK_BYTES) as usize;

        let state = CacheState {
            chunks: Lru::new(chunks_lease.limit() as u64),
            chunks_lease,
            parsed: Lru::new(parsed_lease.limit() as u64),
            parsed_lease,
            loads: BTreeMap::new(),
            loading_chunks: 0,
            corrupt: BTreeMap::new(),
        };
        Arc::new(Self {
            disk: Disk::start(env.clone(), options, backlog_bytes_max, size),
            env,
            store,
            state: Mutex::new(state),
            downloads: Semaphore::new(download_chunks_max as usize),
            download_chunks_max: download_chunks_max as u32,
        })
    }

    /// Frees the entries for which the node's memory has no room any more.
    pub(crate) fn trim(&self) {
        // The evicted values are freed after the lock is released.
        let _evicted = self.state.lock().trim();
    }

    /// Returns the number of chunks that the cache can hold at present.
    pub(crate) fn room(&self) -> usize {
        let memory = self.state.lock().chunks.capacity();
        usize::try_from(memory.max(self.disk.capacity()) / CHUNK_BYTES).unwrap_or(usize::MAX)
    }

    /// Returns a chunk, together with the later chunks in the same buffer. If the chunk must be
    /// downloaded, the request covers up to `window` chunks.
    pub(crate) async fn chunks(
        self: &Arc<Self>,
        of: &Chunked,
        number: usize,
        window: usize,
    ) -> Result<Bytes, Fault> {
        let place = of.place(number);
        let rest = |start: u64, bytes: &Bytes| {
            let skipped = usize::try_from(place.1 - start).ok()?;
            (skipped < bytes.len()).then(|| bytes.slice(skipped..))
        };
        loop {
            let pending = {
                let mut state = self.state.lock();
                let found = state.chunks.get(place);
                if let Some(bytes) = found.and_then(|(start, bytes)| rest(start, bytes)) {
                    return Ok(bytes);
                }
                let plan = |state: &CacheState| self.plan(state, of, number, window);
                self.join(&mut state, place, plan)?
            };
            let start = pending.start;
            // A load ends at the first corrupt chunk, which says nothing about the later chunks.
            match self.wait(pending).await {
                Ok(checked) => match rest(start, &checked.bytes) {
                    Some(bytes) => return Ok(bytes),
                    None => continue,
                },
                Err(Fault::Corrupt) if start != place.1 => continue,
                Err(fault) => return Err(fault),
            }
        }
    }

    /// Whether a chunk is available without waiting for the store.
    pub(crate) fn has(&self, of: &Chunked, number: usize) -> bool {
        let place = of.place(number);
        self.state.lock().chunks.contains(place) || self.disk.contains(place)
    }

    /// Starts requests of up to `window` chunks for the uncached chunks among `numbers`, as far as
    /// the limit on downloads allows.
    pub(crate) fn read_ahead(self: &Arc<Self>, of: &Chunked, numbers: Range<usize>, window: usize) {
        for number in numbers.start..numbers.end.min(of.count()) {
            let place = of.place(number);
            let pending = {
                let mut state = self.state.lock();
                if self.is_known(&state, place) {
                    continue;
                }
                let left_to_readers = self.download_chunks_max / WAITING_READERS_PART;
                if state.loading_chunks + left_to_readers >= self.download_chunks_max {
                    return;
                }
                let plan = |state: &CacheState| self.plan(state, of, number, window);
                self.join(&mut state, place, plan)
            };
            match pending {
                Ok(pending) => self.spawn(pending.new),
                Err(_) => return,
            }
        }
    }

    /// Notes that a sequential reader has finished the chunks before `number`. Those chunks leave
    /// memory before any chunk that was read ahead.
    pub(crate) fn passed(&self, of: &Chunked, number: usize) {
        self.state.lock().chunks.demote(of.place(number));
    }

    /// Returns a parsed range of an object. `parse` runs off the async workers, verifies the bytes,
    /// and returns the value with the value's size in memory. The object may end before the range
    /// does.
    pub(crate) async fn parsed<T: Send + Sync + 'static>(
        self: &Arc<Self>,
        key: Key,
        range: Range<u64>,
        parse: impl Fn(Bytes) -> Option<(T, usize)> + Send + Sync + 'static,
    ) -> Result<Arc<T>, Fault> {
        let place = (key, range.start);
        let pending = {
            let mut state = self.state.lock();
            if let Some((_, parsed)) = state.parsed.get(place) {
                return parsed.clone().downcast().map_err(|_| Fault::Corrupt);
            }
            self.join(&mut state, place, |_| Load::parsed(key, range, parse))?
        };
        let (parsed, _) = self.wait(pending).await?.parsed.ok_or(Fault::Corrupt)?;
        parsed.downcast().map_err(|_| Fault::Corrupt)
    }

    fn is_known(&self, state: &CacheState, place: ObjectPosition) -> bool {
        state.chunks.contains(place)
            || covering(&state.loads, place, |load| load.bytes).is_some()
            || self.disk.contains(place)
    }

    /// Plans the load of a chunk that is neither in memory nor in flight. The load overlaps no
    /// cached or loading chunk.
    fn plan(&self, state: &CacheState, of: &Chunked, number: usize, window: usize) -> Load {
        let limit = if self.disk.contains(of.place(number)) {
            number + 1
        } else {
            let window_max = REQUEST_CHUNKS_MAX.min(self.download_chunks_max as usize);
            of.count().min(number + window.clamp(1, window_max))
        };
        let known = (number + 1..limit).find(|later| self.is_known(state, of.place(*later)));
        Load::chunks(of, number..known.unwrap_or(limit))
    }

    /// Returns the load that is in flight for `place`, or else registers the load that `plan`
    /// returns.
    fn join(
        &self,
        state: &mut CacheState,
        place: ObjectPosition,
        plan: impl FnOnce(&CacheState) -> Load,
    ) -> Result<PendingLoad, Fault> {
        if let Some((start, load)) = covering(&state.loads, place, |load| load.bytes) {
            return Ok(PendingLoad {
                start: start.1,
                outcome: load.outcome.clone(),
                new: None,
            });
        }

        let corrupt = state.corrupt.get(&place);
        if corrupt.is_some_and(|until| self.env.now() < *until) {
            return Err(Fault::Corrupt);
        }
        if state.loads.len() >= LOADS_MAX {
            return Err(Fault::Unavailable("too many downloads wait".to_owned()));
        }

        let load = plan(state);
        let (sender, outcome) = oneshot::channel();
        let outcome = outcome.shared();
        let in_flight = InFlight {
            bytes: load.bytes(),
            outcome: outcome.clone(),
        };
        state.loading_chunks += load.weight;
        state.loads.insert(place, in_flight);

        Ok(PendingLoad {
            start: place.1,
            outcome,
            new: Some((load, sender)),
        })
    }

    async fn wait(self: &Arc<Self>, pending: PendingLoad) -> Result<VerifiedRange, Fault> {
        self.spawn(pending.new);
        let outcome = pending.outcome.await;
        outcome.unwrap_or_else(|_| Err(Fault::stopping()))
    }

    fn spawn(self: &Arc<Self>, new: Option<(Load, oneshot::Sender<Outcome>)>) {
        let Some((load, sender)) = new else {
            return;
        };
        let cache = self.clone();
        self.env.spawn("tier download", async move {
            let outcome = cache.load(&load).await;
            cache.finish(&load, &outcome);
            // The readers may have gone.
            let _ = sender.send(outcome);
        });
    }

    fn finish(&self, load: &Load, outcome: &Result<VerifiedRange, Fault>) {
        let start = load.start();
        // The evicted values are freed after the lock is released.
        let (_chunks, _parsed, _surplus);
        let mut state = self.state.lock();
        state.loads.remove(&start);
        state.loading_chunks -= load.weight;

        match outcome {
            Ok(VerifiedRange { bytes, parsed }) => {
                let len = bytes.len() as u64;
                if let Some((value, size)) = parsed {
                    let cost = *size as u64 + ITEM_BYTES;
                    _parsed = state.parsed.insert(start, len, cost, value.clone());
                } else {
                    let cost = len + ITEM_BYTES;
                    _chunks = state.chunks.insert(start, len, cost, bytes.clone());
                }
                _surplus = state.trim();
            }
            Err(Fault::Corrupt) => {
                let now = self.env.now();
                state.corrupt.retain(|_, until| now < *until);
                if state.corrupt.len() < LOADS_MAX {
                    state.corrupt.insert(start, now + CORRUPT_MEMORY);
                }
            }
            Err(Fault::Unavailable(_) | Fault::Missing) => {}
        }
    }
}

// === impl CacheState ===

impl CacheState {
    /// Follows the present limits, and charges the node's budget. Returns the evicted values.
    fn trim(&mut self) -> (Vec<Bytes>, Vec<Parsed>) {
        let chunks = self.chunks.resize(self.chunks_lease.limit() as u64);
        self.chunks_lease.set(self.chunks.used() as usize);
        let parsed = self.parsed.resize(self.parsed_lease.limit() as u64);
        self.parsed_lease.set(self.parsed.used() as usize);
        (chunks, parsed)
    }
}

// === impl Fault ===

impl Fault {
    pub(crate) fn stopping() -> Self {
        Self::Unavailable("the node is stopping".to_owned())
    }
}
