//! The store, held against the newest metadata whenever either changes.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use mainstem_env::{Clock as _, Env};
use mainstem_metadata::{
    Command, Image, ManifestRef, PartitionRecord, Topic,
    invariants::{check_tier, check_tier_change},
};
use mainstem_record::{PartitionId, TopicId};
use mainstem_simulation::{HostId, World};
use mainstem_tier::{Entry, Key, Manifest, Store, verify_store};
use prometheus::Registry;

use super::{Counts, DROPS, ORPHANS, SWEEP_INTERVAL};
use crate::{
    cluster::{LOOK, Run, watch::partitions},
    node,
    store::{LATE_MAX, MARKER, SimStore},
};

/// The longest time between two looks. Only a late write or delete takes effect unannounced.
const TICK: Duration = Duration::from_millis(50);
/// Without writes and faults, all uploads, drops and deletions are done within this time.
const SETTLES: Duration = Duration::from_secs(LATE_MAX.as_secs() + 20);
/// How the loss of records that no broker holds is reported.
pub(super) const LOST: &str = "is neither local nor in the store";

/// What a manifest names.
pub(super) struct Listed {
    pub(super) entries: Vec<Entry>,
    /// With its own.
    pub(super) keys: BTreeSet<String>,
}

/// The offsets of partition 0 of a topic, by the newest metadata.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) log_start: i64,
    pub(super) local_start: i64,
    /// The base of the last segment.
    pub(super) sealed_end: i64,
}

pub(super) struct Audit<'a> {
    world: World,
    run: &'a Run,
    store: SimStore,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// The newest that any node has had.
    newest: Option<Arc<Image>>,
    /// The versions of the metadata and of the store at the last look.
    versions: (u64, u64),
    /// Each tiered partition at the last look, and its manifest.
    partitions: BTreeMap<PartitionId, (PartitionRecord, Option<Rc<Listed>>)>,
    /// Every key that the store has had, and every key that a committed manifest has named.
    seen: BTreeSet<String>,
    named: BTreeSet<String>,
    /// When each deleted topic was first missed.
    deleted: BTreeMap<TopicId, Duration>,
    /// The metrics of every incarnation.
    registries: BTreeMap<(HostId, u64), Registry>,
    counts: Counts,
    /// The segment whose copy in the store has rotted.
    rotten: Option<Entry>,
}

/// Loads a committed manifest and its pages.
pub(super) async fn load(store: &(dyn Store + 'static), named: &ManifestRef) -> Listed {
    let key = Key::parse(&named.key).expect("a key");
    let listed = async {
        let manifest = Manifest::load(store, key, Some(u128::from_be_bytes(named.digest))).await?;
        let keys = manifest.keys(store).await?.into_iter().chain([key]);
        Ok::<_, mainstem_tier::ObjectError>(Listed {
            entries: manifest.all_entries(store).await?,
            keys: keys.map(|key| key.to_string()).collect(),
        })
    };
    let listed = listed.await;
    listed.unwrap_or_else(|error| panic!("the committed manifest {key}: {error}"))
}

/// Why a partition has something left to upload or to drop, if it has.
pub(super) fn unsettled(topic: &Topic, record: &PartitionRecord) -> Option<String> {
    if let Some(segment) = record.untiered().next() {
        return Some(format!("{}: not tiered: {segment:?}", topic.name));
    }
    let limit = topic.configs.get("local.retention.bytes")?;
    let limit: u64 = limit.parse().expect("a number");
    // The oldest segment stays as long as less than the limit would be left without it.
    let mut sealed = record.segments.iter().filter(|it| it.end.is_some());
    sealed.next()?;
    let bytes: u64 = sealed.map(|segment| segment.bytes).sum();
    (bytes >= limit).then(|| format!("{}: {bytes} bytes are not dropped", topic.name))
}

// === impl Audit ===

impl<'a> Audit<'a> {
    pub(super) fn new(world: &World, run: &'a Run, store: &SimStore) -> Self {
        Self {
            world: world.clone(),
            run,
            store: store.clone(),
            state: RefCell::default(),
        }
    }

    pub(super) fn count(&self, what: &'static str, more: u64) {
        *self.state.borrow_mut().counts.entry(what).or_default() += more;
    }

    /// The newest metadata that any node has had.
    fn image(&self) -> Arc<Image> {
        let mut state = self.state.borrow_mut();
        let living = self.run.nodes.borrow().living();
        let images = living.iter().map(|(_, _, node)| node.broker.image());
        let newest = images.chain(state.newest.take());
        let newest = newest.max_by_key(|image| image.version);
        state.newest.insert(newest.expect("a node has run")).clone()
    }

    pub(super) fn topic_id(&self, topic: &str) -> TopicId {
        self.image().topic(topic).expect("the topic exists").id
    }

    /// Whether any node, paused ones included, takes the topic to exist.
    pub(super) fn is_known(&self, id: TopicId) -> bool {
        let living = self.run.nodes.borrow().living();
        let images = living.iter().map(|(_, _, node)| node.broker.image());
        let mut images = images.chain([self.image()]);
        images.any(|image| image.topic_by_id(id).is_some())
    }

    pub(super) fn bounds(&self, topic: &str) -> Bounds {
        let image = self.image();
        let record = &image.topic(topic).expect("the topic exists").partitions[0];
        Bounds {
            log_start: record.log_start.0,
            local_start: record.local_start().0,
            sealed_end: record.segments.last().expect("a segment").base.0,
        }
    }

    /// Whether a topic exists, and has a sealed segment.
    pub(super) fn has_sealed(&self, topic: &str) -> bool {
        self.image().topic(topic).is_some() && self.bounds(topic).sealed_end > 0
    }

    /// The first segment that the manifest of a topic names.
    pub(super) fn first_entry(&self, topic: &str) -> Option<Entry> {
        let topic = self.topic_id(topic);
        let state = self.state.borrow();
        let (_, (_, listed)) = state.partitions.iter().find(|(id, _)| id.topic == topic)?;
        listed.as_ref()?.entries.first().copied()
    }

    /// Flips a bit so far into a segment's copy in the store.
    pub(super) fn rot(&self, entry: Entry, at: u64) {
        self.store.rot(&entry.pack.to_string(), entry.position + at);
        self.state.borrow_mut().rotten = Some(entry);
    }

    /// Looks at every change of any node's metadata and at every request that changes the store.
    /// Never returns.
    pub(super) async fn watch(&self) {
        loop {
            self.look().await;
            let living = self.run.nodes.borrow().living();
            let mut waits: Vec<Pin<Box<dyn Future<Output = ()>>>> =
                vec![self.world.clock().sleep(TICK)];
            let mut changes = self.store.changes();
            waits.push(Box::pin(async move {
                changes.changed().await.expect("the store")
            }));
            for (host, life, node) in living {
                let registries = &mut self.state.borrow_mut().registries;
                let known = registries.entry((host, life));
                known.or_insert_with(|| node.registry().clone());
                let mut versions = node.metadata().changes();
                versions.mark_unchanged();
                waits.push(Box::pin(async move {
                    if versions.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }));
            }
            poll_fn(|context| {
                let mut waits = waits.iter_mut();
                if waits.any(|wait| wait.as_mut().poll(context).is_ready()) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        }
    }

    async fn look(&self) {
        let image = self.image();
        let versions = (image.version, self.store.version());
        let before = std::mem::replace(&mut self.state.borrow_mut().versions, versions);
        let has_store_changed = before.1 != versions.1;
        if has_store_changed {
            self.state.borrow_mut().seen.extend(self.store.keys());
        } else if before == versions {
            return;
        }
        let mut gone = std::mem::take(&mut self.state.borrow_mut().partitions);
        for (id, record) in partitions(&image) {
            let topic = image.topic_by_id(id.topic).expect("its topic");
            if !topic.is_tiered() {
                continue;
            }
            let was = gone.remove(&id);
            let listed = match (&was, record.manifest()) {
                (Some((was, listed)), now) if was.manifest() == now => listed.clone(),
                (_, Some(now)) => Some(self.load(now).await),
                (_, None) => None,
            };
            let changed = was.as_ref().is_none_or(|(was, _)| was != record);
            if changed || has_store_changed {
                self.check_history(&topic.name, record, listed.as_deref());
            }
            if let Some((was, _)) = was.filter(|_| changed) {
                let checked = check_tier(record).and_then(|()| check_tier_change(&was, record));
                checked.unwrap_or_else(|broken| panic!("{}: {broken}", topic.name));
                let is_dropped = record.local_start() > was.local_start().max(record.log_start);
                self.count(DROPS, u64::from(is_dropped));
            }
            let partitions = &mut self.state.borrow_mut().partitions;
            partitions.insert(id, (record.clone(), listed));
        }
        let now = self.world.clock().now();
        let deleted = gone.into_keys().map(|id| (id.topic, now));
        self.state.borrow_mut().deleted.extend(deleted);
    }

    async fn load(&self, named: &ManifestRef) -> Rc<Listed> {
        let listed = load(&*self.store.inspector(), named).await;
        let mut state = self.state.borrow_mut();
        state.named.extend(listed.keys.iter().cloned());
        Rc::new(listed)
    }

    /// The store has everything from the log start to the local start, and all that the manifest names.
    fn check_history(&self, name: &str, record: &PartitionRecord, listed: Option<&Listed>) {
        let mut next = record.log_start;
        for entry in listed.iter().flat_map(|listed| &listed.entries) {
            let is_last_copy = entry.base < record.local_start();
            let is_rotten = self.state.borrow().rotten == Some(*entry);
            assert!(
                !(is_rotten && is_last_copy),
                "{name}: the corrupt {entry:?} {LOST}"
            );
            if entry.base <= next {
                next = next.max(entry.end);
            }
        }
        let needed = record.local_start().max(record.tier_end());
        assert!(next >= needed, "{name}: offset {next} {LOST}: {record:?}");
        for key in listed.iter().flat_map(|listed| &listed.keys) {
            let stored = self.store.object(key);
            let stored = stored.unwrap_or_else(|| panic!("{name}: {key} is named, and missing"));
            assert!(!stored.is_corrupt, "{name}: {key} is named, and corrupt");
        }
    }

    /// Waits until everything sealed is tiered, local retention holds, and the store has nothing else.
    pub(super) async fn until_settled(&self) {
        let clock = self.world.clock();
        let began = clock.now();
        loop {
            self.look().await;
            let Some(reason) = self.unsettled() else {
                return;
            };
            assert!(clock.now() - began < SETTLES, "not settled: {reason}");
            clock.sleep(LOOK).await;
        }
    }

    fn unsettled(&self) -> Option<String> {
        let image = self.image();
        let state = self.state.borrow();
        let mut named = BTreeSet::from([MARKER]);
        for (id, (record, listed)) in &state.partitions {
            let topic = image.topic_by_id(id.topic).expect("its topic");
            let reason = unsettled(topic, record).or_else(|| self.dropped_file(*id, record));
            if reason.is_some() {
                return reason;
            }
            let Some(listed) = listed else { continue };
            if let Some(entry) = listed.entries.iter().find(|it| it.end <= record.log_start) {
                return Some(format!("{}: deleted, and named: {entry:?}", topic.name));
            }
            named.extend(listed.keys.iter().map(String::as_str));
        }
        if let Some(id) = image.tier.deleted_topics.get_min() {
            return Some(format!("the deleted topic {id} is not forgotten"));
        }
        let mut unnamed = self.store.keys();
        unnamed.retain(|key| !named.contains(key.as_str()) && !self.is_abandoned(key));
        if !unnamed.is_empty() {
            return Some(format!("no manifest names {unnamed:?}"));
        }
        (!self.store.is_idle()).then(|| "a request is in flight".to_owned())
    }

    /// A file that a broker keeps of a segment that has left the chain.
    fn dropped_file(&self, id: PartitionId, record: &PartitionRecord) -> Option<String> {
        let nodes = self.run.nodes.borrow();
        let disks = nodes.hosts().into_iter();
        let disks = disks.filter_map(|host| Some((host, nodes.disk(host)?)));
        let files = disks.flat_map(|(host, disk)| {
            let paths = disk.files(".log").into_iter();
            paths.map(move |path| format!("{host:?}: {}", path.display()))
        });
        // What was dropped while a broker was down is in its trash, which it empties after a day.
        let topic = format!("/partitions/{}/", id.topic.0);
        let chain: Vec<String> = record
            .segments
            .iter()
            .map(|it| it.id.0.to_string())
            .collect();
        let mut own = files.filter(|file| file.contains(&topic));
        own.find(|file| !chain.iter().any(|segment| file.contains(segment)))
    }

    /// Whether an object of a deleted topic has appeared more than a sweep interval after the deletion.
    /// By then the topic may be forgotten, and objects of unknown topics are never deleted.
    fn is_abandoned(&self, key: &str) -> bool {
        let topic = Key::parse(key).map(|key| key.partition.topic);
        let deleted = topic.and_then(|topic| self.state.borrow().deleted.get(&topic).copied());
        let since = self.store.object(key).map(|stored| stored.since);
        // A clock may run a little fast.
        deleted.is_some_and(|deleted| since > Some(deleted + SWEEP_INTERVAL * 9 / 10))
    }

    /// `tier verify` finds nothing, and nodes have reported damage only after bit rot. Returns what was counted.
    pub(super) async fn finish(&self, env: &Env) -> Counts {
        let mut report = verify_store(env, &*self.store.inspector(), |_| {}).await;
        let report = report.as_mut().expect("the store answers");
        let mut abandoned = self.store.keys();
        abandoned.retain(|key| self.is_abandoned(key));
        // What an abandoned object names, or is named by, was deleted with its topic.
        let prefix_of = |key: &String| Some(Key::topic_prefix(Key::parse(key)?.partition.topic));
        let prefixes: Vec<String> = abandoned.iter().filter_map(prefix_of).collect();
        let counts = |key: &str| !prefixes.iter().any(|prefix| key.starts_with(prefix));
        report.damage.retain(|key, _| counts(key));
        report.orphans.retain(|key| counts(key));
        let is_clean = report.damage.is_empty() && report.orphans.is_empty();
        assert!(is_clean, "{report:?}");
        let state = self.state.take();
        let is_deleted = |key: Key| state.deleted.contains_key(&key.partition.topic);
        let orphans = state.seen.difference(&state.named);
        let orphans = orphans.filter(|key| Key::parse(key).is_some_and(|key| !is_deleted(key)));
        let pages = state.named.iter().filter(|key| key.ends_with(".page"));
        let manifests = state.named.iter().filter(|key| key.ends_with(".manifest"));
        let mut rejected = self.run.nodes.borrow().commands();
        rejected.retain(|command| match command {
            Command::CommitTier { commit } => !state.named.contains(&commit.manifest.key),
            _ => false,
        });
        let mut counts = self.store.counts();
        counts.extend([
            (ORPHANS, orphans.count() as u64),
            (super::COMMITS, manifests.count() as u64),
            (super::STALE_COMMITS, rejected.len() as u64),
            ("pages", pages.count() as u64),
            ("objects abandoned with their topic", abandoned.len() as u64),
        ]);
        let mut reports = 0;
        for (incarnation, registry) in &state.registries {
            let damaged = node::metric(registry, "mainstem_tier_damaged_total");
            assert!(
                damaged == 0.0 || state.rotten.is_some(),
                "{incarnation:?} has reported damage"
            );
            reports += damaged as u64;
            let repacks = node::metric(registry, "mainstem_compaction_repack_segments_total");
            *counts.entry(super::REPACKS).or_default() += repacks as u64;
        }
        assert!(
            reports > 0 || state.rotten.is_none(),
            "no node has reported the bit rot"
        );
        counts.extend(state.counts);
        counts
    }
}
