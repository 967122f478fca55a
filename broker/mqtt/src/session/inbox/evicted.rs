//! Queue entries whose messages are evicted from memory.
//!
//! A client that does not read must not hold the node's memory. The client must still get the same
//! messages when it reads again, even if the subscriptions have changed by then. So the client's
//! entries become 16-byte references to the records, and the messages are read again by offset.
//!
//! The queue accepts nothing new until then. A record that retention or compaction has removed
//! meanwhile is counted as dropped. `$SYS` messages, retained messages and those of shared
//! subscriptions are not evicted.

use std::{collections::VecDeque, sync::Arc};

use mainstem_broker_mapping::{Message, QoS};
use mainstem_record::{Offset, PartitionId};

use super::delivery::{Delivery, Origin, Token};
use crate::types::SubscriptionIds;

/// The entries of a session's delivery queue whose messages were dropped from memory, in order.
/// Only references to the log's records remain.
#[derive(Debug, Default)]
pub(super) struct EvictedMessages {
    /// For each evicted message, the record's offset and the index of the shared delivery settings
    /// in `grants`.
    references: VecDeque<(Offset, usize)>,
    grants: Vec<Grant>,
}

/// The partition and delivery settings (QoS, RETAIN, subscription ids) that many evicted queue
/// entries share.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Grant {
    partition: PartitionId,
    replay: Option<u64>,
    qos: QoS,
    retain: bool,
    subscription_ids: SubscriptionIds,
}

impl EvictedMessages {
    pub(super) fn is_empty(&self) -> bool {
        self.references.is_empty()
    }

    /// Returns the bytes of memory that the references take.
    pub(super) fn bytes(&self) -> usize {
        self.references.capacity() * size_of::<(Offset, usize)>()
            + self.grants.capacity() * size_of::<Grant>()
    }

    /// Stores references to the queued deliveries `entries`, ahead of the deliveries that were
    /// evicted before.
    pub(super) fn prepend<'a>(&mut self, entries: impl DoubleEndedIterator<Item = &'a Delivery>) {
        for entry in entries.rev() {
            let grant = Grant {
                partition: entry.token.partition,
                replay: entry.token.replay(),
                qos: entry.qos,
                retain: entry.retain,
                subscription_ids: entry.subscription_ids.clone(),
            };
            let known = self.grants.iter().rposition(|known| *known == grant);
            let index = known.unwrap_or_else(|| {
                self.grants.push(grant);
                self.grants.len() - 1
            });
            self.references.push_front((entry.token.offset, index));
        }
        self.references.shrink_to_fit();
    }

    /// The partition, offset and QoS of each queued message that was evicted from memory, in order.
    pub(super) fn records(&self) -> impl Iterator<Item = ((PartitionId, Offset), QoS)> {
        self.references.iter().map(|(offset, index)| {
            let grant = &self.grants[*index];
            ((grant.partition, *offset), grant.qos)
        })
    }

    /// Removes the first evicted queue entry if it refers to `record`. Returns a function that
    /// rebuilds the delivery from the message, once that is read again.
    pub(super) fn pop(
        &mut self,
        record: (PartitionId, Offset),
    ) -> Option<impl FnOnce(Arc<Message>) -> Delivery + use<>> {
        self.records()
            .next()
            .filter(|(first, _)| *first == record)?;
        let (offset, index) = self.references.pop_front()?;
        let grant = self.grants[index].clone();
        Some(move |message| Delivery {
            message,
            qos: grant.qos,
            retain: grant.retain,
            subscription_ids: grant.subscription_ids,
            token: Token {
                origin: grant.replay.map_or(Origin::OwnFollower, Origin::Replay),
                partition: grant.partition,
                offset,
            },
            duplicate: false,
            charge: None,
        })
    }

    /// Removes the evicted queue entries of the partitions for which `keep` returns false.
    pub(super) fn retain_partitions(&mut self, keep: impl Fn(PartitionId) -> bool) {
        let grants = &self.grants;
        self.references
            .retain(|(_, index)| keep(grants[*index].partition));
    }
}
