//! `mainstem container` is the entrypoint of the container image, and is not listed in the help.
//!
//! The container's arguments follow `--`. They are a command, or else the flags of `serve`. A node
//! gets the image's file, data directory and listeners, unless the arguments name others.

use std::{
    ffi::OsString,
    fs,
    net::Ipv4Addr,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process,
};

use clap::Parser;
use mainstem_config::Config;
use mainstem_process::settings;

use crate::{
    arguments::{self, Cli, Command, ConfigCommand, ServeArguments},
    remote_command,
};

/// The first argument that selects the entrypoint.
pub(crate) const NAME: &str = "container";
/// The file that tells the image's health check its URL. The directory is private to the container,
/// and can be written also under a read-only root.
const HEALTH_FILE: &str = "/dev/shm/mainstem-health";
/// A URL that always answers, so that a running node counts as healthy.
const ALWAYS_HEALTHY: &str = "file:///dev/null";

#[derive(Debug, Parser)]
struct Entrypoint {
    /// The configuration file, unless a flag or MAINSTEM_CONFIG names another.
    #[arg(long)]
    config: PathBuf,
    /// The data directory, unless a flag names another.
    #[arg(long)]
    data_dir: PathBuf,
    /// The container's arguments.
    #[arg(last = true)]
    words: Vec<OsString>,
}

/// Parses the process's arguments, which have [`NAME`] behind the program's name.
pub(crate) fn try_parse(arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    let entrypoint = Entrypoint::try_parse_from(&arguments[1..])?;
    // The options of a remote command, such as `--admin`, may stand before the command's name.
    let mut words = remote_command::hoist_command([&arguments[..1], &entrypoint.words].concat());
    let first = words.get(1).map(|word| word.to_string_lossy());
    if first.is_none_or(|word| word.starts_with('-') && !matches!(&*word, "--version" | "-V")) {
        words.insert(1, "serve".into());
    }
    let mut cli = arguments::try_parse(words)?;
    match &mut cli.command {
        // The health check cannot know the free port of a temporary node.
        Command::Serve(serve) if serve.temporary => drop(fs::write(HEALTH_FILE, ALWAYS_HEALTHY)),
        Command::Serve(serve) => {
            entrypoint.complete(&mut serve.node);
            write_health_url(&serve.node);
        }
        Command::Demo(demo) => demo.listen_in_container(),
        Command::Config(ConfigCommand::Show(show)) => entrypoint.complete(&mut show.serve),
        _ => leave_pid_1(&arguments),
    }
    Ok(cli)
}

/// Runs this command again as a child of `tini`, if the command is process 1. The kernel gives that
/// process no signal without a handler, so neither Ctrl-C nor `docker stop` would end the command.
fn leave_pid_1(arguments: &[OsString]) {
    if process::id() == 1 {
        // An image without `tini` runs the command in this process.
        let _ = process::Command::new("tini")
            .arg("--")
            .args(arguments)
            .exec();
    }
}

fn write_health_url(serve: &ServeArguments) {
    // The node reports an invalid configuration.
    let Ok(config) = settings::load(serve.file().as_deref(), serve.sources()).config else {
        return;
    };
    // Without the file, the check asks the default address.
    let _ = fs::write(HEALTH_FILE, health_url(&config));
}

/// Returns the URL of `/readyz`, or [`ALWAYS_HEALTHY`] without an admin listener.
fn health_url(config: &Config) -> String {
    let Some(mut address) = config.admin_listen else {
        return ALWAYS_HEALTHY.to_owned();
    };
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let scheme = if config.tls.admin { "https" } else { "http" };
    format!("{scheme}://{address}/readyz")
}

// === impl Entrypoint ===

impl Entrypoint {
    /// Adds the image's settings to the flags of a node.
    fn complete(&self, serve: &mut ServeArguments) {
        serve.is_entrypoint = true;
        serve.config = serve.file().or_else(|| Some(self.config.clone()));
        if serve.data_dir.is_some() {
            return;
        }
        let data_dir_setting = arguments::settings(&serve.set)
            .into_iter()
            .rfind(|(key, _)| key == "data.dir");
        if let Some((_, named)) = data_dir_setting {
            // A node that has run with this flag in the image's directory must not start empty.
            if !self.data_dir.join("lock").exists() || Path::new(&named) == self.data_dir {
                return;
            }
            let dir = self.data_dir.display();
            eprintln!("warning: data.dir is ignored, because {dir} holds a node; use --data-dir");
        }
        serve.data_dir = Some(self.data_dir.clone());
    }
}
