//! Reads the log into the outbox: first the retained messages from before the link's start, then its
//! partitions in turns. It runs whether or not the link is connected, as far as the outbox has room.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
    time::Duration,
};

use mainstem_broker::{Image, Isolation, LinkView};
use mainstem_broker_core::routing::Reader;
use mainstem_broker_mapping::Handovers;
use mainstem_log::{Read, ReadError};
use mainstem_metadata::links::Link;
use mainstem_record::{Offset, PartitionId, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    checkpoint::{Backlog, Checkpoint, RetainedSent},
    decode::Decoder,
    metrics::{Counters, Skip},
    outbox::{Item, Outbox, Progress, Source},
    selection::Selection,
};

/// The bytes of one read.
const READ_BYTES: usize = 256 << 10;
/// The pause after a read that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A Kafka link that has caught up reads nothing for this long. Each read becomes a request, which costs
/// both clusters far more than a record does.
const REST: Duration = Duration::from_millis(15);

/// One partition.
struct Feed {
    topic: Arc<str>,
    /// The next offset to read.
    next: Offset,
    /// The end that its last reader knew.
    end: Offset,
    /// `None` while the partition cannot be read. The second part wakes the loop.
    reader: Option<(Reader, Box<dyn Send>)>,
    retry_at: Duration,
}

#[derive(Default)]
struct State {
    feeds: BTreeMap<PartitionId, Feed>,
    /// Where the partitions go on that have no feed.
    left: BTreeMap<PartitionId, Offset>,
    /// The image that `feeds` follows.
    image: Option<Arc<Image>>,
    /// The version of the routes whose changes all feeds have passed.
    passed_routes: Option<u64>,
    /// The partition of the last read.
    last: Option<PartitionId>,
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
    state: Mutex<State>,
    readable: Arc<Notify>,
}

/// The records from `from` to `next` cannot be had.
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
    /// What is committed and not read; `None` if that is not known.
    fn unread(&self) -> Option<Range<Offset>> {
        let (reader, _) = self.reader.as_ref()?;
        Some(self.next..reader.ends().committed_end.max(self.next))
    }

    fn drop_reader(&mut self) {
        self.end = self.unread().map_or(self.end, |unread| unread.end);
        self.reader = None;
    }

    /// Adds what is known to be unread to the backlog of its topic.
    fn add_to(&self, backlogs: &mut BTreeMap<TopicId, Backlog>, image: &Image, id: PartitionId) {
        let backlog = backlogs.entry(id.topic).or_insert_with(|| Backlog {
            name: self.topic.clone(),
            unsent: 0,
            is_read: true,
        });
        let end = self.unread().map_or(self.end, |unread| unread.end);
        let count = image.count_offsets(id, self.next..end.max(self.next));
        backlog.unsent += count.unsigned_abs();
    }
}

impl Feeds {
    /// Counts what was lost with the topics that have been deleted since `checkpoint`.
    pub(crate) fn new(
        selection: Arc<Selection>,
        link: Arc<Link>,
        counters: Counters,
        checkpoint: &Checkpoint,
    ) -> Self {
        let image = selection.core.image();
        for (id, backlog) in &checkpoint.backlogs {
            if image.topic_by_id(*id).is_none() {
                let topic = format!("topic {}", backlog.name);
                if backlog.is_read {
                    counters.deleted(&topic);
                }
                counters.lost_with(&topic, backlog.unsent);
            }
        }
        let feeds = Self {
            selection,
            link,
            counters,
            state: Mutex::new(State {
                left: checkpoint.sent.offsets.clone(),
                ..State::default()
            }),
            readable: Arc::default(),
        };
        feeds.refresh(&image);
        feeds
    }

    /// The link's topics, each with what is known to be unread.
    pub(crate) fn backlogs(&self) -> BTreeMap<TopicId, Backlog> {
        let (state, mut backlogs) = (self.state.lock(), BTreeMap::new());
        if let Some(image) = &state.image {
            for (id, feed) in &state.feeds {
                feed.add_to(&mut backlogs, image, *id);
            }
        }
        backlogs
    }

    /// The offsets that are not read yet; `None` if the end of a partition is not known.
    pub(crate) fn unread(&self) -> Option<u64> {
        let (image, state) = (self.selection.core.image(), self.state.lock());
        let counts = state
            .feeds
            .iter()
            .map(|(id, feed)| Some(image.count_offsets(*id, feed.unread()?).unsigned_abs()));
        counts.sum()
    }

    fn start(&self, id: PartitionId) -> Offset {
        let found = self.link.starts.binary_search_by_key(&id, |(id, _)| *id);
        found.map_or(Offset::ZERO, |at| self.link.starts[at].1)
    }

    /// Never returns.
    pub(crate) async fn run(&self, outbox: &Outbox) {
        if let Some(view) = &self.selection.view {
            Box::pin(self.read_retained(view, outbox)).await;
        }
        let core = &self.selection.core;
        let (mut changes, mut opened) = (core.metadata.changes(), core.opened_partitions());
        let mut may_rest = false;
        loop {
            changes.borrow_and_update();
            opened.borrow_and_update();
            let image = core.image();
            self.refresh(&image);
            let has_room = outbox.has_room();
            let next = if has_room {
                self.next(&image)
            } else {
                Err(false)
            };
            let is_held = match next {
                Ok(fetch) => {
                    Box::pin(self.read(&image, fetch, outbox)).await;
                    tokio::task::yield_now().await;
                    may_rest = self.selection.view.is_none();
                    continue;
                }
                Err(is_held) => is_held,
            };
            drop(image);
            if std::mem::take(&mut may_rest) && has_room {
                core.env.sleep(REST).await;
                continue;
            }
            tokio::select! {
                biased;
                () = outbox.room(), if !has_room => {}
                () = self.readable.notified(), if has_room => {}
                Ok(()) = changes.changed() => {}
                Ok(()) = opened.changed() => {}
                () = async { core.env.sleep(RETRY_PAUSE).await }, if is_held => {}
            }
        }
    }

    /// A message that is retained at or after the start comes with the log, in its order.
    async fn read_retained(&self, view: &LinkView, outbox: &Outbox) {
        let core = &self.selection.core;
        let mut after = match outbox.sent().retained {
            RetainedSent::Nothing => None,
            RetainedSent::Through(topic) => Some(topic),
            RetainedSent::All => return,
        };
        let partitions: Vec<_> = self.link.starts.iter().map(|(id, _)| *id).collect();
        while !partitions.is_empty() && !view.knows_retained(partitions.clone()).await {
            core.env.sleep(RETRY_PAUSE).await;
        }
        let mut is_left = !partitions.is_empty();
        while is_left {
            self.refresh(&core.image());
            if core.env.timeout(RETRY_PAUSE, outbox.room()).await.is_err() {
                continue;
            }
            let Some(page) = view.retained(after.clone()).await else {
                core.env.sleep(RETRY_PAUSE).await;
                continue;
            };
            let image = core.image();
            let earlier = page.records.into_iter();
            let earlier = earlier.filter(|it| it.offset < self.start(it.partition));
            let items = earlier.filter_map(|it| {
                let source = Source {
                    topic: image.topic_by_id(it.partition.topic)?.name.as_str().into(),
                    partition: it.partition,
                    offset: it.offset,
                };
                Some(Item::Retained(source, it.message))
            });
            outbox.push(items.collect());
            (is_left, after) = (page.next.is_some(), page.next);
            tokio::task::yield_now().await;
        }
        outbox.push(vec![Item::Reached(Progress::Retained(RetainedSent::All))]);
    }

    /// Follows the partitions of `image`, each by the way in which it can be read now.
    fn refresh(&self, image: &Arc<Image>) {
        let state = &mut *self.state.lock();
        let before = state.image.replace(image.clone());
        let is_new = before.as_ref().is_none_or(|it| it.version != image.version);
        if is_new {
            let mut former = std::mem::take(&mut state.feeds);
            for (id, topic, first) in self.selection.partitions(image) {
                if !self.selection.is_open(topic) {
                    continue;
                }
                let feed = former.remove(&id).unwrap_or_else(|| {
                    state.passed_routes = None;
                    Feed {
                        topic: topic.name.as_str().into(),
                        next: state.left.remove(&id).unwrap_or(first).max(self.start(id)),
                        end: Offset::ZERO,
                        reader: None,
                        retry_at: Duration::ZERO,
                    }
                });
                state.feeds.insert(id, feed);
            }
            state
                .left
                .extend(former.iter().map(|(id, it)| (*id, it.next)));
            former.retain(|id, _| image.partition(*id).is_none());
            if let Some(before) = &before {
                self.count_deleted(before, &former);
            }
            state.left.retain(|id, _| image.partition(*id).is_some());
        }
        for (id, feed) in &mut state.feeds {
            // A replica may have left and come back since the last look.
            if is_new || feed.reader.as_ref().is_none_or(|it| !it.0.is_current()) {
                feed.drop_reader();
                feed.reader = self.selection.core.reader(*id).ok().map(|reader| {
                    let subscription: Box<dyn Send> = Box::new(reader.subscribe(&self.readable));
                    (reader, subscription)
                });
            }
        }
    }

    /// What the outbox has of deleted topics is still sent, and the rest is lost.
    fn count_deleted(&self, before: &Image, feeds: &BTreeMap<PartitionId, Feed>) {
        let mut backlogs = BTreeMap::new();
        for (id, feed) in feeds {
            feed.add_to(&mut backlogs, before, *id);
        }
        let is_blind = feeds.values().any(|feed| feed.reader.is_none());
        for backlog in backlogs.values() {
            let topic = format!("topic {}", backlog.name);
            self.counters.deleted(&topic);
            if backlog.unsent > 0 || is_blind {
                self.counters.lost_with(&topic, backlog.unsent);
            }
        }
    }

    /// The next read. Without one: whether a feed waits for something that wakes nobody.
    fn next(&self, image: &Image) -> Result<Fetch, bool> {
        let state = &mut *self.state.lock();
        let (now, routes) = (self.selection.core.env.now(), image.mqtt_routes.version());
        let mut handovers = None;
        // A change of the routes moves an MQTT topic between partitions, which are read in that order.
        if self.selection.view.is_some() && state.passed_routes != Some(routes) {
            handovers = Handovers::new(image, |id| {
                let feed = state.feeds.get(&id)?;
                Some(feed.unread().unwrap_or(feed.next..Offset(i64::MAX)))
            });
            state.passed_routes = handovers.is_none().then_some(routes);
        }
        let after = state.last.map_or(Bound::Unbounded, Bound::Excluded);
        let later = state.feeds.range((after, Bound::Unbounded));
        let mut is_held = false;
        for (id, feed) in later.chain(&state.feeds).take(state.feeds.len()) {
            let Some((reader, _)) = &feed.reader else {
                is_held = true;
                continue;
            };
            let stable_end = reader.ends().stable_end;
            let limit = handovers.as_ref().and_then(|all| all.limit(*id));
            let end = limit.map_or(stable_end, |limit| limit.min(stable_end));
            if feed.next < end && feed.retry_at <= now {
                state.last = Some(*id);
                let from = Source {
                    topic: feed.topic.clone(),
                    partition: *id,
                    offset: feed.next,
                };
                let reader = reader.clone();
                return Ok(Fetch { from, end, reader });
            }
            is_held |= feed.next < stable_end;
        }
        Err(is_held)
    }

    async fn read(&self, image: &Image, Fetch { from, end, reader }: Fetch, outbox: &Outbox) {
        let (id, offset) = (from.partition, from.offset);
        let read = Read {
            from: offset,
            bytes_max: READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        let found = reader.read_isolated(read, Isolation::ReadCommitted).await;
        let knows_routes = match &self.selection.view {
            Some(view) => view.knows_routes(id, image.version).await,
            None => true,
        };
        let lost = |next: Offset, why| Some((vec![lose(image, from.clone(), next, why)], next));
        let decoded = match found {
            Ok(chunk) if chunk.next > offset && knows_routes => {
                let decoder =
                    Decoder::new(&self.selection, image, from.clone(), chunk.next.min(end));
                Some(decoder.decode(&chunk))
            }
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > offset => {
                lost(log_start, Skip::Retention)
            }
            Err(ReadError::Damaged { end, .. }) => lost(end.max(offset.next()), Skip::Corrupt),
            _ => None,
        };
        let mut state = self.state.lock();
        let Some(feed) = state.feeds.get_mut(&id) else {
            return;
        };
        match decoded {
            Some((items, next)) => {
                feed.next = next;
                outbox.push(items);
            }
            None => {
                // The replica may have been replaced.
                feed.drop_reader();
                feed.retry_at = self.selection.core.env.now() + RETRY_PAUSE;
            }
        }
    }
}
