//! Backups are taken during the faults, and the last one is restored into a new node. It has all that was
//! acknowledged when it began, and nothing that the cluster lacks.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mainstem_admin_backup::BackupService;
use mainstem_admin_types::backup::{JobStatus, RestoreFrom};
use mainstem_broker::Broker;
use mainstem_env::Fs as _;
use mainstem_metadata::MemoryDisk;
use mainstem_simulation::{Dice, SimFs};

use super::{Run, count};
use crate::{
    actors::{Publisher, Subscriber},
    cluster::{
        LOOK,
        clients::{FINISHES, PATIENCE, read},
        security::{ask, caller},
    },
    disk::Disk,
    node::{self, Door, Node},
    world::Place,
};

pub(super) const RESTORED: &str = "restore of a backup";
/// The host of the restored node, beyond those of any cluster.
const RESTORED_HOST: u16 = 21;
/// Each broker has its own store, on its disk.
const DIRECTORY: &str = "/store";
const TOPIC: &str = "ledger";
/// How long a backup is waited for. It may go on afterwards.
const BACKUP_WAIT: Duration = Duration::from_secs(15);

/// A backup that has succeeded.
struct Taken {
    /// The files of its store.
    files: Vec<(PathBuf, Vec<u8>)>,
    /// How many messages had been acknowledged when it began.
    acknowledged: usize,
}

fn url() -> String {
    format!("file://{DIRECTORY}")
}

/// Waits for the end of the job that has begun with `status`.
async fn outcome(broker: Broker, backups: BackupService, mut status: JobStatus) -> JobStatus {
    while status.step.is_some() {
        broker.core().env.sleep(LOOK / 10).await;
        status = backups.backup_job().expect("a job");
    }
    status
}

async fn take(run: &Run, dice: &mut Dice, acknowledged: usize) -> Option<Taken> {
    let mut brokers = run.nodes.borrow().living();
    brokers.retain(|(.., node)| !node.broker.kafka().is_gateway());
    // Mostly the same few, so that backups build on earlier ones and on what failed attempts have left.
    let (host, _, node) = brokers.get(dice.index(2))?;
    node.env.fs.create_dir_all(Path::new(DIRECTORY)).ok()?;
    let backups = node.backups().clone();
    let status = ask(node, BACKUP_WAIT, |broker| async move {
        let begun = backups.start_backup(&caller("admin"), &url(), BTreeSet::new());
        Some(outcome(broker, backups, begun.ok()?).await)
    });
    let status = status.await??;
    if let Some(error) = &status.error {
        assert!(!error.contains("another machine"), "{error}");
    }
    let backup = status.backup?;
    assert!(backup.missing.is_empty(), "{backup:?}");
    count(run, "backup");
    let disk = run.nodes.borrow().disk(*host)?;
    let paths = disk
        .files("")
        .into_iter()
        .filter(|path| path.starts_with(DIRECTORY));
    let files = paths.map(|path| {
        let content = disk.content(&path);
        (path, content)
    });
    Some(Taken {
        files: files.collect(),
        acknowledged,
    })
}

/// Starts a new node, and restores the newest backup of `files` into it.
async fn restore(
    run: &Run,
    files: &[(PathBuf, Vec<u8>)],
    offset_gap: Option<u64>,
) -> (Place, Node) {
    let world = run.nodes.borrow().world.clone();
    let disk: SimFs = world.disk();
    for (path, content) in files {
        disk.create_dir_all(path.parent().expect("a directory"))
            .expect("no faults");
        disk.write_atomic(path, content).expect("no faults");
    }
    let place = Place::new(&world, RESTORED_HOST, 0, Arc::new(Disk::new(disk)));
    let node = Node::start(&place, &node::config(&[]), &MemoryDisk::default()).await;
    let node = node.expect("the new node starts");
    let asked = RestoreFrom {
        from: url(),
        backup: None,
        resume: false,
        without_tier: true,
        skip_topics: BTreeSet::new(),
        skip_damaged: false,
        offset_gap,
    };
    let backups = node.backups().clone();
    let status = ask(&node, FINISHES * 4, |broker| async move {
        let begun = backups.start_restore_from(&caller("admin"), asked);
        outcome(broker, backups, begun.expect("no other job")).await
    });
    assert_eq!(status.await.expect("the restore ends").error, None);
    count(run, RESTORED);
    (place, node)
}

pub(super) async fn work(run: &Run, door: &Door) {
    let env = &door.clients;
    let mut dice = run.nodes.borrow().world.dice(9530);
    let mut device = Publisher::new("writer", TOPIC, 2, dice.next_u64());
    let mut sleeper = Subscriber::new("auditor", &[(TOPIC, 1)]);
    while env.timeout(PATIENCE, sleeper.begin(door)).await.is_err() {}
    // The backups that end when all is well again have met no fault, so some seeds restore an earlier one.
    let until = env.now() + Duration::from_secs(10 + dice.below(30));
    let mut last = None;
    while !run.stops.get() {
        if env.timeout(PATIENCE, device.live(door, 5)).await.is_ok() && env.now() < until {
            last = take(run, &mut dice, device.sent().len()).await.or(last);
        }
        env.sleep(Duration::from_millis(dice.below(2000))).await;
    }
    let Some(taken) = last else { return };
    let offset_gap = dice.one_in(2).then_some(0);
    count(
        run,
        if offset_gap.is_some() {
            "restore without a gap"
        } else {
            "restore with a gap"
        },
    );
    let (_place, restored) = Box::pin(restore(run, &taken.files, offset_gap)).await;

    let acknowledged = &device.sent()[..taken.acknowledged];
    let records = read(&restored, TOPIC).await;
    assert!(
        records.values().take(acknowledged.len()).eq(acknowledged),
        "the backup lacks records"
    );
    let has_all = |subscriber: &Subscriber| subscriber.has(TOPIC, acknowledged);
    let delivered = env
        .timeout(FINISHES, sleeper.live(&restored, has_all))
        .await;
    assert!(
        delivered.is_ok(),
        "a restored session does not get its backlog"
    );

    let image = restored.broker.image();
    for topic in image
        .topics_by_id
        .values()
        .filter(|topic| !topic.is_brokers_own())
    {
        let gap_end = topic.partitions[0]
            .restored
            .map_or(0, |restored| restored.base.0);
        let original = read(door, &topic.name).await;
        // The restored node publishes the delayed messages behind the restore's gap.
        for (offset, value) in read(&restored, &topic.name).await.range(..gap_end) {
            assert_eq!(
                original.get(offset),
                Some(value),
                "{} at {offset}",
                topic.name
            );
        }
    }

    let mut newcomer = Publisher::new("newcomer", TOPIC, 1, dice.next_u64());
    newcomer.live(&restored, 5).await;
    let has_new = |subscriber: &Subscriber| subscriber.has(TOPIC, newcomer.sent());
    let delivered = env
        .timeout(FINISHES, sleeper.live(&restored, has_new))
        .await;
    assert!(delivered.is_ok(), "a restored session skips new records");
}
