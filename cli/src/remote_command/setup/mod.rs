//! `mainstem export`, `diff` and `apply` keep the set-up of a cluster in a file.
//!
//! ```text
//! document.rs ─► file.rs ─┐                                           ┌─► printed by diff
//!                         ├─► plan.rs, topics.rs, routes.rs, access.rs ┤
//!             cluster.rs ─┤                                           └─► sent by apply.rs
//!                         └─► export.rs
//! ```
//!
//! `syntax.rs` and `tree.rs` parse the TOML for `document.rs`, within the memory of `budget.rs`.

mod access;
mod apply;
mod budget;
mod cluster;
mod configs;
mod document;
mod export;
mod file;
mod plan;
mod routes;
mod syntax;
#[cfg(test)]
mod tests;
mod topics;
mod tree;
mod warnings;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, ValueEnum as _};
use mainstem_http_client::Server;
use mainstem_metadata::MIN_INSYNC_CONFIG;
use mainstem_process::{escape, settings::path};
use serde::Serialize;

use self::{
    file::SetupFile,
    plan::{Action, Change, Kind, Plan},
};
use super::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    options::{ConnectionOptions, ConnectionTarget},
    output,
};

/// The exit code of a `diff` that has found changes.
const DIFFERS: u8 = 3;

#[derive(Debug, Args)]
pub(crate) struct ExportArguments {
    #[command(flatten)]
    options: ConnectionOptions,
}

#[derive(Debug, Args)]
struct Comparison {
    /// The set-up file, as `export` prints it.
    #[arg(value_parser = path())]
    file: PathBuf,
    /// Remove the objects of these kinds that the file does not list: acls, routes, users, quotas,
    /// links, schemas or configs.
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', value_parser = kind)]
    prune: Vec<Kind>,
}

#[derive(Debug, Args)]
pub(crate) struct DiffArguments {
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    options: ConnectionOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    #[command(flatten)]
    comparison: Comparison,
    /// Accept a change of configs that can delete records, such as a shorter retention.
    #[arg(long)]
    delete_records: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    options: ConnectionOptions,
}

/// A plan as `--json` prints it.
#[derive(Serialize)]
struct ShownPlan<'a> {
    changes: &'a [Change],
    cluster: &'a str,
    losses: &'a [String],
    unlisted: &'a BTreeMap<Kind, usize>,
}

fn kind(text: &str) -> Result<Kind, &'static str> {
    Kind::from_str(text, true).map_err(|_| {
        "expected acls, routes, users, quotas, links, schemas or configs; only `mainstem topic delete` \
         deletes a topic"
    })
}

/// A valid set-up file. It is read only once, because it may be a pipe.
pub(crate) struct CheckedFile(SetupFile);

/// Reads and checks a set-up file, without a node.
pub(crate) fn check_file(file: &Path) -> Result<CheckedFile, CommandError> {
    SetupFile::read(file).map(CheckedFile)
}

/// Applies a file to a new node that needs no login, with every link paused and one replica of
/// each topic. Asks nothing, and prints nothing on standard output.
pub(crate) async fn apply_with_links_paused(
    admin: SocketAddr,
    CheckedFile(mut file): CheckedFile,
) -> Result<(), CommandError> {
    let mut work = move || -> Result<(), CommandError> {
        for link in file.links.values_mut() {
            link.item.paused = true;
        }
        file.configs.remove(MIN_INSYNC_CONFIG);
        for topic in file.topics.values_mut() {
            topic.item.replication_factor = topic.item.replication_factor.map(|_| 1);
            topic.item.configs.remove(MIN_INSYNC_CONFIG);
        }

        let server = Server {
            host: match admin {
                SocketAddr::V4(address) => address.ip().to_string(),
                SocketAddr::V6(address) => format!("[{}]", address.ip()),
            },
            addresses: vec![admin],
            tls: None,
        };
        let client = Client::of(ConnectionTarget {
            server,
            alternatives: Vec::new(),
            login: None,
            allow_plaintext: false,
        })?;

        let mut plan = apply::plan(&client, &file, &[])?;
        plan.warnings.iter().for_each(|text| output::warn(text));
        apply::read_passwords(&mut plan)?;
        apply::carry_out(&client, &plan)
    };

    // The client blocks on a runtime of its own.
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(work())))
        .map_err(CommandError::Runtime)?;
    receiver.await.map_err(CommandError::rejected)?
}

fn line(change: &Change) -> String {
    let verb = match change.action {
        Action::Add => "add",
        Action::Change => "change",
        Action::Remove => "remove",
    };
    let colon = if change.details.is_empty() { "" } else { ": " };
    let details = change.details.join(" ");
    escape::line(&format!(
        "{verb} {} {}{colon}{details}",
        change.kind.noun(),
        change.name
    ))
}

/// Prints a plan with the cluster's address, and the plan's warnings.
fn show(options: &ConnectionOptions, client: &Client, plan: &Plan) -> Result<(), CommandError> {
    let cluster = client.node();
    if options.json {
        let shown = ShownPlan {
            changes: &plan.changes,
            cluster: &cluster,
            losses: &plan.losses,
            unlisted: &plan.unlisted,
        };
        output::show(options, &shown, |_| Vec::new())?;
    } else {
        let count = output::counted(plan.changes.len(), "change");
        let mut lines = vec![format!("{count} for the cluster at {cluster}")];
        lines.extend(plan.changes.iter().map(line));

        let unlisted: Vec<_> = plan
            .unlisted
            .iter()
            .map(|(kind, count)| output::counted(count, kind.noun()))
            .collect();
        if !unlisted.is_empty() {
            lines.push(format!(
                "not in the file, and kept: {}",
                unlisted.join(", ")
            ));
        }

        output::show_verbatim(&lines)?;
    }

    for text in plan.warnings.iter().chain(&plan.losses) {
        output::warn(text);
    }
    Ok(())
}

impl ExportArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        export::run(&self.options)
    }
}

impl DiffArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        let file = SetupFile::read(&self.comparison.file)?;
        let client = Client::new(&self.options)?;
        let plan = apply::plan(&client, &file, &self.comparison.prune)?;
        show(&self.options, &client, &plan)?;
        if !plan.losses.is_empty() {
            output::warn("apply needs --delete-records for this plan");
        }
        Ok(if plan.changes.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(DIFFERS)
        })
    }
}

impl ApplyArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        let file = SetupFile::read(&self.comparison.file)?;
        let client = if file
            .users
            .values()
            .any(|user| user.item.password_file.is_some())
        {
            Client::for_secrets(&self.options)?
        } else {
            Client::new(&self.options)?
        };

        let mut plan = apply::plan(&client, &file, &self.comparison.prune)?;
        show(&self.options, &client, &plan)?;
        if !plan.losses.is_empty() && !self.delete_records {
            let reason =
                "the plan can delete records, which needs --delete-records; nothing was changed";
            return Err(CommandError::rejected(reason));
        }

        apply::read_passwords(&mut plan)?;
        let removes = plan
            .changes
            .iter()
            .any(|change| change.action == Action::Remove);
        if (removes || plan.removes_parts || !plan.losses.is_empty())
            && self.confirmation.is_needed()
        {
            confirm::ask("This makes the changes above, which remove objects or records.")?;
            let again = apply::plan(&client, &file, &self.comparison.prune)?;
            if again.changes != plan.changes || again.losses != plan.losses {
                let reason = "the cluster has changed in the meantime, so nothing was changed";
                return Err(CommandError::rejected(reason));
            }
        }

        apply::carry_out(&client, &plan)?;
        if self.options.json || plan.changes.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        output::show_verbatim(&[format!(
            "applied {}",
            output::counted(plan.changes.len(), "change")
        )])
    }
}
