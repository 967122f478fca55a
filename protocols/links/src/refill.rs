//! The retained messages that an MQTT link sends besides the log.
//!
//! A new link first sends the messages from before the link's start. The link repeats that for a
//! filter that `alter` has added, and for all filters when the remote has lost the session or has
//! another address. Such a refill leaves out a message whose record the link has not read yet,
//! since that message is sent in log order.
//!
//! The addresses of a link may be independent brokers, each of which misses the changes made while
//! the link is at another address. The site's retained messages do not show a deletion. So the
//! checkpoint lists the deleted topics for each address that the link has left, and the refill
//! after a return ends with these deletions.
//!
//! The addresses may also be nodes of one cluster, whose session holds messages that are newer than the site's. So a
//! link that returns to its session takes the queued messages first, and only then subscribes, which brings the
//! remote's stale copies.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker::{Image, LinkView, Message, QoS, RetainedRecord};
use mainstem_broker_mapping::{MessageProperties, topic};
use mainstem_record::{Offset, PartitionId, PartitionIndex, murmur2};
use parking_lot::Mutex;

use crate::{
    LinkSpec,
    checkpoint::{InboundValues, RemoteCopies, RetainedSent},
    feeds::RETRY_PAUSE,
    loops::{MARK_PROPERTY, Way, fold},
    outbox::{Item, Outbox, Progress, Source},
    selection::Selection,
    spec::{Url, is_two_way},
};

/// The pause of a refill while the retained messages are not known. The log is read meanwhile.
const UNKNOWN_PAUSE: Duration = Duration::from_secs(5);

/// The time that the remote has to send retained messages of two-way topics, when the remote's
/// messages win over the site's.
const YIELD_FOR: Duration = Duration::from_secs(3);

/// The bound on the bytes of the topics in [`RemoteCopies::missed`], for all addresses together.
/// Each checkpoint repeats these topics.
const MISSED_BYTES_MAX: usize = 32 << 10;

/// The offset in the source of a deletion that a refill sends, and that has no record of its own.
pub(crate) const NO_OFFSET: Offset = Offset(-1);

/// The reason for which all retained messages are sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RefillCause {
    /// The remote has received the messages before, so any copy that remains is the same or newer.
    LostSession,
    NewAddress,
    /// The link is back at an earlier address.
    Return,
}

/// The consequences of a login for the link.
pub(crate) struct LoginEffects {
    /// True if the previous login was at another address.
    pub(crate) has_moved: bool,
    /// True if this address has missed deletions that the link cannot send.
    pub(crate) lacks_deletions: bool,
}

/// Decides which retained messages the remote lacks, and reads the messages page by page.
pub(crate) struct Refill {
    /// The link's local filters, each with the hash for [`RemoteCopies::filters`].
    filters: Vec<(Arc<str>, u32)>,
    is_two_way: bool,
    keeps_retain: bool,
    state: Mutex<RefillState>,
}

struct RefillState {
    copies: RemoteCopies,
    /// The bytes of the topics in [`RemoteCopies::missed`].
    missed_bytes: usize,
    /// The number of the current pass over the retained messages. Earlier passes are void.
    pass: u64,
    /// The position of the current pass. `None` once the whole pass is in the outbox.
    cursor: Option<RefillCursor>,
    /// Whether the remote's retained messages win over the messages of the current pass.
    yields: bool,
    /// The earliest time to send the values that came in by the link. `None` until the next login.
    inbound_at: Option<Duration>,
    /// The link does not subscribe before this time, so that only live messages arrive.
    live_until: Duration,
    /// The hashes of the topics whose retained message the remote has replaced during this pass.
    replaced: BTreeSet<u64>,
}

/// The position of a pass. A first round sends the site's own values, and a second round sends the
/// values that came in by the link. The first round must not wait for the second, since the
/// remote's live messages lose conflicts until the first round has ended.
#[derive(Clone, Default)]
struct RefillCursor {
    /// True in the second round.
    is_inbound: bool,
    /// The last topic of the previous page.
    after: Option<Arc<str>>,
    not_before: Duration,
}

pub(crate) fn address_hash(address: &str) -> u32 {
    murmur2(address.as_bytes()).cast_unsigned()
}

/// Whether a retained message removes the topic's value, at once or by expiring.
pub(crate) fn may_delete(payload: &[u8], properties: &MessageProperties) -> bool {
    payload.is_empty() || properties.expiry_s.is_some()
}

/// Removes the link's inbound mark, with which the link would take the remote's copy for a loop.
fn unmarked(selection: &Selection, message: &Message) -> Arc<Message> {
    let mark = selection
        .marker
        .mark(Way::In, &message.topic, &[], &message.payload);
    let mut properties = message.properties.clone();
    properties
        .user
        .retain(|(name, value)| name != MARK_PROPERTY || value != mark.as_str());
    Arc::new(Message::new(
        message.topic.clone(),
        message.payload.clone(),
        (message.qos, true),
        properties,
        message.timestamp_ms,
    ))
}

/// Returns a deletion for each of `topics` that has no retained message, or `None` if the retained
/// messages cannot be read now. A deletion has no source if no Kafka topic holds the MQTT topic.
async fn deletions_of(
    selection: &Selection,
    view: &LinkView,
    topics: Vec<String>,
) -> Option<Vec<(Option<Source>, Arc<Message>)>> {
    let image = selection.node.image();
    let mut deletions = Vec::new();
    for name in topics {
        let latest = view.latest_retained(&name).await.ok()?;
        if latest.is_some_and(|(record, _)| !record.message.payload.is_empty()) {
            continue;
        }
        let source = view.kafka_topic_of(&image, &name).map(|topic| Source {
            topic: topic.name.as_str().into(),
            partition: PartitionId {
                topic: topic.id,
                index: PartitionIndex(0),
            },
            offset: NO_OFFSET,
        });
        let flags = (QoS::AtLeastOnce, true);
        let properties = MessageProperties::default();
        let now_ms = selection.node.env().wall_ms();
        let message = Message::new(name, Bytes::new(), flags, properties, now_ms);
        deletions.push((source, Arc::new(message)));
    }
    Some(deletions)
}

fn source_of(image: &Image, record: &RetainedRecord) -> Option<Source> {
    let topic = image.topic_by_id(record.partition.topic)?;
    Some(Source {
        topic: topic.name.as_str().into(),
        partition: record.partition,
        offset: record.offset,
    })
}

/// Sends the retained messages from before the link's `starts`. `refresh` is called while that lasts.
pub(crate) async fn send_initial(
    selection: &Selection,
    starts: &[(PartitionId, Offset)],
    outbox: &Outbox,
    refresh: impl Fn(),
) {
    let node = &selection.node;
    let Some(view) = &selection.view else {
        return;
    };
    let mut after = match outbox.sent().retained {
        RetainedSent::Nothing => None,
        RetainedSent::Through(topic) => Some(topic),
        RetainedSent::All => return,
    };

    let partitions: Vec<_> = starts.iter().map(|(id, _)| *id).collect();
    while !partitions.is_empty() && !view.knows_retained(partitions.clone()).await {
        node.env().sleep(RETRY_PAUSE).await;
    }

    let mut is_left = !partitions.is_empty();
    while is_left {
        refresh();
        if node
            .env()
            .timeout(RETRY_PAUSE, outbox.room())
            .await
            .is_err()
        {
            continue;
        }
        let Some(page) = view.retained(after.clone()).await else {
            node.env().sleep(RETRY_PAUSE).await;
            continue;
        };

        let image = node.image();
        let items = page.records.into_iter().filter_map(|record| {
            let place = partitions.binary_search(&record.partition).ok()?;
            let source =
                source_of(&image, &record).filter(|source| source.offset < starts[place].1)?;
            let through = RetainedSent::Through(record.message.topic.as_str().into());
            Some(Item::Retained(
                source,
                record.message,
                Progress::Retained(through),
            ))
        });
        outbox.push(items.collect());

        (is_left, after) = (page.next.is_some(), page.next);
        tokio::task::yield_now().await;
    }

    outbox.push(vec![Item::Reached(Progress::Retained(RetainedSent::All))]);
}

// === impl State ===

impl RefillState {
    /// The deletions that the present address has missed.
    fn missed_here(&self) -> Option<&BTreeSet<String>> {
        self.copies.missed.get(&self.copies.address?)?.as_ref()
    }

    fn count_missed(&mut self) {
        let topics = self.copies.missed.values().flatten().flatten();
        self.missed_bytes = topics.map(String::len).sum();
    }

    /// Lists a deletion for all addresses but the present one. Returns whether a list has changed.
    fn note_deletion(&mut self, name: &str) -> bool {
        let RemoteCopies {
            address, missed, ..
        } = &mut self.copies;
        let before = self.missed_bytes;
        for (_, topics) in missed
            .iter_mut()
            .filter(|(other, _)| Some(**other) != *address)
        {
            if topics
                .as_mut()
                .is_some_and(|topics| topics.insert(name.to_owned()))
            {
                self.missed_bytes += name.len();
            }
        }
        let has_changed = self.missed_bytes != before;

        while self.missed_bytes > MISSED_BYTES_MAX {
            let longest = self
                .copies
                .missed
                .iter_mut()
                .filter(|(other, _)| Some(**other) != self.copies.address)
                .max_by_key(|(_, topics)| topics.as_ref().map(BTreeSet::len));
            if longest.and_then(|(_, topics)| topics.take()).is_none() {
                break;
            }
            self.count_missed();
        }
        has_changed
    }
}

// === impl Refill ===

impl Refill {
    /// Resumes from the `stored` copies. If there are none, the remote is assumed to have every
    /// message that the link has sent.
    pub(crate) fn new(
        view: Option<&LinkView>,
        spec: &LinkSpec,
        stored: Option<RemoteCopies>,
    ) -> Self {
        let hash = |filter: &str| {
            let local = &spec.local_prefix;
            let remote = &spec.remote_prefix;
            murmur2(format!("{local}\0{remote}\0{filter}").as_bytes()).cast_unsigned()
        };
        let filters: Vec<_> = view
            .map(LinkView::filters)
            .unwrap_or_default()
            .iter()
            .map(|filter| (filter.clone(), hash(filter)))
            .collect();
        let all: BTreeSet<u32> = filters.iter().map(|(_, hash)| *hash).collect();

        let mut copies = stored.unwrap_or_else(|| RemoteCopies {
            filters: all.clone(),
            ..RemoteCopies::default()
        });
        copies.filters.retain(|hash| all.contains(hash));
        let hosts = Url::parse(&spec.url)
            .map(|url| url.hosts)
            .unwrap_or_default();
        let hosts: BTreeSet<u32> = hosts.iter().map(|host| address_hash(host)).collect();
        copies.missed.retain(|address, _| hosts.contains(address));

        let mut state = RefillState {
            cursor: (copies.filters != all).then(RefillCursor::default),
            inbound_at: None,
            missed_bytes: 0,
            pass: 1,
            yields: false,
            live_until: Duration::ZERO,
            replaced: BTreeSet::new(),
            copies,
        };
        state.count_missed();
        Self {
            filters,
            is_two_way: is_two_way(spec),
            keeps_retain: !spec.no_retain,
            state: Mutex::new(state),
        }
    }

    /// Notes a login at `address`, and begins a refill if the remote needs one.
    pub(crate) fn note_login(
        &self,
        address: &str,
        has_session: bool,
        now: Duration,
    ) -> LoginEffects {
        let state = &mut *self.state.lock();
        let hash = address_hash(address);
        let has_moved = state.copies.address.is_some_and(|former| former != hash);
        if has_moved && state.copies.missed.contains_key(&hash) {
            self.begin(state, RefillCause::Return, now);
        } else if has_moved {
            self.begin(state, RefillCause::NewAddress, now);
        } else if !has_session {
            self.begin(state, RefillCause::LostSession, now);
        }

        if state.inbound_at.is_none() && state.cursor.is_some() {
            let is_enforced = state.copies.inbound == InboundValues::Enforced;
            if is_enforced && has_session {
                state.live_until = now + YIELD_FOR;
            }
            let waits = has_session || !is_enforced;
            state.inbound_at = Some(if waits { now + YIELD_FOR } else { now });
        }

        state.copies.address = Some(hash);
        let missed = state
            .copies
            .missed
            .entry(hash)
            .or_insert(Some(BTreeSet::new()));
        LoginEffects {
            has_moved,
            lacks_deletions: missed.is_none(),
        }
    }

    /// Begins a refill, because a connection test has found that the remote has no session of the
    /// link.
    pub(crate) fn note_lost_session(&self, now: Duration) {
        self.begin(&mut self.state.lock(), RefillCause::LostSession, now);
    }

    pub(crate) fn was_last_login(&self, address: &str) -> bool {
        self.state.lock().copies.address == Some(address_hash(address))
    }

    /// Begins a refill for all filters, unless the link has never been connected.
    fn begin(&self, state: &mut RefillState, cause: RefillCause, now: Duration) {
        if state.copies.address.is_none() || self.filters.is_empty() {
            return;
        }
        state.copies.filters.clear();
        state.pass += 1;
        state.yields =
            cause == RefillCause::LostSession && (state.yields || state.cursor.is_none());
        state.copies.inbound = match cause {
            _ if !self.is_two_way || !self.keeps_retain => InboundValues::Omitted,
            RefillCause::LostSession => state.copies.inbound.max(InboundValues::Offered),
            RefillCause::NewAddress => InboundValues::Offered,
            RefillCause::Return => InboundValues::Enforced,
        };
        state.live_until = Duration::ZERO;
        state.replaced.clear();
        state.inbound_at = None;
        let waits = state.yields && self.is_two_way;
        state.cursor = Some(RefillCursor {
            not_before: if waits { now + YIELD_FOR } else { now },
            ..RefillCursor::default()
        });
    }

    /// The time before which the link must not subscribe.
    pub(crate) fn live_until(&self) -> Duration {
        self.state.lock().live_until
    }

    /// Records that the remote has acknowledged or sent a retained message that [may
    /// delete](may_delete) the value of a local topic. Returns whether the checkpoint has changed.
    pub(crate) fn note_deletion(&self, name: &str) -> bool {
        self.keeps_retain && self.state.lock().note_deletion(name)
    }

    /// Leaves a topic out of the refill, because the remote's retained message is going to replace
    /// the site's. `had_value` is true if the refill could have sent a message of this topic.
    pub(crate) fn note_replaced(&self, name: &str, had_value: bool, now: Duration) {
        let state = &mut *self.state.lock();
        if state.cursor.is_none() {
            return;
        }
        let is_first = state.replaced.insert(fold(0, name.as_bytes()));
        // Further copies may be in flight. Each of the site's topics prolongs the wait only once.
        if is_first && had_value && state.copies.inbound == InboundValues::Offered {
            state.inbound_at = state.inbound_at.map(|at| at.max(now + YIELD_FOR));
        }
    }

    /// Returns the state of the remote for the checkpoint.
    pub(crate) fn copies(&self, outbox: &Outbox) -> RemoteCopies {
        let state = &mut *self.state.lock();
        if outbox.refilled() == state.pass {
            state.copies.filters = self.filters.iter().map(|(_, hash)| *hash).collect();
            state.copies.inbound = InboundValues::Omitted;
            if let Some(address) = state.copies.address {
                state.copies.missed.insert(address, Some(BTreeSet::new()));
                state.count_missed();
            }
        }
        state.copies.clone()
    }

    /// Whether the refill is going to replace the remote's retained message of a local topic with the site's.
    /// `is_inbound` is true if the site's message came in by the link.
    pub(crate) fn insists_on(&self, name: &str, is_inbound: bool, now: Duration) -> bool {
        let state = self.state.lock();
        let insists = if is_inbound {
            state.copies.inbound == InboundValues::Enforced && now >= state.live_until
        } else {
            !state.yields
        };
        insists && self.owes(&state, name, is_inbound)
    }

    /// Whether the refill is going to delete the remote's retained message of a local topic that has none here.
    pub(crate) fn insists_on_deletion(&self, name: &str, now: Duration) -> bool {
        let state = self.state.lock();
        state.cursor.is_some()
            && now >= state.live_until
            && state
                .missed_here()
                .is_some_and(|topics| topics.contains(name))
            && !state.replaced.contains(&fold(0, name.as_bytes()))
    }

    /// Whether the refill has yet to put the retained message of a local topic into the outbox.
    fn owes(&self, state: &RefillState, name: &str, is_inbound: bool) -> bool {
        let is_ahead = |cursor: &RefillCursor| {
            if cursor.is_inbound != is_inbound {
                return is_inbound;
            }
            cursor.after.as_deref().is_none_or(|after| after < name)
        };
        let mut missing = self.filters.iter();
        state.cursor.as_ref().is_some_and(is_ahead)
            && !state.replaced.contains(&fold(0, name.as_bytes()))
            && missing.any(|(filter, hash)| {
                !state.copies.filters.contains(hash) && topic::matches(filter, name)
            })
    }

    /// Returns the earliest time for the next page. `None` if no refill is running, or the refill
    /// waits for a login.
    pub(crate) fn due_at(&self) -> Option<Duration> {
        let state = self.state.lock();
        let cursor = state.cursor.as_ref()?;
        if cursor.is_inbound {
            return Some(state.inbound_at?.max(cursor.not_before));
        }
        Some(cursor.not_before)
    }

    /// Reads the next page into the outbox. `positions` has the next offset that the link reads of each partition,
    /// sorted, and the link reads nothing meanwhile. Returns the number of deletions that cannot be sent, because
    /// no Kafka topic holds their MQTT topics any more.
    pub(crate) async fn read_page(
        &self,
        selection: &Selection,
        positions: &[(PartitionId, Offset)],
        outbox: &Outbox,
    ) -> usize {
        let (pass, cursor, inbound) = {
            let state = self.state.lock();
            (state.pass, state.cursor.clone(), state.copies.inbound)
        };
        let Some((view, cursor)) = selection.view.as_ref().zip(cursor) else {
            return 0;
        };
        let is_last_round = cursor.is_inbound || inbound == InboundValues::Omitted;

        // An index that lags behind the positions would give an older value than the link has sent.
        let partitions: Vec<_> = positions.iter().map(|(id, _)| *id).collect();
        let read = async {
            view.knows_retained(partitions.clone())
                .await
                .then_some(())?;
            let (page, inbound) = view.retained_and_inbound(cursor.after.clone()).await?;
            let mut missed = Vec::new();
            if page.next.is_none() && is_last_round {
                let state = self.state.lock();
                let topics = state.missed_here().into_iter().flatten();
                missed.extend(topics.filter(|name| selection.sends(name)).cloned());
            }
            Some((page, inbound, deletions_of(selection, view, missed).await?))
        };
        let read = read.await;

        let image = selection.node.image();
        let state = &mut *self.state.lock();
        if state.pass != pass {
            return 0;
        }
        let Some((page, inbound, deletions)) = read else {
            state.cursor = Some(RefillCursor {
                not_before: selection.node.env().now() + UNKNOWN_PAUSE,
                ..cursor
            });
            return 0;
        };

        let mut messages = Vec::new();
        let mut unsendable = 0;
        for record in page.records {
            let place = partitions.binary_search(&record.partition);
            let is_read = place.is_ok_and(|place| record.offset < positions[place].1);
            if is_read && self.owes(state, &record.message.topic, false) {
                messages.extend(source_of(&image, &record).zip(Some(record.message)));
            }
        }
        for record in inbound {
            let is_followed = partitions.binary_search(&record.partition).is_ok();
            if cursor.is_inbound && is_followed && self.owes(state, &record.message.topic, true) {
                let message = unmarked(selection, &record.message);
                messages.extend(source_of(&image, &record).zip(Some(message)));
            }
        }
        for (source, message) in deletions {
            if !state.replaced.contains(&fold(0, message.topic.as_bytes())) {
                unsendable += usize::from(source.is_none());
                messages.extend(source.zip(Some(message)));
            }
        }

        let item = |(source, message)| Item::Retained(source, message, Progress::None);
        let mut items: Vec<_> = messages.into_iter().map(item).collect();
        state.cursor = match page.next {
            Some(after) => Some(RefillCursor {
                after: Some(after),
                ..cursor
            }),
            None => (!is_last_round).then(|| RefillCursor {
                is_inbound: true,
                ..RefillCursor::default()
            }),
        };
        if state.cursor.is_none() {
            state.replaced.clear();
            items.push(Item::Reached(Progress::Refilled(pass)));
        }

        outbox.push(items);
        unsendable
    }
}
