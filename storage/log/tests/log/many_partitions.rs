//! Work that must follow what has changed, and not the number of partitions.

use std::{
    collections::{BTreeSet, HashSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use mainstem_env::{Fs, MemFs};
use mainstem_log::{Flush, Log, OpenOptions, Partition, PartitionSpec};
use mainstem_record::Offset;
use mainstem_simulation::SimFs;

use crate::support::{append, batch, options, partition_id, run, segment_spec, spec, start};

async fn open(log: &Log, index: i32) -> Partition {
    let spec = PartitionSpec {
        id: partition_id(index),
        ..spec(Flush::Always)
    };
    log.open_partition(spec, OpenOptions::default())
        .await
        .unwrap()
}

async fn put(partition: &Partition) {
    let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
    ticket.await.unwrap();
}

#[test]
fn change_feed_reports_each_change_once_and_no_idle_partition() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, _events) = start(&fs, options()).await;
        let idle = open(&log, 0).await;
        let feed = log.change_feed();
        let slow_feed = log.change_feed();
        assert_eq!(feed.take(), [idle.id()].into());

        let busy = open(&log, 1).await;
        let only_busy = BTreeSet::from([busy.id()]);
        assert_eq!(feed.take(), only_busy, "opened");
        assert_eq!(feed.take(), [].into());

        for _ in 0..2 {
            put(&busy).await;
            assert_eq!(feed.take(), only_busy, "appended");
        }

        busy.seal_begin().await.unwrap();
        busy.seal_commit(segment_spec(1, 2)).await.unwrap();
        assert_eq!(feed.take(), only_busy, "rolled");

        let sealed = segment_spec(0, 0).id;
        busy.delete_copy(sealed).await.unwrap();
        assert_eq!(feed.take(), only_busy, "copy deleted");

        busy.drop_segments(&[sealed], Offset(2)).await.unwrap();
        assert_eq!(feed.take(), only_busy, "segment dropped");

        log.remove_partition(busy.id()).await.unwrap();
        assert_eq!(feed.take(), only_busy, "removed");
        assert_eq!(feed.take(), [].into());
        assert_eq!(slow_feed.take(), [idle.id(), busy.id()].into());
    });
}

#[test]
fn stray_partitions_of_a_topic_share_their_syncs() {
    const STRAYS: u8 = 50;

    run(async {
        let disk = SimFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let (log, _events) = start(&fs, options()).await;
        for index in 0..STRAYS {
            open(&log, index.into()).await;
        }
        log.close().await.unwrap();

        let (log, _events) = start(&fs, options()).await;
        let before = disk.changes();
        let moved = log.remove_unknown(&HashSet::new()).await.unwrap();
        assert_eq!(moved, usize::from(STRAYS));

        // Each stray takes one rename.
        let changes = disk.changes() - before;
        assert!(changes <= u64::from(STRAYS) + 10, "{changes} changes");
        let trash = disk.power_cut(0).read_dir(Path::new("/log/trash"));
        assert_eq!(trash.unwrap().len(), moved);
    });
}

#[test]
fn opening_a_moved_partition_rewrites_the_checkpoint_only_after_a_removal() {
    mainstem_simulation::run(0, |world| async move {
        let disk = world.disk();
        let env = world.process(&disk, 0).env.clone();
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env.clone(), options(), &registry).await.unwrap();
        let settle = || env.sleep(Duration::from_secs(5));

        let journalled = open(&log, 0).await;
        for _ in 0..3 {
            put(&journalled).await;
            settle().await;
        }
        assert_eq!(disk.files(".ring").len(), 1);

        let checkpoint = || disk.content(Path::new("/log/checkpoint"));
        let moved = |index| PartitionSpec {
            id: partition_id(index),
            segments: vec![segment_spec(1, 0)],
            ..spec(Flush::Always)
        };

        let before = checkpoint();
        log.open_partition(moved(1), OpenOptions::default())
            .await
            .unwrap();
        assert_eq!(checkpoint(), before);

        // The journal names the segment of the removed partition.
        log.remove_partition(journalled.id()).await.unwrap();
        settle().await;
        let before = checkpoint();
        log.open_partition(moved(0), OpenOptions::default())
            .await
            .unwrap();
        assert_ne!(checkpoint(), before);
    });
}
