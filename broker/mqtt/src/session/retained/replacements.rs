//! Tracks the live messages that a session has queued while retained messages are still to come. A
//! retained message must not follow the message that has replaced it.

use std::collections::HashMap;

use mainstem_broker_follower::LogFollower;
use mainstem_record::{Offset, PartitionId};

use crate::{
    limits::RETAINED_OVERTAKERS_MAX,
    session::inbox::{
        delivery::{Delivery, Origin},
        topics::hash as topic_hash,
    },
};

#[derive(Debug, Default)]
pub(super) struct Replacements {
    /// The latest live message of each MQTT topic that the session has queued while retained
    /// messages are pending. The key is a hash of the topic, so that long topics take no more
    /// memory.
    topics: HashMap<u64, Latest>,
    /// The number of tracked topics when live delivery last had to stop, to bound the tracking.
    /// `None` while live delivery may go on.
    held_at: Option<usize>,
}

/// The partition and offset of a topic's latest queued live message, and of the latest one with
/// RETAIN.
#[derive(Debug, Default)]
struct Latest {
    any: Option<(PartitionId, Offset)>,
    with_retain: Option<(PartitionId, Offset)>,
}

impl Replacements {
    pub(super) fn note(&mut self, delivery: &Delivery) {
        let message = &delivery.message;
        let token = &delivery.token;
        let is_historical = !message.retain && message.properties.is_historical();
        if matches!(token.origin, Origin::OwnFollower) && !is_historical {
            let latest = self.topics.entry(topic_hash(&message.topic)).or_default();
            latest.any = Some((token.partition, token.offset));
            if message.retain {
                latest.with_retain = latest.any;
            }
        }
    }

    /// Returns the record of the latest live message that set or cleared the retained message of
    /// `topic`. A message without RETAIN counts only if `is_last_value` holds for the message's
    /// partition.
    pub(super) fn latest(
        &self,
        topic: &str,
        is_last_value: impl Fn(PartitionId) -> bool,
    ) -> Option<(PartitionId, Offset)> {
        let latest = self.topics.get(&topic_hash(topic))?;
        let any = latest.any.filter(|(id, _)| is_last_value(*id));
        any.or(latest.with_retain)
    }

    /// Bounds the number of topics whose live messages are tracked, to which at most a full queue
    /// is added between two calls. Returns whether live messages have to wait in the log until the
    /// retained ones are queued.
    pub(super) fn hold(
        &mut self,
        follower: &mut LogFollower,
        is_last_value: impl Fn(PartitionId) -> bool,
    ) -> bool {
        if self.held_at.is_none() {
            if self.topics.len() < RETAINED_OVERTAKERS_MAX {
                return false;
            }
            self.prune(is_last_value);
            if self.topics.len() < RETAINED_OVERTAKERS_MAX / 2 {
                return false;
            }
        }
        // A read that was in flight, or a new partition, may have brought the follower to a tail again.
        if self.held_at.replace(self.topics.len()) != Some(self.topics.len()) {
            follower.fall_behind_everywhere();
        }
        true
    }

    /// Stops tracking the topics whose live messages cannot have replaced a retained message.
    fn prune(&mut self, is_last_value: impl Fn(PartitionId) -> bool) {
        let mut known = HashMap::new();
        self.topics.retain(|_, latest| {
            latest.with_retain.is_some()
                || latest
                    .any
                    .is_some_and(|(id, _)| *known.entry(id).or_insert_with(|| is_last_value(id)))
        });
    }
}

#[cfg(test)]
impl super::PendingRetained {
    /// For tests: simulates the start or the end of a SUBSCRIBE's join.
    pub(crate) fn set_joining(&mut self, is_joining: bool) {
        self.is_joining = is_joining;
    }

    pub(crate) fn replacement(&self, topic: &str) -> Option<(PartitionId, Offset)> {
        self.replacements.latest(topic, |_| false)
    }
}
