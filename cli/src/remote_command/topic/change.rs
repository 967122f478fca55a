//! `mainstem topic alter`, `protect`, `trim` and `reassign`.

use std::{collections::BTreeMap, process::ExitCode};

use clap::Args;
use mainstem_admin_types::operator::{
    AlterTopic, DeleteRecords, Destination, GrowTopic, Move, Origin, Reassign, Reassigned,
    RecordsDeleted,
};
use mainstem_process::escape;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    configs::{EditArguments, show_altered},
    confirm::{self, Confirmation},
    hints, listing,
    options::ConnectionOptions,
    origin, output,
};

pub(super) const PROTECTION: &str = "mainstem.deletion.protection";

#[derive(Debug, Args)]
pub(crate) struct AlterArguments {
    /// The topic's name.
    topic: String,
    #[command(flatten)]
    edit: EditArguments,
    /// Add partitions up to this total. Keys and MQTT topics may then go to another partition than
    /// their earlier records.
    #[arg(long, short, value_name = "N", conflicts_with_all = ["set", "set_by_flag", "unset", "dry_run"])]
    #[arg(value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, Args)]
pub(crate) struct ProtectArguments {
    /// The topic's name.
    topic: String,
    /// Lift the protection.
    #[arg(long)]
    off: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TrimArguments {
    /// The topic's name.
    topic: String,
    /// The first record that stays: an offset, an age (90s, 1h30m, 7d), a time (local unless it has
    /// a zone), a date in UTC, or @MILLISECONDS since the Unix epoch. With latest, none stays.
    #[arg(long, value_name = "PLACE", value_parser = origin::parse)]
    before: Origin,
    /// Only this partition.
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Print how many records would be deleted, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, Args)]
pub(crate) struct ReassignArguments {
    /// The topic's name.
    topic: String,
    /// Move to these brokers, such as 2,3,4. The first is the preferred leader.
    #[arg(long, value_name = "IDS", value_delimiter = ',', group = "destination")]
    replicas: Vec<i32>,
    /// Keep or add brokers so that each partition has this many replicas.
    #[arg(long, short, value_name = "N", group = "destination")]
    replication_factor: Option<usize>,
    /// Cancel the reassignments in progress.
    #[arg(long, group = "destination")]
    cancel: bool,
    /// Only this partition.
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Print the new replicas, and change nothing.
    #[arg(long, requires = "destination")]
    dry_run: bool,
}

fn record_count(deleted: &RecordsDeleted) -> i64 {
    deleted.partitions.iter().map(|one| one.records).sum()
}

fn trim_lines(deleted: &RecordsDeleted) -> Vec<String> {
    let records = output::counted(record_count(deleted), "record");
    let topic = escape::value(&deleted.topic);
    let summary = if deleted.dry_run {
        format!("dry run: would delete {records} of topic {topic}")
    } else {
        format!("deleted {records} of topic {topic}")
    };
    let partitions = deleted.partitions.iter().map(|one| {
        format!(
            "  partition={} records={} start_offset={}",
            one.partition, one.records, one.start_offset
        )
    });
    std::iter::once(summary).chain(partitions).collect()
}

fn move_lines(summary: String, moves: &[Move]) -> Vec<String> {
    let nodes = |ids: &[i32]| output::list(&ids.iter().map(i32::to_string).collect::<Vec<_>>());
    let moves = moves.iter().map(|one| {
        let previous = nodes(&one.previous);
        let replicas = nodes(&one.replicas);
        let partition = one.partition;
        format!("  partition={partition} previous={previous} replicas={replicas}")
    });
    std::iter::once(summary).chain(moves).collect()
}

impl AlterArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let name = self.topic.clone();
        if let Some(partitions) = self.partitions {
            let body = GrowTopic { name, partitions };
            let grown: GrowTopic = Client::new(options)?.post("/api/v1/topics/grow", &body)?;
            return output::show(options, &grown, |grown| {
                let name = escape::value(&grown.name);
                vec![format!("topic {name} now has {partitions} partitions")]
            });
        }

        if self.edit.is_empty() {
            let reason = "nothing to change: give KEY=VALUE, --unset or --partitions";
            return Err(CommandError::Usage(reason.to_owned()));
        }
        let body = AlterTopic {
            name,
            set: self.edit.values()?,
            unset: self.edit.unset.clone(),
            dry_run: self.edit.dry_run,
        };

        let client = Client::new(options)?;
        let path = "/api/v1/topics/alter";
        let altered = self
            .edit
            .send(&client, path, &body, &self.confirmation)
            .map_err(|error| hints::for_topic_keys(error, self.edit.keys()))?;
        show_altered(options, &altered)
    }
}

impl ProtectArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let key = PROTECTION.to_owned();
        let (set, unset) = if self.off {
            (BTreeMap::new(), vec![key])
        } else {
            (BTreeMap::from([(key, "true".to_owned())]), Vec::new())
        };
        let body = AlterTopic {
            name: self.topic.clone(),
            set,
            unset,
            dry_run: false,
        };
        let altered = Client::new(options)?.post("/api/v1/topics/alter", &body)?;
        show_altered(options, &altered)
    }
}

impl TrimArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let trim = |at_most, dry_run| {
            let body = DeleteRecords {
                topic: self.topic.clone(),
                partition: self.partition,
                before: self.before,
                at_most,
                dry_run,
            };
            client.post::<RecordsDeleted>("/api/v1/records/delete", &body)
        };

        let mut at_most = None;
        if !self.dry_run && self.confirmation.is_needed() {
            let planned = trim(None, true)?;
            if record_count(&planned) > 0 {
                confirm::ask(&self.loss(&planned))?;
            }
            // Records that arrive while the person answers must not be deleted.
            let starts = planned
                .partitions
                .iter()
                .map(|one| (one.partition, one.start_offset));
            at_most = Some(starts.collect());
        }

        output::show(options, &trim(at_most, self.dry_run)?, trim_lines)
    }

    /// Describes the planned deletion, with the meaning that `--before` was given.
    fn loss(&self, planned: &RecordsDeleted) -> String {
        let records = output::counted(record_count(planned), "record");
        let topic = escape::value(&self.topic);
        let partition = self
            .partition
            .map(|index| format!(" in partition {index}"))
            .unwrap_or_default();
        let end = match self.before {
            Origin::Offset(offset) => format!("before offset {offset}"),
            Origin::TimeMs(time_ms) => format!("before {}", listing::time(Some(time_ms))),
            Origin::Earliest | Origin::Latest => "up to the present end".to_owned(),
        };
        format!("This deletes {records} of topic {topic}{partition}: everything {end}.")
    }
}

impl ReassignArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let to = match self.replication_factor {
            Some(factor) => Destination::ReplicationFactor(factor),
            None if self.cancel => Destination::Previous,
            None if self.replicas.is_empty() => return self.list(options),
            None => Destination::Replicas(self.replicas.clone()),
        };
        let body = Reassign {
            name: self.topic.clone(),
            partition: self.partition,
            to,
            dry_run: self.dry_run,
        };
        let done: Reassigned = Client::new(options)?.post("/api/v1/topics/reassign", &body)?;
        output::show(options, &done, |done| {
            let count = output::counted(done.partitions.len(), "partition");
            let summary = if done.dry_run && self.cancel {
                format!("dry run: would cancel the reassignment of {count}")
            } else if done.dry_run {
                format!("dry run: would reassign {count}")
            } else if self.cancel {
                format!("cancelling the reassignment of {count}")
            } else {
                format!("reassigning {count} in the background")
            };
            move_lines(summary, &done.partitions)
        })
    }

    fn list(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let query = json!({ "name": self.topic });
        let path = "/api/v1/topics/reassignments";
        let mut moves: Vec<Move> = listing::all(&client, path, &query, &mut Vec::new())?;
        moves.retain(|one| self.partition.is_none_or(|index| index == one.partition));
        output::show(options, &moves, |moves| {
            let count = output::counted(moves.len(), "reassignment");
            move_lines(format!("{count} in progress"), moves)
        })
    }
}
