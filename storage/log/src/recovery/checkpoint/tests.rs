use mainstem_record::{PartitionIndex, TopicId};
use mainstem_simulation::SimFs;

use super::{
    format::{BLOCK_BYTES, IN_USE, UPDATE_BYTES},
    *,
};

const PATH: &str = "/log/checkpoint";

fn id(index: i32) -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::from_u128(3)),
        index: PartitionIndex(index),
    }
}

fn point(position: u64) -> SyncedPoint {
    SyncedPoint {
        segment: SegmentId(Uuid::from_u128(4)),
        offset: Offset(9),
        position,
    }
}

/// Returns a checkpoint that takes updates, and whose file has `partitions` points at position 0.
fn with_updates(fs: &SimFs, partitions: i32) -> Checkpoint {
    fs.create_dir_all(Path::new("/log")).unwrap();
    fs.sync_dir(Path::new("/")).unwrap();
    let env = Env::real().with_fs(Arc::new(fs.clone()));
    let checkpoint = Checkpoint::load(env, PATH.into()).unwrap();
    for index in 0..partitions {
        checkpoint.set(id(index), point(0));
    }
    checkpoint.write_changes(fs).unwrap();
    checkpoint
}

fn content(fs: &SimFs) -> Vec<u8> {
    fs.content(Path::new(PATH))
}

fn durable_points(fs: &SimFs) -> SyncedPoints {
    decode(&content(&fs.power_cut(0))).unwrap().points
}

#[test]
fn a_late_write_leaves_the_directory_of_a_closed_log_alone() {
    let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
    let path = dir.path().join("checkpoint");
    let checkpoint = Checkpoint::load(env.clone(), path.clone()).unwrap();
    checkpoint.close(&*env.fs).unwrap();
    env.fs.remove_file(&path).unwrap();
    checkpoint.write_changes(&*env.fs).unwrap();
    assert!(!env.fs.exists(&path).unwrap());
}

#[test]
fn write_that_cannot_create_the_temporary_file_leaves_one() {
    let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
    let (fs, temporary) = (&*env.fs, dir.path().join("checkpoint.tmp"));
    let checkpoint = Checkpoint::load(env.clone(), dir.path().join("checkpoint")).unwrap();
    let id = id(0);
    checkpoint.write(fs).unwrap();
    for offset in [5, 9] {
        // No file can be created through this link.
        std::os::unix::fs::symlink("missing/file", &temporary).unwrap();
        checkpoint.leave(id, Offset(offset));
        checkpoint.write_if_left(fs);
        assert!(fs.exists(&temporary).unwrap());
        checkpoint.write_if_left(fs);
        assert!(!fs.exists(&temporary).unwrap());
    }
}

#[test]
fn segment_at_the_offset_that_was_left_is_in_doubt_until_the_metadata_tells() {
    let (dir, env) = (tempfile::tempdir().unwrap(), Env::real());
    let checkpoint = Checkpoint::load(env, dir.path().join("checkpoint")).unwrap();
    let id = id(0);
    let point = SyncedPoint {
        segment: SegmentId(Uuid::from_u128(4)),
        offset: Offset(9),
        position: 1,
    };
    let is_in_doubt = || {
        checkpoint
            .current
            .lock()
            .contents
            .maybe_left
            .contains_key(&id)
    };
    checkpoint.leave(id, Offset(5));
    checkpoint.replay(id, point, Offset(5));
    assert_eq!((checkpoint.get(id), is_in_doubt()), (Some(point), true));
    assert!(checkpoint.retain(&BTreeSet::from([point.segment])));
    assert_eq!((checkpoint.get(id), is_in_doubt()), (Some(point), false));
}

#[test]
fn file_round_trips_and_damage_is_found() {
    let points = BTreeMap::from([(id(0), point(1)), (id(1), point(2))]);
    let rings = BTreeSet::from([0, 3]);
    let maybe_left = BTreeMap::from([(id(1), IN_USE)]);
    let saved = CheckpointContents {
        points,
        rings,
        maybe_left,
    };
    let file = encode(&saved);
    assert_eq!(decode(&file), Some(saved));
    for at in 0..file.len() {
        let mut bad = file.clone();
        bad[at] ^= 1;
        assert_eq!(decode(&bad), None);
    }
}

#[test]
fn changed_point_costs_one_block_among_many_partitions() {
    let fs = SimFs::new();
    let checkpoint = with_updates(&fs, 2000);
    let before = content(&fs);
    for position in 1..=(BLOCK_BYTES / UPDATE_BYTES) as u64 {
        checkpoint.set(id(7), point(position));
        checkpoint.set(id(8), point(0));
        checkpoint.write_changes(&fs).unwrap();
        assert_eq!(
            content(&fs).strip_prefix(&*before).unwrap().len(),
            BLOCK_BYTES
        );
        assert_eq!(
            durable_points(&fs),
            checkpoint.current.lock().contents.points
        );
    }
    let changes = fs.changes();
    checkpoint.write_changes(&fs).unwrap();
    assert_eq!(fs.changes(), changes);
}

#[test]
fn power_cut_at_any_point_keeps_every_finished_write() {
    const PARTITIONS: i32 = 100;
    // The calls span several replacements of a full file.
    for calls in 0..60 {
        for seed in 0..10 {
            let fs = SimFs::new();
            let checkpoint = with_updates(&fs, PARTITIONS);
            fs.crash_in(calls, seed);
            let mut position = 0;
            while !fs.is_cut() {
                position += 1;
                for index in 0..PARTITIONS {
                    checkpoint.set(id(index), point(position));
                }
                let written = checkpoint.write_changes(&fs);
                assert!(written.is_ok() || fs.is_cut());
            }
            let file = content(&fs.take_image().unwrap());
            assert!(file.len() <= 40 << 10, "a full file is replaced");
            let points = decode(&file).unwrap().points;
            let allowed = [point(position - 1), point(position)];
            for index in 0..PARTITIONS {
                assert!(allowed.contains(&points[&id(index)]), "{calls}, {seed}");
            }
        }
    }
}

#[test]
fn corruption_is_found_in_everything_but_the_last_write() {
    let fs = SimFs::new();
    let checkpoint = with_updates(&fs, 1);
    for position in 1..=2 {
        checkpoint.set(id(0), point(position));
        checkpoint.write_changes(&fs).unwrap();
    }
    let file = content(&fs);
    let flipped = |at: usize| {
        let mut bad = file.clone();
        bad[at] ^= 1;
        decode(&bad).map(|saved| saved.points[&id(0)])
    };
    // The head, one entry and the checksum take 68 bytes.
    for at in (0..68).chain(BLOCK_BYTES..BLOCK_BYTES + UPDATE_BYTES) {
        assert_eq!(flipped(at), None, "byte {at}");
    }
    for at in 0..UPDATE_BYTES {
        assert_eq!(flipped(BLOCK_BYTES + UPDATE_BYTES + at), Some(point(1)));
    }
}

#[test]
fn updates_of_an_earlier_file_are_ignored() {
    let fs = SimFs::new();
    let checkpoint = with_updates(&fs, 1);
    checkpoint.set(id(0), point(5));
    checkpoint.write_changes(&fs).unwrap();
    let stale = content(&fs).split_off(BLOCK_BYTES);
    checkpoint.set(id(0), point(3));
    checkpoint.write(&fs).unwrap();
    let file = [content(&fs), stale].concat();
    assert_eq!(decode(&file).unwrap().points[&id(0)], point(3));
}

#[test]
fn removal_and_a_failed_append_replace_the_file() {
    let fs = SimFs::new();
    let checkpoint = with_updates(&fs, 3);
    checkpoint.remove(id(2), Duration::ZERO);
    checkpoint.write_changes(&fs).unwrap();
    assert_eq!(durable_points(&fs).len(), 2);
    fs.remove_file(Path::new(PATH)).unwrap();
    checkpoint.set(id(1), point(4));
    checkpoint.write_changes(&fs).unwrap();
    let expected = BTreeMap::from([(id(0), point(0)), (id(1), point(4))]);
    assert_eq!(durable_points(&fs), expected);
}

#[test]
fn all_shards_share_the_deadline_of_the_oldest_change() {
    let checkpoint = Arc::new(with_updates(&SimFs::new(), 2));
    let second = Duration::from_secs(1);
    assert_eq!(checkpoint.write_if_due(second), None);
    assert_eq!(checkpoint.note(id(0), point(1), second), 3 * second);
    assert_eq!(checkpoint.note(id(1), point(1), 2 * second), 3 * second);
    assert_eq!(checkpoint.write_if_due(2 * second), Some(3 * second));
    checkpoint.leave(id(0), Offset(9));
    assert_eq!(checkpoint.note(id(0), point(2), 2 * second), 2 * second);
}
