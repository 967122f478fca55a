//! Appends that other nodes forward to the partitions that this node leads.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use dashmap::DashMap;
use mainstem_env::BoxFuture;
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::{BrokerId, PartitionId};
use tokio::sync::oneshot;

use super::{
    AccessTicket, Appender,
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

/// The newest request of a sender: the sender's incarnation, and the request's number in it.
type Newest = Arc<tokio::sync::Mutex<(u64, u64)>>;

/// Serves [`Service::PRODUCE`].
struct Appends {
    core: Weak<Core>,
    newest: DashMap<(PartitionId, BrokerId), Newest>,
}

// === impl Core ===

impl Core {
    /// From now on, forwarded appends of this node and of others go through `appender`.
    pub(crate) fn serve_appends(self: &Arc<Self>, appender: Weak<dyn Appender>) {
        self.set_appender(appender);
        if let Some(access) = self.access() {
            let appends = Appends {
                core: Arc::downgrade(self),
                newest: DashMap::new(),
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
        let newest = self.newest.entry((id, from.node)).or_default().clone();
        let appends = {
            let mut newest = newest.lock().await;
            let this = (batch.incarnation.0, batch.number);
            // Its sender has given it up, and has sent others since, or again what was in it.
            if this <= *newest {
                return Err(rejected(
                    LATE,
                    "stale forwarded batch: a later one was already appended",
                ));
            }
            *newest = this;
            appender.enqueue(id, batch.items).await
        };
        let mut finished = Vec::with_capacity(appends.len());
        for enqueued in appends {
            let outcome = match enqueued.ticket {
                Ok(ticket) => ticket.await,
                Err(error) => Err(error),
            };
            let (reply, receiver) = oneshot::channel();
            core.finish(outcome, enqueued.then, reply);
            finished.push(AccessTicket::Remote(receiver));
        }
        let mut outcomes = Vec::with_capacity(finished.len());
        for ticket in finished {
            outcomes.push(ticket.await);
        }
        Ok(encode_outcomes(&outcomes))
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
