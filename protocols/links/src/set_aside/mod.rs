//! The messages that the remote has rejected, unless the link blocks at them.
//!
//! One rejected message must not hold up a site, and later messages of the same topic must not
//! overtake the rejected one (I-LINK-6). So the outbox parks the message and holds the order key.
//! This task writes parked records to `__link_set_aside`, and only then lets the position pass the
//! records.
//!
//! ```text
//! live ──rejected──► held ──link retry, or a minute──► retried ──none is left──► live
//!                      ▲──────────rejected again──────────┘
//! ```
//!
//! A retry puts one read at a time back into the outbox, and deletes the messages that the remote
//! has acknowledged. New messages of the topic are set aside meanwhile. The topic goes live when
//! the last deletion is durable, so no later owner can resend an older message.
//!
//! By default, a message that is too large or invalid holds nothing, because no wait would help it.
//! Only an operator retries such an **unfit** message. The unfit messages have a bound of their own, so
//! that they take no room from a denied topic, which is never skipped. [`parked`] keeps such a topic
//! within its bound.
//!
//! [`inbound`] does the same for the messages that this cluster has rejected.

mod inbound;
mod inbound_records;
mod index;
mod parked;
mod records;
mod remainder;
mod store;
mod turns;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::links::SetAsideTopic;
use mainstem_broker::LinkNode;
use mainstem_broker_core::routing::wire::Guard;
use mainstem_metadata::links::Link;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{
    inbound::InboundSetAside,
    index::{Index, OVERHEAD_BYTES, Stored, TOPICS_SHOWN_MAX, merge_topic},
    records::Key,
    remainder::{Advance, Remainder},
    store::Store,
    turns::Turns,
};
pub(crate) use self::{
    inbound::{InboundWriter, NotSetAside, RejectedAgain, StoredAgain},
    inbound_records::{Inbound, InboundBody, InboundMessage, InboundRecord},
};
use crate::{
    failure::Failure,
    metrics::{Counters, Skip},
    mqtt::SiteValues,
    outbox::{Body, Outbox, Outgoing, Retry},
    ownership::Ownership,
    running::Running,
    spec::{self, OnReject},
};

/// The pause after a step that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The interval at which a link without `--on-reject` tries its held topics again.
const RETRY_HELD_EVERY: Duration = Duration::from_secs(60);
/// Every so many of those retries include the messages that only seem too large, of topics that are not held.
/// Each such try may cost a connection.
const RETRY_GUESSES_EVERY: u32 = 60;
/// The failures in a row after which the link counts as blocked. A new topic takes a moment to open.
const FAILURES_SHOWN_FROM: u32 = 10;
/// The largest value, which leaves room for its key in a batch.
const VALUE_BYTES_MAX: usize = mainstem_config::BATCH_BYTES_MAX - 4096;

pub(crate) struct SetAside {
    pub(crate) inbound: InboundSetAside,
    node: LinkNode,
    store: Store,
    link: Arc<Link>,
    ownership: Arc<Ownership>,
    outbox: Arc<Outbox>,
    counters: Counters,
    index: Mutex<Index>,
    /// The progress of retries. The lock is held for each change of the store, so that the index
    /// has the store's order.
    retries: tokio::sync::Mutex<Retries>,
    /// The reason for which a parked record cannot be set aside.
    obstacle: Mutex<Option<Failure>>,
    /// Whether the next step compares the remainders with the starts of their logs.
    seeks_losses: AtomicBool,
    /// Cancelled once the index is loaded.
    loaded: CancellationToken,
}

/// The progress of `link retry`.
#[derive(Default)]
struct Retries {
    /// The number of retried records in the outbox.
    in_outbox: usize,
    /// The order key and the number of each message that has ended, and is not deleted yet.
    ended: Vec<(String, u64)>,
    /// The progress of the remainders whose messages are in the outbox, by number.
    advances: BTreeMap<u64, Advance>,
}

/// Deletes the messages of a removed link.
pub(crate) async fn clear(node: &LinkNode, link: &str, guard: &Guard) -> Result<(), Failure> {
    let store = Store::new(node, link);
    if !store.exists() {
        return Ok(());
    }
    let keys: Vec<Key> = store.read_all(|_, _, _| ()).await?.into_keys().collect();
    store.delete(guard, &keys).await
}

impl SetAside {
    pub(crate) fn new(
        node: &LinkNode,
        name: &str,
        link: Arc<Link>,
        ownership: Arc<Ownership>,
        outbox: Arc<Outbox>,
        counters: Counters,
    ) -> Self {
        Self {
            inbound: InboundSetAside::new(
                node,
                name,
                link.clone(),
                ownership.clone(),
                counters.clone(),
            ),
            node: node.clone(),
            store: Store::new(node, name),
            link,
            ownership,
            outbox,
            counters,
            index: Mutex::default(),
            retries: tokio::sync::Mutex::default(),
            obstacle: Mutex::default(),
            seeks_losses: AtomicBool::new(true),
            loaded: CancellationToken::new(),
        }
    }

    /// Waits until the outbox knows which order keys are held. The link sends nothing before that.
    pub(crate) async fn loaded(&self) {
        self.loaded.cancelled().await;
    }

    pub(crate) fn obstacle(&self) -> Option<Failure> {
        self.obstacle.lock().clone()
    }

    /// Returns the number of set-aside messages of both directions, and the first topics.
    pub(crate) fn summary(&self) -> (u64, Vec<SetAsideTopic>) {
        let (inbound_count, inbound_topics) = self.inbound.summary();
        let index = self.index.lock();
        let mut topics = index.topics();
        for inbound in inbound_topics {
            merge_topic(&mut topics, inbound);
        }

        topics.truncate(TOPICS_SHOWN_MAX);
        (index.count + inbound_count, topics)
    }

    /// The bytes of the unfit messages of both directions, or of the held ones.
    /// `mainstem.link.set.aside.max.bytes` limits each.
    fn bytes(&self, is_unfit: bool) -> usize {
        let inbound_bytes = self.inbound.bytes(is_unfit);
        self.index.lock().bytes(is_unfit) + inbound_bytes
    }

    fn bytes_max(&self) -> usize {
        self.node.config().link.set_aside_bytes_max
    }

    /// Whether a message of `bytes` that only seems too large is sure to find room among the unfit ones.
    pub(crate) fn has_room_for_guess(&self, bytes: usize) -> bool {
        let needed = self.bytes(true) + self.outbox.parked_unfit_bytes() + bytes;
        needed <= self.bytes_max() / 2 && bytes <= VALUE_BYTES_MAX / 2
    }

    /// Whether an inbound message of QoS 0 may be held. Those that the remote would resend keep half of
    /// the room, since the link blocks without it.
    pub(crate) fn has_room_for_qos_0(&self, bytes: usize) -> bool {
        self.bytes(false) + bytes <= self.bytes_max() / 2
    }

    fn key(&self, number: u64) -> Key {
        let link_id = self.link.id;
        Key { link_id, number }
    }

    /// Loads the index, and then stores parked records and runs retries forever.
    pub(crate) async fn run(&self, link: &Running) {
        let mut failures = 0;
        loop {
            let stepped = if self.loaded.is_cancelled() {
                Box::pin(self.step(link)).await
            } else {
                Box::pin(self.load()).await.map(|()| None)
            };
            match stepped {
                Ok(obstacle) => {
                    failures = 0;
                    *self.obstacle.lock() = obstacle;
                    self.loaded.cancel();
                    self.outbox.set_aside_work.notified().await;
                }
                Err(failure) => {
                    failures += 1;
                    if failures >= FAILURES_SHOWN_FROM {
                        *self.obstacle.lock() = Some(failure);
                    }
                    self.node.env().sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Returns the positions below which the remote has acknowledged every record. The link's own
    /// positions pass the records that are set aside.
    pub(crate) fn acknowledged(&self) -> BTreeMap<PartitionId, Offset> {
        // The positions are read first, because a record enters the index before they pass it.
        let mut positions = self.outbox.sent().offsets;
        self.index.lock().lower_to_sources(&mut positions);
        positions
    }

    /// Retries the held topics of both directions.
    pub(crate) fn retry_held(&self) {
        self.inbound.retry_held(None);
        self.index.lock().retry_held(None);
        self.seeks_losses.store(true, Ordering::Relaxed);
        self.outbox.set_aside_work.notify_one();
    }

    /// Notes that the remote has closed the connection at a retried message. That ends the present retry,
    /// and the next ones take [turns].
    pub(crate) fn note_close(&self) {
        self.index.lock().turns = Some(Turns::default());
    }

    /// Retries the held topics of both directions every minute, forever, unless `--on-reject` is set.
    pub(crate) async fn retry_held_topics(&self, link: &Running) {
        self.loaded().await;
        for minute in (1..=RETRY_GUESSES_EVERY).cycle() {
            self.node.env().sleep(RETRY_HELD_EVERY).await;
            if link.on_reject() != OnReject::Continue {
                continue;
            }

            if minute == RETRY_GUESSES_EVERY {
                self.index.lock().retry_guesses();
            }
            self.retry_held();
        }
    }

    async fn load(&self) -> Result<(), Failure> {
        // The first writer loads the index of the inbound messages.
        drop(self.inbound.writer().await?);

        let may_have_any = spec::may_set_aside(&self.link.spec) || self.link.revision > 0;
        if !may_have_any || !self.store.exists() {
            return Ok(());
        }

        // An earlier run's appends that are still in flight are stored before this tombstone, or
        // never.
        let guard = self.ownership.guard()?;
        self.store.delete(&guard, &[self.key(0)]).await?;

        let found = self.store.read_all(|key, offset, value| {
            let mut stored = Stored {
                number: key.number,
                offset,
                bytes: value.len() + OVERHEAD_BYTES,
                is_unfit: false,
            };
            if let Some(rest) = Remainder::decode(key.number, value) {
                let order_key = rest.key.clone();
                let reason = rest.reason.to_string();
                let source = rest.next.clone();
                return Some((order_key, reason, stored, source, Some(Box::new(rest))));
            }

            let (record, reason) = records::decode(key.number, value)?;
            stored.is_unfit = record.is_unfit;
            let order_key = record.order_key().into_owned();
            Some((order_key, reason.to_owned(), stored, record.source, None))
        });
        let mut index = Index::default();
        let mut obsolete = Vec::new();
        for (key, message) in found.await? {
            match message {
                _ if key.link_id != self.link.id => obsolete.push(key),
                _ if key.is_inbound() => {}
                Some((order_key, reason, stored, source, remainder)) => {
                    index.load(&order_key, &reason, stored);
                    index.note_source(&order_key, stored.is_unfit, &source);
                    if let Some(remainder) = remainder {
                        index.set_remainder(*remainder, None);
                    }
                }
                None => {
                    self.counters.skip(Skip::Corrupt, 1, &"a set-aside message");
                    obsolete.push(key);
                }
            }
        }

        self.store.delete(&guard, &obsolete).await?;
        self.outbox.hold(index.held_keys());
        *self.index.lock() = index;
        self.outbox.set_aside_work.notify_one();
        Ok(())
    }

    /// Deletes ended messages, stores parked records and continues retries. Returns the failure of
    /// a parked record that cannot be set aside, if any.
    async fn step(&self, link: &Running) -> Result<Option<Failure>, Failure> {
        let retries = &mut *self.retries.lock().await;
        self.delete_ended(retries).await?;
        if self.seeks_losses.swap(false, Ordering::Relaxed) {
            Box::pin(self.count_losses(retries)).await?;
            self.delete_ended(retries).await?;
        }

        let obstacle = self.store_parked(link, false).await?;
        if obstacle.is_some() {
            self.store_parked(link, true).await?;
        }

        let drained = self.index.lock().drained();
        if !drained.is_empty() {
            link.feeds.end_postponements();
            let kept = self.outbox.release(drained.clone());
            let retried = &mut self.index.lock().retried;
            retried.retain(|key| !drained.contains(key) || kept.contains(key));
        }
        if retries.in_outbox == 0 {
            self.index.lock().take_turn();
            self.read_retried(link, retries).await?;
        }
        if retries.in_outbox == 0 {
            self.outbox.open_gate();
        }
        Ok(obstacle)
    }

    async fn delete_ended(&self, retries: &mut Retries) -> Result<(), Failure> {
        for (record, retry) in self.outbox.take_retries() {
            retries.in_outbox -= usize::from(record.set_aside_as.is_some());
            let key = record.order_key();
            let number = record.set_aside_as.unwrap_or(0);
            let advance = retries.advances.get_mut(&number);
            let is_of_remainder = advance.is_some();
            if let Some(advance) = advance {
                advance.note(record.source.offset, &retry);
            }

            match retry {
                Retry::Ended if is_of_remainder => {}
                Retry::Ended => retries.ended.push((key.into_owned(), number)),
                Retry::Rejected(reason) => {
                    let mut index = self.index.lock();
                    index.reject(&key, number, &reason);
                    // Kafka denies a topic as a whole, so its other keys need not be sent.
                    if matches!(record.body, Body::Record(_))
                        && !record.is_unfit
                        && self.link.spec.on_reject.is_none()
                    {
                        index.end_retries_of(&record.source.topic);
                    }
                }
                Retry::Withdrawn => {}
            }
        }

        Box::pin(self.advance_remainders(retries)).await?;

        let keys: Vec<_> = retries
            .ended
            .iter()
            .map(|ended| self.key(ended.1))
            .collect();
        let guard = self.ownership.guard()?;
        self.store.delete(&guard, &keys).await?;

        let mut index = self.index.lock();
        for (key, number) in retries.ended.drain(..) {
            index.remove(&key, number);
            // A key whose last message has ended goes live, also if another one was rejected before.
            if !index.holds(&key) {
                index.retried.insert(key);
            }
        }
        Ok(())
    }

    /// Puts the next retried messages into the outbox. The read begins at the oldest message, so
    /// each order key is retried in order.
    async fn read_retried(&self, link: &Running, retries: &mut Retries) -> Result<(), Failure> {
        let Some((key, first)) = self.index.lock().first_retried() else {
            return Ok(());
        };

        let remainder = self.index.lock().remainder(&key, first.number).cloned();
        if let Some(remainder) = remainder {
            return Box::pin(self.retry_remainders(link, retries, &remainder)).await;
        }

        let mut found = Vec::new();
        let mut visit = |stored: Key, offset: Offset, value: Option<&[u8]>| {
            if stored.link_id == self.link.id
                && let Some(value) = value
                && let Some((record, _)) = records::decode(stored.number, value)
            {
                found.push((offset, record));
            }
        };
        let next = self.store.read(first.offset, &mut visit).await?;
        found.retain(|(offset, record)| {
            let number = record.set_aside_as.unwrap_or(0);
            let index = self.index.lock();
            index.is_retried(&record.order_key(), number, *offset)
        });

        let unfit = found.iter().map(|(_, record)| record);
        let unfit: Vec<_> = unfit.filter(|record| record.is_unfit).collect();
        let present_values = match link.selection.view {
            Some(_) => Box::pin(present_values(link, unfit)).await?,
            None => self.last_of_their_keys(&unfit),
        };

        let mut values = SiteValues::default();
        for (_, record) in found.iter().filter(|(_, record)| !record.is_unfit) {
            values.add(link, &record.source, &record.body);
        }
        let _two_way = Box::pin(values.reclaim(link)).await?;

        let index = self.index.lock();
        if found
            .first()
            .is_some_and(|(offset, _)| *offset == first.offset)
        {
            retries.in_outbox = found.len();
            let records: Vec<_> = found.into_iter().map(|(_, record)| record).collect();
            let ending = records
                .iter()
                .filter_map(|record| {
                    let key = record.order_key();
                    let is_last = index.last_number_of(&key, false) == record.set_aside_as;
                    is_last.then(|| key.into_owned())
                })
                .collect();
            self.outbox.push_retried(records, &present_values, ending);
        } else if next == Some(first.offset) {
            return Err(Failure::retry("the set-aside messages cannot be read yet"));
        } else {
            self.counters.skip(Skip::Corrupt, 1, &"a set-aside message");
            retries.ended.push((key, first.number));
            self.outbox.set_aside_work.notify_one();
        }
        Ok(())
    }

    /// Returns the numbers of the `unfit` Kafka records that no record of their keys has followed, and
    /// has the outbox watch those keys.
    fn last_of_their_keys(&self, unfit: &[&Outgoing]) -> BTreeSet<u64> {
        let keys = unfit.iter().map(|record| record.order_key().into_owned());
        let keys = self.outbox.unreplaced(keys.collect());

        let index = self.index.lock();
        let numbers = keys
            .iter()
            .filter_map(|key| index.last_number_of(key, true))
            .collect();
        self.outbox.watch(keys);
        numbers
    }
}

/// The requests of operators.
impl SetAside {
    /// Starts resending the messages of one order key, or of all keys. Returns the number of
    /// messages.
    pub(crate) async fn retry(&self, key: Option<&str>) -> usize {
        self.loaded().await;
        let _retries = self.retries.lock().await;
        let count = self.index.lock().retry(key);
        self.seeks_losses.store(true, Ordering::Relaxed);
        self.outbox.set_aside_work.notify_one();
        count + self.inbound.retry(key)
    }

    /// Deletes the first message of an order key or `all`, and retries the others. Returns the number of
    /// deleted messages. On a two-way topic, the outbound messages come first.
    pub(crate) async fn discard(
        &self,
        link: &Running,
        key: &str,
        all: bool,
    ) -> Result<usize, Failure> {
        self.loaded().await;
        let count = if all { usize::MAX } else { 1 };
        let outbound = self.discard_outbound(link, key, count).await?;
        let inbound = Box::pin(self.inbound.discard(key, count - outbound)).await?;
        Ok(outbound + inbound)
    }

    async fn discard_outbound(
        &self,
        link: &Running,
        key: &str,
        count: usize,
    ) -> Result<usize, Failure> {
        let retries = &mut *self.retries.lock().await;
        self.outbox.withdraw(key);
        self.delete_ended(retries).await?;

        let numbers = self.index.lock().first_numbers(key, count);
        let mut skipped = 0;
        for number in numbers {
            let remainder = self.index.lock().remainder(key, number).cloned();
            match remainder {
                Some(remainder) if count == 1 => {
                    Box::pin(self.skip_first_in_log(link, retries, remainder)).await?;
                    skipped += 1;
                }
                _ => {
                    retries.ended.push((key.to_owned(), number));
                    skipped += remainder.map_or(1, |remainder| remainder.count);
                }
            }
        }

        if skipped > 0 {
            let name = format!("the set-aside messages of {key}");
            self.counters.skip(Skip::Operator, skipped, &name);
            self.index.lock().retried.insert(key.to_owned());
        }
        self.outbox.set_aside_work.notify_one();
        self.delete_ended(retries).await?;
        Ok(skipped as usize)
    }
}

/// Returns the numbers of the `unfit` messages that are still the retained values of their topics, and
/// has the outbox watch those topics.
async fn present_values(
    link: &Running,
    mut unfit: Vec<&Outgoing>,
) -> Result<BTreeSet<u64>, Failure> {
    let mut numbers = BTreeSet::new();
    unfit.retain(|record| matches!(&record.body, Body::Message(message) if message.retain));
    let Some(view) = link.selection.view.as_ref().filter(|_| !unfit.is_empty()) else {
        return Ok(numbers);
    };

    let topics = unfit.iter().map(|record| record.order_key().into_owned());
    link.outbox.watch(topics.collect());

    let image = link.broker.image();
    let mut partitions: Vec<_> = unfit.iter().map(|record| record.source.partition).collect();
    partitions.retain(|id| image.partition(*id).is_some());
    if !view.knows_retained(partitions).await {
        return Err(Failure::retry("the retained messages are not known yet"));
    }

    for record in unfit {
        let latest = view.latest_retained(&record.order_key()).await;
        let latest = latest.map_err(|error| Failure::retry(error.to_string()))?;
        let source = &record.source;
        if latest.is_some_and(|(value, _)| {
            value.partition == source.partition && value.offset == source.offset
        }) {
            numbers.extend(record.set_aside_as);
        }
    }
    Ok(numbers)
}

fn no_room(record: &Outgoing, reason: &str) -> Failure {
    let text = format!(
        "{} cannot be set aside within mainstem.link.set.aside.max.bytes; make room with `link retry` or \
         `link skip --topic`; {reason}",
        record.source
    );
    let failure = Failure::blocked_at(&record.source, text);
    match &record.body {
        Body::Message(message) => failure.naming(&message.topic),
        Body::Record(_) => failure,
    }
}
