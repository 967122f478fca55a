//! `mainstem cluster wait` waits until a node can stop safely, for example in a rolling restart.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_types::operator::{Partition, Topic};
use mainstem_env::Env;
use mainstem_process::escape;
use serde::Deserialize;
use serde_json::json;

use crate::remote_command::{
    CommandError, client::Client, listing, options::ConnectionOptions, output,
};

/// The interval between status requests.
const POLL_PAUSE: Duration = Duration::from_secs(1);
/// The timeout of one request. The command can exceed `--timeout` by this much.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest run of failed requests. The limit exceeds the time that a node takes to reload a
/// renewed certificate. A node that stays silent for longer is hung or starting, and must not delay
/// its replacement.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The maximum number of partitions that the warning names.
const NAMED_MAX: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct WaitArguments {
    /// Give up after this long. A number counts seconds. With 0, look only once.
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    #[arg(value_parser = crate::units::seconds::<u32>)]
    timeout: u32,
    /// Wait only until the other metadata voters are a majority without this node.
    #[arg(long)]
    majority: bool,
}

/// The fields of `/cluster/status` that the command needs.
#[derive(Deserialize)]
struct ClusterStatus {
    node_id: i32,
    leader: Option<i32>,
    #[serde(default)]
    voters: Vec<i32>,
    fenced: Vec<i32>,
    draining: Vec<i32>,
    leaderless: u64,
    under_replicated_here: u64,
}

/// Warns about the partitions whose only replica is on `node`, because stopping the node takes such
/// partitions offline.
fn warn_of_only_replicas(client: &Client, node: i32) -> Result<(), CommandError> {
    let env = Env::real();
    let deadline = env.now() + RESPONSE_WAIT_MAX;
    let query = json!({ "internal": "true" });
    let topics: Vec<Topic> = listing::all(client, "/api/v1/topics", &query, &mut Vec::new())?;

    let mut names = Vec::new();
    let mut is_partial = false;
    for topic in topics.iter().filter(|topic| topic.replication_factor == 1) {
        if names.len() > NAMED_MAX || env.now() >= deadline {
            is_partial = true;
            break;
        }

        let path = "/api/v1/topics/partitions";
        let query = json!({ "name": topic.name });
        let Ok(all) = listing::all::<Partition>(client, path, &query, &mut Vec::new()) else {
            is_partial = true;
            continue;
        };
        let here = all.iter().filter(|partition| partition.replicas == [node]);
        names.extend(here.map(|partition| format!("{}-{}", topic.name, partition.partition)));
    }

    if is_partial || names.len() > NAMED_MAX {
        names.truncate(NAMED_MAX);
        names.push("possibly others".to_owned());
    }
    if !names.is_empty() {
        let names = names.join(", ");
        output::warn(&format!(
            "partitions whose only replica is on node {node} go offline with it: {names}"
        ));
    }
    Ok(())
}

// === impl ClusterStatus ===

impl ClusterStatus {
    /// Returns the reasons why the metadata quorum currently needs the node.
    fn quorum_obstacles(&self) -> Vec<String> {
        let is_online = |id: &&i32| !self.fenced.contains(id) && !self.draining.contains(id);
        let others = self.voters.iter().filter(|id| **id != self.node_id);
        let has_majority = others.filter(is_online).count() > self.voters.len() / 2;
        // With fewer than three voters, waiting cannot help.
        if self.voters.len() < 3 || !self.voters.contains(&self.node_id) {
            Vec::new()
        } else if self.leader.is_none() || !has_majority {
            vec!["the other metadata voters are no majority".to_owned()]
        } else {
            Vec::new()
        }
    }

    /// Returns the reasons why the node should not stop yet. The node's own faults do not count,
    /// because a restart may be the cure.
    fn obstacles(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.leader.is_none() {
            found.push("the metadata has no leader".to_owned());
        }
        let stopping = self.draining.iter().filter(|id| !self.fenced.contains(id));
        let offline = self.fenced.iter().map(|id| (id, "offline"));
        for (id, state) in offline.chain(stopping.map(|id| (id, "stopping"))) {
            if *id != self.node_id {
                found.push(format!("node {id} is {state}"));
            }
        }
        for (count, what) in [
            (self.leaderless, "leaderless"),
            (self.under_replicated_here, "under-replicated"),
        ] {
            if count > 0 {
                found.push(format!("{what} partitions: {count}"));
            }
        }
        found
    }
}

// === impl WaitArguments ===

impl WaitArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if options.lists_several_nodes()? {
            let text = "the answer is about one node: name the node to stop with --admin";
            return Err(CommandError::Usage(text.to_owned()));
        }
        let node = self.wait(options)?;
        output::show(options, &json!({ "node": node }), |_| {
            vec![format!("node {node} can stop")]
        })
    }

    /// Waits until the node can stop, and returns the node's id.
    fn wait(&self, options: &ConnectionOptions) -> Result<i32, CommandError> {
        let connect = || Client::new(options).map(|client| client.waiting(RESPONSE_WAIT_MAX));
        let env = Env::real();
        let mut client = connect()?;
        let mut answered = env.now();
        let deadline = answered + Duration::from_secs(self.timeout.into());
        let mut shown = String::new();

        loop {
            let answer = client.get::<ClusterStatus>("/api/v1/cluster/status");
            let now = env.now();
            match answer {
                Ok(status) => {
                    let node = status.node_id;
                    let obstacles = if self.majority {
                        status.quorum_obstacles().join("; ")
                    } else {
                        status.obstacles().join("; ")
                    };
                    if obstacles.is_empty() {
                        // Errors are ignored: a controller, for example, lists no topics but can
                        // still stop.
                        warn_of_only_replicas(&client, node).ok();
                        return Ok(node);
                    }

                    if now >= deadline {
                        let reason = format!("node {node} should not stop yet: {obstacles}");
                        return Err(CommandError::rejected(reason));
                    }
                    if obstacles != shown {
                        eprintln!("mainstem: waiting: {}", escape::line(&obstacles));
                    }
                    (answered, shown) = (now, obstacles);
                }
                Err(error) if now >= deadline.min(answered + SILENCE_MAX) => return Err(error),
                // A new client reads the node's certificate again.
                Err(_) => client = connect()?,
            }

            std::thread::sleep(POLL_PAUSE.min(deadline.saturating_sub(now)));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn obstacles(changes: &Value) -> String {
        let mut status = json!({
            "node_id": 1, "leader": 2, "fenced": [], "draining": [], "leaderless": 0,
            "under_replicated_here": 0,
        });
        for (name, value) in changes.as_object().expect("an object") {
            status[name.as_str()] = value.clone();
        }
        let status: ClusterStatus = serde_json::from_value(status).expect("a status");
        status.obstacles().join("; ")
    }

    #[test]
    fn a_node_waits_for_the_faults_of_others() {
        for (changes, expected) in [
            (json!({ "leader": null }), "the metadata has no leader"),
            (
                json!({ "fenced": [2], "draining": [2, 3] }),
                "node 2 is offline; node 3 is stopping",
            ),
            (json!({ "leaderless": 1 }), "leaderless partitions: 1"),
            (
                json!({ "under_replicated": 4, "under_replicated_here": 2 }),
                "under-replicated partitions: 2",
            ),
        ] {
            assert_eq!(obstacles(&changes), expected);
        }
    }

    #[test]
    fn a_node_does_not_wait_for_its_own_faults() {
        let own = json!({ "fenced": [1], "under_replicated": 4, "under_replicated_here": 0 });
        assert_eq!(obstacles(&own), "");
    }
}
