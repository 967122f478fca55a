//! Packs of made-up segments: their check, and what a restore and `tier verify` make of a store.

use mainstem_env::Env;
use mainstem_log::SegmentHasher;
use mainstem_record::{LeaderEpoch, Offset};
use proptest::{prelude::*, sample::Index};

use super::*;
use crate::{
    Manifest, Marker, Origin, PAGE_ENTRIES, Part, Recovered, list_partitions,
    manifest::tests::{PARTITION, description, entry, key, memory_store, run},
    recover_partition, verify_store,
};

/// The pack of commit `seq` with segments of these sizes from `base` on.
fn pack(seq: u64, base: Offset, sizes: &[usize]) -> (Vec<Entry>, Vec<u8>) {
    let (mut entries, mut bytes) = (Vec::new(), Vec::new());
    for (number, size) in (0..).zip(sizes) {
        let (batches, mut hasher) = (vec![number as u8; *size], SegmentHasher::default());
        hasher.update(&batches);
        let dictionary: &[u8] = if number % 2 == 0 { b"" } else { b"labels" };
        let entry = Entry {
            position: bytes.len() as u64,
            bytes: *size as u64,
            digest: hasher.finish(),
            dictionary: Part::of(dictionary),
            ..entry(key(seq, Kind::Pack), base.plus(10 * number), number)
        };
        bytes.extend([&entry.header()[..], &batches, b"index", dictionary].concat());
        assert_eq!(entry.pack_range().end, bytes.len() as u64);
        entries.push(entry);
    }
    (entries, bytes)
}

fn check(entries: &[Entry], bytes: &[u8], piece: usize) -> Result<(), Flaw> {
    let mut check = PackCheck::new(entries);
    bytes.chunks(piece).try_for_each(|it| check.update(it))?;
    check.finish()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn check_blames_the_segment_with_the_changed_or_missing_byte(
        sizes in prop::collection::vec(prop_oneof![9 => 1..300usize, 1 => Just((1 << 20) + 1)], 1..4),
        piece in 50..5000usize,
        at in any::<Index>(),
    ) {
        let (entries, mut bytes) = pack(1, Offset::ZERO, &sizes);
        prop_assert_eq!(check(&entries, &bytes, piece), Ok(()));
        let at = at.index(bytes.len());
        let hit = entries.iter().find(|it| it.pack_range().contains(&(at as u64))).unwrap();
        let cut = check(&entries, &bytes[..at], piece);
        let is_blamed = matches!(cut, Err(Flaw::Segment { base, .. }) if base == hit.base);
        prop_assert!(is_blamed);
        bytes[at] ^= 1;
        prop_assert_eq!(check(&entries, &bytes, piece), cut);
    }
}

/// Commits a page's worth of segments, and after a lossy seal two more. Returns all entries, and the
/// last manifest with its key.
async fn history(env: &Env, store: &dyn Store) -> (Vec<Entry>, Manifest, Key) {
    Marker::new("old").write(store).await.unwrap();
    let (mut all, mut manifest) = (Vec::new(), Manifest::new(PARTITION, description()));
    let mut last = None;
    for (seq, base, count) in [(1, 0, PAGE_ENTRIES), (2, 1 << 32, 2)] {
        let (entries, bytes) = pack(seq, Offset(base), &vec![20; count]);
        let name = key(seq, Kind::Pack).to_string();
        store.put(&name, bytes.into()).await.unwrap();
        manifest
            .append(&entries, entries[count - 1].end, LeaderEpoch(1))
            .unwrap();
        let written = manifest.write(env, store, seq, Origin::default()).await;
        last = Some(written.unwrap().key);
        all.extend(entries);
    }
    (all, manifest, last.unwrap())
}

async fn recover(env: &Env, store: &dyn Store) -> Recovered {
    let listings = list_partitions(store, "").await.unwrap();
    let recovered = recover_partition(env, store, PARTITION, &listings[&PARTITION]).await;
    recovered.unwrap()
}

#[test]
fn restore_reads_the_packs_where_the_manifest_or_a_page_is_damaged() {
    for damages_page in [false, true] {
        run(async {
            let (env, store) = memory_store();
            let (entries, manifest, newest) = history(&env, &*store).await;
            let sound = recover(&env, &*store).await;
            assert_eq!((&sound.manifest, sound.seq), (&manifest, 2));
            assert_eq!(sound.gaps, [(Offset(2560), entries[PAGE_ENTRIES])]);
            assert_eq!(sound.flaws, []);

            let damaged = if damages_page {
                manifest.pages()[0].key
            } else {
                newest
            };
            store
                .put(&damaged.to_string(), "rubbish".into())
                .await
                .unwrap();
            let rebuilt = recover(&env, &*store).await;
            assert_eq!(rebuilt.manifest.entries(), entries);
            assert_eq!(rebuilt.manifest.topic, description());
            assert_eq!((rebuilt.gaps, rebuilt.flaws.len()), (sound.gaps, 1));
            // What only the damaged object names must not be taken for an orphan.
            let report = verify_store(&env, &*store, |_| {}).await.unwrap();
            assert_eq!(
                Vec::from_iter(report.damage.into_keys()),
                [damaged.to_string()]
            );
            assert!(report.orphans.is_empty());
        });
    }
}

#[test]
fn without_a_manifest_restore_keeps_the_sound_copy_and_what_precedes_a_cut() {
    run(async {
        let (env, store) = memory_store();
        let (sound, cut) = pack(1, Offset::ZERO, &[20, 20, 20]);
        let (again, mut corrupt) = pack(2, Offset::ZERO, &[20]);
        corrupt[again[0].log_range().start as usize] ^= 1;
        for (seq, bytes) in [(1, cut[..cut.len() - 1].to_vec()), (2, corrupt)] {
            let name = key(seq, Kind::Pack).to_string();
            store.put(&name, bytes.into()).await.unwrap();
        }
        let rebuilt = recover(&env, &*store).await;
        assert_eq!(rebuilt.manifest.entries(), &sound[..2]);
        assert_eq!(rebuilt.flaws.len(), 2);
    });
}

#[test]
fn restore_takes_the_segments_that_packs_have_beyond_the_newest_manifest() {
    run(async {
        let (env, store) = memory_store();
        let (mut entries, mut manifest, _) = history(&env, &*store).await;
        let (unnamed, bytes) = pack(4, manifest.end(), &[20, 20]);
        let name = key(4, Kind::Pack).to_string();
        store.put(&name, bytes.into()).await.unwrap();
        // The tier end was taken back into the last pack that the manifest names.
        let end = entries[PAGE_ENTRIES].end;
        manifest.truncate(end, &*store).await.unwrap();
        let written = manifest.write(&env, &*store, 3, Origin::default());
        written.await.unwrap();
        entries.extend(unnamed);
        let found = recover(&env, &*store).await;
        assert_eq!(found.manifest.all_entries(&*store).await.unwrap(), entries);
        assert_eq!(found.reached, entries[entries.len() - 1].end);
        assert_eq!((found.seq, found.flaws.len()), (4, 0));
    });
}

#[test]
fn of_two_manifests_of_one_commit_restore_takes_the_complete_one() {
    run(async {
        let (env, store) = memory_store();
        let (_, manifest, _) = history(&env, &*store).await;
        for _ in 0..4 {
            let swept = entry(
                Key::random(&env, PARTITION, 2, Kind::Pack),
                manifest.end(),
                0,
            );
            let mut stale = manifest.clone();
            stale.append(&[swept], swept.end, LeaderEpoch(1)).unwrap();
            stale
                .write(&env, &*store, 2, Origin::default())
                .await
                .unwrap();
        }
        assert_eq!(recover(&env, &*store).await.manifest, manifest);
    });
}

#[test]
fn pack_that_a_new_commit_deletes_during_the_check_is_no_damage() {
    run(async {
        let (env, store) = memory_store();
        let (_, mut manifest, _) = history(&env, &*store).await;
        manifest.trim(manifest.end(), &*store).await.unwrap();
        let path = |key: Key| std::path::Path::new("/store").join(key.to_string());
        let (next, second) = (key(3, Kind::Manifest), key(2, Kind::Pack));
        // It is called after the first pack.
        let commit = |_| {
            if env.fs.remove_file(&path(second)).is_ok() {
                env.fs
                    .write_atomic(&path(next), &manifest.encode(next))
                    .unwrap();
            }
        };
        let report = verify_store(&env, &*store, commit).await.unwrap();
        assert!(report.damage.is_empty(), "{report:?}");
        assert!(report.orphans.contains(&key(1, Kind::Pack).to_string()));
    });
}
