//! A backup or restore with an object store outlasts an admin connection, and therefore runs as a
//! **job** whose status the caller polls. A node runs one job at a time.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::FutureExt;
use mainstem_admin_types::{
    backup::{BackupInfo, JobStatus, RestoreFrom},
    topic_text::TopicText,
};
use mainstem_broker_core::{Caller, TopicError};
use mainstem_env::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Archive, BackupError, take::Wanted};
use crate::BackupService;

/// The maximum number of warnings that a backup or restore job keeps in its status. All warnings
/// are logged.
const WARNINGS_MAX: usize = 1000;

/// A node's newest backup or restore job, as sent to other nodes.
#[derive(Serialize, Deserialize)]
pub struct NewestJob {
    pub status: JobStatus,
    /// The monotonic time since the job began, which orders the jobs of different nodes.
    pub age: Duration,
}

/// A shared handle on the status of a node's latest backup and restore jobs.
#[derive(Clone, Default)]
pub(crate) struct Job(Arc<Mutex<Latest>>);

/// The status of the latest backup or restore that an operator requested, and of the latest
/// scheduled backup. The two are kept apart, so that the schedule does not replace a result that a
/// caller has yet to read.
#[derive(Default)]
struct Latest {
    asked: Option<JobStatus>,
    scheduled: Option<JobStatus>,
    /// The error of the last scheduled backup that has ended. `None` if that backup succeeded.
    scheduled_error: Option<String>,
    /// True if the latest scheduled backup began after the latest job that an operator requested.
    is_scheduled_newer: bool,
    /// The failure of the backup schedule's last check of the store, shown as a failed job. `None`
    /// once a later check has succeeded or a job has begun.
    failed_start: Option<JobStatus>,
    /// The problem with the scheduled backups that the schedule's last check has found. `None` if
    /// there is none, or if this node does not run the schedule.
    fault: Option<TopicText>,
    /// The monotonic time at which this node's last backup or restore job began.
    begun: Duration,
}

// === impl Latest ===

impl Latest {
    fn running(&mut self) -> Option<&mut JobStatus> {
        let mut both = self.asked.iter_mut().chain(&mut self.scheduled);
        both.find(|status| status.step.is_some())
    }
}

// === impl Job ===

impl Job {
    pub(super) fn is_running(&self) -> bool {
        self.0.lock().running().is_some()
    }

    /// Returns the status of the running backup or restore, or else the schedule's failure to start
    /// a backup, or else the job that began last.
    pub(super) fn newest(&self) -> Option<JobStatus> {
        let mut latest = self.0.lock();
        let running = latest.running().cloned();
        let last = if latest.is_scheduled_newer {
            &latest.scheduled
        } else {
            &latest.asked
        };
        running.or_else(|| latest.failed_start.as_ref().or(last.as_ref()).cloned())
    }

    /// Returns the error of the last scheduled backup that has ended. A running retry does not hide
    /// the error.
    pub(super) fn scheduled_error(&self) -> Option<String> {
        self.0.lock().scheduled_error.clone()
    }

    pub(super) fn set_failed_start(&self, status: Option<JobStatus>) {
        self.0.lock().failed_start = status;
    }

    pub(super) fn set_fault(&self, fault: Option<TopicText>) {
        self.0.lock().fault = fault;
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

    pub(super) fn warn(&self, warning: impl Into<TopicText>) {
        let warning: TopicText = warning.into();
        tracing::warn!(%warning, "backup or restore has a warning");
        self.update(|status| {
            if status.warnings.len() < WARNINGS_MAX {
                status.warnings.push(warning.to_string());
                status.marked_texts.push(warning);
            }
        });
    }
}

// === impl BackupService ===

impl BackupService {
    /// Starts a backup into the store at `url`, with the records of `topics`, or of all topics if
    /// `topics` is empty.
    ///
    /// # Errors
    /// The caller is not a super user, the URL is unusable, or this node is a gateway or is already
    /// running a job.
    pub fn start_backup(
        &self,
        caller: &Caller,
        url: &str,
        topics: BTreeSet<String>,
    ) -> Result<JobStatus, TopicError> {
        self.spawn_asked_backup(caller, url, topics, false)
    }

    /// Like [`Self::start_backup`], even if another machine with this cluster's id has written to
    /// the store. That machine's backups fail from then on.
    ///
    /// # Errors
    /// As [`Self::start_backup`].
    pub fn take_over_backups(
        &self,
        caller: &Caller,
        url: &str,
        topics: BTreeSet<String>,
    ) -> Result<JobStatus, TopicError> {
        self.spawn_asked_backup(caller, url, topics, true)
    }

    fn spawn_asked_backup(
        &self,
        caller: &Caller,
        url: &str,
        topics: BTreeSet<String>,
        takes_over: bool,
    ) -> Result<JobStatus, TopicError> {
        self.check_super_user(caller)?;
        let wanted = Wanted {
            topics,
            scheduled: false,
            takes_over,
        };
        Ok(self.spawn_backup(Some(url), wanted)?)
    }

    pub(super) fn spawn_backup(
        &self,
        url: Option<&str>,
        wanted: Wanted,
    ) -> Result<JobStatus, BackupError> {
        let service = self.clone();
        let archive = self.archive(url)?;
        let is_scheduled = wanted.scheduled;
        let work = async move { service.take_backup(&archive, &wanted, &service.job).await };
        self.spawn_job("backup", is_scheduled, work.boxed())
    }

    /// Starts restoring a backup from a store.
    ///
    /// # Errors
    /// As [`Self::start_backup`].
    pub fn start_restore_from(
        &self,
        caller: &Caller,
        asked: RestoreFrom,
    ) -> Result<JobStatus, TopicError> {
        self.check_super_user(caller)?;
        let service = self.clone();
        let archive = self.archive(Some(&asked.from))?;
        let caller = caller.clone();
        let work = async move {
            service
                .restore_from(&caller, &archive, &asked, &service.job)
                .await
        };
        Ok(self.spawn_job("restore", false, work.boxed())?)
    }

    /// Returns the latest backup or restore that a caller started at this node, or else the latest
    /// scheduled backup.
    pub fn backup_job(&self) -> Option<JobStatus> {
        let latest = self.job.0.lock();
        latest.asked.as_ref().or(latest.scheduled.as_ref()).cloned()
    }

    /// Returns the newest backup or restore job at this node, scheduled or not. A schedule that
    /// cannot start a backup is reported as a failure of age zero.
    pub fn newest_job(&self) -> Option<NewestJob> {
        let status = self.job.newest()?;
        let latest = self.job.0.lock();
        let age = match latest.failed_start {
            Some(_) => Duration::ZERO,
            None => self.core.env.now().saturating_sub(latest.begun),
        };
        Some(NewestJob { status, age })
    }

    /// Describes the fault of the scheduled backups, if this node takes them, without a request to
    /// the store. The text begins with `backup: `.
    pub fn backup_fault(&self) -> Option<TopicText> {
        let fault = self.job.0.lock().fault.clone()?;
        Some(TopicText::plain("backup: ").then(fault))
    }

    pub(super) fn archive(&self, url: Option<&str>) -> Result<Archive, BackupError> {
        if self.core.node.is_gateway() {
            return Err(BackupError::Gateway);
        }
        Archive::open(&self.core.env, &self.core.config, url).map_err(BackupError::StoreConfig)
    }

    fn spawn_job(
        &self,
        operation: &'static str,
        is_scheduled: bool,
        work: BoxFuture<'static, Result<BackupInfo, BackupError>>,
    ) -> Result<JobStatus, BackupError> {
        let status = JobStatus {
            id: Uuid::from_bytes(self.core.env.random_uuid()),
            step: Some("opening the store".to_owned()),
            ..JobStatus::default()
        };
        {
            let mut latest = self.job.0.lock();
            if latest.running().is_some() {
                return Err(BackupError::JobRunning);
            }
            if is_scheduled {
                latest.scheduled = Some(status.clone());
            } else {
                latest.asked = Some(status.clone());
            }
            latest.is_scheduled_newer = is_scheduled;
            latest.failed_start = None;
            latest.begun = self.core.env.now();
        }

        let job = self.job.clone();
        let stop = self.core.stop.clone();
        self.core.spawn(operation, async move {
            let result = stop
                .run_until_cancelled(work)
                .await
                .unwrap_or(Err(BackupError::Stopping));
            match &result {
                Ok(BackupInfo { id, missing, .. }) if !missing.is_empty() => tracing::error!(
                    backup = %id, ranges = missing.len(), first = %missing[0],
                    "{operation} finished without some records"
                ),
                Ok(backup) => tracing::info!(backup = %backup.id, "{operation} finished"),
                Err(error) => tracing::warn!(%error, "{operation} failed"),
            }

            if is_scheduled {
                job.0.lock().scheduled_error = result.as_ref().err().map(ToString::to_string);
            }
            job.update(|status| {
                status.step = None;
                match result {
                    Ok(backup) => status.backup = Some(backup),
                    Err(error) => {
                        status.error = Some(error.to_string());
                        status.marked_texts.push(error.text());
                    }
                }
            });
        });

        Ok(status)
    }
}
