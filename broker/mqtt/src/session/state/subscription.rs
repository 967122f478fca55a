//! One subscription of a session, and the records that belong to it.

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
    share::name::ShareGroup,
};

/// One subscription.
#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    /// As the client names it.
    pub(crate) full: Arc<str>,
    /// The filter without `$share/{group}/` or `$replay/{from}/`.
    pub(crate) filter: Arc<str>,
    /// What the rules grant of it, if that is not the whole; see [`Subscription::filters`].
    pub(crate) narrowed: Option<Arc<Narrowed>>,
    /// The group, if it is shared.
    pub(crate) group: Option<Arc<ShareGroup>>,
    /// Where its history begins, if it is a replay.
    pub(crate) replay: Option<Arc<ReplayStart>>,
    /// What the client asked for.
    pub(crate) options: Options,
    /// Sorted by partition: nothing below belongs to this subscription.
    pub(crate) starts: Arc<[(PartitionId, Offset)]>,
    /// The transactions for whose sake it starts earlier.
    pub(crate) in_progress: InProgress,
    /// True if its stored record has starts that it has dropped since.
    pub(crate) has_stale_record: bool,
}

impl Subscription {
    /// Whether it is neither shared nor a replay: the session's own stream serves it.
    pub(crate) fn is_plain(&self) -> bool {
        self.group.is_none() && self.replay.is_none()
    }

    /// The number of its replay, if it is one.
    pub(crate) fn replay_number(&self) -> Option<u64> {
        self.replay.as_ref().map(|start| start.number)
    }

    /// Where it begins in a partition, if the partition was there when it was made.
    pub(crate) fn start(&self, partition: PartitionId) -> Option<Offset> {
        let at = self
            .starts
            .binary_search_by_key(&partition, |(partition, _)| *partition)
            .ok()?;
        Some(self.starts[at].1)
    }

    /// Whether a record outside any transaction is part of it by its place.
    pub(crate) fn covers(&self, partition: PartitionId, offset: Offset) -> bool {
        self.covers_record(partition, offset, None)
    }

    /// The same for a record that may belong to a producer's `transaction`.
    pub(crate) fn covers_record(
        &self,
        partition: PartitionId,
        offset: Offset,
        transaction: Option<ProducerId>,
    ) -> bool {
        self.start(partition).is_none_or(|start| offset >= start)
            && !self.in_progress.excludes(partition, offset, transaction)
    }

    /// Whether a record that its filter matches is for its session: by the record's place, or for a replay by
    /// its time.
    #[inline]
    pub(crate) fn includes(
        &self,
        client_id: &str,
        partition: PartitionId,
        record: &Scanned<'_>,
    ) -> bool {
        let is_own = self.options.no_local && record.view.publisher() == Some(client_id.as_bytes());
        let replay = self.replay.as_ref();
        let is_replayed = replay.is_some_and(|start| record.timestamp.0 >= start.from_ms);
        !is_own && (is_replayed || self.covers_record(partition, record.offset, record.transaction))
    }

    /// The delivery of a record of the log, unless the subscription is shared.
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

    /// Another subscription of the same session has matched first. The client gets one copy, with the higher
    /// QoS (MQTT 5.0 section 3.3.4).
    pub(crate) fn merge_into(&self, delivery: &mut Delivery) {
        let (options, message) = (&self.options, &delivery.message);
        delivery.qos = delivery.qos.max(options.qos.min(message.qos));
        delivery.retain |= options.retain_as_published && message.retain;
        // Several of the filters that are granted of one subscription may match.
        let ids = &mut delivery.subscription_ids;
        let is_repeat = |id: &u32| self.filters().len() > 1 && ids.as_slice().contains(id);
        ids.add(options.subscription_id.filter(|id| !is_repeat(id)));
    }

    /// Raises the starts that `follower` has passed. Those records count as published before the subscription,
    /// and may come as retained messages. A later connection that reads them must not deliver them again.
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

    /// The same subscription without the starts that `positions` have reached, below which nothing is
    /// delivered anyway. `None` if there are no such starts.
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

/// What is granted of a subscription, if that is not just its filter.
#[derive(Debug)]
pub(crate) struct Narrowed {
    /// Names it in the trie, where another subscription of its session may have the same filter.
    pub(crate) number: u64,
    /// They may overlap. None: nothing is granted.
    pub(crate) filters: Box<[Arc<str>]>,
}

// === impl Subscription ===

impl Subscription {
    /// The filters that deliver for it.
    pub(crate) fn filters(&self) -> &[Arc<str>] {
        match &self.narrowed {
            Some(narrowed) => &narrowed.filters,
            None => std::slice::from_ref(&self.filter),
        }
    }

    /// Whether the rules grant any of it.
    pub(crate) fn is_granted(&self) -> bool {
        !self.filters().is_empty()
    }

    pub(crate) fn number(&self, session: u64) -> u64 {
        let narrowed = self.narrowed.as_ref();
        let number = narrowed.map(|narrowed| narrowed.number);
        number.or_else(|| self.replay_number()).unwrap_or(session)
    }
}
