//! A node in a child process that reports its allocations, and whose system calls strace lists.

use std::{
    alloc::System,
    fs::File,
    io::{BufRead, BufReader, Read, Write},
    net::SocketAddr,
    num::NonZeroUsize,
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use mainstem::{Listeners, Node};
use mainstem_env::{Env, Scheduler, SchedulerOptions};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tempfile::{NamedTempFile, TempDir};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The variable that gives the child its data directory.
const DATA_DIR: &str = "HOT_PATHS_DATA_DIR";
/// Replaces the node's `mqtt.linger.ms`. With 0 the fleet must exceed its budget.
const LINGER_MS: &str = "HOT_PATHS_LINGER_MS";
/// Precedes each of the child's reports, among the test harness's own output.
const REPORT: &str = "report: ";
/// Fixed, so that the counts do not depend on the machine's cores.
const THREADS: usize = 2;
/// So long that the counts do not depend on how much strace or a busy machine slows a task down.
const SLICE: Duration = Duration::from_secs(1);

/// Totals since the node's start.
pub(crate) struct Counts {
    pub(crate) allocations: u64,
    pub(crate) system_calls: u64,
}

pub(crate) struct CountedNode {
    pub(crate) kafka: SocketAddr,
    pub(crate) mqtt: SocketAddr,
    pub(crate) threads: Threads,
    child: Child,
    reports: BufReader<ChildStdout>,
    trace: File,
    system_calls: u64,
    _files: (TempDir, NamedTempFile),
}

/// The threads of the process with this id.
#[derive(Clone, Copy)]
pub(crate) struct Threads(u32);

impl Threads {
    /// Returns once the node has done all that it does for now.
    pub(crate) fn wait_until_asleep(self) {
        let is_awake = |thread: std::io::Result<std::fs::DirEntry>| {
            let stat = thread.and_then(|it| std::fs::read_to_string(it.path().join("stat")));
            stat.is_ok_and(|stat| !stat.contains(") S "))
        };
        let threads = || std::fs::read_dir(format!("/proc/{}/task", self.0));
        while threads().expect("the node runs").any(is_awake) {
            std::thread::sleep(Duration::from_micros(200));
        }
    }
}

impl CountedNode {
    pub(crate) fn start() -> Self {
        let data = TempDir::new().expect("a directory");
        let trace = NamedTempFile::new().expect("a file");
        // With a status filter strace prints each call as one line, when it returns.
        let mut child = Command::new("strace")
            .args([
                "-f",
                "-qq",
                "-e",
                "status=successful,failed",
                "-e",
                "raw=all",
                "-o",
            ])
            .arg(trace.path())
            .arg(std::env::current_exe().expect("the test binary"))
            .args([
                "--exact",
                "node::subprocess::child",
                "--ignored",
                "--nocapture",
            ])
            .env(DATA_DIR, data.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("strace starts");
        let mut reports = BufReader::new(child.stdout.take().expect("a pipe"));
        Self {
            kafka: report(&mut reports).parse().expect("an address"),
            mqtt: report(&mut reports).parse().expect("an address"),
            threads: Threads(report(&mut reports).parse().expect("a process id")),
            child,
            reports,
            trace: trace.reopen().expect("the trace"),
            system_calls: 0,
            _files: (data, trace),
        }
    }

    pub(crate) fn counts(&mut self) -> Counts {
        let stdin = self.child.stdin.as_mut().expect("a pipe");
        stdin.write_all(b"\n").expect("the node runs");
        let allocations = report(&mut self.reports).parse().expect("a count");
        let mut lines = Vec::new();
        self.trace.read_to_end(&mut lines).expect("the trace");
        self.system_calls += lines.iter().filter(|&&byte| byte == b'\n').count() as u64;
        Counts {
            allocations,
            system_calls: self.system_calls,
        }
    }
}

impl Drop for CountedNode {
    fn drop(&mut self) {
        // `wait` closes the child's standard input, which ends it.
        let _ = self.child.wait();
    }
}

fn report(reports: &mut impl BufRead) -> String {
    let mut lines = reports.lines().map_while(Result::ok);
    let found = lines.find_map(|line| Some(line.split_once(REPORT)?.1.to_owned()));
    found.expect("the node's report")
}

mod subprocess {
    use super::*;

    /// Reports the node's addresses and process id, and then its allocations for each line of standard input.
    #[test]
    #[ignore = "the child process of the budget test"]
    fn child() {
        let Ok(data_dir) = std::env::var(DATA_DIR) else {
            return;
        };
        let scheduler = Scheduler::start(SchedulerOptions {
            cores: NonZeroUsize::new(THREADS).expect("not zero"),
            slice: SLICE,
        });
        let scheduler = scheduler.expect("a scheduler");
        let _node = scheduler.block_on(Box::pin(serve(scheduler.env(), &data_dir)));
        for _ in std::io::stdin().lines().map_while(Result::ok) {
            let stats = ALLOCATOR.stats();
            println!("{REPORT}{}", stats.allocations + stats.reallocations);
        }
        // The data is discarded, so there is nothing to drain.
        std::process::exit(0);
    }
}

async fn serve(env: Env, data_dir: &str) -> Node {
    let shards = THREADS.to_string();
    // The longest, so that a pass finds many packets however slow the machine is.
    let linger_ms = std::env::var(LINGER_MS).unwrap_or_else(|_| "50".to_owned());
    let flags = [
        ("data.dir", data_dir),
        ("kafka.listen", "127.0.0.1:0"),
        ("mqtt.listen", "127.0.0.1:0"),
        ("mqtt.ws.listen", "127.0.0.1:0"),
        ("mainstem.flush", "os"),
        ("mqtt.linger.ms", linger_ms.as_str()),
        ("mainstem.io.shards", shards.as_str()),
    ];
    let config = mainstem_test_rig::config(&flags);
    let listeners = Listeners::bind(&env, &config).await.expect("free ports");
    let mut deps = mainstem_test_rig::deps(env, config).await;
    deps.advertised = listeners.advertised();
    let (_, kafka_port) = *deps.advertised.values().next().expect("a Kafka listener");
    let mqtt = listeners.addresses().and_then(|addresses| addresses.mqtt);
    let mut node = Node::start(deps).await.expect("a node");
    node.serve(listeners).expect("its protocols");
    println!("{REPORT}127.0.0.1:{kafka_port}");
    println!("{REPORT}{}", mqtt.expect("an MQTT listener"));
    println!("{REPORT}{}", std::process::id());
    node
}
