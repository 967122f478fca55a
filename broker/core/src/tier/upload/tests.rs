//! The uploader over a real log, metadata in memory and a scripted store.

mod reads;
mod selecting;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env, MemFs};
use mainstem_log::Partition;
use mainstem_metadata::{
    Command, CommitTier, ManifestRef, PartitionRecord, TierChange, TopicOrigin,
};
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use mainstem_tier::{
    DirectoryStore, Entry, Key, Kind, Manifest, Origin, Page, Store, StoreError, Upload,
    verify_pack,
};
use parking_lot::Mutex;

use super::LocalReader;
use crate::{
    core::{
        Core,
        tests::{active, put, start_with},
    },
    topics::{NewTopic, Replicas},
};

const LIMIT: Duration = Duration::from_secs(60);

/// A store in memory with faults that a test switches on.
struct Scripted {
    env: Env,
    inner: DirectoryStore,
    /// Objects of this kind are read with one bit flipped.
    flips: Mutex<Option<Kind>>,
    flipped: AtomicUsize,
    /// The next read of a manifest waits until `held` is cleared.
    holds: AtomicBool,
    held: Mutex<Option<Key>>,
    rejects_deletes: AtomicBool,
    rejected: AtomicUsize,
    /// From the next read of a pack on, so many reads find nothing, as if the store were away.
    vanishes: Mutex<(usize, bool)>,
}

struct Rig {
    core: Arc<Core>,
    store: Arc<Scripted>,
    id: PartitionId,
    partition: Partition,
}

/// Needs a partition from a fixed offset on.
struct NeedsFrom(Mutex<Offset>);

impl LocalReader for NeedsFrom {
    fn needs_from(&self, _: PartitionId, _: Offset) -> Option<Offset> {
        Some(*self.0.lock())
    }
}

async fn until(env: &Env, what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = env.now() + LIMIT;
    while !condition().await {
        assert!(env.now() < deadline, "timed out: {what}");
        env.sleep(Duration::from_millis(2)).await;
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
            {
                let (left, has_begun) = &mut *self.vanishes.lock();
                *has_begun |= key.ends_with(".pack");
                if *has_begun && *left > 0 {
                    *left -= 1;
                    return Err(StoreError::NotFound);
                }
            }
            let mut bytes = self.inner.get(key, range).await?.to_vec();
            let kind = Key::parse(key).map(|key| key.kind);
            if kind == Some(Kind::Manifest) && self.holds.swap(false, SeqCst) {
                *self.held.lock() = Key::parse(key);
                while self.held.lock().is_some() {
                    self.env.sleep(Duration::from_millis(2)).await;
                }
            }
            if kind.is_some() && kind == *self.flips.lock() {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                self.flipped.fetch_add(1, SeqCst);
            }
            Ok(bytes.into())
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
        if !self.rejects_deletes.load(SeqCst) {
            return self.inner.delete(key);
        }
        self.rejected.fetch_add(1, SeqCst);
        Box::pin(async { Err(StoreError::Unavailable("access denied".to_owned())) })
    }
}

impl Rig {
    /// A tiered topic that MQTT has created, with its first manifest. The MQTT disk budget is 0.
    async fn start(local_bytes: i64, sweep_interval_ms: u64) -> Self {
        let env = Env::real().with_fs(Arc::new(MemFs::new()));
        let root = Path::new("/store");
        env.fs.create_dir_all(root).expect("the root");
        let store = Arc::new(Scripted {
            inner: DirectoryStore::new(env.clone(), root),
            env,
            flips: Mutex::default(),
            flipped: AtomicUsize::default(),
            holds: AtomicBool::default(),
            held: Mutex::default(),
            rejects_deletes: AtomicBool::default(),
            rejected: AtomicUsize::default(),
            vanishes: Mutex::default(),
        });
        let mut config = Config::default();
        config.tier.enable = true;
        config.tier.task_interval_ms = 20;
        config.tier.retry_backoff_ms_max = 20;
        config.tier.pack_wait_ms = 0;
        config.tier.sweep_interval_ms = sweep_interval_ms;
        config.mqtt.created_topics_disk_percent = 0;
        config.mqtt.created_topic_retention_ms = -1;
        let (core, ..) = start_with(config, Some(store.clone()), 1 << 20).await;
        super::start(&core.tiering).expect("metrics");
        let local_bytes = local_bytes.to_string();
        let configs = [
            ("remote.storage.enable", "true"),
            ("retention.ms", "-1"),
            ("local.retention.bytes", &local_bytes),
            ("file.delete.delay.ms", "0"),
        ];
        let new = NewTopic {
            name: "tiered".to_owned(),
            partitions: 1,
            replicas: Replicas::Default,
            origin: TopicOrigin::Mqtt,
            configs: BTreeMap::from(configs.map(|(k, v)| (k.to_owned(), v.to_owned()))),
        };
        let topic = core
            .topic_admin
            .ensure_topic(new)
            .await
            .expect("a topic")
            .id;
        let index = PartitionIndex(0);
        let id = PartitionId { topic, index };
        let partition = core.partitions.partition(id).expect("open");
        let rig = Self {
            core,
            store,
            id,
            partition,
        };
        rig.until("a manifest", |it| it.manifest().is_some()).await;
        rig
    }

    fn record(&self) -> Arc<PartitionRecord> {
        self.core.image().partition(self.id).expect("known").clone()
    }

    async fn until(&self, what: &str, condition: impl Fn(&PartitionRecord) -> bool) {
        until(&self.core.env, what, async || condition(&self.record())).await;
    }

    /// Seals a segment of one record.
    async fn seal(&self) {
        put(&self.partition).await;
        let segment = active(&self.core, self.id);
        self.core
            .partitions
            .roll(self.id, segment)
            .await
            .expect("rolled");
    }

    async fn manifest(&self) -> Option<(Key, Manifest)> {
        let key = Key::parse(&self.record().manifest()?.key)?;
        Some((
            key,
            Manifest::load(&self.store.inner, key, None).await.ok()?,
        ))
    }

    /// Waits until the store has exactly what the manifest names, and returns its verified entries.
    async fn settled(&self) -> Vec<Entry> {
        let store: &dyn Store = &self.store.inner;
        let mut entries = Vec::new();
        let is_clean = async || {
            let Some((key, manifest)) = self.manifest().await else {
                return false;
            };
            let mut named = manifest.keys(store).await.expect("no pages");
            named.insert(key);
            let listed = store.list(Key::TOPICS_PREFIX, None).await.expect("listed");
            entries = manifest.entries().to_vec();
            let is_named = |key: &str| Key::parse(key).is_some_and(|key| named.contains(&key));
            listed.objects.len() == named.len() && listed.objects.iter().all(|it| is_named(&it.key))
        };
        until(&self.core.env, "no orphan is left", is_clean).await;
        let verified = verify_pack(&self.core.env, store, &entries).await;
        verified.expect("intact");
        entries
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_bytes_read_back_are_never_committed() {
    for kind in [Kind::Pack, Kind::Manifest] {
        let rig = Rig::start(0, u64::from(u32::MAX)).await;
        *rig.store.flips.lock() = Some(kind);
        rig.seal().await;
        let is_reported = async || !rig.core.degraded().is_empty();
        until(&rig.core.env, "degraded", is_reported).await;
        assert!(rig.store.flipped.load(SeqCst) >= 3);
        assert_eq!(rig.record().tier_end(), Offset(0));
        assert_eq!(rig.record().local_start(), Offset(0));

        *rig.store.flips.lock() = None;
        rig.until("dropped", |it| it.local_start() == Offset(1))
            .await;
        assert_eq!(rig.settled().await.len(), 1);
        let is_healthy = async || rig.core.degraded().is_empty();
        until(&rig.core.env, "no longer degraded", is_healthy).await;
        rig.core.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploader_that_was_overtaken_is_rejected_and_deletes_nothing_named() {
    let rig = Rig::start(-1, u64::from(u32::MAX)).await;
    let (core, env) = (&rig.core, &rig.core.env);
    rig.seal().await;
    rig.until("tiered", |it| it.tier_end() == Offset(1)).await;
    let first = rig.settled().await;
    rig.store.holds.store(true, SeqCst);
    rig.seal().await;
    until(env, "paused", async || rig.store.held.lock().is_some()).await;

    // What another leader would do meanwhile.
    let (_, mut manifest) = rig.manifest().await.expect("the manifest");
    let seq = rig.record().tier_seq() + 1;
    let written = manifest.write(env, &rig.store.inner, seq, Origin::default());
    let written = written.await.expect("written");
    let commit = CommitTier {
        partition: rig.id,
        leader: core.me(),
        seq,
        manifest: ManifestRef {
            key: written.key.to_string(),
            digest: written.digest.to_be_bytes(),
        },
        bytes: manifest.bytes(),
        max_timestamp: manifest.newest(),
        change: TierChange::Keep,
    };
    let committed = core.metadata.propose(Command::CommitTier { commit }).await;
    committed.expect("committed");
    let stale = rig.store.held.lock().take().expect("its manifest");
    assert_eq!(stale.seq, seq);

    rig.until("tiered", |it| it.tier_end() == Offset(2)).await;
    let entries = rig.settled().await;
    assert_eq!(entries[0], first[0]);
    assert!(entries[1].pack.seq > seq, "the stale pack is not used");
    core.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reported_pack_is_replaced_and_kept_until_then() {
    let rig = Rig::start(-1, 20).await;
    for end in 1..=3 {
        rig.seal().await;
        rig.until("tiered", |it| it.tier_end() == Offset(end)).await;
    }
    let before = rig.settled().await;
    *rig.store.flips.lock() = Some(Kind::Pack);
    rig.core.tiering.report_tier_damage(before[1].pack);
    rig.until("taken back", |it| it.tier_end() == Offset(1))
        .await;
    let has_retried = async || rig.store.flipped.load(SeqCst) >= 5;
    until(&rig.core.env, "several attempts", has_retried).await;
    let verified = verify_pack(&rig.core.env, &rig.store.inner, &before).await;
    verified.expect("the old packs are still there");

    *rig.store.flips.lock() = None;
    rig.until("tiered", |it| it.tier_end() == Offset(3)).await;
    let after = rig.settled().await;
    assert_eq!((after.len(), after[0]), (3, before[0]));
    assert_ne!(after[1].pack, before[1].pack);
    rig.core.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trim_releases_objects_without_a_sweep_and_rejected_deletes_stop_no_upload() {
    let rig = Rig::start(0, u64::from(u32::MAX)).await;
    rig.store.rejects_deletes.store(true, SeqCst);
    for end in 1..=3 {
        rig.seal().await;
        rig.until("dropped", |it| it.local_start() == Offset(end))
            .await;
    }
    let (partition, log_start) = (rig.id, Offset(2));
    let command = Command::SetLogStart {
        partition,
        log_start,
    };
    let seq = rig.record().tier_seq();
    rig.core.metadata.propose(command).await.expect("applied");
    rig.until("trimmed", |it| it.tier_seq() > seq).await;
    rig.store.rejects_deletes.store(false, SeqCst);
    let bases: Vec<_> = rig.settled().await.iter().map(|it| it.base).collect();
    assert_eq!(bases, [log_start]);
    rig.core.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mqtt_budget_drops_only_what_is_tiered_and_not_needed_for_retained_messages() {
    let rig = Rig::start(-1, 1000).await;
    let reader = Arc::new(NeedsFrom(Mutex::new(Offset(1))));
    let weak = Arc::downgrade(&reader);
    let tier = rig.core.tiering.tier().expect("enabled");
    tier.uploads.set_local_reader(weak);
    *rig.store.flips.lock() = Some(Kind::Pack);
    rig.seal().await;
    put(&rig.partition).await;
    let share = crate::partition::maintenance::disk_share::DiskShare::register(&rig.core.registry);
    share
        .expect("a new metric")
        .enforce(&rig.core.maintenance)
        .await;
    rig.until("sealed for it", |it| it.segments.len() == 3)
        .await;
    assert_eq!(rig.record().local_start(), Offset(0));

    *rig.store.flips.lock() = None;
    rig.until("dropped", |it| {
        it.tier_end() == Offset(2) && it.local_start() > Offset(0)
    })
    .await;
    rig.settled().await;
    assert_eq!(rig.record().local_start(), Offset(1));
    *reader.0.lock() = Offset(2);
    rig.until("dropped", |it| it.local_start() == Offset(2))
        .await;
    assert_eq!(rig.record().log_start, Offset(0));
    rig.core.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_topic_is_forgotten_only_once_its_prefix_is_empty() {
    let rig = Rig::start(0, 20).await;
    let (core, store) = (&rig.core, &rig.store);
    rig.seal().await;
    rig.until("tiered", |it| it.tier_end() == Offset(1)).await;
    rig.settled().await;
    store.rejects_deletes.store(true, SeqCst);
    let id = rig.id.topic;
    let deleted = core.metadata.propose(Command::DeleteTopic { id }).await;
    deleted.expect("deleted");
    let has_retried = async || store.rejected.load(SeqCst) >= 5;
    until(&core.env, "several attempts", has_retried).await;
    assert!(core.image().tier.deleted_topics.contains(&id));

    store.rejects_deletes.store(false, SeqCst);
    let is_forgotten = async || core.image().tier.deleted_topics.is_empty();
    until(&core.env, "forgotten", is_forgotten).await;
    let listed = store.list(Key::TOPICS_PREFIX, None).await.expect("listed");
    assert_eq!(listed.objects, []);
    core.close().await;
}
