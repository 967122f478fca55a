//! Decides what becomes of the records that the outbox has parked, and stores them.
//!
//! By default, the copies of held records take at most half of `mainstem.link.set.aside.max.bytes`.
//! Further ones wait in the log: those of an MQTT topic as a [remainder](super::remainder), and those of a
//! Kafka link with their whole partition, because Kafka denies no single key.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;

use super::{
    SetAside, VALUE_BYTES_MAX,
    index::{OVERHEAD_BYTES, Stored},
    no_room, records,
};
use crate::{
    failure::Failure,
    outbox::{Body, Cause, Outgoing, SEEMS_TOO_LARGE},
    running::Running,
    spec::OnReject,
};

/// The fate of the first parked records.
#[derive(Default)]
struct Plan {
    /// The records to be stored, each with its value.
    copied: Vec<(Arc<Outgoing>, Cause, Bytes)>,
    /// The MQTT messages that wait in the log. No copied record of their topics follows them.
    left: Vec<(Arc<Outgoing>, Cause)>,
    /// The first record of each partition that a Kafka link reads again later.
    postponed: Vec<(Arc<Outgoing>, Cause)>,
    /// The failure of the next record, which has no room.
    obstacle: Option<Failure>,
}

impl SetAside {
    /// Sets the first parked records aside, or only the unfit ones among them. Returns the failure of a
    /// record that has no room, if any.
    pub(super) async fn store_parked(
        &self,
        link: &Running,
        only_unfit: bool,
    ) -> Result<Option<Failure>, Failure> {
        let plan = self.plan(link, only_unfit);
        if !plan.copied.is_empty() {
            self.copy(&plan.copied).await?;
        }

        for (first, cause) in &plan.postponed {
            if let Some(mut keys) = link.feeds.postpone(&self.outbox, first, &cause.reason) {
                keys.retain(|key| !self.index.lock().holds(key));
                self.outbox.release(keys);
            }
        }

        if plan.left.is_empty() {
            return Ok(plan.obstacle);
        }
        let obstacle = Box::pin(self.leave_in_log(link, &plan.left)).await?;
        Ok(obstacle.or(plan.obstacle))
    }

    /// Also skips the unfit records that are beyond their bound.
    fn plan(&self, link: &Running, only_unfit: bool) -> Plan {
        let bytes_max = self.bytes_max();
        let may_leave = link.on_reject() == OnReject::Continue;
        let mut held_bytes = self.bytes(false);
        let mut unfit_bytes = self.bytes(true);

        let mut plan = Plan::default();
        let mut left_keys = BTreeSet::new();
        let mut postponed_partitions = BTreeSet::new();
        for (record, cause) in self.outbox.parked(only_unfit) {
            let key = record.order_key().into_owned();
            let partition = record.source.partition;
            if postponed_partitions.contains(&partition) {
                continue;
            }

            if may_leave && cause.flaw.is_none() && record.is_from_log {
                let bytes = record.body.queued_bytes();
                let waits = held_bytes + bytes > bytes_max / 2
                    || bytes > VALUE_BYTES_MAX / 2
                    || left_keys.contains(&key)
                    || self.index.lock().last_remainders(&key).next().is_some();

                if waits && matches!(record.body, Body::Record(_)) {
                    postponed_partitions.insert(partition);
                    plan.postponed.push((record, cause));
                    continue;
                }
                if waits {
                    left_keys.insert(key);
                    plan.left.push((record, cause));
                    continue;
                }
            }

            // The next plan stores this record behind the remainder of its topic.
            if cause.flaw.is_none() && left_keys.contains(&key) {
                break;
            }

            let value = records::encode(&record, &cause);
            let bytes = match cause.flaw {
                Some(_) => &mut unfit_bytes,
                None => &mut held_bytes,
            };
            let needed = *bytes + value.len() + OVERHEAD_BYTES;

            if needed <= bytes_max && value.len() <= VALUE_BYTES_MAX {
                *bytes = needed;
                plan.copied.push((record, cause, value));
            } else if let Some(flaw) = cause.flaw
                && &*cause.reason != SEEMS_TOO_LARGE
            {
                self.outbox.skip(record.sequence, flaw);
            } else {
                plan.obstacle = Some(no_room(&record, &cause.reason));
                break;
            }
        }
        plan
    }

    /// Stores records in one append, and lets the position pass them.
    async fn copy(&self, batch: &[(Arc<Outgoing>, Cause, Bytes)]) -> Result<(), Failure> {
        let numbers = self.index.lock().last_number + 1..;
        let values: Vec<_> = (numbers.clone().zip(batch))
            .map(|(number, (.., value))| (self.key(number), Some(value.clone())))
            .collect();
        let guard = self.ownership.guard()?;
        let first = self.store.append(&guard, values.into_iter()).await?;

        let mut index = self.index.lock();
        for (place, (number, (record, cause, value))) in (0..).zip(numbers.zip(batch)) {
            let key = record.order_key();
            let is_unfit = cause.flaw.is_some();
            let is_first = index.last_number_of(&key, is_unfit).is_none();
            if is_first && (is_unfit || !index.retried.contains(&*key)) {
                self.counters.set_aside(&record.source, &cause.reason);
            }

            let stored = Stored {
                number,
                offset: first.plus(place),
                bytes: value.len() + OVERHEAD_BYTES,
                is_unfit,
            };
            index.add(&key, &cause.reason, stored);
            index.note_source(&key, is_unfit, &record.source);
        }

        self.outbox.pass_parked(batch.iter().map(|entry| &entry.0));
        Ok(())
    }
}
