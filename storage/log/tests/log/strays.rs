//! Files and directories that are not what, or not where, the log would have them: what a node would not
//! read, `verify` names.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Fs, RealFs};
use mainstem_log::{Flush, LogOptions, OpenOptions, verify::Problem};
use mainstem_record::Offset;
use mainstem_simulation::SimFs;

use crate::support::{
    append, assert_undamaged, batch, damage, options, partition_id, run, segment_spec, spec, start,
};

/// A log on a real disk, with a sealed segment and an active one; its node was killed.
struct Used {
    _dir: tempfile::TempDir,
    options: LogOptions,
}

impl Used {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions {
            dir: dir.path().join("log"),
            ..options()
        };
        run(async {
            let (log, _events) = start(&real(), options.clone()).await;
            let partition = log
                .open_partition(spec(Flush::Always), OpenOptions::default())
                .await
                .unwrap();
            for value in ["a", "b"] {
                let ticket = partition.append(append(batch(&[value]))).await.unwrap();
                ticket.await.unwrap();
                if value == "a" {
                    partition.seal_begin().await.unwrap();
                    partition.seal_commit(segment_spec(1, 1)).await.unwrap();
                }
            }
        });
        let used = Self { _dir: dir, options };
        assert_eq!(used.damage(), []);
        used
    }

    fn damage(&self) -> Vec<(PathBuf, Problem)> {
        let found = damage(&RealFs, &self.options.dir).into_iter();
        found.map(|found| (found.path, found.problem)).collect()
    }

    fn topic(&self) -> PathBuf {
        let topic = partition_id(0).topic.to_string();
        self.options.dir.join("partitions").join(topic)
    }

    /// A file of the sealed segment.
    fn file(&self, extension: &str) -> PathBuf {
        let name = format!("{:020}-{}.{extension}", 0, segment_spec(0, 0).id);
        self.topic().join("0").join(name)
    }
}

fn real() -> Arc<dyn Fs> {
    Arc::new(RealFs)
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

#[test]
fn file_that_is_a_link_is_read_and_one_that_leads_nowhere_is_named() {
    let used = Used::new();
    for extension in ["log", "idx"] {
        let path = used.file(extension);
        let elsewhere = used.options.dir.with_file_name("elsewhere");
        fs::rename(&path, &elsewhere).unwrap();
        symlink(&elsewhere, &path).unwrap();
        assert_eq!(used.damage(), []);
        fs::remove_file(&path).unwrap();
        for target in [Path::new("nowhere"), &path] {
            symlink(target, &path).unwrap();
            let found = used.damage();
            let named = found.iter().filter(|(at, _)| *at == path);
            let named: Vec<_> = named.map(|(_, problem)| problem).collect();
            assert!(
                matches!(*named, [Problem::NoFile { .. }]),
                "{target:?}: {found:?}"
            );
            fs::remove_file(&path).unwrap();
        }
        fs::rename(&elsewhere, &path).unwrap();
    }
}

#[test]
fn directory_may_be_a_link_and_nothing_else() {
    let used = Used::new();
    for dir in [used.topic(), used.topic().join("0")] {
        let elsewhere = used.options.dir.with_file_name("elsewhere");
        fs::rename(&dir, &elsewhere).unwrap();
        symlink(&elsewhere, &dir).unwrap();
        let batches = fs::read(used.file("log")).unwrap();
        assert_eq!(used.damage(), []);
        // What is behind the link is looked at.
        let mut spoilt = batches.clone();
        *spoilt.last_mut().unwrap() ^= 1;
        fs::write(used.file("log"), spoilt).unwrap();
        assert_eq!(used.damage().len(), 1);
        fs::write(used.file("log"), batches).unwrap();
        fs::remove_file(&dir).unwrap();

        symlink("nowhere", &dir).unwrap();
        assert_eq!(used.damage(), [(dir.clone(), Problem::NoDirectory)]);
        fs::remove_file(&dir).unwrap();
        fs::write(&dir, b"a file").unwrap();
        assert_eq!(used.damage(), [(dir.clone(), Problem::NoDirectory)]);
        fs::remove_file(&dir).unwrap();
        fs::rename(&elsewhere, &dir).unwrap();
    }
}

#[test]
fn what_has_another_name_than_the_log_gives_is_named() {
    let used = Used::new();
    let topic = used.topic();
    let file = name(&used.file("log"));
    let upper = |name: &str| name.to_uppercase();
    let short = format!("0{}", file.trim_start_matches('0'));
    let ring = used.options.dir.join("journal").join("0.ring");
    for (path, other) in [
        (topic.clone(), upper(&name(&topic))),
        (topic.join("0"), "00".to_owned()),
        (used.file("log"), upper(&file)),
        (used.file("log"), short),
        (ring, "00.ring".to_owned()),
    ] {
        let misnamed = path.with_file_name(other);
        fs::rename(&path, &misnamed).unwrap();
        let found = used.damage();
        let meant = Problem::Misnamed { name: name(&path) };
        assert!(found.contains(&(misnamed.clone(), meant)), "{found:?}");
        fs::rename(&misnamed, &path).unwrap();
    }
    assert_eq!(used.damage(), []);
    // What nobody takes for the log's is left alone.
    fs::write(topic.join("notes.txt"), b"mine").unwrap();
    assert_eq!(used.damage(), []);
}

/// Every state that the removal, the making and the copying of a segment go through is told from the loss
/// of a file.
#[test]
fn index_file_without_batches_is_a_loss_only_if_nothing_tells_of_a_change() {
    let used = Used::new();
    let (batches, aside) = (used.file("log"), used.options.dir.with_file_name("aside"));
    fs::rename(&batches, &aside).unwrap();
    assert_eq!(used.damage(), [(batches, Problem::MissingSegment)]);
    for extension in ["log.deleted", "log.tmp", "log.copy"] {
        fs::rename(&aside, used.file(extension)).unwrap();
        assert_eq!(used.damage(), [], "{extension}");
        fs::rename(used.file(extension), &aside).unwrap();
    }
}

#[test]
fn segment_goes_without_a_moment_that_looks_like_a_loss() {
    for (changes, seed) in (0..40).flat_map(|changes| (0..4).map(move |seed| (changes, seed))) {
        let disk = SimFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        run(async {
            let (log, _events) = start(&fs, options()).await;
            let partition = log
                .open_partition(spec(Flush::Always), OpenOptions::default())
                .await
                .unwrap();
            for number in 0..3 {
                let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
                ticket.await.unwrap();
                partition.seal_begin().await.unwrap();
                let next = segment_spec(number + 1, i64::from(number) + 1);
                partition.seal_commit(next).await.unwrap();
            }
            disk.crash_in(changes, seed);
            let oldest = [0, 1].map(|number| segment_spec(number, 0).id);
            partition.drop_segments(&oldest, Offset(2)).await.unwrap();
            log.remove_partition(partition_id(0)).await.unwrap();
        });
        if let Some(left) = disk.take_image() {
            assert_undamaged(&left);
        }
    }
}

/// Segments come and go while the files are read.
#[test]
fn running_node_is_not_called_damaged() {
    const ROUNDS: i32 = 150;
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions {
        dir: dir.path().join("log"),
        ..options()
    };
    let churn = async {
        let (log, _events) = start(&real(), options.clone()).await;
        let partition = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        for number in 1..=ROUNDS {
            let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
            ticket.await.unwrap();
            partition.seal_begin().await.unwrap();
            let next = segment_spec(number, i64::from(number));
            partition.seal_commit(next).await.unwrap();
            if number > 2 {
                let oldest = segment_spec(number - 3, 0).id;
                let start = Offset(i64::from(number) - 2);
                partition.drop_segments(&[oldest], start).await.unwrap();
            }
        }
    };
    std::thread::scope(|scope| {
        let node = scope.spawn(|| run(churn));
        let mut looks = 0;
        while !node.is_finished() {
            assert_eq!(damage(&RealFs, &options.dir), [], "look {looks}");
            looks += 1;
        }
        node.join().unwrap();
    });
}
