//! Appends that other nodes forward to the partitions that this node leads.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dashmap::DashMap;
use mainstem_env::BoxFuture;
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::{BrokerId, PartitionId};
use tokio::sync::{Mutex, Notify, oneshot};

use super::{
    AccessTicket, Appender, Enqueued, Outcome,
    sequence::{OutOfTurn, Sequence},
    wire::{ForwardedBatch, encode_outcomes},
};
use crate::core::Core;

/// The code of a body that cannot be read.
const MALFORMED: u16 = 1;
/// The code of a node that is stopping.
const STOPPING: u16 = 2;
/// The code of a request that a later one of the same sender has overtaken.
const LATE: u16 = 3;
/// The code of a node that does not lead the partition, or has not opened it yet.
const NOT_LEADER: u16 = 4;
/// The code of a batch whose predecessor has failed or has not arrived.
const OUT_OF_SEQUENCE: u16 = 5;

/// How long a batch waits for its predecessor, which was sent before it on the same connection.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// The batches of one sender for one partition.
#[derive(Default)]
struct Pipeline {
    /// Locked while a batch is enqueued.
    sequence: Mutex<Sequence>,
    /// Wakes the batches that wait for their predecessors.
    advanced: Notify,
}

/// Serves [`Service::PRODUCE`].
struct Appends {
    core: Weak<Core>,
    pipelines: DashMap<(PartitionId, BrokerId), Arc<Pipeline>>,
}

// === impl Core ===

impl Core {
    /// From now on, forwarded appends of this node and of others go through `appender`.
    pub(crate) fn serve_appends(self: &Arc<Self>, appender: Weak<dyn Appender>) {
        self.set_appender(appender);
        if let Some(access) = self.access() {
            let appends = Appends {
                core: Arc::downgrade(self),
                pipelines: DashMap::new(),
            };
            access.peers().serve(Service::PRODUCE, Arc::new(appends));
        }
    }
}

// === impl Appends ===

impl Appends {
    async fn append(&self, from: &PeerIdentity, body: Bytes) -> Result<Bytes, Rejection> {
        let serving = self.core.upgrade().and_then(|core| {
            let appender = core.appender().filter(|appender| !appender.is_closing())?;
            Some((core, appender))
        });
        let (core, appender) =
            serving.ok_or_else(|| rejected(STOPPING, "the node is shutting down"))?;
        let batch = ForwardedBatch::decode(&body);
        let batch = batch.ok_or_else(|| rejected(MALFORMED, "malformed request body"))?;
        let id = batch.partition;
        if !core.leads(id) {
            // Unlike an outcome, this tells the sender that nothing was appended: it keeps QoS 0 too.
            return Err(rejected(
                NOT_LEADER,
                "this node does not lead the partition",
            ));
        }
        let pipeline = self.pipelines.entry((id, from.node)).or_default().clone();
        let appends = pipeline.enqueue(&core, &*appender, batch).await?;
        Ok(encode_outcomes(&outcomes(&core, appends).await))
    }
}

/// Waits for `appends`, and for what follows each of them, which runs concurrently.
async fn outcomes(core: &Core, appends: Vec<Enqueued>) -> Vec<Outcome> {
    let mut outcomes = Vec::with_capacity(appends.len());
    let mut unfinished = Vec::new();
    for Enqueued { ticket, then } in appends {
        let outcome = match ticket {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        if then.is_some() {
            let (reply, receiver) = oneshot::channel();
            core.finish(outcome, then, reply);
            unfinished.push((outcomes.len(), AccessTicket::Remote(receiver)));
        }
        outcomes.push(outcome);
    }
    for (index, ticket) in unfinished {
        outcomes[index] = ticket.await;
    }
    outcomes
}

// === impl Pipeline ===

impl Pipeline {
    /// Enqueues `batch` in its turn. If it is rejected, nothing of it is appended.
    async fn enqueue(
        &self,
        core: &Core,
        appender: &dyn Appender,
        batch: ForwardedBatch,
    ) -> Result<Vec<Enqueued>, Rejection> {
        let gap = || rejected(OUT_OF_SEQUENCE, "the preceding batch is not stored");
        loop {
            let mut sequence = self.sequence.lock().await;
            match sequence.admit(batch.position) {
                Ok(chain) => {
                    self.advanced.notify_waiters();
                    let items: Vec<_> = batch.items.iter().collect();
                    let appends = appender.enqueue(batch.partition, &items, &chain).await;
                    if !appends.iter().any(Enqueued::is_to_be_retried) {
                        sequence.enqueued(chain);
                    }
                    return Ok(appends);
                }
                Err(OutOfTurn::Early) => {
                    let advanced = self.advanced.notified();
                    drop(sequence);
                    let waited = core.env.timeout(PREDECESSOR_TIMEOUT, advanced).await;
                    waited.map_err(|_| gap())?;
                }
                Err(OutOfTurn::Gap) => return Err(gap()),
                Err(OutOfTurn::Stale) => {
                    let text = "stale forwarded batch: a later one was already appended";
                    return Err(rejected(LATE, text));
                }
            }
        }
    }
}

fn rejected(code: u16, text: &str) -> Rejection {
    Rejection {
        code,
        text: text.to_owned(),
    }
}

impl Handler for Appends {
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        Box::pin(self.append(from, body))
    }
}
