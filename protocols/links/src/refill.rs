//! The retained messages that an MQTT link sends besides the log.
//!
//! A new link first sends those from before its start. Later it sends them again for a filter that `alter` has
//! added, and for all filters when the remote has lost its session or has another address. Such a refill leaves
//! out a message whose record the link has not read yet, since that comes with the log, in its order.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker::{Image, LinkView, RetainedRecord};
use mainstem_broker_mapping::topic;
use mainstem_record::{Offset, PartitionId, murmur2};
use parking_lot::Mutex;

use crate::{
    LinkSpec,
    checkpoint::{RemoteCopies, RetainedSent},
    feeds::RETRY_PAUSE,
    outbox::{Item, Outbox, Progress, Source},
    selection::Selection,
    spec::is_two_way,
};

/// The pause of a refill while the retained messages are not known. The log is read meanwhile.
const UNKNOWN_PAUSE: Duration = Duration::from_secs(5);

/// How long the remote has to send its own retained messages of two-way topics, after a loss of the session.
const YIELD_FOR: Duration = Duration::from_secs(3);

/// Why all retained messages are sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The remote has had them. One that it still has is the same, or newer.
    LostSession,
    NewAddress,
}

/// Decides which retained messages the remote lacks, and reads them page by page.
pub(crate) struct Refill {
    /// The link's local filters, each with its hash in [`RemoteCopies::filters`].
    filters: Vec<(Arc<str>, u32)>,
    is_two_way: bool,
    state: Mutex<State>,
}

struct State {
    copies: RemoteCopies,
    /// Counts the passes over the retained messages. Only the last one counts.
    pass: u64,
    /// `None` once all of the last pass is in the outbox.
    cursor: Option<Cursor>,
    /// Whether the remote's retained messages win over those of the last pass.
    yields: bool,
}

#[derive(Clone, Default)]
struct Cursor {
    /// The last topic of the previous page.
    after: Option<Arc<str>>,
    not_before: Duration,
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
    let (core, Some(view)) = (&selection.core, &selection.view) else {
        return;
    };
    let mut after = match outbox.sent().retained {
        RetainedSent::Nothing => None,
        RetainedSent::Through(topic) => Some(topic),
        RetainedSent::All => return,
    };
    let partitions: Vec<_> = starts.iter().map(|(id, _)| *id).collect();
    while !partitions.is_empty() && !view.knows_retained(partitions.clone()).await {
        core.env.sleep(RETRY_PAUSE).await;
    }
    let mut is_left = !partitions.is_empty();
    while is_left {
        refresh();
        if core.env.timeout(RETRY_PAUSE, outbox.room()).await.is_err() {
            continue;
        }
        let Some(page) = view.retained(after.clone()).await else {
            core.env.sleep(RETRY_PAUSE).await;
            continue;
        };
        let image = core.image();
        let items = page.records.into_iter().filter_map(|record| {
            let place = partitions.binary_search(&record.partition).ok()?;
            let source = source_of(&image, &record).filter(|it| it.offset < starts[place].1)?;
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

impl Refill {
    /// Without `stored` copies, the remote is taken to have what the link has sent.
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
        let filters = view.map(LinkView::filters).unwrap_or_default().iter();
        let filters: Vec<_> = filters.map(|it| (it.clone(), hash(it))).collect();
        let all: BTreeSet<u32> = filters.iter().map(|(_, hash)| *hash).collect();
        let mut copies = stored.unwrap_or_else(|| RemoteCopies {
            address: None,
            filters: all.clone(),
        });
        copies.filters.retain(|hash| all.contains(hash));
        let state = State {
            cursor: (copies.filters != all).then(Cursor::default),
            pass: 1,
            yields: false,
            copies,
        };
        Self {
            filters,
            is_two_way: is_two_way(spec),
            state: Mutex::new(state),
        }
    }

    /// Notes a login at `address`. Returns whether the one before was at another address.
    pub(crate) fn note_login(&self, address: &str) -> bool {
        let hash = murmur2(address.as_bytes()).cast_unsigned();
        let former = self.state.lock().copies.address.replace(hash);
        former.is_some_and(|former| former != hash)
    }

    pub(crate) fn was_last_login(&self, address: &str) -> bool {
        self.state.lock().copies.address == Some(murmur2(address.as_bytes()).cast_unsigned())
    }

    /// Begins a refill for all filters, unless the link has never been connected.
    pub(crate) fn begin(&self, cause: Cause, now: Duration) {
        let mut state = self.state.lock();
        if state.copies.address.is_some() && !self.filters.is_empty() {
            state.copies.filters.clear();
            state.pass += 1;
            state.yields = cause == Cause::LostSession && (state.yields || state.cursor.is_none());
            let waits = state.yields && self.is_two_way;
            state.cursor = Some(Cursor {
                after: None,
                not_before: if waits { now + YIELD_FOR } else { now },
            });
        }
    }

    /// What the remote has by now, for the checkpoint.
    pub(crate) fn copies(&self, outbox: &Outbox) -> RemoteCopies {
        let mut state = self.state.lock();
        if outbox.refilled() == state.pass {
            state.copies.filters = self.filters.iter().map(|(_, hash)| *hash).collect();
        }
        state.copies.clone()
    }

    /// Whether the refill is going to replace the remote's retained message of a local topic.
    pub(crate) fn insists_on(&self, name: &str) -> bool {
        let yields = self.state.lock().yields;
        !yields && self.owes(name)
    }

    /// Whether the refill has yet to put the retained message of a local topic into the outbox.
    fn owes(&self, name: &str) -> bool {
        let state = self.state.lock();
        let is_ahead = |cursor: &Cursor| cursor.after.as_deref().is_none_or(|after| after < name);
        let mut missing = self.filters.iter();
        state.cursor.as_ref().is_some_and(is_ahead)
            && missing.any(|(filter, hash)| {
                !state.copies.filters.contains(hash) && topic::matches(filter, name)
            })
    }

    /// When the next page may be read; `None` without a refill.
    pub(crate) fn due_at(&self) -> Option<Duration> {
        let state = self.state.lock();
        state.cursor.as_ref().map(|cursor| cursor.not_before)
    }

    /// Reads the next page into the outbox. `positions` has the next offset that the link reads of each partition,
    /// sorted, and the link reads nothing meanwhile.
    pub(crate) async fn read_page(
        &self,
        selection: &Selection,
        positions: &[(PartitionId, Offset)],
        outbox: &Outbox,
    ) {
        let (pass, cursor) = {
            let state = self.state.lock();
            (state.pass, state.cursor.clone())
        };
        let Some((view, cursor)) = selection.view.as_ref().zip(cursor) else {
            return;
        };
        // An index that lags behind the positions would give an older value than the link has sent.
        let partitions: Vec<_> = positions.iter().map(|(id, _)| *id).collect();
        let mut page = None;
        if view.knows_retained(partitions.clone()).await {
            page = view.retained(cursor.after.clone()).await;
        }
        let image = selection.core.image();
        let records = page.as_mut().map(|page| std::mem::take(&mut page.records));
        let items = records.into_iter().flatten().filter_map(|record| {
            let place = partitions.binary_search(&record.partition).ok()?;
            let is_wanted = record.offset < positions[place].1 && self.owes(&record.message.topic);
            let source = source_of(&image, &record).filter(|_| is_wanted)?;
            Some(Item::Retained(source, record.message, Progress::None))
        });
        let mut items: Vec<_> = items.collect();
        let mut state = self.state.lock();
        if state.pass != pass {
            return;
        }
        state.cursor = match page {
            None => Some(Cursor {
                not_before: selection.core.env.now() + UNKNOWN_PAUSE,
                ..cursor
            }),
            Some(page) => page.next.map(|after| Cursor {
                after: Some(after),
                ..cursor
            }),
        };
        if state.cursor.is_none() {
            items.push(Item::Reached(Progress::Refilled(pass)));
        }
        outbox.push(items);
    }
}
