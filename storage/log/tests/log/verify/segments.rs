//! Segments that are gone, short or overlapping: when that is damage, and when it is not.

use std::{
    collections::BTreeSet,
    io::IoSlice,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Fs, OpenMode};
use mainstem_log::{
    Flush, OpenOptions, Role,
    verify::{Finding, Problem, verify},
};
use mainstem_record::Offset;

use super::{BATCHES, check, file, fill, flip, memory, places, used};
use crate::support::{self, options, run, segment_spec, spec, start};

/// Three segments, the first two of them sealed; left as by a kill.
fn three_segments(fs: &Arc<dyn Fs>) {
    run(async {
        let (log, _events) = start(fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        for number in 0..3 {
            fill(&partition, number * BATCHES as i32).await;
            if number < 2 {
                let end = partition.seal_begin().await.unwrap().end.0;
                let next = mainstem_log::SegmentSpec {
                    id: segment_spec(number + 1, 0).id,
                    ..segment_spec(0, end)
                };
                partition.seal_commit(next).await.unwrap();
            }
        }
    });
}

/// The file of the segment in the middle, or after it.
fn file_of(extension: &str, segment: i32) -> PathBuf {
    let first = file(extension, 0);
    let id = segment_spec(segment, 0).id.0;
    let base = i64::from(segment) * BATCHES as i64 * 3;
    first.with_file_name(format!("{base:020}-{id}.{extension}"))
}

fn damage(fs: &dyn Fs) -> Vec<Finding> {
    support::damage(fs, Path::new("/log"))
}

#[test]
fn hole_between_segments_is_damage_and_names_the_neighbours() {
    let fs = memory();
    three_segments(&fs);
    assert_eq!(damage(&*fs), []);
    for extension in ["log", "idx"] {
        fs.remove_file(&file_of(extension, 1)).unwrap();
    }
    let damage = damage(&*fs);
    assert_eq!(damage.len(), 1, "{damage:?}");
    assert_eq!(damage[0].path, file("log", 0).parent().unwrap());
    let lost = (Offset(3 * BATCHES as i64), Offset(6 * BATCHES as i64));
    assert_eq!(damage[0].offsets, Some(lost));
    let text = damage[0].to_string();
    for neighbour in [file_of("log", 0), file_of("log", 2)] {
        let name = neighbour.file_name().unwrap().to_str().unwrap();
        assert!(text.contains(name), "{text}");
    }
}

#[test]
fn in_a_cluster_a_hole_is_a_note_and_a_missing_synced_segment_is_damage() {
    let fs = memory();
    three_segments(&fs);
    run(async {
        let options = mainstem_log::LogOptions {
            is_in_cluster: true,
            ..options()
        };
        start(&fs, options).await;
    });

    fs.remove_file(&file_of("log", 1)).unwrap();
    assert_eq!(damage(&*fs).len(), 1, "the index file shows a loss");

    fs.remove_file(&file_of("idx", 1)).unwrap();
    let (summary, findings) = check(&*fs);
    assert_eq!(summary.damage, 0, "{findings:?}");
    let gap = findings
        .iter()
        .find(|finding| matches!(finding.problem, Problem::NotHeld { .. }));
    let offsets = (Offset(3 * BATCHES as i64), Offset(6 * BATCHES as i64));
    assert_eq!(gap.unwrap().offsets, Some(offsets));

    fs.remove_file(&file_of("log", 2)).unwrap();
    assert_eq!(damage(&*fs).len(), 1, "the active segment was synced");
}

/// When the power of the only replica is cut, offsets that may have been read are not used again.
#[test]
fn hole_that_an_unclean_recovery_leaves_is_no_damage() {
    let fs = memory();
    for next in [None, Some(segment_spec(1, 1 << 32))] {
        run(async {
            let (log, _events) = start(&fs, options()).await;
            let mut spec = spec(Flush::Os);
            if next.is_some() {
                spec.segments[0].end = Some(Offset(3 * BATCHES as i64));
            }
            let number = spec.segments.len() as i32 * i32::from(next.is_some());
            spec.segments.extend(next);
            let partition = log
                .open_partition(spec, OpenOptions::default())
                .await
                .unwrap();
            fill(&partition, number * BATCHES as i32).await;
            log.close().await.unwrap();
        });
    }
    assert_eq!(damage(&*fs), []);
}

#[test]
fn segment_without_index_file_must_reach_to_the_next_one() {
    for number in 0..2 {
        let fs = memory();
        three_segments(&fs);
        let path = file_of("log", number);
        fs.remove_file(&file_of("idx", number)).unwrap();
        assert_eq!(damage(&*fs), [], "its batches are whole");
        let places = places(&*fs, &path);
        let whole = fs.read(&path, 1 << 20).unwrap();
        let log = fs.open(&path, OpenMode::ReadWrite).unwrap();
        let next = Offset((i64::from(number) + 1) * 3 * BATCHES as i64);
        for (position, base) in &places {
            // Cut between two batches, cut within one, a flipped bit.
            for spoil in 0..3 {
                match spoil {
                    0 => log.set_len(*position).unwrap(),
                    1 => log.set_len(position + 20).unwrap(),
                    _ => flip(&*fs, &path, position + 70, 2),
                }
                let damage = damage(&*fs);
                assert_eq!(damage.len(), 1, "{damage:?}");
                assert_eq!(damage[0].offsets, Some((*base, next)));
                let text = damage[0].to_string();
                let name = path.file_name().unwrap().to_str().unwrap();
                assert!(text.contains(name), "{text}");
                log.write_all_vectored_at(&[IoSlice::new(&whole)], 0)
                    .unwrap();
            }
        }
        assert_eq!(damage(&*fs), []);
    }
}

#[test]
fn old_and_new_segments_of_a_compaction_are_no_damage() {
    let fs = memory();
    three_segments(&fs);
    // The files of one that is being put in place: without index file, and not yet whole.
    let other = segment_spec(9, 0).id.0;
    let new = file("log", 0).with_file_name(format!("{:020}-{other}.log", 0));
    let bytes = fs.read(&file("log", 0), 1 << 20).unwrap();
    let log = fs.open(&new, OpenMode::CreateNew).unwrap();
    let part = &bytes[..bytes.len() / 2];
    log.write_all_vectored_at(&[IoSlice::new(part)], 0).unwrap();
    let (summary, findings) = check(&*fs);
    assert_eq!(summary.damage, 0, "{findings:?}");
    let is_overlap = |f: &Finding| matches!(f.problem, Problem::Overlap { .. });
    assert!(findings.iter().any(is_overlap), "{findings:?}");
}

#[test]
fn synced_segment_that_is_gone_is_damage() {
    for cleanly in [true, false] {
        for snapshot in [true, false] {
            let fs = memory();
            used(&fs, cleanly);
            fs.remove_file(&file("log", 1)).unwrap();
            if !snapshot && fs.exists(&file("snap", 1)).unwrap() {
                fs.remove_file(&file("snap", 1)).unwrap();
            }
            let damage = damage(&*fs);
            assert_eq!(damage.len(), 1, "{damage:?}");
            let text = damage[0].to_string();
            let id = segment_spec(1, 0).id.to_string();
            assert!(text.contains(&id), "{text}");
            // A topic that was removed.
            let partition = file("log", 1).parent().unwrap().to_owned();
            fs.remove_dir_all(&partition).unwrap();
            assert_eq!(check(&*fs).0.damage, 0);
        }
    }
}

#[test]
fn synced_segment_may_go_when_a_later_one_is_there() {
    let fs = memory();
    three_segments(&fs);
    for segment in 0..2 {
        for extension in ["log", "idx"] {
            fs.remove_file(&file_of(extension, segment)).unwrap();
        }
        assert_eq!(damage(&*fs), [], "retention removes the oldest ones");
    }
}

fn remove_segment(fs: &dyn Fs, segment: i32) {
    for path in ["log", "snap"].map(|extension| file_of(extension, segment)) {
        if fs.exists(&path).unwrap() {
            fs.remove_file(&path).unwrap();
        }
    }
}

#[test]
fn start_forgets_the_synced_segment_before_it_deletes_it() {
    for is_active in [true, false] {
        let fs = memory();
        used(&fs, false);
        let active: BTreeSet<_> = is_active
            .then_some(segment_spec(1, 0).id)
            .into_iter()
            .collect();
        run(async {
            let (log, _events) = start(&fs, options()).await;
            log.retain_synced_points(&active).await;
        });
        remove_segment(&*fs, 1);
        assert_eq!(damage(&*fs).len(), usize::from(is_active));
    }
}

#[test]
fn missing_segment_is_a_note_after_a_failed_write_of_the_checkpoint() {
    let fs = memory();
    used(&fs, true);
    remove_segment(&*fs, 1);
    fs.open(Path::new("/log/checkpoint.tmp"), OpenMode::Create)
        .unwrap();
    let (summary, findings) = check(&*fs);
    let is_noted = |it: &Finding| matches!(it.problem, Problem::MaybeDeleted { .. });
    assert!(
        summary.damage == 0 && findings.iter().any(is_noted),
        "{findings:?}"
    );
}

#[test]
fn synced_segment_may_go_when_the_active_one_is_elsewhere() {
    let fs = memory();
    used(&fs, true);
    run(async {
        let (log, _events) = start(&fs, options()).await;
        let mut spec = spec(Flush::Always);
        spec.segments = vec![segment_spec(2, 6 * BATCHES as i64)];
        spec.segments[0].held = false;
        (spec.log_start, spec.role) = (spec.segments[0].base, Role::Fenced);
        log.open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        log.close().await.unwrap();
    });
    assert!(!fs.exists(&file("log", 1)).unwrap());
    assert_eq!(damage(&*fs), []);
}

#[test]
fn segment_that_the_node_has_left_may_go_before_or_during_the_check() {
    let fs = memory();
    let checkpoint = Path::new("/log/checkpoint");
    run(async {
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        fill(&partition, 0).await;
        log.close().await.unwrap();
    });
    let stale = fs.read(checkpoint, 1 << 20).unwrap();
    // Left as by a kill, so that the journal still names the segment.
    run(async {
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        fill(&partition, BATCHES as i32).await;
        let end = partition.seal_begin().await.unwrap().end;
        let mut next = segment_spec(1, end.0);
        next.held = false;
        partition.seal_commit(next).await.unwrap();
    });
    for extension in ["log", "idx"] {
        fs.remove_file(&file(extension, 0)).unwrap();
    }
    assert_eq!(damage(&*fs), []);

    let left = fs.read(checkpoint, 1 << 20).unwrap();
    fs.write_atomic(checkpoint, &stale).unwrap();
    assert_eq!(damage(&*fs).len(), 1);
    // Reported after the checkpoint and the journal were read.
    let foreign = file("log", 0).with_file_name("foreign");
    fs.open(&foreign, OpenMode::Create).unwrap();
    let mut leave = |_: &Finding| fs.write_atomic(checkpoint, &left).unwrap();
    let summary = verify(&*fs, Path::new("/log"), &mut leave).unwrap();
    assert_eq!(summary.damage, 0);
}

#[test]
fn synced_segment_may_go_when_a_sealed_one_reaches_as_far() {
    let (before, fs) = (memory(), memory());
    used(&before, true);
    run(async {
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        fill(&partition, 0).await;
        fill(&partition, BATCHES as i32).await;
        let end = partition.seal_begin().await.unwrap().end.0;
        partition.seal_commit(segment_spec(2, end)).await.unwrap();
        log.close().await.unwrap();
    });
    remove_segment(&*fs, 2);
    let checkpoint = Path::new("/log/checkpoint");
    let stale = before.read(checkpoint, 1 << 20).unwrap();
    fs.write_atomic(checkpoint, &stale).unwrap();
    assert_eq!(damage(&*fs), []);
}

#[test]
fn what_comes_back_before_the_second_look_is_no_damage() {
    for segment in [1, 2] {
        let fs = memory();
        three_segments(&fs);
        let path = file_of("log", segment);
        let whole = fs.read(&path, 1 << 20).unwrap();
        fs.remove_file(&path).unwrap();
        if segment == 1 {
            fs.remove_file(&file_of("idx", segment)).unwrap();
        }
        assert_eq!(damage(&*fs).len(), 1);
        // Named after the first listing and before the second.
        fs.open(&path.with_file_name("foreign"), OpenMode::Create)
            .unwrap();
        let mut findings = Vec::new();
        let mut put_back = |finding: &Finding| {
            findings.push(finding.clone());
            if finding.problem == Problem::UnknownFile {
                let log = fs.open(&path, OpenMode::CreateNew).unwrap();
                log.write_all_vectored_at(&[IoSlice::new(&whole)], 0)
                    .unwrap();
            }
        };
        let summary = verify(&*fs, Path::new("/log"), &mut put_back).unwrap();
        assert_eq!(summary.damage, 0, "{findings:?}");
    }
}
