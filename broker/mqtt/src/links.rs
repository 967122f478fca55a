//! The engine's services for links to other brokers: a store for each link's checkpoint, and a
//! subscriber's view of the log.
//!
//! ```text
//! 20 name   -> the checkpoint of a link, in `__mqtt_sessions` and hashed by the name
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::{
    Caller, Core, ErrorCode,
    codec::{Reader, Writer},
    coordinator::{Batch, KeyValue, ReplayRecord, StateLog},
    core::leads_since,
};
use mainstem_broker_mapping::{Message, MessageProperties, QoS, first_offset, matches_whole_topic};
use mainstem_broker_mqtt_base::{PublishError, is_guarded_certificate, is_readable, partitions_of};
use mainstem_broker_mqtt_retained::{Retained, RetainedEntry};
use mainstem_broker_mqtt_routes::Router;
use mainstem_broker_security::MqttRights;
use mainstem_env::BoxFuture;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, TopicId};
use parking_lot::Mutex;

use crate::{
    delivery::ReadFilters,
    rules::{Rules, withhold_retained},
    session::store::Sessions,
};

/// The prefix of the client id of a link's inbound messages. No client may have such an id.
pub const LINK_CLIENT_PREFIX: &str = mainstem_broker_mqtt_base::LINK_CLIENT_PREFIX;

/// The internal Kafka topic that keeps the messages that a link to another broker has set aside
/// after a rejection.
pub const SET_ASIDE_TOPIC: &str = mainstem_broker_core::internal_topics::SET_ASIDE;
/// The partition count of [`SET_ASIDE_TOPIC`]. A link's name decides the partition.
pub const SET_ASIDE_PARTITIONS: i32 = 4;

/// The first byte of a key in `__mqtt_sessions` whose value is the checkpoint of a link.
const CHECKPOINT: u8 = 20;
/// The maximum number of retained messages that a link reads in one page.
const RETAINED_PAGE: usize = 256;

/// The last committed checkpoint of each link to another broker, by link name, as replayed from
/// `__mqtt_sessions`.
#[derive(Default)]
pub(crate) struct LinkCheckpoints(Mutex<BTreeMap<String, Bytes>>);

/// The durable store of the replication checkpoints of links to other brokers. The leader of the
/// partition that holds a link's checkpoint runs that link. Cheap to clone.
#[derive(Clone)]
pub struct LinkStore(pub(crate) Arc<LinkStoreParts>);

/// The parts of the engine that a [`LinkStore`] calls.
pub(crate) struct LinkStoreParts {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) checkpoints: Arc<LinkCheckpoints>,
}

/// A link's view of the log and of the retained messages, limited to some filters.
pub struct LinkView {
    core: Arc<Core>,
    router: Arc<Router>,
    retained: Arc<Retained>,
    /// The ACLs that decide which messages the link may read. `None` if security is off.
    rules: Option<Arc<Rules>>,
    filters: Vec<Arc<str>>,
    read_filters: ReadFilters,
    caller: Caller,
    /// The compiled ACL rights of the link's user. Only rights that allow reading at least a part
    /// of each filter are cached.
    rights: Mutex<Option<MqttRights>>,
}

/// A retained message, with the position of the message's record.
pub struct RetainedRecord {
    pub message: Arc<Message>,
    pub partition: PartitionId,
    pub offset: Offset,
}

/// A page of retained messages, ordered by topic.
pub struct RetainedPage {
    /// The retained messages of this page, for a link to another broker. The list may be empty
    /// although more messages follow.
    pub records: Vec<RetainedRecord>,
    /// The MQTT topic after which the link's next page of retained messages begins. `None` on the
    /// last page.
    pub next: Option<Arc<str>>,
}

fn record_of(entry: RetainedEntry) -> RetainedRecord {
    RetainedRecord {
        message: entry.message,
        partition: entry.partition,
        offset: entry.offset,
    }
}

// === impl LinkCheckpoints ===

impl LinkCheckpoints {
    /// Updates a link's checkpoint in memory from a committed record of `__mqtt_sessions`. Records
    /// of other kinds are ignored.
    pub(crate) fn apply(&self, record: &ReplayRecord<'_>) {
        let key = Reader::versioned(record.key, CHECKPOINT);
        let Some(name) = key.and_then(|mut key| key.text()) else {
            return;
        };
        let mut all = self.0.lock();
        match record.value {
            Some(value) => all.insert(name.to_owned(), Bytes::copy_from_slice(value)),
            None => all.remove(name),
        };
    }
}

// === impl LinkStore ===

impl LinkStore {
    /// Returns the partition of `__mqtt_sessions` that stores the checkpoint of the link `name`.
    pub fn partition(&self, name: &str) -> PartitionId {
        let store = &self.0.sessions.store;
        store.partition_id(store.partition_of(name.as_bytes()))
    }

    /// Returns the current leader epoch of the partition that stores a link's checkpoint, if this
    /// node has led the partition without a break since the epoch `since`, and so still runs the
    /// link. `None` for `since` means the current epoch.
    pub fn term(&self, name: &str, since: Option<LeaderEpoch>) -> Option<LeaderEpoch> {
        let image = self.0.core.image();
        let record = image.partition(self.partition(name))?;
        let since = since.unwrap_or_else(|| record.epoch());
        leads_since(record, self.0.core.me(), since).then(|| record.epoch())
    }

    /// Returns the names of the links to other brokers that have a stored checkpoint.
    pub fn names(&self) -> Vec<String> {
        self.0.checkpoints.0.lock().keys().cloned().collect()
    }

    /// Returns the last checkpoint of a link. Fails unless this node leads the link's partition.
    pub fn load<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, ErrorCode>> {
        Box::pin(async move {
            let id = self.partition(name);
            let end = self.0.core.partitions.partition(id)?.ends().log_end;
            self.0.sessions.owners.wait_applied(id.index, end).await?;
            Ok(self.0.checkpoints.0.lock().get(name).cloned())
        })
    }

    /// Durably stores a link's checkpoint, or deletes the checkpoint if `value` is `None`.
    pub fn save<'a>(
        &'a self,
        name: &'a str,
        value: Option<Bytes>,
    ) -> BoxFuture<'a, Result<(), ErrorCode>> {
        Box::pin(async move {
            let mut key = Writer::new(CHECKPOINT);
            key.text(name);
            let key = key.finish();
            let batch = Batch::Plain(vec![KeyValue { key, value }]);
            let store = &self.0.sessions.store;
            let enqueued = store.enqueue(self.partition(name).index, batch).await?;
            enqueued.await.map(drop)
        })
    }
}

// === impl LinkView ===

impl LinkView {
    pub(crate) fn new(
        core: Arc<Core>,
        router: Arc<Router>,
        retained: Arc<Retained>,
        rules: Option<Arc<Rules>>,
        caller: Caller,
        filters: Vec<Arc<str>>,
    ) -> Self {
        Self {
            core,
            router,
            retained,
            rules,
            read_filters: ReadFilters::new(filters.iter().map(|filter| &**filter)),
            filters,
            caller,
            rights: Mutex::default(),
        }
    }

    /// Returns the MQTT topic filters that select the messages that the link reads.
    pub fn filters(&self) -> &[Arc<str>] {
        &self.filters
    }

    /// Returns the offset at which the filters begin to match in a partition of `topic`, or `None`
    /// if no filter can match there.
    pub fn first_offset(&self, image: &Image, topic: &Topic, id: PartitionId) -> Option<Offset> {
        self.filters
            .iter()
            .filter(|filter| self.router.is_relevant(image, filter, topic))
            .map(|filter| first_offset(image, filter, topic, id))
            .min()
    }

    /// Whether `mqtt.access` lets subscribers read a topic.
    pub fn is_readable(&self, topic: &Topic) -> bool {
        is_readable(&self.core, topic)
    }

    /// Returns the labels by which the log's index finds the link's records in a topic, or `None`
    /// if the link must read every record.
    pub fn labels(&self, topic: &Topic) -> Option<&mainstem_log::LabelFilters> {
        self.read_filters.labels(topic)
    }

    /// Whether one of the link's filters matches every record of a topic.
    pub fn matches_whole_topic(&self, image: &Image, topic: &Topic) -> bool {
        self.filters
            .iter()
            .any(|filter| matches_whole_topic(image, filter, topic))
    }

    /// Whether this node's metadata of version `known` has every change of MQTT routes that
    /// precedes the records just read from a partition. If not, the link must repeat the read.
    pub fn knows_routes(&self, id: PartitionId, known: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.router.knows_changes(id, known))
    }

    /// Waits until this node knows the retained messages among the committed records of
    /// `partitions`. Returns `false` if the wait fails or times out.
    pub fn knows_retained(&self, partitions: Vec<PartitionId>) -> BoxFuture<'_, bool> {
        self.join(partitions, true)
    }

    /// Like [`LinkView::knows_retained`], but may miss a client's latest messages of QoS 0, which
    /// saves their writes.
    pub fn knows_inbound_retained(&self, partitions: Vec<PartitionId>) -> BoxFuture<'_, bool> {
        self.join(partitions, false)
    }

    fn join(&self, partitions: Vec<PartitionId>, needs_deferred: bool) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let filters: Vec<&str> = self.filters.iter().map(|filter| &**filter).collect();
            let partitions = partitions.into_iter().collect();
            let deferred = if needs_deferred { &filters[..] } else { &[] };
            self.retained
                .join_with(&filters, deferred, partitions)
                .await
                && self.retained.join_last_values(&filters, |_| true).await
        })
    }

    /// Whether this node knows a later retained message or deletion of `topic` in the partition.
    pub fn is_replaced(&self, topic: &str, partition: PartitionId, offset: Offset) -> bool {
        self.retained.is_replaced(topic, partition, offset)
    }

    /// Whether every record of `topic` counts as a retained message, with or without RETAIN.
    pub fn retains_last_values(&self, topic: &Topic) -> bool {
        self.retained.retains_last_values(topic)
    }

    /// Waits for a limited time until this node knows the acknowledged last values of the given
    /// MQTT topics. Returns `false` if the wait fails or times out.
    pub fn knows_last_values<'a>(&'a self, topics: &'a [&'a str]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let image = self.core.image();
            let holders = topics
                .iter()
                .filter_map(|name| self.kafka_topic_of(&image, name));
            let mut partitions = BTreeSet::new();
            for topic in holders {
                partitions.extend(partitions_of(&topic));
            }
            // This stores the deferred entries, whose messages nobody has acknowledged.
            self.retained.join(topics, partitions).await;
            self.retained.join_last_values(topics, |_| true).await
        })
    }

    /// The Kafka topic that holds the messages of an MQTT topic; `None` if there is no such topic.
    pub fn kafka_topic_of(&self, image: &Image, mqtt_topic: &str) -> Option<Arc<Topic>> {
        let routed = self.router.known_route(image, mqtt_topic);
        routed.map(|(topic, _)| topic).or_else(|| {
            let topics = self.router.relevant_topics(image, [mqtt_topic]);
            topics.into_iter().next().cloned()
        })
    }

    /// Returns the retained message of one MQTT topic, and whether a link of this name stored the
    /// message. A recent deletion is returned as a message without a payload.
    ///
    /// # Errors
    /// The message cannot be read now.
    pub async fn latest_retained(
        &self,
        topic: &str,
    ) -> Result<Option<(RetainedRecord, bool)>, PublishError> {
        let own: &str = &self.caller.client_id;
        if let Some(entry) = self.retained.page(topic, None, 1).await?.entries.pop()
            && !entry.message.is_certificate
        {
            let is_inbound = *entry.publisher == *own;
            return Ok(Some((record_of(entry), is_inbound)));
        }

        let image = self.core.image();
        let deletion = self
            .retained
            .deletion(topic, own)
            .filter(|(partition, ..)| image.partition(*partition).is_some());
        Ok(deletion.map(|(partition, offset, is_inbound)| {
            let flags = (QoS::AtLeastOnce, true);
            let properties = MessageProperties::default();
            let message = Message::new(topic.to_owned(), Bytes::new(), flags, properties, 0);
            let record = RetainedRecord {
                message: Arc::new(message),
                partition,
                offset,
            };
            (record, is_inbound)
        }))
    }

    /// Returns a page of the retained messages after the topic `after`, except messages that a link
    /// of this name stored. Returns `None` if the messages cannot be read now.
    pub fn retained(&self, after: Option<Arc<str>>) -> BoxFuture<'_, Option<RetainedPage>> {
        Box::pin(async move { Some(self.retained_and_inbound(after).await?.0) })
    }

    /// Returns a page of retained messages as [`LinkView::retained`] does, and separately the
    /// retained messages in the page's range that the link itself imported from the remote broker.
    pub fn retained_and_inbound(
        &self,
        after: Option<Arc<str>>,
    ) -> BoxFuture<'_, Option<(RetainedPage, Vec<RetainedRecord>)>> {
        Box::pin(async move {
            let retained = &self.retained;
            let mut page = retained
                .page_of_any(&self.filters, after.as_deref(), RETAINED_PAGE)
                .await
                .ok()?;

            let rules = self.rules.as_deref();
            if rules.is_some_and(|rules| !rules.knows_users()) {
                return None;
            }
            withhold_retained(&self.core, rules, &mut page.entries);
            // A link would never update a certificate, because no record has the certificate's topic.
            page.entries.retain(|entry| !entry.message.is_certificate);

            let own: &str = &self.caller.client_id;
            let inbound = page
                .entries
                .extract_if(.., |entry| *entry.publisher == *own)
                .map(record_of)
                .collect();
            let page = RetainedPage {
                records: page.entries.into_iter().map(record_of).collect(),
                next: page.next,
            };
            Some((page, inbound))
        })
    }

    /// Whether subscribers get a Kafka producer's record that has this MQTT topic.
    pub fn takes_produced(&self, mqtt_topic: &str) -> bool {
        !is_guarded_certificate(&self.core, mqtt_topic)
    }

    /// Whether the link's user may read a message, which is stored in the given topic.
    ///
    /// # Errors
    /// The reason why the link has to wait: the user may read nothing of a filter, or the user's
    /// roles are not known.
    pub fn may_read(&self, message: Option<(&Message, TopicId)>) -> Result<bool, String> {
        let Some(rules) = &self.rules else {
            return Ok(true);
        };
        if !rules.knows_users() {
            return Err("the users of this node are not loaded yet".to_owned());
        }
        let mut known = self.rights.lock();
        let rights = match known.take().filter(|rights| rules.is_current(rights)) {
            Some(rights) => rights,
            None => {
                let rights = rules.compile(&self.caller).by_acls_alone();
                let denied = self
                    .filters
                    .iter()
                    .find(|filter| rights.narrow(filter).is_empty());
                if let Some(filter) = denied {
                    let user = &self.caller.principal;
                    return Err(format!("the local {user} is not allowed to read {filter}"));
                }
                rights
            }
        };
        let rights = known.insert(rights);
        Ok(message.is_none_or(|(message, id)| rules.may_read_with(rights, message, id)))
    }
}
