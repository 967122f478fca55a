//! An active segment that has lost records: its owner is told, and then every sound batch is kept.

use std::sync::Arc;

use mainstem_env::Fs;
use mainstem_log::{
    Ack, Append, Flush, Log, LogError, LogOptions, OnLoss, OpenOptions, Partition, PartitionSpec,
    Read,
};
use mainstem_record::Offset;
use mainstem_simulation::SimFs;

use crate::{
    support::{append, batch, options, run, segment_spec, spec, start},
    transactions::{data_batch, marker},
};

const RECORDS: i64 = 6;

async fn open(
    fs: &SimFs,
    spec: PartitionSpec,
    on_loss: OnLoss,
) -> Result<(Log, Partition), LogError> {
    let open = OpenOptions {
        on_loss,
        ..OpenOptions::default()
    };
    open_with(fs, spec, open).await
}

/// What an in-sync replica knows after a kill.
fn intact(on_loss: OnLoss) -> OpenOptions {
    OpenOptions {
        on_loss,
        is_in_sync: true,
        is_intact: true,
        ..OpenOptions::default()
    }
}

async fn open_with(
    fs: &SimFs,
    spec: PartitionSpec,
    open: OpenOptions,
) -> Result<(Log, Partition), LogError> {
    let fs: Arc<dyn Fs> = Arc::new(fs.clone());
    let options = LogOptions {
        journal_bytes: 0,
        ..options()
    };
    let (log, _events) = start(&fs, options).await;
    let partition = log.open_partition(spec, open).await?;
    Ok((log, partition))
}

async fn is_rejected(fs: &SimFs, spec: PartitionSpec, on_loss: OnLoss) -> bool {
    let opened = open(&fs.process_death(), spec, on_loss).await;
    matches!(opened, Err(LogError::ActiveSegmentLost(_)))
}

fn remove(fs: &SimFs, ending: &str) {
    for path in fs.files(ending) {
        fs.remove_file(&path).unwrap();
    }
}

/// A log that was killed after these appends, which its checkpoint knows of.
async fn killed(appends: Vec<Append>) -> SimFs {
    let fs = SimFs::new();
    let (log, partition) = open(&fs, spec(Flush::Always), OnLoss::Fail).await.unwrap();
    for append in appends {
        partition.append(append).await.unwrap().await.unwrap();
    }
    log.close().await.unwrap();
    let fs = fs.process_death();
    remove(&fs, "clean-shutdown");
    fs
}

fn records() -> Vec<Append> {
    (0..RECORDS).map(|_| append(batch(&["a"]))).collect()
}

/// The first segment is sealed at `end`, and the second one is active.
fn rolled(end: i64) -> PartitionSpec {
    let mut spec = spec(Flush::Always);
    spec.segments[0].end = Some(Offset(end));
    spec.segments.push(segment_spec(1, end));
    spec
}

async fn unreadable(partition: &Partition) -> Vec<i64> {
    let mut offsets = Vec::new();
    for offset in 0..RECORDS {
        let read = partition.read(Read {
            from: Offset(offset),
            bytes_max: 1,
            at_least_one_batch: true,
            end: Offset(i64::MAX),
        });
        if !read.await.is_ok_and(|it| it.next == Offset(offset + 1)) {
            offsets.push(offset);
        }
    }
    offsets
}

#[test]
fn salvage_costs_only_the_corrupt_batches() {
    let length = batch(&["a"]).len();
    // In the base offset, the length, the epoch and the records.
    let places = [7, 11, 15, 65].into_iter();
    let cases = places.flat_map(|at| [vec![0], vec![2], vec![5], vec![1, 4]].map(|it| (at, it)));
    for (at, corrupt) in cases {
        run(async {
            let fs = killed(records()).await;
            remove(&fs, ".snap");
            for offset in &corrupt {
                let position = *offset as usize * length + at;
                fs.edit(&fs.files(".log")[0], |content| content[position] ^= 1);
            }
            assert!(is_rejected(&fs, spec(Flush::Always), OnLoss::Reject).await);
            let salvaged = open(&fs, spec(Flush::Always), OnLoss::Salvage).await;
            let (log, partition) = salvaged.unwrap();
            assert_eq!(log.damages().len(), 1);
            assert_eq!(partition.seal_begin().await.unwrap().end, Offset(RECORDS));
            let next = segment_spec(1, RECORDS);
            partition.seal_commit(next).await.unwrap();
            assert_eq!(unreadable(&partition).await, corrupt, "byte {at}");

            let again = open(&fs.process_death(), rolled(RECORDS), OnLoss::Reject).await;
            let (log, partition) = again.unwrap();
            log.scrub().await;
            assert_eq!(log.damages().len(), 1, "the scrub finds it");
            assert_eq!(unreadable(&partition).await, corrupt, "byte {at}");
        });
    }
}

#[test]
fn salvaged_short_segment_opens_again_as_it_is() {
    run(async {
        let fs = killed(records()).await;
        let kept = 2 * batch(&["a"]).len() + 10;
        fs.edit(&fs.files(".log")[0], |content| content.truncate(kept));
        assert!(is_rejected(&fs, spec(Flush::Always), OnLoss::Reject).await);
        let salvaged = open(&fs, spec(Flush::Always), OnLoss::Salvage).await;
        assert_eq!(salvaged.unwrap().1.ends().log_end, Offset(2));
        assert!(!is_rejected(&fs, spec(Flush::Always), OnLoss::Reject).await);
    });
}

#[test]
fn corrupt_marker_is_salvaged_only_with_a_recovery_point_that_covers_it() {
    for has_point in [true, false] {
        run(async {
            let data = data_batch(7, 0, 0);
            let position = data.len() + 65;
            let data = Append::TransactionalBatch {
                batch: data,
                guard: None,
                ack: Ack::Written,
            };
            let fs = killed(vec![data, marker((7, 0), false, 0, false)]).await;
            if !has_point {
                remove(&fs, ".snap");
            }
            fs.edit(&fs.files(".log")[0], |content| content[position] ^= 1);
            let salvaged = open(&fs, spec(Flush::Always), OnLoss::Salvage).await;
            assert_eq!(salvaged.unwrap().1.has_failed(), !has_point);
        });
    }
}

#[test]
fn missing_active_segment_is_lost_unless_the_log_ended_just_before_creating_it() {
    run(async {
        let fs = killed(records()).await;
        assert!(!is_rejected(&fs, rolled(RECORDS), OnLoss::Reject).await);
        // The directory is a snapshot, and the metadata knows of more.
        assert!(is_rejected(&fs, rolled(RECORDS + 1), OnLoss::RejectMissing).await);
        let mut all_deleted = rolled(RECORDS + 1);
        all_deleted.segments.remove(0);
        assert!(is_rejected(&fs, all_deleted, OnLoss::Reject).await);

        for ending in [".log", ".snap", "checkpoint"] {
            remove(&fs, ending);
            assert!(is_rejected(&fs, spec(Flush::Always), OnLoss::RejectMissing).await);
        }
        assert!(!is_rejected(&SimFs::new(), spec(Flush::Always), OnLoss::Reject).await);
    });
}

#[test]
fn corrupt_unsynced_batch_is_a_loss_after_a_kill_and_a_short_one_is_not() {
    run(async {
        let length = batch(&["a"]).len();
        let fs = killed(records()).await;
        remove(&fs, ".snap");
        remove(&fs, "checkpoint");
        let path = fs.files(".log").remove(0);

        let short = fs.copy();
        short.edit(&path, |content| content.truncate(3 * length - 1));
        let opened = open_with(&short, spec(Flush::Os), intact(OnLoss::Reject)).await;
        assert_eq!(opened.unwrap().1.ends().log_end, Offset(2));

        let last = fs.copy();
        last.edit(&path, |content| content[5 * length + 65] ^= 1);
        let opened = open_with(&last, spec(Flush::Os), intact(OnLoss::Reject)).await;
        assert!(matches!(opened, Err(LogError::TailLost(_))));

        fs.edit(&path, |content| content[2 * length + 65] ^= 1);
        let opened = open_with(&fs.copy(), spec(Flush::Os), intact(OnLoss::RejectMissing)).await;
        assert!(matches!(opened, Err(LogError::TailLost(_))));
        let opened = open_with(&fs.copy(), spec(Flush::Os), intact(OnLoss::Reject)).await;
        assert!(matches!(opened, Err(LogError::ActiveSegmentLost(_))));
        let opened = open_with(&fs, spec(Flush::Os), intact(OnLoss::Salvage)).await;
        assert_eq!(opened.unwrap().1.ends().log_end, Offset(RECORDS));
    });
}

#[test]
fn corrupt_header_of_the_last_batch_is_a_loss_after_a_kill_and_no_prefix_is() {
    run(async {
        let length = batch(&["a"]).len();
        let fs = killed(records()).await;
        remove(&fs, ".snap");
        remove(&fs, "checkpoint");
        let path = fs.files(".log").remove(0);
        // The file ends with `kept` bytes of the last two batches, in which byte `at` is corrupt.
        let is_lost = async |kept: usize, at: Option<usize>| {
            let fs = fs.copy();
            fs.edit(&path, |content| {
                content.truncate(4 * length + kept);
                if let Some(at) = at {
                    content[4 * length + at] ^= 0x80;
                }
            });
            match open_with(&fs, spec(Flush::Os), intact(OnLoss::Reject)).await {
                Ok(_) => false,
                Err(LogError::TailLost(_)) => true,
                Err(error) => panic!("{error}"),
            }
        };
        for kept in 0..=length {
            assert!(!is_lost(kept, None).await, "{kept} bytes");
        }
        for at in 0..length {
            assert!(is_lost(length, Some(at)).await, "byte {at}");
        }
        // A length that reaches beyond the file, before a torn write.
        for torn in [1, 8, length - 1] {
            assert!(is_lost(length + torn, Some(10)).await, "{torn} bytes");
        }
    });
}

#[test]
fn in_sync_replica_with_only_deleted_segments_has_lost_the_active_one() {
    run(async {
        let fs = killed(records()).await;
        let mut all_deleted = rolled(RECORDS + 1);
        all_deleted.segments.remove(0);
        let in_sync = intact(OnLoss::RejectMissing);
        let opened = open_with(&fs.copy(), all_deleted.clone(), in_sync).await;
        assert!(matches!(opened, Err(LogError::ActiveSegmentLost(_))));
        assert!(!is_rejected(&fs, all_deleted, OnLoss::RejectMissing).await);
    });
}

#[test]
fn missing_journal_is_a_loss_after_an_unclean_shutdown() {
    run(async {
        let disk = SimFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        // The journal is made in the background, once appends ask for it.
        for _ in 0..100 {
            let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
            ticket.await.unwrap();
        }
        let disk = disk.process_death();
        assert!(!disk.files(".ring").is_empty());
        let whole = open(&disk.copy(), spec(Flush::Always), OnLoss::Reject).await;
        assert!(whole.is_ok());
        remove(&disk, ".ring");
        let opened = open(&disk, spec(Flush::Always), OnLoss::Reject).await;
        assert!(matches!(opened, Err(LogError::TailLost(_))));
    });
}
