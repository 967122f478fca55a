//! Starts the dispatchers of a topic for the first follower, and stops the dispatchers after the
//! last follower has left.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
};

use mainstem_broker_core::Core;
use mainstem_broker_follower::{Begin, StartAt, TailPosition, TopicTails};
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_log::Ends;
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::DropGuard;

use super::{Deliverer, dispatcher::Dispatcher, sketch::Sketch};

/// The registry of a node's running dispatchers. Each dispatcher pushes the new records of one
/// partition to MQTT subscribers.
#[derive(Default)]
pub(crate) struct Dispatchers(Mutex<DispatcherRegistry>);

#[derive(Default)]
struct DispatcherRegistry {
    partitions: BTreeMap<PartitionId, Weak<RunningDispatcher>>,
    /// The dispatchers' positions in the partitions of each Kafka topic. An entry is replaced when
    /// the topic gains a dispatcher.
    topics: HashMap<TopicId, Weak<TopicTails>>,
}

/// A handle on the task that pushes a partition's new records to MQTT subscribers. Dropping the
/// handle stops the task.
pub(crate) struct RunningDispatcher {
    pub(crate) tail: Arc<TailPosition>,
    /// The offset of the partition at which this dispatcher began pushing records to MQTT
    /// subscribers.
    pub(crate) origin: Offset,
    pub(super) sketch: Arc<Sketch>,
    notify: Arc<Notify>,
    _stop: DropGuard,
}

/// A Kafka topic with running dispatchers, which an MQTT subscriber is about to follow.
pub(crate) struct OpenTopic<'a> {
    pub(crate) tails: Arc<TopicTails>,
    core: &'a Arc<Core>,
}

// === impl Dispatchers ===

impl Dispatchers {
    pub(super) fn get(&self, partition: PartitionId) -> Option<Arc<RunningDispatcher>> {
        self.0.lock().partitions.get(&partition)?.upgrade()
    }

    /// Wakes the dispatcher of a partition, if one runs.
    pub(crate) fn wake(&self, partition: PartitionId) {
        if let Some(running) = self.get(partition) {
            running.notify.notify_one();
        }
    }

    /// Returns all running dispatchers, ordered by partition.
    pub(crate) fn all(&self) -> Vec<Arc<RunningDispatcher>> {
        let registry = self.0.lock();
        registry
            .partitions
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Removes a partition's ended dispatcher from the node's registry. A newer dispatcher of the
    /// same partition stays registered.
    fn forget(&self, partition: PartitionId) {
        let DispatcherRegistry { partitions, topics } = &mut *self.0.lock();
        if partitions.get(&partition).map(Weak::strong_count) == Some(0) {
            partitions.remove(&partition);
        }
        if topics.get(&partition.topic).map(Weak::strong_count) == Some(0) {
            topics.remove(&partition.topic);
        }
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Starts a dispatcher for each readable partition of `topic` that lacks one, so that an MQTT
    /// subscriber can follow the topic. The dispatchers run as long as a subscriber holds the
    /// returned tails.
    pub(crate) fn open(self: &Arc<Self>, topic: &Topic) -> OpenTopic<'_> {
        let known = self
            .dispatchers
            .0
            .lock()
            .topics
            .get(&topic.id)
            .and_then(Weak::upgrade);
        let is_whole = |known: &Arc<TopicTails>| {
            known.partition_count() >= topic.partitions.len()
                && known.partitions().all(|(_, tail)| tail.is_some())
        };
        OpenTopic {
            tails: known
                .filter(is_whole)
                .unwrap_or_else(|| self.open_partitions(topic)),
            core: &self.core,
        }
    }

    /// Returns the dispatchers' positions in all partitions of a Kafka topic, after starting the
    /// dispatchers that are missing.
    fn open_partitions(self: &Arc<Self>, topic: &Topic) -> Arc<TopicTails> {
        let readers = partitions_of(topic).map(|id| self.core.routing.reader(id).ok());
        let ends: Vec<_> = readers.map(|reader| Some(reader?.ends())).collect();
        let registry = &mut *self.dispatchers.0.lock();
        let known = registry.topics.get(&topic.id).and_then(Weak::upgrade);
        let known_count = known.as_ref().map_or(0, |known| known.partition_count());
        let is_complete = |known: &Arc<TopicTails>| {
            let mut pairs = known.partitions().zip(&ends);
            known_count >= ends.len()
                && pairs.all(|((_, tail), ends)| tail.is_some() || ends.is_none())
        };
        known.filter(is_complete).unwrap_or_else(|| {
            let count = known_count.max(ends.len());
            self.start_dispatchers(registry, topic, count, &ends)
        })
    }

    /// Builds and registers the list of dispatcher positions for the first `count` partitions of a
    /// topic. Running dispatchers are reused, and one is started for each other partition that has
    /// `ends`.
    fn start_dispatchers(
        self: &Arc<Self>,
        registry: &mut DispatcherRegistry,
        topic: &Topic,
        count: usize,
        ends: &[Option<Ends>],
    ) -> Arc<TopicTails> {
        let mut all = Vec::with_capacity(count);
        for (place, id) in TopicTails::partition_ids(topic.id).take(count).enumerate() {
            let running = registry.partitions.get(&id).and_then(Weak::upgrade);
            all.push(running.or_else(|| {
                let started = self.start_dispatcher(topic, id, ends.get(place)?.as_ref()?);
                registry.partitions.insert(id, Arc::downgrade(&started));
                Some(started)
            }));
        }
        let tails = all.iter().map(|one| Some(one.as_ref()?.tail.clone()));
        let tails = Arc::new(TopicTails::new(topic.id, tails.collect(), all));
        registry.topics.insert(topic.id, Arc::downgrade(&tails));
        tails
    }

    /// Starts a dispatcher at the deliverable end of a partition.
    fn start_dispatcher(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
        ends: &Ends,
    ) -> Arc<RunningDispatcher> {
        let origin = self.isolation(topic).end_of(ends);
        let tail = Arc::new(TailPosition::new(id, origin));
        tail.learn_gaps(&self.core.image(), Offset::ZERO..origin);
        tail.set_known_end(ends.committed_end);
        let stop = self.core.stop.child_token();
        let notify = Arc::<Notify>::default();
        let dispatcher = Dispatcher::new(self, topic, tail.clone(), notify.clone(), stop.clone());
        let sketch = dispatcher.sketch.clone();
        let deliverer = self.clone();
        self.core.spawn("mqtt dispatcher", async move {
            dispatcher.run().await;
            deliverer.dispatchers.forget(id);
        });
        Arc::new(RunningDispatcher {
            tail,
            origin,
            sketch,
            notify,
            _stop: stop.drop_guard(),
        })
    }
}

// === impl OpenTopic ===

impl OpenTopic<'_> {
    /// Returns the ends of a partition, or `None` if the partition cannot be read.
    pub(crate) fn ends(&self, partition: PartitionId) -> Option<Ends> {
        Some(self.core.routing.reader(partition).ok()?.ends())
    }

    /// Returns the offset at which a subscriber resumes a partition that it last read up to `left`.
    /// In a cluster that accepts no other nodes, the offset is capped at the log's end.
    pub(crate) fn resume_at(&self, left: Offset, ends: &Ends) -> Offset {
        // On a single node, a position is above the end only if a power cut has taken unsynced records. In a
        // cluster, the subscriber may come from a node that knew of more records, which must not come again.
        if self.core.routing.access().is_none() {
            left.min(ends.log_end)
        } else {
            left
        }
    }

    /// Returns the offset at which live messages begin in a partition, or `None` if that is not
    /// known yet. `parked` is the position of an earlier connection, and `first` gives the start of
    /// the subscriptions.
    pub(crate) fn begin(
        &self,
        partition: PartitionId,
        parked: Option<Offset>,
        start: StartAt,
        first: impl FnOnce() -> Option<Offset>,
    ) -> Option<Begin> {
        let left = parked.or_else(first)?;
        // A new subscription, or a partition that appears while the subscriber is connected, is delivered whole.
        if start == StartAt::Left && parked.is_none() {
            return Some(Begin {
                next: left,
                online_from: Offset::ZERO,
            });
        }
        let ends = self.ends(partition)?;
        Some(Begin {
            next: match start {
                StartAt::Left | StartAt::Resumed => self.resume_at(left, &ends),
                StartAt::End => ends.committed_end,
            },
            online_from: ends.committed_end,
        })
    }
}
