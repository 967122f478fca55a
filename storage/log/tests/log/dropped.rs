//! A start reports the journal records that it drops. If an intact one is among them, the owner of
//! each partition of that shard learns of it, however often the start is interrupted.

use std::sync::Arc;

use mainstem_env::Fs;
use mainstem_log::{LogError, LogOptions, OnLoss, OpenOptions};
use mainstem_simulation::SimFs;
use tracing::Level;

use crate::{
    journal::{put, spec_of},
    space::Lines,
    support::{assert_undamaged, batch, options, run, start},
};

/// With two shards, these are the partition that is written, a partition of the other shard, and an
/// idle partition of the same shard.
const PARTITIONS: i32 = 3;

/// The values of the last two journal records, which were in flight together.
const LAST_VALUES: [&str; 2] = ["last but one", "very last"];

/// The layout of a journal record with one entry: its alignment, the bytes before its payload, and
/// the positions of two fields.
const BLOCK_BYTES: usize = 4096;
const FRONT_BYTES: usize = 64 + 68;
const DURABLE_AT: usize = 40;
const CRC_AT: usize = 56;

const ONLY_REPLICA: OpenOptions = OpenOptions {
    has_other_copy: false,
    on_loss: OnLoss::Reject,
    is_in_sync: true,
    is_intact: false,
};

/// The part of a journal record that is corrupt.
#[derive(Debug, Clone, Copy)]
enum Part {
    Head,
    Payload,
}

/// Returns a disk on which [`LAST_VALUES`] were acknowledged, and are only in the journal.
fn after_a_power_cut() -> SimFs {
    let left = run(async {
        let fs = SimFs::new();
        let options = LogOptions {
            // Nothing else syncs the segment.
            open_files_max: 64,
            recovery_point_bytes: 1 << 20,
            recovery_scan_bytes_max: 1 << 30,
            ..options()
        };
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        let (log, _events) = start(&shared, options).await;

        let mut partitions = Vec::new();
        for index in 0..PARTITIONS {
            let opened = log.open_partition(spec_of(index), OpenOptions::default());
            partitions.push(opened.await.unwrap());
        }
        while fs.files(".ring").is_empty() {
            put(&partitions[0], "warm").await;
        }
        for value in ["warm", "warm"].iter().chain(&LAST_VALUES) {
            put(&partitions[0], value).await;
        }
        fs.process_death()
    });

    let unsynced: usize = LAST_VALUES.iter().map(|value| batch(&[value]).len()).sum();
    left.edit(&left.files(".log")[0], |content| {
        content.truncate(content.len() - unsynced);
    });
    left.edit(&left.files(".ring")[0], |ring| overlap_last_records(ring));
    left
}

/// Rewrites the last record as if it had begun before the sync of its predecessor ended.
fn overlap_last_records(ring: &mut [u8]) {
    let [first, last] = LAST_VALUES.map(|value| record_of(ring, value));
    ring.copy_within(
        first + DURABLE_AT..first + DURABLE_AT + 8,
        last + DURABLE_AT,
    );

    let front = &mut ring[last..last + FRONT_BYTES];
    let crc = crc32c::crc32c(&[&front[..CRC_AT], &front[CRC_AT + 4..]].concat());
    front[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the position of the journal record that holds `value`.
fn record_of(ring: &[u8], value: &str) -> usize {
    let mut windows = ring.windows(value.len());
    let at = windows.position(|bytes| bytes == value.as_bytes()).unwrap();
    at - at % BLOCK_BYTES
}

/// Returns a copy of `fs` with one wrong bit in the journal record that holds `value`.
fn corrupt(fs: &SimFs, value: &str, part: Part) -> SimFs {
    let fs = fs.copy();
    fs.edit(&fs.files(".ring")[0], |ring| {
        let within = match part {
            Part::Head => CRC_AT,
            Part::Payload => FRONT_BYTES,
        };
        let at = record_of(ring, value) + within;
        ring[at] ^= 1;
    });
    fs
}

/// Starts a log with `shards` shards, and returns the partitions that are not opened because their
/// journal has dropped records.
fn rejected(fs: &SimFs, shards: usize, open: OpenOptions) -> Vec<i32> {
    let fs: Arc<dyn Fs> = Arc::new(fs.clone());
    run(async {
        let options = LogOptions {
            shards,
            ..options()
        };
        let (log, _events) = start(&fs, options).await;

        let mut rejected = Vec::new();
        for index in 0..PARTITIONS {
            match log.open_partition(spec_of(index), open).await {
                Err(LogError::JournalDropped(_)) => rejected.push(index),
                opened => drop(opened.unwrap()),
            }
        }
        rejected
    })
}

#[test]
fn start_logs_dropped_records_and_an_intact_one_is_a_loss_of_its_shard() {
    let [first, last] = LAST_VALUES;
    let left = after_a_power_cut();
    for (value, part, counts, expected) in [
        (
            first,
            Part::Payload,
            "records=2 intact=1",
            [0, 2].as_slice(),
        ),
        (first, Part::Head, "records=2 intact=1", &[0, 2]),
        (last, Part::Payload, "records=1 intact=0", &[]),
    ] {
        let fs = corrupt(&left, value, part);
        let lines = Lines::default();
        lines.keep_during(|| assert_eq!(rejected(&fs, 2, ONLY_REPLICA), expected));

        let lines = lines.take();
        let is_report = |(level, text): &(Level, String)| {
            *level == Level::WARN && text.contains(".ring") && text.contains(counts)
        };
        assert!(lines.iter().any(is_report), "{value}, {part:?}: {lines:?}");
        assert_undamaged(&fs);
    }

    let lines = Lines::default();
    lines.keep_during(|| assert_eq!(rejected(&left, 2, ONLY_REPLICA), []));
    assert!(lines.take().iter().all(|(level, _)| *level == Level::INFO));
}

#[test]
fn loss_outlasts_a_power_cut_at_any_step_of_the_start() {
    let left = corrupt(&after_a_power_cut(), LAST_VALUES[0], Part::Payload);
    for changes in 0.. {
        let fs = left.copy();
        fs.crash_in(changes, changes);
        rejected(&fs, 2, ONLY_REPLICA);

        let Some(image) = fs.take_image() else {
            assert!(changes > 0);
            return;
        };
        assert_eq!(rejected(&image, 2, ONLY_REPLICA), [0, 2], "{changes}");
    }
}

#[test]
fn loss_is_forgotten_once_the_owner_has_accepted_it() {
    let fs = corrupt(&after_a_power_cut(), LAST_VALUES[0], Part::Payload);
    assert_eq!(rejected(&fs, 2, ONLY_REPLICA), [0, 2]);
    assert_eq!(rejected(&fs, 2, ONLY_REPLICA), [0, 2]);

    assert_eq!(rejected(&fs, 2, OpenOptions::default()), []);
    assert_eq!(rejected(&fs, 2, ONLY_REPLICA), []);
}

#[test]
fn one_of_several_replicas_and_a_killed_process_have_no_loss_to_report() {
    let left = corrupt(&after_a_power_cut(), LAST_VALUES[0], Part::Payload);
    let one_of_several = OpenOptions {
        on_loss: OnLoss::RejectMissing,
        ..ONLY_REPLICA
    };
    let killed = OpenOptions {
        is_intact: true,
        ..ONLY_REPLICA
    };

    for open in [one_of_several, killed] {
        assert_eq!(rejected(&left.copy(), 2, open), []);
    }
}

#[test]
fn another_number_of_shards_hides_no_loss() {
    let left = corrupt(&after_a_power_cut(), LAST_VALUES[0], Part::Payload);
    for shards in [1, 3, 4, 5] {
        let rejected = rejected(&left.copy(), shards, ONLY_REPLICA);
        assert!(rejected.contains(&0), "{shards}: {rejected:?}");
    }
}
