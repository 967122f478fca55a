//! Sends new Sparkplug certificates to this node's present subscribers.
//!
//! No record has a certificate's topic, so no dispatcher delivers one. Instead, every node learns of
//! each certificate through its retained index. When a plant reconnects, there are more certificates
//! than a session's queue holds, so their topics wait here until the queue has room.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_base::drops::Dropped;
use mainstem_broker_mqtt_retained::Retained;
use mainstem_record::{Offset, PartitionId};

use super::{
    inbox::delivery::{Delivery, Origin, Token},
    plan::SessionTrie,
    state::SessionEntry,
};
use crate::{metrics::MqttMetrics, rules::withhold_retained, trie::Scratch};

/// The most certificates that wait for all subscriptions of a node together.
const UNSENT_MAX: usize = 1 << 20;
/// The pause before a full queue is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(50);

/// The task that sends new certificates.
pub(crate) struct Announcer {
    core: Arc<Core>,
    retained: Arc<Retained>,
    trie: Arc<SessionTrie>,
    metrics: Arc<MqttMetrics>,
}

/// The topics of the certificates that wait for one subscription, in the order of their births.
struct Unsent {
    session: Arc<SessionEntry>,
    topics: BTreeSet<(Offset, Arc<str>)>,
}

/// The waiting certificates by client id and filter.
type Backlog = BTreeMap<(Arc<str>, Arc<str>), Unsent>;

impl Announcer {
    pub(crate) fn start(
        core: &Arc<Core>,
        retained: &Arc<Retained>,
        trie: &Arc<SessionTrie>,
        metrics: &Arc<MqttMetrics>,
    ) {
        let announcer = Self {
            core: core.clone(),
            retained: retained.clone(),
            trie: trie.clone(),
            metrics: metrics.clone(),
        };
        core.spawn("mqtt certificates", async move {
            announcer
                .core
                .stop
                .run_until_cancelled(announcer.run())
                .await;
        });
    }

    async fn run(&self) {
        let mut backlog = Backlog::new();
        loop {
            let new = self.retained.new_certificates();
            let topics = if backlog.is_empty() {
                new.await
            } else {
                self.core
                    .env
                    .timeout(FULL_PAUSE, new)
                    .await
                    .unwrap_or_default()
            };

            self.assign(&topics, &mut backlog);
            if !backlog.is_empty() {
                if !topics.is_empty() {
                    let earlier = Box::pin(self.retained.certificates_before(&topics)).await;
                    self.assign(&earlier, &mut backlog);
                }
                // The first certificate can arrive before the metadata of its birth's Kafka topic.
                self.retained.learn_kafka_topics().await;
            }

            for ((_, filter), unsent) in &mut backlog {
                while let Some((offset, topic)) = unsent.topics.first()
                    && self.send(&unsent.session, filter, topic, *offset).await
                {
                    unsent.topics.pop_first();
                }
            }
            backlog.retain(|_, unsent| !unsent.topics.is_empty());
        }
    }

    /// Adds each topic to the backlog of the subscriptions that match it.
    fn assign(&self, topics: &BTreeMap<Arc<str>, (PartitionId, Offset)>, backlog: &mut Backlog) {
        let mut count: usize = backlog.values().map(|unsent| unsent.topics.len()).sum();
        let mut scratch = Scratch::default();
        for (topic, (_, offset)) in topics {
            let trie = self.trie.read();
            trie.for_each_match(topic, &mut scratch, |subscriber| {
                let session = &subscriber.entry;
                if count >= UNSENT_MAX {
                    return self.metrics.drops.record(
                        Dropped::Behind,
                        &session.client_id,
                        1,
                        topic,
                    );
                }
                count += 1;
                let key = (
                    session.client_id.clone(),
                    subscriber.subscription.full.clone(),
                );
                let unsent = backlog.entry(key).or_insert_with(|| Unsent {
                    session: session.clone(),
                    topics: BTreeSet::new(),
                });
                // The client may have begun a new session.
                unsent.session.clone_from(session);
                unsent.topics.insert((*offset, topic.clone()));
            });
        }
    }

    /// Queues the certificate of the birth at `offset`, unless a later one has replaced it.
    /// Returns `false` if that must be tried again.
    async fn send(
        &self,
        session: &SessionEntry,
        filter: &str,
        topic: &str,
        offset: Offset,
    ) -> bool {
        tokio::task::consume_budget().await;
        let Ok(mut page) = self.retained.page(topic, None, 1).await else {
            return false;
        };
        withhold_retained(&self.core, None, &mut page.entries);

        let mut state = session.state.lock();
        let certificate = page.entries.pop().filter(|entry| {
            state.is_online()
                && entry.offset == offset
                && entry.message.is_certificate
                && self.retained.is_present(entry)
        });
        let Some((certificate, subscription)) = certificate.zip(state.subscriptions().get(filter))
        else {
            return true;
        };

        let token = Token {
            origin: Origin::Retained(None),
            partition: certificate.partition,
            offset: certificate.offset,
        };
        let delivery = Delivery::new(certificate.message, &subscription.options, token);
        let is_queued = state.queue(delivery);
        drop(state);

        if is_queued {
            session.notify.notify_one();
        }
        is_queued
    }
}
