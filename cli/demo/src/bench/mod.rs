//! `mainstem bench` sends a fleet's messages through brokers that the user names, and reports the
//! rate, the latency and the losses.
//!
//! Every message has a number, from which its device and its scheduled send time follow. Latency
//! counts from that time, so a broker that makes a sender wait cannot hide the wait.
//!
//! ```text
//!   arguments.rs  the flags, and their limits          mqtt.rs      the devices, and the subscriber
//!   load.rs       the schedule and the payloads        kafka.rs     the producer, and the consumer
//!   run.rs        the phases, and the shared state     progress.rs  the progress bar
//!   ledger.rs     the fate of each message             report.rs    the result, as text and JSON
//!   histogram.rs  percentiles                          cpu.rs       the CPU time of Mainstem nodes
//! ```
//!
//! A run writes only to the topic `mainstem-bench`, under client ids of its own. A run retains no
//! message, keeps no session, joins no group and deletes nothing.

mod arguments;
mod cpu;
mod histogram;
mod kafka;
mod ledger;
mod load;
mod mqtt;
mod progress;
mod report;
mod run;

use std::{
    fmt::Display,
    io::{IsTerminal as _, Write as _},
    num::NonZeroUsize,
    process::ExitCode,
    time::Duration,
};

use mainstem_env::{Env, TokioWorkers, Workers};
use mainstem_process::{escape, metrics, settings};

pub use self::arguments::BenchArguments;
use self::{
    arguments::Route,
    load::Load,
    report::{Report, leftovers},
    run::Run,
};

/// The exit code of a run in which a scheduled message did not arrive.
const INCOMPLETE: u8 = 3;
/// The files that the process needs besides the devices' sockets.
const SPARE_FILES: u64 = 64;
const LOSS_ADVICE: &str = "Messages were lost. If the MQTT broker is Mosquitto, raise its max_queued_messages.\n\
    By default, it drops the messages for a subscriber or bridge that is 1,000 behind.";
const SYNC_NOTE: &str = "\
    By default, Mainstem syncs to disk before it acknowledges; Kafka and Mosquitto do not.\n\
    For a like comparison, start the node with --set mainstem.flush=os.\n\
    A power cut can then lose about the last 30 s of acknowledged messages.";

fn fail(error: impl Display, code: ExitCode) -> ExitCode {
    eprintln!("mainstem: {}", escape::line(&error.to_string()));
    code
}

/// Runs `mainstem bench`, and returns the exit code.
pub fn run(arguments: &BenchArguments) -> ExitCode {
    let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    let workers = match TokioWorkers::start(cores) {
        Ok(workers) => Workers::Tokio(workers),
        Err(error) => return fail(error, ExitCode::FAILURE),
    };
    let code = workers.block_on(Box::pin(measure(workers.env(), arguments)));
    workers.shut_down(Duration::ZERO);
    code
}

async fn measure(env: Env, arguments: &BenchArguments) -> ExitCode {
    let (load, route) = match plan(&env, arguments) {
        Ok(planned) => planned,
        Err(mistake) => return fail(mistake, ExitCode::from(settings::INVALID)),
    };
    // This comes first, so that it is also known after a failure or an interruption.
    eprintln!("{}", leftovers(&load, &route));
    eprintln!("{SYNC_NOTE}");

    let run = Run::new(env, load, arguments.wait);
    let nodes = arguments.nodes(&route);
    let (figures, cpu) = match Box::pin(run.measure(&route, &nodes)).await {
        Ok(measured) => measured,
        Err(error) => return fail(error, ExitCode::FAILURE),
    };
    let wants_cpu = !arguments.admin.is_empty();
    if wants_cpu && let Err(reason) = &cpu {
        eprintln!("The CPU time is unknown: {}.", escape::line(reason));
    }
    if route.mqtt().is_some() && figures.messages.lost > 0 {
        eprintln!("{LOSS_ADVICE}");
    }
    let report = Report::new(&run.load, &route, figures, cpu.ok());
    let text = if arguments.json {
        report.json()
    } else {
        // A script that reads the text gets the row of the CPU time only if it asks for that.
        report.text(wants_cpu || std::io::stdout().is_terminal())
    };
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) => fail(error, ExitCode::FAILURE),
        Ok(()) if report.is_complete() => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(INCOMPLETE),
    }
}

fn plan(env: &Env, arguments: &BenchArguments) -> Result<(Load, Route), String> {
    let load = arguments.load(env.random_u64() as u32)?;
    let route = arguments.route(env)?;
    // This raises the limit of open files as far as the system allows.
    metrics::open_files_max(0);
    let files_max = metrics::files_left(0).map_or(u64::MAX, |files| files as u64);
    let files = load.devices + SPARE_FILES;
    if route.mqtt().is_some() && files > files_max {
        return Err(format!(
            "{} devices need {files} open files, and the limit is {files_max}; lower --devices, or \
             raise the limit with ulimit -n",
            load.devices
        ));
    }
    Ok((load, route))
}
