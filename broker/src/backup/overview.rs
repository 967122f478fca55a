//! Describes the backups at `mainstem.backup.url` to operators, and judges the newest one. The
//! verdict comes from the store's listing, so the verdict survives a restart.

use std::time::Duration;

use mainstem_broker_core::TopicText;
use mainstem_broker_security::rfc3339;
use mainstem_metadata::Image;
use serde::{Deserialize, Serialize};

use super::{
    ArchiveError, BackupError, BackupInfo, Descriptor, JobStatus,
    schedule::PAUSED,
    writer::{Standing, Writer},
};
use crate::Broker;

/// The maximum number of backups that are listed.
const LISTED_MAX: usize = 1_000;
/// The time that the store has to list the backups, which is less than a calling node waits.
const LIST_WAIT: Duration = Duration::from_secs(8);
/// The age at which a backup is overdue, in intervals. The alert on the age uses the same factor.
const OVERDUE_INTERVALS: u64 = 2;
const HOUR_MS: u64 = 3_600_000;

/// The schedule of backups, and this cluster's backups in the schedule's store.
#[derive(Debug, Serialize, Deserialize)]
pub struct Backups {
    pub state: BackupState,
    /// A sentence that explains `state`.
    pub reason: String,
    /// `mainstem.backup.url`. `None` if the key is empty.
    pub url: Option<String>,
    /// The time between scheduled backups. `None` if none are scheduled.
    pub interval_ms: Option<u64>,
    /// The number of scheduled backups that are kept.
    pub keep: u32,
    /// The node that runs the schedule.
    pub node: i32,
    /// The newest backup or restore job, to any store.
    pub last_job: Option<JobStatus>,
    /// The newest 1,000 backups, newest first.
    pub items: Vec<BackupInfo>,
}

/// The verdict on the newest backup of all topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BackupState {
    /// `mainstem.backup.url` is empty.
    NotConfigured,
    /// The store has no backup of all topics.
    None,
    /// The backup lacks no records and is not overdue. The backup's objects were not read.
    Good,
    /// The backup lacks records that were corrupt.
    Incomplete,
    /// The backup is older than two intervals.
    Overdue,
    /// The store cannot be used, or the schedule is paused or has failed to take a backup that is
    /// due. Without a schedule, the last job has failed.
    Failed,
}

/// The contents of the store.
pub(super) struct Listing {
    /// The backups, newest first.
    backups: Vec<BackupInfo>,
    /// The errors of the descriptors that cannot be decoded.
    damage: Vec<ArchiveError>,
    standing: Standing,
    /// True if the cluster was restored, and nobody has taken a backup into the store since.
    pub(super) is_paused: bool,
}

// === impl BackupState ===

impl BackupState {
    /// Marks the sentence that explains this state. Only that of a failure quotes an error, which
    /// may name any topic.
    pub fn mark(self, reason: &str) -> TopicText {
        if self == Self::Failed {
            reason.to_owned().into()
        } else {
            TopicText::plain(reason)
        }
    }
}

// === impl Listing ===

impl Listing {
    /// Creates the listing from descriptors that are ordered oldest first.
    pub(super) fn new(
        image: &Image,
        found: Vec<Descriptor>,
        damage: Vec<ArchiveError>,
        standing: Standing,
    ) -> Self {
        Self {
            is_paused: image.restore.is_some() && !found.iter().any(|backup| backup.after_restore),
            backups: found.into_iter().rev().map(|backup| backup.info).collect(),
            damage,
            standing,
        }
    }
}

// === impl Broker ===

impl Broker {
    /// Lists the store of scheduled backups as this node sees it.
    pub(crate) async fn backup_overview(&self) -> Backups {
        let config = &self.core.config;
        let url = config
            .value_of("mainstem.backup.url")
            .filter(|url| !url.is_empty());
        let interval_ms = Some(config.backup.interval_ms).filter(|ms| *ms > 0 && url.is_some());

        let mut items = Vec::new();
        let (state, reason) = if url.is_none() {
            let reason = "No backups are scheduled, because mainstem.backup.url is not set.";
            (BackupState::NotConfigured, reason.to_owned())
        } else {
            match self.core.env.timeout(LIST_WAIT, self.list_backups()).await {
                Ok(Ok(listing)) => {
                    let verdict = self.judge(&listing, interval_ms);
                    items.extend(listing.backups.into_iter().take(LISTED_MAX));
                    verdict
                }
                Ok(Err(error)) => {
                    let reason = format!("The backups cannot be listed: {error}.");
                    (BackupState::Failed, reason)
                }
                Err(_) => {
                    let reason = "The store has not listed the backups in time.";
                    (BackupState::Failed, reason.to_owned())
                }
            }
        };

        Backups {
            state,
            reason,
            url,
            interval_ms,
            keep: config.backup.keep,
            node: self.core.node_id().0,
            last_job: self.job.newest(),
            items,
        }
    }

    async fn list_backups(&self) -> Result<Listing, BackupError> {
        let archive = self.archive(None)?;
        let standing = Writer::new(&self.core, &archive).standing().await?;
        let image = self.core.image();
        let (found, damage) = archive.list(Some(&image.cluster_id), None).await?;
        Ok(Listing::new(&image, found, damage, standing))
    }

    pub(super) fn judge(
        &self,
        listing: &Listing,
        interval_ms: Option<u64>,
    ) -> (BackupState, String) {
        if listing.standing != Standing::Writer {
            let reason = format!("The backups are not safe: {}.", BackupError::ForeignWriter);
            return (BackupState::Failed, reason);
        }
        if listing.is_paused && interval_ms.is_some() {
            return (BackupState::Failed, format!("The {PAUSED}."));
        }
        // A descriptor that cannot be decoded may be that of the newest backup.
        if let Some(error) = listing.damage.first() {
            let reason = format!("A backup cannot be read: {error}.");
            return (BackupState::Failed, reason);
        }

        let newest = listing
            .backups
            .iter()
            .find(|backup| backup.topics.is_empty());
        let is_older_than = |intervals: u64| {
            interval_ms.is_some_and(|interval_ms| {
                newest.is_none_or(|backup| {
                    let age_ms = self.core.env.wall_ms().abs_diff(backup.time_ms);
                    age_ms >= interval_ms.saturating_mul(intervals)
                })
            })
        };

        // A backup that was taken by hand since the failure makes the failure irrelevant.
        if let Some(error) = self.job.scheduled_error()
            && is_older_than(1)
        {
            let reason = format!("The scheduled backup has failed: {error}.");
            return (BackupState::Failed, reason);
        }
        let Some(newest) = newest else {
            let reason = "The store has no backup of all topics yet.";
            return (BackupState::None, reason.to_owned());
        };

        let (state, finding) = if !newest.missing.is_empty() {
            (BackupState::Incomplete, "lacks records that were corrupt")
        } else if is_older_than(OVERDUE_INTERVALS) {
            (BackupState::Overdue, "is older than two intervals")
        } else {
            (BackupState::Good, "has all records of all topics")
        };

        let time = rfc3339(newest.time_ms);
        let mut reason = format!("The newest backup, of {time}, {finding}.");
        if interval_ms.is_none() {
            let hours = self.core.env.wall_ms().abs_diff(newest.time_ms) / HOUR_MS;
            reason = format!("{reason} It is {hours} h old; without a schedule, none is overdue.");
        }
        (state, reason)
    }
}
