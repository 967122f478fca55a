//! Reading the log for one session that is behind.

use std::{collections::HashMap, ops::ControlFlow, sync::Arc};

use mainstem_broker_core::{ErrorCode, routing::Lookup};
use mainstem_log::Chunk;
use mainstem_record::{Offset, PartitionId};

use super::{
    Deliverer, Lost, Reading, Scan, Scanned, Token, inspect,
    scan::{Payloads, scan_below},
    unread::Unread,
};
use crate::{
    Delivery, QoS,
    drops::Dropped,
    hub::Hub,
    limits::{CATCH_UP_READ_BYTES, RETRY_PAUSE},
    session::{SessionEntry, Subscription},
    trie::{Scratch, Trie},
};

/// One session's plain subscriptions, or one of its replays, for reading the log.
#[derive(Debug, Default)]
pub(crate) struct OwnFilters {
    /// The number of the replay.
    replay: Option<u64>,
    version: Option<u64>,
    trie: Arc<Trie<Arc<Subscription>>>,
    /// What the dictionaries say of the segments at which the feeds are.
    looked_up: HashMap<PartitionId, LookedUp>,
    unread: Unread,
}

/// What of a partition's records from `from` on has to be read.
#[derive(Debug)]
struct LookedUp {
    from: Offset,
    lookup: Lookup,
}

/// What of one read is a session's.
pub(super) struct Matched {
    /// Where to go on.
    next: Offset,
    deliveries: Vec<Delivery>,
    /// What would be its, had it not expired; in order.
    expired: Vec<Offset>,
}

/// The result of one read for a session.
pub(super) enum Fetched {
    Matched(Matched),
    /// Nothing can be had below this offset.
    Gap(Offset, Lost),
    /// The partition is not here.
    Gone,
    /// Not now.
    Retry,
    /// The session has subscribed to something else meanwhile.
    Outdated,
}

/// Whether a record that a subscription's filter matches is for its session.
fn is_for(
    entry: &SessionEntry,
    subscription: &Subscription,
    partition: PartitionId,
    scanned: &Scanned<'_>,
) -> bool {
    let is_own = subscription.options.no_local
        && scanned.view.publisher() == Some(entry.client_id.as_bytes());
    !is_own && subscription.includes(partition, scanned)
}

/// Whether a read of the partition may hold records that compaction has removed since.
fn is_compacted(deliverer: &Deliverer, id: PartitionId) -> bool {
    let image = deliverer.core.image();
    let topic = image.topic_by_id(id.topic);
    topic.is_none_or(|topic| deliverer.core.topic_config(topic).cleanup.compact)
}

// === impl Fetched ===

impl Fetched {
    /// Nothing matches below `next`.
    pub(super) fn nothing(next: Offset) -> Self {
        Self::Matched(Matched::none(next))
    }
}

// === impl Matched ===

impl Matched {
    fn none(next: Offset) -> Self {
        Self {
            next,
            deliveries: Vec::new(),
            expired: Vec::new(),
        }
    }
}

// === impl OwnFilters ===

impl OwnFilters {
    pub(super) fn of_replay(number: u64) -> Self {
        Self {
            replay: Some(number),
            ..Self::default()
        }
    }

    /// One read for a feed that is behind, into the queue. Cancelling it loses nothing. Returns `false`
    /// if it has to be tried again later.
    pub(crate) async fn catch_up(
        &mut self,
        hub: &Hub,
        entry: &SessionEntry,
        at: (PartitionId, Offset),
    ) -> bool {
        let room = entry.state.lock().inbox.room().max(1);
        let fetched = self.fetch(hub, entry, at, room).await;
        let is_read = !matches!(fetched, Fetched::Retry);
        self.push(hub, entry, at, fetched);
        is_read
    }

    /// One read ahead of a feed, to count the session's backlog. Cancelling it loses nothing.
    pub(crate) async fn count(
        &mut self,
        hub: &Hub,
        entry: &SessionEntry,
        (partition, from): (PartitionId, Offset),
    ) {
        let matched = match self.fetch(hub, entry, (partition, from), usize::MAX).await {
            Fetched::Matched(matched) => matched,
            // The feed reports the loss when it gets there.
            Fetched::Gap(next, _) => Matched::none(next),
            Fetched::Gone => Matched::none(from),
            Fetched::Retry => return hub.core.env.sleep(RETRY_PAUSE).await,
            Fetched::Outdated => return,
        };
        let inbox = &mut entry.state.lock().inbox;
        inbox.push_counted(partition, (from, matched.next), &matched.deliveries);
    }

    /// One read for an operator, which queues nothing. `visit` gets each record that the filters match,
    /// with the highest QoS among them. Returns where to go on, unless the read fails.
    pub(super) async fn peek(
        &mut self,
        hub: &Hub,
        entry: &SessionEntry,
        (partition, from): (PartitionId, Offset),
        mut visit: impl FnMut(&Scanned<'_>, QoS),
    ) -> Option<Offset> {
        self.refresh(entry);
        let chunk = match self.read(&hub.delivery, (partition, from)).await {
            Reading::Chunk(chunk) => chunk,
            Reading::Gap(next, _) => return Some(next),
            Reading::Gone | Reading::Retry => return None,
        };
        let image = hub.core.image();
        let how = Scan {
            kafka_topic: &image.topic_by_id(partition.topic)?.name,
            partition,
            image: &image,
            decompressed_bytes_max: hub.core.config.storage.decompressed_batch_bytes_max,
            metrics: &hub.metrics,
            core: &hub.core,
        };
        let mut scratch = Scratch::default();
        inspect(&how, &chunk, from, &mut String::new(), |scanned| {
            let mut is_visited = |scanned: &Scanned<'_>| {
                let mut highest = None;
                self.trie
                    .for_each_match(scanned.topic, &mut scratch, |subscription| {
                        if is_for(entry, subscription, partition, scanned) {
                            highest = highest.max(Some(subscription.options.qos));
                        }
                    });
                highest.inspect(|qos| visit(scanned, *qos)).is_some()
            };
            if !is_visited(scanned)
                && let Some(alias) = scanned.alias()
            {
                is_visited(&scanned.named(&alias));
            }
            ControlFlow::Continue(())
        });
        Some(chunk.next)
    }

    /// Reads from `from` on, and finds up to `room` messages.
    pub(super) async fn fetch(
        &mut self,
        hub: &Hub,
        entry: &SessionEntry,
        at: (PartitionId, Offset),
        room: usize,
    ) -> Fetched {
        self.refresh(entry);
        let asked_for = self.version;
        let known = hub.core.image().version;
        let reading = self.read(&hub.delivery, at).await;
        if matches!(reading, Reading::Chunk(_)) && !hub.router.knows_changes(at.0, known).await {
            return Fetched::Retry;
        }
        hub.until_granted().await;
        self.refresh(entry);
        match reading {
            _ if self.version != asked_for => Fetched::Outdated,
            Reading::Chunk(chunk) => {
                let matched = self.match_chunk(&hub.delivery, entry, at, &chunk, room);
                if matched.next < chunk.next && !is_compacted(&hub.delivery, at.0) {
                    self.unread.keep(at, chunk);
                }
                Fetched::Matched(matched)
            }
            Reading::Gap(next, why) => Fetched::Gap(next, why),
            Reading::Gone => {
                self.looked_up.remove(&at.0);
                Fetched::Gone
            }
            Reading::Retry => Fetched::Retry,
        }
    }

    /// Queues what was read from `from` on, and counts what is lost.
    pub(super) fn push(
        &self,
        hub: &Hub,
        entry: &SessionEntry,
        (partition, from): (PartitionId, Offset),
        fetched: Fetched,
    ) {
        let (deliverer, client_id) = (&hub.delivery, &entry.client_id);
        let feed = (self.replay, partition);
        let (mut matched, lost) = match fetched {
            Fetched::Matched(matched) => (matched, None),
            Fetched::Gap(next, why) => (Matched::none(next), Some(why)),
            Fetched::Gone => return entry.state.lock().inbox.remove_feed(feed),
            Fetched::Retry | Fetched::Outdated => return,
        };
        let read = (from, matched.next);
        let pushed = {
            let inbox = &mut entry.state.lock().inbox;
            inbox.retain_due(feed, &mut matched.expired);
            inbox.push_read(feed, read, matched.deliveries)
        };
        if let Some(reached) = pushed.reached {
            // What lies behind it is read again.
            let expired = matched.expired.partition_point(|offset| *offset < reached);
            deliverer.record_drops(Dropped::Expired, client_id, expired as u64, partition);
            if let Some(why) = lost {
                deliverer.record_gap(client_id, partition, from..reached, why);
            }
        }
        deliverer.record_drops(Dropped::Behind, client_id, pushed.dropped, partition);
    }

    /// Reads from `from` on what may concern the filters: from sealed segments with a dictionary only
    /// the batches that have one of their topics.
    async fn read(&mut self, deliverer: &Deliverer, (id, from): (PartitionId, Offset)) -> Reading {
        let unread = self.unread.take((id, from));
        let partition = match deliverer.core.reader_when_open(id).await {
            Ok(partition) => partition,
            Err(ErrorCode::UnknownTopicOrPartition) => return Reading::Gone,
            Err(_) => return Reading::Retry,
        };
        if let Some(chunk) = unread.filter(|_| from >= partition.ends().log_start) {
            return Reading::Chunk(chunk);
        }
        let known = self.looked_up.get(&id);
        let is_known = known.is_some_and(|known| known.from <= from && from < known.lookup.end());
        if !is_known {
            let matches = self.matcher();
            let lookup = match partition.matching(from, matches).await {
                Ok(lookup) => lookup,
                Err(error) => return Reading::of(Err(error), from),
            };
            let looked_up = LookedUp { from, lookup };
            self.looked_up.insert(id, looked_up);
        }
        let lookup = self.looked_up.get(&id).map(|known| &known.lookup);
        match lookup {
            Some(Lookup::Hits(hits)) => {
                let isolation = deliverer.isolation_of(id);
                let read =
                    partition.read_hits_isolated(hits, (from, CATCH_UP_READ_BYTES), isolation);
                Reading::of(read.await, from).or_retry(from)
            }
            _ => deliverer.read_behind(id, from).await,
        }
    }

    /// What of `chunk` the filters match, up to `room` messages; and where
    /// to go on.
    fn match_chunk(
        &self,
        deliverer: &Deliverer,
        entry: &SessionEntry,
        (partition, from): (PartitionId, Offset),
        chunk: &Chunk,
        room: usize,
    ) -> Matched {
        let image = deliverer.core.image();
        let Some(topic) = image.topic_by_id(partition.topic) else {
            return Matched::none(chunk.next);
        };
        let how = Scan {
            kafka_topic: &topic.name,
            partition,
            image: &image,
            decompressed_bytes_max: deliverer.core.config.storage.decompressed_batch_bytes_max,
            metrics: &deliverer.metrics,
            core: &deliverer.core,
        };
        let now_ms = deliverer.core.env.wall_ms();
        let mut memory = (Scratch::default(), Payloads::default());
        let prefix = self.trie.common_prefix();
        let mut deliveries: Vec<Delivery> = Vec::new();
        let mut expired = Vec::new();
        let mut next = chunk.next;
        scan_below(
            &how,
            chunk,
            (from, &prefix),
            &mut String::new(),
            |scanned| {
                if deliveries.len() >= room || scanned.unpacked >= CATCH_UP_READ_BYTES {
                    next = scanned.offset;
                    return ControlFlow::Break(());
                }
                let mut delivery =
                    |scanned: &Scanned<'_>| self.delivery(entry, partition, scanned, &mut memory);
                let found =
                    delivery(scanned).or_else(|| delivery(&scanned.named(&scanned.alias()?)));
                match found {
                    Some(delivery) if delivery.message.is_expired(now_ms) => {
                        expired.push(scanned.offset);
                    }
                    found => deliveries.extend(found),
                }
                ControlFlow::Continue(())
            },
        );
        Matched {
            next,
            deliveries,
            expired,
        }
    }

    /// A record's delivery, if the filters match its topic.
    #[inline]
    fn delivery(
        &self,
        entry: &SessionEntry,
        partition: PartitionId,
        scanned: &Scanned<'_>,
        (scratch, payloads): &mut (Scratch, Payloads),
    ) -> Option<Delivery> {
        let mut found: Option<Delivery> = None;
        self.trie
            .for_each_match(scanned.topic, scratch, |subscription| {
                if !is_for(entry, subscription, partition, scanned) {
                    return;
                }
                match &mut found {
                    Some(delivery) => delivery.merge(subscription),
                    None => {
                        let token = Token {
                            origin: subscription.origin(),
                            partition,
                            offset: scanned.offset,
                        };
                        let message = Arc::new(scanned.message_in(payloads, &entry.client_id));
                        found = Some(Delivery::new(message, &subscription.options, token));
                    }
                }
            });
        found
    }

    /// Takes over the session's present subscriptions, if they have changed.
    fn refresh(&mut self, entry: &SessionEntry) {
        let state = entry.state.lock();
        if self.version == Some(state.subscriptions_version) {
            return;
        }
        let known = self.version.replace(state.subscriptions_version);
        self.looked_up.clear();
        self.unread = Unread::default();
        let replay = self.replay;
        let is_own = |it: &&Arc<Subscription>| it.group.is_none() && it.replay_number() == replay;
        // The trie keeps a subscription alive, so no other has its address.
        let id = |subscription: &Arc<Subscription>| Arc::as_ptr(subscription).addr() as u64;
        let insert = |trie: &mut Trie<_>, added: &Arc<Subscription>| {
            for filter in added.filters() {
                trie.insert(filter, id(added), added.clone());
            }
        };
        let changes = known.and_then(|version| state.changes_since(version));
        let Some((changes, trie)) = changes.zip(Arc::get_mut(&mut self.trie)) else {
            let mut trie = Trie::default();
            let own = state.subscriptions.values().filter(is_own);
            own.for_each(|subscription| insert(&mut trie, subscription));
            self.trie = Arc::new(trie);
            return;
        };
        for change in changes {
            if let Some(removed) = change.removed.as_ref().filter(is_own) {
                for filter in removed.filters() {
                    trie.remove(filter, id(removed));
                }
            }
            if let Some(added) = change.added.as_ref().filter(is_own) {
                insert(trie, added);
            }
        }
    }

    /// Says which labels, that is MQTT topics, one of the filters matches.
    fn matcher(&self) -> impl FnMut(&[u8]) -> bool + Send + use<> {
        let (trie, mut scratch) = (self.trie.clone(), Scratch::default());
        move |label| {
            let mut matches = false;
            // A topic is UTF-8; anything else is nobody's.
            if let Ok(topic) = std::str::from_utf8(label) {
                trie.for_each_match(topic, &mut scratch, |_| matches = true);
            }
            matches
        }
    }
}
