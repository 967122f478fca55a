//! The status of backups, from any node. Only the broker that takes the scheduled backups knows how they fare.

use mainstem_broker_core::query::{common::Error, fanout};
use mainstem_metadata::FeatureLevel;

use super::{
    Operator,
    rpc::{Answer, Request, unexpected},
};
use crate::backup::{JobStatus, scheduler};

impl Operator {
    /// The newest backup or restore, scheduled or not. It is this node's, or from feature level 4 that of the
    /// broker that schedules backups, if that has begun later and this node runs none.
    ///
    /// # Errors
    /// The broker that schedules backups does not answer.
    pub async fn newest_backup_job(&self) -> Result<Option<JobStatus>, Error> {
        let (own, image) = (self.0.broker.newest_job(), self.core().image());
        let is_running = own.as_ref().is_some_and(|job| job.status.step.is_some());
        let asks = !is_running && image.feature_level >= FeatureLevel::V4;
        let Some(node) = scheduler(&image).filter(|_| asks) else {
            return Ok(own.map(|job| job.status));
        };
        let Answer::BackupJob(other) = fanout::ask(&self.0, node, Request::BackupJob).await? else {
            return Err(unexpected());
        };
        let jobs = own.into_iter().chain(other.map(|job| *job));
        Ok(jobs.min_by_key(|job| job.age).map(|job| job.status))
    }
}
