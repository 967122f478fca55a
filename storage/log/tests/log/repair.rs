//! One damaged block of a sealed segment that has parity costs nothing.

use std::{
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mainstem_env::{Fs, MemFs, OpenMode};
use mainstem_log::{
    CompactError, CompactOptions, Flush, Log, LogOptions, OpenOptions, Partition, ReadError,
};
use mainstem_record::{Codec, Offset, TimestampMs};

use crate::support::{
    append, batch, batch_of, options, partition_id, read_batches, run, segment_spec, spec, start,
    values,
};

/// Bytes of a block, as the format says.
const BLOCK_BYTES: u64 = 64 << 10;
/// Of the value of each batch: most blocks hold parts of two batches.
const VALUE_BYTES: usize = 50_000;
const BATCHES: i64 = 50;

fn path() -> PathBuf {
    let topic = partition_id(0).topic;
    let id = segment_spec(0, 0).id.0;
    PathBuf::from(format!("/log/partitions/{topic}/0/{:020}-{id}.log", 0))
}

/// A log with one sealed segment, and the segment's bytes.
async fn sealed(fs: &Arc<dyn Fs>, keeps_parity: bool) -> (Log, Partition, Vec<u8>) {
    let (log, _events) = start(fs, options()).await;
    let partition = log
        .open_partition(spec(Flush::Always), OpenOptions::default())
        .await
        .unwrap();
    partition.keep_parity(keeps_parity);
    for number in 0..BATCHES {
        let value = vec![number as u8; VALUE_BYTES];
        let batch = batch_of(&[(value, number)], None, Codec::None);
        let appended = partition.append(append(batch)).await.unwrap();
        appended.await.unwrap();
    }
    partition.seal_begin().await.unwrap();
    partition
        .seal_commit(segment_spec(1, BATCHES))
        .await
        .unwrap();
    let bytes = fs.read(&path(), 1 << 24).unwrap();
    (log, partition, bytes)
}

fn flip(fs: &dyn Fs, bytes: &[u8], at: u64) {
    flip_in(fs, (&path(), bytes), at);
}

fn flip_in(fs: &dyn Fs, (path, bytes): (&Path, &[u8]), at: u64) {
    let file = fs.open(path, OpenMode::ReadWrite).unwrap();
    let byte = [bytes[at as usize] ^ 4];
    file.write_all_vectored_at(&[IoSlice::new(&byte)], at)
        .unwrap();
}

#[test]
fn flipped_bit_is_turned_back_wherever_it_is_and_whoever_meets_it() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, partition, bytes) = sealed(&fs, true).await;
        assert_eq!(log.make_parities().await, 1);
        assert_eq!(log.make_parities().await, 0, "it is there");
        let last = bytes.len() as u64 - 1;
        // Offset, length, epoch, checksum, timestamp, payload; other blocks and chunks.
        for at in [3, 9, 14, 18, 30, 5_000, BLOCK_BYTES, 1_400_003, last] {
            flip(&*fs, &bytes, at);
            let read = values(&partition).await;
            assert_eq!(read.len() as i64, BATCHES, "bit at {at}");
            assert!(fs.read(&path(), 1 << 24).unwrap() == bytes, "bit at {at}");
        }
        flip(&*fs, &bytes, 100);
        let found = partition
            .find_timestamp(TimestampMs(0), Offset(0))
            .await
            .unwrap();
        assert_eq!(found, Some((Offset(0), TimestampMs(0))));
        flip(&*fs, &bytes, 100);
        let (one, other) = tokio::join!(values(&partition), values(&partition));
        assert_eq!(one, other);
        flip(&*fs, &bytes, last);
        assert_eq!(log.scrub().await, 0);
        assert!(fs.read(&path(), 1 << 24).unwrap() == bytes);
        assert!(log.damages().is_empty());
    });
}

/// What compaction met is no reason to give the partition up.
#[test]
fn damage_that_a_compaction_meets_is_mended_and_the_next_one_ends() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, partition, bytes) = sealed(&fs, true).await;
        log.make_parities().await;
        flip(&*fs, &bytes, 100);
        let options = CompactOptions {
            first_dirty: Offset(0),
            end: Offset(BATCHES),
            segment_bytes_max: 1 << 30,
            delete_retention_ms: 0,
            map_bytes_max: 1 << 16,
            io_bytes_per_second: None,
        };
        let refused = partition.compact(options).await;
        assert!(matches!(refused, Err(CompactError::Repaired(_))));
        assert!(fs.read(&path(), 1 << 24).unwrap() == bytes);
        assert!(partition.compact(options).await.is_ok());
    });
}

#[test]
fn more_than_one_damaged_block_is_left_as_it_is_and_the_rest_is_served() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, partition, bytes) = sealed(&fs, true).await;
        log.make_parities().await;
        flip(&*fs, &bytes, 100);
        flip(&*fs, &bytes, 3 * BLOCK_BYTES);
        let rotten = fs.read(&path(), 1 << 24).unwrap();
        let read = read_batches(&partition, Offset(0), 1 << 20).await;
        assert!(matches!(read, Err(ReadError::Damaged { .. })));
        let behind = read_batches(&partition, Offset(4), 1 << 30).await.unwrap();
        assert_eq!(behind.len() as i64, BATCHES - 4);
        assert!(fs.read(&path(), 1 << 24).unwrap() == rotten);
        assert_eq!(log.damages().len(), 1);
        // Both blocks lie in one chunk.
        assert_eq!(log.scrub().await, 1);
    });
}

#[test]
fn corrupt_file_is_not_reported_once_compaction_has_replaced_it() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, partition, bytes) = sealed(&fs, false).await;
        partition.delete_files_after(std::time::Duration::from_secs(3600));
        let file = fs.open(&path(), OpenMode::ReadWrite).unwrap();
        file.set_len(bytes.len() as u64 / 2).unwrap();
        let old = segment_spec(0, 0);
        assert!(partition.verify_copy(old.id).await.is_err());
        assert_eq!(log.damages().len(), 1);
        // Another replica has compacted it.
        let new = mainstem_log::SegmentSpec {
            id: segment_spec(9, 0).id,
            end: Some(Offset(BATCHES)),
            compacted_from: Some(old.epoch),
            held: false,
            ..old
        };
        partition.replace_segments(&[old.id], new).await.unwrap();
        assert!(fs.exists(&path()).unwrap());
        assert_eq!(log.damages(), []);
    });
}

#[test]
fn what_was_damaged_before_it_had_parity_gets_none() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, partition, bytes) = sealed(&fs, false).await;
        assert_eq!(log.make_parities().await, 0, "nobody asked for it");
        partition.keep_parity(true);
        flip(&*fs, &bytes, 100);
        assert_eq!(log.make_parities().await, 0);
        let read = read_batches(&partition, Offset(0), 1 << 20).await;
        assert!(matches!(read, Err(ReadError::Damaged { .. })));
    });
}

#[test]
fn index_file_and_segment_are_mended_after_the_next_start() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, _, bytes) = sealed(&fs, true).await;
        log.make_parities().await;
        log.close().await.unwrap();
        let index_path = path().with_extension("idx");
        let index = fs.read(&index_path, 1 << 24).unwrap();
        flip_in(&*fs, (&index_path, &index), index.len() as u64 - 50_000);
        let (log, _events) = start(&fs, options()).await;
        let mut spec = spec(Flush::Always);
        spec.segments[0].end = Some(Offset(BATCHES));
        spec.segments.push(segment_spec(1, BATCHES));
        let partition = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        partition.keep_parity(true);
        assert_eq!(log.make_parities().await, 1);
        assert!(fs.read(&index_path, 1 << 24).unwrap() == index);
        flip(&*fs, &bytes, 100);
        assert_eq!(values(&partition).await.len() as i64, BATCHES);
        assert!(fs.read(&path(), 1 << 24).unwrap() == bytes);
    });
}

#[test]
fn damage_that_is_older_than_the_digest_is_told_and_nobody_waits_for_its_mend() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        let written = async |partition: &Partition| {
            let batch = batch_of(&[(vec![7; 500], 1)], None, Codec::None);
            let appended = partition.append(append(batch)).await.unwrap();
            appended.await.unwrap();
        };
        written(&partition).await;
        written(&partition).await;
        log.close().await.unwrap();
        // The next start goes on from what the last one noted: nobody reads this before the seal.
        let bytes = fs.read(&path(), 1 << 24).unwrap();
        flip(&*fs, &bytes, 300);
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        partition.keep_parity(true);
        written(&partition).await;
        partition.seal_begin().await.unwrap();
        partition.seal_commit(segment_spec(1, 3)).await.unwrap();
        assert_eq!(log.make_parities().await, 1);

        let read = read_batches(&partition, Offset(0), 1 << 20).await;
        assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}");
        let found = partition.find_timestamp(TimestampMs(1), Offset(0)).await;
        assert!(matches!(found, Err(ReadError::Damaged { .. })), "{found:?}");
        let behind = read_batches(&partition, Offset(1), 1 << 20).await;
        assert_eq!(behind.unwrap().len(), 2);
    });
}

#[test]
fn parity_follows_a_seal_soon_and_any_other_cause_at_the_next_tick() {
    mainstem_simulation::run(0, |world| async move {
        let fs = world.disk();
        let env = world.process(&fs, 0).env.clone();
        let options = LogOptions {
            scrub_bytes_per_second: 1 << 20,
            ..options()
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env.clone(), options, &registry).await.unwrap();
        let partition = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        for (number, is_kept_at_seal) in [(1, true), (2, false)] {
            partition.keep_parity(is_kept_at_seal);
            let appended = partition.append(append(batch(&["a"]))).await.unwrap();
            appended.await.unwrap();
            partition.seal_begin().await.unwrap();
            let next = segment_spec(number, number.into());
            partition.seal_commit(next).await.unwrap();
            env.sleep(Duration::from_secs(3)).await;
            if !is_kept_at_seal {
                partition.keep_parity(true);
                env.sleep(Duration::from_secs(11)).await;
            }
            assert_eq!(log.make_parities().await, 0, "segment {number} has parity");
        }
    });
}
