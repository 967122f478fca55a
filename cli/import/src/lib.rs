//! `mainstem import mosquitto` creates a directory from which a node can start and replace a
//! Mosquitto broker.
//!
//! The import first reads all of Mosquitto's files. A node without listeners then stores the
//! content in the new data directory, and stops. The configuration file gets its final name last,
//! so that no node can start on an incomplete import.

mod bridges;
mod conf;
mod listeners;
mod options;
mod report;
mod settings;
mod source;
mod store;

use std::{
    fmt::Display,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use mainstem_broker::{Broker, security::generate_password};
use mainstem_config::{Config, Sources};
use mainstem_env::{BoxFuture, Env, Scheduler, SchedulerOptions};
use mainstem_links::Links;
use mainstem_mosquitto::Version;
use mainstem_process::{
    BLOCKED_THREADS_WAIT_MAX, escape,
    settings::{load, path},
};

use self::{
    bridges::Bridges, conf::Conf, report::Report, settings::Settings, source::MosquittoData,
};

/// The name of the new super user. `admin` is avoided because that name often belongs to a
/// Mosquitto user or a certificate.
const SUPER_USER: &str = "mainstem-admin";
const CONFIG: &str = "mainstem.toml";
const UNFINISHED_CONFIG: &str = "unfinished.toml";
const PASSWORD: &str = "admin.password";
const DATA: &str = "data";
const LINK_SECRETS: &str = "link-secrets";
/// The maximum number of lost messages that an error lists.
const LOSSES_SHOWN_MAX: usize = 20;

/// The brokers from which a node can be imported.
#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Create a node's configuration and data from those of a stopped Mosquitto.
    ///
    /// Carries over listeners, certificates, limits, users, ACLs, bridges, retained messages and
    /// persistent sessions, and lists what it could not. Changes nothing of Mosquitto's.
    ///
    /// Exit codes: 0 success, 1 nothing was written, 2 usage error.
    Mosquitto(MosquittoArguments),
}

/// The arguments of `mainstem import mosquitto`.
#[derive(Debug, Args)]
pub struct MosquittoArguments {
    /// Mosquitto's configuration file. Relative paths in it start at the working directory.
    #[arg(value_parser = path())]
    conf: PathBuf,
    /// The directory for the node's configuration and data. It must be empty or missing.
    #[arg(long, value_name = "DIR", value_parser = path())]
    out: PathBuf,
    /// The Kafka topic of the route for `#`, which keeps all MQTT topics in one order.
    #[arg(long, value_name = "TOPIC", default_value = "mqtt")]
    route_topic: String,
    /// Add no route: the first level of each MQTT topic names its Kafka topic.
    #[arg(long, conflicts_with = "route_topic")]
    no_route: bool,
    /// Import even if messages are lost that Mosquitto would have delivered. The report lists them.
    #[arg(long)]
    allow_message_loss: bool,
    /// The version of Mosquitto, which decides what `%u` and `%c` mean in the rules of dynamic security.
    /// Unless it is given or the files show it, those rules grant only what both versions grant.
    #[arg(long, value_name = "VERSION")]
    mosquitto_version: Option<Version>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
}

/// The error of a failed import, in one or more lines. A failed import leaves nothing written.
pub struct Failure(pub String);

/// A node without clients, in which the import stores Mosquitto's data.
pub struct ImportNode {
    /// The node's broker, or `None` if the node only votes on metadata.
    pub broker: Option<Broker>,
    /// The node's links, or `None` if the node only votes on metadata.
    pub links: Option<Links>,
    /// A future that stops the node and then releases the data directory.
    pub drain: BoxFuture<'static, Result<(), String>>,
}

/// Starts a node from a configuration. The binary provides this function, because only the binary
/// wires up a node.
pub type StartNode = fn(Env, Config) -> BoxFuture<'static, Result<ImportNode, Failure>>;

/// Runs the import, and prints the report or the error.
pub fn run(command: &ImportCommand, start_node: StartNode) -> ExitCode {
    let ImportCommand::Mosquitto(arguments) = command;
    match import(arguments, start_node) {
        Ok(report) => {
            let text = if arguments.json {
                report.json()
            } else {
                report.text()
            };
            // A closed standard output is not a failure.
            let _ = writeln!(io::stdout(), "{text}");
            ExitCode::SUCCESS
        }
        Err(Failure(reason)) => {
            for line in reason.lines().chain(["nothing was written"]) {
                eprintln!("mainstem: {}", escape::line(line));
            }
            ExitCode::FAILURE
        }
    }
}

fn import(arguments: &MosquittoArguments, start_node: StartNode) -> Result<Report, Failure> {
    let conf = Conf::read(&arguments.conf)?;
    let source = MosquittoData::read(&conf, arguments.mosquitto_version)?;
    let dir = std::path::absolute(&arguments.out).map_err(at(&arguments.out))?;
    let mut settings = Settings::of(&conf, &source, &dir)?;
    let bridges = Bridges::of(&conf, settings.has_security, dir.join(LINK_SECRETS))?;
    if !bridges.links.is_empty() {
        settings.set_path("mainstem.link.secrets.dir", &bridges.secrets_dir)?;
    }

    let is_new = !dir.exists();
    fs::create_dir_all(&dir).map_err(at(&dir))?;
    if fs::read_dir(&dir).map_err(at(&dir))?.next().is_some() {
        return Err(at(&dir)("the directory is not empty"));
    }

    // The file is created exclusively, so only one of two concurrent imports into a directory
    // continues.
    create(&dir.join(UNFINISHED_CONFIG), 0o640, b"")?;
    let mut stored =
        write(&dir, &settings, &source, &bridges, arguments, start_node).inspect_err(|_| {
            // Cleanup errors are ignored, so that the original error is reported.
            let _ = fs::remove_dir_all(dir.join(DATA));
            let _ = fs::remove_dir_all(dir.join(LINK_SECRETS));
            for name in [CONFIG, PASSWORD, UNFINISHED_CONFIG] {
                let _ = fs::remove_file(dir.join(name));
            }
            if is_new {
                let _ = fs::remove_dir(&dir);
            }
        })?;

    stored.notes = [
        conf.left_out(),
        settings.notes,
        source.notes,
        bridges.notes,
        stored.notes,
    ]
    .concat();
    Ok(Report {
        dir,
        users: source.users.len(),
        acls: source.acls.len(),
        stored,
        has_security: settings.has_security,
        links: bridges.links.into_iter().map(|(name, _)| name).collect(),
    })
}

fn write(
    dir: &Path,
    settings: &Settings,
    source: &MosquittoData,
    bridges: &Bridges,
    arguments: &MosquittoArguments,
    start_node: StartNode,
) -> Result<store::StoreReport, Failure> {
    let route = (!arguments.no_route).then_some(arguments.route_topic.as_str());

    let unfinished = dir.join(UNFINISHED_CONFIG);
    fs::write(&unfinished, settings.toml())
        .and_then(|()| fs::File::open(&unfinished)?.sync_all())
        .map_err(at(&unfinished))?;

    if settings.has_security {
        let password = generate_password(&*Env::real().random);
        create(
            &dir.join(PASSWORD),
            0o600,
            format!("{password}\n").as_bytes(),
        )?;
    }
    bridges.write_secrets()?;

    let loaded = load(Some(&unfinished), Sources::default());
    let config = loaded.config.map_err(|errors| {
        let lines: Vec<_> = errors.0.iter().map(ToString::to_string).collect();
        Failure(lines.join("\n"))
    })?;

    let scheduler = Scheduler::start(SchedulerOptions::new(std::thread::available_parallelism()?))?;
    let env = scheduler.env();
    let stored = scheduler.block_on(Box::pin(async {
        let node = start_node(env.clone(), config).await?;
        let stored = store::store(&env, &node, source, bridges, route).await;
        let drained = node.drain.await;
        let stored = stored?;
        drained.map_err(Failure)?;
        Ok::<_, Failure>(stored)
    }));
    scheduler.shut_down(BLOCKED_THREADS_WAIT_MAX);
    let stored = stored?;

    if !stored.lost.is_empty() && !arguments.allow_message_loss {
        let shown = &stored.lost[..stored.lost.len().min(LOSSES_SHOWN_MAX)];
        return Err(Failure(format!(
            "{}\nMosquitto would have delivered these messages: to import without them and list \
             them all, add --allow-message-loss",
            shown.join("\n")
        )));
    }

    fs::rename(&unfinished, dir.join(CONFIG)).map_err(at(dir))?;
    fs::File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(at(dir))?;
    Ok(stored)
}

fn create(path: &Path, mode: u32, content: &[u8]) -> Result<(), Failure> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(at(path))?;
    file.write_all(content)
        .and_then(|()| file.sync_all())
        .map_err(at(path))
}

/// Returns an error mapper that prefixes each line of the error with `path`.
fn at<E: Display>(path: &Path) -> impl FnOnce(E) -> Failure {
    move |error| {
        let error = error.to_string();
        let lines: Vec<_> = error
            .lines()
            .map(|line| format!("{}: {line}", path.display()))
            .collect();
        Failure(lines.join("\n"))
    }
}

/// Reads a regular file. Devices and pipes are rejected, because a read might never end.
fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    if fs::metadata(path).map_err(at(path))?.is_file() {
        fs::read(path).map_err(at(path))
    } else {
        Err(at(path)("not a regular file"))
    }
}

// === impl Failure ===

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}
