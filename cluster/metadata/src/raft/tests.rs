use std::{sync::Arc, time::Duration};

use mainstem_env::Env;
use openraft::{
    EntryPayload, LeaderId, RaftLogReader, RaftSnapshotBuilder,
    storage::{RaftLogStorage, RaftStateMachine},
    testing::{StoreBuilder, Suite},
};
use tokio::sync::watch;

use super::{
    Entry, LogId, PublishedImage, QuorumConnections, QuorumNode, RaftBootstrap, RaftLog,
    RaftOptions, StorageResult, Types, check, check_again,
    log_store::LogStore,
    runtime::within_sync,
    state_machine::{AppliedState, StateMachine},
};
use crate::{
    command::{Applied, Command},
    error::StoreError,
    log::MetadataLog,
    store::{Durability, Key, MemoryDisk, MemoryStore, Store},
};

/// Makes a fresh store for each test of openraft's suite; `G` holds what it lies on.
struct Builder<G>(fn() -> (G, Arc<dyn Store>));

impl<G: Send + Sync> StoreBuilder<Types, LogStore, StateMachine, G> for Builder<G> {
    async fn build(&self) -> StorageResult<(G, LogStore, StateMachine)> {
        let (guard, store) = (self.0)();
        let env = Env::real();
        // The suite trims logs of which there is no snapshot.
        let (_, covers) = watch::channel(Some(LogId::new(LeaderId::new(u64::MAX, 0), 0)));
        let log = LogStore::new(env.clone(), Arc::clone(&store), Arc::default(), covers);
        let machine = StateMachine::new(env, store, Arc::default(), AppliedState::default(), None);
        Ok((guard, log, machine))
    }
}

#[test]
fn memory_store_passes_the_suite_of_openraft() {
    let builder = Builder(|| ((), Arc::new(MemoryStore::default()) as Arc<dyn Store>));
    within_sync(&Env::real(), || Suite::test_all(builder).expect("suite"));
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_store_passes_the_suite_of_openraft() {
    let builder = Builder(|| {
        let dir = tempfile::tempdir().expect("dir");
        let store =
            crate::store::RocksStore::open(&dir.path().join("db"), true, u64::MAX).expect("open");
        (dir, Arc::new(store) as Arc<dyn Store>)
    });
    within_sync(&Env::real(), || Suite::test_all(builder).expect("suite"));
}

#[tokio::test]
async fn an_append_carries_a_small_part_of_a_long_log_and_at_least_one_entry() {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::default());
    let entry = |index: u64| {
        let entry = Entry {
            log_id: LogId::new(LeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        };
        let mut bytes = serde_json::to_vec(&entry).expect("json");
        bytes.resize(if index == 0 { 1 << 20 } else { 2048 }, b' ');
        (index, bytes)
    };
    let entries: Vec<_> = (0..300).map(entry).collect();
    store.append(&entries).expect("append");
    let (_sender, covers) = watch::channel(None);
    let mut log = LogStore::new(Env::real(), store, Arc::default(), covers);
    for (start, count) in [(0, 1), (1, 33)] {
        let read = log.limited_get_log_entries(start, 300).await;
        assert_eq!(read.expect("read").len(), count);
    }
}

fn options(store: &Arc<dyn Store>) -> RaftOptions {
    RaftOptions {
        env: Env::real(),
        node: 1,
        store: Arc::clone(store),
        content: check(&**store).expect("sound"),
        published: Arc::default(),
        links: QuorumConnections::new(None),
        me: QuorumNode::default(),
        voters_wanted: 1,
        feature_level_max: crate::FeatureLevel::LATEST,
    }
}

async fn start(store: &Arc<dyn Store>) -> (Arc<RaftLog>, Arc<PublishedImage>) {
    let options = options(store);
    let published = Arc::clone(&options.published);
    let log = Box::pin(RaftLog::start(options, RaftBootstrap::Alone)).await;
    (log.expect("start"), published)
}

/// Stops Raft and leaves the store open.
async fn stop(log: &RaftLog) {
    let stopped = log.raft().call(|raft| raft.shutdown()).await;
    stopped.expect("stop");
}

/// A stored log id of term 1.
fn log_id(index: u64) -> Vec<u8> {
    let leader_id = serde_json::json!({ "term": 1, "node_id": 1 });
    let id = serde_json::json!({ "leader_id": leader_id, "index": index });
    serde_json::to_vec(&id).expect("encode")
}

fn memory() -> Arc<dyn Store> {
    Arc::new(MemoryStore::default())
}

#[tokio::test]
async fn a_restart_applies_everything_that_was_committed() {
    let store = memory();
    let (log, _) = start(&store).await;
    for _ in 0..10 {
        log.propose(Command::AllocateProducerIds { count: 7 }, None)
            .await
            .expect("propose");
    }
    stop(&log).await;
    // Even if the crash took what was not synced: which entries were committed.
    let first = log_id(1);
    store
        .put(Key::Committed, &first, Durability::Lazy)
        .expect("put");

    assert!(!check(&*store).expect("sound").is_blank);
    let (log, published) = start(&store).await;
    let answer = log
        .propose(Command::AllocateProducerIds { count: 1 }, None)
        .await;
    assert_eq!(
        answer,
        Ok(Applied::ProducerIds {
            first: 70,
            count: 1
        })
    );
    let health = log.health();
    assert!(health.leader && !health.failed);
    assert_eq!(published.image().next_producer_id, 71);
    assert!(health.committed >= published.image().version);
}

#[tokio::test]
async fn the_log_is_trimmed_behind_a_snapshot_and_a_restart_needs_no_more() {
    let store = memory();
    let (log, published) = start(&store).await;
    for _ in 0..6_500 {
        log.propose(Command::AllocateProducerIds { count: 1 }, None)
            .await
            .expect("propose");
    }
    let mut metrics = log.raft().metrics();
    let trimmed = metrics.wait_for(|metrics| metrics.purged.is_some());
    Env::real()
        .timeout(Duration::from_secs(20), trimmed)
        .await
        .expect("in time")
        .ok();
    assert!(store.read(0, u64::MAX, usize::MAX).expect("read").len() < 6_000);
    let image = published.image();
    stop(&log).await;

    check(&*store).expect("sound");
    let (log, published) = start(&store).await;
    log.propose(Command::Barrier, None).await.expect("propose");
    assert_eq!(published.image().next_producer_id, image.next_producer_id);
}

#[tokio::test]
async fn a_few_large_entries_cause_a_snapshot_and_a_purge_across_restarts() {
    let disk = MemoryDisk::default();
    let open = || Arc::new(MemoryStore::new(disk.clone())) as Arc<dyn Store>;
    // The command is rejected, and takes its room in the log all the same.
    let large = Command::SetClusterId {
        cluster_id: "x".repeat(1 << 20),
    };

    // No run alone writes a budget of bytes.
    for _ in 0..7 {
        let (log, _) = start(&open()).await;
        log.propose(Command::AllocateProducerIds { count: 1 }, None)
            .await
            .expect("propose");
        for _ in 0..3 {
            let _ = log.propose(large.clone(), None).await;
        }
        log.close().await.expect("close");
    }

    let store = open();
    let stored_entries = || store.read(0, u64::MAX, usize::MAX).expect("read").len();
    let (log, published) = start(&store).await;
    let deadline = log.env.now() + Duration::from_secs(20);
    while stored_entries() > 18 {
        assert!(log.env.now() < deadline, "{} entries", stored_entries());
        log.env.sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(published.image().next_producer_id, 7);
    log.close().await.expect("close");
    check(&*open()).expect("sound");
}

#[tokio::test]
async fn a_start_parses_no_committed_entry_that_the_check_has_parsed() {
    let store = memory();
    let (log, _) = start(&store).await;
    for _ in 0..20 {
        log.propose(Command::AllocateProducerIds { count: 1 }, None)
            .await
            .expect("propose");
    }
    stop(&log).await;
    let options = options(&store);
    let published = Arc::clone(&options.published);

    // Only a second reading would notice this.
    store.append(&[(7, b"{}".to_vec())]).expect("append");
    Box::pin(RaftLog::start(options, RaftBootstrap::Alone))
        .await
        .expect("start");
    assert_eq!(published.image().next_producer_id, 20);
}

#[tokio::test]
async fn the_check_applies_no_entry_that_may_be_uncommitted() {
    let store = memory();
    let (log, _) = start(&store).await;
    for _ in 0..5 {
        log.propose(Command::AllocateProducerIds { count: 1 }, None)
            .await
            .expect("propose");
    }
    stop(&log).await;
    store
        .put(Key::Committed, &log_id(3), Durability::Lazy)
        .expect("put");

    let content = check(&*store).expect("sound");
    assert_eq!(content.state.applied.map(|id| id.index), Some(3));
    assert_eq!(content.state.image.next_producer_id, 2);
    assert_eq!(content.snapshot_covers, None);
}

#[tokio::test]
async fn a_second_check_is_skipped_only_if_the_store_is_unchanged() {
    let store = memory();
    let (log, _) = start(&store).await;
    for _ in 0..5 {
        log.propose(Command::Barrier, None).await.expect("propose");
    }
    stop(&log).await;

    let mut marked = check(&*store).expect("sound");
    marked.snapshot_bytes = 7;
    let kept = check_again(&*store, Some(marked)).expect("unchanged");
    assert_eq!(kept.snapshot_bytes, 7);

    store.truncate(4).expect("truncate");
    assert!(matches!(
        check_again(&*store, Some(kept)),
        Err(StoreError::Hole { .. })
    ));
}

#[tokio::test]
async fn a_store_that_lost_something_is_refused() {
    let store = memory();
    assert!(check(&*store).expect("blank").is_blank);
    let (log, _) = start(&store).await;
    for _ in 0..5 {
        log.propose(Command::Barrier, None).await.expect("propose");
    }
    stop(&log).await;
    let entries = store.read(0, u64::MAX, usize::MAX).expect("read");

    store.truncate(4).expect("truncate");
    assert!(
        matches!(check(&*store), Err(StoreError::Hole { .. })),
        "lost the end"
    );
    store.append(&entries[5..]).expect("append");
    assert!(
        matches!(check(&*store), Err(StoreError::Hole { index: 4 })),
        "lost the middle"
    );
    store.append(&entries).expect("append");
    check(&*store).expect("whole again");
    store.append(&[(2, b"{}".to_vec())]).expect("append");
    assert!(
        matches!(check(&*store), Err(StoreError::Decode { .. })),
        "not an entry"
    );
    store.append(&entries).expect("append");
    store.purge(2, &log_id(2)).expect("purge");
    assert!(
        matches!(check(&*store), Err(StoreError::Missing { .. })),
        "trimmed, no snapshot"
    );
}

#[tokio::test]
async fn a_first_start_that_died_before_its_vote_is_finished() {
    let store = memory();
    let (log, _) = start(&store).await;
    stop(&log).await;
    let entries = store.read(0, 2, usize::MAX).expect("read");

    let store = memory();
    store.append(&entries[..1]).expect("append");
    assert!(check(&*store).expect("sound").is_blank, "nothing was voted");
    let (log, _) = start(&store).await;
    assert_eq!(
        log.propose(Command::Barrier, None).await,
        Ok(Applied::Barrier)
    );
    stop(&log).await;

    let store = memory();
    store.append(&entries).expect("append");
    assert!(matches!(
        check(&*store),
        Err(StoreError::Missing { what: "vote" })
    ));
}

#[tokio::test]
async fn a_failed_store_stops_the_log_for_good() {
    let store = memory();
    let (log, published) = start(&store).await;
    log.propose(Command::AllocateProducerIds { count: 1 }, None)
        .await
        .expect("propose");
    store.close().expect("close");
    for _ in 0..2 {
        let answer = log
            .propose(Command::AllocateProducerIds { count: 1 }, None)
            .await;
        assert_eq!(answer, Err(crate::error::ProposeError::Fatal));
    }
    assert!(log.health().failed && !log.health().leader);
    assert!(log.health().store_failed);
    assert_eq!(published.image().next_producer_id, 1);
}

#[tokio::test]
async fn stored_snapshot_always_covers_what_is_trimmed() {
    let (env, store) = (Env::real(), memory());
    let at = |index| LogId::new(LeaderId::new(0, 0), index);
    let mut machine = StateMachine::new(
        env.clone(),
        store.clone(),
        Arc::default(),
        AppliedState::default(),
        None,
    );
    let mut log = LogStore::new(
        env,
        store.clone(),
        Arc::default(),
        machine.snapshot_covers(),
    );
    let mut overtaken = machine.get_snapshot_builder().await;
    let mut sent = overtaken.build_snapshot().await.expect("built");
    sent.meta.last_log_id = Some(at(9));

    let (trimmed, installed) = tokio::join!(
        log.purge(at(9)),
        machine.install_snapshot(&sent.meta, sent.snapshot)
    );
    trimmed.and(installed).expect("both");
    overtaken.build_snapshot().await.expect("built");
    check(&*store).expect("the older snapshot has not replaced the later one");

    drop((machine, overtaken));
    log.purge(at(20))
        .await
        .expect_err("its snapshot is never stored");
    check(&*store).expect("nothing more is trimmed");
}
