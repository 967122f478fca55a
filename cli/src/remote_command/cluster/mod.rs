//! `mainstem cluster`: the state of a cluster, draining and removing nodes, and recovery.

mod drain;
mod elect;
mod health;
mod recover;
mod transactions;
mod usage;
mod wait;

use std::{fmt::Write as _, process::ExitCode, time::Duration};

use clap::Subcommand;
use mainstem_process::escape;
use serde_json::Value;

use super::{Action, CommandError, client::Client, options::ConnectionOptions, output, table};

/// The timeout of a status request. The node waits at most a second for other nodes, and scripts
/// poll the status.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The columns of `cluster nodes` that a narrow terminal must not lose.
const NODE_COLUMNS_FIRST: [&str; 5] = ["node", "address", "fenced", "voter", "draining"];

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterAction {
    /// Show a cluster summary: metadata leader, voters, fenced brokers and gateways.
    ///
    /// Prints one name and value per line. Exit codes: 0 success, 1 the query failed, 2 usage
    /// error.
    Status,
    /// Say whether the cluster is healthy, degraded or impaired, and why.
    ///
    /// Exit codes: 0 healthy, 1 the query failed, 2 usage error, 3 degraded, 4 impaired.
    Health(health::HealthArguments),
    /// List all nodes, one per line.
    ///
    /// `matched` is the last metadata log entry replicated to the node; only the metadata leader
    /// knows it for other nodes. Exit codes: 0 success, 1 the query failed, 2 usage error.
    Nodes,
    /// Show the version, CPU, memory, disk, dropped messages and failed logins of each node.
    ///
    /// Counters begin at the node's start. Nodes that are only controllers are left out. Exit codes:
    /// 0 success, 1 the query failed, 2 usage error.
    Usage(usage::UsageArguments),
    /// List the open transactions, the oldest first.
    Transactions(super::listing::PageArguments),
    /// Wait until the node that is asked can stop: the others are online and in sync.
    ///
    /// Run it before each node of a rolling restart. It prints what it waits for to standard error,
    /// and changes nothing. Exit codes: 0 the node can stop, 1 the time is up or the node has not
    /// answered for 10 s, 2 usage error.
    Wait(wait::WaitArguments),
    /// Show or change the broker configs that need no restart, for all nodes or for one.
    ///
    /// A KEY without a value shows that config. With --node, it also shows that node's other configs.
    /// Exit codes: 0 success, 1 rejected or failed, 2 usage error.
    Config(super::configs::BrokerConfigArguments),
    /// Return partitions to their preferred leaders, which loses nothing.
    ///
    /// Waits for at most 60 s. Exit codes: 0 success, 1 an election failed, 2 usage error.
    Elect(elect::ElectArguments),
    /// Move all segments and MQTT clients off a broker, and wait for that.
    ///
    /// Prints progress to standard error. The drain goes on if the command is interrupted; run it
    /// again to wait again. Exit codes: 0 success, 1 rejected or failed, 2 usage error.
    Drain(drain::DrainArguments),
    /// Take a node out of the cluster for good.
    ///
    /// A running broker is drained first, and then stops by itself. An offline one is removed at
    /// once, if other brokers have all its records. Exit codes: 0 success, 1 rejected or failed, 2
    /// usage error.
    Remove(drain::RemoveArguments),
    /// Recover a cluster that has lost the majority of its voters for good.
    ///
    /// Run it on a stopped survivor. It prints what may be lost, and changes nothing without --yes.
    /// Exit codes: 0 recovered, 1 rejected or failed, 2 usage error, 3 only the plan was shown.
    Recover(recover::RecoverArguments),
}

impl Action for ClusterAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let path = match self {
            Self::Status => "/api/v1/cluster/status",
            Self::Nodes => "/api/v1/cluster/nodes",
            Self::Health(arguments) => return arguments.run(options),
            Self::Usage(arguments) => return arguments.run(options),
            Self::Transactions(page) => return transactions::run(page, options),
            Self::Wait(arguments) => return arguments.run(options),
            Self::Config(arguments) => return arguments.run(options),
            Self::Elect(arguments) => return arguments.run(options),
            Self::Drain(arguments) => return arguments.run(options),
            Self::Remove(arguments) => return arguments.run(options),
            Self::Recover(arguments) => return arguments.run(options),
        };
        let answer: Value = Client::new(options)?.waiting(RESPONSE_WAIT_MAX).get(path)?;
        output::show(options, &answer, |answer| {
            let line = |line: &str| {
                if answer.is_array() && output::has_tables() {
                    table::leading_with(&NODE_COLUMNS_FIRST, line)
                } else {
                    line.to_owned()
                }
            };
            shown(answer).lines().map(line).collect()
        })
    }
}

/// Formats a response with one line per field of an object, or one line per item of a list.
fn shown(answer: &Value) -> String {
    let mut text = String::new();
    let line = |value: &Value| match value {
        Value::String(text) => escape::value(text),
        Value::Null => "-".to_owned(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(ToString::to_string).collect();
            items.join(",")
        }
        other => other.to_string(),
    };

    // Writing to a string cannot fail.
    match answer {
        Value::Array(items) => {
            for item in items.iter().filter_map(Value::as_object) {
                let pairs = item
                    .iter()
                    .map(|(name, value)| format!("{name}={}", line(value)));
                let _ = writeln!(text, "{}", pairs.collect::<Vec<_>>().join(" "));
            }
        }
        Value::Object(values) => {
            let longest = if output::has_tables() {
                values.keys().map(String::len).max()
            } else {
                None
            };
            let width = longest.unwrap_or(0).max(20);
            for (name, value) in values {
                let _ = writeln!(text, "{name:<width$} {}", line(value));
            }
        }
        other => {
            let _ = writeln!(text, "{}", line(other));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn answers_are_lines() {
        let status = json!({ "leader": 1, "voters": [1, 2, 3], "cluster_id": "C" });
        let text = shown(&status);
        assert!(text.contains("voters               1,2,3\n"), "{text}");
        assert!(text.contains("cluster_id           C\n"), "{text}");
        let nodes = json!([{ "node": 1, "address": "a:1" }, { "node": 2, "address": null }]);
        assert_eq!(shown(&nodes), "address=a:1 node=1\naddress=- node=2\n");
    }
}
