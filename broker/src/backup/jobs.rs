//! A backup or restore with an object store outlasts an admin connection, so it runs as a **job** whose
//! status the caller polls. A node runs one at a time.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::FutureExt;
use mainstem_broker_core::{Caller, ErrorCode, TopicError};
use mainstem_env::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Archive, BackupInfo, RestoreFrom, invalid, take::Wanted};
use crate::Broker;

/// Warnings of one job that are kept for the caller. The log has all.
const WARNINGS_MAX: usize = 1000;

/// The state of a job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct JobStatus {
    /// Tells it from other jobs.
    pub id: Uuid,
    /// What it is doing; `None` once it has ended.
    pub step: Option<String>,
    /// Partitions that have passed this step.
    pub done: usize,
    /// Partitions that have to.
    pub total: usize,
    /// Bytes of records that it has uploaded, verified or restored.
    pub bytes: u64,
    /// What was left out or changed.
    pub warnings: Vec<String>,
    /// The backup that it has taken or restored.
    pub backup: Option<BackupInfo>,
    /// Why it has failed.
    pub error: Option<String>,
}

/// A node's newest job, as other nodes get it.
#[derive(Serialize, Deserialize)]
pub(crate) struct NewestJob {
    pub(crate) status: JobStatus,
    /// The monotonic time since it has begun, by which the jobs of two nodes are ordered.
    pub(crate) age: Duration,
}

/// A node's latest jobs.
#[derive(Clone, Default)]
pub(crate) struct Job(Arc<Mutex<Latest>>);

/// They are apart, so that the schedule does not replace a result that its caller has yet to read.
#[derive(Default)]
struct Latest {
    asked: Option<JobStatus>,
    scheduled: Option<JobStatus>,
    /// Whether `scheduled` has begun after `asked`.
    is_scheduled_newer: bool,
    /// The failure of the schedule's last look at the store. `None` once a later look has succeeded, or a job
    /// has begun.
    failed_start: Option<JobStatus>,
    /// The monotonic time at which the last job has begun.
    begun: Duration,
}

// === impl Latest ===

impl Latest {
    fn running(&mut self) -> Option<&mut JobStatus> {
        let mut both = self.asked.iter_mut().chain(&mut self.scheduled);
        both.find(|it| it.step.is_some())
    }
}

// === impl Job ===

impl Job {
    pub(super) fn is_running(&self) -> bool {
        self.0.lock().running().is_some()
    }

    /// The running job, or else the schedule's failure to start one, or else the job that has begun last.
    pub(super) fn newest(&self) -> Option<JobStatus> {
        let mut latest = self.0.lock();
        let running = latest.running().cloned();
        let last = match latest.is_scheduled_newer {
            true => &latest.scheduled,
            false => &latest.asked,
        };
        running.or_else(|| latest.failed_start.as_ref().or(last.as_ref()).cloned())
    }

    pub(super) fn set_failed_start(&self, status: Option<JobStatus>) {
        self.0.lock().failed_start = status;
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut JobStatus)) {
        if let Some(status) = self.0.lock().running() {
            change(status);
        }
    }

    pub(super) fn begin_step(&self, step: &str, total: usize) {
        self.update(|status| {
            (status.step, status.done, status.total) = (Some(step.to_owned()), 0, total);
        });
    }

    pub(super) fn warn(&self, warning: String) {
        tracing::warn!(%warning, "backup or restore has a warning");
        self.update(|status| {
            if status.warnings.len() < WARNINGS_MAX {
                status.warnings.push(warning);
            }
        });
    }
}

// === impl Broker ===

impl Broker {
    /// Starts a backup into the store at `url`, with the records of `topics`, or of all if there is none.
    ///
    /// # Errors
    /// The caller is no super user, the URL cannot be used, or this node is a gateway or has a job.
    pub fn start_backup(
        &self,
        caller: &Caller,
        url: &str,
        topics: BTreeSet<String>,
    ) -> Result<JobStatus, TopicError> {
        self.check_super_user(caller)?;
        let wanted = Wanted {
            topics,
            scheduled: false,
            takes_over: false,
        };
        self.spawn_backup(Some(url), wanted)
    }

    /// As [`Broker::start_backup`], also if another machine with this cluster's id has written to the store.
    /// That machine's backups fail from then on.
    ///
    /// # Errors
    /// As [`Broker::start_backup`].
    pub fn take_over_backups(
        &self,
        caller: &Caller,
        url: &str,
        topics: BTreeSet<String>,
    ) -> Result<JobStatus, TopicError> {
        self.check_super_user(caller)?;
        let wanted = Wanted {
            topics,
            scheduled: false,
            takes_over: true,
        };
        self.spawn_backup(Some(url), wanted)
    }

    pub(super) fn spawn_backup(
        &self,
        url: Option<&str>,
        wanted: Wanted,
    ) -> Result<JobStatus, TopicError> {
        let (broker, archive) = (self.clone(), self.archive(url)?);
        let is_scheduled = wanted.scheduled;
        let work = async move { broker.take_backup(&archive, &wanted, &broker.job).await };
        self.spawn_job("backup", is_scheduled, work.boxed())
    }

    /// Starts to restore a backup from a store.
    ///
    /// # Errors
    /// As [`Broker::start_backup`].
    pub fn start_restore_from(
        &self,
        caller: &Caller,
        asked: RestoreFrom,
    ) -> Result<JobStatus, TopicError> {
        self.check_super_user(caller)?;
        let (broker, archive) = (self.clone(), self.archive(Some(&asked.from))?);
        let caller = caller.clone();
        let work = async move {
            broker
                .restore_from(&caller, &archive, &asked, &broker.job)
                .await
        };
        self.spawn_job("restore", false, work.boxed())
    }

    /// The latest job that a caller has started at this node, or else the latest scheduled one.
    pub fn backup_job(&self) -> Option<JobStatus> {
        let latest = self.job.0.lock();
        latest.asked.as_ref().or(latest.scheduled.as_ref()).cloned()
    }

    /// The newest job at this node, scheduled or not. A schedule that cannot start one is failing at present.
    pub(crate) fn newest_job(&self) -> Option<NewestJob> {
        let status = self.job.newest()?;
        let latest = self.job.0.lock();
        let age = match latest.failed_start {
            Some(_) => Duration::ZERO,
            None => self.core.env.now().saturating_sub(latest.begun),
        };
        Some(NewestJob { status, age })
    }

    pub(super) fn archive(&self, url: Option<&str>) -> Result<Archive, TopicError> {
        if self.core.is_gateway() {
            return Err(invalid("this node is a gateway; ask a broker"));
        }
        Archive::open(&self.core.env, &self.core.config, url).map_err(invalid)
    }

    fn spawn_job(
        &self,
        operation: &'static str,
        is_scheduled: bool,
        work: BoxFuture<'static, Result<BackupInfo, TopicError>>,
    ) -> Result<JobStatus, TopicError> {
        let status = JobStatus {
            id: Uuid::from_bytes(self.core.env.random_uuid()),
            step: Some("opening the store".to_owned()),
            ..JobStatus::default()
        };
        {
            let mut latest = self.job.0.lock();
            if latest.running().is_some() {
                let message = "a backup or restore is already running at this node";
                return Err(TopicError::new(ErrorCode::DuplicateResource, message));
            }
            match is_scheduled {
                true => latest.scheduled = Some(status.clone()),
                false => latest.asked = Some(status.clone()),
            }
            latest.is_scheduled_newer = is_scheduled;
            latest.failed_start = None;
            latest.begun = self.core.env.now();
        }
        let (job, stop) = (self.job.clone(), self.core.stop.clone());
        self.core.spawn(operation, async move {
            let result = stop.run_until_cancelled(work).await;
            let result = result.unwrap_or_else(|| Err(invalid("the node is stopping")));
            match &result {
                Ok(BackupInfo { id, missing, .. }) if !missing.is_empty() => tracing::error!(
                    backup = %id, ranges = missing.len(), first = %missing[0],
                    "{operation} finished without some records"
                ),
                Ok(backup) => tracing::info!(backup = %backup.id, "{operation} finished"),
                Err(error) => tracing::warn!(error = %error.message, "{operation} failed"),
            }
            job.update(|status| {
                status.step = None;
                match result {
                    Ok(backup) => status.backup = Some(backup),
                    Err(error) => status.error = Some(error.message),
                }
            });
        });
        Ok(status)
    }
}
