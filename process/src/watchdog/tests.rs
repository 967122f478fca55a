use std::{
    io::{BufRead, BufReader},
    os::unix::process::ExitStatusExt,
    process::{Command, Stdio},
};

use mainstem_env::{Scheduler, SchedulerOptions};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, setrlimit};

use super::*;

/// Set for the process that a test starts as its subject.
const SUBJECT: &str = "WATCHDOG_TEST_SUBJECT";
const LIMITS: Limits = Limits {
    stall: Duration::from_secs(1),
    shutdown: Duration::from_secs(3),
};
const PARKED: Progress = None;

fn busy_since(ms: u64) -> Progress {
    Some(Duration::from_millis(ms))
}

#[test]
fn idle_and_busy_workers_are_not_stalled_and_a_stall_alone_ends_nothing() {
    let mut watch = StallDetector::new(LIMITS);
    for tick in 1..100 {
        assert_eq!(watch.tick(&[PARKED, busy_since(tick)]), None);
        assert_eq!(watch.stalled, 0);
    }
    for _ in 0..100 {
        assert_eq!(watch.tick(&[PARKED, busy_since(99)]), None);
    }
    assert_eq!(watch.stalled, 1);
    assert_eq!(watch.tick(&[PARKED, PARKED]), None);
    assert_eq!(watch.stalled, 0);
}

#[test]
fn ticks_are_needed_only_for_a_busy_worker_or_after_a_signal() {
    let mut watch = StallDetector::new(LIMITS);
    assert!(watch.is_calm());
    watch.tick(&[PARKED, busy_since(1)]);
    assert!(!watch.is_calm());
    watch.tick(&[PARKED, PARKED]);
    assert!(watch.is_calm());
    watch.signalled();
    assert!(!watch.is_calm());
}

#[test]
fn a_shutdown_gets_its_time_however_many_signals_come() {
    let mut watch = StallDetector::new(LIMITS);
    for _ in 0..LIMITS.shutdown.div_duration_f64(TICK) as u32 {
        watch.signalled();
        assert_eq!(watch.tick(&[PARKED]), None);
    }
    assert_eq!(watch.tick(&[PARKED]), Some("the shutdown timed out"));
}

/// Blocks the only worker of a runtime for good, in a process with the real log and watchdog.
fn stall() {
    let no_core = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    setrlimit(Resource::Core, no_core).expect("limit");
    logging::start(&mainstem_config::Config::default()).expect("log");
    let options = SchedulerOptions::new(std::num::NonZeroUsize::MIN);
    let scheduler = Scheduler::start(options).expect("scheduler");
    start(Workers::Scheduler(scheduler.clone()), LIMITS).expect("watchdog");
    let blocked = async { std::thread::sleep(Duration::from_secs(60)) };
    let blocked = scheduler.env().start("blocked", blocked);
    scheduler.block_on(blocked).expect("slept");
}

#[test]
fn a_stalled_runtime_is_logged_and_sigterm_still_ends_the_process() {
    if std::env::var_os(SUBJECT).is_some() {
        return stall();
    }
    let name = std::thread::current().name().map(str::to_owned);
    let mut child = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", &name.expect("the test's name")])
        .env(SUBJECT, "1")
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
    let mut next = || lines.next().and_then(Result::ok).unwrap_or_default();
    let stalled = next();
    kill_process(Pid::from_child(&child), Signal::TERM).expect("signal");
    let aborting = next();
    let status = child.wait().expect("it ends");
    assert!(
        stalled.contains("ERROR the async runtime is stalled"),
        "{stalled}"
    );
    assert!(stalled.contains("stalled_workers=1 workers=1"), "{stalled}");
    assert!(aborting.contains("aborting"), "{aborting}");
    assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()));
}
