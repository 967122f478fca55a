//! The delivery of retained messages to a new subscription, in steps.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_mapping::{QoS, RecordKey, topic};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};

use super::{
    Session, SessionEntry, State, Subscription,
    late_join::{Resumed, Unjoined, defer},
    records::WalkRecord,
    starts::may_be_routed,
};
use crate::{
    Delivery,
    delivery::{Origin, Token, partitions_of},
    hub::Hub,
    limits::RETRY_PAUSE,
    retained::{Retained, RetainedEntry, Walk},
};

/// How long a job pauses for a feed that has not reached a retained message.
const FEED_PAUSE: Duration = Duration::from_millis(5);
/// After so many of those pauses in a row the job goes on: an open transaction may hold the feed for long.
const FEED_PAUSES_MAX: u16 = 200;

/// Retained messages that a subscription is still to get.
#[derive(Debug, Clone)]
pub(crate) struct RetainedJob {
    /// For whom.
    pub(crate) subscription: Arc<Subscription>,
    /// It was made on this connection: it gets what is retained before what was published later.
    pub(crate) is_new: bool,
    /// Which of the subscription's granted filters is being walked.
    part: usize,
    walk: Walk,
    /// The number of its stored walk (`inbox/owed.rs`), or 0. Such a walk takes all parts at once.
    number: u64,
    /// See [`WalkRecord::live_from`].
    live_from: Option<Arc<[(PartitionId, Offset)]>>,
    /// Present if the subscription's join has timed out.
    pub(super) unjoined: Option<Arc<Unjoined>>,
    /// It delivers what has come late for that join, which the first job leaves out.
    is_late: bool,
    /// Present if it starts anew what an earlier connection has left unfinished.
    pub(super) resumed: Option<Arc<Resumed>>,
    /// A read has failed, or a feed is to go first. Other messages are delivered until it is retried.
    is_paused: bool,
    /// How often in a row it has paused for a feed.
    feed_pauses: u16,
}

/// Queues the jobs of one SUBSCRIBE, whose subscriptions are live. `is_loaded`: the node knew all
/// acknowledged retained messages before that.
pub(super) async fn queue_retained(
    hub: &Arc<Hub>,
    entry: &Arc<SessionEntry>,
    mut jobs: Vec<RetainedJob>,
    is_loaded: bool,
) {
    // The last job of a filter replaces those before it.
    let mut renewed = HashSet::new();
    jobs.reverse();
    jobs.retain(|job| renewed.insert(job.subscription.full.clone()));
    let mut is_joined = true;
    if !jobs.is_empty() {
        let filters: Vec<&str> = jobs.iter().map(|job| &*job.subscription.filter).collect();
        is_joined = hub.join_retained(&filters).await && is_loaded;
    }
    for job in jobs.iter().rev() {
        hub.broadcasts.send_latest(hub, entry, &job.subscription);
    }
    let mut state = entry.state.lock();
    if jobs.iter().any(|job| !job.is_new) {
        state
            .inbox
            .retain_jobs(|job| !renewed.contains(&job.subscription.full));
    }
    if !is_joined {
        defer(hub, entry, &mut state, &mut jobs);
    }
    state.inbox.queue_retained(jobs.into_iter().rev());
    drop(state);
    entry.notify.notify_one();
}

// === impl Hub ===

impl Hub {
    /// Waits, within limits, until this node knows the retained messages of `filters` among the records that
    /// are committed by now (I-MQTT-8). Returns whether the node knows them.
    pub(crate) async fn join_retained(&self, filters: &[&str]) -> bool {
        let image = self.core.image();
        let (mut partitions, ruled_out) = self.partitions_to_join(&image, filters);
        let may_skip = !ruled_out.is_subset(&partitions);
        // Another node may have just sent a first level to the overflow topic.
        if may_skip && self.retained.confirm_metadata(true).await {
            partitions = self.partitions_to_join(&self.core.image(), filters).0;
        } else {
            partitions.extend(ruled_out);
        }
        let is_joined = Box::pin(self.retained.join(filters, partitions)).await;
        let is_asked = |topic: &Topic| filters.iter().any(|it| self.may_retain(&image, it, topic));
        self.retained.join_last_values(filters, is_asked).await && is_joined
    }

    /// Whether a Kafka topic may have retained messages for a filter. Presence has none under `$SYS`.
    fn may_retain(&self, image: &Image, filter: &str, topic: &Topic) -> bool {
        self.delivery.is_relevant(image, filter, topic)
            && (!topic.is_presence() || mainstem_broker_mapping::presence::is_name(filter))
    }

    /// The partitions that may have publishes for `filters`. A filter without wildcards needs only that of its
    /// topic. The second set has those of the overflow topic that are needed only if `image` lacks something
    /// that was decided before the subscription went live.
    fn partitions_to_join(
        &self,
        image: &Image,
        filters: &[&str],
    ) -> (BTreeSet<PartitionId>, BTreeSet<PartitionId>) {
        let may_hold = |filter: &str, topic: &Topic| {
            self.may_retain(image, filter, topic) && self.delivery.is_readable(topic)
        };
        let is_ruled_out = |filter: &str, topic: &Topic| {
            topic.name == OVERFLOW_TOPIC && self.router.has_never_overflowed(image, filter)
        };
        let mut ruled_out = BTreeSet::new();
        let (mut partitions, mut levels) = (BTreeSet::new(), BTreeSet::new());
        for &filter in filters {
            let exact = Some(filter).filter(|filter| !filter.contains(['+', '#']));
            if exact.is_some_and(topic::is_reserved) {
                continue;
            }
            let (level, key) = topic::split_first_level(filter);
            if let Some(id) = exact.and_then(|name| self.publisher.known_partition(image, name)) {
                partitions.insert(id);
            } else if may_be_routed(image, filter) {
                levels.insert(level);
            } else {
                // Its level is undecided or takes no publishes: the key's partition in either Kafka topic.
                for (name, key) in [(level, key), (OVERFLOW_TOPIC, Some(filter))] {
                    if let Some(topic) = image.topic(name)
                        && !topic.internal
                        && may_hold(filter, topic)
                    {
                        let index = RecordKey::plain(key).partition(topic.partitions.len());
                        let set = match is_ruled_out(filter, topic) {
                            true => &mut ruled_out,
                            false => &mut partitions,
                        };
                        let topic = topic.id;
                        set.insert(PartitionId { topic, index });
                    }
                }
            }
        }
        for topic in self.delivery.relevant_topics(image, levels.iter().copied()) {
            for &level in levels.iter().filter(|&&level| may_hold(level, topic)) {
                if !is_ruled_out(level, topic) {
                    partitions.extend(partitions_of(topic));
                    break;
                }
                ruled_out.extend(partitions_of(topic));
            }
        }
        (partitions, ruled_out)
    }
}

// === impl RetainedJob ===

impl RetainedJob {
    pub(crate) fn new(subscription: Arc<Subscription>, is_new: bool) -> Self {
        Self {
            subscription,
            is_new,
            part: 0,
            walk: Walk::default(),
            number: 0,
            live_from: None,
            unjoined: None,
            is_late: false,
            resumed: None,
            is_paused: false,
            feed_pauses: 0,
        }
    }

    /// Goes on where a stored walk is.
    pub(crate) fn follow_walk(&mut self, number: u64, stored: &WalkRecord) {
        self.number = number;
        self.walk = Walk::after(stored.after.clone());
        self.live_from.clone_from(&stored.live_from);
    }

    /// Whether it has a stored walk, which passes each topic once.
    pub(super) fn is_stored(&self) -> bool {
        self.number > 0
    }

    /// The job for what this one leaves out.
    pub(super) fn late(&self) -> Self {
        let mut late = self.clone();
        late.is_late = true;
        late.walk = late.first_walk();
        late
    }

    fn first_walk(&self) -> Walk {
        match &self.unjoined {
            Some(unjoined) if self.is_late && !self.is_stored() => {
                Walk::since(unjoined.cut.clone())
            }
            _ => Walk::default(),
        }
    }

    /// Whether a message is this job's to deliver, and not that of the subscription's other job.
    fn is_mine(&self, retained: &Retained, entry: &RetainedEntry) -> bool {
        // Live messages were not noted throughout, so only the offset tells whether it is one.
        if let Some(live_from) = &self.live_from
            && (self.is_late || !self.is_new)
            && self.delivery(entry).qos > QoS::AtMostOnce
        {
            let at = live_from.binary_search_by_key(&entry.partition, |(id, _)| *id);
            return !self.subscription.covers(entry.partition, entry.offset)
                || at.is_ok_and(|at| entry.offset < live_from[at].1);
        }
        if let Some(resumed) = &self.resumed {
            return !resumed.is_live(&self.subscription, entry, self.delivery(entry).qos);
        }
        let Some(unjoined) = &self.unjoined else {
            return true;
        };
        let is_live = unjoined.is_live(&self.subscription, entry);
        match self.is_late {
            true => !is_live,
            false => is_live || !retained.is_since(&unjoined.cut, entry),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        !self.is_paused
    }

    /// This job in the session's queue, unless it was replaced or removed.
    fn queued<'a>(&self, state: &'a mut State) -> Option<&'a mut Self> {
        let front = state.inbox.retained_jobs.front_mut();
        front.filter(|front| Arc::ptr_eq(&front.subscription, &self.subscription))
    }

    fn delivery(&self, entry: &RetainedEntry) -> Delivery {
        let token = Token {
            origin: Origin::Retained(self.number),
            partition: entry.partition,
            offset: entry.offset,
        };
        let options = &self.subscription.options;
        let mut delivery = Delivery::new(entry.message.clone(), options, token);
        delivery.retain = true;
        delivery
    }

    /// Whether a repeated subscription would get this message ahead of older ones that its feed has yet to bring.
    fn is_early(&self, state: &State, entry: &RetainedEntry) -> bool {
        !self.is_new
            && self.feed_pauses < FEED_PAUSES_MAX
            && self.subscription.covers(entry.partition, entry.offset)
            && state.inbox.will_read(&self.delivery(entry))
    }

    /// Queues a message unless the subscription does not get it this way; `false` if there is no room.
    fn offer(&self, retained: &Retained, state: &mut State, entry: &RetainedEntry) -> bool {
        let delivery = self.delivery(entry);
        let overtaker = state
            .inbox
            .overtaker(&entry.topic, |id| retained.is_last_value(id));
        let is_replaced = overtaker.is_some_and(|(partition, offset)| {
            match partition == entry.partition {
                true => offset > entry.offset,
                // A backlog may be older than the entry; what follows a new subscription is not.
                false => self.is_new && self.subscription.covers(partition, offset),
            }
        });
        // Published since the subscription was made: it comes with the rest of its partition.
        let is_live = self.is_new
            && self.subscription.covers(entry.partition, entry.offset)
            && (overtaker == Some((entry.partition, entry.offset))
                || state.inbox.will_read(&delivery)
                || (self.walk.is_revisiting() && delivery.qos > QoS::AtMostOnce));
        is_replaced || is_live || state.inbox.push(delivery).is_ok()
    }
}

// === impl Session ===

impl Session {
    /// Queues some of the retained messages of a subscription.
    pub(super) async fn deliver_retained(&self, job: RetainedJob) {
        let filters = job.subscription.filters();
        let room = self.entry.state.lock().inbox.room().max(1);
        let retained = &self.hub.retained;
        let stride = match job.is_stored() {
            true => retained.stride_in_order(filters, &job.walk, room).await,
            false => retained.stride(&filters[job.part], &job.walk, room).await,
        };
        let mut stride = match stride {
            Ok(stride) => stride,
            Err(error) => {
                tracing::warn!(
                    client_id = %self.client_id(),
                    %error,
                    "failed to read retained messages; retrying"
                );
                if let Some(queued) = job.queued(&mut self.entry.state.lock()) {
                    self.pause_retained(queued, RETRY_PAUSE);
                }
                return;
            }
        };
        stride.entries.retain(|entry| {
            let is_own = job.subscription.options.no_local
                && !entry.publisher.is_empty()
                && *entry.publisher == *self.entry.client_id;
            // What an earlier filter of the subscription matches has been queued with that.
            let mut earlier = filters[..job.part].iter();
            !is_own
                && job.is_mine(&self.hub.retained, entry)
                && !earlier.any(|filter| topic::matches(filter, &entry.topic))
        });
        crate::rules::withhold_retained(
            &self.hub.core,
            self.hub.rules.as_deref(),
            &mut stride.entries,
        );
        let state = &mut *self.entry.state.lock();
        if state.epoch != self.epoch || !state.online || job.queued(state).is_none() {
            return;
        }
        let early = stride.entries.iter().position(|it| job.is_early(state, it));
        let entries = stride.entries.iter().take(early.unwrap_or(usize::MAX));
        let taken = entries
            .take_while(|entry| job.offer(&self.hub.retained, state, entry))
            .count();
        let Some(queued) = job.queued(state) else {
            return;
        };
        if early == Some(taken) {
            queued.feed_pauses += 1;
            self.pause_retained(queued, FEED_PAUSE);
        } else if queued.feed_pauses < FEED_PAUSES_MAX {
            queued.feed_pauses = 0;
        }
        match stride.next {
            _ if taken < stride.entries.len() => {
                if let Some(last) = stride.entries[..taken].last() {
                    queued.walk.pass(last);
                }
            }
            Some(next) => queued.walk = next,
            None if !job.is_stored() && job.part + 1 < filters.len() => {
                (queued.part, queued.walk) = (job.part + 1, job.first_walk());
            }
            None => drop(state.inbox.retained_jobs.pop_front()),
        }
    }

    fn pause_retained(&self, queued: &mut RetainedJob, pause: Duration) {
        queued.is_paused = true;
        let (core, entry) = (&self.hub.core, self.entry.clone());
        let pause = core.env.sleep(pause);
        core.spawn("mqtt retained", async move {
            pause.await;
            for job in &mut entry.state.lock().inbox.retained_jobs {
                job.is_paused = false;
            }
            entry.notify.notify_one();
        });
    }
}
