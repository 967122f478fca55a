//! `mainstem cluster drain` and `remove`.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_types::{
    cluster::{Drain, DrainState, DrainStatus, NodeQuery, Remove},
    warnings::PlannedChange,
};

use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    options::ConnectionOptions,
    output,
    progress::ProgressLines,
    warnings,
};

/// The interval between status requests.
const POLL_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct DrainArguments {
    /// The id of the broker.
    node: i32,
    /// Put the broker back into service.
    #[arg(long)]
    cancel: bool,
    /// Start the drain or show its progress, and do not wait for its end.
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArguments {
    /// The id of the broker or controller.
    node: i32,
    /// Remove an offline broker even if it has the last copy of some records. They are lost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn progress(status: &DrainStatus) -> String {
    let clients = status.mqtt_clients;
    format!(
        "leaders={} open_segments={} sealed_segments={} sealed_bytes={} mqtt_clients={}",
        status.leaders,
        status.open_segments,
        status.sealed_segments,
        status.sealed_bytes,
        clients.map_or("-".to_owned(), |count| count.to_string()),
    )
}

fn show(options: &ConnectionOptions, status: &DrainStatus) -> Result<ExitCode, CommandError> {
    output::show(options, status, |status| {
        let node = status.node;
        vec![match status.state {
            DrainState::Active => format!("node {node} is not draining"),
            DrainState::Draining => format!("node {node} is draining: {}", progress(status)),
            DrainState::Drained => format!("node {node} is drained"),
            DrainState::Removed => format!("node {node} is removed"),
        }]
    })
}

fn warn_of_drain(client: &Client, node: i32) -> Result<(), CommandError> {
    let cancel = false;
    warnings::show(client, &PlannedChange::Drain(Drain { node, cancel }))
}

fn start(client: &Client, node: i32) -> Result<DrainStatus, CommandError> {
    let cancel = false;
    client.post("/api/v1/cluster/drain", &Drain { node, cancel })
}

/// Polls until the drain ends. Fails if the drain is cancelled.
fn wait(client: &Client, mut status: DrainStatus) -> Result<DrainStatus, CommandError> {
    let node = status.node;
    let mut lines = ProgressLines::new();
    while status.state == DrainState::Draining {
        lines.show(|| {
            let offline: Vec<String> = status
                .offline
                .iter()
                .copied()
                .chain(status.fenced.then_some(node))
                .map(|id| id.to_string())
                .collect();
            let progress = progress(&status);
            let offline = output::list(&offline);
            format!("draining node {node}: {progress} offline_brokers={offline}")
        });

        std::thread::sleep(POLL_PAUSE);
        let node = node.to_string();
        status = client.query("/api/v1/cluster/drain/status", &NodeQuery { node })?;
    }

    match status.state {
        DrainState::Active => Err(CommandError::rejected(format!(
            "the drain of node {node} was cancelled by another operator"
        ))),
        _ => Ok(status),
    }
}

impl DrainArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let node = self.node;
        let cancel = self.cancel;
        if !cancel {
            warn_of_drain(&client, node)?;
        }

        let status = match (cancel, self.no_wait) {
            (true, _) => client.post("/api/v1/cluster/drain", &Drain { node, cancel })?,
            (false, true) => start(&client, node)?,
            (false, false) => wait(&client, start(&client, node)?)?,
        };
        show(options, &status)
    }
}

impl RemoveArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let mut remove = Remove {
            node: self.node,
            force: self.force,
            validate_only: true,
        };
        let status: DrainStatus = client.post("/api/v1/cluster/remove", &remove)?;
        let needs_drain = status.broker && !status.fenced;
        if needs_drain {
            warn_of_drain(&client, self.node)?;
        }

        if self.confirmation.is_needed() {
            let records = if self.force && status.fenced {
                " Records whose last copy is on that node are lost."
            } else {
                ""
            };
            let node = self.node;
            confirm::ask(&format!(
                "This takes node {node} out of the cluster for good.{records}"
            ))?;
        }

        if needs_drain {
            wait(&client, start(&client, self.node)?)?;
        }
        remove.validate_only = false;
        show(options, &client.post("/api/v1/cluster/remove", &remove)?)
    }
}
