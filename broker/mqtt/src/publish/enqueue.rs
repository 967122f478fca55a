//! Hands an encoded publish to its partition: to this node's log, or to the forwarding queue for
//! the leader. From then on the publish has a fixed position in the partition's order.

use mainstem_broker_core::routing::{
    AccessTicket, Leader, PartitionAccess,
    wire::{Guard, Item, Routed},
};
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_log::{Append, AppendError};
use mainstem_record::PartitionId;
use tokio::sync::oneshot;

use super::{Destination, Publisher, birth_mark};

/// The source of a publish's proof of session ownership, by which a partition's leader accepts the
/// publish only while this node owns the session.
pub(crate) trait SessionClaim: Sync {
    /// Returns the proof of session ownership that the partition's leader checks before appending
    /// the session's publish.
    fn claim_guard(&self) -> Guard;
}

/// The handle for appending a publish to its partition, and the version of the MQTT routes that the
/// partition's leader checks.
pub(crate) struct RoutedAccess {
    pub(crate) access: PartitionAccess,
    pub(crate) routed: Option<Routed>,
}

/// An MQTT publish that is enqueued on its partition, with the means to wait for the outcome.
#[derive(Debug)]
pub(crate) enum Enqueued {
    /// A publish without a retained entry, which may be acknowledged when the append's ticket
    /// completes.
    Append(AccessTicket),
    /// A retained publish. A task waits for the append and for the retained entry.
    Task(oneshot::Receiver<Result<(), PublishError>>),
}

// === impl RoutedAccess ===

impl RoutedAccess {
    /// Returns the partition, if its appends wait in a forwarding queue for the leader.
    pub(crate) fn forwarded(&self) -> Option<PartitionId> {
        match &self.access {
            PartitionAccess::Remote(forwarder, _) => Some(forwarder.id()),
            PartitionAccess::Local(..) => None,
        }
    }
}

// === impl Publisher ===

impl Publisher {
    /// Returns the access to the partition that takes the appends of an MQTT topic.
    pub(crate) fn partition(
        &self,
        destination: &Destination,
        mqtt_topic: &str,
    ) -> Result<RoutedAccess, PublishError> {
        let id = destination.partition_id(mqtt_topic);
        let access = self.core.queued_writer(id);
        Ok(RoutedAccess {
            access: access.map_err(|code| self.unavailable(id, &code))?,
            routed: destination.stamp.routed.clone(),
        })
    }

    /// Enqueues a publish on its partition. With `session`, a remote leader accepts the publish
    /// only while this node owns the session. With `candidate`, the message also becomes the
    /// topic's retained message.
    pub(crate) async fn enqueue(
        &self,
        access: &RoutedAccess,
        append: Append,
        candidate: Option<Candidate>,
        session: Option<&dyn SessionClaim>,
    ) -> Result<Enqueued, PublishError> {
        match candidate {
            Some(candidate) => {
                Box::pin(self.enqueue_retained(access, append, candidate, session)).await
            }
            None => match self.send(access, append, session).await {
                Ok(ticket) => Ok(Enqueued::Append(ticket)),
                Err(error) => Err(append_error(&error)),
            },
        }
    }

    /// Hands an append to this node's log, or to the forwarding queue for the leader to check.
    async fn send(
        &self,
        to: &RoutedAccess,
        append: Append,
        session: Option<&dyn SessionClaim>,
    ) -> Result<AccessTicket, AppendError> {
        match &to.access {
            PartitionAccess::Local(partition, chain) => {
                let fence = &self.router.fence;
                let routed = to.routed.as_ref();
                let ticket = fence.append(partition, chain.as_ref(), append, routed);
                ticket.await.map(AccessTicket::Local)
            }
            PartitionAccess::Remote(forwarder, chain) => {
                let mut item = Item::new(append, session.map(SessionClaim::claim_guard))?;
                item.routed.clone_from(&to.routed);
                let reply = forwarder.append(item, chain.clone());
                reply.await.map(AccessTicket::Remote)
            }
        }
    }

    /// Enqueues a retained publish. A task waits for the entry in `__mqtt_retained`, so that the
    /// publish keeps its share of the retained limits even if the connection ends meanwhile.
    async fn enqueue_retained(
        &self,
        access: &RoutedAccess,
        mut append: Append,
        mut candidate: Candidate,
        session: Option<&dyn SessionClaim>,
    ) -> Result<Enqueued, PublishError> {
        let failed = |error: AppendError| append_error(&error);
        let is_birth = birth_mark::is_needed(&mut append);
        // Retained publishes keep their room for as long as `__mqtt_retained` is unavailable.
        let room = if is_birth {
            None
        } else {
            Some(self.retained.room_for(&candidate).await)
        };

        let mut pending = match &access.access {
            PartitionAccess::Local(partition, _) if is_birth => {
                Some(self.retained.begin_birth(partition).await)
            }
            PartitionAccess::Remote(..) if is_birth => {
                birth_mark::set(&mut append);
                None
            }
            PartitionAccess::Local(partition, _) => Some(self.retained.begin(partition).await?),
            // The leader answers when the entry is durable. The first retained publish to a
            // partition takes long, and other items in the forwarding queue must not wait for that.
            PartitionAccess::Remote(forwarder, _) => {
                if let Leader::Here(partition) = self.core.leader(forwarder.id()) {
                    self.retained.begin(&partition).await?.cancel();
                }
                None
            }
        };
        let _turn = match &mut pending {
            Some(pending) => Some(pending.turn(&append).await),
            None => None,
        };

        let env = self.core.env.clone();
        let began = env.now();
        let ticket = self.send(access, append, session).await.map_err(failed)?;

        let (reply, receiver) = oneshot::channel();
        let retained = self.retained.clone();
        // A reply fails if the connection has ended, and then nobody waits for it.
        self.core.spawn("mqtt retained", async move {
            let result = match (ticket.await, pending) {
                (Ok(appended), Some(pending)) => {
                    let offset = appended.base_offset;
                    if let Some(ack) = retained.early_ack(&mut candidate, &pending, offset) {
                        drop(candidate.turn.take());
                        let _ = reply.send(Ok(()));
                        let append_time = env.now().saturating_sub(began);
                        return Box::pin(ack.store_entry(pending, append_time)).await;
                    }
                    pending.stored_at(offset).await
                }
                (outcome, _) => outcome.map(drop).map_err(failed),
            };
            drop((candidate, room));
            let _ = reply.send(result);
        });
        Ok(Enqueued::Task(receiver))
    }
}
