//! The binary: command line, admin HTTP and signals around the node that the library wires. No
//! protocol and no storage logic lives here.

mod banner;
mod cli;
mod cluster_status;
mod config_command;
mod data_dir;
mod escape;
mod http_api;
mod import;
mod init;
mod log_command;
mod logging;
mod manual;
mod openmetrics;
mod process;
mod remote_command;
mod restart;
mod serve;
mod systemd;
mod watchdog;

use std::{io::Write as _, num::NonZeroUsize, process::ExitCode, time::Duration};

use mainstem_config::{Config, SchedulerKind};
use mainstem_env::{Scheduler, SchedulerOptions, TokioWorkers, Workers};

use crate::watchdog::Limits;

/// Tokio's variable for the number of workers that run at once.
const WORKERS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// As many as there can be I/O shards.
const WORKERS_MAX: usize = 1024;

/// How long the exit waits for blocking calls, after the log and the metadata are closed. A call to the
/// object store, on a mount or through a resolver that hangs, may never return.
const BLOCKED_THREADS_WAIT_MAX: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    exit_on_panic();
    let arguments = remote_command::hoist_command(std::env::args_os().collect());
    let arguments = remote_command::topic::rename_topic_configs(arguments);
    let arguments = remote_command::link::rename_ca(arguments);
    match cli::parse(arguments).command {
        cli::Command::Init(arguments) => init::run(&arguments),
        cli::Command::Import(command) => import::run(&command),
        cli::Command::Serve(arguments) => serve_command(&arguments),
        cli::Command::Config(command) => config_command::run(&command),
        cli::Command::Topic(command) => command.run(),
        cli::Command::Group(command) => command.run(),
        cli::Command::User(command) => command.run(),
        cli::Command::Acl(command) => command.run(),
        cli::Command::Quota(command) => command.run(),
        cli::Command::Ban(command) => command.run(),
        cli::Command::Link(command) => command.run(),
        cli::Command::Mqtt(command) => command.run(),
        cli::Command::Cluster(command) => command.run(),
        cli::Command::Backup(command) => remote_command::exit_code(command.run()),
        cli::Command::Restore(command) => remote_command::exit_code(command.run()),
        cli::Command::Tier(command) => command.run(),
        cli::Command::Debug(command) => command.run(),
        cli::Command::Profile(command) => command.run(),
        cli::Command::Log(command) => log_command::run(&command),
        cli::Command::Completions { shell } => manual::completions(shell),
        cli::Command::Man { directory } => manual::man(&directory),
    }
}

/// Runs a node until it is told to stop. Exit codes: 0 after a drain, 1 on a failure, 2 on a wrong
/// configuration.
fn serve_command(arguments: &cli::ServeArguments) -> ExitCode {
    let loaded = config_command::load(arguments.file().as_deref(), arguments.sources());
    let Ok(config) = &loaded.config else {
        eprintln!("mainstem: invalid configuration:");
        config_command::report(&loaded);
        return ExitCode::from(config_command::INVALID);
    };
    let Some(workers) = workers() else {
        eprintln!("mainstem: {WORKERS_VARIABLE} must be a number from 1 to {WORKERS_MAX}");
        return ExitCode::from(config_command::INVALID);
    };
    if let Err(error) = logging::start(config) {
        eprintln!("mainstem: {}", escape::line(&error));
        return ExitCode::from(config_command::INVALID);
    }
    for warning in &loaded.warnings {
        tracing::warn!(%warning, "check the configuration");
    }
    stop_the_process_on_panic();
    let code = run_node(config.clone(), workers).unwrap_or_else(|error| {
        eprintln!("mainstem: failed to start the async runtime: {error}");
        ExitCode::FAILURE
    });
    logging::flush();
    code
}

fn run_node(config: Config, count: NonZeroUsize) -> std::io::Result<ExitCode> {
    let workers = match config.scheduler {
        SchedulerKind::Mainstem => {
            Workers::Scheduler(Scheduler::start(SchedulerOptions::new(count))?)
        }
        SchedulerKind::Tokio => Workers::Tokio(TokioWorkers::start(count)?),
    };
    // Before the watchdog takes the signals over, so that none is missed.
    let signals = workers.block_on(async { serve::Signals::listen() })?;
    let limits = Limits::new(Duration::from_millis(config.drain_ms));
    watchdog::start(workers.clone(), limits)?;
    let served = workers.block_on(serve::serve(workers.env(), config, signals));
    workers.shut_down(BLOCKED_THREADS_WAIT_MAX);
    let Err(error) = served else {
        return Ok(ExitCode::SUCCESS);
    };
    tracing::error!(%error, "fatal error; exiting");
    if logging::flush() {
        eprintln!("mainstem: {}", escape::line(&error.to_string()));
    }
    Ok(ExitCode::FAILURE)
}

/// How many workers run at once: one per core, unless the variable is set. `None` if its value is invalid.
fn workers() -> Option<NonZeroUsize> {
    let Some(text) = std::env::var_os(WORKERS_VARIABLE) else {
        return Some(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN));
    };
    let count: NonZeroUsize = text.to_str()?.parse().ok()?;
    (count.get() <= WORKERS_MAX).then_some(count)
}

/// A command that panics, as on a closed pipe, exits with Rust's usual code and dumps no core.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
}

/// A broken invariant ends the whole process, never one task: what a half-dead broker would
/// acknowledge nobody knows.
fn stop_the_process_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "invariant violated; aborting");
        // Also where the log is switched off. The message may hold text of a client.
        if logging::flush() {
            let thread = std::thread::current();
            let message = format!("thread {:?} {panic}", thread.name().unwrap_or_default());
            let backtrace = std::backtrace::Backtrace::capture();
            let _ = writeln!(std::io::stderr(), "{}\n{backtrace}", escape::line(&message));
        }
        std::process::abort();
    }));
}
