//! A manifest against a plain list of its entries, and the helpers of other tests of the formats.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_env::MemFs;
use mainstem_record::{PartitionIndex, SegmentId, TopicId};
use proptest::{prelude::*, sample::Index};
use uuid::Uuid;

use super::*;
use crate::DirectoryStore;

pub(crate) const PARTITION: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(7)),
    index: PartitionIndex(3),
};

pub(crate) fn run<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(test)
}

/// An empty store in memory.
pub(crate) fn memory_store() -> (Env, Arc<dyn Store>) {
    let env = Env::real().with_fs(Arc::new(MemFs::new()));
    env.fs.create_dir_all(Path::new("/store")).unwrap();
    let store = DirectoryStore::new(env.clone(), Path::new("/store"));
    (env, Arc::new(store))
}

pub(crate) fn key(seq: u64, kind: Kind) -> Key {
    Key {
        partition: PARTITION,
        seq,
        id: Uuid::from_u128(u128::from(seq)),
        kind,
    }
}

pub(crate) fn description() -> TopicDescription {
    TopicDescription {
        name: "orders".to_owned(),
        partitions: 4,
        replication_factor: 3,
        configs: [("retention.ms".to_owned(), "-1".to_owned())].into(),
        details: "{}".to_owned(),
    }
}

/// An entry of ten offsets.
pub(crate) fn entry(pack: Key, base: Offset, timestamp: i64) -> Entry {
    Entry {
        id: SegmentId(Uuid::from_u128(base.0 as u128)),
        base,
        end: base.plus(10),
        epoch: LeaderEpoch(1),
        max_timestamp: TimestampMs(timestamp),
        newest_ms: timestamp,
        pack,
        position: 0,
        bytes: 100 + timestamp.unsigned_abs(),
        digest: 1,
        index: Part::of(b"index"),
        dictionary: Part::of(b""),
    }
}

/// Counts the pages that are loaded.
struct Counting(Arc<dyn Store>, AtomicUsize);

impl PageSource for Counting {
    type Error = ObjectError;

    async fn page(&self, summary: &PageSummary) -> Result<Arc<[Entry]>, ObjectError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.page(summary).await
    }
}

#[derive(Clone, Debug)]
enum Change {
    /// Each segment's highest timestamp, and whether a lossy seal precedes it.
    Append(Vec<(i64, bool)>),
    Trim(Index, i64),
    Truncate(Index),
}

fn change() -> impl Strategy<Value = Change> {
    let segment = (-1..2000i64, prop::bool::weighted(0.02));
    prop_oneof![
        4 => prop::collection::vec(segment, 0..600).prop_map(Change::Append),
        1 => (any::<Index>(), 0..12i64).prop_map(|(at, inside)| Change::Trim(at, inside)),
        1 => any::<Index>().prop_map(Change::Truncate),
    ]
}

fn base_at(model: &[Entry], at: Index) -> Offset {
    let entry = model.get(at.index(model.len() + 1));
    entry.map_or(Offset::ZERO, |entry| entry.base)
}

async fn apply(
    manifest: &mut Manifest,
    model: &mut Vec<Entry>,
    pack: Key,
    change: Change,
    pages: &Counting,
) {
    match change {
        Change::Append(segments) => {
            let (mut end, known) = (manifest.end().max(manifest.log_start()), model.len());
            for (timestamp, is_lossy) in segments {
                model.push(entry(pack, end.plus(i64::from(is_lossy) << 32), timestamp));
                end = model[model.len() - 1].end;
            }
            manifest
                .append(&model[known..], end, LeaderEpoch(1))
                .unwrap();
        }
        Change::Trim(at, inside) => {
            let start = base_at(model, at).plus(inside);
            manifest.trim(start, pages).await.unwrap();
            model.retain(|entry| entry.end > start);
        }
        Change::Truncate(at) => {
            let end = base_at(model, at);
            manifest.truncate(end, pages).await.unwrap();
            model.retain(|entry| entry.end <= end);
        }
    }
}

async fn check_searches(
    manifest: &Manifest,
    model: &[Entry],
    (from, at_least): (Offset, TimestampMs),
    pages: &Counting,
) {
    let later = || model.iter().copied().filter(|entry| entry.end > from);
    pages.1.store(0, Ordering::Relaxed);
    assert_eq!(manifest.at(from, pages).await, Ok(later().next()));
    assert!(pages.1.swap(0, Ordering::Relaxed) <= 1);
    let new_enough = later().find(|entry| entry.max_timestamp >= at_least);
    assert_eq!(
        manifest.at_time(at_least, from, pages).await,
        Ok(new_enough)
    );
    assert!(pages.1.load(Ordering::Relaxed) <= 2);
    let whole = later().filter(|entry| entry.base >= from);
    let best = whole.rev().max_by_key(|entry| entry.max_timestamp);
    let partial = later().next().filter(|entry| {
        entry.base < from && best.is_none_or(|best| entry.max_timestamp >= best.max_timestamp)
    });
    let expected: Vec<Entry> = partial.into_iter().chain(best).collect();
    assert_eq!(manifest.highest(from, pages).await, Ok(expected));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn manifest_with_its_pages_is_the_list_of_its_entries(
        changes in prop::collection::vec(change(), 1..8),
        searches in prop::collection::vec((any::<Index>(), -1..12i64, 1900..2001i64), 6),
    ) {
        run(async {
            let (env, store) = memory_store();
            let pages = Counting(store.clone(), AtomicUsize::new(0));
            let (mut manifest, mut model) = (Manifest::new(PARTITION, description()), Vec::new());
            for (seq, change) in (1..).zip(changes) {
                apply(&mut manifest, &mut model, key(seq, Kind::Pack), change, &pages).await;
                let written = manifest.write(&env, &*store, seq, Origin::default()).await.unwrap();
                let loaded = Manifest::load(&*store, written.key, Some(written.digest)).await;
                assert_eq!(loaded.as_ref(), Ok(&manifest));
                assert!(manifest.entries().len() <= PAGE_ENTRIES);
                assert_eq!(manifest.all_entries(&pages).await.as_ref(), Ok(&model));
                assert_eq!(manifest.segments(), model.len() as u64);
                assert_eq!(manifest.bytes(), model.iter().map(|it| it.bytes).sum::<u64>());
                let paged = manifest.pages().iter().map(|page| page.key);
                let named = model.iter().map(|entry| entry.pack).chain(paged).collect();
                assert_eq!(manifest.keys(&pages).await, Ok(named));
            }
            for (at, inside, at_least) in searches {
                let sought = (base_at(&model, at).plus(inside), TimestampMs(at_least));
                check_searches(&manifest, &model, sought, &pages).await;
            }
        });
    }
}

#[test]
fn every_changed_bit_every_cut_and_another_key_are_detected() {
    let own = key(2, Kind::Manifest);
    let mut manifest = Manifest::new(PARTITION, description());
    let entries = [entry(key(1, Kind::Pack), Offset(5), 9)];
    manifest
        .append(&entries, Offset(15), LeaderEpoch(1))
        .unwrap();
    let bytes = manifest.encode(own);
    assert_eq!(Manifest::decode(own, &bytes, None), Ok(manifest));
    for at in 0..bytes.len() {
        assert!(Manifest::decode(own, &bytes[..at], None).is_err());
        let mut changed = bytes.to_vec();
        changed[at] ^= 1 << (at % 8);
        assert_eq!(Manifest::decode(own, &changed, None), Err(Flaw::Checksum));
    }
    assert_eq!(Manifest::decode(own, &bytes, Some(0)), Err(Flaw::Digest));
    let copied = key(3, Kind::Manifest);
    assert_eq!(Manifest::decode(copied, &bytes, None), Err(Flaw::Malformed));
}

#[test]
fn entries_that_overlap_the_end_change_nothing() {
    let mut manifest = Manifest::new(PARTITION, description());
    manifest.append(&[], Offset(10), LeaderEpoch(1)).unwrap();
    let before = manifest.clone();
    let entries = [entry(key(1, Kind::Pack), Offset(9), 0)];
    let (expected, found) = (Offset(10), Offset(9));
    let appended = manifest.append(&entries, Offset(19), LeaderEpoch(2));
    assert_eq!(appended, Err(Overlap { expected, found }));
    assert_eq!(manifest, before);
}

/// Stores outlive clusters, so the bytes change only with the version.
#[test]
fn stored_form_is_pinned() {
    let entries = [entry(key(1, Kind::Pack), Offset(5), 9)];
    let mut manifest = Manifest::new(PARTITION, description());
    let page = page::encode(&entries);
    manifest.pages.extend(PageSummary::of(
        key(1, Kind::Page),
        Part::of(&page),
        &entries,
    ));
    let objects = [
        entries[0].header(),
        page,
        manifest.encode(key(2, Kind::Manifest)),
    ];
    let pinned = objects.map(|bytes| (bytes.len(), crc32c::crc32c(&bytes[..bytes.len() - 4])));
    assert_eq!(
        pinned,
        [(188, 0x3496a99e), (192, 0x0ae40901), (280, 0x17e4552e)]
    );
}
