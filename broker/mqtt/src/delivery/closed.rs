//! Tracks the first levels whose Kafka topic is closed to MQTT, and whose publishes therefore go to
//! the overflow topic.
//!
//! A subscription from before the closure has no start offset in the overflow topic. Reading that
//! topic from the beginning would give a connected subscriber the messages of earlier closures, and
//! a lag for which the subscriber can be disconnected.
//!
//! The first publish records the closure in the metadata, and the closure's boundary is the start
//! offset.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, Ordering},
};

use mainstem_broker_follower::StartAt;
use mainstem_broker_mapping::{self as mapping, topic::split_first_level};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::Deliverer;

/// The first MQTT topic levels that this node has seen diverted to the overflow topic, because the
/// level's Kafka topic is closed to MQTT.
#[derive(Default)]
pub(crate) struct ClosedLevels {
    /// The time at which this node last saw a Kafka topic reopened to MQTT, in milliseconds since
    /// the Unix epoch. No earlier closure has diverted messages to the overflow topic after this
    /// time.
    pub(crate) reopened_ms: AtomicI64,
    /// For each partition of the overflow topic, the offset from which each closed first MQTT
    /// level's publishes are stored there. `None` while the offset is being looked up.
    starts: Mutex<BTreeMap<PartitionId, BTreeMap<String, Option<Offset>>>>,
}

// === impl ClosedLevels ===

impl ClosedLevels {
    pub(crate) fn set_start(&self, id: PartitionId, levels: &[String], start: Option<Offset>) {
        let levels = levels.iter().map(|level| (level.clone(), start));
        self.starts.lock().entry(id).or_default().extend(levels);
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Returns the first offset of a subscription in a partition for which the subscription has no
    /// stored start. Returns `None` if the offset is not known yet; the subscriber then follows the
    /// partition later.
    pub(crate) fn first_offset(
        &self,
        image: &Image,
        filter: &str,
        topic: &Topic,
        partition: PartitionId,
        start: StartAt,
    ) -> Option<Offset> {
        let (level, _) = split_first_level(filter);
        let starts = self.closed.starts.lock();
        match starts.get(&partition).and_then(|levels| levels.get(level)) {
            Some(known)
                if start == StartAt::Left && !mapping::is_routed_to(image, filter, topic) =>
            {
                *known
            }
            _ => Some(mapping::first_offset(image, filter, topic, partition)),
        }
    }

    /// Records that the Kafka topics of these first MQTT `levels` accept MQTT publishes again, and
    /// forgets the levels' start offsets in the overflow topic.
    pub(crate) fn note_reopened(&self, levels: &[String]) {
        if levels.is_empty() {
            return;
        }
        let closed = &self.closed;
        let now_ms = self.core.env.wall_ms();
        for of_partition in closed.starts.lock().values_mut() {
            of_partition.retain(|level, _| !levels.contains(level));
        }
        closed.reopened_ms.store(now_ms, Ordering::SeqCst);
    }
}
