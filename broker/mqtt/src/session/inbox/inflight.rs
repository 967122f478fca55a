//! The QoS 1 and 2 messages that are in flight to a client. Only the offset of each message is
//! kept, and not the payload.

use std::sync::Arc;

use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{
    Inbox,
    delivery::{Delivery, Origin},
};
use crate::{
    session::records::{FlightOrigin, FlightRecord, Take},
    share::member::Member,
    types::SubscriptionIds,
};

/// A QoS 1 or 2 message that was sent to a client and is not fully acknowledged. The payload is not
/// kept.
#[derive(Debug, Clone)]
pub(crate) struct InflightMessage {
    pub(crate) order: u64,
    pub(crate) qos: QoS,
    pub(crate) released: bool,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: SubscriptionIds,
    pub(crate) source: InflightSource,
    /// The unanswered request to the shared subscription to give this QoS 2 message to this session
    /// alone. The message must not be sent before the group has answered.
    pub(crate) take: Option<Arc<Take>>,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// The source from which a message in flight can be read again.
#[derive(Debug, Clone)]
pub(crate) enum InflightSource {
    /// The message in flight belongs to a plain or `$replay` subscription, and can be read again
    /// from the log by offset.
    OwnFollower,
    /// The message in flight is the retained message of this MQTT topic, and can be read again from
    /// the retained store.
    Retained(String),
    /// The message in flight comes from a shared subscription, and can be read again from the log.
    /// The member is set while the group waits for the acknowledgement.
    Shared(Option<Arc<Member>>),
}

// === impl InflightMessage ===

impl InflightMessage {
    pub(crate) fn record(&self, packet_id: u16) -> FlightRecord {
        let origin = match &self.source {
            InflightSource::OwnFollower => FlightOrigin::Feed,
            InflightSource::Retained(topic) => FlightOrigin::Retained(topic.clone()),
            InflightSource::Shared(_) => match &self.take {
                Some(take) => FlightOrigin::Taking(Take::clone(take)),
                None => FlightOrigin::Shared,
            },
        };
        FlightRecord {
            packet_id,
            qos: self.qos,
            released: self.released,
            retain: self.retain,
            origin,
            partition: self.partition,
            offset: self.offset,
            subscription_ids: self.subscription_ids.as_slice().to_vec(),
        }
    }

    pub(crate) fn from_record(record: &FlightRecord) -> Self {
        let source = match &record.origin {
            FlightOrigin::Feed => InflightSource::OwnFollower,
            FlightOrigin::Retained(topic) => InflightSource::Retained(topic.clone()),
            FlightOrigin::Shared | FlightOrigin::Taking(_) => InflightSource::Shared(None),
        };
        let take = match &record.origin {
            FlightOrigin::Taking(take) => Some(Arc::new(take.clone())),
            _ => None,
        };
        Self {
            order: 0,
            qos: record.qos,
            released: record.released,
            retain: record.retain,
            subscription_ids: SubscriptionIds::from_slice(&record.subscription_ids),
            source,
            take,
            partition: record.partition,
            offset: record.offset,
        }
    }
}

// === impl Inbox ===

impl Inbox {
    /// Records that a QoS 1 or 2 delivery is sent to the client under `packet_id`, and is now in
    /// flight.
    pub(crate) fn sent(&mut self, packet_id: u16, delivery: &Delivery) {
        let token = &delivery.token;
        // Messages are sent in order, so any message that was handed out earlier and is still
        // listed was discarded.
        if let Some(at) = self.handed.iter().position(|other| other.is_same(token)) {
            for _ in 0..at {
                self.forget_first_handed();
            }
            self.handed.pop_front();
            self.uncount(token);
        }

        let source = match &token.origin {
            Origin::OwnFollower | Origin::Replay(_) => InflightSource::OwnFollower,
            Origin::Retained(walk) => {
                if let Some((pending, walk)) = self.retained.as_mut().zip(*walk) {
                    pending.on_sent(walk, &delivery.message.topic);
                }
                InflightSource::Retained(delivery.message.topic.clone())
            }
            Origin::Shared(group) => InflightSource::Shared(Some(group.clone())),
        };

        self.flights += 1;
        let flight = InflightMessage {
            order: self.flights,
            qos: delivery.qos,
            released: false,
            retain: delivery.retain,
            subscription_ids: delivery.subscription_ids.clone(),
            source,
            take: None,
            partition: token.partition,
            offset: token.offset,
        };
        self.inflight.insert(packet_id, flight);
    }

    /// Reserves memory for `count` more messages in flight.
    pub(crate) fn reserve_flights(&mut self, count: usize) {
        self.inflight.reserve(count);
    }

    /// Frees the memory that a finished burst of messages in flight has used.
    pub(crate) fn shrink_flights(&mut self) {
        if self.inflight.capacity() > 4 * self.inflight.len().max(4) {
            self.inflight.shrink_to_fit();
        }
    }

    /// Notes that the client has sent PUBREC for the QoS 2 message `packet_id`, so that only PUBREL
    /// is resent from now on. Returns whether the packet id is in flight.
    pub(crate) fn received(&mut self, packet_id: u16) -> bool {
        let Some(flight) = self.inflight.get_mut(&packet_id) else {
            return false;
        };
        flight.released = true;
        true
    }

    /// Prepares the requests ("takes") that ask shared subscriptions to give the QoS 2 messages
    /// among `packet_ids` to this session alone. There is one take per membership, identified by
    /// `token`.
    pub(crate) fn begin_takes(
        &mut self,
        packet_ids: impl Iterator<Item = u16>,
        token: impl Fn() -> u64,
    ) -> Vec<(Arc<Member>, Arc<Take>)> {
        let mut takes: Vec<(Arc<Member>, Arc<Take>)> = Vec::new();
        for packet_id in packet_ids {
            if let Some(flight) = self.inflight.get_mut(&packet_id)
                && flight.qos == QoS::ExactlyOnce
                && let InflightSource::Shared(Some(member)) = &flight.source
            {
                let known = takes.iter().find(|(other, _)| Arc::ptr_eq(other, member));
                let take = known.map(|(_, take)| take.clone()).unwrap_or_else(|| {
                    let group = member.group_name().clone();
                    let token = token();
                    let take = Arc::new(Take { group, token });
                    takes.push((member.clone(), take.clone()));
                    take
                });
                flight.take = Some(take);
            }
        }
        takes
    }

    fn flights_of(&mut self, take: &Take) -> impl Iterator<Item = (&u16, &mut InflightMessage)> {
        self.inflight
            .iter_mut()
            .filter(move |(_, flight)| flight.take.as_deref() == Some(take))
    }

    /// Marks the QoS 2 messages that `take` is about to request from a shared subscription as
    /// belonging to this session, and returns the partitions and offsets. From here on, the
    /// messages are not given back to the group when the connection ends.
    pub(crate) fn commit_to(&mut self, take: &Take) -> Vec<(PartitionId, Offset)> {
        let commit = |(_, flight): (&u16, &mut InflightMessage)| {
            flight.source = InflightSource::Shared(None);
            (flight.partition, flight.offset)
        };
        let mut records: Vec<_> = self.flights_of(take).map(commit).collect();
        records.sort_unstable();
        records
    }

    /// Notes that the shared subscription has answered the request `take` for QoS 2 messages.
    /// Returns the packet ids of those messages.
    pub(crate) fn end_take(&mut self, take: &Take) -> Vec<u16> {
        let end = |(packet_id, flight): (&u16, &mut InflightMessage)| {
            flight.take = None;
            *packet_id
        };
        self.flights_of(take).map(end).collect()
    }

    /// Returns one of the session's requests for QoS 2 messages that the shared subscription has
    /// not answered yet.
    pub(crate) fn open_take(&self) -> Option<Arc<Take>> {
        self.inflight
            .values()
            .find_map(|flight| flight.take.clone())
    }

    /// Completes a message that the client has acknowledged. Returns whether the message was in
    /// flight.
    pub(crate) fn completed(&mut self, packet_id: u16) -> bool {
        let Some(flight) = self.inflight.remove(&packet_id) else {
            return false;
        };
        if let InflightSource::Shared(Some(group)) = &flight.source {
            group.acknowledge(flight.partition, flight.offset);
        }
        true
    }

    /// Returns the messages in flight, in the order in which they were sent.
    pub(crate) fn inflight(&self) -> Vec<(u16, &InflightMessage)> {
        let mut flights: Vec<(u16, &InflightMessage)> = self
            .inflight
            .iter()
            .map(|(id, flight)| (*id, flight))
            .collect();
        flights.sort_by_key(|(_, flight)| flight.order);
        flights
    }

    pub(crate) fn inflight_count(&self) -> usize {
        self.inflight.len()
    }

    /// Restores a message that was in flight on an earlier connection.
    pub(crate) fn restore_flight(&mut self, packet_id: u16, mut flight: InflightMessage) {
        self.flights += 1;
        flight.order = self.flights;
        self.inflight.insert(packet_id, flight);
    }

    /// Forgets a message in flight that will not be sent again, which frees the packet id.
    pub(crate) fn drop_flight(&mut self, packet_id: u16) {
        self.inflight.remove(&packet_id);
    }
}
