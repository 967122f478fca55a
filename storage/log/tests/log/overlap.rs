//! Journal syncs that overlap: nothing passes an unfinished sync, and no failure is hidden.

use std::{sync::Arc, time::Duration};

use mainstem_env::{Env, Fs};
use mainstem_log::{
    Ack, Append, AppendError, AppendTicket, Flush, Log, LogOptions, OpenOptions, Partition,
    SyncOverlap,
};
use mainstem_simulation::{Faults, SimFs};
use prometheus::Registry;

use crate::gate::{Gate, GateFs, Stalled, two_workers};
use crate::journal::put;
use crate::support::{append, assert_undamaged, batch, options, spec, start, values};

/// The time in which something that must not happen would happen.
const A_WHILE: Duration = Duration::from_millis(50);

/// One partition whose journal is in use, and that has nothing unsynced.
struct Rig {
    env: Env,
    fs: SimFs,
    gate: Arc<Gate>,
    partition: Partition,
    /// The number of records that were acknowledged before the test.
    synced: i64,
    _log: Log,
}

impl Rig {
    async fn start(sync_overlap: SyncOverlap) -> Self {
        let fs = SimFs::new();
        let gated = GateFs::over(fs.clone());
        let gate = gated.gate.clone();
        let env = Env::real().with_fs(Arc::new(gated));
        let options = LogOptions {
            shards: 1,
            sync_overlap,
            // Nothing else syncs the segment.
            open_files_max: 64,
            recovery_point_bytes: 1 << 20,
            recovery_scan_bytes_max: 1 << 30,
            ..options()
        };
        let (log, _events) = Log::start(env.clone(), options, &Registry::new())
            .await
            .unwrap();
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();

        while gate.journal_syncs.lock().is_empty() {
            put(&partition, "warm").await;
        }
        let synced = partition.ends().synced_end.0;
        Self {
            env,
            fs,
            gate,
            partition,
            synced,
            _log: log,
        }
    }

    async fn append(&self, value: &str) -> AppendTicket {
        self.partition
            .append(append(batch(&[value])))
            .await
            .unwrap()
    }

    /// Appends a record whose call of the journal is held back, while later calls pass.
    async fn append_held(&self, what: Stalled) -> AppendTicket {
        self.gate.close(what, vec![".ring".to_owned()]);
        let ticket = self.append("held").await;
        self.gate.wait_for(1);
        self.gate.let_others_pass();
        ticket
    }

    /// Appends a record, and waits until the disk has answered a sync.
    async fn append_synced(&self) -> AppendTicket {
        let syncs = self.gate.journal_syncs.lock().len();
        let ticket = self.append("later").await;
        while self.gate.journal_syncs.lock().len() == syncs {
            self.env.sleep(Duration::from_millis(1)).await;
        }
        ticket
    }

    fn fail_syncs(&self, sync: bool) {
        self.fs.set_faults(Faults {
            sync,
            ..Faults::default()
        });
    }

    async fn assert_waits(&self, ticket: &mut AppendTicket) {
        assert!(self.env.timeout(A_WHILE, ticket).await.is_err());
        assert_eq!(self.partition.ends().synced_end.0, self.synced);
    }
}

#[test]
fn appends_get_their_own_syncs_up_to_a_limit() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        rig.gate.close(Stalled::Syncs, vec![".ring".to_owned()]);
        let mut tickets = Vec::new();
        for count in 1..=4 {
            tickets.push(rig.append("a").await);
            rig.gate.wait_for(count);
        }

        tickets.push(rig.append("b").await);
        rig.assert_waits(&mut tickets[4]).await;
        assert_eq!(rig.gate.waiting(), 4);

        rig.gate.open();
        for (offset, ticket) in (rig.synced..).zip(tickets) {
            assert_eq!(ticket.await.unwrap().base_offset.0, offset);
        }
    });
}

#[test]
fn no_sync_overlaps_unless_the_options_allow_it() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Never).await;
        // After this append, the shard leaves its syncs to the journal's thread.
        let unsynced = Append::Batch {
            batch: batch(&["a"]),
            ack: Ack::Written,
        };
        rig.partition.append(unsynced).await.unwrap().await.unwrap();
        rig.partition.flush().await.unwrap();

        let held = rig.append_held(Stalled::Syncs).await;
        let syncs = rig.gate.journal_syncs.lock().len();
        let mut later = rig.append("later").await;
        assert!(rig.env.timeout(A_WHILE, &mut later).await.is_err());
        assert_eq!(rig.gate.journal_syncs.lock().len(), syncs);

        rig.gate.open();
        held.await.unwrap();
        later.await.unwrap();
    });
}

#[test]
fn finished_sync_waits_for_an_earlier_one() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        let held = rig.append_held(Stalled::Writes).await;
        let mut later = rig.append_synced().await;
        rig.assert_waits(&mut later).await;

        rig.gate.open();
        held.await.unwrap();
        later.await.unwrap();
    });
}

#[test]
fn later_sync_does_not_take_the_error_of_an_earlier_record() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        let held = rig.append_held(Stalled::Syncs).await;
        // This sync meets the pages of both records, and loses them.
        rig.fail_syncs(true);
        let later = rig.append_synced().await;
        rig.fail_syncs(false);

        rig.gate.open();
        assert_eq!(held.await, Err(AppendError::ShardFailed));
        assert_eq!(later.await, Err(AppendError::ShardFailed));
    });
}

#[test]
fn successful_sync_counts_for_nothing_after_an_earlier_one_has_failed() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        let held = rig.append_held(Stalled::Writes).await;
        let later = rig.append_synced().await;
        rig.fail_syncs(true);

        rig.gate.open();
        assert_eq!(held.await, Err(AppendError::ShardFailed));
        assert_eq!(later.await, Err(AppendError::ShardFailed));
        rig.env.sleep(A_WHILE).await;
        assert_eq!(rig.partition.ends().synced_end.0, rig.synced);
    });
}

/// Starts on a copy of the disk, in which the segment has lost its unsynced records.
async fn assert_replays_only_what_was_acknowledged(rig: &Rig, left: SimFs) {
    let unsynced = batch(&["held"]).len() + batch(&["later"]).len();
    left.edit(&left.files(".log")[0], |content| {
        content.truncate(content.len() - unsynced)
    });
    assert_undamaged(&left);

    let left: Arc<dyn Fs> = Arc::new(left);
    let (log, mut events) = start(&left, options()).await;
    let partition = log
        .open_partition(spec(Flush::Always), OpenOptions::default())
        .await
        .unwrap();
    assert!(events.try_recv().is_err(), "nothing acknowledged is lost");
    assert_eq!(values(&partition).await, vec!["warm"; rig.synced as usize]);
}

#[test]
fn replay_ignores_the_records_after_a_missing_one() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        let _held = rig.append_held(Stalled::Writes).await;
        let _later = rig.append_synced().await;
        let left = rig.fs.process_death();
        rig.gate.open();

        assert_replays_only_what_was_acknowledged(&rig, left).await;
    });
}

#[test]
fn replay_ignores_the_records_after_a_torn_one() {
    two_workers().block_on(async {
        let rig = Rig::start(SyncOverlap::Always).await;
        let _held = rig.append_held(Stalled::Syncs).await;
        let _later = rig.append_synced().await;
        let left = rig.fs.process_death();
        rig.gate.open();

        left.edit(&left.files(".ring")[0], |content| {
            let at = content.windows(4).position(|bytes| bytes == b"held");
            content[at.unwrap()] = 0;
        });
        assert_replays_only_what_was_acknowledged(&rig, left).await;
    });
}
