//! The requests and responses for backups in an object store. The formats of a backup's content
//! belong to `mainstem-admin-backup`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::topic_text::TopicText;

/// The body of `POST /backup/start`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StartBackup {
    pub to: String,
    /// The topics to back up. Empty means all.
    #[serde(default)]
    pub topics: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub take_over: bool,
}

/// A request to restore a backup from a store.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreFrom {
    /// The URL of the object store that holds the backup to restore.
    pub from: String,
    /// The id of the backup, or `None` for the newest.
    #[serde(default)]
    pub backup: Option<Uuid>,
    /// True to continue an unfinished restore of the same backup, as [`Begin::resume`] does.
    #[serde(default)]
    pub resume: bool,
    /// True to restore tiered topics without tiering, as [`Begin::without_tier`] does. Needed only
    /// for topics whose records are not in the backup.
    #[serde(default)]
    pub without_tier: bool,
    /// The topics that the restore creates without their records.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skip_topics: BTreeSet<String>,
    /// Whether the records of corrupt objects are left out, instead of failing the restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
    /// The offsets to skip behind each partition's records. With `None`, no offset is used twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset_gap: Option<u64>,
}

/// The progress and result of a backup or restore job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct JobStatus {
    pub id: Uuid,
    /// The description of the backup or restore job's current step, or `None` once the job has
    /// ended.
    pub step: Option<String>,
    /// The number of partitions that have finished the current step of the backup or restore.
    pub done: usize,
    /// The total number of partitions in the current step of the backup or restore.
    pub total: usize,
    /// The bytes of records uploaded, verified or restored so far.
    pub bytes: u64,
    /// Notes on anything that the backup or restore left out or changed.
    pub warnings: Vec<String>,
    /// The backup that was taken or restored. `None` until the job succeeds.
    pub backup: Option<BackupInfo>,
    /// The reason why the backup or restore has failed. `None` while the job runs, and after a
    /// success.
    pub error: Option<String>,
    /// The warnings and the error with their topic names. Only other nodes get this list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marked_texts: Vec<TopicText>,
}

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

/// The summary of a backup, as shown to operators.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupInfo {
    pub id: Uuid,
    /// The id of the cluster that was backed up.
    pub cluster_id: String,
    /// The time of the backup, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Whether the schedule took the backup. Only scheduled backups are pruned.
    pub scheduled: bool,
    /// The topics whose records are included. Empty means all topics.
    pub topics: BTreeSet<String>,
    /// The total bytes of the topic records that the backup includes.
    pub bytes: u64,
    /// The offset ranges that the backup omits because the records were corrupt. In the result of a
    /// restore, all ranges that were left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingRange>,
}

/// A range of offsets in one partition that is missing from a backup or a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MissingRange {
    pub topic: String,
    pub partition: i32,
    /// The first missing offset.
    pub first_offset: i64,
    /// The last missing offset.
    pub last_offset: i64,
}

impl std::fmt::Display for MissingRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "offsets {} to {} of partition {}-{}",
            self.first_offset, self.last_offset, self.topic, self.partition
        )
    }
}

impl BackupInfo {
    /// Whether the backup holds all records of all topics.
    pub fn is_complete(&self) -> bool {
        self.topics.is_empty() && self.missing.is_empty()
    }
}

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
