//! `mainstem topic delete`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::{
    operator::{Topic, TopicDetails},
    warnings::PlannedChange,
};
use mainstem_process::escape;
use serde_json::{Value, json};

use super::change::PROTECTION;
use crate::{
    remote_command::{
        CommandError,
        client::Client,
        confirm::{self, Confirmation},
        options::ConnectionOptions,
        output, warnings,
    },
    units,
};

#[derive(Debug, Args)]
pub(crate) struct DeleteArguments {
    /// The topic's name.
    topic: String,
    /// Print how many records would be lost, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn records(topic: &Topic) -> String {
    match topic.records {
        Some(count) => output::counted(count, "record"),
        None => "an unknown number of records".to_owned(),
    }
}

impl DeleteArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let name = escape::value(&self.topic);
        if self.dry_run {
            return output::show(options, &self.deletable(&client)?, |topic| {
                let records = records(topic);
                vec![format!("dry run: would delete topic {name} with {records}")]
            });
        }

        let planned = PlannedChange::DeleteTopic {
            name: self.topic.clone(),
        };
        warnings::show(&client, &planned)?;

        if self.confirmation.is_needed() {
            let topic = self.deletable(&client)?;
            let records = records(&topic);
            let size = topic
                .size_bytes
                .map(units::readable_size)
                .map(|size| format!(" ({size})"))
                .unwrap_or_default();
            confirm::ask(&format!("This deletes topic {name} with {records}{size}."))?;
        }

        let body = json!({ "name": self.topic });
        let deleted: Value = client.post("/api/v1/topics/delete", &body)?;
        output::show(options, &deleted, |_| vec![format!("deleted topic {name}")])
    }

    /// Looks the topic up. Fails for an internal or protected topic.
    fn deletable(&self, client: &Client) -> Result<Topic, CommandError> {
        let query = json!({ "name": self.topic });
        let found: TopicDetails = client.look_up("/api/v1/topics/show", &query)?;
        if found.topic.internal {
            return Err(CommandError::rejected("cannot delete an internal topic"));
        }
        let mut configs = found.configs.iter().flatten();
        if configs
            .any(|config| config.name == PROTECTION && config.value.as_deref() == Some("true"))
        {
            return Err(CommandError::rejected(
                "the topic is protected against deletion; see `mainstem topic protect --off`",
            ));
        }
        Ok(found.topic)
    }
}
