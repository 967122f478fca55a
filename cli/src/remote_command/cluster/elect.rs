//! `mainstem cluster elect`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::operator::{Elect, Elected};

use crate::remote_command::{CommandError, client::Client, options::ConnectionOptions, output};

#[derive(Debug, Args)]
pub(crate) struct ElectArguments {
    /// Only this topic.
    #[arg(long, short)]
    topic: Option<String>,
    /// Only this partition of --topic.
    #[arg(long, short, value_name = "N", requires = "topic")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Give partitions without a leader any live replica. Records that only offline brokers hold
    /// are lost. Needs --yes.
    #[arg(long)]
    unclean: bool,
    /// Accept the loss of records.
    #[arg(long, requires = "unclean")]
    yes: bool,
}

impl ElectArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if self.unclean && !self.yes {
            let reason = "an unclean election declares the offline brokers lost, with the records \
                          that only they hold; add --yes to accept that";
            return Err(CommandError::Usage(reason.to_owned()));
        }

        let body = Elect {
            topic: self.topic.clone(),
            partition: self.partition,
            unclean: self.unclean,
        };
        let done: Elected = Client::new(options)?.post("/api/v1/cluster/elect", &body)?;

        for failure in &done.failures {
            output::warn(failure);
        }
        let code = output::show(options, &done, |done| {
            vec![format!(
                "elected {}",
                output::counted(done.elected, "leader")
            )]
        })?;
        Ok(if done.failures.is_empty() {
            code
        } else {
            ExitCode::FAILURE
        })
    }
}
