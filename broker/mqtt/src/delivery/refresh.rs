//! Which partitions a subscription wants, and what happens when topics come, go or change their
//! exposure, and when routes are added.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_core::Isolation;
use mainstem_broker_mapping as mapping;
use mainstem_config::MqttAccess;
use mainstem_metadata::{Image, Topic};
use mainstem_record::TopicId;

use super::partitions_of;
use crate::{hub::Hub, session::StartAt};

/// What is seen of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TopicState {
    partitions: usize,
    is_readable: bool,
    /// Whether the publishes of its level go to the overflow topic.
    is_closed: bool,
    isolation: Isolation,
    /// The version at which the last route into it was added.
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

impl Hub {
    /// Whether a filter may match records of a Kafka topic, by its first level.
    pub(crate) fn is_relevant(&self, image: &Image, filter: &str, kafka_topic: &Topic) -> bool {
        self.router.holds_by_default(image, filter, kafka_topic)
            || mapping::is_routed_to(image, filter, kafka_topic)
    }

    /// Whether subscribers may see a topic's records.
    pub(crate) fn is_readable(&self, topic: &Topic) -> bool {
        mapping::is_readable(mapping::access(topic, &self.core.topic_config(topic)))
    }

    fn seen(&self, image: &Image, ids: &[TopicId]) -> BTreeMap<TopicId, TopicState> {
        let topics = ids.iter().filter_map(|id| image.topic_by_id(*id));
        let visible = topics.filter(|topic| !topic.internal);
        let seen = visible.map(|topic| {
            let is_readable = self.is_readable(topic);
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

    /// Follows the metadata until the node ends. What is there already is looked at now, not when
    /// the future first runs: a session may connect before that.
    pub(crate) fn follow_metadata(
        self: &Arc<Self>,
    ) -> impl Future<Output = ()> + Send + 'static + use<> {
        let hub = self.clone();
        let mut changes = hub.core.metadata.changes();
        let mut opened = hub.core.opened_partitions();
        let mut last = hub.core.image();
        let mut all = hub.seen(&last, &last.changed_topics(&Image::default()));
        hub.router.followed.send_replace(last.version);
        async move {
            loop {
                let mut is_again = false;
                tokio::select! {
                    biased;
                    () = hub.core.stop.cancelled() => return,
                    changed = changes.changed() => if changed.is_err() { return },
                    _ = opened.changed() => is_again = true,
                }
                // Marks the value as seen before the image is taken: a later one wakes again.
                changes.borrow_and_update();
                // A new topic is in the metadata before its partitions are open. While this lock is
                // held, every topic of the image has its partitions open.
                let topics_stand_still = hub.core.topics_change.lock().await;
                // Before the image is taken, which then has them all.
                let awaited = is_again.then(|| hub.core.take_awaited_topics());
                let image = hub.core.image();
                let ids = topics_to_look_at(&last, &image);
                let before: BTreeMap<_, _> =
                    ids.iter().filter_map(|id| all.remove_entry(id)).collect();
                let now = hub.seen(&image, &ids);
                all.extend(&now);
                if now != before {
                    hub.topics_changed(&image, &before, &now, &all);
                }
                if let Some(awaited) = awaited {
                    // What could not be followed when it was wanted.
                    let topics = awaited
                        .iter()
                        .filter_map(|id| image.topic_by_id(*id).cloned());
                    hub.add_all_feeds(
                        &image,
                        &topics
                            .map(|topic| (topic, StartAt::Left))
                            .collect::<Vec<_>>(),
                    );
                }
                drop(topics_stand_still);
                hub.router.followed.send_replace(image.version);
                last = image;
            }
        }
    }

    /// `before` and `now` have the topics that may have changed, and `all` has every present one.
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
                // What was written while it was closed belongs to no subscription.
                Some(old) if !old.is_readable => StartAt::End,
                Some(old) if old.last_route < seen.last_route => StartAt::Left,
                Some(_) => continue,
            };
            opened.extend(image.topic_by_id(*id).map(|topic| (topic.clone(), start)));
        }
        if closed {
            for entry in &self.sessions.online {
                let mut state = entry.state.lock();
                if state.inbox.used().is_none() {
                    continue;
                }
                state.close_feeds(image, |partition| is_open(&partition.topic));
                state.inbox.close_replay_feeds(
                    |partition| is_open(&partition.topic),
                    |partition| all.contains_key(&partition.topic),
                );
            }
            let groups = &self.shares.coordinator;
            groups.retain_feeds(image, |partition| is_open(&partition.topic));
        }
        self.follow_closed_levels(image, before, now);
        self.add_all_feeds(image, &opened);
    }

    /// The publishes of a level go to the overflow topic while its own topic is closed. Has its subscribers
    /// follow them there.
    fn follow_closed_levels(
        self: &Arc<Self>,
        image: &Image,
        before: &BTreeMap<TopicId, TopicState>,
        now: &BTreeMap<TopicId, TopicState>,
    ) {
        let (mut closed, mut reopened) = (Vec::new(), Vec::new());
        for (id, seen) in now {
            let Some((old, topic)) = before.get(id).zip(image.topic_by_id(*id)) else {
                continue;
            };
            // The subscribers of other levels always follow the overflow topic.
            if old.is_closed != seen.is_closed && mapping::was_always_own(image, &topic.name) {
                match seen.is_closed {
                    true => closed.push(topic.name.clone()),
                    false => reopened.push(topic.name.clone()),
                }
            }
        }
        self.follow_closed(image, &closed);
        self.note_reopened(&reopened);
    }

    /// Gives everybody who wants one of `topics` and does not follow it a feed of it.
    pub(super) fn add_all_feeds(self: &Arc<Self>, image: &Image, topics: &[(Arc<Topic>, StartAt)]) {
        if topics.is_empty() {
            return;
        }
        for entry in self.sessions.all_online() {
            for (topic, start) in topics {
                self.add_feeds(&entry, image, topic, *start);
            }
        }
        self.shares.coordinator.add_feeds(self, image, topics);
    }
}
