//! Keeps compaction and retention away from records that a higher crate has yet to read.
//!
//! The cleaner and the upload workers do not know that reader. Before removing records, they send a
//! [`HoldQuery`] and wait for the answer. The reader's crate starts the task that owns the reader
//! and answers the queries. An answer is computed after its query, and so is never stale.

use std::{sync::Weak, time::Duration};

use mainstem_env::Env;
use mainstem_metadata::DiskFault;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::Partitions;
use crate::tier::upload::LocalReader;

/// The maximum number of queued queries. Further senders wait.
const QUERIES_MAX: usize = 32;
/// The longest time that a deletion waits for its reader, and the pause between its queries.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(3);
const RELEASE_PAUSE: Duration = Duration::from_millis(10);

/// The queries to one [`LocalReader`].
pub(crate) struct ReaderHold {
    env: Env,
    queries: mpsc::Sender<HoldQuery>,
    /// `None` once a reader's task has taken the receiver.
    unserved: Mutex<Option<mpsc::Receiver<HoldQuery>>>,
}

/// Asks whether the records of a partition below `wanted` may be removed.
struct HoldQuery {
    id: PartitionId,
    wanted: Offset,
    reply: oneshot::Sender<Option<Offset>>,
}

// === impl ReaderHold ===

impl ReaderHold {
    pub(crate) fn new(env: &Env) -> Self {
        let (queries, receiver) = mpsc::channel(QUERIES_MAX);
        Self {
            env: env.clone(),
            queries,
            unserved: Mutex::new(Some(receiver)),
        }
    }

    /// Starts the task that answers for `reader` until this hold is dropped. The hold applies as
    /// soon as the call returns. Only the first call has an effect.
    pub(crate) fn serve(&self, reader: Weak<dyn LocalReader>) {
        let Some(mut queries) = self.unserved.lock().take() else {
            return;
        };
        self.env.spawn("reader hold", async move {
            while let Some(HoldQuery { id, wanted, reply }) = queries.recv().await {
                let needed = reader
                    .upgrade()
                    .and_then(|reader| reader.needs_from(id, wanted));
                // The asking task may have been cancelled.
                let _ = reply.send(needed);
            }
        });
    }

    /// Returns the answer of [`LocalReader::needs_from`], or `None` without a reader. If the
    /// runtime has dropped the reader's task, every record counts as needed.
    pub(crate) async fn needed_from(&self, id: PartitionId, wanted: Offset) -> Option<Offset> {
        if self.unserved.lock().is_some() {
            return None;
        }
        let (reply, answer) = oneshot::channel();
        // A failed send drops `reply`, which fails `answer`.
        let _ = self.queries.send(HoldQuery { id, wanted, reply }).await;
        answer.await.unwrap_or(Some(Offset(i64::MIN)))
    }
}

// === impl Partitions ===

impl Partitions {
    /// Makes retention, compaction, the disk share and DeleteRecords wait for `reader`.
    pub fn hold_deletion_for(&self, reader: Weak<dyn LocalReader>) {
        self.deletion_hold.serve(reader);
    }

    /// Names the records that stay even if a full disk overrides [`Self::hold_deletion_for`].
    pub fn hold_deletion_on_full_disk_for(&self, reader: Weak<dyn LocalReader>) {
        self.full_disk_hold.serve(reader);
    }

    /// Waits briefly until the records below `end` may be deleted, and returns whether they may.
    /// The reader needs room to make progress, so while a disk is full it keeps only the records
    /// that an acknowledgement depends on.
    pub(crate) async fn release_below(&self, id: PartitionId, end: Offset) -> bool {
        let env = &self.node.env;
        let released = async {
            let is_needed = |from: Offset| from < end;
            while self
                .deletion_hold
                .needed_from(id, end)
                .await
                .is_some_and(is_needed)
            {
                env.sleep(RELEASE_PAUSE).await;
            }
        };
        if env.timeout(RELEASE_WAIT_MAX, released).await.is_ok() {
            return true;
        }

        self.is_any_disk_full() && self.kept_on_full_disk(id, end).await.is_none()
    }

    /// Returns the lowest offset below `end` that must stay even on a full disk.
    pub(crate) async fn kept_on_full_disk(&self, id: PartitionId, end: Offset) -> Option<Offset> {
        let from = self.full_disk_hold.needed_from(id, end).await?;
        (from < end).then_some(from)
    }

    fn is_any_disk_full(&self) -> bool {
        let image = self.node.image();
        let faults = image.brokers.keys().map(|broker| image.disk_fault(*broker));
        faults
            .chain([self.node.replication.disk_fault()])
            .any(|fault| fault == Some(DiskFault::Full))
    }
}
