//! Commands for backups in an object store: following a node's backup or restore job,
//! `mainstem backup status`, `mainstem backup list` and `mainstem backup verify`.

use std::{process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use mainstem_admin_backup::{Archive, ArchiveError};
use mainstem_admin_types::backup::{BackupInfo, BackupState, Backups, JobStatus};
use mainstem_config::{Sources, process_env};
use mainstem_env::Env;
use mainstem_process::{escape, settings};
use serde::Serialize;
use uuid::Uuid;

use super::{
    CommandError, client::Client, listing, options::ConnectionOptions, output,
    progress::ProgressLines,
};
use crate::{arguments, log_command};

/// The interval between status requests.
const POLL_PAUSE: Duration = Duration::from_millis(50);
const INTERRUPTED_WARNING: &str = "the job may be unfinished; see `mainstem backup status`, and then \
    repeat a backup, or repeat a restore with --resume";
/// The timeout of `backup status`, for which the node may make two calls to another node.
const STATUS_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(super) enum StoreAction {
    /// List the backups in a store, oldest first. It needs no cluster.
    ///
    /// Exit codes: 0 success, 1 the store cannot be read, 2 usage error, 3 damage found.
    List(StoreArguments),
    /// Read the backups in a store whole, and check them against their digests. It needs no cluster.
    ///
    /// Exit codes: 0 no damage, 1 the store cannot be read, 2 usage error, 3 damage or a partial backup found.
    Verify(StoreArguments),
}

#[derive(Debug, Args)]
pub(super) struct StoreArguments {
    /// The store [default: mainstem.backup.url].
    #[arg(long, value_name = "URL", value_parser = store_url)]
    from: Option<String>,
    /// Only the backup with this id.
    #[arg(long, value_name = "ID")]
    backup: Option<Uuid>,
    /// Set a configuration key, for example --set mainstem.tier.s3.region=eu-west-1. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// A line of the output.
#[derive(Serialize)]
#[serde(untagged)]
enum Line {
    Backup(BackupInfo),
    Damage { damage: String, id: Option<Uuid> },
}

/// The result of a finished job.
#[derive(Serialize)]
struct FinishedJob {
    #[serde(flatten)]
    backup: BackupInfo,
    transferred_bytes: u64,
}

/// Converts a directory path to a `file://` URL. A URL is returned unchanged.
pub(super) fn store_url(text: &str) -> Result<String, std::io::Error> {
    // The node rejects a mistyped URL.
    if text.is_empty() || text.contains(":/") {
        return Ok(text.to_owned());
    }
    Ok(format!("file://{}", std::path::absolute(text)?.display()))
}

fn describe(backup: &BackupInfo) -> String {
    let topics: Vec<String> = backup.topics.iter().cloned().collect();
    let missing = match backup.missing.len() {
        0 => String::new(),
        count => format!(" missing_ranges={count}"),
    };
    format!(
        "id={} time={} cluster={} scheduled={} topics={} bytes={}{missing}",
        backup.id,
        listing::time(Some(backup.time_ms)),
        escape::value(&backup.cluster_id),
        backup.scheduled,
        if topics.is_empty() {
            "*".to_owned()
        } else {
            output::list(&topics)
        },
        backup.bytes,
    )
}

/// Warns about each range of records that is missing from `backup`. Returns the exit code for
/// corruption if there is such a range, and otherwise `code`.
fn report_missing(backup: &BackupInfo, code: ExitCode) -> ExitCode {
    for range in &backup.missing {
        output::warn(&format!("{range} are missing"));
    }
    if backup.missing.is_empty() {
        return code;
    }
    ExitCode::from(log_command::DAMAGED)
}

fn describe_job(job: &JobStatus) -> String {
    let line = match (&job.step, &job.backup) {
        (Some(step), _) => format!(
            "running step={} partitions={}/{}",
            escape::value(step),
            job.done,
            job.total
        ),
        (None, Some(backup)) => format!("done {}", describe(backup)),
        (None, None) => {
            let error = job.error.as_deref().unwrap_or_default();
            format!("failed error={}", escape::value(error))
        }
    };
    format!("last_job={line} transferred_bytes={}", job.bytes)
}

/// Shows the verdict on the newest backup at `mainstem.backup.url`, and the newest job.
pub(super) fn show_status(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?.waiting(STATUS_WAIT_MAX);
    let backups: Backups = client.get("/api/v1/backups")?;
    for warning in backups.last_job.iter().flat_map(|job| &job.warnings) {
        output::warn(warning);
    }
    let state = serde_json::to_value(backups.state)?;
    output::show(options, &backups, |backups| {
        let state = state.as_str().unwrap_or_default();
        let verdict = escape::line(&format!("{state}: {}", backups.reason));
        let job = backups.last_job.as_ref().map(describe_job);
        std::iter::once(verdict).chain(job).collect()
    })?;
    let newest = backups.items.iter().find(|backup| backup.topics.is_empty());
    Ok(match (backups.state, newest) {
        (BackupState::Good, _) => ExitCode::SUCCESS,
        (BackupState::Incomplete, Some(newest)) => report_missing(newest, ExitCode::FAILURE),
        _ => ExitCode::FAILURE,
    })
}

/// Starts a job with a request to `path`, and prints the job's progress and result. `advice` is
/// printed if records are missing from the result.
pub(super) fn run_job(
    options: &ConnectionOptions,
    path: &str,
    body: &impl Serialize,
    verb: &str,
    advice: &str,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let mut status: JobStatus = client.post(path, body)?;
    let id = status.id;

    let mut progress = ProgressLines::new();
    while let Some(step) = &status.step {
        progress.show(|| match (status.total, status.bytes >> 20) {
            (0, mib) => format!("{step}: {mib} MiB"),
            (total, mib) => format!("{step}: {} of {total} partitions, {mib} MiB", status.done),
        });
        std::thread::sleep(POLL_PAUSE);
        status = client.get("/api/v1/backup/status").inspect_err(|_| {
            output::warn(INTERRUPTED_WARNING);
        })?;
        if status.id != id {
            let reason = "it has ended, and the node has begun another; its log has the result";
            return Err(CommandError::rejected(reason));
        }
    }

    for warning in &status.warnings {
        output::warn(warning);
    }
    let Some(backup) = status.backup else {
        return Err(CommandError::rejected(status.error.unwrap_or_default()));
    };

    let done = FinishedJob {
        backup,
        transferred_bytes: status.bytes,
    };
    let code = output::show(options, &done, |done| {
        let backup = describe(&done.backup);
        let bytes = done.transferred_bytes;
        vec![format!("{verb} {backup} transferred_bytes={bytes}")]
    })?;

    let code = report_missing(&done.backup, code);
    if !done.backup.missing.is_empty() {
        output::warn(advice);
    }
    Ok(code)
}

async fn inspect(
    archive: &Archive,
    id: Option<Uuid>,
    verifies: bool,
) -> Result<Vec<Line>, ArchiveError> {
    let line = |error: ArchiveError, id| Line::Damage {
        damage: error.to_string(),
        id,
    };
    let (backups, damage) = archive.list(None, id).await?;
    let mut lines: Vec<Line> = damage.into_iter().map(|error| line(error, None)).collect();

    let mut progress = ProgressLines::new();
    for backup in backups {
        let id = backup.info.id;
        let total = backup.info.bytes >> 20;
        let mut show = |bytes: u64| {
            progress.show(|| format!("backup {id}: verified {} of {total} MiB", bytes >> 20));
        };
        let verified = if verifies {
            archive.verify(&backup, &mut show).await
        } else {
            Ok(())
        };

        // The cluster may have pruned the backup during the verification.
        if verified.is_err() && archive.list(None, Some(id)).await?.0.is_empty() {
            continue;
        }
        lines.push(match verified {
            Ok(()) => Line::Backup(backup.info),
            Err(error @ ArchiveError::Damaged { .. }) => line(error, Some(id)),
            Err(error) => return Err(error),
        });
    }
    Ok(lines)
}

impl StoreAction {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if options.names_a_node() {
            let text = "this command reads the store itself: give --from or --config, not --admin";
            return Err(CommandError::Usage(text.to_owned()));
        }

        let (Self::List(arguments) | Self::Verify(arguments)) = self;
        let verifies = matches!(self, Self::Verify(_));
        let mut set = arguments.set.clone();
        set.extend(
            arguments
                .from
                .iter()
                .map(|url| format!("mainstem.backup.url={url}")),
        );
        let sources = Sources {
            file: None,
            env: process_env(),
            flags: arguments::settings(&set),
        };

        let mut loaded = settings::load(options.node_file().as_deref(), sources);
        // Configuration warnings are left for the node to report.
        loaded.warnings.clear();
        let Some(config) = settings::report(&loaded) else {
            return Ok(ExitCode::from(settings::INVALID));
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let lines = runtime
            .map_err(CommandError::Runtime)?
            .block_on(Box::pin(async {
                let archive =
                    Archive::open(&Env::real(), config, None).map_err(CommandError::Usage)?;
                let lines = inspect(&archive, arguments.backup, verifies).await;
                lines.map_err(CommandError::rejected)
            }))?;
        if verifies && lines.is_empty() {
            return Err(CommandError::rejected(match arguments.backup {
                Some(_) => "the store has no such backup",
                None => "the store has no backups",
            }));
        }

        output::note_if_empty(options, &lines, "no backups");
        let mut code = output::show_lines(options, &lines, |line| match line {
            Line::Backup(backup) if verifies && !backup.missing.is_empty() => {
                format!("partial {}", describe(backup))
            }
            Line::Backup(backup) if verifies => format!("good {}", describe(backup)),
            Line::Backup(backup) => describe(backup),
            Line::Damage { damage, id } => {
                escape::line(&format!("damage id={} {damage}", listing::number(*id)))
            }
        })?;

        if verifies {
            for line in &lines {
                if let Line::Backup(backup) = line {
                    code = report_missing(backup, code);
                }
            }
        }

        Ok(
            if lines.iter().any(|line| matches!(line, Line::Damage { .. })) {
                ExitCode::from(log_command::DAMAGED)
            } else {
                code
            },
        )
    }
}
