//! Keeps subscribers in step with the metadata. Subscribers follow new topics and leave deleted
//! ones. A change of a topic's `mqtt.access`, and a new route, have the same effects.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use mainstem_broker_core::{Core, Isolation};
use mainstem_broker_follower::StartAt;
use mainstem_broker_mapping::{self as mapping};
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_broker_mqtt_routes::Router;
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{PartitionId, TimestampMs, TopicId};

use crate::{
    delivery::Deliverer,
    limits::{CLOCK_SKEW_MS_MAX, RETRY_PAUSE},
    session::{store::Sessions, subscriptions::Subscriptions},
    share::coordinator::Coordinator,
};

/// The properties of a Kafka topic whose changes make MQTT subscribers start or stop reading the
/// topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TopicState {
    partitions: usize,
    is_readable: bool,
    /// True if the Kafka topic is closed to MQTT, so that publishes to its first MQTT level go to
    /// the overflow topic.
    is_closed: bool,
    isolation: Isolation,
    /// The metadata version at which the newest MQTT route into this Kafka topic was added. `None`
    /// if no route leads to the topic.
    last_route: Option<u64>,
}

/// The topics whose [`TopicState`] may differ between two images.
fn topics_to_look_at(before: &Image, image: &Image) -> Vec<TopicId> {
    let mut ids = image.affected_topics(before);
    if !Arc::ptr_eq(&before.mqtt_routes, &image.mqtt_routes) {
        let names = before
            .mqtt_routes
            .topics()
            .chain(image.mqtt_routes.topics());
        ids.extend(names.filter_map(|name| image.topics.get(name)));
        ids.sort_unstable();
        ids.dedup();
    }
    ids
}

/// The service that makes this node's MQTT sessions and shared subscriptions start or stop reading
/// Kafka topics when topics, their configs or the routes change.
pub(crate) struct TopicChanges {
    pub(crate) core: Arc<Core>,
    pub(crate) router: Arc<Router>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) subscriptions: Arc<Subscriptions>,
}

impl TopicChanges {
    fn seen(&self, image: &Image, ids: &[TopicId]) -> BTreeMap<TopicId, TopicState> {
        let topics = ids.iter().filter_map(|id| image.topic_by_id(*id));
        let visible = topics.filter(|topic| !topic.internal);
        let seen = visible.map(|topic| {
            let is_readable = self.delivery.is_readable(topic);
            let routes = image.mqtt_routes.reaching(&topic.name);
            (
                topic.id,
                TopicState {
                    partitions: topic.partitions.len(),
                    is_readable,
                    is_closed: self.router.access(topic) == MqttAccess::None,
                    isolation: self.delivery.isolation(topic),
                    last_route: routes.iter().map(|route| route.added.version).max(),
                },
            )
        });
        seen.collect()
    }

    /// Returns a future that follows the metadata until the node stops. The existing topics are
    /// noted during this call, and not when the future first runs, because a session may connect
    /// before that.
    pub(crate) fn follow_metadata(
        self: &Arc<Self>,
    ) -> impl Future<Output = ()> + Send + 'static + use<> {
        let watcher = self.clone();
        let mut changes = watcher.core.metadata.changes();
        let mut opened = watcher.core.routing.opened_partitions();
        let mut last = watcher.core.image();
        let mut all = watcher.seen(&last, &last.changed_topics(&Image::default()));
        watcher.router.followed.send_replace(last.version);

        async move {
            loop {
                let mut is_again = false;
                tokio::select! {
                    biased;
                    () = watcher.core.stop.cancelled() => return,
                    changed = changes.changed() => if changed.is_err() { return },
                    _ = opened.changed() => is_again = true,
                }

                // Mark the value as seen before taking the image, so that a later change wakes this
                // task again.
                changes.borrow_and_update();
                // A new topic is in the metadata before the partitions are open. While this lock is
                // held, the partitions of every topic in the image are open.
                let topics_stand_still = watcher.core.topic_admin.change_lock.lock().await;
                // Take the awaited topics before the image, so that the image has all of them.
                let awaited = is_again.then(|| watcher.core.routing.take_awaited_topics());
                let image = watcher.core.image();

                let ids = topics_to_look_at(&last, &image);
                let before: BTreeMap<_, _> =
                    ids.iter().filter_map(|id| all.remove_entry(id)).collect();
                let now = watcher.seen(&image, &ids);
                all.extend(&now);
                if now != before {
                    watcher.topics_changed(&image, &before, &now, &all);
                }

                if let Some(awaited) = awaited {
                    // Follow the topics that could not be followed when they were first wanted.
                    let topics = awaited
                        .iter()
                        .filter_map(|id| image.topic_by_id(*id).cloned());
                    watcher.follow_topics(
                        &image,
                        &topics
                            .map(|topic| (topic, StartAt::Left))
                            .collect::<Vec<_>>(),
                    );
                }

                drop(topics_stand_still);
                watcher.router.followed.send_replace(image.version);
                last = image;
            }
        }
    }

    /// Makes sessions and shared subscriptions start or stop reading Kafka topics after a metadata
    /// change. `before` and `now` have the topics that may have changed, and `all` has every
    /// current topic.
    fn topics_changed(
        self: &Arc<Self>,
        image: &Image,
        before: &BTreeMap<TopicId, TopicState>,
        now: &BTreeMap<TopicId, TopicState>,
        all: &BTreeMap<TopicId, TopicState>,
    ) {
        for (id, seen) in now {
            if before
                .get(id)
                .is_none_or(|old| old.isolation != seen.isolation)
                && let Some(topic) = image.topic_by_id(*id)
            {
                partitions_of(topic)
                    .for_each(|partition| self.delivery.dispatchers.wake(partition));
            }
        }

        let is_open = |id: &TopicId| all.get(id).is_some_and(|seen| seen.is_readable);
        let closed = before
            .iter()
            .any(|(id, seen)| seen.is_readable && !is_open(id));
        let mut opened: Vec<(Arc<Topic>, StartAt)> = Vec::new();
        for (id, seen) in now.iter().filter(|(_, seen)| seen.is_readable) {
            let start = match before.get(id) {
                None => StartAt::Left,
                Some(old) if old.partitions < seen.partitions => StartAt::Left,
                // Records that were written while the topic was closed belong to no subscription.
                Some(old) if !old.is_readable => StartAt::End,
                Some(old) if old.last_route < seen.last_route => StartAt::Left,
                Some(_) => continue,
            };
            opened.extend(image.topic_by_id(*id).map(|topic| (topic.clone(), start)));
        }

        if closed {
            for entry in &self.sessions.online {
                entry
                    .state
                    .lock()
                    .close_topics(image, |topic| is_open(&topic));
            }
            let groups = &self.coordinator;
            groups.retain_topics(image, |topic| is_open(&topic));
        }

        self.follow_closed_levels(image, before, now);
        self.follow_topics(image, &opened);
    }

    /// Makes the subscribers of a level follow the overflow topic, which takes the level's
    /// publishes while the level's own topic is closed.
    fn follow_closed_levels(
        self: &Arc<Self>,
        image: &Image,
        before: &BTreeMap<TopicId, TopicState>,
        now: &BTreeMap<TopicId, TopicState>,
    ) {
        let mut closed = Vec::new();
        let mut reopened = Vec::new();
        for (id, seen) in now {
            let Some((old, topic)) = before.get(id).zip(image.topic_by_id(*id)) else {
                continue;
            };
            // The subscribers of other levels always follow the overflow topic.
            if old.is_closed != seen.is_closed && mapping::was_always_own(image, &topic.name) {
                if seen.is_closed {
                    closed.push(topic.name.clone())
                } else {
                    reopened.push(topic.name.clone())
                }
            }
        }
        self.follow_closed(image, &closed);
        self.delivery.note_reopened(&reopened);
    }

    /// Makes the connected subscribers of the first MQTT `levels` read the overflow topic, because
    /// those levels' Kafka topics were just closed to MQTT.
    fn follow_closed(self: &Arc<Self>, image: &Image, levels: &[String]) {
        let Some(overflow) = image.topic(OVERFLOW_TOPIC) else {
            return;
        };
        if levels.is_empty() {
            return;
        }

        let closed = &self.delivery.closed;
        // Another node may have applied the closure first.
        let now_ms = self.core.env.wall_ms();
        // The clock may have been set back since a level was reopened.
        let reopened_ms =
            Some(closed.reopened_ms.load(Ordering::SeqCst)).filter(|ms| *ms <= now_ms);
        let since_ms = now_ms.saturating_sub(CLOCK_SKEW_MS_MAX);
        let since = TimestampMs(since_ms.max(reopened_ms.unwrap_or(since_ms)));

        for id in partitions_of(overflow) {
            closed.set_start(id, levels, None);
            let watcher = self.clone();
            let levels = levels.to_vec();
            self.core.spawn("mqtt closed levels", async move {
                let following = Box::pin(watcher.follow_since(id, &levels, since));
                watcher.core.stop.run_until_cancelled(following).await;
            });
        }
    }

    async fn follow_since(
        self: &Arc<Self>,
        id: PartitionId,
        levels: &[String],
        since: TimestampMs,
    ) {
        let start = loop {
            let start = self.core.routing.arrived_since(id, since).await;
            if start.is_some() || self.core.image().partition(id).is_none() {
                break start;
            }
            self.core.env.sleep(RETRY_PAUSE).await;
        };
        self.delivery.closed.set_start(id, levels, start);
        let image = self.core.image();
        if let Some(overflow) = image.topic_by_id(id.topic) {
            self.follow_topics(&image, &[(overflow.clone(), StartAt::Left)]);
        }
    }

    /// Makes every subscriber that wants one of `topics` follow all partitions of that topic.
    fn follow_topics(self: &Arc<Self>, image: &Image, topics: &[(Arc<Topic>, StartAt)]) {
        if topics.is_empty() {
            return;
        }
        for entry in self.sessions.all_online() {
            for (topic, start) in topics {
                self.subscriptions
                    .follow_topic(&entry, image, topic, *start);
            }
        }
        self.coordinator.follow_topics(image, topics);
    }
}
