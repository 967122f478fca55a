//! Matches records against the subscriptions of one stream, for a session that reads the log itself.

use std::{collections::HashSet, ops::ControlFlow, sync::Arc};

use mainstem_broker_follower::ReadRequest;
use mainstem_broker_mqtt_base::scan::{Payloads, Scanned, scan_below};
use mainstem_log::Chunk;
use mainstem_record::PartitionId;

use super::{MatchedRange, budget::cost_of, delivery::Delivery, unread::Unread};
use crate::{
    delivery::{Deliverer, ReadFilters},
    limits::CATCH_UP_READ_BYTES,
    session::state::subscription::Subscription,
    trie::{Scratch, Trie},
};

/// The number of subscriptions below which a session's private filter trie is simply rebuilt after
/// a change, so that no log of subscription changes is kept.
pub(crate) const SUBSCRIPTIONS_MIN: usize = 64;

/// Matches log records for a session that is catching up, against a private copy of the session's
/// plain subscriptions or of one `$replay` subscription.
#[derive(Debug, Default)]
pub(crate) struct Matcher {
    /// The version of the session's subscriptions from which this private filter trie was built, to
    /// detect that the trie is outdated. `None` before the first build.
    pub(crate) version: Option<u64>,
    pub(crate) trie: Trie<Arc<Subscription>>,
    pub(crate) filters: ReadFilters,
    pub(crate) unread: Unread,
    /// The cost of the messages after which the present read ends.
    pub(crate) bytes_max: usize,
    /// The `$replay` subscription that this matcher serves. `None` for the session's plain
    /// subscriptions.
    pub(crate) replay: Option<Arc<Subscription>>,
    /// The partitions in which the start time of the `$replay` subscription has already been looked
    /// up in the time index.
    pub(crate) sought: HashSet<PartitionId>,
}

impl Matcher {
    /// Whether the session has so few filters that this copy of the subscriptions can be dropped
    /// while the session is caught up, and rebuilt when needed.
    pub(crate) fn is_cheap_to_rebuild(&self) -> bool {
        self.trie.len() < SUBSCRIPTIONS_MIN
    }

    /// Matches the records of `chunk` against the client's subscriptions, and returns the
    /// deliveries, stopping after `room` unexpired ones, or once those cost `bytes_max`. Returns
    /// `None` if the Kafka topic is deleted.
    pub(crate) fn match_chunk(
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
        let time = deliverer.core.env.timeline();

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
        let mut bytes = self.bytes_max;
        let prefix = self.trie.common_prefix();
        let start = (request.from, prefix.as_str());
        scan_below(&how, chunk, start, &mut String::new(), |scanned| {
            if room == 0 || bytes == 0 || scanned.unpacked >= CATCH_UP_READ_BYTES {
                end = scanned.offset;
                return ControlFlow::Break(());
            }

            let found = deliver(scanned).or_else(|| deliver(&scanned.named(&scanned.alias()?)));
            if let Some(delivery) = found {
                if !delivery.message.has_expired(&time) {
                    room -= 1;
                    bytes = bytes.saturating_sub(cost_of(&delivery.message));
                }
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

    /// Calls `visit` with each of the session's subscriptions that matches a log record and is
    /// entitled to it, given the subscription's start and No Local option.
    #[inline]
    pub(crate) fn for_each(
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
