//! Takes a message through all steps of a publish in one call. This serves the publishers that have
//! no MQTT connection, such as wills, links and operators.

use mainstem_broker_core::{Caller, routing::wire::Guard};
use mainstem_broker_mapping::{User, UserId};
use mainstem_broker_mqtt_base::{Publish, PublishError, append_error};
use mainstem_broker_mqtt_delayed::Submitter;
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_broker_mqtt_routes::Stamp;
use mainstem_broker_security::{Meter, PublishKind, Rate};
use mainstem_env::BoxFuture;
use mainstem_log::{Ack, Append, AppendChain, Doubt, Qos2Id};
use mainstem_metadata::FeatureLevel;
use mainstem_record::{Offset, PartitionId};

use super::{Destination, Enqueued, PublishAuthor, Publisher, RoutedAccess, SessionClaim, quiet};

/// The identity in whose name a message is appended.
#[derive(Clone, Copy)]
pub struct Sender<'a> {
    /// The caller in whose name the MQTT message is published, whose rights are checked and whose
    /// client id is stored.
    pub caller: &'a Caller,
    /// The id of the caller's stored user, whose removal withholds the user's retained messages.
    pub user_id: Option<UserId>,
    /// The publisher's byte and message quotas, which the publish is charged to. `None` for wills
    /// and an operator's publishes.
    pub meter: Option<&'a Meter>,
    /// True to reject a message beyond the limit on retained messages. Otherwise such a message
    /// loses RETAIN.
    pub must_keep_retain: bool,
    /// True if an empty payload is never a Protobuf message, as in a will. A framed topic then
    /// stores a null value even without RETAIN.
    pub empty_is_tombstone: bool,
    /// True if the message may go to a topic that is held because of a flood.
    pub is_quiet: bool,
}

/// The ticket of a message that is enqueued, and so has a fixed position in the partition's order.
#[must_use = "only the ticket reports a failed append"]
pub struct MessageTicket(pub(crate) Enqueued, pub(crate) PartitionId);

/// A sequence of messages that are appended without waiting for each other, where no message may
/// overtake a failed one. After a failure, wait for all tickets and repeat the rest in a new
/// `AppendOrder`.
#[derive(Debug, Default)]
pub struct AppendOrder {
    chain: AppendChain,
    /// The metadata version by whose routes the first publish of this ordered sequence was routed.
    /// `None` before the first publish.
    routed_since: Option<u64>,
}

/// The partition and offset of a stored message.
#[derive(Debug, Clone, Copy)]
pub struct Location {
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// A publish that has passed all checks, and is ready to be enqueued.
pub(crate) struct Prepared {
    pub(crate) partition: PartitionId,
    pub(crate) access: RoutedAccess,
    pub(crate) append: Append,
    /// The admission of a retained publish. `None` for any other publish.
    pub(crate) candidate: Option<Candidate>,
}

// === impl AppendOrder ===

impl AppendOrder {
    /// Returns the append chain that keeps the next publish in order behind the earlier ones. Fails
    /// if a leader may reject an earlier publish because the routes have changed.
    fn admit(&mut self, stamp: &Stamp) -> Result<AppendChain, PublishError> {
        match self.routed_since {
            None => {
                self.routed_since = Some(stamp.routed.as_ref().map_or(0, |routed| routed.version))
            }
            Some(since) if stamp.changed_at > since => {
                let reason = "messages from before a change of the routes are in flight";
                return Err(PublishError::Transient(reason.to_owned()));
            }
            Some(_) => {}
        }
        Ok(self.chain.clone())
    }
}

// === impl Publisher ===

impl Publisher {
    /// Waits for the sender's quotas, checks the sender's rights, maps the message to a record, and
    /// enqueues the record. The ticket completes when the record is durable, at any QoS. A QoS 2
    /// message is stored without an identity, so a repeat is stored again.
    ///
    /// # Errors
    /// Nothing is stored. A denied message counts against the quotas too.
    pub fn append<'a>(
        &'a self,
        sender: Sender<'a>,
        publish: Publish,
    ) -> BoxFuture<'a, Result<MessageTicket, PublishError>> {
        self.append_for(None, None, sender, publish)
    }

    /// Enqueues an MQTT publish as [`Publisher::append`] does, so that the message is stored only
    /// after the earlier messages of `order`.
    pub fn append_in<'a>(
        &'a self,
        order: &'a mut AppendOrder,
        sender: Sender<'a>,
        publish: Publish,
    ) -> BoxFuture<'a, Result<MessageTicket, PublishError>> {
        self.append_for(None, Some(order), sender, publish)
    }

    /// Like [`Publisher::append_in`]. The message is stored only while this node owns the link of
    /// `guard`.
    pub fn append_guarded<'a>(
        &'a self,
        guard: &'a Guard,
        order: &'a mut AppendOrder,
        sender: Sender<'a>,
        publish: Publish,
    ) -> BoxFuture<'a, Result<MessageTicket, PublishError>> {
        self.append_for(Some(guard), Some(order), sender, publish)
    }

    /// Like [`Publisher::append`]. A message of a `session` is stored only while this node owns the
    /// session.
    fn append_for<'a>(
        &'a self,
        session: Option<&'a dyn SessionClaim>,
        order: Option<&'a mut AppendOrder>,
        sender: Sender<'a>,
        publish: Publish,
    ) -> BoxFuture<'a, Result<MessageTicket, PublishError>> {
        Box::pin(async move {
            let prepared = self.prepare(None, order, sender, publish).await?;
            self.enqueue_prepared(prepared, session).await
        })
    }

    /// Enqueues a publish as [`Publisher::enqueue`] does.
    pub(crate) async fn enqueue_prepared(
        &self,
        publish: Prepared,
        session: Option<&dyn SessionClaim>,
    ) -> Result<MessageTicket, PublishError> {
        let enqueued = self.enqueue(&publish.access, publish.append, publish.candidate, session);
        Ok(MessageTicket(enqueued.await?, publish.partition))
    }

    /// Takes the steps of [`Publisher::append`] that precede the enqueueing. With `once`, the message
    /// is deduplicated by identity, and goes to the destination that the rights were checked for.
    pub(crate) async fn prepare(
        &self,
        once: Option<(Qos2Id, Option<Doubt>, Destination)>,
        order: Option<&mut AppendOrder>,
        sender: Sender<'_>,
        mut publish: Publish,
    ) -> Result<Prepared, PublishError> {
        let caller = sender.caller;
        let client_id = &*sender.caller.client_id;
        self.check_publish(&publish)?;

        if let Some(meter) = sender.meter {
            let bytes = publish.topic.len() + publish.payload.len();
            let pause = meter
                .charge(Rate::ProducedBytes, bytes as u64)
                .max(meter.charge(Rate::MqttMessages, 1));
            if !pause.is_zero() {
                self.core.env.sleep(pause).await;
            }
        }

        let kind = PublishKind::new(publish.qos, publish.retain);
        let rights = self
            .rules
            .as_ref()
            .map(|rules| rules.compile_for(caller, kind));
        let (identity, doubt, mut destination) = match once {
            Some((identity, doubt, destination)) => (Some(identity), doubt, destination),
            None => {
                let destination = self.destination(caller, &publish.topic, rights.as_ref());
                (None, None, destination.await?)
            }
        };

        self.check_schema(&mut destination, client_id, &publish)
            .await?;
        if sender.empty_is_tombstone {
            destination.store_empty_as_tombstone();
        }
        publish.retain &= !destination.is_dead_letter();

        self.core.env.clocks_compared().await;
        let mut partition = self.partition(&destination, &publish.topic)?;
        let chain = order.map(|order| order.admit(&destination.stamp));
        partition.access = partition.access.in_chain(chain.transpose()?);

        let user = User {
            principal: caller.principal.clone(),
            id: sender.user_id,
        };
        let (append, candidate) = if destination.is_delayed() {
            let from = Submitter {
                client_id,
                address: caller.address.ip(),
                user: Some(&user),
                rights: rights.as_ref(),
                identity,
                is_repeat: doubt.is_some(),
            };
            (
                self.delayed_append(&publish, &from, sender.empty_is_tombstone)?,
                None,
            )
        } else {
            let admitted = self
                .retained
                .admit(&mut publish, client_id, sender.must_keep_retain);
            let mut candidate = admitted.await?;
            // A Sparkplug birth is admitted even without RETAIN, to get a certificate. A dead
            // letter must not get one.
            if destination.is_dead_letter() {
                candidate = None;
            }

            let note = match rights {
                Some(rights) if candidate.is_some() => rights.retained_note(&publish.topic, kind),
                _ => None,
            };
            let author = PublishAuthor {
                client_id,
                user: Some(&user),
                login_rights: note.as_ref(),
            };
            let mut append =
                self.append_of(&publish, &destination, author, identity, Ack::Durable)?;
            if sender.is_quiet && self.core.image().feature_level >= FeatureLevel::V9 {
                quiet::mark(&mut append);
            }
            (append, candidate)
        };

        self.report_invalid(&destination, client_id, &publish.topic);
        Ok(Prepared {
            partition: destination.partition_id(&publish.topic),
            access: partition,
            append: append.with_doubt(doubt),
            candidate,
        })
    }
}

// === impl MessageTicket ===

impl MessageTicket {
    /// Waits until the message is durable. After a transient error, the message may still be
    /// stored.
    pub async fn stored(self) -> Result<(), PublishError> {
        self.located().await.map(drop)
    }

    /// Like [`MessageTicket::stored`], and returns the message's location. Returns `None` for a
    /// retained message.
    pub async fn located(self) -> Result<Option<Location>, PublishError> {
        let Self(enqueued, partition) = self;
        match enqueued {
            Enqueued::Append(ticket) => {
                let appended = ticket.await.map_err(|error| append_error(&error))?;
                let offset = appended.base_offset;
                Ok(Some(Location { partition, offset }))
            }
            Enqueued::Task(done) => {
                let closing = |_| PublishError::Transient("the node is shutting down".to_owned());
                done.await.map_err(closing)?.map(|()| None)
            }
        }
    }
}
