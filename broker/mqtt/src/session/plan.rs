//! Collects the deliveries of one dispatcher round by session, so that each session is locked and
//! woken once per round.

use std::sync::Arc;

use mainstem_broker_follower::TailPosition;
use mainstem_metadata::Image;
use mainstem_record::PartitionId;
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use super::{
    inbox::delivery::Delivery,
    state::{SessionEntry, subscription::Subscription},
};
use crate::{
    delivery::{MatchedRecord, Wakeup},
    limits::ROUND_DELIVERIES,
    trie::Trie,
};

/// The maximum number of empty per-session delivery lists that a dispatcher keeps for reuse in the
/// next batch.
const SPARE_LISTS_MAX: usize = 64;

/// The index by topic filter of the subscriptions of this node's online MQTT sessions, except
/// shared subscriptions.
pub(crate) type SessionTrie = RwLock<Trie<Subscriber>>;

/// An entry of the node's subscription trie: a subscription, and the online session that holds it.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) entry: Arc<SessionEntry>,
    pub(crate) subscription: Arc<Subscription>,
}

/// The deliveries that a dispatcher collects from one batch of records, grouped by session and
/// `$replay` subscription, so that each session is locked and woken once.
#[derive(Default)]
pub(crate) struct SessionPlan {
    /// The index of each session's or replay's delivery list in `streams`, by the session's or
    /// replay's number. `None` if that subscriber is behind, and reads the log itself.
    places: FxHashMap<u64, Option<usize>>,
    streams: Vec<(Arc<SessionEntry>, Vec<Delivery>)>,
    spare: Vec<Vec<Delivery>>,
    /// The total number of deliveries that the dispatcher has collected for sessions in this batch.
    planned: usize,
}

impl SessionPlan {
    /// Adds a log record that matches a filter of `subscriber` to the session's deliveries in the
    /// dispatcher's current batch. A session with several matching subscriptions gets one copy.
    pub(crate) fn add(
        &mut self,
        subscriber: &Subscriber,
        partition: PartitionId,
        record: &mut MatchedRecord<'_>,
    ) {
        let Subscriber {
            entry,
            subscription,
        } = subscriber;
        if !subscription.includes(&entry.client_id, partition, record.scanned) {
            return;
        }
        let Some(place) = self.place_of(subscriber, partition) else {
            return;
        };

        let offset = record.scanned.offset;
        let message = record.message(&entry.client_id);
        let deliveries = &mut self.streams[place].1;
        match deliveries.last_mut() {
            // A session gets a record once, so a presence record is not delivered again under its
            // alias.
            Some(last) if last.token.offset == offset => {
                if Arc::ptr_eq(&last.message, &message) {
                    subscription.merge_into(last);
                }
            }
            _ => {
                deliveries.push(subscription.delivery(message, partition, offset));
                self.planned += 1;
            }
        }
    }

    /// Returns the index of the subscriber's delivery list in this batch, adding a list if needed.
    /// Returns `None` if the subscriber is behind in `partition`, and so returns to live delivery
    /// only after this batch.
    fn place_of(&mut self, subscriber: &Subscriber, partition: PartitionId) -> Option<usize> {
        let entry = &subscriber.entry;
        let replay = subscriber.subscription.replay_number();
        let place = self.places.entry(replay.unwrap_or(entry.number));
        *place.or_insert_with(|| {
            let state = entry.state.lock();
            let follower = state.inbox().follower_of(replay);
            if follower.is_some_and(|follower| follower.is_behind(partition)) {
                return None;
            }
            let deliveries = self.spare.pop().unwrap_or_default();
            self.streams.push((entry.clone(), deliveries));
            Some(self.streams.len() - 1)
        })
    }

    /// Whether the dispatcher has collected enough deliveries to push them to the sessions' queues.
    pub(crate) fn is_full(&self) -> bool {
        self.planned >= ROUND_DELIVERIES
    }

    /// Pushes the collected deliveries to the sessions' queues, and returns the number of
    /// deliveries. Each session is locked once and woken once.
    pub(crate) fn hand_over(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        wakeup: &Wakeup,
    ) -> usize {
        self.places.clear();
        for (entry, mut deliveries) in self.streams.drain(..) {
            let mut state = entry.state.lock();
            if state.queue_live(image, tail, &mut deliveries, wakeup) {
                drop(state);
                entry.notify.notify_one();
            }
            if self.spare.len() < SPARE_LISTS_MAX {
                self.spare.push(deliveries);
            }
        }
        std::mem::take(&mut self.planned)
    }
}
