//! Takes a client's PUBLISH to the queue of its partition.
//!
//! ```text
//! route and authorize -> check the schema -> wait for earlier connections -> encode -> enqueue
//! ```
//!
//! `Session::enqueue_publish` takes these five steps for QoS 0 and 1. A QoS 2 publish takes the
//! same steps in `qos2.rs`, which adds all that is needed to store the message exactly once.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker},
};

use mainstem_broker_mapping::{QoS, sparkplug};
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection, append_error};
use mainstem_broker_mqtt_delayed::Submitter;
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_broker_security::PublishKind;
use mainstem_config::V3Rejection;
use mainstem_log::{Ack, Append, AppendChain, AppendError};

use super::handle::Session;
use crate::{
    publish::{Destination, Enqueued, PublishAuthor, RoutedAccess},
    session::state::{
        machine::Qos2Attempt,
        order,
        ticket::{PublishTicket, Ticket},
    },
    types::BurstPublish,
};

// === impl Session ===

impl Session {
    /// Handles a PUBLISH like [`Session::publish_burst`], but never waits. The publish must have QoS
    /// 0 or 1, no RETAIN flag, and a cached destination that the client may write to. Returns
    /// `None`, with nothing enqueued, for any other publish, and if the publish has to wait.
    pub fn try_publish_burst<'a>(
        &self,
        first: &mut Publish,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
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
        let enqueueing = pin!(self.enqueue_publish(first, Some(known), rest));
        let Poll::Ready(result) = enqueueing.poll(&mut Context::from_waker(Waker::noop())) else {
            self.published_at_ms
                .store(published_at_ms, Ordering::Relaxed);
            return None;
        };

        self.connections.metrics.received[qos as usize].inc();
        Some(result)
    }

    /// Handles a PUBLISH, and batches it with the publishes that the client sent next (`rest`)
    /// where possible.
    pub(crate) async fn publish_inner<'a>(
        &self,
        mut publish: Publish,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
    ) -> Result<PublishTicket, PublishError> {
        self.connections.metrics.received[publish.qos as usize].inc();
        self.enqueue_publish(&mut publish, None, rest).await
    }

    /// Checks, encodes and enqueues a PUBLISH, and as much of the `rest` of its burst as fits the
    /// same append. `known` is the destination, if the caller has found it and the client may write
    /// there. This future is created for every PUBLISH, so everything but the common path is boxed.
    ///
    /// `Session::enqueue_qos2` has the same steps, and must change with this function.
    async fn enqueue_publish<'a>(
        &self,
        publish: &mut Publish,
        known: Option<Destination>,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
    ) -> Result<PublishTicket, PublishError> {
        let qos = publish.qos;
        if qos == QoS::ExactlyOnce {
            return Box::pin(self.enqueue_qos2(publish)).await;
        }

        // The `rest` has this flag too, and keeps it even if `publish` loses it.
        let is_sent_retained = publish.retain;
        self.check_owner()?;
        // Take the chain before the first wait, during which an earlier publish may fail.
        let chain = self.appends().chain(qos);
        let is_alone = chain.as_ref().map(order::is_alone);

        // 1. Route and authorize.
        let mut destination = match self.route_and_authorize(publish, known).await {
            Err(PublishError::Rejected(Rejection::NotAuthorized)) => return Err(self.deny(publish)),
            routed => routed?,
        };

        // 2. Check the schema.
        if destination.needs_check() {
            self.check_schema(publish, &mut destination).await?;
        }

        // 3. Wait for earlier connections, and for this connection's earlier publishes.
        if let Some(is_alone) = is_alone {
            self.appends().check_routes(is_alone, &destination.stamp)?;
        }
        if let Some(earlier) = &self.earlier {
            Box::pin(self.wait_for_earlier(earlier, &publish.topic, &destination)).await;
        }
        let _turn = self.take_turn(qos).await?;

        // 4. Encode.
        let partition = self.partition_access(publish, &destination, chain.as_ref())?;
        let forwarded = partition.forwarded();
        let (mut append, candidate) = self.encode(publish, &destination, None).await?;
        self.mark_unhurried(&mut append);

        // 5. Enqueue, with as much of the `rest` as can join.
        let (count, enqueued) = match candidate {
            Some(candidate) if rest.len() > 0 && forwarded.is_none() => {
                let burst = self.enqueue_retained_burst(
                    &partition,
                    append,
                    publish,
                    &destination,
                    candidate,
                    rest,
                );
                Box::pin(burst).await
            }
            candidate => {
                let count = match forwarded {
                    _ if is_sent_retained => 1,
                    Some(_) if rest.len() == 0 => 1,
                    _ => self.join_burst(&mut append, publish, &destination, rest, None),
                };
                self.mark_if_quiet(&mut append, &publish.topic);
                let publisher = &self.connections.publisher;
                let enqueued = publisher.enqueue(&partition, append, candidate, Some(&self.entry));
                (count, enqueued.await)
            }
        };
        let ticket = match enqueued {
            Ok(Enqueued::Append(ticket)) if qos == QoS::AtMostOnce => Ticket::Unacked(ticket),
            Ok(enqueued) => enqueued.into_ticket(None),
            Err(error) => self.shed_or_fail(qos, &destination, count, error)?,
        };

        self.count_taken(publish, &destination, count);
        Ok(PublishTicket::new(ticket, count, qos, forwarded, self.appends()).holding(chain))
    }

    /// Validates a publish, and returns its destination if the client may write there. A `known`
    /// destination is authorized already.
    pub(super) async fn route_and_authorize(
        &self,
        publish: &Publish,
        known: Option<Destination>,
    ) -> Result<Destination, PublishError> {
        self.connections.publisher.check_publish(publish)?;
        if let Some(known) = known {
            return Ok(known);
        }

        let kind = PublishKind::new(publish.qos, publish.retain);
        self.destination(&publish.topic, kind).await
    }

    /// Audits a publish that is not authorized, and returns the rejection.
    #[cold]
    fn deny(&self, publish: &Publish) -> PublishError {
        if let Some(rules) = &self.connections.rules {
            let caller = self.entry.state.lock().caller().clone();
            rules.audit_denial(&caller, "write", &publish.topic);
        }
        Rejection::NotAuthorized.into()
    }

    /// Checks the payload against the schema of the Kafka topic. A dead letter gets another
    /// `destination`, and loses RETAIN.
    pub(super) async fn check_schema(
        &self,
        publish: &mut Publish,
        destination: &mut Destination,
    ) -> Result<(), PublishError> {
        let checked = self
            .connections
            .publisher
            .check_schema(destination, self.client_id(), publish)
            .await;

        match &checked {
            Ok(()) => publish.retain &= !destination.is_dead_letter(),
            Err(PublishError::Rejected(_)) => {
                self.trace_schema_error(publish, destination, "the schema rejects it");
            }
            Err(_) => {}
        }
        checked
    }

    /// Returns the access to the partition of a publish, whose append is ordered by `chain`.
    #[inline]
    pub(super) fn partition_access(
        &self,
        publish: &Publish,
        destination: &Destination,
        chain: Option<&AppendChain>,
    ) -> Result<RoutedAccess, PublishError> {
        let publisher = &self.connections.publisher;
        let mut partition = publisher.partition(destination, &publish.topic)?;
        partition.access = partition.access.in_chain(chain.cloned());

        // The forwarding queue may have been drained for a route change since the publish was
        // routed, and the leader would then drop this publish.
        if publish.qos == QoS::AtMostOnce
            && partition.forwarded().is_some()
            && self.is_outdated(destination)
        {
            return Err(append_error(&AppendError::Rerouted));
        }
        Ok(partition)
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

    /// Encodes a client's publish as an append. For a retained publish, also returns the
    /// reservation in the retained store. `attempt` is `None` below QoS 2.
    pub(super) async fn encode(
        &self,
        publish: &mut Publish,
        destination: &Destination,
        attempt: Option<Qos2Attempt>,
    ) -> Result<(Append, Option<Candidate>), PublishError> {
        if destination.is_delayed() {
            return Ok((self.delayed_append(publish, attempt)?, None));
        }

        let has_entry = publish.retain || sparkplug::is_birth(&publish.topic);
        let note = if self.has_login_rights && has_entry {
            self.retained_note(publish)
        } else {
            None
        };
        let candidate = if has_entry && !destination.is_dead_letter() {
            Box::pin(self.admit_retained(publish, attempt)).await?
        } else {
            None
        };

        let identity = attempt.map(|attempt| self.identity(attempt.sequence));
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
        attempt: Option<Qos2Attempt>,
    ) -> Result<Append, PublishError> {
        let (caller, rights) = self.caller_and_rights()?;
        let from = Submitter {
            client_id: self.client_id(),
            address: caller.address.ip(),
            rights: rights.as_deref(),
            user: self.user.as_deref(),
            identity: attempt.map(|attempt| self.identity(attempt.sequence)),
            is_repeat: attempt.is_some_and(|attempt| !attempt.is_first),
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
        attempt: Option<Qos2Attempt>,
    ) -> Result<Option<Candidate>, PublishError> {
        // A rejection that the client does not notice would lose the whole message.
        let v3_refusal = self.connections.core.config.mqtt.v3_refusal;
        let notices_rejection = self.is_v5 || v3_refusal != V3Rejection::AckAndDrop;
        // A QoS 2 resend may be stored already, so it must not be rejected.
        let may_be_rejected = notices_rejection
            && publish.qos > QoS::AtMostOnce
            && attempt.is_none_or(|attempt| attempt.is_first);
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

    /// Handles a failure to enqueue `count` publishes. QoS 0 is shed, unless a retry may succeed by
    /// newer routes. A full queue causes a wait and not an error, so `error` means that the
    /// partition is down.
    #[cold]
    fn shed_or_fail(
        &self,
        qos: QoS,
        destination: &Destination,
        count: usize,
        error: PublishError,
    ) -> Result<Ticket, PublishError> {
        if qos != QoS::AtMostOnce || self.is_outdated(destination) {
            return Err(error);
        }

        let metrics = &self.connections.metrics;
        metrics.report_shed(self.client_id(), count, &error);
        Ok(Ticket::Nothing)
    }
}
