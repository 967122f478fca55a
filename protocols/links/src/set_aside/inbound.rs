//! The inbound messages that this cluster has rejected, unless the link blocks at them.
//!
//! A rejected message must not hold up the other topics, and the remote forgets it once the link has
//! moved on. So the transport writes it to `__link_set_aside` first, and likewise the later messages
//! of its order key, unless it is unfit. A retry offers them to the local topics again.
//!
//! The transport and a retry exclude each other. A retry therefore empties an order key before the
//! next live message of that key is looked at, and no live message overtakes a set-aside one.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use mainstem_admin_types::links::SetAsideTopic;
use mainstem_broker::LinkNode;
use mainstem_metadata::links::Link;
use mainstem_record::Offset;
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};

use super::{
    RETRY_PAUSE, VALUE_BYTES_MAX,
    inbound_records::{self, Inbound, InboundBody},
    index::{Index, OVERHEAD_BYTES, Stored},
    records::{FIRST_INBOUND_NUMBER, Key},
    store::Store,
};
use crate::{
    failure::Failure,
    kafka,
    metrics::{Counters, Skip},
    mqtt,
    outbox::FOLLOWS_REJECTED,
    ownership::Ownership,
    running::Running,
    spec::{self, Kind, OnReject},
};

/// The bytes of one append. A single message may exceed the bound.
const APPEND_BYTES_MAX: usize = 1 << 20;

pub(crate) struct InboundSetAside {
    node: LinkNode,
    store: Store,
    link: Arc<Link>,
    ownership: Arc<Ownership>,
    counters: Counters,
    index: Mutex<Index>,
    /// False if `index` may differ from the store, because a write has failed or was cancelled.
    /// A task holds this lock while it stores inbound messages or changes the store.
    is_index_current: tokio::sync::Mutex<bool>,
    /// Wakes the task that runs retries.
    retry_work: Notify,
}

/// The exclusive right to store inbound messages, and to set them aside.
pub(crate) struct InboundWriter<'a> {
    set_aside: &'a InboundSetAside,
    is_index_current: MutexGuard<'a, bool>,
    /// The messages that the next [`InboundWriter::flush`] writes.
    pending: Vec<PendingMessage>,
    /// The order keys of the pending messages that are not unfit.
    pending_keys: BTreeSet<String>,
    /// The size of those messages and of the unfit ones, including [`OVERHEAD_BYTES`].
    pending_held_bytes: usize,
    pending_unfit_bytes: usize,
}

struct PendingMessage {
    order_key: String,
    reason: String,
    value: Bytes,
    is_unfit: bool,
}

/// The reason for which a rejected message blocks the link instead of being set aside.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NotSetAside {
    /// The link has `--on-reject block`.
    Blocks,
    TooLarge,
    NoRoom,
}

/// The outcome of offering set-aside messages to the local topics again.
pub(crate) struct StoredAgain {
    /// The number of leading messages that are durable or have expired.
    pub(crate) count: usize,
    /// The rejection of the next message, if it is rejected.
    pub(crate) rejection: Option<RejectedAgain>,
}

pub(crate) struct RejectedAgain {
    pub(crate) reason: String,
    /// `None` unless the message is too large or invalid.
    pub(crate) flaw: Option<Skip>,
}

impl NotSetAside {
    /// Completes the reason of a rejection for the operator.
    pub(crate) fn explain(self, reason: &str) -> String {
        let obstacle = match self {
            Self::Blocks => return reason.to_owned(),
            Self::TooLarge => "it is too large to be set aside",
            Self::NoRoom => {
                "it cannot be set aside within mainstem.link.set.aside.max.bytes; make room with \
                 `link retry` or `link skip --topic`"
            }
        };
        format!("{reason}; {obstacle}")
    }
}

// === impl InboundSetAside ===

impl InboundSetAside {
    pub(super) fn new(
        node: &LinkNode,
        name: &str,
        link: Arc<Link>,
        ownership: Arc<Ownership>,
        counters: Counters,
    ) -> Self {
        Self {
            node: node.clone(),
            store: Store::new(node, name),
            link,
            ownership,
            counters,
            index: Mutex::default(),
            is_index_current: tokio::sync::Mutex::new(false),
            retry_work: Notify::new(),
        }
    }

    /// Returns the number of set-aside messages, and the first topics.
    pub(super) fn summary(&self) -> (u64, Vec<SetAsideTopic>) {
        let index = self.index.lock();
        (index.count, index.topics())
    }

    /// The bytes of the unfit messages, or of the held ones.
    pub(super) fn bytes(&self, is_unfit: bool) -> usize {
        self.index.lock().bytes(is_unfit)
    }

    /// The reason of the last rejection of a held order key.
    pub(crate) fn reason_to_hold(&self, order_key: &str) -> Option<String> {
        self.index.lock().reason_to_hold(order_key)
    }

    fn key(&self, number: u64) -> Key {
        let link_id = self.link.id;
        Key { link_id, number }
    }

    /// Waits for the other writer, and loads the index if necessary.
    pub(crate) async fn writer(&self) -> Result<InboundWriter<'_>, Failure> {
        let mut is_index_current = self.is_index_current.lock().await;
        if !*is_index_current {
            Box::pin(self.load()).await?;
            *is_index_current = true;
        }

        Ok(InboundWriter {
            set_aside: self,
            is_index_current,
            pending: Vec::new(),
            pending_keys: BTreeSet::new(),
            pending_held_bytes: 0,
            pending_unfit_bytes: 0,
        })
    }

    async fn load(&self) -> Result<(), Failure> {
        let spec = &self.link.spec;
        let may_have_any =
            (spec::may_set_aside(spec) && !spec.inbound.is_empty()) || self.link.revision > 0;
        if !may_have_any || !self.store.exists() {
            return Ok(());
        }

        // The appends that are still in flight are stored before this tombstone, or never.
        let guard = self.ownership.guard()?;
        self.store.delete(&guard, &[self.key(0)]).await?;

        let found = self.store.read_all(|key, offset, value| {
            let (message, reason) = inbound_records::decode(value)?;
            let stored = Stored {
                number: key.number,
                offset,
                bytes: value.len() + OVERHEAD_BYTES,
                is_unfit: message.is_unfit,
            };
            Some((message.order_key, reason.to_owned(), stored))
        });
        let mut index = Index::default();
        let mut corrupt = Vec::new();
        for (key, message) in found.await? {
            if key.link_id != self.link.id || !key.is_inbound() {
                continue;
            }
            match message {
                Some((order_key, reason, stored)) => index.load(&order_key, &reason, stored),
                None => {
                    self.counters.skip(Skip::Corrupt, 1, &"a set-aside message");
                    corrupt.push(key);
                }
            }
        }
        self.store.delete(&guard, &corrupt).await?;

        let mut current = self.index.lock();
        index.resume_retries(&mut current);
        *current = index;
        self.retry_work.notify_one();
        Ok(())
    }

    /// Runs retries forever.
    pub(crate) async fn run(&self, link: &Running) {
        loop {
            self.retry_work.notified().await;
            while let Err(Failure { reason, .. }) = Box::pin(self.run_retries(link)).await {
                tracing::debug!(link = %link.name, %reason, "failed to store set-aside messages; retrying");
                self.node.env().sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn run_retries(&self, link: &Running) -> Result<(), Failure> {
        let mut writer = self.writer().await?;
        loop {
            let Some((order_key, first)) = self.index.lock().first_retried() else {
                return Ok(());
            };

            let page = self.read_retried(first.offset).await?;
            if page
                .first()
                .is_none_or(|(number, _)| *number != first.number)
            {
                self.counters.skip(Skip::Corrupt, 1, &"a set-aside message");
                writer.delete(&[(order_key, first.number)]).await?;
                continue;
            }
            writer.store_again(link, page).await?;
        }
    }

    /// Returns the retried messages of one read, each with its number.
    async fn read_retried(&self, from: Offset) -> Result<Vec<(u64, Inbound)>, Failure> {
        let mut page = Vec::new();
        let mut visit = |key: Key, offset: Offset, value: Option<&[u8]>| {
            if key.link_id == self.link.id
                && let Some((message, _)) = value.and_then(inbound_records::decode)
                && self
                    .index
                    .lock()
                    .is_retried(&message.order_key, key.number, offset)
            {
                page.push((key.number, message));
            }
        };

        if self.store.read(from, &mut visit).await? == Some(from) {
            return Err(Failure::retry("the set-aside messages cannot be read yet"));
        }
        Ok(page)
    }

    /// Starts storing the messages of one order key, or of all keys. Returns the number of messages.
    pub(super) fn retry(&self, order_key: Option<&str>) -> usize {
        let count = self.index.lock().retry(order_key);
        self.retry_work.notify_one();
        count
    }

    /// Like [`Self::retry`], without the unfit messages.
    pub(super) fn retry_held(&self, order_key: Option<&str>) {
        if self.index.lock().retry_held(order_key) > 0 {
            self.retry_work.notify_one();
        }
    }

    /// Deletes the first `count` messages of an order key, and retries the others. Returns the
    /// number of deleted messages.
    pub(super) async fn discard(&self, order_key: &str, count: usize) -> Result<usize, Failure> {
        if self.index.lock().first_numbers(order_key, count).is_empty() {
            return Ok(0);
        }

        let mut writer = self.writer().await?;
        let numbers = self.index.lock().first_numbers(order_key, count);
        let messages: Vec<_> = numbers
            .into_iter()
            .map(|number| (order_key.to_owned(), number))
            .collect();
        writer.delete(&messages).await?;

        if !messages.is_empty() {
            let name = format!("the set-aside inbound messages of {order_key}");
            self.counters
                .skip(Skip::Operator, messages.len() as u64, &name);
            self.retry_held(Some(order_key));
        }
        Ok(messages.len())
    }
}

// === impl InboundWriter ===

impl InboundWriter<'_> {
    /// Whether any order key is held.
    pub(crate) fn holds_any(&self) -> bool {
        !self.pending_keys.is_empty() || self.set_aside.index.lock().holds_any()
    }

    /// Whether the messages of an order key have to follow earlier ones that are set aside.
    pub(crate) fn holds(&self, order_key: &str) -> bool {
        self.pending_keys.contains(order_key) || self.set_aside.index.lock().holds(order_key)
    }

    /// The size of the held messages that the next flush writes.
    pub(crate) fn pending_held_bytes(&self) -> usize {
        self.pending_held_bytes
    }

    /// Whether the transport should flush before it adds another message.
    pub(crate) fn is_full(&self) -> bool {
        self.pending_held_bytes + self.pending_unfit_bytes >= APPEND_BYTES_MAX
    }

    /// Adds a message to those that the next flush sets aside. `reason` is [`FOLLOWS_REJECTED`] for
    /// a message that is not rejected itself.
    pub(crate) fn push(
        &mut self,
        link: &Running,
        message: Inbound,
        reason: &str,
    ) -> Result<(), NotSetAside> {
        let set_aside = self.set_aside;
        if link.on_reject() == OnReject::Block && !self.holds(&message.order_key) {
            return Err(NotSetAside::Blocks);
        }

        let value = inbound_records::encode(&message, reason);
        if value.len() > VALUE_BYTES_MAX {
            return Err(NotSetAside::TooLarge);
        }

        let is_unfit = message.is_unfit;
        let pending_bytes = if is_unfit {
            &mut self.pending_unfit_bytes
        } else {
            &mut self.pending_held_bytes
        };
        let needed = *pending_bytes + value.len() + OVERHEAD_BYTES;
        if link.set_aside.bytes(is_unfit) + needed
            > set_aside.node.config().link.set_aside_bytes_max
        {
            return Err(NotSetAside::NoRoom);
        }

        *pending_bytes = needed;
        if !is_unfit {
            self.pending_keys.insert(message.order_key.clone());
        }
        self.pending.push(PendingMessage {
            order_key: message.order_key,
            reason: reason.to_owned(),
            value,
            is_unfit,
        });
        Ok(())
    }

    /// Writes the pending messages, and waits until they are durable.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        self.flush_first(usize::MAX).await
    }

    /// Like [`InboundWriter::flush`], but forgets the pending messages after the first `count`.
    pub(crate) async fn flush_first(&mut self, count: usize) -> Result<(), Failure> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.truncate(count);
        self.pending_keys.clear();
        self.pending_held_bytes = 0;
        self.pending_unfit_bytes = 0;

        let mut bytes = 0;
        let mut start = 0;
        for (place, message) in pending.iter().enumerate() {
            let size = message.value.len() + OVERHEAD_BYTES;
            if place > start && bytes + size > APPEND_BYTES_MAX {
                Box::pin(self.append(&pending[start..place])).await?;
                (start, bytes) = (place, 0);
            }
            bytes += size;
        }
        if start < pending.len() {
            Box::pin(self.append(&pending[start..])).await?;
        }
        Ok(())
    }

    async fn append(&mut self, messages: &[PendingMessage]) -> Result<(), Failure> {
        let set_aside = self.set_aside;
        let first_number = FIRST_INBOUND_NUMBER.max(set_aside.index.lock().last_number + 1);
        let values: Vec<_> = (first_number..)
            .zip(messages)
            .map(|(number, message)| (set_aside.key(number), Some(message.value.clone())))
            .collect();

        let guard = set_aside.ownership.guard()?;
        *self.is_index_current = false;
        let first_offset = set_aside.store.append(&guard, values.into_iter()).await?;
        *self.is_index_current = true;

        let mut index = set_aside.index.lock();
        for (place, (number, message)) in (0..).zip((first_number..).zip(messages)) {
            let PendingMessage {
                order_key,
                reason,
                value,
                is_unfit,
            } = message;
            if reason != FOLLOWS_REJECTED && index.last_number_of(order_key, *is_unfit).is_none() {
                let name = format!("the inbound message to {order_key}");
                set_aside.counters.set_aside(&name, reason);
            }
            let stored = Stored {
                number,
                offset: first_offset.plus(place),
                bytes: value.len() + OVERHEAD_BYTES,
                is_unfit: *is_unfit,
            };
            index.add(order_key, reason, stored);
        }
        Ok(())
    }

    /// Deletes messages, each given by its order key and its number.
    async fn delete(&mut self, messages: &[(String, u64)]) -> Result<(), Failure> {
        let set_aside = self.set_aside;
        let keys: Vec<_> = messages
            .iter()
            .map(|(_, number)| set_aside.key(*number))
            .collect();

        let guard = set_aside.ownership.guard()?;
        *self.is_index_current = false;
        set_aside.store.delete(&guard, &keys).await?;
        *self.is_index_current = true;

        let mut index = set_aside.index.lock();
        for (order_key, number) in messages {
            index.remove(order_key, *number);
        }
        index.end_drained_retries();
        Ok(())
    }

    /// Stores a page of retried messages in the local topics, and deletes them here. A rejection
    /// ends the retry of the message's order key.
    async fn store_again(
        &mut self,
        link: &Running,
        mut page: Vec<(u64, Inbound)>,
    ) -> Result<(), Failure> {
        for (number, message) in page.iter_mut().filter(|(_, message)| message.is_unfit) {
            let index = &self.set_aside.index;
            let is_last = index.lock().last_number_of(&message.order_key, true) == Some(*number);
            match &mut message.body {
                InboundBody::Message(message) => {
                    Box::pin(mqtt::keep_newer_value(link, message, is_last)).await?;
                }
                InboundBody::Record(record) => {
                    let key = BTreeSet::from([message.order_key.clone()]);
                    record.is_resent = !is_last || link.outbox.unreplaced(key).is_empty();
                }
                InboundBody::Malformed(_) => {}
            }
        }

        while !page.is_empty() {
            let bodies: Vec<_> = page.iter().map(|(_, message)| &message.body).collect();
            let StoredAgain { count, rejection } = match Kind::of(&link.link.spec) {
                Kind::Mqtt => Box::pin(mqtt::store_again(link, &bodies)).await?,
                Kind::Kafka => Box::pin(kafka::store_again(link, &bodies)).await?,
            };

            let stored: Vec<_> = page
                .drain(..count)
                .map(|(number, message)| (message.order_key, number))
                .collect();
            self.delete(&stored).await?;

            if let Some(rejection) = rejection
                && !page.is_empty()
            {
                Box::pin(self.reject_first(link, &mut page, rejection)).await?;
            }
        }
        Ok(())
    }

    /// Takes the first message out of a retried `page`, with the messages that it still holds.
    async fn reject_first(
        &mut self,
        link: &Running,
        page: &mut Vec<(u64, Inbound)>,
        RejectedAgain { reason, flaw }: RejectedAgain,
    ) -> Result<(), Failure> {
        let (number, mut rejected) = page.remove(0);
        let order_key = rejected.order_key.clone();

        // A held message that turns out to be unfit is stored anew, and no longer holds the others.
        if let Some(flaw) = flaw
            && !rejected.is_unfit
            && link.on_reject() == OnReject::Continue
        {
            rejected.is_unfit = true;
            if self.push(link, rejected, &reason).is_err() {
                link.skipped(flaw, 1, &format!("the inbound message to {order_key}"));
            }
            self.flush().await?;
            return self.delete(&[(order_key, number)]).await;
        }

        let index = &self.set_aside.index;
        index.lock().reject(&order_key, number, &reason);
        if !rejected.is_unfit {
            page.retain(|(_, message)| message.is_unfit || message.order_key != order_key);
        }
        Ok(())
    }
}
