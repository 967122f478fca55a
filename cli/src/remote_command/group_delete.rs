//! `mainstem group delete`.

use std::process::ExitCode;

use clap::Args;
use mainstem_broker::operator_api::{DeleteGroup, DeleteOffsets, OffsetsDeleted};
use mainstem_process::escape;

use super::{CommandError, client::Client, options::ConnectionOptions, output};

#[derive(Debug, Args)]
pub(crate) struct DeleteArguments {
    /// The group id.
    group: String,
    /// Delete only the group's offsets in this topic, which none of its members may be reading.
    #[arg(long, short)]
    topic: Option<String>,
    /// Only this partition of --topic.
    #[arg(long, short, value_name = "N", requires = "topic")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Print the offsets that would be lost, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

impl DeleteArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let id = self.group.clone();
        let dry_run = self.dry_run;
        let deleted: OffsetsDeleted = match self.topic.clone() {
            Some(topic) => {
                let body = DeleteOffsets {
                    id,
                    topic,
                    partition: self.partition,
                    dry_run,
                };
                client.post("/api/v1/groups/offsets/delete", &body)?
            }
            None => client.post("/api/v1/groups/delete", &DeleteGroup { id, dry_run })?,
        };
        output::show(options, &deleted, |deleted| self.lines(deleted))
    }

    fn lines(&self, deleted: &OffsetsDeleted) -> Vec<String> {
        let verb = if deleted.dry_run {
            "dry run: would delete"
        } else {
            "deleted"
        };
        let count = output::counted(deleted.offsets.len(), "offset");
        let group = escape::value(&deleted.id);
        let summary = match self.topic {
            Some(_) => format!("{verb} {count} of group {group}"),
            None => format!("{verb} group {group} with {count}"),
        };
        let offsets = deleted.offsets.iter().map(|one| {
            let topic = escape::value(&one.topic);
            let partition = one.partition;
            let offset = one.offset;
            format!("  topic={topic} partition={partition} offset={offset}")
        });
        std::iter::once(summary).chain(offsets).collect()
    }
}
