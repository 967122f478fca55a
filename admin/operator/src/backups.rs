//! Reports the status of backups from any node. Only the broker that runs scheduled backups knows
//! their status, so other nodes ask that broker.

use mainstem_admin_backup::scheduler;
use mainstem_admin_types::{
    backup::{BackupState, Backups, JobStatus},
    common::Error,
};
use mainstem_broker_core::query::fanout;

use super::{
    Operator,
    rpc::{Answer, Request, unexpected},
};

impl Operator {
    /// Returns the schedule, the backups in the schedule's store, and a verdict. The broker that
    /// runs the schedule lists the store, because a directory may exist only at that broker.
    ///
    /// # Errors
    /// The broker that schedules backups does not respond.
    pub async fn backups(&self) -> Result<Backups, Error> {
        let node = scheduler(&self.core().image()).unwrap_or(self.core().node_id());
        let Answer::Backups(backups) = fanout::ask(&self.0, node, Request::Backups).await? else {
            return Err(unexpected());
        };

        let mut backups = *backups;
        backups.last_job = self.newest_backup_job().await?;

        // Without a schedule no backup becomes overdue, so an earlier one would hide every failure.
        if backups.state == BackupState::Good
            && backups.interval_ms.is_none()
            && let Some(error) = backups.last_job.as_ref().and_then(|job| job.error.as_ref())
        {
            backups.state = BackupState::Failed;
            backups.reason = format!("The last job has failed: {error}. {}", backups.reason);
        }
        Ok(backups)
    }

    /// Returns the newest backup or restore job, scheduled or not.
    ///
    /// A job that is running on this node always wins. Otherwise the result is the more recently
    /// started of this node's job and the scheduling broker's job.
    async fn newest_backup_job(&self) -> Result<Option<JobStatus>, Error> {
        let own = self.0.backups.newest_job();
        let image = self.core().image();
        let is_running = own.as_ref().is_some_and(|job| job.status.step.is_some());
        let node = match scheduler(&image) {
            Some(node) if !is_running => node,
            _ => return Ok(own.map(|job| job.status)),
        };

        let Answer::BackupJob(other) = fanout::ask(&self.0, node, Request::BackupJob).await? else {
            return Err(unexpected());
        };
        let jobs = own.into_iter().chain(other.map(|job| *job));
        Ok(jobs.min_by_key(|job| job.age).map(|job| job.status))
    }
}
