//! Delivers the node's own `$SYS` messages, which are not in the log. These messages have QoS 0.
//! The latest message of each topic is kept in memory for new subscriptions, like a retained
//! message.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_mapping::{Message, MessageProperties, QoS, topic};
use mainstem_broker_mqtt_base::drops::Dropped;
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use parking_lot::Mutex;
use uuid::Uuid;

use super::{
    inbox::delivery::{Delivery, Origin, Token},
    plan::SessionTrie,
    state::{SessionEntry, subscription::Subscription},
};
use crate::{metrics::MqttMetrics, trie::Scratch};

/// Sends the node's `$SYS` messages to subscribers, and keeps the latest message of each topic for
/// new subscriptions.
pub(crate) struct Broadcasts {
    trie: Arc<SessionTrie>,
    metrics: Arc<MqttMetrics>,
    /// The latest message of each `$SYS` topic. The lock is held while messages are queued, so that
    /// no session gets an older value after a newer one.
    latest: Mutex<BTreeMap<String, Arc<Message>>>,
}

// === impl Broadcasts ===

impl Broadcasts {
    pub(crate) fn new(trie: Arc<SessionTrie>, metrics: Arc<MqttMetrics>) -> Self {
        Self {
            trie,
            metrics,
            latest: Mutex::default(),
        }
    }

    /// Queues a `$SYS` message for this node's current subscribers, and keeps the message as the
    /// topic's latest for new subscriptions.
    pub(crate) fn publish(&self, topic: &str, payload: Bytes) {
        let flags = (QoS::AtMostOnce, true);
        let properties = MessageProperties::default();
        let message = Arc::new(Message::new(
            topic.to_owned(),
            payload,
            flags,
            properties,
            0,
        ));

        let mut latest = self.latest.lock();
        latest.insert(topic.to_owned(), message.clone());

        let mut found = Vec::new();
        {
            let trie = self.trie.read();
            trie.for_each_match(topic, &mut Scratch::default(), |subscriber| {
                found.push((subscriber.entry.clone(), subscriber.subscription.clone()));
            });
        }
        // Several granted filters of one subscription may match.
        let mut seen = HashSet::new();
        found.retain(|(_, subscription)| seen.insert(Arc::as_ptr(subscription)));

        for (entry, subscription) in found {
            self.enqueue(&entry, delivery(&message, &subscription));
        }
    }

    /// Queues the latest message of each `$SYS` topic that a session's new subscription matches,
    /// with the retain flag.
    pub(crate) fn send_latest(&self, entry: &SessionEntry, subscription: &Subscription) {
        if !subscription.filter.starts_with("$SYS/") {
            return;
        }
        let filters = subscription.filters();
        for (name, message) in &*self.latest.lock() {
            if filters.iter().any(|filter| topic::matches(filter, name)) {
                let mut delivery = delivery(message, subscription);
                delivery.retain = true;
                self.enqueue(entry, delivery);
            }
        }
    }

    fn enqueue(&self, entry: &SessionEntry, delivery: Delivery) {
        let message = delivery.message.clone();
        let is_queued = entry.state.lock().queue_broadcast(delivery);
        if is_queued {
            entry.notify.notify_one()
        } else {
            self.metrics
                .drops
                .record(Dropped::Behind, &entry.client_id, 1, &message.topic)
        }
    }
}

fn delivery(message: &Arc<Message>, subscription: &Subscription) -> Delivery {
    let nowhere = PartitionId {
        topic: TopicId(Uuid::nil()),
        index: PartitionIndex(0),
    };
    let token = Token {
        origin: Origin::Retained(None),
        partition: nowhere,
        offset: Offset::ZERO,
    };
    Delivery::new(message.clone(), &subscription.options, token)
}
