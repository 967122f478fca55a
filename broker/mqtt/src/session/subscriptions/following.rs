//! Decides which topics a session follows, and the offset at which the session begins in each
//! partition.

use std::{cell::OnceCell, sync::Arc};

use mainstem_broker_core::routing::Leader;
use mainstem_broker_follower::{Begin, StartAt};
use mainstem_broker_mapping::QoS;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};

use super::Subscriptions;
use crate::{
    delivery::OpenTopic,
    limits::FOLLOW_RESUME_WAIT,
    session::{
        inbox::StreamId,
        state::{SessionEntry, SessionState, subscription::Subscription},
    },
};

impl Subscriptions {
    /// Activates the stored subscriptions of a session that has got a connection. Each partition
    /// resumes at the stored position.
    pub(crate) fn resume_subscriptions(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let subscriptions = entry.subscriptions();
        if subscriptions.is_empty() {
            return;
        }
        let (shared, own): (Vec<_>, Vec<_>) = subscriptions
            .into_iter()
            .partition(|one| one.group.is_some());
        for subscription in &own {
            self.relist(entry, None, Some(subscription));
        }
        self.metrics
            .subscriptions
            .add((own.len() + shared.len()) as i64);
        let is_wide = self.resume_wide(entry);
        let left = own.iter().filter(|one| !(is_wide && one.is_wide()));
        self.follow_subscribed(entry, left, StartAt::Resumed);
        for subscription in shared.iter().filter(|one| one.is_granted()) {
            self.members.join(entry, subscription);
        }
        entry.notify.notify_one();
    }

    /// Makes a session start reading the Kafka topics that `subscriptions` may match. The
    /// subscriptions must already be in the trie; see `TailPosition::begin`.
    pub(crate) fn follow_subscribed<'a>(
        &self,
        entry: &SessionEntry,
        subscriptions: impl IntoIterator<Item = &'a Arc<Subscription>>,
        start: StartAt,
    ) {
        let own = subscriptions.into_iter().filter(|one| one.group.is_none());
        let filters = own.flat_map(|one| one.filters()).map(|filter| &**filter);
        // A topic that is created meanwhile is in this image, or is seen by the task that follows the metadata.
        let image = self.core.image();
        for topic in self.router.relevant_topics(&image, filters) {
            self.follow_topic(entry, &image, topic, start);
        }
    }

    /// Waits briefly for the leaders of the partitions that a resumed session could not read yet to
    /// report the ends, and then starts reading those partitions. QoS 0 is delivered from the ends,
    /// so the client would otherwise miss publishes between the CONNACK and the leader's answer.
    pub(crate) async fn follow_deferred(&self, entry: &SessionEntry, deferred: Vec<PartitionId>) {
        let opening = async {
            for id in &deferred {
                if matches!(self.core.routing.leader(*id), Leader::At(_)) {
                    // A partition that is still not open is followed once it opens.
                    let _ = self.core.routing.reader_when_open(*id).await;
                }
            }
        };
        let _ = self.core.env.timeout(FOLLOW_RESUME_WAIT, opening).await;
        let image = self.core.image();
        for of_topic in deferred.chunk_by(|one, next| one.topic == next.topic) {
            if let Some(topic) = image.topic_by_id(of_topic[0].topic) {
                self.follow_topic(entry, &image, topic, StartAt::Resumed);
            }
        }
    }

    /// Makes a session read all partitions of a Kafka topic, for its plain subscriptions and for
    /// each `$replay` subscription that may match the topic.
    pub(crate) fn follow_topic(
        &self,
        entry: &SessionEntry,
        image: &Image,
        topic: &Topic,
        start: StartAt,
    ) {
        if topic.internal {
            return;
        }
        let streams = self.streams_lacking(&entry.state.lock(), image, topic);
        if streams.is_empty() || !self.delivery.is_readable(topic) {
            return;
        }

        let open = self.delivery.open(topic);
        let state = &mut *entry.state.lock();
        for stream in streams {
            let wanting: OnceCell<Vec<&Arc<Subscription>>> = OnceCell::new();
            let needs_past: OnceCell<bool> = OnceCell::new();
            state.follow(stream, &open.tails, start, |all, id, parked, start| {
                if stream.is_some() {
                    return replay_begin(&open, id, parked);
                }

                let own = all
                    .values()
                    .filter(|one| one.is_plain() && self.wants(image, one, topic));
                let has_qos = || own.clone().any(|one| one.options.qos > QoS::AtMostOnce);
                let first = || {
                    let wanting = wanting.get_or_init(|| own.clone().collect());
                    self.first_wanted(image, wanting.iter().copied(), topic, id, start)
                };

                let mut begin = open.begin(id, parked, start, first)?;
                if begin.next < begin.online_from && !*needs_past.get_or_init(has_qos) {
                    // A later subscription still gets the transactions that are open now.
                    let stable_end = open.ends(id)?.stable_end;
                    begin.next = stable_end.clamp(begin.next, begin.online_from);
                }
                Some(begin)
            });
        }

        entry.notify.notify_one();
    }

    /// Returns the session's delivery streams whose subscriptions may match a Kafka topic, and that
    /// do not read all of the topic's partitions yet.
    fn streams_lacking(&self, state: &SessionState, image: &Image, topic: &Topic) -> Vec<StreamId> {
        if !state.is_online() || state.subscriptions().is_empty() {
            return Vec::new();
        }

        let count = topic.partitions.len();
        let wants = |subscription: &&Arc<Subscription>| self.wants(image, subscription, topic);
        let mut streams: Vec<_> = state
            .inbox()
            .replay_filters()
            .filter_map(|filter| state.subscriptions().get(filter))
            .filter(wants)
            .map(|one| one.replay_number())
            .collect();
        streams.retain(|stream| {
            let follower = state.inbox().follower_of(*stream);
            follower.is_some_and(|follower| !follower.follows_all(topic.id, count))
        });

        let mut plain = state.subscriptions().values().filter(|one| one.is_plain());
        if !state.inbox().follower().follows_all(topic.id, count) && plain.any(|one| wants(&one)) {
            streams.push(None);
        }
        streams
    }

    /// Returns the lowest offset of a partition that belongs to one of `subscriptions`. Returns
    /// `None` if there is no subscription, or if some start is not known yet.
    pub(crate) fn first_wanted<'a>(
        &self,
        image: &Image,
        subscriptions: impl Iterator<Item = &'a Arc<Subscription>>,
        topic: &Topic,
        partition: PartitionId,
        start: StartAt,
    ) -> Option<Offset> {
        let starts = subscriptions.map(|one| {
            // A partition that was created after the subscription belongs to the subscription from
            // the beginning.
            let first = || {
                self.delivery
                    .first_offset(image, &one.filter, topic, partition, start)
            };
            one.start(partition).or_else(first)
        });
        starts.min().flatten()
    }
}

/// Returns the start of a replay in a partition. A replay begins with the oldest record, and also
/// gets QoS 0 from the time without a connection.
fn replay_begin(open: &OpenTopic<'_>, id: PartitionId, parked: Option<Offset>) -> Option<Begin> {
    let ends = open.ends(id)?;
    Some(Begin {
        next: parked.map_or(ends.log_start, |left| open.resume_at(left, &ends)),
        online_from: Offset::ZERO,
    })
}
