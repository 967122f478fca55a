//! The journals of all shards together stay within their limit.

use std::sync::Arc;

use mainstem_env::Fs;
use mainstem_log::{Log, LogOptions, OpenOptions, Partition};
use mainstem_simulation::SimFs;

use crate::{
    journal::{put, spec_of},
    support::{options, run, start, values},
};

const KIB: u64 = 1 << 10;
const SHARDS: usize = 4;
/// Enough for every shard to have one.
const PARTITIONS: i32 = 32;

fn limited(shards: usize, journal_bytes: u64, journal_total_bytes_max: u64) -> LogOptions {
    LogOptions {
        shards,
        journal_bytes,
        journal_total_bytes_max,
        open_files_max: 1024,
        ..options()
    }
}

async fn open(fs: &SimFs, options: LogOptions) -> (Log, Vec<Partition>) {
    let fs: Arc<dyn Fs> = Arc::new(fs.clone());
    let (log, _events) = start(&fs, options).await;
    let mut partitions = Vec::new();
    for index in 0..PARTITIONS {
        partitions.push(
            log.open_partition(spec_of(index), OpenOptions::default())
                .await
                .unwrap(),
        );
    }
    (log, partitions)
}

async fn write(partitions: &[Partition]) {
    for partition in partitions {
        for value in ["a", "b", "c"] {
            put(partition, value).await;
        }
    }
}

fn ring_lengths(fs: &SimFs) -> Vec<u64> {
    let rings = fs.files(".ring").into_iter();
    rings.map(|path| fs.content(&path).len() as u64).collect()
}

#[test]
fn each_shard_gets_its_share_in_whole_blocks_or_no_journal() {
    let by_default = |shards| {
        LogOptions {
            shards,
            ..LogOptions::new("/log".into())
        }
        .ring_bytes()
    };
    assert_eq!(
        [1, 4, 8, 64, 1024].map(by_default),
        [64 << 20, 64 << 20, 32 << 20, 4 << 20, 256 * KIB]
    );
    assert_eq!(limited(3, 1 << 20, 1 << 20).ring_bytes(), 340 * KIB);
    assert_eq!(limited(8, 1 << 20, 1 << 20).ring_bytes(), 128 * KIB);
    assert_eq!(limited(9, 1 << 20, 1 << 20).ring_bytes(), 0);
    assert_eq!(limited(1, 0, 1 << 20).ring_bytes(), 0);
}

#[test]
fn journals_above_the_limit_are_replayed_before_they_shrink() {
    run(async {
        let fs = SimFs::new();
        let (_log, partitions) = open(&fs, limited(SHARDS, 512 * KIB, u64::MAX)).await;
        write(&partitions).await;
        assert_eq!(ring_lengths(&fs), [512 * KIB; SHARDS]);

        for (shards, total, ring) in [(4, 512, 128), (2, 512, 256), (4, 511, 0)] {
            let fs = fs.power_cut(total);
            let (_log, partitions) = open(&fs, limited(shards, 512 * KIB, total * KIB)).await;
            assert_eq!(ring_lengths(&fs), [0; 0]);
            write(&partitions).await;
            for partition in &partitions {
                assert_eq!(values(partition).await.concat(), "abcabc");
            }
            let rings = if ring == 0 { 0 } else { shards };
            assert_eq!(ring_lengths(&fs), vec![ring * KIB; rings]);
        }
    });
}
