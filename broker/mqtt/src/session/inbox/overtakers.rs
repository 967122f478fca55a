//! The live messages that a session has queued while retained ones are still to come. A retained
//! message must not follow the message that has replaced it.

use std::collections::HashMap;

use mainstem_record::{Offset, PartitionId};

use super::{Inbox, topics::hash};
use crate::{Delivery, delivery::Origin, limits::RETAINED_OVERTAKERS_MAX, session::RetainedJob};

#[derive(Debug, Default)]
pub(super) struct Overtakers {
    /// By a hash of the topic, so that long topics take no more memory.
    latest: HashMap<u64, Latest>,
    /// A SUBSCRIBE has not queued its jobs yet.
    pub(super) is_expected: bool,
    /// Nor has the task of the late jobs.
    is_late_expected: bool,
    /// The feeds wait until the retained messages are queued, so that no more topics have to be noted.
    is_full: bool,
}

/// The latest live messages of a topic.
#[derive(Debug, Default)]
struct Latest {
    any: Option<(PartitionId, Offset)>,
    with_retain: Option<(PartitionId, Offset)>,
}

// === impl Overtakers ===

impl Overtakers {
    pub(super) fn note(&mut self, delivery: &Delivery) {
        let (key, token) = (hash(&delivery.message.topic), &delivery.token);
        if matches!(token.origin, Origin::Feed) {
            let latest = self.latest.entry(key).or_default();
            latest.any = Some((token.partition, token.offset));
            if delivery.message.retain {
                latest.with_retain = latest.any;
            }
        }
    }

    /// Forgets the topics whose messages have replaced no retained one.
    fn prune(&mut self, is_last_value: impl Fn(PartitionId) -> bool) {
        let mut known = HashMap::new();
        self.latest.retain(|_, latest| {
            latest.with_retain.is_some()
                || latest
                    .any
                    .is_some_and(|(id, _)| *known.entry(id).or_insert_with(|| is_last_value(id)))
        });
    }
}

// === impl Inbox ===

impl Inbox {
    /// Starts noting live messages, before a subscription that gets retained ones goes live. The feeds fall
    /// behind, so that the retained messages come first, and no record is matched without that subscription.
    pub(crate) fn expect_retained(&mut self) {
        self.own.follower.fall_behind_everywhere();
        self.own
            .queue
            .overtakers
            .get_or_insert_default()
            .is_expected = true;
    }

    /// Queues the jobs that were expected.
    pub(crate) fn queue_retained(&mut self, jobs: impl Iterator<Item = RetainedJob>) {
        self.retained_jobs.extend(jobs);
        if let Some(overtakers) = &mut self.own.queue.overtakers {
            overtakers.is_expected = false;
        }
    }

    /// Starts noting live messages, before the join of the late jobs.
    pub(crate) fn expect_late(&mut self) {
        self.own
            .queue
            .overtakers
            .get_or_insert_default()
            .is_late_expected = true;
    }

    /// That join is over. Returns whether live messages were noted throughout, which the end of a
    /// connection prevents.
    pub(crate) fn end_late(&mut self) -> bool {
        let overtakers = self.own.queue.overtakers.as_mut();
        overtakers.is_some_and(|it| std::mem::take(&mut it.is_late_expected))
    }

    /// Stops noting them if no retained message is to come.
    pub(crate) fn settle_retained(&mut self) {
        if self.retained_jobs.is_empty() {
            self.own
                .queue
                .overtakers
                .take_if(|it| !it.is_expected && !it.is_late_expected);
        }
    }

    /// Bounds the notes, to which at most a full queue is added between two calls. Returns whether the feeds
    /// must not be read. They are behind then.
    pub(crate) fn hold_feeds(&mut self, is_last_value: impl Fn(PartitionId) -> bool) -> bool {
        let Some(overtakers) = &mut self.own.queue.overtakers else {
            return false;
        };
        if !overtakers.is_full && overtakers.latest.len() >= RETAINED_OVERTAKERS_MAX {
            overtakers.prune(is_last_value);
            overtakers.is_full = overtakers.latest.len() >= RETAINED_OVERTAKERS_MAX / 2;
        }
        let is_full = overtakers.is_full;
        if is_full {
            self.own.follower.fall_behind_everywhere();
        }
        is_full
    }

    /// The record of the latest live message that set or cleared the retained message of `topic`.
    /// Those without RETAIN do so only if `is_last_value` holds for their partition.
    pub(crate) fn overtaker(
        &self,
        topic: &str,
        is_last_value: impl Fn(PartitionId) -> bool,
    ) -> Option<(PartitionId, Offset)> {
        let latest = self
            .own
            .queue
            .overtakers
            .as_ref()?
            .latest
            .get(&hash(topic))?;
        let any = latest
            .any
            .filter(|(partition, _)| is_last_value(*partition));
        any.or(latest.with_retain)
    }
}
