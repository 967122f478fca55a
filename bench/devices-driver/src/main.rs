//! Runs one node with a fleet of MQTT devices in the same process, and prints its costs as JSON.
//!
//! The node has the production engine, disk and clock. Only the MQTT listener's connections are in
//! memory, so a million of them need no file descriptors. `bench/devices` runs both phases for each
//! size of the fleet, in one data directory. By itself, the driver serves for profiling.

mod fleet;
mod network;
mod node;
mod packets;
mod phases;
mod usage;

use std::{error::Error, path::PathBuf, process::ExitCode, time::Duration};

use mainstem_process::logging;
use serde_json::{Map, Value};

/// The result of a step. A tool that only reports has no use for kinds of errors.
type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The figures by name, as they are printed.
type Report = Map<String, Value>;

const USAGE: &str =
    "usage: mainstem-devices-bench PHASE DIRECTORY DEVICES MINUTE_SECONDS [KEY=VALUE]...
  first      new devices connect, publish for a minute and idle for a minute; then the node stops
  restart    the node starts on what `first` has left, and the devices resume their sessions
  KEY=VALUE  a configuration key of the node";

/// The largest fleet, which is as many sessions as a node may own.
const DEVICES_MAX: u32 = 5_000_000;
const MINUTE_SECONDS_MAX: u64 = 300;

struct Options {
    is_restart: bool,
    directory: PathBuf,
    devices: u32,
    /// The length of the minute of readings and of the idle minute. A rehearsal shortens it.
    minute: Duration,
    settings: Vec<(String, String)>,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let options = match parse(&arguments) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("mainstem-devices-bench: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    let measured = if options.is_restart {
        phases::restart(&options)
    } else {
        phases::first(&options)
    };
    logging::flush();

    match measured {
        Ok(report) => {
            println!("{}", Value::Object(report));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mainstem-devices-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: &[String]) -> Outcome<Options> {
    let [phase, directory, devices, minute_s, settings @ ..] = arguments else {
        return Err("too few arguments".into());
    };

    let is_restart = match phase.as_str() {
        "first" => false,
        "restart" => true,
        other => return Err(format!("unknown phase {other}").into()),
    };
    let Ok(devices @ 1..DEVICES_MAX) = devices.parse() else {
        return Err(format!("DEVICES must be at least 1 and below {DEVICES_MAX}").into());
    };
    let Ok(minute_s @ 1..=MINUTE_SECONDS_MAX) = minute_s.parse() else {
        return Err(format!("MINUTE_SECONDS must be from 1 to {MINUTE_SECONDS_MAX}").into());
    };

    let mut pairs = Vec::new();
    for setting in settings {
        let (key, value) = setting.split_once('=').ok_or("expected KEY=VALUE")?;
        pairs.push((key.to_owned(), value.to_owned()));
    }

    Ok(Options {
        is_restart,
        directory: directory.into(),
        devices,
        minute: Duration::from_secs(minute_s),
        settings: pairs,
    })
}
