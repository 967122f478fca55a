//! How a group reads the log.
//!
//! As for a session, a live feed is pushed by the partition's dispatcher, and one that is behind is read
//! until it has caught up. A feed falls behind when no member has credit, and when a record is
//! released. The ledger has the offset to read from, so that in a feed's [`Mode`] is not used.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_mapping::{Handovers, QoS, presence, topic};
use mainstem_config::ShareStrategy;
use mainstem_log::Chunk;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};

use super::{Candidate, Group, assign::Assignment, filter_of, group::State, prefetch::Prefetched};
use crate::{
    delivery::{Reading, Scan, Target, partitions_of, scan},
    drops::Dropped,
    hub::Hub,
    limits::RETRY_PAUSE,
    session::{
        StartAt,
        inbox::{Feed, Mode, Qos0},
    },
};

/// One read for a feed that is behind.
#[derive(Clone, Copy)]
struct Fetch {
    partition: PartitionId,
    from: Offset,
    /// Where it must stop, for the order across a change of the routes.
    limit: Option<Offset>,
}

/// The records of one read that no member gets.
#[derive(Default)]
struct Drops {
    shed: u64,
    expired: u64,
}

// === impl Group ===

impl Group {
    /// Begins to follow the log, unless it does.
    pub(super) fn follow(self: &Arc<Self>, hub: &Arc<Hub>) {
        let start = match &*self.state.lock() {
            state if state.is_following => return,
            state if state.is_new => StartAt::Left,
            _ => StartAt::Resumed,
        };
        // The trie first, see `Position::begin`; then the image, so that a topic that is created
        // meanwhile is seen here or by the refresh.
        let target = Target::Group(self.clone());
        let filter = filter_of(&self.name);
        hub.trie.write().insert(filter, self.number, target);
        self.state.lock().is_following = true;
        let image = hub.core.image();
        for topic in image.topics_by_id.values() {
            self.add_feeds(hub, &image, topic, start);
        }
    }

    /// Stops following the log, if it does.
    pub(super) fn unfollow(&self, hub: &Hub) {
        {
            let state = &mut *self.state.lock();
            if !std::mem::take(&mut state.is_following) {
                return;
            }
            state.skip_passed();
            state.is_new = false;
            state.retain_feeds(|_| false);
        }
        hub.trie.write().remove(filter_of(&self.name), self.number);
    }

    /// Follows the partitions of a topic that it wants and does not follow yet.
    pub(super) fn add_feeds(&self, hub: &Arc<Hub>, image: &Image, topic: &Topic, start: StartAt) {
        let filter = filter_of(&self.name);
        if topic.internal || !hub.is_readable(topic) || !hub.is_relevant(image, filter, topic) {
            return;
        }
        for partition in partitions_of(topic) {
            let state = &mut *self.state.lock();
            if !state.is_following || state.feeds.contains_key(&partition) {
                continue;
            }
            let Some(first) = hub.first_offset(image, filter, (topic, partition), start) else {
                continue;
            };
            let (Ok(reader), Ok((position, interest))) =
                (hub.core.reader(partition), hub.follow(topic, partition))
            else {
                let left = state.ledger.fetch_offset(partition);
                if let Some(left) = left.filter(|_| start == StartAt::Resumed) {
                    state.order.await_feed(partition, left);
                }
                continue;
            };
            let (ends, ledger) = (reader.ends(), &mut state.ledger);
            let cursor = ledger.fetch_offset(partition).filter(|_| !state.is_new);
            ledger.add_partition(partition, first);
            ledger.rewind(partition, hub.left_off(Offset(i64::MAX), &ends));
            if start == StartAt::End {
                ledger.skip_to(partition, ends.committed_end);
            }
            let feed = Feed {
                mode: Mode::Behind(Offset::ZERO),
                position,
                online_from: start.online_from(cursor, &ends),
                _interest: Some(interest),
            };
            state.order.add_feed(partition);
            state.feeds.insert(partition, feed);
            state.behind.push_back(partition);
            self.readable.notify_one();
        }
    }

    /// Drops the feeds that `keep` rejects, and all that is known of deleted partitions among them.
    pub(super) fn retain_feeds(&self, image: &Image, keep: impl Fn(PartitionId) -> bool) {
        let state = &mut *self.state.lock();
        state.skip_passed();
        state.retain_feeds(&keep);
        let exists = |partition| keep(partition) || image.partition(partition).is_some();
        state.ledger.retain_partitions(exists);
        self.resume(state);
    }

    /// What the dispatcher of a partition found, in order.
    pub(crate) fn push_live(
        &self,
        hub: &Hub,
        image: &Image,
        partition: PartitionId,
        candidates: Vec<Candidate>,
    ) {
        let state = &mut *self.state.lock();
        let feed = state.feeds.get(&partition);
        let Some(online_from) = feed.filter(|it| is_live(it)).map(|it| it.online_from) else {
            return;
        };
        let limit = state.handovers(image).and_then(|all| all.limit(partition));
        if limit.is_some_and(|limit| candidates.last().is_some_and(|it| it.offset >= limit)) {
            state.fall_behind(partition);
            return self.resume(state);
        }
        for candidate in candidates {
            let offset = candidate.offset;
            let is_kept = (offset >= online_from || candidate.message.qos > QoS::AtMostOnce)
                && !state
                    .in_progress
                    .excludes(partition, offset, candidate.transaction);
            if is_kept && !state.assign(hub, partition, candidate) {
                state.ledger.skip_to(partition, offset);
                state.fall_behind(partition);
                break;
            }
        }
        state.members.flush();
        self.mark_dirty(state);
    }

    /// Reads the log for the feeds that are behind. Never returns.
    pub(super) async fn catch_up(&self, hub: &Hub) {
        let mut retry_at = None;
        loop {
            let next = self.next_read(hub);
            if let Some(fetch) = next {
                if !Box::pin(self.read(hub, fetch)).await {
                    retry_at.get_or_insert(hub.core.env.now() + RETRY_PAUSE);
                }
                tokio::task::yield_now().await;
            } else if retry_at.is_none() && !self.state.lock().is_held() {
                self.readable.notified().await;
            } else {
                let now = hub.core.env.now();
                let at = *retry_at.get_or_insert(now + RETRY_PAUSE);
                let left = at.saturating_sub(now);
                let _ = hub.core.env.timeout(left, self.readable.notified()).await;
            }
            if retry_at.take_if(|at| *at <= hub.core.env.now()).is_some() {
                self.resume(&mut self.state.lock());
            }
        }
    }

    /// Assigns what is prefetched. Returns the read that is to follow, if a member has credit left.
    fn next_read(&self, hub: &Hub) -> Option<Fetch> {
        let state = &mut *self.state.lock();
        // Another partition's read would replace it.
        let partition = state.prefetched.as_ref().map(|it| it.partition);
        if let Some(at) = state.behind.iter().position(|id| Some(*id) == partition) {
            state.behind.rotate_left(at);
        }
        loop {
            let fetch = state.next_behind(hub)?;
            let fits = |it: &mut Prefetched| it.starts_at(fetch.partition, fetch.from);
            let Some(prefetched) = state.prefetched.take_if(fits) else {
                return Some(fetch);
            };
            state.behind.pop_front();
            match state.assign_prefetched(hub, fetch, prefetched) {
                true => state.behind.push_back(fetch.partition),
                false => state.blocked.push(fetch.partition),
            }
            self.mark_dirty(state);
        }
    }

    /// One read for the first feed that is behind. Returns `false` if it has to be tried again later.
    async fn read(&self, hub: &Hub, fetch: Fetch) -> bool {
        let (partition, from) = (fetch.partition, fetch.from);
        let reads = &hub.shares.coordinator.reads;
        let known = hub.core.image().version;
        let _turn = reads.wait(&hub.core, partition, from).await;
        let mut reading = hub.delivery.read_behind(partition, from).await;
        if matches!(reading, Reading::Chunk(_)) && !hub.router.knows_changes(partition, known).await
        {
            reading = Reading::Retry;
        }
        let state = &mut *self.state.lock();
        // An earlier record may have been released meanwhile.
        let is_current = state.ledger.fetch_offset(partition) == Some(from);
        if !is_current || state.behind.front() != Some(&partition) {
            return true;
        }
        state.behind.pop_front();
        let client_id = state.client_id();
        let (goes_on, is_read) = match reading {
            Reading::Chunk(chunk) => (self.assign_chunk(hub, state, fetch, &chunk), true),
            Reading::Gap(next, why) => {
                hub.delivery
                    .record_gap(&client_id, partition, from..next, why);
                state.ledger.skip_to(partition, next);
                if next < from {
                    state.ledger.rewind(partition, next);
                }
                (next > from, next > from)
            }
            // The refresh drops the feed of a deleted topic.
            Reading::Gone | Reading::Retry => (false, false),
        };
        match goes_on {
            true => state.behind.push_back(partition),
            false => state.blocked.push(partition),
        }
        if is_read {
            self.mark_dirty(state);
        }
        is_read
    }

    /// Assigns the available records of a chunk. Returns whether it got to the end.
    fn assign_chunk(&self, hub: &Hub, state: &mut State, fetch: Fetch, chunk: &Chunk) -> bool {
        let (id, from) = (fetch.partition, fetch.from);
        let end = fetch
            .limit
            .map_or(chunk.next, |limit| limit.min(chunk.next));
        let image = hub.core.image();
        let Some(kafka_topic) = image.topic_by_id(id.topic) else {
            return false;
        };
        let how = Scan {
            kafka_topic: &kafka_topic.name,
            partition: id,
            image: &image,
            decompressed_bytes_max: hub.core.config.storage.decompressed_batch_bytes_max,
            metrics: &hub.metrics,
            core: &hub.core,
        };
        let (filter, client_id) = (filter_of(&self.name), state.client_id());
        let (now_ms, mut drops) = (hub.core.env.wall_ms(), Drops::default());
        let (mut blocked_at, mut rest) = (None, None::<Prefetched>);
        let online_from = state
            .feeds
            .get(&id)
            .map_or(Offset::ZERO, |it| it.online_from);
        scan(&how, chunk, from, &mut String::new(), |scanned| {
            let offset = scanned.offset;
            if offset >= end {
                return ControlFlow::Break(());
            }
            let alias = scanned.alias().filter(|_| !presence::is_name(filter));
            let aliased = alias.as_deref().map(|alias| scanned.named(alias));
            let scanned = aliased.as_ref().unwrap_or(scanned);
            let is_skipped = (rest.is_none() && state.ledger.available(id, offset).is_none())
                || (offset < online_from && scanned.view.qos() == QoS::AtMostOnce)
                || state.in_progress.excludes(id, offset, scanned.transaction)
                || !topic::matches(filter, scanned.topic);
            if is_skipped {
                return ControlFlow::Continue(());
            }
            let message = Arc::new(scanned.message(&client_id));
            let candidate = Candidate::new(scanned, message, self.strategy);
            let goes_on = if let Some(rest) = &mut rest {
                rest.push(candidate)
            } else if state.offer(hub, (id, &candidate), now_ms, &mut drops) {
                true
            } else {
                blocked_at = Some(offset);
                // With the other strategies, the credit of a member is its whole queue.
                rest = (self.strategy == ShareStrategy::RoundRobin)
                    .then(|| Prefetched::new(id, candidate, end));
                rest.is_some()
            };
            match goes_on {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        state.prefetched = rest;
        state.end_read(hub, (id, blocked_at.unwrap_or(end)), &drops);
        blocked_at.is_none()
    }
}

fn is_live(feed: &Feed) -> bool {
    matches!(feed.mode, Mode::Live(_))
}

// === impl State ===

impl State {
    /// The member in whose name drops are logged.
    fn client_id(&self) -> Arc<str> {
        let first = self.members.iter().next();
        first.map_or_else(Arc::default, |member| member.client_id.clone())
    }

    /// Returns whether the group may go on past the record.
    fn assign(&mut self, hub: &Hub, partition: PartitionId, candidate: Candidate) -> bool {
        let (offset, qos) = (candidate.offset, candidate.message.qos);
        let assignment = self.members.assign(&mut self.ledger, partition, candidate);
        if assignment == Assignment::Denied {
            // Only with this key do the rights of members differ, so that an absent one may read it.
            if qos > QoS::AtMostOnce && hub.core.config.security.mqtt_allow_denied_subscription {
                self.ledger.keep(partition, offset);
            } else if let Some(rules) = &hub.rules {
                rules.count_skipped(1);
            }
            self.ledger.skip_to(partition, offset.next());
        }
        assignment != Assignment::Blocked
    }

    /// As [`State::assign`] for a record that was read from the log, and may be too old by now.
    fn offer(
        &mut self,
        hub: &Hub,
        (id, candidate): (PartitionId, &Candidate),
        now_ms: i64,
        drops: &mut Drops,
    ) -> bool {
        let (offset, message) = (candidate.offset, &candidate.message);
        let lag_max = hub.core.config.mqtt.subscriber_lag_max;
        let is_shed = |feed: &Feed| feed.qos0_at(offset, lag_max) == Qos0::Shed;
        if self.ledger.available(id, offset).is_none() {
            return true;
        }
        if message.qos == QoS::AtMostOnce && self.feeds.get(&id).is_some_and(is_shed) {
            drops.shed += 1;
        } else if message.is_expired(now_ms) {
            drops.expired += 1;
        } else {
            return self.assign(hub, id, candidate.clone());
        }
        true
    }

    /// Assigns prefetched records in place of a read. Returns whether it got to the end.
    fn assign_prefetched(&mut self, hub: &Hub, fetch: Fetch, mut rest: Prefetched) -> bool {
        let (id, now_ms, mut drops) = (fetch.partition, hub.core.env.wall_ms(), Drops::default());
        let end = fetch.limit.map_or(rest.end, |limit| limit.min(rest.end));
        let mut blocked_at = None;
        while let Some(first) = rest.candidates.front().filter(|first| first.offset < end) {
            if !self.offer(hub, (id, first), now_ms, &mut drops) {
                blocked_at = Some(first.offset);
                break;
            }
            rest.candidates.pop_front();
        }
        self.prefetched = blocked_at.map(|_| rest);
        self.end_read(hub, (id, blocked_at.unwrap_or(end)), &drops);
        blocked_at.is_none()
    }

    /// A read is assigned up to `reached`: sends that, and counts what it has dropped.
    fn end_read(&mut self, hub: &Hub, (id, reached): (PartitionId, Offset), drops: &Drops) {
        self.ledger.skip_to(id, reached);
        self.members.flush();
        let (deliverer, client_id) = (&hub.delivery, self.client_id());
        deliverer.record_drops(Dropped::Behind, &client_id, drops.shed, id);
        deliverer.record_drops(Dropped::Expired, &client_id, drops.expired, id);
    }

    /// Skips what the dispatchers have passed without a match for the live feeds.
    pub(super) fn skip_passed(&mut self) {
        for (partition, feed) in self.feeds.iter().filter(|(_, feed)| is_live(feed)) {
            self.ledger.skip_to(*partition, feed.position.done());
        }
    }

    /// Stops the pushes to a feed. Must come before a record that the dispatcher has passed becomes
    /// available again.
    pub(super) fn fall_behind(&mut self, partition: PartitionId) {
        self.order.reset();
        if let Some(feed) = self.feeds.get_mut(&partition).filter(|feed| is_live(feed)) {
            self.ledger.skip_to(partition, feed.position.done());
            feed.mode = Mode::Behind(Offset::ZERO);
            self.blocked.push(partition);
        }
    }

    /// Offers the records again that no member could read.
    pub(super) fn release_kept(&mut self) {
        for partition in self.ledger.keeping() {
            self.fall_behind(partition);
            self.ledger.release_kept(partition);
        }
    }

    fn retain_feeds(&mut self, keep: impl Fn(PartitionId) -> bool) {
        self.feeds.retain(|partition, _| keep(*partition));
        self.behind.retain(|partition| keep(*partition));
        self.blocked.retain(|partition| keep(*partition));
        self.prefetched.take_if(|it| !keep(it.partition));
        self.order.retain(keep);
    }

    /// Where a feed has records to read, if it has any.
    fn unread(&self, partition: PartitionId) -> Option<Offset> {
        let feed = self.feeds.get(&partition).filter(|feed| !is_live(feed))?;
        let from = self.ledger.fetch_offset(partition)?;
        (from < feed.position.begun()).then_some(from)
    }

    fn handovers<'i>(&mut self, image: &'i Image) -> Option<Handovers<'i>> {
        let (feeds, ledger) = (&self.feeds, &self.ledger);
        self.order.handovers(image, |partition| {
            let (feed, from) = (feeds.get(&partition)?, ledger.fetch_offset(partition)?);
            let next = match feed.mode {
                Mode::Live(_) => from.max(feed.position.done()),
                Mode::Behind(_) => from,
            };
            Some(next..feed.position.known_end())
        })
    }

    /// After [`State::next_behind`] has found nothing: whether a feed waits at a change of the routes.
    /// Nothing tells it when the others have got there, so it has to look again.
    fn is_held(&self) -> bool {
        !self.behind.is_empty() && self.members.has_room()
    }

    /// The next read, if a member has credit; its feed is the first of `behind`. Feeds that have caught
    /// up become live on the way. One waits at a change of the routes for those that lead up to it.
    fn next_behind(&mut self, hub: &Hub) -> Option<Fetch> {
        let image = hub.core.image();
        let handovers = self.handovers(&image);
        for _ in 0..self.behind.len() {
            let partition = *self.behind.front()?;
            let limit = handovers.as_ref().and_then(|all| all.limit(partition));
            let is_allowed = |from: &Offset| limit.is_none_or(|limit| *from < limit);
            let unread = self.unread(partition);
            if let Some(from) = unread.filter(is_allowed) {
                return self.members.has_room().then_some(Fetch {
                    partition,
                    from,
                    limit,
                });
            }
            self.behind.pop_front();
            if unread.is_some() {
                self.behind.push_back(partition);
            } else if let Some(feed) = self.feeds.get_mut(&partition) {
                feed.mode = Mode::Live(Offset::ZERO);
            }
        }
        None
    }

    /// The records that its feeds have yet to read.
    pub(super) fn lag(&self) -> i64 {
        let behind = self.feeds.iter().filter(|(_, feed)| !is_live(feed));
        let lags = behind.filter_map(|(partition, feed)| {
            let from = self.ledger.fetch_offset(*partition)?;
            Some(feed.position.count(from..feed.position.begun()))
        });
        lags.sum()
    }
}
