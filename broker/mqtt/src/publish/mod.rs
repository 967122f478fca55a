//! Turns a message into an append: validation, rights, route, record encoding, and the path to the
//! leader.
//!
//! [`Publisher::append`] takes all these steps. A session takes the same steps one at a time,
//! because a session caches its route, and adds ordering, bursts and QoS 2 intents between the
//! steps.

pub(crate) mod birth_mark;
mod check;
mod delayed;
mod due;
mod repeat;

use std::{
    fmt::Display,
    sync::{Arc, LazyLock},
};

use std::sync::atomic::{AtomicBool, Ordering};

use mainstem_broker_core::{
    Caller, Core, LoginRights,
    routing::{
        AccessTicket, Leader, PartitionAccess,
        wire::{Guard, Item, Routed},
    },
};
use mainstem_broker_mapping::HeaderFormat;
use mainstem_broker_mapping::{
    Encode, RecordKey, User, UserId, encode_birth, encode_stored, sparkplug, topic,
};
use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, append_error, is_reserved_for_presence,
};
use mainstem_broker_mqtt_delayed::{Delayed, Submitter};
use mainstem_broker_mqtt_retained::{Candidate, Retained};
use mainstem_broker_mqtt_routes::{Router, Stamp, Via, check_write};
use mainstem_broker_security::{Meter, MqttRights, PublishKind, Rate};
use mainstem_config::{BATCH_BYTES_MAX, TopicConfig, UserHeader};
use mainstem_env::BoxFuture;
use mainstem_log::{Ack, Append, AppendChain, AppendError, Doubt, Qos2Id};
use mainstem_metadata::{FeatureLevel, Image, Topic};
use mainstem_record::{BATCH_HEADER_BYTES, Offset, PartitionId, PartitionIndex, TimestampMs};
use tokio::sync::oneshot;

use self::check::Check;
pub(crate) use self::{check::SchemaChecks, due::DuePublisher};
use crate::rules::Rules;

/// The most bytes that a Kafka record adds around the encoded key, value and headers of a publish:
/// the length, attributes and deltas.
pub(crate) const RECORD_FRAME_BYTES_MAX: usize = 21;

/// Appends MQTT messages, locally or through the partition's leader.
pub struct Publisher {
    pub(crate) core: Arc<Core>,
    pub(crate) router: Arc<Router>,
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) delayed: Arc<Delayed>,
    pub(crate) schemas: SchemaChecks,
    /// True once the cluster has reached feature level 4, from which MQTT properties may be written
    /// as text headers. The flag saves each publish a metadata lookup.
    pub(crate) writes_text_headers: AtomicBool,
}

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

/// The source of a publish's proof of session ownership, by which a partition's leader accepts the
/// publish only while this node owns the session.
pub(crate) trait SessionClaim: Sync {
    /// Returns the proof of session ownership that the partition's leader checks before appending
    /// the session's publish.
    fn claim_guard(&self) -> Guard;
}

/// The partition and offset of a stored message.
#[derive(Debug, Clone, Copy)]
pub struct Location {
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// The client that sent a publish, as the record names the client.
#[derive(Clone, Copy)]
pub(crate) struct PublishAuthor<'a> {
    pub(crate) client_id: &'a str,
    pub(crate) user: Option<&'a User>,
    pub(crate) login_rights: Option<&'a LoginRights>,
}

/// The Kafka topic in which publishes to an MQTT topic are stored, with the rule that chose the
/// topic and the limit on a record's size.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    topic: Arc<Topic>,
    via: Via,
    record_bytes_max: usize,
    /// The fixed partition of the publish. `None` if the record's key decides the partition.
    index: Option<PartitionIndex>,
    pub(crate) stamp: Stamp,
    check: Check,
}

/// The handle for appending a publish to its partition, and the version of the MQTT routes that the
/// partition's leader checks.
pub(crate) struct RoutedAccess {
    pub(crate) access: PartitionAccess,
    pub(crate) routed: Option<Routed>,
}

/// A publish that has passed all checks, and is ready to be enqueued.
pub(crate) struct Prepared {
    pub(crate) partition: PartitionId,
    pub(crate) access: RoutedAccess,
    pub(crate) append: Append,
    /// The admission of a retained publish. `None` for any other publish.
    pub(crate) candidate: Option<Candidate>,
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

/// Returns the size of the largest batch that a publish may create. Kafka's default
/// `max.message.bytes` is below the size that CONNACK advertises, so only an explicit limit counts:
/// the topic's own, or a lower one for all topics.
fn batch_bytes_max(topic: &Topic, config: &TopicConfig) -> usize {
    static DEFAULT: LazyLock<TopicConfig> = LazyLock::new(TopicConfig::default);
    let is_chosen = topic.configs.contains_key("max.message.bytes")
        || config.max_message_bytes < DEFAULT.max_message_bytes;
    if is_chosen {
        usize::try_from(config.max_message_bytes).map_or(0, |max| max.min(BATCH_BYTES_MAX))
    } else {
        BATCH_BYTES_MAX
    }
}

fn key_of<'a>(via: &Via, mqtt_topic: &'a str) -> RecordKey<'a> {
    match via {
        Via::Route(route) => RecordKey::routed(&route.pattern, mqtt_topic),
        Via::FirstLevel => RecordKey::plain(topic::split_first_level(mqtt_topic).1),
        Via::Overflow | Via::Delayed => RecordKey::plain(Some(mqtt_topic)),
    }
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

// === impl Destination ===

impl Destination {
    /// Returns the destination of a `$delayed` publish, which is a partition of `__mqtt_delayed`.
    /// Publishes are not joined into bursts there.
    fn delayed(topic: Arc<Topic>, index: PartitionIndex, stamp: Stamp) -> Self {
        Self {
            topic,
            via: Via::Delayed,
            record_bytes_max: 0,
            index: Some(index),
            stamp,
            check: Check::Off,
        }
    }

    /// Returns the rule that chose the Kafka topic: a route, the first topic level, overflow or
    /// `$delayed`.
    pub(crate) fn via(&self) -> &Via {
        &self.via
    }

    pub(crate) fn kafka_topic(&self) -> &str {
        &self.topic.name
    }

    pub(crate) fn is_delayed(&self) -> bool {
        matches!(self.via, Via::Delayed)
    }

    /// Returns the Kafka record key for a message that is published to `mqtt_topic`.
    pub(crate) fn key<'a>(&self, mqtt_topic: &'a str) -> RecordKey<'a> {
        if self.is_dead_letter() {
            return RecordKey::of_dead_letter(mqtt_topic);
        }
        key_of(&self.via, mqtt_topic)
    }

    pub(crate) fn is_overflow(&self) -> bool {
        matches!(self.via, Via::Overflow)
    }

    /// Returns the partition of an MQTT topic, chosen from the key as Kafka's partitioner would.
    pub(crate) fn partition_index(&self, mqtt_topic: &str) -> PartitionIndex {
        let by_key = || self.key(mqtt_topic).partition(self.topic.partitions.len());
        self.index.unwrap_or_else(by_key)
    }

    pub(crate) fn partition_id(&self, mqtt_topic: &str) -> PartitionId {
        PartitionId {
            topic: self.topic.id,
            index: self.partition_index(mqtt_topic),
        }
    }

    /// Whether the Kafka topic shows QoS 0 publishes before it syncs them.
    pub(crate) fn defers_syncs(&self, core: &Core) -> bool {
        self.topic.replication_factor == 1
            && core.image().feature_level >= FeatureLevel::V5
            && core.topic_config(&self.topic).has_auto_flush()
    }

    /// Whether the Kafka topic accepts a record of this size.
    pub(crate) fn takes(&self, record_bytes: usize) -> bool {
        record_bytes + RECORD_FRAME_BYTES_MAX <= self.record_bytes_max
    }

    /// Whether two publishes go to the same Kafka topic, and both or neither count as overflow, so
    /// that they may share one append.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.topic.id == other.topic.id && self.is_overflow() == other.is_overflow()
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

    /// Like [`Publisher::append_in`]. With the `guard` of a link, the message is stored only while
    /// this node owns that link.
    pub fn append_guarded<'a>(
        &'a self,
        guard: Option<&'a Guard>,
        order: &'a mut AppendOrder,
        sender: Sender<'a>,
        publish: Publish,
    ) -> BoxFuture<'a, Result<MessageTicket, PublishError>> {
        let claim = guard.map(|guard| guard as &dyn SessionClaim);
        self.append_for(claim, Some(order), sender, publish)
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
            let append = self.append_of(&publish, &destination, author, identity, Ack::Durable);
            (append?, candidate)
        };

        self.report_invalid(&destination, client_id, &publish.topic);
        Ok(Prepared {
            partition: destination.partition_id(&publish.topic),
            access: partition,
            append: append.with_doubt(doubt),
            candidate,
        })
    }

    /// Rejects a publish whose topic is reserved or invalid, whose payload contradicts the format
    /// indicator, or whose retained payload is too large.
    pub(crate) fn check_publish(&self, publish: &Publish) -> Result<(), PublishError> {
        self.check_topic(&publish.topic)?;
        if !publish.properties.describe(&publish.payload) {
            return Err(Rejection::PayloadFormat.into());
        }
        if publish.retain && publish.payload.len() > self.core.config.mqtt.retained_bytes_max {
            return Err(Rejection::TooLarge.into());
        }
        Ok(())
    }

    /// Rejects a topic that no client may publish to.
    pub(crate) fn check_topic(&self, name: &str) -> Result<(), Rejection> {
        if topic::is_reserved(name) || is_reserved_for_presence(&self.core, name) {
            return Err(Rejection::NotAuthorized);
        }
        let levels_max = self.core.config.mqtt.topic_levels_max;
        if !topic::is_safe_name(name) || topic::level_count(name) > levels_max {
            return Err(Rejection::TopicNameInvalid);
        }
        Ok(())
    }

    /// Returns the destination of an MQTT topic, deciding the Kafka topic if needed. With security,
    /// `rights` must allow the publish.
    pub(crate) async fn destination(
        &self,
        caller: &Caller,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<Destination, PublishError> {
        if self.delayed.topics.delays(mqtt_topic) {
            return Box::pin(self.delayed_destination(caller, mqtt_topic, rights)).await;
        }
        self.delayed
            .topics
            .note_publish(&caller.client_id, mqtt_topic);
        let routed = self
            .router
            .stamped_route(&caller.client_id, mqtt_topic, rights);
        let (topic, via, stamp) = routed.await?;
        Ok(self.destination_in(topic, via, None, stamp))
    }

    /// Returns the destination for the partition to which an MQTT topic went before a change of
    /// routes or partitions, if the topic may still be stored there.
    pub(crate) fn former_destination(
        &self,
        id: PartitionId,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Option<Destination> {
        let stamp = Stamp::of_repeat(&self.core.image(), mqtt_topic)?;
        let (topic, via) = self.router.former_route(id, mqtt_topic)?;
        check_write(rights, mqtt_topic, &topic.name).ok()?;
        Some(self.destination_in(topic, via, Some(id.index), stamp))
    }

    fn destination_in(
        &self,
        topic: Arc<Topic>,
        via: Via,
        index: Option<PartitionIndex>,
        stamp: Stamp,
    ) -> Destination {
        let batch_bytes_max = batch_bytes_max(&topic, &self.core.topic_config(&topic));
        Destination {
            check: self.check_for(topic.id),
            topic,
            via,
            record_bytes_max: batch_bytes_max.saturating_sub(BATCH_HEADER_BYTES),
            index,
            stamp,
        }
    }

    /// Returns the current destination of an MQTT topic, if that is decided. The result has no
    /// stamp, so it must not be used for an append.
    pub(crate) fn known_destination(&self, mqtt_topic: &str) -> Option<Destination> {
        let (topic, via) = self.router.known_route(&self.core.image(), mqtt_topic)?;
        Some(self.destination_in(topic, via, None, Stamp::default()))
    }

    /// The partition that publishes to an MQTT topic go to, if that is decided.
    pub(crate) fn known_partition(&self, image: &Image, mqtt_topic: &str) -> Option<PartitionId> {
        let (topic, via) = self.router.known_route(image, mqtt_topic)?;
        Some(PartitionId {
            topic: topic.id,
            index: key_of(&via, mqtt_topic).partition(topic.partitions.len()),
        })
    }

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

    /// A transient failure whose reason names the partition.
    pub(crate) fn unavailable(&self, id: PartitionId, reason: &dyn Display) -> PublishError {
        let name = self.core.partition_name(id);
        PublishError::Transient(format!("partition {name}: {reason}"))
    }

    /// Returns the header format of new records, which decides the headers that are text.
    pub(crate) fn header_format(&self) -> HeaderFormat {
        if self.writes_text_headers.load(Ordering::Relaxed) {
            return HeaderFormat::at_level_4(self.core.config.mqtt.header_format);
        }
        let format = HeaderFormat::of(&self.core);
        if format > HeaderFormat::Binary {
            self.writes_text_headers.store(true, Ordering::Relaxed);
        }
        format
    }

    /// Whether the record of every publish names its user.
    #[inline]
    pub(crate) fn always_names_user(&self) -> bool {
        self.core.config.mqtt.header_user == UserHeader::All
            && self.core.image().feature_level >= FeatureLevel::V6
    }

    /// Returns the user that a record may name as its publisher, or `None` without security.
    #[inline]
    pub(crate) fn author_of<'a>(&'a self, user: Option<&'a User>) -> Option<&'a User> {
        self.rules.as_ref().map(|rules| rules.author_of(user))
    }

    /// Whether a publish is a Sparkplug birth whose record must name the user for the certificate.
    /// A birth never has the user's name alone, because a certificate may be derived from it later.
    #[inline]
    fn names_user_of_birth(&self, mqtt_topic: &str, destination: &Destination) -> bool {
        self.rules.is_some()
            && sparkplug::is_birth(mqtt_topic)
            && (self.core.config.mqtt.sparkplug_certificates || self.always_names_user())
            && !destination.is_dead_letter()
            && self.core.image().feature_level >= FeatureLevel::V6
    }

    /// Encodes a publish as an append. Fails if the record is too large for the topic.
    pub(crate) fn append_of(
        &self,
        publish: &Publish,
        destination: &Destination,
        author: PublishAuthor<'_>,
        qos2: Option<Qos2Id>,
        ack: Ack,
    ) -> Result<Append, PublishError> {
        let message = Encode {
            key: destination.key(&publish.topic),
            payload: &publish.payload,
            qos: publish.qos,
            retain: publish.retain,
            properties: &publish.properties,
            client_id: author.client_id,
            user: self.author_of(author.user),
            always_names_user: self.always_names_user(),
            login_rights: author.login_rights,
            qos2,
        };

        let format = self.header_format();
        let (record, attributes) = if self.names_user_of_birth(&publish.topic, destination) {
            encode_birth(format, message, destination.stored())
        } else {
            encode_stored(format, &message, destination.stored())
        };
        if !destination.takes(record.size_bytes()) {
            return Err(Rejection::TooLarge.into());
        }

        let timestamp = TimestampMs(self.core.env.wall_ms());
        Ok(Append::Record {
            record,
            attributes,
            timestamp,
            qos2,
            ack,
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
