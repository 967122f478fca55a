//! `mainstem tier restore`.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_types::tier::{RestoreStatus, StartRestore, TopicOutcome};
use mainstem_process::escape;

use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    offset_gap::GapOption,
    options::ConnectionOptions,
    output,
    progress::ProgressLines,
};

/// The interval between status requests.
const POLL_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// Restore only this topic. May be repeated [default: all].
    #[arg(long = "topic", value_name = "NAME")]
    topics: Vec<String>,
    /// Take the store over at once, without watching it for 30 s for a cluster that still uses it.
    /// Such a cluster loses its tiered records for good. Also go on if this cluster already has topics
    /// of its own, which a warning then names.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    gap: GapOption,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn line(outcome: &TopicOutcome) -> String {
    format!(
        "{} topic={} partitions={} replicas={} tier_bytes={}",
        if outcome.restored {
            "restored"
        } else {
            "present"
        },
        escape::value(&outcome.topic),
        outcome.partitions,
        outcome.replicas,
        outcome.tier_bytes,
    )
}

impl RestoreArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.confirmation.is_needed() {
            confirm::ask(
                "This takes the object store over. The cluster that wrote it loses its tiered \
                 records for good.",
            )?;
        }

        let topics = self.topics.iter().cloned().collect();
        let body = StartRestore {
            topics,
            force: self.force,
            offset_gap: self.gap.offset_gap,
        };
        let mut status: RestoreStatus = client.post("/api/v1/tier/restore", &body)?;

        let id = status.id.clone();
        let mut progress = ProgressLines::new();
        while let Some(step) = &status.step {
            progress.show(|| match status.total {
                0 => step.clone(),
                total => format!("{step}: {} of {total} partitions", status.done),
            });
            std::thread::sleep(POLL_PAUSE);
            status = client.get("/api/v1/tier/restore/status")?;
            if status.id != id {
                let reason = "another restore has started at this node: repeat this one";
                return Err(CommandError::rejected(reason.to_owned()));
            }
        }

        for warning in &status.warnings {
            output::warn(warning);
        }
        let code = output::show_lines(options, &status.topics, line)?;
        if let Some(error) = status.error {
            return Err(CommandError::rejected(error));
        }

        if status.topics.is_empty() {
            output::warn("the store has no topic to restore, so new topics may use old offsets");
        }
        if status.topics.iter().any(|topic| topic.restored) {
            self.gap.explain();
        }
        Ok(code)
    }
}
