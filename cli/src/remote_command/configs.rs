//! `cluster config` and `group config`, and the code that both share with `topic alter`.

use std::{collections::BTreeMap, process::ExitCode};

use clap::Args;
use hyper::StatusCode;
use mainstem_broker::operator_api::{AlterBrokers, AlterTopic, Config, ConfigsAltered, Group};
use mainstem_process::escape;
use serde_json::json;

use super::{
    CommandError, client::Client, input, listing::optional, options::ConnectionOptions, output,
};

#[derive(Debug, Args)]
pub(crate) struct EditArguments {
    /// The configs to set. Sizes and durations may have units, as in 10GB and 7d.
    #[arg(value_name = "KEY=VALUE", value_parser = input::name_and_value)]
    set: Vec<(String, String)>,
    /// Let this config inherit its value again. May be repeated.
    #[arg(long, value_name = "KEY")]
    pub(super) unset: Vec<String>,
    /// Check the change, say which records it would delete, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BrokerConfigArguments {
    /// Only this broker or gateway [default: the default of all nodes].
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    #[command(flatten)]
    edit: EditArguments,
}

#[derive(Debug, Args)]
pub(crate) struct GroupConfigArguments {
    /// The group id. The group need not exist yet.
    group: String,
    #[command(flatten)]
    edit: EditArguments,
}

fn line(config: &Config) -> String {
    let name = escape::value(&config.name);
    let source = escape::value(&config.source);
    let value = optional(config.display.as_deref().or(config.value.as_deref()));
    format!("config={name} value={value} source={source}")
}

/// Prints the new values, and warns about records that the change deletes.
pub(super) fn show_altered(
    options: &ConnectionOptions,
    altered: &ConfigsAltered,
) -> Result<ExitCode, CommandError> {
    for warning in &altered.warnings {
        output::warn(warning);
    }
    output::show(options, altered, |altered| {
        if altered.dry_run {
            vec!["dry run: the change is valid; nothing was changed".to_owned()]
        } else {
            altered.configs.iter().map(line).collect()
        }
    })
}

// === impl EditArguments ===

impl EditArguments {
    pub(super) fn is_empty(&self) -> bool {
        self.set.is_empty() && self.unset.is_empty()
    }

    pub(super) fn values(&self) -> Result<BTreeMap<String, String>, CommandError> {
        let mut values = BTreeMap::new();
        for (key, value) in &self.set {
            if values.insert(key.clone(), value.clone()).is_some() {
                return Err(CommandError::Usage(format!("config {key} is given twice")));
            }
        }
        Ok(values)
    }
}

// === impl BrokerConfigArguments ===

impl BrokerConfigArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.edit.is_empty() {
            let query = json!({ "node": self.node.map(|node| node.to_string()) });
            let configs: Vec<Config> = client.query("/api/v1/cluster/configs", &query)?;
            return output::show(options, &configs, |all| all.iter().map(line).collect());
        }
        let body = AlterBrokers {
            node: self.node,
            set: self.edit.values()?,
            unset: self.edit.unset.clone(),
            dry_run: self.edit.dry_run,
        };
        let altered = client.post("/api/v1/cluster/configs/alter", &body)?;
        show_altered(options, &altered)
    }
}

// === impl GroupConfigArguments ===

impl GroupConfigArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let query = json!({ "id": self.group });
        let found = client.look_up::<Group>("/api/v1/groups/show", &query);
        if found.is_err_and(|error| error.status() == Some(StatusCode::NOT_FOUND)) {
            let id = escape::value(&self.group);
            output::warn(&format!(
                "group {id} does not exist; its configs apply once it does"
            ));
        }
        if self.edit.is_empty() {
            let configs: Vec<Config> = client.look_up("/api/v1/groups/configs", &query)?;
            return output::show(options, &configs, |all| all.iter().map(line).collect());
        }
        let body = AlterTopic {
            name: self.group.clone(),
            set: self.edit.values()?,
            unset: self.edit.unset.clone(),
            dry_run: self.edit.dry_run,
        };
        let altered = client.post("/api/v1/groups/configs/alter", &body)?;
        show_altered(options, &altered)
    }
}
