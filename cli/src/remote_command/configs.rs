//! `cluster config` and `group config`, and the code that both share with `topic alter`.

use std::{collections::BTreeMap, process::ExitCode};

use clap::Args;
use hyper::StatusCode;
use mainstem_admin_types::operator::{AlterBrokers, AlterTopic, Config, ConfigsAltered, Group};
use mainstem_config::{broker_key, broker_keys, readable_value};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;

use super::{
    CommandError, called_node,
    client::Client,
    confirm::{self, Confirmation},
    hints, input,
    listing::optional,
    options::ConnectionOptions,
    output,
};

#[derive(Debug, Args)]
pub(crate) struct EditArguments {
    /// The configs to set. Sizes and durations may have units, as in 10GB and 7d.
    #[arg(value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The same as KEY=VALUE. May be repeated.
    #[arg(
        long = "set",
        short = 'c',
        alias = "topic-config",
        value_name = "KEY=VALUE"
    )]
    #[arg(value_parser = input::name_and_value)]
    set_by_flag: Vec<(String, String)>,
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
    #[command(flatten)]
    confirmation: Confirmation,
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

/// Gives a terminal the units of a group's configs. Each config has the unit of the broker config
/// that the config overrides.
fn add_group_units(options: &ConnectionOptions, configs: &mut [Config]) {
    if output::has_tables() && !options.json {
        for config in configs {
            let key = format!("group.{}", config.name);
            config.display = config
                .value
                .as_deref()
                .and_then(|value| readable_value(&key, value));
        }
    }
}

fn names(configs: &[Config]) -> Vec<String> {
    configs.iter().map(|config| config.name.clone()).collect()
}

fn broker_names() -> Vec<String> {
    broker_keys()
        .iter()
        .map(|key| key.name.to_owned())
        .collect()
}

/// Prints the new values, and warns about records that the change deletes and about retentions that
/// stay.
pub(super) fn show_altered(
    options: &ConnectionOptions,
    altered: &ConfigsAltered,
) -> Result<ExitCode, CommandError> {
    if !altered.warnings.is_empty() {
        called_node::announce();
    }
    for warning in altered.warnings.iter().chain(&altered.notes) {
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
        self.set.is_empty() && self.set_by_flag.is_empty() && self.unset.is_empty()
    }

    /// Whether the arguments change nothing, and at most name the keys to show.
    fn is_reading(&self) -> bool {
        let has_value = self.set.iter().any(|word| word.contains('='));
        !has_value && self.set_by_flag.is_empty() && self.unset.is_empty()
    }

    /// Returns every key that the arguments name.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        let set = self.set.iter().filter_map(|word| word.split('=').next());
        let set_by_flag = self.set_by_flag.iter().map(|(key, _)| key.as_str());
        let unset = self.unset.iter().map(String::as_str);
        set.chain(set_by_flag).chain(unset)
    }

    pub(super) fn values(&self) -> Result<BTreeMap<String, String>, CommandError> {
        let mut pairs = self.set_by_flag.clone();
        for word in &self.set {
            let mistake = |_| CommandError::Usage(format!("expected KEY=VALUE, found '{word}'"));
            pairs.push(input::name_and_value(word).map_err(mistake)?);
        }
        let mut values = BTreeMap::new();
        for (key, value) in pairs {
            if values.insert(key.clone(), value).is_some() {
                return Err(CommandError::Usage(format!("config {key} is given twice")));
            }
        }
        Ok(values)
    }

    /// Sends a change. A terminal is asked first if a dry run warns that records would be deleted.
    pub(super) fn send(
        &self,
        client: &Client,
        path: &str,
        body: &impl Serialize,
        confirmation: &Confirmation,
    ) -> Result<ConfigsAltered, CommandError> {
        if !self.dry_run && confirmation.is_needed() {
            let mut trial = serde_json::to_value(body)?;
            trial["dry_run"] = json!(true);
            let planned: ConfigsAltered = client.post(path, &trial)?;
            if !planned.warnings.is_empty() {
                let losses = planned.warnings.join("; ");
                confirm::ask(&format!("Records may be lost: {losses}."))?;
            }
        }
        client.post(path, body)
    }

    /// Prints the configs that the arguments name, or else all of `configs`.
    fn show(
        &self,
        options: &ConnectionOptions,
        mut configs: Vec<Config>,
    ) -> Result<ExitCode, CommandError> {
        let known = names(&configs);
        if let Some(key) = self.set.iter().find(|key| !known.contains(key)) {
            let error = CommandError::rejected(format!("unknown config {key}"));
            return Err(hints::for_keys(error, [key], &known));
        }
        configs.retain(|config| self.set.is_empty() || self.set.contains(&config.name));

        for config in &configs {
            for own in &config.overrides {
                output::warn(&own.note(&config.name));
            }
        }
        output::show(options, &configs, |all| all.iter().map(line).collect())
    }
}

// === impl BrokerConfigArguments ===

impl BrokerConfigArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.edit.is_reading() {
            let needs_restart = |name: &&str| broker_key(name).is_some_and(|key| key.read_only);
            if let (None, Some(key)) = (self.node, self.edit.keys().find(needs_restart)) {
                let advice = format!("each node has its own {key}; add --node ID");
                return Err(CommandError::Usage(advice));
            }
            let query = json!({ "node": self.node.map(|node| node.to_string()) });
            let configs: Vec<Config> = client.query("/api/v1/cluster/configs", &query)?;
            return self.edit.show(options, configs);
        }

        let body = AlterBrokers {
            node: self.node,
            set: self.edit.values()?,
            unset: self.edit.unset.clone(),
            dry_run: self.edit.dry_run,
        };
        let path = "/api/v1/cluster/configs/alter";
        let hinted = |error| hints::for_keys(error, self.edit.keys(), &broker_names());
        let altered = self
            .edit
            .send(&client, path, &body, &self.confirmation)
            .map_err(hinted)?;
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

        let look_up = || client.look_up::<Vec<Config>>("/api/v1/groups/configs", &query);
        if self.edit.is_reading() {
            let mut configs = look_up()?;
            add_group_units(options, &mut configs);
            return self.edit.show(options, configs);
        }

        let body = AlterTopic {
            name: self.group.clone(),
            set: self.edit.values()?,
            unset: self.edit.unset.clone(),
            dry_run: self.edit.dry_run,
        };
        let altered = client.post("/api/v1/groups/configs/alter", &body);
        let mut altered: ConfigsAltered = altered.map_err(|error| {
            let known = names(&look_up().unwrap_or_default());
            hints::for_keys(error, self.edit.keys(), &known)
        })?;

        add_group_units(options, &mut altered.configs);
        show_altered(options, &altered)
    }
}
