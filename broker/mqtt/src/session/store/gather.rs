//! Gathers a stopping node's writes to a partition of `__mqtt_sessions` that it leads, so that they
//! share batches (`batch.rs`).
//!
//! A running node appends such a write at once, because a client waits for it. A gathered write
//! still returns only when it has its place in the log, so the order of records is the same.

use std::sync::Arc;

use mainstem_broker_core::routing::{AccessTicket, wire::Item};
use mainstem_log::AppendError;
use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::writer::SessionWriter;
use crate::leader::LeaderAppends;

type Reply = oneshot::Sender<Result<AccessTicket, AppendError>>;

/// The writes that wait for one partition. Each has a waiting caller, which bounds their number.
#[derive(Default)]
pub(super) struct GatheredWrites(Mutex<Vec<(Item, Reply)>>);

impl SessionWriter {
    /// Enqueues `item` on the local partition `id`, together with the writes of the other tasks that
    /// are ready to run.
    pub(super) async fn enqueue_gathered(
        &self,
        id: PartitionId,
        item: Item,
    ) -> Result<AccessTicket, AppendError> {
        let (reply, enqueued) = oneshot::channel();
        let is_first = {
            let mut waiting = self.sessions.stop.writes(id.index).0.lock();
            waiting.push((item, reply));
            waiting.len() == 1
        };
        if is_first {
            let enqueuing = enqueue_waiting(self.leader.clone(), id);
            self.core.spawn("mqtt session writes", enqueuing);
        }

        enqueued.await.unwrap_or(Err(AppendError::Closed))
    }
}

async fn enqueue_waiting(leader: Arc<LeaderAppends>, id: PartitionId) {
    tokio::task::yield_now().await;
    let writes = leader.sessions.stop.writes(id.index);
    let waiting = std::mem::take(&mut *writes.0.lock());

    let items: Vec<_> = waiting.iter().map(|(item, _)| item).collect();
    let appends = leader.enqueue_items(id, &items, None).await;
    for ((_, reply), append) in waiting.into_iter().zip(appends) {
        // The write stays valid even if its caller has gone.
        let _ = reply.send(append.ticket);
    }
}
