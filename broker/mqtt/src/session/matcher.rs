//! Matches records against the subscriptions of one stream, for a session that reads the log itself.

use std::{collections::HashSet, ops::ControlFlow, sync::Arc};

use mainstem_broker_follower::ReadRequest;
use mainstem_log::Chunk;
use mainstem_record::PartitionId;

use super::{
    State, Subscription,
    changes::SUBSCRIPTIONS_MIN,
    inbox::{MatchedRange, StreamId},
    unread::Unread,
};
use crate::{
    Delivery,
    delivery::{Deliverer, Payloads, ReadFilters, Scanned, scan_below},
    limits::CATCH_UP_READ_BYTES,
    trie::{Scratch, Trie},
};

/// A copy of the plain subscriptions of a session, or of one of its replays.
#[derive(Debug, Default)]
pub(crate) struct Matcher {
    /// The version of the session's subscriptions that it has.
    version: Option<u64>,
    trie: Trie<Arc<Subscription>>,
    pub(super) filters: ReadFilters,
    pub(super) unread: Unread,
    /// The subscription of its stream, if that is a replay.
    pub(super) replay: Option<Arc<Subscription>>,
    /// The partitions in which the start time of that replay has been looked up.
    pub(super) sought: HashSet<PartitionId>,
}

impl Matcher {
    /// Whether it has the session's present subscriptions.
    pub(super) fn is_current(&self, state: &State) -> bool {
        self.version == Some(state.subscriptions_version)
    }

    /// Whether it has so few filters that it need not be kept between two times of being behind.
    pub(super) fn is_cheap_to_rebuild(&self) -> bool {
        self.trie.len() < SUBSCRIPTIONS_MIN
    }

    /// Takes over the present subscriptions of a stream, if they have changed.
    pub(super) fn refresh(&mut self, state: &State, stream: StreamId) {
        if self.is_current(state) {
            return;
        }
        let known = self.version.replace(state.subscriptions_version);
        let is_own =
            |one: &&Arc<Subscription>| one.group.is_none() && one.replay_number() == stream;
        let replays = state.inbox.replay_filters();
        let mut replays = replays.filter_map(|filter| state.subscriptions.get(filter));
        self.replay = replays.find(is_own).cloned();
        let plain = stream.is_none().then(|| state.subscriptions.values());
        let own = plain
            .into_iter()
            .flatten()
            .filter(is_own)
            .chain(&self.replay);
        let filters = own.clone().flat_map(|subscription| subscription.filters());
        self.filters = ReadFilters::new(filters.map(|filter| &**filter));
        self.unread = Unread::default();
        // The trie keeps a subscription alive, so no other has its address.
        let id = |subscription: &Arc<Subscription>| Arc::as_ptr(subscription).addr() as u64;
        let insert = |trie: &mut Trie<_>, added: &Arc<Subscription>| {
            for filter in added.filters() {
                trie.insert(filter, id(added), added.clone());
            }
        };
        let Some(changes) = known.and_then(|version| state.changes_since(version)) else {
            self.trie = Trie::default();
            return own.for_each(|subscription| insert(&mut self.trie, subscription));
        };
        for change in changes {
            if let Some(removed) = change.removed.as_ref().filter(is_own) {
                for filter in removed.filters() {
                    self.trie.remove(filter, id(removed));
                }
            }
            if let Some(added) = change.added.as_ref().filter(is_own) {
                insert(&mut self.trie, added);
            }
        }
    }

    /// The messages of `chunk` for a client, up to `room` that have not expired. `None` if the topic is deleted.
    pub(super) fn match_chunk(
        &self,
        deliverer: &Deliverer,
        client_id: &str,
        request: &ReadRequest,
        chunk: &Chunk,
        mut room: usize,
    ) -> Option<MatchedRange> {
        let partition = request.partition;
        let image = deliverer.core.image();
        let how = deliverer.scan_in(&image, partition)?;
        let now_ms = deliverer.core.env.wall_ms();
        let mut scratch = Scratch::default();
        let mut payloads = Payloads::default();
        let mut deliver = |scanned: &Scanned<'_>| {
            let mut found: Option<Delivery> = None;
            self.for_each(
                client_id,
                partition,
                scanned,
                &mut scratch,
                |subscription| {
                    if let Some(delivery) = &mut found {
                        return subscription.merge_into(delivery);
                    }
                    let message = Arc::new(scanned.message_in(&mut payloads, client_id));
                    found = Some(subscription.delivery(message, partition, scanned.offset));
                },
            );
            found
        };
        let mut deliveries = Vec::new();
        let mut end = chunk.next;
        let prefix = self.trie.common_prefix();
        let start = (request.from, prefix.as_str());
        scan_below(&how, chunk, start, &mut String::new(), |scanned| {
            if room == 0 || scanned.unpacked >= CATCH_UP_READ_BYTES {
                end = scanned.offset;
                return ControlFlow::Break(());
            }
            let found = deliver(scanned).or_else(|| deliver(&scanned.named(&scanned.alias()?)));
            if let Some(delivery) = found {
                room -= usize::from(!delivery.message.is_expired(now_ms));
                deliveries.push(delivery);
            }
            ControlFlow::Continue(())
        });
        Some(MatchedRange {
            partition,
            range: request.from..end,
            deliveries,
        })
    }

    /// Gives `visit` each subscription by which a client gets a record.
    #[inline]
    pub(super) fn for_each(
        &self,
        client_id: &str,
        partition: PartitionId,
        scanned: &Scanned<'_>,
        scratch: &mut Scratch,
        mut visit: impl FnMut(&Subscription),
    ) {
        self.trie
            .for_each_match(scanned.topic, scratch, |subscription| {
                if subscription.includes(client_id, partition, scanned) {
                    visit(subscription);
                }
            });
    }
}
