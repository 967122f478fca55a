//! Reads the log into the outbox: first the retained messages from before the link's start, then
//! the link's partitions in turn. Reading continues while the link is disconnected, as long as the
//! outbox has room.
//!
//! A link follows the log as a session does, but needs whole records instead of a dispatcher's
//! messages. So this module moves the partitions' tails, and the follower reads every record that
//! the tails pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker::{Image, Isolation, RetainedRecord};
use mainstem_broker_core::routing::Reader;
use mainstem_broker_follower::{Begin, LogFollower, NextRead, StartAt, TailPosition, TopicTails};
use mainstem_log::{Read, ReadError};
use mainstem_metadata::links::Link;
use mainstem_record::{Offset, PartitionId, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    checkpoint::{Backlog, Checkpoint, Sent},
    decode::Decoder,
    failure::Failure,
    metrics::{Counters, Skip},
    mqtt::SiteValues,
    outbox::{Item, Outbox, Outgoing, Progress, Source},
    refill::{Refill, send_initial},
    restores,
    running::Running,
    selection::Selection,
};

/// The bytes of one read.
pub(crate) const READ_BYTES: usize = 256 << 10;
/// The pause after a read that has failed.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The pause of a Kafka link that has caught up. Each read becomes a request, which costs both
/// clusters far more than a record does.
const REST: Duration = Duration::from_millis(15);

/// The pause of a partition whose records the remote denies, once they can no longer be set aside.
const POSTPONEMENT: Duration = Duration::from_secs(60);

/// The lag in records from which an MQTT link uses the index. With less lag, the link reads every
/// record.
const INDEXED_FROM_RECORDS: i64 = 4096;

/// The read state of one partition.
struct Feed {
    topic: Arc<str>,
    /// The tail, which stands at the last stable offset that the link has seen.
    tail: Arc<TailPosition>,
    /// The committed end that the partition's last reader knew.
    end: Offset,
    /// The reader, and the subscription that wakes the loop. `None` while the partition cannot be
    /// read.
    reader: Option<(Reader, Box<dyn Send>)>,
    /// The timestamp of the next record, while the partition is [postponed](Feeds::postpone).
    postponed_ms: Option<i64>,
}

struct FeedsState {
    feeds: BTreeMap<PartitionId, Feed>,
    follower: LogFollower,
    /// The image that `feeds` follows.
    image: Option<Arc<Image>>,
}

struct Fetch {
    from: Source,
    end: Offset,
    reader: Reader,
}

pub(crate) struct Feeds {
    selection: Arc<Selection>,
    link: Arc<Link>,
    counters: Counters,
    state: Mutex<FeedsState>,
    readable: Arc<Notify>,
    pub(crate) refill: Refill,
    /// Whether the retained messages from before the link's start are in the outbox, or sent.
    has_read_initial: AtomicBool,
    /// See [`Checkpoint::resent_ends`].
    resent_ends: BTreeMap<PartitionId, Offset>,
}

/// Returns the item that skips the unavailable records from `from` up to `next`.
fn lose(image: &Image, from: Source, next: Offset, why: Skip) -> Item {
    match image
        .count_offsets(from.partition, from.offset..next)
        .unsigned_abs()
    {
        0 => Item::Reached(Progress::Log(from.partition, next)),
        count => Item::Lost(from, next, why, count),
    }
}

impl Feed {
    /// The committed end; `None` if that is not known.
    fn committed_end(&self) -> Option<Offset> {
        let (reader, _) = self.reader.as_ref()?;
        Some(reader.ends().committed_end)
    }

    fn drop_reader(&mut self) {
        self.end = self.committed_end().unwrap_or(self.end);
        self.reader = None;
    }
}

impl FeedsState {
    /// The offsets of a partition from the link's position up to `end`.
    fn count_unread(&self, image: &Image, id: PartitionId, end: Offset) -> u64 {
        let next = self.follower.position(id).unwrap_or(end);
        image.count_offsets(id, next..end.max(next)).unsigned_abs()
    }

    /// Returns the known unread offsets of each topic in `feeds`.
    fn backlogs(
        &self,
        image: &Image,
        feeds: &BTreeMap<PartitionId, Feed>,
    ) -> BTreeMap<TopicId, Backlog> {
        let mut backlogs = BTreeMap::new();
        for (id, feed) in feeds {
            let backlog = backlogs.entry(id.topic).or_insert_with(|| Backlog {
                name: feed.topic.clone(),
                unsent: 0,
                is_read: true,
            });
            let end = feed.committed_end().unwrap_or(feed.end);
            backlog.unsent += self.count_unread(image, *id, end);
        }
        backlogs
    }
}

impl Feeds {
    /// Resumes from `checkpoint`, and counts the records of topics that were deleted since as lost.
    pub(crate) fn new(
        selection: Arc<Selection>,
        link: Arc<Link>,
        counters: Counters,
        checkpoint: &Checkpoint,
    ) -> Self {
        let image = selection.node.image();
        for (id, backlog) in &checkpoint.backlogs {
            if image.topic_by_id(*id).is_none() {
                let topic = TopicText::plain("topic ").then_topic(&backlog.name);
                if backlog.is_read {
                    counters.deleted(&topic);
                }
                counters.lost_with(topic, backlog.unsent);
            }
        }

        let mut follower = match selection.view {
            Some(_) => LogFollower::new(i64::MAX),
            None => LogFollower::without_routes(),
        };
        for (id, next) in &checkpoint.sent.offsets {
            follower.park_at(*id, *next);
        }

        let copies = checkpoint.copies.clone();
        let feeds = Self {
            refill: Refill::new(selection.view.as_ref(), &link.spec, copies),
            has_read_initial: AtomicBool::new(false),
            resent_ends: checkpoint.resent_ends.clone(),
            selection,
            link,
            counters,
            state: Mutex::new(FeedsState {
                feeds: BTreeMap::new(),
                follower,
                image: None,
            }),
            readable: Arc::default(),
        };
        feeds.refresh(&image);
        feeds
    }

    /// Returns the known unread offsets of each of the link's topics.
    pub(crate) fn backlogs(&self) -> BTreeMap<TopicId, Backlog> {
        let state = self.state.lock();
        state
            .image
            .as_ref()
            .map_or_else(BTreeMap::new, |image| state.backlogs(image, &state.feeds))
    }

    /// The offsets that are not read yet; `None` if the end of a partition is not known.
    pub(crate) fn unread(&self) -> Option<u64> {
        let image = self.selection.node.image();
        let state = self.state.lock();
        let counts = state
            .feeds
            .iter()
            .map(|(id, feed)| Some(state.count_unread(&image, *id, feed.committed_end()?)));
        counts.sum()
    }

    /// Returns the committed end of each of the link's partitions that can be read.
    pub(crate) fn ends(&self) -> BTreeMap<PartitionId, Offset> {
        let state = self.state.lock();
        state
            .feeds
            .iter()
            .filter_map(|(id, feed)| Some((*id, feed.committed_end()?)))
            .collect()
    }

    /// The offset below which the link sends no record of a partition.
    pub(crate) fn start(&self, id: PartitionId) -> Offset {
        let found = self.link.starts.binary_search_by_key(&id, |(id, _)| *id);
        found.map_or(Offset::ZERO, |at| self.link.starts[at].1)
    }

    /// The offset below which the link has sent a partition's records before a rewind.
    pub(crate) fn resent_end(&self, id: PartitionId) -> Offset {
        self.resent_ends.get(&id).copied().unwrap_or(Offset::ZERO)
    }

    /// Whether the remote has yet to acknowledge records that a rewind sends again.
    pub(crate) fn is_resending(&self, sent: &Sent) -> bool {
        let state = self.state.lock();
        self.resent_ends.iter().any(|(id, end)| {
            state.feeds.contains_key(id) && sent.offsets.get(id).is_some_and(|next| next < end)
        })
    }

    /// Fills the outbox forever.
    pub(crate) async fn run(&self, link: &Running) {
        let outbox = &*link.outbox;
        let node = &self.selection.node;
        let refresh = || self.refresh(&node.image());
        Box::pin(send_initial(
            &self.selection,
            &self.link.starts,
            outbox,
            refresh,
        ))
        .await;
        self.has_read_initial.store(true, Ordering::Relaxed);

        let mut changes = node.image_changes();
        let mut opened = node.opened_partitions();
        let mut may_rest = false;
        loop {
            changes.borrow_and_update();
            opened.borrow_and_update();

            if outbox.has_room()
                && self
                    .refill
                    .due_at()
                    .is_some_and(|at| at <= node.env().now())
            {
                refresh();
                // The log brings no value of a record that is resent.
                let mut positions = self.positions();
                for (id, position) in &mut positions {
                    *position = self.resent_end(*id).max(*position);
                }

                let page = self.refill.read_page(&self.selection, &positions, outbox);
                if Box::pin(page).await > 0 {
                    self.counters.missed_deletions("the remote");
                }
                tokio::task::yield_now().await;
            }

            let image = node.image();
            self.refresh(&image);
            let has_room = outbox.has_room();
            let next = if has_room {
                self.next(&image)
            } else {
                Err(false)
            };
            let is_held = match next {
                Ok(fetch) => {
                    Box::pin(self.read(&image, fetch, link)).await;
                    tokio::task::yield_now().await;
                    may_rest = self.selection.view.is_none();
                    continue;
                }
                Err(is_held) => is_held,
            };
            drop(image);

            let refill_at = if has_room { self.refill.due_at() } else { None };
            if refill_at.is_some_and(|at| at <= node.env().now()) {
                continue;
            }
            if std::mem::take(&mut may_rest) && has_room {
                node.env().sleep(REST).await;
                continue;
            }

            tokio::select! {
                biased;
                () = outbox.room(), if !has_room => {}
                () = self.readable.notified(), if has_room => {}
                Ok(()) = changes.changed() => {}
                Ok(()) = opened.changed() => {}
                () = async { node.env().sleep(RETRY_PAUSE).await }, if is_held || refill_at.is_some() => {}
            }
        }
    }

    /// The first offset of a partition that the link has never read. A record that is only to be
    /// resent counts as read, since it will not bring the remote a retained value.
    fn first_unread(&self, state: &FeedsState, id: PartitionId) -> Option<Offset> {
        Some(state.follower.position(id)?.max(self.resent_end(id)))
    }

    /// The [first unread](Self::first_unread) offset of each partition, sorted.
    fn positions(&self) -> Vec<(PartitionId, Offset)> {
        let state = self.state.lock();
        let position = |id: &PartitionId| Some((*id, self.first_unread(&state, *id)?));
        state.feeds.keys().filter_map(position).collect()
    }

    /// Whether the link has yet to read a record from the log.
    pub(crate) fn is_unread(&self, id: PartitionId, offset: Offset) -> bool {
        let next = self.first_unread(&self.state.lock(), id);
        next.is_none_or(|next| offset >= next)
    }

    /// Whether a retained message from before the link's start has yet to go into the outbox.
    pub(crate) fn owes_initial(&self, record: &RetainedRecord) -> bool {
        record.offset < self.start(record.partition)
            && !self.has_read_initial.load(Ordering::Relaxed)
    }

    /// Takes a parked record and the later ones of its partition out of the outbox, and reads them again
    /// after a pause. Returns their order keys, or `None` if the record is not parked any more.
    pub(crate) fn postpone(
        &self,
        outbox: &Outbox,
        first: &Outgoing,
        reason: &str,
    ) -> Option<BTreeSet<String>> {
        let id = first.source.partition;
        let state = &mut *self.state.lock();
        let keys = outbox.take_back(first)?;
        let Some(feed) = state.feeds.get_mut(&id) else {
            let topic = TopicText::plain("topic ").then_topic(&first.source.topic);
            self.counters.lost_with(topic, keys.len() as u64);
            return Some(keys);
        };

        self.counters.left_in_log(&first.source, reason);
        feed.postponed_ms = Some(first.timestamp_ms);
        state.follower.seek(id, first.source.offset);
        let until = self.selection.node.env().now() + POSTPONEMENT;
        state.follower.pause(id, until);
        self.wake();
        Some(keys)
    }

    /// Reads the postponed partitions again at once.
    pub(crate) fn end_postponements(&self) {
        if self.postponed_since_ms().is_some() {
            self.state.lock().follower.resume();
            self.wake();
        }
    }

    /// The timestamp of the oldest record that waits in a postponed partition.
    pub(crate) fn postponed_since_ms(&self) -> Option<i64> {
        let state = self.state.lock();
        let feeds = state.feeds.values();
        feeds.filter_map(|feed| feed.postponed_ms).min()
    }

    /// Wakes the loop, since a refill may have begun.
    pub(crate) fn wake(&self) {
        self.readable.notify_one();
    }

    /// Follows the link's partitions in `image`, and replaces outdated readers.
    fn refresh(&self, image: &Arc<Image>) {
        let state = &mut *self.state.lock();
        let before = state.image.replace(image.clone());
        let is_new = before
            .as_ref()
            .is_none_or(|before| before.version != image.version);

        if is_new {
            let mut former = std::mem::take(&mut state.feeds);
            let mut wanted = self.selection.partitions(image);
            wanted.retain(|(_, topic, _)| self.selection.is_open(topic));
            for of_topic in wanted.chunk_by(|one, next| one.0.topic == next.0.topic) {
                self.follow(state, &mut former, of_topic);
            }

            former.retain(|id, _| image.partition(*id).is_none());
            if let Some(before) = &before {
                self.count_deleted(&state.backlogs(before, &former), &former);
            }

            let is_wanted = |topic| {
                let first = TopicTails::partition_ids(topic).next();
                first.is_some_and(|first| state.feeds.contains_key(&first))
            };
            state.follower.park(is_wanted);
            state
                .follower
                .forget(|topic| image.topic_by_id(topic).is_some());
        }

        for (id, feed) in &mut state.feeds {
            // A replica may have left and come back since the last look.
            if is_new
                || feed
                    .reader
                    .as_ref()
                    .is_none_or(|reader| !reader.0.is_current())
            {
                feed.drop_reader();
                feed.reader = self.selection.node.reader(*id).ok().map(|reader| {
                    let subscription: Box<dyn Send> = Box::new(reader.subscribe(&self.readable));
                    (reader, subscription)
                });
            }
        }
    }

    /// Follows all partitions of one topic, each from the first offset that may be for the link.
    /// Existing feeds are moved out of `former`.
    fn follow(
        &self,
        state: &mut FeedsState,
        former: &mut BTreeMap<PartitionId, Feed>,
        partitions: &[(PartitionId, &mainstem_metadata::Topic, Offset)],
    ) {
        let topic = partitions[0].1;
        let mut tails = Vec::new();
        for (id, ..) in partitions {
            let feed = former.remove(id).unwrap_or_else(|| Feed {
                topic: topic.name.as_str().into(),
                tail: Arc::new(TailPosition::new(*id, Offset::ZERO)),
                end: Offset::ZERO,
                reader: None,
                postponed_ms: None,
            });
            tails.push(Some(feed.tail.clone()));
            state.feeds.insert(*id, feed);
        }
        let tails = Arc::new(TopicTails::new(topic.id, tails, ()));
        state.follower.follow(&tails, StartAt::Left, |id, left, _| {
            let (_, _, first) = partitions.get(usize::try_from(id.index.0).ok()?)?;
            Some(Begin {
                next: left.unwrap_or(*first).max(self.start(id)),
                online_from: Offset::ZERO,
            })
        });
    }

    /// Counts the unread records of deleted topics as lost. The records in the outbox are still sent.
    fn count_deleted(
        &self,
        backlogs: &BTreeMap<TopicId, Backlog>,
        feeds: &BTreeMap<PartitionId, Feed>,
    ) {
        let is_blind = feeds.values().any(|feed| feed.reader.is_none());
        for backlog in backlogs.values() {
            let topic = TopicText::plain("topic ").then_topic(&backlog.name);
            self.counters.deleted(&topic);
            if backlog.unsent > 0 || is_blind {
                self.counters.lost_with(topic, backlog.unsent);
            }
        }
    }

    /// Returns the next read. If there is none, the error tells whether the loop must poll, because
    /// no notification ends a feed's wait.
    fn next(&self, image: &Image) -> Result<Fetch, bool> {
        let FeedsState {
            feeds, follower, ..
        } = &mut *self.state.lock();

        let now = self.selection.node.env().now();
        let mut is_blind = false;
        for (id, feed) in &*feeds {
            let Some((reader, _)) = &feed.reader else {
                // Other partitions may have to wait for any number of this partition's records.
                feed.tail.set_known_end(Offset(i64::MAX));
                is_blind = true;
                continue;
            };
            let ends = reader.ends();
            feed.tail.set_known_end(ends.committed_end);
            if ends.stable_end > feed.tail.done() {
                follower.fall_behind(*id);
                feed.tail.jump(ends.stable_end);
            }
        }

        loop {
            let request = match follower.next_read(image, now) {
                NextRead::Read(request) => request,
                NextRead::Wait(until) => return Err(is_blind || until.is_some()),
            };
            let feed = feeds.get(&request.partition);
            let Some((feed, (reader, _))) =
                feed.and_then(|feed| Some((feed, feed.reader.as_ref()?)))
            else {
                follower.pause(request.partition, now + RETRY_PAUSE);
                continue;
            };

            return Ok(Fetch {
                from: Source {
                    topic: feed.topic.clone(),
                    partition: request.partition,
                    offset: request.from,
                },
                end: request.end.min(request.tail),
                reader: reader.clone(),
            });
        }
    }

    /// Returns the reason under which the link skips deleted records of a partition. They are a
    /// known loss only if the link takes all of their topic.
    fn reason_for_deleted(&self, image: &Image, id: PartitionId) -> Skip {
        if let Some(view) = &self.selection.view
            && let Some(topic) = image.topic_by_id(id.topic)
            && !view.matches_whole_topic(image, topic)
        {
            return Skip::MaybeMissed;
        }
        Skip::Retention
    }

    async fn read(&self, image: &Image, Fetch { from, end, reader }: Fetch, link: &Running) {
        let id = from.partition;
        let offset = from.offset;
        let bytes_max = link.outbox.read_bytes_max();
        let read = Read {
            from: offset,
            bytes_max: READ_BYTES.min(bytes_max),
            at_least_one_batch: true,
            end,
        };

        let labels = match &self.selection.view {
            Some(view) if end.0 - offset.0 >= INDEXED_FROM_RECORDS => image
                .topic_by_id(id.topic)
                .and_then(|topic| view.labels(topic)),
            _ => None,
        };
        let isolation = Isolation::ReadCommitted;
        let found = match labels {
            Some(labels) => reader.read_matching(labels, read, isolation).await,
            None => reader.read_isolated(read, isolation).await,
        };
        let knows_routes = match &self.selection.view {
            Some(view) => view.knows_routes(id, image.version).await,
            None => true,
        };

        let lost = |next: Offset, why| Some((vec![lose(image, from.clone(), next, why)], next));
        // Other links may have filled the memory during the read.
        let bytes_max = link.outbox.read_bytes_max();
        let resent_end = self.resent_end(id);
        let repeats_deletions = offset < resent_end && link.restores.lock().is_resending;
        let mut decoded = match found {
            Ok(chunk) if chunk.next > offset && knows_routes => {
                let decoder =
                    Decoder::new(&self.selection, image, from.clone(), chunk.next.min(end));
                let (mut items, next) = decoder
                    .within(bytes_max)
                    .resending_below(resent_end, repeats_deletions)
                    .decode(&chunk);
                let record = image
                    .partition(id)
                    .filter(|record| record.is_thinned_from(offset));
                let removed = record.map_or(0, |record| record.gaps(offset).removed(offset..next));
                if removed > 0 {
                    items.push(Item::Lost(
                        from.clone(),
                        next,
                        self.reason_for_deleted(image, id),
                        removed.unsigned_abs(),
                    ));
                }
                Some((items, next))
            }
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > offset => {
                lost(log_start, self.reason_for_deleted(image, id))
            }
            Err(ReadError::Damaged { end, .. }) => lost(end.max(offset.next()), Skip::Corrupt),
            _ => None,
        };

        if repeats_deletions && let Some((items, _)) = &mut decoded {
            let resent = items.iter_mut().filter_map(|item| match item {
                Item::Record(source, _, body) if source.offset < resent_end => Some(body),
                _ => None,
            });
            let marked = restores::mark_outdated_deletions(link, resent.collect());
            if Box::pin(marked).await.is_err() {
                decoded = None;
            }
        }

        let mut values = SiteValues::default();
        if let Some((items, _)) = &decoded {
            values.add_items(link, items);
        }
        let reclaimed = Box::pin(values.reclaim(link)).await;
        if let Err(Failure { reason, .. }) = &reclaimed {
            tracing::warn!(link = %link.name, %reason, "link cannot check its two-way topics; retrying");
        }

        let state = &mut *self.state.lock();
        let Some(feed) = state.feeds.get_mut(&id) else {
            return;
        };
        // The partition may have been postponed during the read.
        if feed.postponed_ms.is_some() && state.follower.position(id) != Some(offset) {
            return;
        }

        match decoded {
            Some((items, next)) if reclaimed.is_ok() => {
                feed.postponed_ms = None;
                state.follower.seek(id, next);
                link.outbox.push(items);
            }
            _ => {
                // The replica may have been replaced.
                feed.drop_reader();
                let until = self.selection.node.env().now() + RETRY_PAUSE;
                state.follower.pause(id, until);
            }
        }
    }
}
