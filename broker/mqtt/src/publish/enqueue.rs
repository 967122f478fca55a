//! Hands an encoded publish to its partition: to this node's log, or to the forwarding queue for
//! the leader. From then on the publish has a fixed position in the partition's order.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::routing::{
    AccessTicket, Leader, PartitionAccess,
    wire::{Guard, Item, Routed},
};
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_broker_mqtt_retained::{Candidate, JoinedPublish, Pending, Retained};
use mainstem_log::{Append, AppendError};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, oneshot};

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

/// The reservations of an append of retained publishes, which last until their entries are stored.
pub(crate) struct RetainedAppend {
    retained: Arc<Retained>,
    first: Candidate,
    /// The publishes behind the first, in the order of their records.
    joined: Vec<JoinedPublish>,
    _room: Option<OwnedSemaphorePermit>,
    /// `None` if the append is forwarded to the leader.
    pending: Option<Pending>,
    /// The turn of the first record's key, until the append is enqueued.
    turn: Option<OwnedRwLockReadGuard<()>>,
}

type Reply = oneshot::Sender<Result<(), PublishError>>;

// === impl RetainedAppend ===

impl RetainedAppend {
    /// Admits a retained publish, whose record the caller has added to the append. Returns `false`
    /// if the publish cannot join, as in a forwarded append.
    pub(crate) fn admit(&mut self, topic: &str, key: &[u8], payload: &[u8]) -> bool {
        let Some(pending) = &self.pending else {
            return false;
        };
        let admitted = self
            .retained
            .admit_behind(&self.first, pending, topic, key, payload);
        let Some(admitted) = admitted else {
            return false;
        };

        self.joined.push(admitted);
        true
    }

    fn end_turns(&mut self) {
        self.turn = None;
        for publish in &mut self.joined {
            publish.turn = None;
        }
    }

    /// Waits for the entries of the records, which are committed from `base_offset` on, and replies
    /// as soon as the publishes may be acknowledged. A reply fails if the connection has ended, and
    /// then nobody waits for it.
    async fn finish(mut self, base_offset: Offset, append_time: Duration, reply: Reply) {
        let Some(pending) = self.pending.take() else {
            drop(self);
            let _ = reply.send(Ok(()));
            return;
        };

        let mut offset = base_offset;
        let mut last_ack = self.retained.early_ack(&mut self.first, &pending, offset);
        let mut earlier_acks = Vec::new();
        for publish in &mut self.joined {
            offset = offset.next();
            // The publishes share one reply, so none is acknowledged early unless all are.
            if let Some(ack) = last_ack {
                earlier_acks.push(ack);
                last_ack = self
                    .retained
                    .early_ack(&mut publish.candidate, &pending, offset);
            }
        }

        if let Some(ack) = last_ack {
            self.first.turn = None;
            let _ = reply.send(Ok(()));
            return Box::pin(ack.store_entry(pending, append_time)).await;
        }

        let result = pending.stored_at(offset).await;
        drop((self, earlier_acks));
        let _ = reply.send(result);
    }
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
        let access = self.core.routing.queued_writer(id);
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

    async fn enqueue_retained(
        &self,
        access: &RoutedAccess,
        mut append: Append,
        candidate: Candidate,
        session: Option<&dyn SessionClaim>,
    ) -> Result<Enqueued, PublishError> {
        let retained = self.begin_retained(access, &mut append, candidate).await?;
        self.send_retained(access, append, retained, session).await
    }

    /// Waits for all that a retained publish needs before [`Publisher::send_retained`].
    pub(crate) async fn begin_retained(
        &self,
        access: &RoutedAccess,
        append: &mut Append,
        candidate: Candidate,
    ) -> Result<RetainedAppend, PublishError> {
        let is_birth = birth_mark::is_needed(append);
        // Retained publishes keep their room for as long as `__mqtt_retained` is unavailable.
        let room = if is_birth {
            None
        } else {
            self.retained.room_for(&candidate).await
        };

        let mut pending = match &access.access {
            PartitionAccess::Local(partition, _) if is_birth => {
                Some(self.retained.begin_birth(partition).await)
            }
            PartitionAccess::Remote(..) if is_birth => {
                birth_mark::set(append);
                None
            }
            PartitionAccess::Local(partition, _) => Some(self.retained.begin(partition).await?),
            // The leader answers when the entry is durable. The first retained publish to a
            // partition takes long, and other items in the forwarding queue must not wait for that.
            PartitionAccess::Remote(forwarder, _) => {
                if let Leader::Here(partition) = self.core.routing.leader(forwarder.id()) {
                    self.retained.begin(&partition).await?.cancel();
                }
                None
            }
        };
        let turn = match &mut pending {
            Some(pending) => Some(pending.turn(append).await),
            None => None,
        };

        Ok(RetainedAppend {
            retained: self.retained.clone(),
            first: candidate,
            joined: Vec::new(),
            _room: room,
            pending,
            turn,
        })
    }

    /// Enqueues retained publishes. A task waits for the entries in `__mqtt_retained`, so that the
    /// publishes keep their shares of the retained limits even if the connection ends meanwhile.
    pub(crate) async fn send_retained(
        &self,
        access: &RoutedAccess,
        append: Append,
        mut retained: RetainedAppend,
        session: Option<&dyn SessionClaim>,
    ) -> Result<Enqueued, PublishError> {
        let env = self.core.env.clone();
        let began = env.now();
        let sent = self.send(access, append, session).await;
        let ticket = sent.map_err(|error| append_error(&error))?;
        retained.end_turns();

        let (reply, receiver) = oneshot::channel();
        self.core.spawn("mqtt retained", async move {
            match ticket.await {
                Ok(appended) => {
                    let append_time = env.now().saturating_sub(began);
                    retained
                        .finish(appended.base_offset, append_time, reply)
                        .await;
                }
                Err(error) => {
                    drop(retained);
                    let _ = reply.send(Err(append_error(&error)));
                }
            }
        });
        Ok(Enqueued::Task(receiver))
    }
}
