//! Deletes the retained messages that a filter matches, after a dry run has counted them.
//!
//! The dry run returns a [`Plan`] with the newest counted offset of each partition. A message that
//! is published later has a higher offset or another partition, and so stays. No node keeps any
//! state, so the plan may be carried out at any node, in several requests, and more than once.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_admin_types::{common::Error, mqtt::RetainedDeletion};
use mainstem_broker_core::{
    Caller,
    query::page::{decode_cursor, encode_cursor},
};
use mainstem_broker_mapping as mapping;
use mainstem_broker_mqtt_retained::Position;
use mainstem_broker_security::MqttRights;
use mainstem_config::MqttAccess;
use mainstem_env::BoxFuture;
use mainstem_record::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

use super::{MqttAdmin, check_filter, retained::INCOMPLETE};
use crate::limits::RETAINED_SCAN_STEP;

/// The number of messages that are deleted concurrently.
const BATCH_MAX: usize = 256;
/// The time after which a request starts no further batch, and leaves the rest to the next one.
const REQUEST_TIME: Duration = Duration::from_secs(5);
/// The number of topics that a dry run names.
const EXAMPLES_MAX: usize = 5;

/// The messages that a dry run has counted.
#[derive(Serialize, Deserialize)]
struct Plan {
    filter: String,
    messages: u64,
    /// The offset of the newest counted record in each partition, sorted by partition.
    newest: Vec<(PartitionId, Offset)>,
    /// The topic up to which earlier requests have deleted.
    after: Option<String>,
}

/// One step through the messages that match a filter. Topics that the caller may not describe are
/// left out.
struct Step {
    deletable: Vec<Position>,
    /// The number of messages that the caller may not delete.
    denied: u64,
    /// The topic after which to continue, which may be hidden from the caller. `None` at the end.
    next: Option<Arc<str>>,
    /// The step's last topic that the caller may see.
    last_shown: Option<Arc<str>>,
}

// === impl Plan ===

impl Plan {
    fn decode(text: &str, filter: &str) -> Result<Self, Error> {
        match decode_cursor::<Self>(text) {
            Ok(plan) if plan.filter == filter => Ok(plan),
            _ => Err(Error::Invalid(
                "the plan is not that of a dry run with this filter".to_owned(),
            )),
        }
    }

    fn covers(&self, position: &Position) -> bool {
        self.newest
            .binary_search_by_key(&position.partition, |(partition, _)| *partition)
            .is_ok_and(|index| position.offset <= self.newest[index].1)
    }
}

// === impl MqttAdmin ===

impl MqttAdmin {
    /// Counts the retained messages that `filter` matches and `caller` may delete, and returns the
    /// plan for [`MqttAdmin::delete_retained_matching`].
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter, or [`Error::Unavailable`] while some retained messages
    /// are not loaded.
    pub fn plan_retained_deletion<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
    ) -> BoxFuture<'a, Result<RetainedDeletion, Error>> {
        Box::pin(async move {
            check_filter(filter)?;
            self.count_deletable(caller, filter, |_| true).await
        })
    }

    /// Deletes the messages of a `plan` that have not been replaced, each as
    /// [`MqttAdmin::delete_retained`] does. If time runs out, the result has the plan for the rest.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter or plan, [`Error::Conflict`] if the plan would now delete
    /// more than it has counted, or [`Error::Unavailable`], after which the plan may be repeated.
    pub fn delete_retained_matching<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
        plan: &'a str,
    ) -> BoxFuture<'a, Result<RetainedDeletion, Error>> {
        Box::pin(async move {
            check_filter(filter)?;
            let plan = Plan::decode(plan, filter)?;

            // The caller may have gained rights since the dry run.
            if plan.after.is_none() {
                let is_planned = |position: &Position| plan.covers(position);
                let present = self.count_deletable(caller, filter, is_planned).await?;
                if present.messages > plan.messages {
                    let text = "you may now delete more than was counted, so nothing was deleted";
                    return Err(Error::Conflict(text.to_owned()));
                }
            }

            self.audit(caller, "delete-retained", "mqtt", filter);
            self.carry_out(caller, plan).await
        })
    }

    async fn count_deletable(
        &self,
        caller: &Caller,
        filter: &str,
        is_wanted: impl Fn(&Position) -> bool,
    ) -> Result<RetainedDeletion, Error> {
        self.load_all_retained(filter).await?;

        let mut counted = RetainedDeletion::default();
        let mut newest = BTreeMap::new();
        let mut after: Option<Arc<str>> = None;
        loop {
            let step = self.deletion_step(caller, filter, after.as_deref(), RETAINED_SCAN_STEP);
            counted.denied += step.denied;
            for position in step.deletable.into_iter().filter(&is_wanted) {
                counted.messages += 1;
                let offset = newest.entry(position.partition).or_insert(position.offset);
                *offset = position.offset.max(*offset);
                if counted.examples.len() < EXAMPLES_MAX {
                    counted.examples.push(position.topic.to_string());
                }
            }

            after = step.next;
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }

        counted.plan = Some(encode_cursor(&Plan {
            filter: filter.to_owned(),
            messages: counted.messages,
            newest: newest.into_iter().collect(),
            after: None,
        }));
        Ok(counted)
    }

    async fn carry_out(&self, caller: &Caller, mut plan: Plan) -> Result<RetainedDeletion, Error> {
        let env = &self.0.core.env;
        let deadline = env.now() + REQUEST_TIME;
        let mut done = RetainedDeletion::default();
        loop {
            // Each batch must know the values that have replaced counted ones in the meantime.
            self.load_all_retained(&plan.filter).await?;
            let step = self.deletion_step(caller, &plan.filter, plan.after.as_deref(), BATCH_MAX);
            done.denied += step.denied;

            let deletions: Vec<_> = step
                .deletable
                .iter()
                .filter(|position| plan.covers(position))
                .map(|position| self.delete_at(caller, position))
                .collect();
            for outcome in join_all(deletions).await {
                match outcome {
                    Ok(()) => done.messages += 1,
                    Err(Error::NotFound(_)) => {}
                    Err(Error::Denied(_) | Error::Invalid(_)) => done.denied += 1,
                    Err(error) => {
                        let text = format!("the deletion has stopped part of the way: {error}");
                        return Err(Error::Unavailable(text));
                    }
                }
            }

            let Some(next) = step.next else {
                return Ok(done);
            };

            // The caller can decode the plan, so the plan must name no hidden topic.
            if env.now() >= deadline
                && let Some(shown) = step.last_shown
            {
                plan.after = Some(shown.to_string());
                done.plan = Some(encode_cursor(&plan));
                return Ok(done);
            }

            plan.after = Some(next.to_string());
            tokio::task::yield_now().await;
        }
    }

    async fn delete_at(&self, caller: &Caller, position: &Position) -> Result<(), Error> {
        if !position.is_certificate {
            return self.publish_clear(caller, &position.topic).await.map(drop);
        }

        let certificate = self.retained_entry(&position.topic).await?;
        if (certificate.partition, certificate.offset) != (position.partition, position.offset) {
            return Err(Error::NotFound("the certificate was replaced".to_owned()));
        }
        self.clear_certificate(caller, &certificate).await.map(drop)
    }

    async fn load_all_retained(&self, filter: &str) -> Result<(), Error> {
        if self.load_retained(filter).await {
            Ok(())
        } else {
            Err(Error::Unavailable(INCOMPLETE.to_owned()))
        }
    }

    fn deletion_step(
        &self,
        caller: &Caller,
        filter: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Step {
        let parts = &self.0;
        let sight = self.sight(caller);
        let rights = parts.rules.as_ref().map(|rules| rules.compile(caller));

        let (mut positions, next) = parts.retained.positions(filter, after, limit);
        positions.retain(|position| sight.shows(&position.topic));
        let last_shown = positions.last().map(|position| position.topic.clone());

        let (deletable, denied): (Vec<_>, Vec<_>) = positions
            .into_iter()
            .partition(|position| self.may_delete(rights.as_ref(), position));
        Step {
            deletable,
            denied: denied.len() as u64,
            next,
            last_shown,
        }
    }

    /// Predicts whether the deletion of a message passes its own checks.
    fn may_delete(&self, rights: Option<&MqttRights>, position: &Position) -> bool {
        let parts = &self.0;
        let name = &*position.topic;
        if position.is_certificate {
            return rights.is_none_or(|rights| self.may_clear_certificate(rights, name));
        }

        let image = parts.core.image();
        let stored_in = parts.router.planned_route(&image, name);
        let is_closed = image.topic(stored_in).is_some_and(|topic| {
            let access = mapping::access(topic, &parts.core.partitions.topic_config(topic));
            matches!(access, MqttAccess::Read | MqttAccess::None)
        });
        !is_closed
            && parts.publisher.check_topic(name).is_ok()
            && rights.is_none_or(|rights| rights.may_write(name, stored_in))
    }
}
