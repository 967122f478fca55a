//! One subscription of a session, and the rules for which records belong to the subscription.

use std::sync::Arc;

use mainstem_broker_follower::LogFollower;
use mainstem_broker_mapping::{Message, replay::ReplayStart};
use mainstem_broker_mqtt_base::scan::Scanned;
use mainstem_record::{Offset, PartitionId, ProducerId};

use crate::{
    delivery::InProgress,
    session::{
        inbox::delivery::{Delivery, Origin, Token},
        records::Options,
    },
    share::name::SharedFilter,
};

/// One MQTT subscription of a session: the filter, the options, and the offsets at which delivery
/// starts.
#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    /// The topic filter as the client wrote it, including any `$share` or `$replay` prefix.
    pub(crate) full: Arc<str>,
    /// The subscription's plain MQTT topic filter, without any `$share/{group}/` or
    /// `$replay/{from}/` prefix.
    pub(crate) filter: Arc<str>,
    /// The part of the topic filter that the ACLs allow. `None` if the whole filter is allowed. See
    /// [`Subscription::filters`].
    pub(crate) narrowed: Option<Arc<Narrowed>>,
    /// The group name and filter, if the subscription is shared.
    pub(crate) group: Option<Arc<SharedFilter>>,
    /// The time from which a `$replay` subscription delivers history. `None` for other
    /// subscriptions.
    pub(crate) replay: Option<Arc<ReplayStart>>,
    /// The subscription's MQTT options from the SUBSCRIBE: maximum QoS, No Local, Retain As
    /// Published and Subscription Identifier.
    pub(crate) options: Options,
    /// The offset at which this subscription begins in each partition, sorted by partition. No
    /// earlier record belongs to the subscription.
    pub(crate) starts: Arc<[(PartitionId, Offset)]>,
    /// The Kafka transactions that were open when the subscription was made. The subscription
    /// starts early enough to get them whole.
    pub(crate) in_progress: InProgress,
    /// True if the subscription's stored record still has start offsets that were dropped from
    /// memory, and should be written again.
    pub(crate) has_stale_record: bool,
}

impl Subscription {
    /// Whether the subscription is neither shared nor a replay, and so is served by the session's
    /// own stream.
    pub(crate) fn is_plain(&self) -> bool {
        self.group.is_none() && self.replay.is_none()
    }

    /// Returns the node-unique number of a `$replay` subscription, or `None` for other
    /// subscriptions.
    pub(crate) fn replay_number(&self) -> Option<u64> {
        self.replay.as_ref().map(|start| start.number)
    }

    /// Returns the start offset in a partition, if the partition existed when the subscription was
    /// made.
    pub(crate) fn start(&self, partition: PartitionId) -> Option<Offset> {
        let at = self
            .starts
            .binary_search_by_key(&partition, |(partition, _)| *partition)
            .ok()?;
        Some(self.starts[at].1)
    }

    /// Whether a non-transactional record at this offset was published after the subscription
    /// began, and so belongs to the subscription.
    pub(crate) fn covers(&self, partition: PartitionId, offset: Offset) -> bool {
        self.covers_record(partition, offset, None)
    }

    /// Whether a record belongs to the subscription, because it was published after the
    /// subscription began or is part of a `transaction` that was open then.
    pub(crate) fn covers_record(
        &self,
        partition: PartitionId,
        offset: Offset,
        transaction: Option<ProducerId>,
    ) -> bool {
        self.start(partition).is_none_or(|start| offset >= start)
            && !self.in_progress.excludes(partition, offset, transaction)
    }

    /// Whether a record that matches the filter is delivered, judged by the record's offset or, for
    /// a replay, by the time of arrival.
    #[inline]
    pub(crate) fn includes(
        &self,
        client_id: &str,
        partition: PartitionId,
        record: &Scanned<'_>,
    ) -> bool {
        let is_own = self.options.no_local && record.view.publisher() == Some(client_id.as_bytes());
        let is_replayed = self
            .replay
            .as_ref()
            .is_some_and(|start| record.arrival.0 >= start.from_ms);
        !is_own && (is_replayed || self.covers_record(partition, record.offset, record.transaction))
    }

    /// Builds the delivery of a log record. Not for shared subscriptions.
    #[inline]
    pub(crate) fn delivery(
        &self,
        message: Arc<Message>,
        partition: PartitionId,
        offset: Offset,
    ) -> Delivery {
        let token = Token {
            origin: self
                .replay_number()
                .map_or(Origin::OwnFollower, Origin::Replay),
            partition,
            offset,
        };
        Delivery::new(message, &self.options, token)
    }

    /// Merges this subscription into a delivery for which another subscription of the same session
    /// matched first. The client gets one copy, with the higher QoS (MQTT 5.0 section 3.3.4).
    pub(crate) fn merge_into(&self, delivery: &mut Delivery) {
        let options = &self.options;
        let message = &delivery.message;
        delivery.qos = delivery.qos.max(options.qos.min(message.qos));
        delivery.retain |= options.retain_as_published && message.retain;
        // Several granted filters of one subscription may match.
        let ids = &mut delivery.subscription_ids;
        let is_repeat = |id: &u32| self.filters().len() > 1 && ids.as_slice().contains(id);
        ids.add(options.subscription_id.filter(|id| !is_repeat(id)));
    }

    /// Raises a new subscription's start offsets to the positions that the session's `follower` has
    /// already read. The passed records count as published before the subscription, and may arrive
    /// as retained messages. A later connection that reads those records must not deliver them
    /// again.
    pub(crate) fn exclude_passed(&mut self, follower: &LogFollower) {
        let raised = self.starts.iter().map(|(id, start)| {
            let position = follower.position(*id);
            (
                *id,
                position.map_or(*start, |position| position.max(*start)),
            )
        });
        if !raised.clone().eq(self.starts.iter().copied()) {
            self.starts = raised.collect();
        }
    }

    /// Returns a copy of the subscription without the start offsets that the session's `positions`
    /// have reached, because nothing below a position is delivered anyway. Returns `None` if there
    /// are no such start offsets.
    pub(crate) fn without_passed_starts(
        &self,
        positions: &[(PartitionId, Offset)],
    ) -> Option<Self> {
        let position = |partition: PartitionId| {
            let place = positions.binary_search_by_key(&partition, |(id, _)| *id);
            Some(positions[place.ok()?].1)
        };
        let starts = self.starts.iter().copied();
        let starts: Arc<[_]> = starts
            .filter(|(id, start)| position(*id) < Some(*start))
            .collect();
        let in_progress = self.in_progress.unpassed(position);
        let has_changed = starts.len() < self.starts.len() || in_progress != self.in_progress;
        has_changed.then(|| Self {
            starts,
            in_progress,
            has_stale_record: true,
            ..self.clone()
        })
    }
}

/// The filters that the ACLs allow, for a subscription whose own filter is not allowed as a whole.
#[derive(Debug)]
pub(crate) struct Narrowed {
    /// The subscription's id in the trie, where another subscription of the session may have the
    /// same granted filter.
    pub(crate) number: u64,
    /// The parts of the subscription's filter that the ACLs allow, which may overlap. Empty if
    /// nothing is allowed.
    pub(crate) filters: Box<[Arc<str>]>,
}

// === impl Subscription ===

impl Subscription {
    /// Returns the topic filters that deliver messages for this subscription: the client's filter,
    /// narrowed to what the ACLs allow.
    pub(crate) fn filters(&self) -> &[Arc<str>] {
        match &self.narrowed {
            Some(narrowed) => &narrowed.filters,
            None => std::slice::from_ref(&self.filter),
        }
    }

    /// Whether the rules grant any part of the subscription.
    pub(crate) fn is_granted(&self) -> bool {
        !self.filters().is_empty()
    }

    pub(crate) fn number(&self, session: u64) -> u64 {
        self.narrowed
            .as_ref()
            .map(|narrowed| narrowed.number)
            .or_else(|| self.replay_number())
            .unwrap_or(session)
    }
}
