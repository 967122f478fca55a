//! `mainstem topic create`.

use std::{collections::BTreeMap, ffi::OsString, process::ExitCode};

use clap::Args;
use hyper::StatusCode;
use mainstem_admin_types::operator::{NewTopic, TopicDetails};
use mainstem_process::escape;
use serde::Serialize;

use crate::remote_command::{
    CommandError, client::Client, hints, input, options::ConnectionOptions, output,
};

#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// The topic's name.
    topic: String,
    /// The number of partitions [default: the broker's num.partitions].
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// The number of replicas [default: the broker's default.replication.factor].
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// A topic config, such as retention.ms=7d. May be repeated, and may be written as
    /// --config KEY=VALUE.
    #[arg(long, short = 'c', value_name = "KEY=VALUE", value_parser = input::name_and_value)]
    topic_config: Vec<(String, String)>,
    /// Succeed if the topic exists. It is left as it is, even if it differs from these options.
    #[arg(long)]
    if_not_exists: bool,
}

#[derive(Serialize)]
struct CreateOutcome<'a> {
    name: &'a str,
    created: bool,
    /// `None` if the topic already existed.
    topic: Option<TopicDetails>,
}

/// Rewrites Kafka's `--config KEY=VALUE` to `--topic-config` in `topic create`, because clap would
/// read `--config` as the connection option that names a file. `hoist_command` must run first.
pub(crate) fn rename_topic_configs(mut arguments: Vec<OsString>) -> Vec<OsString> {
    if arguments.get(1).is_none_or(|command| command != "topic") {
        return arguments;
    }
    let Some(action) = arguments.iter().position(|word| word == "create") else {
        return arguments;
    };

    let is_setting = |text: &str| {
        text.split_once('=')
            .is_some_and(|pair| !pair.0.contains('/'))
    };
    for index in action..arguments.len() {
        let next = arguments.get(index + 1).and_then(|next| next.to_str());
        let rest = arguments[index].to_str();
        let Some(rest) = rest.and_then(|word| word.strip_prefix("--config")) else {
            continue;
        };
        let value = if rest.is_empty() {
            next
        } else {
            rest.strip_prefix('=')
        };
        if value.is_some_and(is_setting) {
            arguments[index] = format!("--topic-config{rest}").into();
        }
    }

    arguments
}

impl CreateArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let mut configs = BTreeMap::new();
        for (key, value) in &self.topic_config {
            if configs.insert(key.clone(), value.clone()).is_some() {
                return Err(CommandError::Usage(format!("config {key} is given twice")));
            }
        }

        let body = NewTopic {
            name: self.topic.clone(),
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            configs,
        };
        let topic = match Client::new(options)?.post("/api/v1/topics/create", &body) {
            Err(error) if self.if_not_exists && error.status() == Some(StatusCode::CONFLICT) => {
                None
            }
            Err(error) => return Err(hints::for_topic_keys(error, body.configs.keys())),
            Ok(topic) => Some(topic),
        };

        let outcome = CreateOutcome {
            name: &self.topic,
            created: topic.is_some(),
            topic,
        };
        let name = escape::value(&self.topic);
        output::show(options, &outcome, |outcome| match &outcome.topic {
            Some(TopicDetails { topic, .. }) => vec![format!(
                "created topic {name} with {} and replication factor {}",
                output::counted(topic.partitions, "partition"),
                topic.replication_factor,
            )],
            None => vec![format!("topic {name} already exists; nothing was changed")],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_of_topic_create_are_renamed() {
        let renamed = |line: &str| {
            let arguments = line.split(' ').map(OsString::from).collect();
            rename_topic_configs(arguments).join(" ".as_ref())
        };
        assert_eq!(
            renamed("m topic create t --config a=/b --config f --config=c="),
            "m topic create t --topic-config a=/b --config f --topic-config=c="
        );
        for unchanged in [
            "m topic create t --config ./a=b --config=f --config",
            "m topic --config a=b create t",
            "m user add create --config a=b",
        ] {
            assert_eq!(renamed(unchanged), unchanged);
        }
    }
}
