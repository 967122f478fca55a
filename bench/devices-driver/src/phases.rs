//! The steps of a run, and their figures.

use std::{sync::Arc, time::Duration};

use crate::{
    Options, Outcome, Report,
    fleet::Fleet,
    node::RunningNode,
    usage::{Usage, peak_resident_bytes, resident_bytes},
};

/// The number of commands in the minute of readings, or the number of devices if that is lower.
const COMMANDS_MAX: u32 = 1000;
/// The time over which the commands are spread after a restart.
const COMMANDS_AFTER_RESTART: Duration = Duration::from_secs(2);
/// The interval at which the driver sends the messages that are due.
const TICK: Duration = Duration::from_millis(1);
/// A prime above any number of devices. Its multiples visit each device once, in a scattered order,
/// so the node cannot profit from the order in which the devices have connected.
const STRIDE: u64 = 2_654_435_761;
const SCRAPES: usize = 11;

/// The figures of a phase so far.
struct Figures {
    fleet: Arc<Fleet>,
    report: Report,
}

/// Measures the life of a new node up to its stop.
pub(crate) fn first(options: &Options) -> Outcome<Report> {
    let fleet = Fleet::new(options.devices, false);
    let mut figures = Figures::new(&fleet);
    let node = RunningNode::start(options, &fleet)?;
    fleet.connect_commander()?;
    fleet.create_topics()?;
    figures.memory("empty_bytes", resident_bytes()?);

    let ((), connects) = Usage::of(|| fleet.connect_devices())?;
    figures.put("connect_s", connects.seconds);
    figures.put("connect_cpu_s", connects.node_cpu());
    figures.memory("connected_bytes", resident_bytes()?);

    let (latencies, readings) = Usage::of(|| traffic(&fleet, fleet.devices(), options.minute))?;
    figures.put("readings_s", readings.seconds);
    figures.put("readings_cpu_s", readings.node_cpu());
    figures.put("readings_driver_cpu_s", readings.thread_cpu);
    for (name, percent) in [("p50", 50), ("p99", 99), ("max", 100)] {
        let latency = latencies[(latencies.len() - 1) * percent / 100];
        figures.put(&format!("command_{name}_s"), latency.as_secs_f64());
    }

    let ((), idle) = Usage::of(|| {
        std::thread::sleep(options.minute);
        fleet.check()
    })?;
    figures.put("idle_cpu_s", idle.node_cpu());
    figures.memory("idle_bytes", resident_bytes()?);
    figures.put("scrape_s", median_scrape_seconds(&node)?);

    // The calling thread runs the drain, as it does in the binary.
    fleet.check()?;
    let ((), stop) = Usage::of(|| node.stop())?;
    figures.put("stop_s", stop.seconds);
    figures.put("stop_cpu_s", stop.process_cpu);
    figures.memory("peak_bytes", peak_resident_bytes()?);
    Ok(figures.report)
}

/// Measures a start on the data of [`first`], and the return of the devices. The node is left running.
pub(crate) fn restart(options: &Options) -> Outcome<Report> {
    let fleet = Fleet::new(options.devices, true);
    let mut figures = Figures::new(&fleet);

    let (node, start) = Usage::of(|| {
        let node = RunningNode::start(options, &fleet)?;
        fleet.connect_commander()?;
        Ok(node)
    })?;
    figures.put("start_s", start.seconds);
    figures.put("start_cpu_s", start.process_cpu);
    figures.memory("started_bytes", resident_bytes()?);

    let ((), connects) = Usage::of(|| fleet.connect_devices())?;
    figures.put("return_s", connects.seconds);
    figures.put("return_cpu_s", connects.node_cpu());

    // The devices have not subscribed again, so the commands prove that the subscriptions were kept.
    traffic(&fleet, 0, COMMANDS_AFTER_RESTART)?;
    figures.memory("return_peak_bytes", peak_resident_bytes()?);

    // The node's threads run until the process ends, so its data directory must stay locked.
    std::mem::forget(node);
    Ok(figures.report)
}

/// Spreads `readings` and the commands evenly over `period`, and waits until all are acknowledged and
/// delivered. Returns the commands' latencies in ascending order.
fn traffic(fleet: &Fleet, readings: u32, period: Duration) -> Outcome<Vec<Duration>> {
    let devices = fleet.devices();
    let commands = COMMANDS_MAX.min(devices);
    let scattered = |turn: u32| (u64::from(turn) * STRIDE % u64::from(devices)) as u32 + 1;

    let began = fleet.now();
    let mut sent_readings = 0;
    let mut sent_commands = 0;
    while sent_readings < readings || sent_commands < commands {
        std::thread::sleep(TICK);
        let passed = (fleet.now() - began).div_duration_f64(period).min(1.0);
        let due = |total: u32| (f64::from(total) * passed) as u32;

        while sent_readings < due(readings) {
            fleet.send_reading(scattered(sent_readings));
            sent_readings += 1;
        }
        while sent_commands < due(commands) {
            fleet.send_command(1 + sent_commands * (devices / commands));
            sent_commands += 1;
        }
    }

    fleet.wait_for_acknowledgements()?;
    fleet.wait_for_commands(commands)
}

fn median_scrape_seconds(node: &RunningNode) -> Outcome<f64> {
    let mut seconds = Vec::new();
    for _ in 0..SCRAPES {
        let ((), scrape) = Usage::of(|| node.scrape())?;
        seconds.push(scrape.seconds);
    }

    seconds.sort_by(f64::total_cmp);
    Ok(seconds[SCRAPES / 2])
}

// === impl Figures ===

impl Figures {
    fn new(fleet: &Arc<Fleet>) -> Self {
        Self {
            fleet: fleet.clone(),
            report: Report::new(),
        }
    }

    /// Records a figure, and shows it at once, so that a profiler can be started for the next step.
    fn put(&mut self, name: &str, value: f64) {
        eprintln!("{name}: {value}");
        self.report.insert(name.to_owned(), value.into());
    }

    /// Records the node's part of the process's `bytes`.
    fn memory(&mut self, name: &str, bytes: u64) {
        self.put(name, bytes.saturating_sub(self.fleet.own_bytes()) as f64);
    }
}
