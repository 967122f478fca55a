//! `mainstem group delete`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::operator::{DeleteGroup, DeleteOffsets, OffsetsDeleted};
use mainstem_process::escape;

use super::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    options::ConnectionOptions,
    output,
};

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
    #[command(flatten)]
    confirmation: Confirmation,
}

impl DeleteArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if !self.dry_run && self.confirmation.is_needed() {
            let lost = self.subject(&self.send(&client, true)?);
            confirm::ask(&format!(
                "This deletes {lost}. A consumer without an offset starts where its \
                 auto.offset.reset says."
            ))?;
        }
        let deleted = self.send(&client, self.dry_run)?;
        output::show(options, &deleted, |deleted| self.lines(deleted))
    }

    fn send(&self, client: &Client, dry_run: bool) -> Result<OffsetsDeleted, CommandError> {
        let id = self.group.clone();
        match self.topic.clone() {
            Some(topic) => {
                let body = DeleteOffsets {
                    id,
                    topic,
                    partition: self.partition,
                    dry_run,
                };
                client.post("/api/v1/groups/offsets/delete", &body)
            }
            None => client.post("/api/v1/groups/delete", &DeleteGroup { id, dry_run }),
        }
    }

    /// Names the group and the number of offsets that are deleted.
    fn subject(&self, deleted: &OffsetsDeleted) -> String {
        let count = output::counted(deleted.offsets.len(), "offset");
        let group = escape::value(&deleted.id);
        match self.topic {
            Some(_) => format!("{count} of group {group}"),
            None => format!("group {group} with {count}"),
        }
    }

    fn lines(&self, deleted: &OffsetsDeleted) -> Vec<String> {
        let verb = if deleted.dry_run {
            "dry run: would delete"
        } else {
            "deleted"
        };
        let summary = format!("{verb} {}", self.subject(deleted));
        let offsets = deleted.offsets.iter().map(|one| {
            let topic = escape::value(&one.topic);
            let partition = one.partition;
            let offset = one.offset;
            format!("  topic={topic} partition={partition} offset={offset}")
        });
        std::iter::once(summary).chain(offsets).collect()
    }
}
