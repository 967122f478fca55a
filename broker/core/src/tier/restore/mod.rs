//! `mainstem tier restore`: creates the topics that the store has and the cluster lacks (decision 0069).
//!
//! 1. [`plan`] reads the store, and runs the checks of [`early`] and of the [`planner`], which
//!    the restore of a backup shares. This step changes nothing.
//! 2. [`owner`] watches the store, and rejects the restore if the owning cluster still runs.
//! 3. [`commit`] takes over `store.json`, plans again, and restores the MQTT [`routes`] and each
//!    topic.
//! 4. [`serve`] waits until the nodes and the partitions' leaders have caught up.
//!
//! Every step may be repeated. A restore can outlast an admin connection, so the restore runs as a
//! task whose status the caller polls.

mod commit;
mod early;
mod error;
mod owner;
mod plan;
pub(super) mod planner;
mod routes;
mod serve;

use std::{collections::BTreeSet, sync::Arc};

use mainstem_admin_types::{tier::RestoreStatus, topic_text::TopicText};
use mainstem_tier::Store;
use parking_lot::Mutex;
use uuid::Uuid;

pub(super) use self::owner::answer_probes;
use self::{error::RestoreError, planner::LosesTopics};
use super::Tier;
use crate::{
    core::Core,
    error_code::ErrorCode,
    rights::{Cluster, Permit, op},
    topics::{OffsetGap, TopicError},
};

/// The number of partitions that are read or written concurrently.
const PARTITIONS_AT_ONCE: usize = 16;

/// The jump of a partition's `seq` in a restore. The jump makes the old cluster find the store
/// ahead of its metadata, and lets the sweep recognise the old cluster's objects.
pub(super) const SEQ_GAP: u64 = 1 << 32;

/// The maximum number of warnings of one restore that are kept for the caller. The log has all
/// warnings.
const WARNINGS_MAX: usize = 1000;

/// The latest restore at this node.
#[derive(Default)]
pub(super) struct LatestRestore(Mutex<Option<RestoreStatus>>);

/// Records an operation on a resource in the audit log.
type AuditChange = Box<dyn Fn(&'static str, &str) + Send + Sync>;

/// A restore that is running.
struct Restore {
    core: Arc<Core>,
    tier: Arc<Tier>,
    audit: AuditChange,
    loses_topics: LosesTopics,
    gap: Option<OffsetGap>,
}

/// Starts a restore of the named topics, or of all topics if `names` is empty. With `force`, the
/// restore takes the store over without watching for an owner that still runs. `offset_gap` is the
/// gap that an operator may have chosen.
///
/// # Errors
/// Fails if tiered storage is off, if a restore is already running at this node, or as
/// [`OffsetGap::checked`].
pub fn start_restore(
    core: &Arc<Core>,
    _: Permit<op::Alter, Cluster>,
    audit: AuditChange,
    names: BTreeSet<String>,
    force: bool,
    loses_topics: LosesTopics,
    offset_gap: Option<u64>,
) -> Result<RestoreStatus, TopicError> {
    let gap = OffsetGap::checked(offset_gap)?;
    let Some(tier) = core.tiering.tier() else {
        let message = "remote.log.storage.system.enable is false at this node";
        return Err(TopicError::new(ErrorCode::InvalidRequest, message));
    };

    let mut latest = tier.restore.0.lock();
    if latest.as_ref().is_some_and(|status| status.step.is_some()) {
        let message = "a restore is already running at this node";
        return Err(TopicError::new(ErrorCode::DuplicateResource, message));
    }
    let status = latest.insert(RestoreStatus {
        id: Uuid::from_bytes(core.env.random_uuid()).to_string(),
        step: Some("listing the store".to_owned()),
        ..RestoreStatus::default()
    });

    let restore = Restore {
        core: core.clone(),
        tier: tier.clone(),
        audit,
        loses_topics,
        gap,
    };
    core.spawn("tier restore", async move {
        let run = Box::pin(restore.run(&names, force));
        let result = restore.core.stop.run_until_cancelled(run).await;
        restore.end(result.unwrap_or(Err(RestoreError::Stopping)));
    });
    Ok(status.clone())
}

/// The status of the latest restore since this node started.
pub fn restore_status(core: &Core) -> Option<RestoreStatus> {
    core.tiering.tier()?.restore.0.lock().clone()
}

// === impl Restore ===

impl Restore {
    async fn run(&self, names: &BTreeSet<String>, force: bool) -> Result<(), RestoreError> {
        let checked = async {
            let plan = self.plan(names).await?;
            if !force && let Some(before) = plan.of_owner.as_ref() {
                self.check_no_early_topics(&plan)?;
                self.check_owner_gone(before).await?;
                // Clients may have created topics during the watch.
                self.check_no_early_topics(&plan)?;
            }
            self.check_routes(&plan)?;
            Ok::<_, RestoreError>(plan)
        };
        let mut plan = checked
            .await
            .map_err(|error| RestoreError::BeforeChanges(error.into()))?;

        let committed = async {
            if plan.takes_over {
                self.take_over().await?;
                // An old cluster that still runs may have tiered and dropped more until this moment.
                // Packs that the plan lacks would be swept.
                self.begin_step("listing the store again", 0);
                self.update(|status| {
                    status.warnings.clear();
                    status.marked_texts.clear();
                });
                plan = self.plan(names).await?;
                self.check_routes(&plan)?;
            }
            let creates_topics = !plan.topics.is_empty();
            let topics = self.commit(plan).await?;
            if creates_topics && self.gap.is_none() {
                self.warn_of_early_topics();
            }
            self.wait_until_served(&topics).await
        };
        committed
            .await
            .map_err(|error| RestoreError::Unfinished(error.into()))
    }

    fn store(&self) -> &dyn Store {
        &**self.tier.unchecked_store()
    }

    fn update(&self, change: impl FnOnce(&mut RestoreStatus)) {
        if let Some(status) = &mut *self.tier.restore.0.lock() {
            change(status);
        }
    }

    fn begin_step(&self, step: &str, total: usize) {
        self.update(|status| {
            (status.step, status.done, status.total) = (Some(step.to_owned()), 0, total);
        });
    }

    fn count_done(&self) {
        self.update(|status| status.done += 1);
    }

    fn warn(&self, warning: impl Into<TopicText>) {
        let warning: TopicText = warning.into();
        tracing::warn!(%warning, "restore from the store is incomplete");
        self.update(|status| {
            let kept = match status.warnings.len() {
                ..WARNINGS_MAX => warning,
                WARNINGS_MAX => "more warnings follow in the log".into(),
                _ => return,
            };
            status.warnings.push(kept.to_string());
            status.marked_texts.push(kept);
        });
    }

    fn audit(&self, operation: &'static str, resource: &str) {
        tracing::info!(operation, %resource, "restoring from the store");
        (self.audit)(operation, resource);
    }

    fn end(&self, result: Result<(), RestoreError>) {
        let error = result.err().map(|error| error.text());
        if let Some(error) = &error {
            tracing::warn!(%error, "restore from the store failed");
        }
        self.update(|status| {
            status
                .topics
                .sort_by(|one, other| one.topic.cmp(&other.topic));
            status.step = None;
            status.error = error.as_ref().map(ToString::to_string);
            status.marked_texts.extend(error);
        });
    }
}
