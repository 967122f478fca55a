//! The arguments and the settings of `mainstem serve --temporary`, a node for an application's tests.
//!
//! A developer's shell may point at a real cluster. So the settings come only from the command line,
//! and none of them may name data that outlives the node.

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use mainstem_config::{Config, HOME, Sources};
use mainstem_demo::demo::DemoDirectory;
use mainstem_process::{addresses::Addresses, settings::path};

use crate::{
    ServeArguments, Wiring,
    remote_command::{CommandError, exit_code, setup},
};

/// The flags that a temporary node rejects. The flags that require `--temporary` conflict with these too, because
/// clap waives a requirement that conflicts with a given flag.
const REJECTED_FLAGS: [&str; 4] = ["config", "data_dir", "cluster_seeds", "cluster_listen"];
/// The beginnings of the keys that name a data directory, other nodes or a store, including Kafka's
/// spellings.
const REJECTED_KEYS: [&str; 9] = [
    "data.dir",
    "log.dir",
    "cluster.",
    "controller.listener.",
    "controller.quorum.",
    // Kafka's list can hold a controller's listener, through which other nodes would join.
    "listeners",
    "mainstem.tier.url",
    "mainstem.tier.s3.",
    "mainstem.backup.url",
];

#[derive(Debug, Args)]
pub(crate) struct ServeCommand {
    #[command(flatten)]
    pub(crate) node: ServeArguments,
    /// Start an empty node on free loopback ports, for tests, and remove its data when it stops. The
    /// node reads no configuration file and no MAINSTEM_ variable.
    #[arg(long, conflicts_with_all = REJECTED_FLAGS)]
    pub(crate) temporary: bool,
    /// Apply this set-up file, with links paused, before the node reports ready. Needs --temporary.
    #[arg(long, value_name = "FILE", value_parser = path(), requires = "temporary", conflicts_with_all = REJECTED_FLAGS)]
    setup: Option<PathBuf>,
    /// Print the listeners as one line of JSON once the node is ready. Needs --temporary.
    #[arg(long, requires = "temporary", conflicts_with_all = REJECTED_FLAGS)]
    json: bool,
}

/// The checked arguments of `mainstem serve --temporary`.
pub struct TemporaryNode {
    /// The settings of the command line.
    sources: Sources,
    /// `None` without `--setup`, and once the file is applied.
    setup: Option<setup::CheckedFile>,
    is_json: bool,
}

// === impl ServeCommand ===

impl ServeCommand {
    pub(crate) fn run(&self, wiring: &Wiring) -> ExitCode {
        if self.temporary {
            exit_code(self.temporary_node().map(wiring.serve_temporary))
        } else {
            (wiring.serve)(&self.node)
        }
    }

    fn temporary_node(&self) -> Result<TemporaryNode, CommandError> {
        let mut sources = self.node.sources();
        sources.env.retain(|(name, _)| name == HOME);
        for (key, _) in &sources.flags {
            if REJECTED_KEYS.iter().any(|start| key.starts_with(start)) {
                return Err(CommandError::Usage(format!(
                    "{key} cannot be used with --temporary: such a node has a directory of its own, \
                     and neither other nodes nor a store"
                )));
            }
        }
        Ok(TemporaryNode {
            sources,
            setup: self.setup.as_deref().map(setup::check_file).transpose()?,
            is_json: self.json,
        })
    }
}

// === impl TemporaryNode ===

impl TemporaryNode {
    pub fn is_json(&self) -> bool {
        self.is_json
    }

    /// Returns all the settings of the node.
    pub fn sources(&self, directory: &DemoDirectory) -> Sources {
        let mut sources = self.sources.clone();
        sources.flags = [directory.node_settings(), sources.flags].concat();
        sources
    }

    /// Applies the set-up file, if there is one, to the running node. The error is for the user.
    pub async fn apply_setup(
        &mut self,
        config: &Config,
        addresses: &Addresses,
    ) -> Result<(), String> {
        let Some(file) = self.setup.take() else {
            return Ok(());
        };

        let needs_login_or_tls = config.security.enable || config.tls.admin;
        let admin = match addresses.admin {
            Some(admin) if !needs_login_or_tls => admin,
            _ => {
                let text = "--setup needs an admin listener without security and TLS; use `mainstem apply` instead";
                return Err(text.to_owned());
            }
        };

        setup::apply_with_links_paused(admin, file)
            .await
            .map_err(|error| error.to_string())
    }
}
