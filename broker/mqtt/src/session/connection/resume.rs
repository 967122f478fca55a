//! Reads the messages that were in flight when a connection ended, so that the next connection can
//! resend them.

use std::sync::Arc;

use mainstem_broker_follower::ReadRequest;
use mainstem_broker_mapping::{Message, QoS, presence, topic};
use mainstem_broker_mqtt_base::drops::{Dropped, Lost};
use mainstem_env::MemoryLease;
use mainstem_record::PartitionId;

use super::{
    Connections,
    events::{OutboundPhase, Resume},
};
use crate::{
    delivery::{Deliverer, ReadFilters},
    limits::{CATCH_UP_READ_BYTES, RELIEF_INTERVAL, RESEND_MEMORY_WAIT, SMALL_DELIVERY_BYTES},
    rules::Offer,
    session::{
        inbox::{
            budget::{cost_of, spare_of},
            delivery::{Delivery, Origin, Token},
            inflight::{InflightMessage, InflightSource},
        },
        state::SessionEntry,
    },
    types::ConnectError,
};

/// The memory of the messages that a new connection resends.
pub(crate) struct ResendMemory {
    pub(crate) lease: MemoryLease,
    /// The messages' place in a lane, if the share had no room for them.
    pub(crate) grant: Option<MemoryLease>,
}

/// The message of each flight that has one to resend, or the bytes for which memory is lacking.
type Loaded = Result<Vec<Option<Arc<Message>>>, usize>;

// === impl Connections ===

impl Connections {
    /// Returns the packets that a connection must resend, in the original order. Fails if
    /// the messages cannot be read now.
    pub(crate) async fn resume(
        self: &Arc<Self>,
        entry: &SessionEntry,
    ) -> Result<(Vec<Resume>, ResendMemory), ConnectError> {
        self.resolve_takes(entry).await?;
        let flights: Vec<(u16, InflightMessage)> = {
            let state = entry.state.lock();
            state
                .inbox()
                .inflight()
                .into_iter()
                .map(|(id, flight)| (id, flight.clone()))
                .collect()
        };

        let mut memory = ResendMemory {
            lease: self.sessions.budget.share.lease(),
            grant: None,
        };
        let mut messages = Vec::new();
        while messages.len() < flights.len() {
            match Box::pin(self.load(entry, &flights, &mut memory)).await? {
                Ok(loaded) => messages = loaded,
                Err(bytes) => Box::pin(self.await_memory(bytes, &mut memory)).await?,
            }
        }

        let mut resumed = Vec::with_capacity(flights.len());
        for ((packet_id, flight), message) in flights.into_iter().zip(messages) {
            if flight.released {
                resumed.push(Resume {
                    packet_id,
                    phase: OutboundPhase::Released,
                });
                continue;
            }

            if message.is_none() {
                let why = Dropped::Lost(Lost::Retention);
                self.delivery
                    .record_drops(why, &entry.client_id, 1, flight.partition);
            }

            let qos = flight.qos;
            let is_shared = matches!(flight.source, InflightSource::Shared(_));
            let delivery = message
                .map(|message| redelivery(flight, message))
                .filter(|again| self.is_inside(entry, again));
            let phase = match delivery.filter(|again| self.may_resend(entry, again, is_shared)) {
                Some(delivery) => OutboundPhase::Published(delivery),
                None if qos == QoS::ExactlyOnce => {
                    // The message is gone or denied, but the client may have received it and wait
                    // under this packet id. PUBREL frees the id at the client either way. Reusing
                    // the id without a PUBREL would lose the next message.
                    entry.state.lock().release_flights(&[packet_id]);
                    OutboundPhase::Released
                }
                None => {
                    entry.state.lock().drop_flight(packet_id);
                    continue;
                }
            };
            resumed.push(Resume { packet_id, phase });
        }
        Ok((resumed, memory))
    }

    /// Reads the messages of `flights`, and charges them to `memory`. Gives up as soon as the
    /// messages that are read suggest that the whole will not fit, unless `memory` has a grant.
    async fn load(
        &self,
        entry: &SessionEntry,
        flights: &[(u16, InflightMessage)],
        memory: &mut ResendMemory,
    ) -> Result<Loaded, ConnectError> {
        let mut messages = Vec::with_capacity(flights.len());
        let mut turn = None;
        let mut bytes = 0;
        let filters = ReadFilters::default();
        for (_, flight) in flights {
            if flight.released {
                messages.push(None);
                continue;
            }

            // A whole fleet returns after a restart, and each read holds a batch.
            turn = if matches!(flight.source, InflightSource::Retained(_)) {
                None
            } else {
                let request = ReadRequest::unbounded(flight.partition, flight.offset);
                Some(self.delivery.turn(turn, &request, &filters, false).await)
            };
            let message = self.message_of(entry, flight).await?;
            bytes += message.as_deref().map_or(0, cost_of);
            messages.push(message);

            let expected = bytes * flights.len() / messages.len();
            let allowed = memory.lease.bytes() + spare_of(&memory.lease);
            if memory.grant.is_none() && expected > allowed.max(SMALL_DELIVERY_BYTES) {
                return Ok(Err(expected));
            }
            memory.lease.set(expected);
        }

        memory.lease.set(bytes);
        Ok(Ok(messages))
    }

    /// Gives back what `memory` holds, and waits until a lane grants `bytes` or the share has them
    /// to spare.
    async fn await_memory(
        &self,
        bytes: usize,
        memory: &mut ResendMemory,
    ) -> Result<(), ConnectError> {
        let env = &self.core.env;
        memory.lease.set(0);
        let deadline = env.now() + RESEND_MEMORY_WAIT;
        let mut lane = self.sessions.budget.enter_lane(false, bytes);
        while env.now() < deadline && !self.sessions.is_closing() {
            memory.grant = env.timeout(RELIEF_INTERVAL, &mut lane).await.ok();
            if memory.grant.is_some() || spare_of(&memory.lease) >= bytes {
                memory.lease.set(bytes);
                return Ok(());
            }
        }
        Err(ConnectError::Unavailable)
    }

    /// Whether a message that was in flight is inside the present mount point, if there is one. A
    /// message outside is counted as dropped.
    fn is_inside(&self, entry: &SessionEntry, delivery: &Delivery) -> bool {
        let topic = &delivery.message.topic;
        let is_outside = entry.state.lock().is_outside(topic);
        if is_outside {
            let drops = &self.metrics.drops;
            drops.record(Dropped::MountPoint, &entry.client_id, 1, topic);
        }
        !is_outside
    }

    /// Whether the ACLs still allow resending a message that was in flight when the last connection
    /// ended. A denied message is counted as skipped.
    fn may_resend(&self, entry: &SessionEntry, delivery: &Delivery, is_shared: bool) -> bool {
        let Some(rules) = &self.rules else {
            return true;
        };
        let mut state = entry.state.lock();
        // A message in flight does not remember its shared subscription, so any matching and
        // granted group will do.
        let is_member = !is_shared || {
            let mut matching = state.subscriptions().values().filter(|sub| {
                sub.group.is_some() && topic::matches(&sub.filter, &delivery.message.topic)
            });
            let first = matching.next();
            first.is_none_or(|first| first.is_granted() || matching.any(|sub| sub.is_granted()))
        };
        let is_allowed = is_member && state.offer(rules, delivery) == Offer::Allowed;
        rules.count_skipped(usize::from(!is_allowed));
        is_allowed
    }

    /// Reads a message in flight again. Returns `None` if the message no longer exists.
    async fn message_of(
        &self,
        entry: &SessionEntry,
        flight: &InflightMessage,
    ) -> Result<Option<Arc<Message>>, ConnectError> {
        let client_id = &*entry.client_id;
        match &flight.source {
            // If the retained message was replaced since, the replacement has arrived as an
            // ordinary message.
            InflightSource::Retained(topic) => {
                let message = self
                    .retained
                    .message(topic, flight.partition, flight.offset);
                let message = Box::pin(message).await;
                message.map_err(|_| ConnectError::Unavailable)
            }
            InflightSource::OwnFollower | InflightSource::Shared(_) => {
                let delivery = &self.delivery;
                let id = flight.partition;
                let offsets = [flight.offset];
                let mut found = delivery
                    .read_messages(client_id, id, &offsets, CATCH_UP_READ_BYTES)
                    .await
                    .ok_or(ConnectError::Unavailable)?;
                let message = found.pop().and_then(Result::ok);
                Ok(message.map(|message| as_subscribed(delivery, entry, id, message)))
            }
        }
    }
}

/// Returns `message` under the topic that it was sent with. A presence record was sent under its
/// alias if the session subscribes only to the alias.
pub(crate) fn as_subscribed(
    deliverer: &Deliverer,
    entry: &SessionEntry,
    id: PartitionId,
    message: Arc<Message>,
) -> Arc<Message> {
    let Some(alias) = presence::alias(&message.topic, &message.payload) else {
        return message;
    };
    let is_presence = deliverer
        .core
        .image()
        .presence_topic()
        .is_some_and(|topic| topic.id == id.topic);
    if !is_presence {
        return message;
    }

    let state = entry.state.lock();
    let is_subscribed = |name: &str| {
        let mut filters = state
            .subscriptions()
            .values()
            .flat_map(|subscription| subscription.filters());
        filters.any(|filter| topic::matches(filter, name))
    };
    if is_subscribed(&message.topic) || !is_subscribed(&alias) {
        return message;
    }

    Arc::new(Message::new(
        alias,
        message.payload.clone(),
        (message.qos, message.retain),
        message.properties.clone(),
        message.timestamp_ms,
    ))
}

fn redelivery(flight: InflightMessage, message: Arc<Message>) -> Delivery {
    let origin = match flight.source {
        InflightSource::Retained(_) => Origin::Retained(None),
        InflightSource::Shared(Some(group)) => Origin::Shared(group),
        InflightSource::OwnFollower | InflightSource::Shared(None) => Origin::OwnFollower,
    };
    Delivery {
        message,
        qos: flight.qos,
        retain: flight.retain,
        subscription_ids: flight.subscription_ids,
        token: Token {
            origin,
            partition: flight.partition,
            offset: flight.offset,
        },
        duplicate: true,
        charge: None,
    }
}
