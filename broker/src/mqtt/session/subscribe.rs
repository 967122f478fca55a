//! SUBSCRIBE and UNSUBSCRIBE.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use mainstem_log::Ends;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};

use super::{
    RetainedJob, SessionEntry, State, Subscription,
    records::{Key, Options},
    store,
};
use crate::{
    coordinator::KeyValue,
    error_code::ErrorCode,
    mqtt::{
        PublishError, QoS, SubscribeFilter,
        delivery::{Target, partitions_of},
        hub::Hub,
        limits::{
            FILTER_LEVEL_BYTES, FILTERS_PER_STEP, SUBSCRIPTION_BATCH_BYTES, SUBSCRIPTION_BYTES_MAX,
        },
        topic::{self, ParsedFilter},
    },
    routing::{Leader, Reader},
};

/// Reason codes of SUBACK (MQTT 5.0 section 3.9.3).
const TOPIC_FILTER_INVALID: u8 = 0x8f;
const QUOTA_EXCEEDED: u8 = 0x97;

/// Where a session begins in a partition that it did not follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartAt {
    /// Where it left off, or where its subscriptions begin.
    Left,
    /// The same, after a time without a connection.
    Resumed,
    /// At the end.
    End,
}

impl StartAt {
    /// From where QoS 0 is delivered. A partition that appears while the subscriber is connected,
    /// and so has no `cursor` of an earlier connection, is delivered whole.
    pub(crate) fn online_from(self, cursor: Option<Offset>, ends: &Ends) -> Offset {
        match (self, cursor) {
            (Self::Left, None) => Offset::ZERO,
            _ => ends.committed_end,
        }
    }
}

/// Where the filters of one SUBSCRIBE begin, by their first level, which alone decides it.
type Starts = HashMap<String, Arc<[(PartitionId, Offset)]>>;

/// The estimated bytes that a subscription takes, in memory and in its session's records.
fn cost(client_id: &str, filter: &str, starts: &[(PartitionId, Offset)]) -> usize {
    client_id.len()
        + 3 * filter.len()
        + topic::level_count(filter) * FILTER_LEVEL_BYTES
        + size_of_val(starts)
}

/// The cost of all subscriptions of a session.
fn total_cost(client_id: &str, state: &mut State) -> usize {
    let version = state.subscriptions_version;
    let known = state.subscription_bytes.filter(|(_, of)| *of == version);
    let (bytes, _) = known.unwrap_or_else(|| {
        let all = state.subscriptions.values();
        let costs = all.map(|each| cost(client_id, &each.full, &each.starts));
        (costs.sum(), version)
    });
    state.subscription_bytes = Some((bytes, version));
    bytes
}

/// Lets others run now and then: a packet may have hundreds of thousands of filters.
async fn pace(handled: usize) {
    if handled > 0 && handled.is_multiple_of(FILTERS_PER_STEP) {
        tokio::task::yield_now().await;
    }
}

impl Hub {
    /// Adds subscriptions; durable, if the session is, when it returns.
    pub(crate) async fn subscribe(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        filters: Vec<SubscribeFilter>,
    ) -> Result<Vec<Result<QoS, u8>>, PublishError> {
        self.retained_known(&filters).await;
        let _control = entry.control.lock().await;
        if entry.state.lock().epoch != epoch {
            return Err(PublishError::Fenced);
        }
        let image = self.core.image();
        let mut answers = Vec::with_capacity(filters.len());
        let (mut added, mut jobs) = (Vec::new(), Vec::new());
        let mut starts = Starts::new();
        let asked = filters.len();
        let granted_max = self.core.config.mqtt.subscriptions_per_packet_max;
        for filter in filters.into_iter().take(granted_max) {
            pace(answers.len()).await;
            match self
                .add_subscription(entry, &image, &filter, &mut starts)
                .await?
            {
                Ok((subscription, is_new)) => {
                    answers.push(Ok(filter.qos));
                    let wanted = match filter.retain_handling {
                        0 => true,
                        1 => is_new,
                        _ => false,
                    };
                    if wanted && subscription.group.is_none() {
                        jobs.push(RetainedJob {
                            subscription: subscription.clone(),
                            is_new,
                            after: None,
                        });
                    }
                    added.push(subscription);
                }
                Err(reason) => answers.push(Err(reason)),
            }
        }
        answers.resize(asked, Err(QUOTA_EXCEEDED));
        for (at, subscription) in added.iter().enumerate() {
            pace(at).await;
            self.go_live(entry, subscription, &image);
        }
        self.follow_added(entry, &added);
        self.write_subscriptions(entry, epoch, &added).await?;
        // The last job of a filter replaces those before it.
        let mut renewed = HashSet::new();
        jobs.reverse();
        jobs.retain(|job| renewed.insert(job.subscription.full.clone()));
        let mut state = entry.state.lock();
        let queued = &mut state.inbox.retained_jobs;
        queued.retain(|job| !renewed.contains(&job.subscription.full));
        queued.extend(jobs.into_iter().rev());
        drop(state);
        entry.notify.notify_one();
        Ok(answers)
    }

    /// Adds the feeds that new subscriptions need: after the trie, see `Position::begin`.
    fn follow_added(self: &Arc<Self>, entry: &Arc<SessionEntry>, added: &[Arc<Subscription>]) {
        let own = added.iter().filter(|added| added.group.is_none());
        let levels: BTreeSet<&str> = own
            .map(|added| topic::split_first_level(&added.filter).0)
            .collect();
        // A topic may have been created since they began, before they were seen.
        let image = self.core.image();
        for topic in image.topics_by_id.values() {
            if !levels
                .iter()
                .any(|level| self.is_relevant(&image, level, topic))
            {
                continue;
            }
            let state = entry.state.lock();
            let is_followed = partitions_of(topic).all(|id| state.inbox.has_feed(id));
            drop(state);
            if !is_followed {
                self.add_feeds(entry, &image, topic, StartAt::Left);
            }
        }
    }

    async fn write_subscriptions(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        added: &[Arc<Subscription>],
    ) -> Result<(), PublishError> {
        let client = &entry.client_id;
        let records = added.iter().map(|added| store::subscription(client, added));
        let last = |state: &State| Some(store::outbound(client, state));
        self.write_in_batches(entry, epoch, records, last).await
    }

    /// Writes the records of a persistent session durably, in batches of a bounded size. The last
    /// batch also has the record of `last`.
    async fn write_in_batches(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        mut records: impl ExactSizeIterator<Item = KeyValue> + Send,
        last: impl Fn(&State) -> Option<KeyValue> + Sync,
    ) -> Result<(), PublishError> {
        let mut is_done = false;
        while !is_done {
            let build = |state: &mut State| {
                let (mut batch, mut bytes) = (Vec::new(), 0);
                while state.is_persistent()
                    && bytes < SUBSCRIPTION_BATCH_BYTES
                    && let Some(record) = records.next()
                {
                    bytes += record.key.len() + record.value.as_ref().map_or(0, bytes::Bytes::len);
                    batch.push(record);
                }
                is_done = batch.is_empty() || records.len() == 0;
                if is_done && !batch.is_empty() {
                    batch.extend(last(state));
                }
                batch
            };
            self.write_durable(entry, epoch, build).await?;
        }
        Ok(())
    }

    /// Puts a subscription into the session's state; a filter that is there is replaced without an
    /// interruption of its flow.
    async fn add_subscription(
        self: &Arc<Self>,
        entry: &SessionEntry,
        image: &Image,
        asked: &SubscribeFilter,
        known_starts: &mut Starts,
    ) -> Result<Result<(Arc<Subscription>, bool), u8>, PublishError> {
        let config = &self.core.config.mqtt;
        let Some(parsed) = topic::parse_filter(&asked.filter) else {
            return Ok(Err(TOPIC_FILTER_INVALID));
        };
        let (plain, group) = match parsed {
            ParsedFilter::Plain(filter) => (filter, None),
            ParsedFilter::Shared { group, filter } => (filter, Some(group)),
        };
        if topic::level_count(plain) > config.topic_levels_max {
            return Ok(Err(TOPIC_FILTER_INVALID));
        }
        let (former, mut bytes) = {
            let mut state = entry.state.lock();
            let former = state.subscriptions.get(asked.filter.as_str()).cloned();
            if former.is_none() && state.subscriptions.len() >= config.subscriptions_per_client_max
            {
                return Ok(Err(QUOTA_EXCEEDED));
            }
            (former, total_cost(&entry.client_id, &mut state))
        };
        let starts = match &former {
            Some(former) => former.starts.clone(),
            None => {
                let (level, _) = topic::split_first_level(plain);
                let starts = match known_starts.get(level) {
                    Some(known) => known.clone(),
                    None => self.starts(image, plain).await?,
                };
                bytes += cost(&entry.client_id, &asked.filter, &starts);
                if bytes > SUBSCRIPTION_BYTES_MAX {
                    return Ok(Err(QUOTA_EXCEEDED));
                }
                known_starts.insert(level.to_owned(), starts.clone());
                starts
            }
        };
        let group = match group {
            Some(group) => match self.group(group, plain, &starts) {
                Some(group) => Some(group),
                None => return Ok(Err(QUOTA_EXCEEDED)),
            },
            None => None,
        };
        let subscription = Arc::new(Subscription {
            full: Arc::from(asked.filter.as_str()),
            filter: Arc::from(plain),
            group,
            options: Options {
                qos: asked.qos,
                no_local: asked.no_local,
                retain_as_published: asked.retain_as_published,
                subscription_id: asked.subscription_id,
            },
            starts,
        });
        let mut state = entry.state.lock();
        state
            .subscriptions
            .insert(subscription.full.clone(), subscription.clone());
        state.subscriptions_version += 1;
        state.subscription_bytes = Some((bytes, state.subscriptions_version));
        drop(state);
        if former.is_none() {
            self.metrics.subscriptions.inc();
        }
        Ok(Ok((subscription, former.is_none())))
    }

    /// The present ends of the partitions that a filter may match, exposed or not: what is below is
    /// not part of a subscription that is made now.
    async fn starts(
        &self,
        image: &Image,
        filter: &str,
    ) -> Result<Arc<[(PartitionId, Offset)]>, PublishError> {
        let mut starts: BTreeMap<PartitionId, Offset> = BTreeMap::new();
        let mut may_ask = true;
        let relevant =
            |topic: &&Arc<Topic>| !topic.internal && self.is_relevant(image, filter, topic);
        for topic in image.topics_by_id.values().filter(relevant) {
            for id in partitions_of(topic) {
                match self.core.reader_when_open(id).await {
                    Ok(partition) => {
                        let end = self.present_end(id, &partition, &mut may_ask).await;
                        starts.insert(id, end);
                    }
                    // A partition whose end is not known would be taken for one that is made later,
                    // and be given from its beginning.
                    Err(code @ ErrorCode::LeaderNotAvailable) => {
                        return Err(self.unavailable(id, &code));
                    }
                    Err(_) => {}
                }
            }
        }
        Ok(starts.into_iter().collect())
    }

    /// Where a subscription begins that is made now: above all that was acknowledged before. An in-sync
    /// replica has all of that, so the leader is asked only if it has records that it does not know to
    /// be committed, or if there is no such replica here.
    /// Once a leader has not answered, none is asked any more: a client waits for this.
    async fn present_end(&self, id: PartitionId, reader: &Reader, may_ask: &mut bool) -> Offset {
        let ends = reader.ends();
        // What is retained is known here earlier; or the log has lost its end since.
        let passed = self.retained.passed(id);
        let is_in_sync = reader.local().is_some() && !reader.is_catching_up();
        let may_lag = !is_in_sync || (ends.log_end > ends.committed_end && !self.core.leads(id));
        // What is retained and not known here must not be skipped, too.
        let may_lag = may_lag && !self.retained.is_any_silent();
        if passed <= ends.committed_end && !may_lag {
            return ends.committed_end;
        }
        let mut limit = ends.log_end;
        if *may_ask {
            match self.core.leader_end(id).await {
                Ok(end) if may_lag => return end.max(ends.committed_end),
                Ok(end) => limit = end,
                Err(_) => *may_ask = !matches!(self.core.leader(id), Leader::At(_)),
            }
        }
        ends.committed_end.max(passed.min(limit))
    }

    fn go_live(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        subscription: &Arc<Subscription>,
        image: &Image,
    ) {
        if subscription.group.is_some() {
            self.join_group(entry, subscription, image);
            return;
        }
        let target = Target::Session(entry.clone(), subscription.clone());
        self.trie
            .write()
            .insert(&subscription.filter, entry.number, target);
    }

    /// Removes subscriptions; whether each was there.
    pub(crate) async fn unsubscribe(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        filters: Vec<String>,
    ) -> Result<Vec<bool>, PublishError> {
        let _control = entry.control.lock().await;
        if entry.state.lock().epoch != epoch {
            return Err(PublishError::Fenced);
        }
        let mut removed = Vec::new();
        let mut answers = Vec::with_capacity(filters.len());
        let named: HashSet<&str> = filters.iter().map(String::as_str).collect();
        let is_kept = |job: &RetainedJob| !named.contains(&*job.subscription.full);
        entry.state.lock().inbox.retained_jobs.retain(is_kept);
        for filter in &filters {
            let subscription = {
                let mut state = entry.state.lock();
                state.subscriptions_version += 1;
                state.subscriptions.remove(filter.as_str())
            };
            answers.push(subscription.is_some());
            let Some(subscription) = subscription else {
                continue;
            };
            self.metrics.subscriptions.dec();
            match &subscription.group {
                Some(group) => self.leave_group(group, entry, false),
                None => {
                    self.trie.write().remove(&subscription.filter, entry.number);
                }
            }
            removed.push(subscription);
        }
        self.drop_unwanted_feeds(entry);
        let client = &entry.client_id;
        let forgotten = removed.iter().map(|subscription| KeyValue {
            key: Key::Subscription {
                client,
                filter: &subscription.full,
            }
            .encode(),
            value: None,
        });
        self.write_in_batches(entry, epoch, forgotten, |_| None)
            .await?;
        Ok(answers)
    }

    /// Feeds and cursors that no subscription wants any more.
    fn drop_unwanted_feeds(&self, entry: &SessionEntry) {
        let image = self.core.image();
        let mut state = entry.state.lock();
        let own = state
            .subscriptions
            .values()
            .filter(|subscription| subscription.group.is_none());
        let filters: Vec<Arc<str>> = own
            .map(|subscription| subscription.filter.clone())
            .collect();
        let mut known = HashMap::new();
        let mut is_wanted = |partition: PartitionId| {
            *known.entry(partition.topic).or_insert_with(|| {
                let topic = image.topic_by_id(partition.topic);
                topic.is_some_and(|topic| {
                    filters
                        .iter()
                        .any(|filter| self.is_relevant(&image, filter, topic))
                })
            })
        };
        state.inbox.retain_feeds(&mut is_wanted);
        state.cursors.retain(|partition, _| is_wanted(*partition));
    }
}
