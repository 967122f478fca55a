//! The subscriptions whose retained messages have not all been sent. They are stored with the session's
//! positions and flights, so that its next owner sends those messages.
//!
//! One of QoS 0 or 1 then starts anew. One of QoS 2 has a *walk*: it gets its messages in the order of their
//! topics, and goes on behind the last one that became a flight.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::Inbox;
use crate::{
    delivery::Token,
    session::{
        RetainedJob, Subscription,
        records::{OutboundRecord, WalkRecord},
    },
};

/// Bytes of filters without a walk that are stored. Beyond that, [`ALL_FILTERS`] is stored instead.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// Stands for all of a session's subscriptions of QoS 0 and 1. No filter is empty.
const ALL_FILTERS: &str = "";
/// Bytes of walks beyond which a session gets no more of them.
const WALK_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Owed {
    /// Each with the number of its walk, or 0.
    filters: BTreeMap<Arc<str>, u64>,
    walks: BTreeMap<u64, WalkRecord>,
    last_number: u64,
    /// The walk of the last flight, unless the jobs have started anew since.
    sending: u64,
    /// Some of the messages are in no job and no queue: the next connection starts the jobs anew.
    is_interrupted: bool,
}

// === impl Owed ===

impl Owed {
    fn remove(&mut self, filter: &str) {
        if let Some(number) = self.filters.remove(filter) {
            self.walks.remove(&number);
        }
    }

    /// Replaces what is owed to the walk's subscription. Returns the walk's number.
    fn add_walk(&mut self, walk: WalkRecord) -> u64 {
        self.remove(&walk.filter);
        self.last_number += 1;
        self.filters.insert(walk.filter.clone(), self.last_number);
        self.walks.insert(self.last_number, walk);
        self.last_number
    }
}

// === impl Inbox ===

impl Inbox {
    /// The bytes of filters that may still get a walk.
    pub(crate) fn room_for_walks(&self) -> usize {
        let (mut bytes, mut last) = (0, None);
        for walk in self.owed.iter().flat_map(|owed| owed.walks.values()) {
            bytes += walk.filter.len() + walk.after.as_deref().map_or(0, str::len);
            if let Some(live_from) = walk.live_from.as_deref()
                && last.replace(live_from) != Some(live_from)
            {
                bytes += size_of_val(live_from);
            }
        }
        WALK_BYTES_MAX.saturating_sub(bytes)
    }

    /// Notes the jobs of one SUBSCRIBE, and gives a walk to those of QoS 2. Call it right after
    /// [`Inbox::expect_retained`].
    pub(crate) fn owe_retained(&mut self, jobs: &mut [RetainedJob]) {
        let live_from = self.passed_starts(jobs);
        let owed = self.owed.get_or_insert_default();
        for job in jobs {
            let filter = job.subscription.full.clone();
            if job.subscription.options.qos == QoS::ExactlyOnce {
                let walk = WalkRecord {
                    filter,
                    after: None,
                    live_from: job.is_new.then(|| live_from.clone()),
                };
                job.follow_walk(owed.add_walk(walk.clone()), &walk);
            } else {
                owed.remove(&filter);
                owed.filters.insert(filter, 0);
            }
        }
    }

    /// The feeds that have passed the start of a new QoS 2 subscription before it could match, and where they are.
    fn passed_starts(&self, jobs: &[RetainedJob]) -> Arc<[(PartitionId, Offset)]> {
        let has_walk = |job: &&RetainedJob| job.subscription.options.qos == QoS::ExactlyOnce;
        let new = jobs.iter().filter(has_walk).filter(|job| job.is_new);
        let mut all: Vec<_> = new.map(|job| job.subscription.starts.clone()).collect();
        all.dedup_by(|one, other| Arc::ptr_eq(one, other));
        let mut passed = BTreeMap::new();
        for (id, start) in all.iter().flat_map(|starts| starts.iter()) {
            let next = self.own.follower.position(*id);
            passed.extend(next.filter(|next| next > start).map(|next| (*id, next)));
        }
        passed.into_iter().collect()
    }

    /// A subscription has ended.
    pub(crate) fn forget_owed(&mut self, filter: &str) {
        if let Some(owed) = &mut self.owed {
            owed.remove(filter);
        }
    }

    /// Whether a subscription has a walk, which needs its starts.
    pub(crate) fn has_walk(&self, filter: &str) -> bool {
        let number = self.owed.as_ref().and_then(|owed| owed.filters.get(filter));
        number.is_some_and(|number| *number > 0)
    }

    /// The retained message of `topic` has become a flight.
    pub(crate) fn advance_walk(&mut self, number: u64, topic: &str) {
        let Some(owed) = self.owed.as_deref_mut() else {
            return;
        };
        let Some(walk) = owed.walks.get_mut(&number) else {
            return;
        };
        walk.after = Some(Arc::from(topic));
        // Jobs run one after the other, so the walk before it is over.
        let former = std::mem::replace(&mut owed.sending, number);
        if former != number
            && let Some(over) = owed.walks.remove(&former)
        {
            owed.filters.remove(&over.filter);
        }
    }

    /// Puts back what [`Inbox::owed_record`] has stored, of the subscriptions `all`.
    pub(crate) fn restore_owed(
        &mut self,
        stored: &OutboundRecord,
        all: &BTreeMap<Arc<str>, Arc<Subscription>>,
    ) {
        if stored.retained.is_empty() && stored.walks.is_empty() {
            return;
        }
        let owed = self.owed.get_or_insert_default();
        owed.is_interrupted = true;
        let listed: BTreeSet<&str> = stored.retained.iter().map(String::as_str).collect();
        for (filter, subscription) in all {
            let is_implied = subscription.options.qos != QoS::ExactlyOnce;
            if listed.contains(&**filter) || (is_implied && listed.contains(ALL_FILTERS)) {
                owed.filters.insert(filter.clone(), 0);
            }
        }
        for walk in &stored.walks {
            if all.contains_key(&walk.filter) {
                owed.add_walk(walk.clone());
            }
        }
    }

    /// The connection ends, and what it was handed and has not sent is dropped. Returns whether the next
    /// one starts the jobs anew.
    pub(super) fn interrupt_owed(&mut self) -> bool {
        let Some(owed) = &mut self.owed else {
            return false;
        };
        owed.is_interrupted |= self.handed.iter().any(Token::is_retained);
        owed.is_interrupted
    }

    /// The subscriptions that need new jobs, which the caller starts.
    pub(crate) fn take_interrupted(&mut self) -> Option<BTreeSet<Arc<str>>> {
        let owed = self.owed.as_mut().filter(|owed| owed.is_interrupted)?;
        (owed.is_interrupted, owed.sending) = (false, 0);
        Some(owed.filters.keys().cloned().collect())
    }

    /// Has one of those jobs go on where the walk of its subscription is.
    pub(crate) fn resume_walk(&mut self, job: &mut RetainedJob) {
        let owed = self.owed.get_or_insert_default();
        let filter = job.subscription.full.clone();
        let mut number = owed.filters.get(&filter).copied().unwrap_or(0);
        // A later SUBSCRIBE has raised its QoS without asking for retained messages.
        if number == 0 && job.subscription.options.qos == QoS::ExactlyOnce {
            number = owed.add_walk(WalkRecord {
                filter,
                after: None,
                live_from: None,
            });
        }
        if let Some(walk) = owed.walks.get(&number) {
            job.follow_walk(number, walk);
        }
    }

    fn is_retained_pending(&self, owed: &Owed) -> bool {
        let own = &self.own.queue;
        let mut queued = own.iter();
        owed.is_interrupted
            || !self.retained_jobs.is_empty()
            || self.late_jobs.is_some()
            || own.overtakers.as_ref().is_some_and(|it| it.is_expected)
            || self.handed.iter().any(Token::is_retained)
            || queued.any(|(_, delivery)| delivery.token.is_retained())
    }

    /// Whether a subscription still has retained messages to come, or queued.
    pub(crate) fn has_retained_to_come(&self) -> bool {
        self.is_retained_pending(self.owed.as_deref().unwrap_or(&Owed::default()))
    }

    /// Forgets the subscriptions once all is sent. Returns whether that happened now.
    pub(crate) fn settle_owed(&mut self) -> bool {
        let owed = self.owed.as_deref();
        let is_done = owed.is_some_and(|owed| !self.is_retained_pending(owed));
        if is_done {
            self.owed = None;
        }
        is_done
    }

    /// The filters without a walk, and the walks, to store.
    pub(crate) fn owed_record(&self) -> (Vec<String>, Vec<WalkRecord>) {
        let owed = self.owed.as_deref();
        let Some(owed) = owed.filter(|owed| self.is_retained_pending(owed)) else {
            return (Vec::new(), Vec::new());
        };
        let plain = owed.filters.iter().filter(|(_, number)| **number == 0);
        let bytes: usize = plain.clone().map(|(filter, _)| filter.len()).sum();
        let filters = match bytes > FILTER_BYTES_MAX {
            true => vec![ALL_FILTERS.to_owned()],
            false => plain.map(|(filter, _)| filter.to_string()).collect(),
        };
        (filters, owed.walks.values().cloned().collect())
    }
}
