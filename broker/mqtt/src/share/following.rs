//! Follows the log for a shared subscription.
//!
//! The group's follower stays behind while no member has credit. The ledger knows which records are
//! still to be handed out, so releasing a record moves the follower back to that record.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use mainstem_broker_follower::{Advance, Fate, NextRead, ReadRequest, StartAt, TailPosition};
use mainstem_broker_mapping::{QoS, presence, topic};
use mainstem_broker_mqtt_base::{drops::Dropped, scan::scan};
use mainstem_log::Chunk;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId, TopicId};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use super::{
    assign::{Assignment, Candidate},
    group::{Group, GroupState},
    holdup,
    name::filter_of,
    prefetch::{Prefetched, prefetch_bytes},
};
use crate::{
    delivery::{Deliverer, MatchedRecord, ReadFilters, Reading},
    limits::RETRY_PAUSE,
    session::inbox::budget::is_tight,
    trie::Trie,
};

/// The shared subscriptions that this node coordinates and that currently read the log, indexed by
/// topic filter.
pub(crate) type GroupTrie = RwLock<Trie<Arc<Group>>>;

/// The matching records that a dispatcher collects from one batch for each shared subscription.
#[derive(Default)]
pub(crate) struct GroupPlan {
    /// The index of each shared subscription's list of records in `groups`, by the group's number.
    places: FxHashMap<u64, usize>,
    groups: Vec<(Arc<Group>, Vec<Candidate>)>,
}

/// The origin of the records that a shared subscription is offered: live from a partition's
/// dispatcher, or the group's own catch-up read.
enum OfferSource<'a> {
    Tail(&'a TailPosition),
    Read(PartitionId, std::ops::Range<Offset>),
}

// === impl GroupPlan ===

impl GroupPlan {
    /// Adds `record` to the batch that is offered to a shared subscription whose filter matches.
    pub(crate) fn add(&mut self, group: &Arc<Group>, record: &mut MatchedRecord<'_>) {
        let place = *self.places.entry(group.number).or_insert_with(|| {
            self.groups.push((group.clone(), Vec::new()));
            self.groups.len() - 1
        });
        let message = record.message(&group.name);
        let candidate = Candidate::new(record.scanned, message, group.strategy);
        self.groups[place].1.push(candidate);
    }

    /// Offers the collected records to each shared subscription, which assigns them to members.
    pub(crate) fn hand_over(&mut self, image: &Image, tail: &TailPosition) {
        self.places.clear();
        for (group, candidates) in self.groups.drain(..) {
            group.offer(
                &mut group.state.lock(),
                image,
                OfferSource::Tail(tail),
                &candidates,
            );
        }
    }
}

// === impl Group ===

impl Group {
    /// Makes the shared subscription start reading the Kafka topics that its filter may match,
    /// unless the group already does.
    pub(super) fn follow(self: &Arc<Self>, trie: &GroupTrie) {
        let start = match &*self.state.lock() {
            state if state.is_following => return,
            state if state.is_new => StartAt::Left,
            _ => StartAt::Resumed,
        };
        // The trie comes first, see `TailPosition::begin`. The image comes second, so that a topic that is
        // created meanwhile is seen here or by the task that follows the metadata.
        let filter = filter_of(&self.name);
        {
            // I-MQTT-14: the node's tail filters change under the trie's lock.
            let mut trie = trie.write();
            if trie.insert(filter, self.number, self.clone()).is_none() {
                self.deliverer.core.routing.add_tail_filter(filter);
            }
        }
        self.state.lock().is_following = true;
        let image = self.deliverer.core.image();
        for topic in self.deliverer.router.relevant_topics(&image, [filter]) {
            self.follow_topic(&image, topic, start);
        }
    }

    /// Makes the shared subscription stop reading the log, and removes its filter from the trie.
    pub(super) fn unfollow(&self, trie: &GroupTrie) {
        {
            let state = &mut *self.state.lock();
            if !std::mem::take(&mut state.is_following) {
                return;
            }
            state.is_new = false;
            state.parking.set(None);
            state.retain_topics(|_| false);
        }
        let filter = filter_of(&self.name);
        let mut trie = trie.write();
        if trie.remove(filter, self.number).is_some() {
            self.deliverer.core.routing.remove_tail_filter(filter);
        }
    }

    /// Makes the shared subscription read the partitions of a Kafka topic, if the group's filter
    /// may match the topic.
    pub(super) fn follow_topic(&self, image: &Image, topic: &Topic, start: StartAt) {
        let deliverer = &self.deliverer;
        let filter = filter_of(&self.name);
        let is_wanted = !topic.internal
            && deliverer.router.is_relevant(image, filter, topic)
            && deliverer.is_readable(topic)
            && self.state.lock().is_following;
        if !is_wanted {
            return;
        }

        let open = deliverer.open(topic);
        let state = &mut *self.state.lock();
        if !state.is_following {
            return;
        }

        let follower = &mut state.follower;
        let ledger = &mut state.ledger;
        let parking = &state.parking;
        if !state.is_new {
            for (id, _) in open.tails.partitions() {
                if let Some(left) = ledger.fetch_offset(id) {
                    follower.park_at(id, left);
                }
            }
        }

        follower.follow(&open.tails, start, |id, parked, start| {
            let ends = open.ends(id)?;
            ledger.add_partition(id, deliverer.first_offset(image, filter, topic, id, start)?);
            ledger.rewind(id, open.resume_at(Offset(i64::MAX), &ends));
            if start == StartAt::End {
                ledger.skip_to(id, ends.committed_end);
            }

            let mut begin = open.begin(id, parked, start, || Some(Offset::ZERO))?;
            begin.next = ledger.fetch_offset(id)?;
            if start == StartAt::Resumed {
                begin.online_from = parking.online_from(id).unwrap_or(begin.online_from);
            }
            Some(begin)
        });

        self.resume(state);
    }

    /// Makes the shared subscription stop reading the Kafka topics for which `keep` returns false,
    /// and forgets the partitions of deleted topics.
    pub(super) fn retain_topics(&self, image: &Image, keep: impl Fn(TopicId) -> bool) {
        let state = &mut *self.state.lock();
        state.retain_topics(&keep);
        let exists = |id: PartitionId| keep(id.topic) || image.partition(id).is_some();
        state.ledger.retain_partitions(exists);
        self.resume(state);
    }

    /// Reads the log for the shared subscription whenever the group is behind and a member has
    /// credit. Never returns.
    pub(super) async fn catch_up(&self) {
        let env = &self.deliverer.core.env;
        let filters = ReadFilters::new([filter_of(&self.name)].into_iter());
        loop {
            match self.next_read() {
                NextRead::Read(request) => Box::pin(self.read(&request, &filters)).await,
                NextRead::Wait(None) => self.readable.notified().await,
                NextRead::Wait(Some(until)) => {
                    let limit = until.saturating_sub(env.now());
                    let _ = env.timeout(limit, self.readable.notified()).await;
                }
            }
        }
    }

    /// Assigns the records left from the shared subscription's last read to members. Returns the
    /// group's next read of the log, if a member has credit left.
    fn next_read(&self) -> NextRead {
        let core = &self.deliverer.core;
        let image = core.image();
        let state = &mut *self.state.lock();
        state.rewind_follower();
        // Prefer the prefetched partition, because a read of another partition would replace the
        // prefetched records.
        if let Some(prefetched) = &state.prefetched {
            state.follower.prefer(prefetched.partition);
        }

        loop {
            let next = state.follower.next_read(&image, core.env.now());
            let NextRead::Read(request) = next else {
                return next;
            };
            if !state.members.has_room() {
                return NextRead::Wait(None);
            }

            let fits = |known: &mut Prefetched| known.starts_at(request.partition, request.from);
            match state.prefetched.take_if(fits) {
                Some(prefetched) => _ = self.offer_read(state, request.from, prefetched),
                None => return next,
            }
        }
    }

    async fn read(&self, request: &ReadRequest, filters: &ReadFilters) {
        let deliverer = &self.deliverer;
        let id = request.partition;
        let from = request.from;
        let _turn = deliverer.turn(None, request, filters, false).await;
        let skipped_to = deliverer.skip_unmatched(request, filters);
        let reading = if skipped_to > from {
            Reading::Chunk(Chunk::empty(skipped_to))
        } else {
            deliverer
                .read_behind(request, filters, prefetch_bytes(&deliverer.memory))
                .await
        };

        let client_id = self.state.lock().client_id();
        let (found, lost) = match reading {
            Reading::Chunk(chunk) => (self.candidates(request, &chunk, &client_id), None),
            Reading::Gap(end, why) => {
                (Some(Prefetched::new(id, end, &deliverer.memory)), Some(why))
            }
            // The group stops following a deleted topic when the node has seen the deletion.
            Reading::Gone | Reading::Retry => (None, None),
        };

        let state = &mut *self.state.lock();
        let Some(found) = found else {
            let until = deliverer.core.env.now() + RETRY_PAUSE;
            return state.follower.pause(id, until);
        };
        let advance = self.offer_read(state, from, found);
        if let Some((why, advance)) = lost.zip(advance) {
            let why = deliverer.gap_reason(id, why, [filter_of(&self.name)]);
            deliverer.record_gap(&client_id, id, from..advance.reached, why);
        }
    }

    /// Returns the records of `chunk` that match the group's filter, or `None` if the topic is
    /// deleted.
    fn candidates(
        &self,
        request: &ReadRequest,
        chunk: &Chunk,
        client_id: &str,
    ) -> Option<Prefetched> {
        let image = self.deliverer.core.image();
        let how = self.deliverer.scan_in(&image, request.partition)?;
        let filter = filter_of(&self.name);
        let wants_aliases = !presence::is_name(filter);

        let mut found = Prefetched::new(request.partition, chunk.next, &self.deliverer.memory);
        scan(&how, chunk, request.from, &mut String::new(), |scanned| {
            let alias = if wants_aliases { scanned.alias() } else { None };
            let aliased = alias.as_deref().map(|alias| scanned.named(alias));
            let scanned = aliased.as_ref().unwrap_or(scanned);
            if !topic::matches(filter, scanned.topic) {
                return ControlFlow::Continue(());
            }
            let message = Arc::new(scanned.message(client_id));
            found.push(Candidate::new(scanned, message, self.strategy))
        });
        Some(found)
    }

    /// Assigns the records of a log read that began at `from` to the shared subscription's members,
    /// and keeps the records for which no member has credit.
    fn offer_read(
        &self,
        state: &mut GroupState,
        from: Offset,
        read: Prefetched,
    ) -> Option<Advance> {
        let image = self.deliverer.core.image();
        let source = OfferSource::Read(read.partition, from..read.end);
        let advance = self.offer(state, &image, source, &read.candidates)?;
        let rest = advance.is_blocked.then_some(read);
        state.prefetched = rest.and_then(|rest| rest.keep_from(advance.reached));
        Some(advance)
    }

    /// Assigns records to the shared subscription's members, as far as their credit reaches.
    /// Returns `None` if the records do not begin at the group's position in the log.
    fn offer<'c>(
        &self,
        state: &mut GroupState,
        image: &Image,
        source: OfferSource<'_>,
        candidates: impl IntoIterator<Item = &'c Candidate>,
    ) -> Option<Advance> {
        state.rewind_follower();
        let deliverer = &*self.deliverer;
        let time = deliverer.core.env.timeline();
        let id = match &source {
            OfferSource::Tail(tail) => tail.partition(),
            OfferSource::Read(id, _) => *id,
        };
        state.is_excused =
            is_tight(&deliverer.memory) || (state.is_excused && !state.follower.is_caught_up());
        self.review_holdup(state);

        let may_shed = !state.is_excused;
        let mut delay_ms = 0;
        let mut assigned = 0;
        let mut shed = 0;
        let mut expired = 0;
        let GroupState {
            follower,
            ledger,
            members,
            in_progress,
            holdup,
            ..
        } = state;
        let take = |candidate: &Candidate, fate| {
            let offset = candidate.offset;
            let is_due = ledger.available(id, offset).is_some()
                && !in_progress.excludes(id, offset, candidate.transaction);
            if is_due && may_shed && fate == Fate::Shed && !holdup::spares_lagging(holdup) {
                shed += 1;
            } else if is_due && candidate.message.has_expired(&time) {
                expired += 1;
            } else if is_due {
                delay_ms = delay_ms.max(self.excused_delay_ms(holdup, &candidate.message, &time));
                match members.assign(ledger, id, candidate.clone()) {
                    Assignment::Blocked => return false,
                    Assignment::Denied => deny(deliverer, ledger, id, candidate),
                    Assignment::Done => assigned += 1,
                }
            }
            true
        };
        let advance = match source {
            OfferSource::Tail(tail) => follower.push(image, tail, candidates, take)?,
            OfferSource::Read(_, range) => {
                let advance = follower.read(image, id, range.clone(), candidates, take)?;
                deliverer.metrics.catch_up_delivered.inc_by(assigned);
                if range.end < range.start {
                    ledger.rewind(id, range.end);
                }
                advance
            }
        };
        ledger.skip_to(id, advance.reached);
        members.flush(delay_ms);
        if follower.is_behind(id) {
            // Once the released records are assigned again, the ledger may be further ahead than
            // the follower.
            follower.seek(id, ledger.fetch_offset(id).unwrap_or(advance.reached));
            if advance.is_blocked {
                follower.pause(id, Duration::MAX);
            } else {
                self.readable.notify_one();
            }
        }
        self.review_holdup(state);

        if shed + expired > 0 {
            let client_id = state.client_id();
            deliverer.record_drops(Dropped::Behind, &client_id, shed, id);
            deliverer.record_drops(Dropped::Expired, &client_id, expired, id);
        }
        self.mark_dirty(state);
        Some(advance)
    }
}

/// Handles a record that the ACLs let no connected member of the shared subscription read. The
/// record is skipped, or kept for an absent member that may be allowed.
fn deny(
    deliverer: &Deliverer,
    ledger: &mut mainstem_broker_core::share::Ledger,
    id: PartitionId,
    candidate: &Candidate,
) {
    // The rights of members differ only with this config key, and only then may an absent member be
    // allowed to read the record.
    let may_differ = deliverer
        .core
        .config
        .security
        .mqtt_allow_denied_subscription;
    if candidate.message.qos > QoS::AtMostOnce && may_differ {
        ledger.keep(id, candidate.offset);
    } else if let Some(rules) = &deliverer.rules {
        rules.count_skipped(1);
    }
    ledger.skip_to(id, candidate.offset.next());
}

// === impl GroupState ===

impl GroupState {
    /// Returns the client id under which the shared subscription's dropped messages are logged,
    /// which is that of the first member.
    fn client_id(&self) -> Arc<str> {
        let first = self.members.iter().next();
        first.map_or_else(Arc::default, |member| member.client_id.clone())
    }

    /// Advances the shared subscription's ledger past the records that the dispatchers have passed
    /// without a match.
    pub(super) fn skip_passed(&mut self) {
        for (partition, next) in self.follower.at_tail() {
            self.ledger.skip_to(partition, next);
        }
    }

    /// Switches the shared subscription from live delivery to reading the log itself in a
    /// partition. Call this before a record that the group has passed becomes available again.
    pub(super) fn fall_behind(&mut self, partition: PartitionId) {
        if let Some(next) = self.follower.fall_behind(partition) {
            self.ledger.skip_to(partition, next);
        }
        self.rewound.insert(partition);
    }

    /// Moves the shared subscription's read position back to the records that members have
    /// released.
    fn rewind_follower(&mut self) {
        while let Some(partition) = self.rewound.pop_first() {
            if let Some(next) = self.ledger.fetch_offset(partition) {
                self.follower.seek(partition, next);
            }
        }
    }

    /// Makes the shared subscription offer the records again that were kept because no member could
    /// read them.
    pub(super) fn release_kept(&mut self) {
        for partition in self.ledger.keeping() {
            self.fall_behind(partition);
            self.ledger.release_kept(partition);
        }
    }

    fn retain_topics(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.skip_passed();
        self.prefetched
            .take_if(|known| !keep(known.partition.topic));
        self.follower.forget(keep);
    }

    /// Returns the shared subscription's lag: the number of log records, matching or not, that the
    /// group has yet to read, summed over the partitions.
    pub(super) fn lag(&self) -> i64 {
        let lags = self.follower.behind().filter_map(|(tail, _)| {
            let from = self.ledger.fetch_offset(tail.partition())?;
            Some(tail.count(from..tail.begun()))
        });
        lags.sum()
    }
}
