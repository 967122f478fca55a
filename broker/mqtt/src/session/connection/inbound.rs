//! Handles the PUBLISH and PUBREL packets of a client.
//!
//! A QoS 2 publish is stored exactly once. For a persistent session, an intent (packet id and
//! sequence) is made durable first. The record is then appended under the identity (session, owner
//! epoch, sequence), which the partition appends only once. After any failure in between, the
//! client's resend finds the intent and appends under the same sequence, to the same partition.
//! Intents are not awaited one by one: the connection's QoS 2 queue appends in the order in which
//! the intents were written.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker},
};

use mainstem_broker_core::routing::{AccessTicket, PartitionAccess};
use mainstem_broker_mapping::{QoS, sparkplug};
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection, append_error};
use mainstem_broker_mqtt_delayed::Submitter;
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_broker_security::PublishKind;
use mainstem_log::{Ack, Append, AppendError, Qos2Id};
use mainstem_metadata::FeatureLevel;
use mainstem_record::PartitionId;
use tokio::sync::{mpsc, oneshot};

use super::handle::Session;
use crate::{
    limits::QOS2_UNANSWERED_MAX,
    publish::{Destination, Enqueued, PublishAuthor, Publisher, RoutedAccess},
    session::{
        records::Intent,
        state::{
            SessionState,
            machine::{Qos2Action, Qos2Attempt},
            order,
            ticket::{InboundRef, PublishTicket, Ticket},
        },
    },
    types::Follower,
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
    _order: order::AppendTurn,
    reply: oneshot::Sender<Result<Enqueued, PublishError>>,
}

// === impl Session ===

impl Session {
    /// Handles a PUBLISH like [`Session::publish_burst`], but never waits. The publish must have QoS
    /// 0 or 1, no RETAIN flag, and a cached destination that the client may write to. Returns
    /// `None`, with nothing enqueued, for any other publish, and if the publish has to wait.
    pub fn try_publish_burst<'a>(
        &self,
        first: &mut Publish,
        followers: impl ExactSizeIterator<Item = Follower<'a>>,
    ) -> Option<Result<PublishTicket, PublishError>> {
        let qos = first.qos;
        if qos == QoS::ExactlyOnce
            || first.retain
            || sparkplug::is_birth(&first.topic)
            || self.may_wait_for_takeover()
        {
            return None;
        }

        let kind = PublishKind::new(qos, false);
        let known = self.known_destination(&first.topic, kind).ok()?.ok()?;
        if known.has_costly_check(&first.payload) {
            return None;
        }

        let published_at_ms = self.published_at_ms.load(Ordering::Relaxed);
        // No wait follows the enqueueing, so a pending future has enqueued nothing.
        let enqueueing = pin!(self.enqueue_publish(first, Some(known), followers));
        let Poll::Ready(result) = enqueueing.poll(&mut Context::from_waker(Waker::noop())) else {
            self.published_at_ms
                .store(published_at_ms, Ordering::Relaxed);
            return None;
        };

        self.connections.metrics.received[qos as usize].inc();
        Some(result)
    }

    /// Handles a PUBLISH, and batches it with the publishes that the client sent next (`followers`)
    /// where possible.
    pub(crate) async fn publish_inner<'a>(
        &self,
        mut publish: Publish,
        followers: impl ExactSizeIterator<Item = Follower<'a>>,
    ) -> Result<PublishTicket, PublishError> {
        self.connections.metrics.received[publish.qos as usize].inc();
        self.enqueue_publish(&mut publish, None, followers).await
    }

    /// Checks, encodes and enqueues a PUBLISH. `known` is the destination, if the caller has found
    /// it and the client may write there. This future is created for every PUBLISH, so everything
    /// but the common path is boxed.
    async fn enqueue_publish<'a>(
        &self,
        publish: &mut Publish,
        known: Option<Destination>,
        followers: impl ExactSizeIterator<Item = Follower<'a>>,
    ) -> Result<PublishTicket, PublishError> {
        let qos = publish.qos;
        self.check_owner()?;
        // Take the chain before the first wait, during which an earlier publish may fail.
        let chain = self.appends().chain(qos);
        let is_alone = chain.as_ref().map(order::is_alone);
        let routed = async {
            self.connections.publisher.check_publish(publish)?;
            let kind = PublishKind::new(qos, publish.retain);
            match known {
                Some(known) => Ok(known),
                None => self.destination(&publish.topic, kind).await,
            }
        };
        let mut destination = match routed.await {
            Err(PublishError::Rejected(Rejection::NotAuthorized)) => {
                return Box::pin(self.deny(publish)).await;
            }
            Ok(present) if qos == QoS::ExactlyOnce => self.resend_destination(publish, present)?,
            routed => routed?,
        };
        let publisher = &self.connections.publisher;
        if destination.needs_check() {
            match publisher
                .check_schema(&mut destination, self.client_id(), publish)
                .await
            {
                Err(PublishError::Rejected(why)) => {
                    self.trace_schema_error(publish, &destination, "the schema rejects it");
                    if qos != QoS::ExactlyOnce {
                        return Err(why.into());
                    }
                    return Box::pin(self.reject_qos2(publish.packet_id, why)).await;
                }
                checked => checked?,
            }
            publish.retain &= !destination.is_dead_letter();
        }
        if let Some(is_alone) = is_alone {
            self.appends().check_routes(is_alone, &destination.stamp)?;
        }
        if let Some(earlier) = &self.earlier {
            let partition = destination.partition_id(&publish.topic);
            Box::pin(self.follow(earlier, &publish.topic, partition)).await;
        }
        if qos == QoS::ExactlyOnce && self.is_in_doubt(publish.packet_id) {
            let partition = destination.partition_id(&publish.topic);
            Box::pin(self.await_former(publish.packet_id, partition)).await?;
            Box::pin(self.search_log(publish.packet_id, partition)).await?;
        }
        self.connections.core.env.clocks_compared().await;
        self.confirm_after_stall().await?;
        let order = self.appends().turn(qos).await;
        // A takeover from here on waits for this publish.
        self.check_owner()?;
        let mut partition = self
            .connections
            .publisher
            .partition(&destination, &publish.topic)?;
        partition.access = partition.access.in_chain(chain.clone());
        let forwarded = match &partition.access {
            PartitionAccess::Remote(forwarder, _) => Some(forwarder.id()),
            PartitionAccess::Local(..) => None,
        };
        // The queue may have been drained for a route change meanwhile, and the leader would then
        // drop this publish.
        if qos == QoS::AtMostOnce && forwarded.is_some() && self.is_outdated(&destination) {
            return Err(append_error(&AppendError::Rerouted));
        }
        let begun = match qos {
            QoS::ExactlyOnce => match self.begin(publish, &destination)? {
                Qos2Action::Stored => return Ok(self.nothing_appended(qos)),
                Qos2Action::Append(turn) => Some(turn),
            },
            _ => None,
        };
        let prepared = self.prepare(publish, &destination, begun).await;
        let (mut append, candidate) = prepared.inspect_err(|_| {
            // The publish is rejected permanently, so it must not keep its packet id.
            if let Some(turn) = begun.filter(|turn| turn.is_first) {
                let mut state = self.entry.state.lock();
                state.reject_publish(publish.packet_id, turn.sequence);
            }
        })?;
        self.mark_unhurried(&mut append);
        let count = match forwarded {
            Some(_) if followers.len() == 0 || !self.connections.core.forwards_bursts() => 1,
            _ => self.extend(&mut append, publish, &destination, followers),
        };
        let ticket = match begun {
            Some(turn) => {
                let stored = InboundRef {
                    entry: self.entry.clone(),
                    packet_id: publish.packet_id,
                    sequence: turn.sequence,
                };
                Box::pin(self.append_once(stored, turn, partition, append, candidate, order))
                    .await?
            }
            None => match self
                .connections
                .publisher
                .enqueue(&partition, append, candidate, Some(&self.entry))
                .await
            {
                Ok(Enqueued::Append(ticket)) if qos == QoS::AtMostOnce => Ticket::Unacked(ticket),
                Ok(enqueued) => enqueued.into_ticket(None),
                // A full queue causes a wait and not an error, so this error means that the
                // partition is down.
                Err(error) if qos == QoS::AtMostOnce && !self.is_outdated(&destination) => {
                    self.connections
                        .metrics
                        .report_shed(self.client_id(), count, &error);
                    Ticket::Nothing
                }
                Err(error) => return Err(error),
            },
        };
        self.count_taken(publish, &destination, count);
        Ok(PublishTicket::new(ticket, count, qos, forwarded, self.appends()).holding(chain))
    }

    /// Whether the routes have changed since `destination` was chosen, so that a retry may succeed at once.
    fn is_outdated(&self, destination: &Destination) -> bool {
        let image = self.connections.core.image();
        destination.stamp.routed.as_ref().is_some_and(|routed| {
            let level = routed.undecided_level.as_deref();
            routed.version < image.mqtt_routes.version()
                || level.is_some_and(|level| image.topic(level).is_some())
        })
    }

    fn nothing_appended(&self, qos: QoS) -> PublishTicket {
        PublishTicket::new(Ticket::Nothing, 1, qos, None, self.appends())
    }

    /// Rejects a publish that is not authorized. A QoS 2 resend may repeat a publish that was
    /// authorized. If that publish is stored, the resend is acknowledged. Otherwise the packet id
    /// is freed, as the client assumes.
    async fn deny(&self, publish: &Publish) -> Result<PublishTicket, PublishError> {
        let Some(rules) = &self.connections.rules else {
            return Err(Rejection::NotAuthorized.into());
        };
        let (caller, known) = {
            let state = self.entry.state.lock();
            let known = state.inbound().get(&publish.packet_id).copied();
            (state.caller().clone(), known)
        };
        if publish.qos == QoS::ExactlyOnce
            && let Some(known) = known
        {
            if known.is_stored {
                return Ok(self.nothing_appended(publish.qos));
            }
            self.release_inner(publish.packet_id).await?;
        }

        rules.audit_denial(&caller, "write", &publish.topic);
        Err(Rejection::NotAuthorized.into())
    }

    /// Rejects a QoS 2 publish that does not fit the schema. A resend may repeat a publish from
    /// before the schema, and is handled as in [`Self::deny`].
    async fn reject_qos2(
        &self,
        packet_id: u16,
        why: Rejection,
    ) -> Result<PublishTicket, PublishError> {
        let known = self.entry.state.lock().inbound().get(&packet_id).copied();
        match known {
            Some(known) if known.is_stored => return Ok(self.nothing_appended(QoS::ExactlyOnce)),
            Some(_) => _ = self.release_inner(packet_id).await?,
            None => {}
        }
        Err(why.into())
    }

    /// Encodes a client's publish as an append. For a retained publish, also returns the
    /// reservation in the retained store.
    async fn prepare(
        &self,
        publish: &mut Publish,
        destination: &Destination,
        begun: Option<Qos2Attempt>,
    ) -> Result<(Append, Option<Candidate>), PublishError> {
        if destination.is_delayed() {
            return Ok((self.delayed_append(publish, begun)?, None));
        }

        let has_entry = publish.retain || sparkplug::is_birth(&publish.topic);
        let note = if self.has_login_rights && has_entry {
            self.retained_note(publish)
        } else {
            None
        };
        let candidate = if has_entry && !destination.is_dead_letter() {
            Box::pin(self.admit_retained(publish, begun)).await?
        } else {
            None
        };

        let identity = begun.map(|turn| self.identity(turn.sequence));
        // A retained record must be committed before its entry is derived.
        let ack = match publish.qos {
            QoS::AtMostOnce if candidate.is_none() => Ack::None,
            QoS::AtMostOnce if destination.defers_syncs(&self.connections.core) => Ack::Readable,
            _ => Ack::Durable,
        };

        let publisher = &self.connections.publisher;
        let author = PublishAuthor {
            client_id: self.client_id(),
            user: self.user.as_deref(),
            login_rights: note.as_ref(),
        };
        let append = publisher.append_of(publish, destination, author, identity, ack)?;
        Ok((append, candidate))
    }

    #[cold]
    fn delayed_append(
        &self,
        publish: &Publish,
        begun: Option<Qos2Attempt>,
    ) -> Result<Append, PublishError> {
        let (caller, rights) = self.caller_and_rights()?;
        let from = Submitter {
            client_id: self.client_id(),
            address: caller.address.ip(),
            rights: rights.as_deref(),
            user: self.user.as_deref(),
            identity: begun.map(|turn| self.identity(turn.sequence)),
            is_repeat: begun.is_some_and(|turn| !turn.is_first),
        };
        self.connections
            .publisher
            .delayed_append(publish, &from, false)
    }

    /// Reserves room for a retained publish within the limits on retained messages. Returns `None`
    /// if the message is published without RETAIN instead.
    async fn admit_retained(
        &self,
        publish: &mut Publish,
        begun: Option<Qos2Attempt>,
    ) -> Result<Option<Candidate>, PublishError> {
        // A QoS 2 resend may be stored already, so it must not be rejected.
        let may_be_rejected =
            self.is_v5 && publish.qos > QoS::AtMostOnce && begun.is_none_or(|turn| turn.is_first);
        let admitted = self
            .connections
            .retained
            .admit(publish, self.client_id(), may_be_rejected);
        let mut candidate = admitted.await?;
        if let Some(candidate) = &mut candidate {
            candidate.allow_early_ack(publish);
            let retaining = self.retaining.get_or_init(Arc::default);
            candidate.turn = Some(retaining.clone().read_owned().await);
        }
        Ok(candidate)
    }

    fn identity(&self, sequence: u64) -> Qos2Id {
        Qos2Id {
            session: self.entry.state.lock().id(),
            epoch: self.epoch,
            sequence,
        }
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

    fn begin(
        &self,
        publish: &Publish,
        destination: &Destination,
    ) -> Result<Qos2Action, PublishError> {
        let packet_id = publish.packet_id;
        let partition = destination.partition_id(&publish.topic);
        let config = &self.connections.core.config.mqtt;
        let limit = config.awaiting_rel_max.max(config.receive_maximum);
        let limit = usize::from(limit.min(self.connections.sessions.unreleased_max()));
        let mut state = self.entry.state.lock();
        let now_ms = || self.connections.core.env.wall_ms();
        state.begin_publish(self.epoch, packet_id, partition, limit, now_ms)
    }

    async fn append_once(
        &self,
        stored: InboundRef,
        turn: Qos2Attempt,
        partition: RoutedAccess,
        append: Append,
        retained: Option<Candidate>,
        order: order::AppendTurn,
    ) -> Result<Ticket, PublishError> {
        let append = if turn.is_first {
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

        let intent = if turn.needs_intent {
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
            _order: order,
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
        let has_marks = self.connections.sessions.has_intent_marks();
        let names_partition = self.connections.core.image().feature_level >= FeatureLevel::V3;
        let build = |state: &mut SessionState| {
            let known = if names_partition {
                state.inbound().get(&stored.packet_id)
            } else {
                None
            };
            let intent = Intent {
                sequence: stored.sequence,
                is_stored: false,
                partition: known.and_then(|known| known.partition),
                since_ms: known.and_then(|known| known.since_ms),
            };

            let mut records = Vec::new();
            if has_marks && state.inbound().len() > QOS2_UNANSWERED_MAX {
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
