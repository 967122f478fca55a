//! Handles SUBSCRIBE and UNSUBSCRIBE: checks each filter against the limits and the rules, updates
//! the session and the trie, and stores the change.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_broker_follower::StartAt;
use mainstem_broker_mapping::{
    QoS,
    replay::{self, Since},
    topic::{self, ParsedFilter},
};
use mainstem_broker_mqtt_base::{PublishError, Rejection, SubscribeFilter};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::{Image, Topic};

use super::{Subscriptions, grants::PresentEnds, replays, starts::KnownStarts};
use crate::{
    limits::{SUBSCRIPTION_BATCH_BYTES, SUBSCRIPTION_BYTES_MAX},
    session::{
        inbox::ReplaySlot,
        pace::pace,
        records::{Key, Options},
        retained::join::Subscribing,
        state::{
            SessionEntry, SessionState, encode,
            subscription::{Narrowed, Subscription},
        },
    },
    share::name::SharedFilter,
    starts::Starts,
};

/// The SUBACK reason code for a filter that the ACLs deny (MQTT 5.0 section 3.9.3).
const NOT_AUTHORIZED: u8 = 0x87;
const TOPIC_FILTER_INVALID: u8 = 0x8f;
pub(crate) const QUOTA_EXCEEDED: u8 = 0x97;

/// Splits a subscription's filter into the `$replay` start time, the plain filter and the `$share`
/// group name. Returns `None` if `full` is invalid or has too many levels.
fn parse(full: &str, levels_max: usize) -> Option<(Option<Since>, &str, Option<&str>)> {
    let (since, plain, group) = match replay::parse_subscription(full)? {
        (since, ParsedFilter::Plain(filter)) => (since, filter, None),
        (since, ParsedFilter::Shared { group, filter }) => (since, filter, Some(group)),
    };
    (topic::level_count(plain) <= levels_max).then_some((since, plain, group))
}

fn options_of(asked: &SubscribeFilter) -> Options {
    Options {
        qos: asked.qos,
        no_local: asked.no_local,
        retain_as_published: asked.retain_as_published,
        subscription_id: asked.subscription_id,
    }
}

impl Subscriptions {
    /// Frees the subscriptions' start offsets that a session has read past, so that the session
    /// holds no memory per partition.
    pub(crate) fn drop_passed_starts(&self, entry: &Arc<SessionEntry>) {
        let Ok(_control) = entry.control.try_lock() else {
            return;
        };
        let smaller = entry.state.lock().drop_passed_starts(&entry.client_id);
        for subscription in &smaller {
            self.relist(entry, None, Some(subscription));
        }
    }

    /// Adds subscriptions, and returns the granted QoS or the reason code for each filter. For a
    /// persistent session, the subscriptions are durable on return.
    pub(crate) async fn subscribe(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        mut filters: Vec<SubscribeFilter>,
    ) -> Result<Vec<Result<QoS, u8>>, PublishError> {
        let topics = &self.publisher.delayed.topics;
        topics.share_queues(&entry.client_id, &mut filters);
        let is_loaded = Box::pin(self.retained.catch_up_for(&filters)).await;
        let _control = entry.control.lock().await;
        if entry.state.lock().epoch() != epoch {
            return Err(PublishError::Fenced);
        }
        let rights = Box::pin(self.regrant(entry, &mut PresentEnds::default())).await;
        let image = self.core.image();
        let mut answers = Vec::with_capacity(filters.len());
        let mut added = Vec::new();
        let mut starts = KnownStarts::new();
        let asked = filters.len();
        let granted_max = self.core.config.mqtt.subscriptions_per_packet_max;
        let mut subscribing = Subscribing::begin(entry);
        for filter in filters.into_iter().take(granted_max) {
            pace(answers.len()).await;
            if filter.qos == QoS::ExactlyOnce
                && filter.retain_handling < 2
                && !subscribing.reserve_walk(&filter.filter)
            {
                answers.push(Err(QUOTA_EXCEEDED));
                continue;
            }
            match self
                .add_subscription(entry, &image, rights.as_deref(), &filter, &mut starts)
                .await?
            {
                Ok((subscription, is_new)) => {
                    answers.push(Ok(filter.qos));
                    let wanted = match filter.retain_handling {
                        0 => true,
                        1 => is_new,
                        _ => false,
                    };
                    if wanted && subscription.is_plain() {
                        subscribing.want(subscription.clone(), is_new);
                    }
                    added.push(subscription);
                }
                Err(reason) => answers.push(Err(reason)),
            }
        }
        answers.resize(asked, Err(QUOTA_EXCEEDED));
        subscribing.create_phases();
        for (at, subscription) in added.iter().enumerate() {
            pace(at).await;
            self.go_live(entry, subscription);
        }
        if rights
            .as_ref()
            .is_some_and(|rights| rights.depends_on_qos())
        {
            // A replaced subscription has kept the grant of its former QoS, so grant again.
            entry.state.lock().forget_rights();
            Box::pin(self.regrant(entry, &mut PresentEnds::default())).await;
        } else if let Some(rights) = &rights {
            Box::pin(self.report_withheld(entry, rights, &added)).await;
        }

        // A device that repeats its SUBSCRIBE at each wake need not wait for the same records again.
        let is_repeat = entry.state.lock().are_subscriptions_stored();
        let stored = async {
            self.members.subscribed(entry, &added).await?;
            if is_repeat {
                return Ok(());
            }
            self.write_subscriptions(entry, epoch, &added).await
        };
        let stored = stored.await;
        // The follower begins at the subscriptions' starts, and so misses nothing by beginning
        // late. Beginning late avoids holding a cursor for each partition during the write.
        self.follow_subscribed(entry, &added, StartAt::Left);
        stored?;

        let has_retained = Box::pin(subscribing.join(&self.joins, is_loaded)).await;
        if is_repeat && has_retained {
            // The retained messages are due after a crash too.
            let phases = |state: &mut SessionState| vec![encode::outbound(&entry.client_id, state)];
            self.writer.write_durable(entry, epoch, phases).await?;
        }
        Ok(answers)
    }

    async fn write_subscriptions(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        added: &[Arc<Subscription>],
    ) -> Result<(), PublishError> {
        let client = &entry.client_id;
        let records = added
            .iter()
            .map(|added| encode::subscription(client, added));
        let last = |state: &mut SessionState| Some(encode::outbound(client, state));
        self.write_in_batches(entry, epoch, records, last).await
    }

    /// Durably writes `records` in batches of a bounded size, if the session has been persistent.
    /// The last batch also has the record that `last` returns.
    pub(super) async fn write_in_batches(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        mut records: impl ExactSizeIterator<Item = KeyValue> + Send,
        last: impl Fn(&mut SessionState) -> Option<KeyValue> + Sync,
    ) -> Result<(), PublishError> {
        let mut is_done = false;
        while !is_done {
            let build = |state: &mut SessionState| {
                let mut batch = Vec::new();
                let mut bytes = 0;
                while state.was_persistent()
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
            self.writer.write_durable(entry, epoch, build).await?;
        }
        Ok(())
    }

    /// Puts a subscription into the session's state. An existing subscription to the same filter is
    /// replaced without interrupting delivery.
    pub(super) async fn add_subscription(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        image: &Image,
        rights: Option<&MqttRights>,
        asked: &SubscribeFilter,
        known_starts: &mut KnownStarts,
    ) -> Result<Result<(Arc<Subscription>, bool), u8>, PublishError> {
        let config = &self.core.config.mqtt;
        let Some((since, plain, group)) = parse(&asked.filter, config.topic_levels_max) else {
            return Ok(Err(TOPIC_FILTER_INVALID));
        };

        let (former, mut bytes) = {
            let mut state = entry.state.lock();
            let former = state.subscriptions().get(asked.filter.as_str()).cloned();
            if former.is_none()
                && state.subscriptions().len() >= config.subscriptions_per_client_max
            {
                return Ok(Err(QUOTA_EXCEEDED));
            }
            (former, state.total_cost(&entry.client_id))
        };

        // The first release stored `$replay/…` as a plain filter.
        let former = former.filter(|former| former.replay.is_some() == since.is_some());
        // A replay that exists may be repeated without the right to history, which each of its
        // messages is checked for.
        let is_new_replay = since.is_some() && former.is_none();
        let authorized = self.authorize_filter(entry, rights, asked, plain, group, is_new_replay);
        let Ok(narrowed) = authorized else {
            return Ok(Err(NOT_AUTHORIZED));
        };

        let (replay, slot) = match replays::admit(&self.sessions, entry, since, former.as_deref()) {
            Ok(admitted) => admitted,
            Err(reason) => return Ok(Err(reason)),
        };

        let (starts, narrowed) = match &former {
            // The replacement is granted by the same rights, and keeps the former entries in the
            // trie.
            Some(former) => (Starts::of(former), former.narrowed.clone()),
            None => (
                self.starts_of(entry, image, plain, known_starts).await?,
                narrowed,
            ),
        };
        let mut subscription = Subscription {
            full: Arc::from(asked.filter.as_str()),
            filter: Arc::from(plain),
            narrowed,
            group: None,
            replay,
            options: options_of(asked),
            starts: starts.offsets.clone(),
            in_progress: starts.in_progress.clone(),
            has_stale_record: false,
        };

        if former.is_none() {
            bytes += subscription.cost(&entry.client_id);
            if bytes > SUBSCRIPTION_BYTES_MAX {
                return Ok(Err(QUOTA_EXCEEDED));
            }
            known_starts.insert(topic::split_first_level(plain).0.to_owned(), starts);
        }

        if let Some(group) = group {
            let group = SharedFilter::new(group, plain);
            if former.is_none() && !self.coordinator.has_room_for(&group) {
                return Ok(Err(QUOTA_EXCEEDED));
            }
            subscription.group = Some(group);
        }

        let subscription = self.insert_subscription(entry, subscription, bytes, slot);
        Ok(Ok((subscription, former.is_none())))
    }

    /// Calls [`SessionState::subscribe`], and updates the metrics and the trie.
    fn insert_subscription(
        &self,
        entry: &Arc<SessionEntry>,
        subscription: Subscription,
        bytes: usize,
        slot: Option<ReplaySlot>,
    ) -> Arc<Subscription> {
        let is_new_replay = slot.is_some();
        let (subscription, replaced) = entry.state.lock().subscribe(subscription, bytes, slot);
        match replaced {
            None => self.metrics.subscriptions.inc(),
            Some(plain) if is_new_replay => self.relist(entry, Some(&plain), None),
            Some(_) => {}
        }
        subscription
    }

    /// Returns the part of a subscription that `rights` grant, or `None` for the whole. `plain` is
    /// the filter without a prefix, and `group` the name after `$share`. A denial is audited.
    fn authorize_filter(
        &self,
        entry: &SessionEntry,
        rights: Option<&MqttRights>,
        asked: &SubscribeFilter,
        plain: &str,
        group: Option<&str>,
        is_new_replay: bool,
    ) -> Result<Option<Arc<Narrowed>>, Rejection> {
        let Some((rules, rights)) = self.rules.as_ref().zip(rights) else {
            return Ok(None);
        };
        let granted = rights.grant(plain, group, asked.qos);
        if granted.is_empty() || (is_new_replay && !rights.may_replay_some(plain)) {
            let caller = entry.state.lock().caller().clone();
            rules.audit_denial(&caller, "read", &asked.filter);
            self.note_rejected(&caller, asked);
            return Err(Rejection::NotAuthorized);
        }
        Ok(self.narrowed(plain, granted))
    }

    fn go_live(self: &Arc<Self>, entry: &Arc<SessionEntry>, subscription: &Arc<Subscription>) {
        if subscription.group.is_some() {
            return self.members.join(entry, subscription);
        }
        self.relist(entry, None, Some(subscription));
    }

    /// Handles an UNSUBSCRIBE: removes the session's subscriptions to `filters`, durably for a
    /// persistent session, and returns whether each subscription existed.
    pub(crate) async fn unsubscribe(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        mut filters: Vec<String>,
    ) -> Result<Vec<bool>, PublishError> {
        let _control = entry.control.lock().await;
        if entry.state.lock().epoch() != epoch {
            return Err(PublishError::Fenced);
        }
        for filter in &mut filters {
            // A subscription from before `mqtt.emqx.topics` was turned on is stored as the client
            // wrote it.
            if let Some(shared) = self.publisher.delayed.topics.shared(filter)
                && !entry
                    .state
                    .lock()
                    .subscriptions()
                    .contains_key(filter.as_str())
            {
                *filter = shared;
            }
        }

        entry.state.lock().begin_unsubscribe();

        // Write the tombstones first, because a subscription that remains only in the log would
        // return without cursors.
        let client = &entry.client_id;
        let known: Vec<&String> = {
            let state = entry.state.lock();
            let is_known = |filter: &&String| state.subscriptions().contains_key(filter.as_str());
            filters.iter().filter(is_known).collect()
        };
        let tombstones = known.iter().map(|filter| KeyValue {
            key: Key::Subscription { client, filter }.encode(),
            value: None,
        });
        self.write_in_batches(entry, epoch, tombstones, |_| None)
            .await?;

        let mut removed = Vec::new();
        let mut answers = Vec::with_capacity(filters.len());
        for filter in &filters {
            pace(answers.len()).await;
            let subscription = entry.state.lock().unsubscribe(&entry.client_id, filter);
            answers.push(subscription.is_some());
            let Some(subscription) = subscription else {
                continue;
            };
            self.metrics.subscriptions.dec();
            match &subscription.group {
                Some(group) => self.members.leave(entry, group),
                None => self.relist(entry, Some(&subscription), None),
            }
            removed.push(subscription);
        }
        self.drop_unwanted_topics(entry, &removed);
        Ok(answers)
    }

    /// Stops reading the Kafka topics that no subscription of the session matches any more, now
    /// that `removed` are unsubscribed.
    fn drop_unwanted_topics(&self, entry: &SessionEntry, removed: &[Arc<Subscription>]) {
        let image = self.core.image();
        let state = &mut *entry.state.lock();
        let subscriptions = state.subscriptions();
        let is_topic_wanted = |topic: &Topic| {
            let wants = |sub: &Arc<Subscription>| {
                sub.is_plain() && self.router.is_relevant(&image, &sub.filter, topic)
            };
            // Filters of one topic mostly sort next to each other, so the search starts at the
            // removed filter.
            let Some(gone) = removed.iter().find(|sub| wants(sub)) else {
                return true;
            };

            let at = &*gone.full;
            let mut before = subscriptions
                .range::<str, _>((Unbounded, Excluded(at)))
                .rev();
            let after = subscriptions.range::<str, _>((Excluded(at), Unbounded));
            let mut nearest_first = before.next().into_iter().chain(after).chain(before);
            nearest_first.any(|(_, sub)| wants(sub))
        };

        let mut unwanted = state.inbox().follower().topics();
        unwanted.retain(|id| {
            image
                .topic_by_id(*id)
                .is_none_or(|topic| !is_topic_wanted(topic))
        });
        state.forget_topics(&unwanted);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::tests::{Node, put, subscribe, take};

    /// The record at offset 1 is dispatched after the start was found, and before the subscription is inserted.
    #[tokio::test]
    async fn a_new_subscription_stops_the_follower_and_excludes_what_that_has_passed() {
        let node = Node::start_with(mainstem_config::Config::default()).await;
        let sender = node.connect("sender", 0).await.session;
        put(&sender, "cmd/a", "first", QoS::AtLeastOnce).await;
        let device = node.connect("device", 1000).await.session;
        subscribe(&device, "cmd/a", QoS::ExactlyOnce).await;
        let mut late = Subscription::clone(&device.entry.state.lock().subscriptions()["cmd/a"]);
        (late.full, late.filter) = ("cmd/+".into(), "cmd/+".into());
        put(&sender, "cmd/a", "passed", QoS::AtLeastOnce).await;
        let passed = take(&device, 1).await.remove(0).token;
        while !device.entry.state.lock().inbox().is_caught_up() {
            assert!(device.next(1).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        assert!(late.covers(passed.partition, passed.offset));
        let subscriptions = &device.connections.subscriptions;
        let inserted = subscriptions.insert_subscription(&device.entry, late, 0, None);
        assert!(!inserted.covers(passed.partition, passed.offset));
        assert!(!device.entry.state.lock().inbox().is_caught_up());
    }
}
