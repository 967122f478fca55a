//! Reads from the object store: decides when a reader needs the store, and classifies the store's
//! failures.
//!
//! MQTT sessions skip records that fail with [`ReadError::Damaged`], so no other failure may be
//! reported as corruption. An object that is missing, or corrupt in two reads, counts only if a
//! fresh image still names the object. A missing object must also be missing again between two
//! reads of `store.json`, because the whole store may have been unavailable.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{Chunk, DictionarySource, Read, ReadError, SegmentView, Sought, TimeFound};
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord};
use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionId, SegmentId};
use mainstem_tier::{
    CacheOptions, Entry, Failure, Fault, Key, Kind, Store, TierMetrics, Tiered, TimeSearch,
};
use parking_lot::Mutex;
use uuid::Uuid;

use super::Tiering;
use crate::{Isolation, cluster::brokers::is_reachable, tier::Tier};

/// The cache's directory, in the data directory.
const CACHE_DIR: &str = "tier-cache";
/// The minimum timeout of a read from the store. Downloads continue after a timeout, so the next
/// read gets further.
const READ_LIMIT: Duration = Duration::from_secs(2);
/// The timeout of a look-up by time, which not every client repeats.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The maximum number of attempts of a read. A read starts again with a newer manifest, or to
/// confirm that an object is missing.
const ATTEMPTS_MAX: usize = 4;
/// A corrupt object is logged and counted once in this time.
const DAMAGE_MEMORY: Duration = Duration::from_secs(60);
/// The time that readers wait for the leader to replace a corrupt manifest with the copy in the
/// leader's memory.
const MANIFEST_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of corrupt objects that are tracked.
const DAMAGED_MAX: usize = 1024;
/// The segment id in errors of tiered reads. Only the manifest knows the real id.
pub(crate) const UNKNOWN_SEGMENT: SegmentId = SegmentId(Uuid::nil());
/// The error for records that other brokers or the store have, or may have, but have not sent.
pub(crate) const UNANSWERED: ReadError = ReadError::Io(std::io::ErrorKind::NotConnected);

/// A node's reads from the store.
pub(crate) struct StoreReads {
    reader: mainstem_tier::Reader,
    /// The objects that were found corrupt or missing, each with the fault and the time.
    damaged: Mutex<BTreeMap<Key, (Fault, Duration)>>,
}

/// The dictionary of a tiered segment.
struct StoredDictionary {
    tiering: Arc<Tiering>,
    entry: Entry,
}

/// Whether `from` is tiered and lies in a segment that has left the chain.
pub(crate) fn is_only_stored(record: &PartitionRecord, from: Offset) -> bool {
    from < record.tier_end() && from < record.local_start()
}

/// Returns the segment of the chain that holds `from`, or else the first segment after `from`.
pub(crate) fn segment_at(record: &PartitionRecord, from: Offset) -> Option<&SegmentRecord> {
    // Most readers are near the end.
    let newest_first = record.segments.iter().rev();
    newest_first
        .take_while(|segment| segment.end.is_none_or(|end| from < end))
        .last()
}

// === impl StoreReads ===

impl StoreReads {
    pub(crate) fn start(
        env: &Env,
        config: &Config,
        store: Arc<dyn Store>,
        metrics: &TierMetrics,
    ) -> Self {
        let cache = CacheOptions {
            dir: config.data_dir.join(CACHE_DIR),
            bytes_max: config.tier.cache_bytes,
            // The cache stops well above the free space at which appends are rejected.
            free_bytes_min: config.storage.low_space_bytes.saturating_mul(4),
        };
        let size = metrics.cache_bytes.clone();
        Self {
            reader: mainstem_tier::Reader::start(env.clone(), store, &cache, size),
            damaged: Mutex::default(),
        }
    }

    /// Frees the part of the cache for which the node's memory has no room any more.
    pub(super) fn trim_cache(&self) {
        self.reader.trim_cache();
    }

    /// Whether exactly this fault is confirmed. The fault must match, because a corrupt pack may
    /// also seem missing in an outage.
    fn is_confirmed(&self, failure: &Failure, now: Duration) -> bool {
        let damaged = self.damaged.lock();
        let found = damaged.get(&failure.key);
        found.is_some_and(|(fault, at)| *fault == failure.fault && now < *at + DAMAGE_MEMORY)
    }

    /// Whether `key` is a manifest that may still be replaced. A session that skipped the
    /// manifest's records would lose all tiered history.
    fn awaits_repair(&self, key: Key, now: Duration) -> bool {
        let confirmed = self.damaged.lock().get(&key).map(|(_, at)| *at);
        key.kind == Kind::Manifest && confirmed.is_none_or(|at| now < at + MANIFEST_GRACE)
    }

    fn confirm(&self, failure: &Failure, now: Duration) {
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, (_, at)| now < *at + DAMAGE_MEMORY);
        if damaged.len() >= DAMAGED_MAX {
            damaged.pop_first();
        }
        damaged.insert(failure.key, (failure.fault.clone(), now));
    }
}

// === impl StoredDictionary ===

impl DictionarySource for StoredDictionary {
    fn id(&self) -> u64 {
        self.entry.dictionary.digest as u64
    }

    fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Option<Bytes>, ReadError>> {
        Box::pin(async move {
            let reading = self
                .tiering
                .store_reader()?
                .read_dictionary(&self.entry, range);
            self.tiering.try_store(reading).await
        })
    }
}

// === impl Tiering ===

impl Tiering {
    /// Whether `from` is tiered and no other live broker holds the segment.
    pub(crate) fn is_left_to_store(&self, id: PartitionId, from: Offset) -> bool {
        let image = self.node.image();
        let Some(record) = image
            .partition(id)
            .filter(|record| from < record.tier_end())
        else {
            return false;
        };
        let mut others = holders(&image, record, from).filter(|node| *node != self.node.node_id());
        !others.any(|node| is_reachable(&image, node))
    }

    /// Whether a read from `from` on is expected to go to the store, and so may have to wait.
    pub fn needs_store(&self, id: PartitionId, from: Offset) -> bool {
        let image = self.node.image();
        let record = image
            .partition(id)
            .filter(|record| from < record.tier_end());
        record.is_some_and(|record| {
            !holders(&image, record, from).any(|node| is_reachable(&image, node))
        })
    }

    /// Returns the time that a Fetch waits for the store.
    pub(crate) fn store_wait(&self) -> Duration {
        let configured = self.node.config.tier.fetch_wait_ms_max;
        Duration::from_millis(self.node.in_force("remote.fetch.max.wait.ms", configured))
    }

    /// Like `Routing::read_replica_isolated`, but reads from the store. Tiered records are below
    /// the last stable offset, and the segment's index lists all aborted transactions.
    ///
    /// # Errors
    /// [`ReadError::Io`] while the store fails; [`ReadError::Damaged`], [`ReadError::OutOfRange`],
    /// [`ReadError::Removed`].
    pub(crate) async fn read_stored(
        &self,
        id: PartitionId,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let found = self.read_pack(id, read, isolation).await;
        found.map_err(|error| self.unless_held(id, error))
    }

    /// Like [`Self::read_stored`], but reports corruption even if other brokers hold the segment.
    pub(crate) async fn read_pack(
        &self,
        id: PartitionId,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let reader = self.store_reader()?;
        let ask = |tiered| async move { reader.read(&tiered, read).await };
        let chunk = self
            .ask_store(id, read.from, self.read_limit(), ask)
            .await?;
        Ok(isolation.restrict(chunk))
    }

    /// Returns the tiered segment that holds `from`, or else the first one after `from`. Returns
    /// `None` if there is none, or if the manifest is missing or corrupt. A plain read then
    /// diagnoses the fault.
    pub(crate) async fn stored_view(
        self: &Arc<Self>,
        id: PartitionId,
        from: Offset,
    ) -> Result<Option<SegmentView>, ReadError> {
        let reader = self.store_reader()?;
        let tiered = self.tiered(id, from)?;
        let entry = self.try_store(reader.entry_at(&tiered, from)).await?;
        Ok(entry.flatten().map(|entry| {
            let dictionary = entry.dictionary_range().map(|_| {
                let tiering = self.clone();
                Box::new(StoredDictionary { tiering, entry }) as Box<dyn DictionarySource>
            });
            SegmentView::elsewhere(id, entry.id, entry.base..entry.end, dictionary)
        }))
    }

    /// Looks for a tiered record by timestamp. See [`mainstem_tier::Reader::find`].
    pub(crate) async fn find_stored(
        &self,
        id: PartitionId,
        offsets: Range<Offset>,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let reader = self.store_reader()?;
        let from = offsets.start;
        let search = &TimeSearch {
            sought,
            offsets,
            decompressed_bytes_max: self.node.config.storage.decompressed_batch_bytes_max,
        };
        let ask = |tiered| async move { reader.find(&tiered, search).await };
        let found = self.ask_store(id, from, TIME_LIMIT, ask).await;
        found.map_err(|error| self.unless_held(id, error))
    }

    /// Calls [`mainstem_tier::Reader::locate`], and waits no longer than a Fetch does.
    pub(crate) async fn locate_stored(
        &self,
        id: PartitionId,
        offset: Offset,
    ) -> Result<Option<(Offset, LeaderEpoch)>, ReadError> {
        let reader = self.store_reader()?;
        let ask = |tiered| async move { reader.locate(&tiered, offset).await };
        self.ask_store(id, offset, self.store_wait(), ask).await
    }

    fn read_limit(&self) -> Duration {
        READ_LIMIT.max(self.store_wait().saturating_mul(2))
    }

    fn store_reader(&self) -> Result<&mainstem_tier::Reader, ReadError> {
        Ok(&self.tier().ok_or(UNANSWERED)?.reads.reader)
    }

    /// Returns the manifest for a read from `from` on. Fails if the store cannot be used.
    fn tiered(&self, id: PartitionId, from: Offset) -> Result<Tiered, ReadError> {
        let image = self.node.image();
        let record = image.partition(id).ok_or(ReadError::Removed)?;
        let log_start = record.log_start;
        let end = record.tier_end();
        if from < log_start {
            let log_end = end.max(log_start);
            return Err(ReadError::OutOfRange { log_start, log_end });
        }

        let is_up = self.tier().is_some_and(|tier| tier.store().is_ok());
        if !is_up || from >= end {
            return Err(UNANSWERED);
        }

        let manifest = record.manifest().ok_or(UNANSWERED)?;
        Ok(Tiered {
            manifest: Key::parse(&manifest.key).ok_or(UNANSWERED)?,
            digest: u128::from_be_bytes(manifest.digest),
            end,
        })
    }

    /// Makes one attempt. Returns `None` if an object is missing or corrupt.
    async fn try_store<T>(
        &self,
        asking: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Option<T>, ReadError> {
        let answer = self
            .node
            .env
            .timeout(self.read_limit(), Box::pin(asking))
            .await;
        match answer.map_err(|_| UNANSWERED)? {
            Err(failure) if matches!(failure.fault, Fault::Unavailable(_)) => Err(UNANSWERED),
            answer => Ok(answer.ok()),
        }
    }

    /// Runs `ask` with the current manifest, and repeats the call if that is needed to classify a
    /// failure.
    async fn ask_store<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        id: PartitionId,
        from: Offset,
        limit: Duration,
        ask: impl Fn(Tiered) -> F,
    ) -> Result<T, ReadError> {
        let tier = self.tier().ok_or(UNANSWERED)?;
        let attempts = async {
            let mut missing = None;
            for _ in 0..ATTEMPTS_MAX {
                let tiered = self.tiered(id, from)?;
                let failure = match ask(tiered).await {
                    Ok(answer) => return Ok(answer),
                    Err(failure) => failure,
                };

                if let Fault::Unavailable(error) = &failure.fault {
                    tracing::debug!(key = %failure.key, error, "failed to read from the store");
                    break;
                }

                self.node.metadata.barrier().await.map_err(|_| UNANSWERED)?;
                if self.tiered(id, from)? != tiered {
                    continue;
                }

                if !tier.reads.is_confirmed(&failure, self.node.env.now()) {
                    if failure.fault == Fault::Missing {
                        tier.check().await.map_err(|_| UNANSWERED)?;
                        if missing.replace(failure.key) != Some(failure.key) {
                            continue;
                        }
                    }
                    self.report_damage(tier, id, &failure);
                }

                if tier.reads.awaits_repair(failure.key, self.node.env.now()) {
                    break;
                }
                return Err(self.damage_at(id, from, failure.end));
            }
            Err(UNANSWERED)
        };

        let answer = self.node.env.timeout(limit, Box::pin(attempts)).await;
        answer.unwrap_or(Err(UNANSWERED))
    }

    fn report_damage(&self, tier: &Tier, id: PartitionId, failure: &Failure) {
        tier.reads.confirm(failure, self.node.env.now());
        tier.metrics.damaged.inc();
        self.report_tier_damage(failure.key);
        tracing::error!(
            partition = %self.node.partition_name(id), key = %failure.key, error = %failure.fault,
            "failed to read tiered records"
        );
    }

    /// Converts corruption in the store to [`UNANSWERED`] while another broker may still have the
    /// records.
    pub(crate) fn unless_held(&self, id: PartitionId, error: ReadError) -> ReadError {
        let image = self.node.image();
        if let ReadError::Damaged { base, .. } = error
            && let Some(record) = image.partition(id)
            && holders(&image, record, base).any(|node| node != self.node.node_id())
        {
            return UNANSWERED;
        }
        error
    }

    /// Builds the error for the records from `from` up to `end` that are corrupt in the store. The
    /// range ends where a broker may have the records.
    fn damage_at(&self, id: PartitionId, from: Offset, end: Offset) -> ReadError {
        let image = self.node.image();
        let Some(record) = image.partition(id) else {
            return ReadError::Removed;
        };
        let bound = if is_only_stored(record, from) {
            Some(record.local_start())
        } else {
            segment_at(record, from).and_then(|segment| segment.end)
        };
        ReadError::Damaged {
            segment: UNKNOWN_SEGMENT,
            base: from,
            end: end.min(bound.unwrap_or(end)).max(from.next()),
        }
    }
}

/// Returns the brokers, live or not, that have a complete copy of the sealed segment at `from`.
pub(crate) fn holders<'a>(
    image: &'a Image,
    record: &'a PartitionRecord,
    from: Offset,
) -> impl Iterator<Item = BrokerId> + 'a {
    let segment = (from >= record.local_start()).then(|| segment_at(record, from));
    let complete = segment
        .flatten()
        .into_iter()
        .flat_map(|segment| &segment.complete);
    let members = complete.map(|copy| copy.member());
    members
        .filter(|member| image.is_current(*member))
        .map(|member| member.broker)
}
