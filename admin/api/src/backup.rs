//! The routes under `/backup` and `/restore`, which `mainstem backup` and `mainstem restore` call in turn.

use mainstem_admin_backup::{Begin, Chunk, Store};
use mainstem_admin_types::backup::{BackupInfo, JobStatus, RestoreFrom, StartBackup};
use mainstem_broker::Rights;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    call::{BODY_BYTES_MAX, Call, LIST_BODY_BYTES_MAX},
    reply::{Rejection, Reply, as_json},
};

/// The maximum number of JSON values in a catalog, which cannot be sent in parts. It allows the
/// maximum numbers of topics, ACLs, quotas, bans and revocations.
const CATALOG_VALUES_MAX: usize = 4 << 20;

/// The body of `POST /backup/records`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadRecords {
    pub store: Store,
    pub partition: i32,
    pub from: i64,
}

/// The body of `POST /restore/records`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteRecords {
    pub run: Uuid,
    /// The records to restore. `None` finishes the restore.
    pub chunk: Option<Chunk>,
}

pub(super) async fn start(mut call: Call) -> Reply {
    let StartBackup {
        to,
        topics,
        take_over,
    } = call.json(BODY_BYTES_MAX).await?;
    let status = if take_over {
        call.backups()?
            .take_over_backups(&call.caller, &to, topics)?
    } else {
        call.backups()?.start_backup(&call.caller, &to, topics)?
    };
    call.audit("backup", &format!("cluster to {to}"));
    Ok(as_json(&status))
}

pub(super) async fn start_restore(mut call: Call) -> Reply {
    let asked: RestoreFrom = call.json(BODY_BYTES_MAX).await?;
    let resource = format!("backup from {}", asked.from);
    let status = call.backups()?.start_restore_from(&call.caller, asked)?;
    call.audit("restore", &resource);
    Ok(as_json(&status))
}

pub(super) async fn status(call: Call) -> Reply {
    let job = call.backups()?.backup_job();
    let none =
        || Rejection::NotFound("no backup or restore has run since this node started".to_owned());
    let mut job = job.ok_or_else(none)?;
    redact_job(call.rights()?, &mut job);
    Ok(as_json(&job))
}

pub(super) async fn list(call: Call) -> Reply {
    let operator = call.operator()?;
    let mut backups = operator.backups().await?;
    let rights = call.rights()?;
    let marked = [backups.state.mark(&backups.reason)];
    rights.redact_text(&mut backups.reason, &marked, "The backups have failed");
    if let Some(job) = &mut backups.last_job {
        redact_job(rights, job);
    }
    for backup in &mut backups.items {
        redact_backup(rights, backup);
    }
    Ok(as_json(&backups))
}

fn redact_job(rights: Rights<'_>, job: &mut JobStatus) {
    let marked = std::mem::take(&mut job.marked_texts);
    for warning in &mut job.warnings {
        rights.redact_text(warning, &marked, "the backup or restore has a warning");
    }
    if let Some(error) = &mut job.error {
        rights.redact_text(error, &marked, "the backup or restore has failed");
    }
    if let Some(backup) = &mut job.backup {
        redact_backup(rights, backup);
    }
}

/// Hides the topics that the caller may not describe. The names are replaced and not omitted,
/// because an empty list of topics means a backup of all topics.
fn redact_backup(rights: Rights<'_>, backup: &mut BackupInfo) {
    for mut name in std::mem::take(&mut backup.topics) {
        rights.redact_name(&mut name);
        backup.topics.insert(name);
    }
    for range in &mut backup.missing {
        rights.redact_name(&mut range.topic);
    }
}

pub(super) async fn records(mut call: Call) -> Reply {
    let read: ReadRecords = call.json(BODY_BYTES_MAX).await?;
    let backups = call.backups()?;
    let partition = (read.store, read.partition);
    let caller = call.caller.clone();
    Ok(as_json(
        &backups.backup_page(&caller, partition, read.from).await?,
    ))
}

pub(super) async fn catalog(call: Call) -> Reply {
    let backups = call.backups()?;
    let caller = call.caller.clone();
    let catalog = backups.backup_catalog(&caller).await?;
    call.audit("backup", "cluster");
    Ok(as_json(&catalog))
}

pub(super) async fn begin(mut call: Call) -> Reply {
    let begin: Begin = call
        .json_of(LIST_BODY_BYTES_MAX, CATALOG_VALUES_MAX)
        .await?;
    let backups = call.backups()?;
    let caller = call.caller.clone();
    let restored = backups.begin_restore(&caller, &begin).await?;
    call.audit("restore", &format!("backup {}", begin.catalog.id));
    Ok(as_json(&restored))
}

pub(super) async fn write(mut call: Call) -> Reply {
    let WriteRecords { run, chunk } = call.json(LIST_BODY_BYTES_MAX).await?;
    let backups = call.backups()?;
    let caller = call.caller.clone();
    match chunk {
        Some(chunk) => backups.restore_chunk(&caller, run, chunk).await?,
        None => backups.finish_restore(&caller, run).await?,
    }
    Ok(as_json(&()))
}
