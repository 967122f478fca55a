//! The `mainstem` binary. The binary connects the command line to the node that the library wires
//! up, and runs the node as a process.

mod demo;
mod log_level;
mod restart;
mod serve;
mod systemd;
mod temporary;

use std::{io::Write as _, num::NonZeroUsize, process::ExitCode, sync::Arc, time::Duration};

use mainstem::{Node, NodeDeps, unusable_files};
use mainstem_cli::{ServeArguments, Wiring};
use mainstem_config::{Config, Loaded, SchedulerKind};
use mainstem_env::{
    Env, Scheduler, SchedulerOptions, TokioWorkers, WORKERS_MAX, WORKERS_VARIABLE, Workers,
    worker_count,
};
use mainstem_import::{Failure, ImportNode};
use mainstem_metadata::StoreKind;
use mainstem_process::{
    BLOCKED_THREADS_WAIT_MAX, commit, data_dir, escape, logging, settings,
    watchdog::{self, Limits},
};

use crate::serve::{ServeError, Signals};

fn main() -> ExitCode {
    exit_on_panic();
    // `scripts/cargo` sets the variable for release builds.
    commit::set(option_env!("BROKER_COMMIT").unwrap_or_default());
    mainstem_cli::run(&Wiring {
        serve: serve_command,
        serve_temporary: temporary::command,
        demo: demo::command,
        start_import_node: |env, config| Box::pin(start_import_node(env, config)),
        unusable_files: |env, config| Box::pin(unusable_files(env, config)),
    })
}

/// Starts a node without listeners on a new data directory.
async fn start_import_node(env: Env, config: Config) -> Result<ImportNode, Failure> {
    let problems = unusable_files(&env, &config).await;
    if !problems.is_empty() {
        return Err(Failure(problems.join("\n")));
    }
    let lock = data_dir::lock(&env, &config.data_dir)?;
    if config.security.enable {
        data_dir::restrict(&config.data_dir, true);
    }
    let deps = NodeDeps::load(env, Arc::new(config), StoreKind::RocksDb).await?;
    let node = Node::start(deps).await?;
    Ok(ImportNode {
        broker: node.broker.clone(),
        links: node.links.clone(),
        drain: Box::pin(async move {
            let _lock = lock;
            node.try_drain().await
        }),
    })
}

fn serve_command(arguments: &ServeArguments) -> ExitCode {
    let loaded = settings::load(arguments.file().as_deref(), arguments.sources());
    run_process(&loaded, serve::serve)
}

/// Sets up the process for a node, and calls `run`, which runs the node until a signal. The exit
/// code is 0 after a drain, 1 on a failure, and 2 for an invalid configuration.
fn run_process(
    loaded: &Loaded,
    run: impl AsyncFnOnce(Env, Config, Signals) -> Result<(), ServeError>,
) -> ExitCode {
    let Ok(config) = &loaded.config else {
        eprintln!("mainstem: invalid configuration:");
        settings::report(loaded);
        return ExitCode::from(settings::INVALID);
    };
    let Some(workers) = worker_count() else {
        eprintln!("mainstem: {WORKERS_VARIABLE} must be a number from 1 to {WORKERS_MAX}");
        return ExitCode::from(settings::INVALID);
    };

    if let Err(error) = logging::start(config) {
        eprintln!("mainstem: {}", escape::line(&error));
        return ExitCode::from(settings::INVALID);
    }
    for warning in &loaded.warnings {
        tracing::warn!(%warning, "check the configuration");
    }

    stop_the_process_on_panic();
    let code = run_node(config.clone(), workers, run).unwrap_or_else(|error| {
        eprintln!("mainstem: failed to start the async runtime: {error}");
        ExitCode::FAILURE
    });
    logging::flush();
    code
}

fn run_node(
    mut config: Config,
    count: NonZeroUsize,
    run: impl AsyncFnOnce(Env, Config, Signals) -> Result<(), ServeError>,
) -> std::io::Result<ExitCode> {
    config.fit_to_workers(count.get());
    let workers = match config.scheduler {
        SchedulerKind::Mainstem => {
            Workers::Scheduler(Scheduler::start(SchedulerOptions::new(count))?)
        }
        SchedulerKind::Tokio => Workers::Tokio(TokioWorkers::start(count)?),
    };

    // The handlers are registered before the watchdog takes over the signals, so that no signal is
    // missed.
    let signals = workers.block_on(async { Signals::listen() })?;
    let limits = Limits::new(Duration::from_millis(config.drain_ms));
    watchdog::start(workers.clone(), limits)?;

    let served = workers.block_on(run(workers.env(), config, signals));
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

/// Makes a command that panics, as on a closed pipe, exit with Rust's usual code and without a core
/// dump.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
}

/// Makes a panic abort the whole process instead of one task. A broker that continued after a
/// broken invariant might acknowledge anything.
fn stop_the_process_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "invariant violated; aborting");
        // The panic is also written to standard error, because logging may be off. The message may
        // hold a client's text, and is escaped.
        if logging::flush() {
            let thread = std::thread::current();
            let message = format!("thread {:?} {panic}", thread.name().unwrap_or_default());
            let backtrace = std::backtrace::Backtrace::capture();
            let _ = writeln!(std::io::stderr(), "{}\n{backtrace}", escape::line(&message));
        }
        std::process::abort();
    }));
}
