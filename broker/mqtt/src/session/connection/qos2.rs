//! Stores a client's QoS 2 publishes, and handles its PUBREL packets.
//!
//! A QoS 2 publish is stored exactly once. For a persistent session, an intent (packet id and
//! sequence) is made durable first. The record is then appended under the identity (session, owner
//! epoch, sequence), which the partition appends only once. After any failure in between, the
//! client's resend finds the intent and appends under the same sequence, to the same partition.
//! Intents are not awaited one by one: the connection's QoS 2 queue appends in the order in which
//! the intents were written.

use std::sync::Arc;

use mainstem_broker_core::routing::AccessTicket;
use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection, append_error};
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_broker_security::PublishKind;
use mainstem_log::{Append, Qos2Id};
use mainstem_record::PartitionId;
use tokio::sync::{mpsc, oneshot};

use super::handle::Session;
use crate::{
    limits::QOS2_UNANSWERED_MAX,
    publish::{Destination, Enqueued, Publisher, RoutedAccess},
    session::{
        records::Intent,
        state::{
            SessionState,
            machine::{Qos2Action, Qos2Attempt},
            order,
            ticket::{InboundRef, PublishTicket, Ticket},
        },
    },
};

/// A client's QoS 2 publish that waits for its intent record to become durable, and is then
/// appended to the partition.
pub(crate) struct QueuedQos2 {
    intent: Option<AccessTicket>,
    stored: InboundRef,
    partition: RoutedAccess,
    append: Append,
    retained: Option<Candidate>,
    /// The publish's place in the order of the connection's appends, held until the publish is
    /// enqueued on the partition.
    _turn: order::AppendTurn,
    reply: oneshot::Sender<Result<Enqueued, PublishError>>,
}

// === impl Session ===

impl Session {
    /// Takes a QoS 2 PUBLISH through the five steps of `Session::enqueue_publish`. The publish may
    /// be a resend of one that is stored already, which each step has to allow for.
    pub(super) async fn enqueue_qos2(
        &self,
        publish: &mut Publish,
    ) -> Result<PublishTicket, PublishError> {
        let qos = QoS::ExactlyOnce;
        let packet_id = publish.packet_id;

        self.check_owner()?;
        // Take the chain before the first wait, during which an earlier publish may fail.
        let chain = self.appends().chain(qos);
        let is_alone = chain.as_ref().map(order::is_alone);

        // 1. Route and authorize.
        let mut destination = match self.route_and_authorize(publish, None).await {
            Ok(present) => self.resend_destination(publish, present)?,
            Err(PublishError::Rejected(Rejection::NotAuthorized)) => {
                return Box::pin(self.deny_qos2(publish)).await;
            }
            Err(error) => return Err(error),
        };

        // 2. Check the schema.
        if destination.needs_check() {
            match self.check_schema(publish, &mut destination).await {
                Err(PublishError::Rejected(why)) => {
                    return Box::pin(self.reject_qos2(packet_id, why)).await;
                }
                checked => checked?,
            }
        }

        // 3. Wait for earlier connections, and find out whether an earlier attempt is stored.
        if let Some(is_alone) = is_alone {
            self.appends().check_routes(is_alone, &destination.stamp)?;
        }
        if let Some(earlier) = &self.earlier {
            Box::pin(self.wait_for_earlier(earlier, &publish.topic, &destination)).await;
        }
        if self.is_in_doubt(packet_id) {
            let present = destination.partition_id(&publish.topic);
            Box::pin(self.await_former(packet_id, present)).await?;
            Box::pin(self.search_log(packet_id, present)).await?;
        }
        let turn = self.take_turn(qos).await?;

        // 4. Encode, under the sequence that the packet id has or now gets.
        let partition = self.partition_access(publish, &destination, chain.as_ref())?;
        let forwarded = partition.forwarded();
        let attempt = match self.begin_attempt(publish, &destination)? {
            Qos2Action::Stored => return Ok(self.already_stored()),
            Qos2Action::Append(attempt) => attempt,
        };
        let (mut append, candidate) = self
            .encode(publish, &destination, Some(attempt))
            .await
            .inspect_err(|_| self.abandon_attempt(packet_id, attempt))?;
        self.mark_unhurried(&mut append);
        self.mark_if_quiet(&mut append, &publish.topic);

        // 5. Enqueue, behind the intent.
        let stored = InboundRef {
            entry: self.entry.clone(),
            packet_id,
            sequence: attempt.sequence,
        };
        let ticket = self
            .append_once(stored, attempt, partition, append, candidate, turn)
            .await?;

        self.count_taken(publish, &destination, 1);
        Ok(PublishTicket::new(ticket, 1, qos, forwarded, self.appends()).holding(chain))
    }

    /// Returns the ticket of a resend whose record is stored, so that nothing is appended.
    fn already_stored(&self) -> PublishTicket {
        PublishTicket::new(Ticket::Nothing, 1, QoS::ExactlyOnce, None, self.appends())
    }

    /// Rejects a QoS 2 publish that is not authorized. A resend may repeat a publish that was
    /// authorized. If that publish is stored, the resend is acknowledged. Otherwise the packet id
    /// is freed, as the client assumes.
    async fn deny_qos2(&self, publish: &Publish) -> Result<PublishTicket, PublishError> {
        let Some(rules) = &self.connections.rules else {
            return Err(Rejection::NotAuthorized.into());
        };

        let (caller, known) = {
            let state = self.entry.state.lock();
            let known = state.inbound().get(&publish.packet_id).copied();
            (state.caller().clone(), known)
        };
        match known {
            Some(known) if known.is_stored => return Ok(self.already_stored()),
            Some(_) => _ = self.release_inner(publish.packet_id).await?,
            None => {}
        }

        rules.audit_denial(&caller, "write", &publish.topic);
        Err(Rejection::NotAuthorized.into())
    }

    /// Rejects a QoS 2 publish that does not fit the schema. A resend may repeat a publish from
    /// before the schema, and is handled as in [`Self::deny_qos2`].
    async fn reject_qos2(
        &self,
        packet_id: u16,
        why: Rejection,
    ) -> Result<PublishTicket, PublishError> {
        let known = self.entry.state.lock().inbound().get(&packet_id).copied();
        match known {
            Some(known) if known.is_stored => return Ok(self.already_stored()),
            Some(_) => _ = self.release_inner(packet_id).await?,
            None => {}
        }
        Err(why.into())
    }

    /// Returns the destination of a QoS 2 publish. A resend goes to the partition that may already
    /// have the record, and any other publish goes to `present`. If the resend would be stored
    /// after a boundary in the former partition, that partition is searched instead.
    fn resend_destination(
        &self,
        publish: &Publish,
        present: Destination,
    ) -> Result<Destination, PublishError> {
        let known = self
            .entry
            .state
            .lock()
            .inbound()
            .get(&publish.packet_id)
            .copied();
        let former = known
            .filter(|known| !known.is_stored)
            .and_then(|known| known.partition);
        let Some(former) = former.filter(|id| *id != present.partition_id(&publish.topic)) else {
            return Ok(present);
        };

        let (_, rights) = self.caller_and_rights()?;
        let kind = PublishKind::new(publish.qos, publish.retain);
        let rights = rights.as_deref().map(|rights| rights.for_publish(kind));
        let publisher = &self.connections.publisher;
        let former = publisher.former_destination(former, &publish.topic, rights.as_deref());
        Ok(former.unwrap_or(present))
    }

    /// Before a resent QoS 2 publish goes to another partition than the first attempt did, waits
    /// for the former partition to commit its pending appends.
    async fn await_former(&self, packet_id: u16, present: PartitionId) -> Result<(), PublishError> {
        let known = self.entry.state.lock().inbound().get(&packet_id).copied();
        match known.and_then(|known| known.partition) {
            Some(former) if former != present => {
                self.connections.router.until_committed(former).await
            }
            _ => Ok(()),
        }
    }

    /// Gives the packet id a sequence, or finds the sequence that an earlier attempt has given it.
    fn begin_attempt(
        &self,
        publish: &Publish,
        destination: &Destination,
    ) -> Result<Qos2Action, PublishError> {
        let packet_id = publish.packet_id;
        let partition = destination.partition_id(&publish.topic);
        let config = &self.connections.core.config.mqtt;
        let limit = usize::from(config.awaiting_rel_max.max(config.receive_maximum));
        let mut state = self.entry.state.lock();
        let now_ms = || self.connections.core.env.wall_ms();
        state.begin_publish(self.epoch, packet_id, partition, limit, now_ms)
    }

    /// Frees the packet id of a new publish that is rejected permanently.
    fn abandon_attempt(&self, packet_id: u16, attempt: Qos2Attempt) {
        if attempt.is_first {
            let mut state = self.entry.state.lock();
            state.reject_publish(packet_id, attempt.sequence);
        }
    }

    pub(super) fn identity(&self, sequence: u64) -> Qos2Id {
        Qos2Id {
            session: self.entry.state.lock().id(),
            epoch: self.epoch,
            sequence,
        }
    }

    async fn append_once(
        &self,
        stored: InboundRef,
        attempt: Qos2Attempt,
        partition: RoutedAccess,
        append: Append,
        retained: Option<Candidate>,
        turn: order::AppendTurn,
    ) -> Result<Ticket, PublishError> {
        let append = if attempt.is_first {
            append
        } else {
            append.with_doubt(self.doubt(stored.packet_id))
        };
        if !self.entry.state.lock().is_persistent() {
            let enqueued = self
                .connections
                .publisher
                .enqueue(&partition, append, retained, Some(&self.entry))
                .await?;
            return Ok(enqueued.into_ticket(Some(stored)));
        }

        let intent = if attempt.needs_intent {
            self.write_intent(&stored).await?
        } else {
            None
        };

        let (reply, receiver) = oneshot::channel();
        let item = QueuedQos2 {
            intent,
            stored: stored.clone(),
            partition,
            append,
            retained,
            _turn: turn,
            reply,
        };
        let gone = |_| PublishError::Transient("the connection is closing".to_owned());
        self.qos2_queue().send(item).await.map_err(gone)?;
        Ok(Ticket::Queued(receiver, Some(stored)))
    }

    async fn write_intent(
        &self,
        stored: &InboundRef,
    ) -> Result<Option<AccessTicket>, PublishError> {
        let build = |state: &mut SessionState| {
            let known = state.inbound().get(&stored.packet_id);
            let intent = Intent {
                sequence: stored.sequence,
                is_stored: false,
                partition: known.and_then(|known| known.partition),
                since_ms: known.and_then(|known| known.since_ms),
            };

            let mut records = Vec::new();
            if state.inbound().len() > QOS2_UNANSWERED_MAX {
                records = self.entry.marks(state);
            }
            records.push(self.entry.intent(stored.packet_id, intent));
            records
        };

        let written = self
            .connections
            .writer
            .write(&self.entry, self.epoch, build)
            .await;
        written.inspect_err(|_| self.entry.forget_marks())
    }

    fn qos2_queue(&self) -> &mpsc::Sender<QueuedQos2> {
        self.qos2_queue.get_or_init(|| {
            let (sender, receiver) = mpsc::channel(2 * QOS2_UNANSWERED_MAX);
            self.connections.core.spawn(
                "mqtt qos 2 lane",
                run_qos2_queue(self.connections.publisher.clone(), receiver),
            );
            sender
        })
    }

    pub(crate) async fn release_inner(&self, packet_id: u16) -> Result<bool, PublishError> {
        let is_known = self
            .entry
            .state
            .lock()
            .begin_pubrel(self.epoch, packet_id)?;

        // The tombstone is written even if the packet id is unknown here. An intent that outlived a
        // failed write would make the next message under this packet id look like a repeat.
        self.connections
            .writer
            .finish_pubrels(&self.entry, self.epoch, &[packet_id])
            .await?;
        Ok(is_known)
    }
}

/// Appends QoS 2 publishes in the order in which the intents were written. After a transient
/// failure, no later publish is appended until the failed one has been resent. The task ends with
/// the connection's handle.
async fn run_qos2_queue(publisher: Arc<Publisher>, mut items: mpsc::Receiver<QueuedQos2>) {
    let mut failed: Option<u64> = None;
    let mut newest: Option<u64> = None;
    while let Some(item) = items.recv().await {
        let sequence = item.stored.sequence;
        // The client resends in order, and a publish that the client does not resend was rejected.
        let is_again = newest.is_some_and(|newest| sequence <= newest);
        newest = newest.max(Some(sequence));

        let enqueued = match durable_intent(item.intent, &item.stored).await {
            Ok(()) if !is_again && failed.is_some_and(|failed| failed < sequence) => {
                let reason = "an earlier QoS 2 message of this client was not stored".to_owned();
                Err(PublishError::Transient(reason))
            }
            Ok(()) => {
                publisher
                    .enqueue(
                        &item.partition,
                        item.append,
                        item.retained,
                        Some(&item.stored.entry),
                    )
                    .await
            }
            Err(error) => Err(error),
        };

        failed = match &enqueued {
            Err(PublishError::Transient(_)) => Some(failed.unwrap_or(sequence).min(sequence)),
            _ if is_again => None,
            _ => failed,
        };

        // Nobody waits any more if the connection has ended. The client will then resend the
        // publish.
        let _ = item.reply.send(enqueued);
    }
}

async fn durable_intent(
    intent: Option<AccessTicket>,
    stored: &InboundRef,
) -> Result<(), PublishError> {
    let Some(ticket) = intent else { return Ok(()) };
    let written = ticket.await.inspect_err(|_| stored.entry.forget_marks());
    written.map_err(|error| append_error(&error))?;
    let mut state = stored.entry.state.lock();
    state.note_intent_stored(stored.packet_id, stored.sequence);
    Ok(())
}
