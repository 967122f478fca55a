//! Many seeds, on all cores.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write as _,
    ops::Range,
    panic::{self, AssertUnwindSafe},
    path::PathBuf,
    sync::{
        Arc, Once,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use mainstem_env::{Clock as _, RealClock};
use parking_lot::Mutex;

/// How often a run tells how far it is.
const TELLS: Duration = Duration::from_secs(30);

/// How long one seed may take on its [`ThreadClock`]: it never ends if its tasks ask each other
/// without a pause, since simulated time passes only while all of them wait.
const SEED_MAX: Duration = Duration::from_secs(600);

/// Seeds that may fail before a run ends: one cause can have many.
const FAILED_MAX: usize = 20;

thread_local! {
    /// Failures are expected: they are not printed.
    static QUIET: Cell<bool> = const { Cell::new(false) };
    /// Panics of this thread. The runtime keeps those of tasks to itself; in the binary they end the
    /// process.
    static PANICS: Cell<u64> = const { Cell::new(0) };
}

/// How many seeds a test runs.
#[derive(Debug, Clone, Copy)]
pub struct Seeds {
    /// In `make test`.
    pub short: u64,
    /// With `BROKER_LONG`, which `make test-long` sets for every test.
    pub long: u64,
}

/// How far a run is.
struct Progress<'a> {
    name: &'a str,
    seeds: Range<u64>,
    clock: RealClock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    begun: u64,
    /// The running seeds, each with the clock of its thread and the time on it when the seed began.
    running: BTreeMap<u64, (ThreadClock, Duration)>,
    done: u64,
    failed: BTreeSet<u64>,
    told: Duration,
}

/// A clock that stands still while a thread waits for a core, so that a busy machine does not make
/// a seed look stuck. It counts the thread's CPU time, and the time that a deadlock blocks it.
#[derive(Clone)]
struct ThreadClock {
    real: Arc<RealClock>,
    /// The kernel's statistics of the thread. Without them, this clock shows the real time.
    schedstat: Option<PathBuf>,
}

/// The seeds that a test runs: `count` of them from 0 on, or the one of `BROKER_SEED`, which a
/// failure names.
///
/// # Panics
/// If `BROKER_SEED` is no number.
pub fn seeds(count: u64) -> Range<u64> {
    match std::env::var("BROKER_SEED") {
        Ok(seed) => {
            let seed: u64 = seed.parse().expect("BROKER_SEED is a number");
            seed..seed + 1
        }
        Err(_) => 0..count,
    }
}

/// Runs `one` with every seed: `count` of them, or those of `BROKER_SEEDS` (`200`, or `5000..6000`), or
/// the one of `BROKER_SEED`. Goes on after some that fail, tells now and then how far it is, and returns
/// how many they were.
///
/// # Panics
/// With all seeds that fail, in a task or in the test itself.
pub fn each_seed(name: &str, count: u64, one: impl Fn(u64) + Sync) -> u64 {
    run_seeds(name, wanted(count), one)
}

/// What [`each_seed`] runs.
fn wanted(count: u64) -> Range<u64> {
    match std::env::var("BROKER_SEEDS") {
        Ok(many) if std::env::var_os("BROKER_SEED").is_none() => {
            range_of(&many).expect("BROKER_SEEDS is a number or a range")
        }
        _ => seeds(count),
    }
}

/// `200`: the first 200; `5000..6000`: those.
fn range_of(text: &str) -> Option<Range<u64>> {
    let (start, end) = text.split_once("..").unwrap_or(("0", text));
    Some(start.parse().ok()?..end.parse().ok()?)
}

fn run_seeds(name: &str, seeds: Range<u64>, one: impl Fn(u64) + Sync) -> u64 {
    watch_panics();
    let progress = Progress::new(name, seeds);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        let (works, over) = mpsc::channel::<()>();
        let (progress, one) = (&progress, &one);
        for _ in 0..threads {
            let works = works.clone();
            scope.spawn(move || {
                let _works = works;
                let clock = ThreadClock::of_this_thread();
                while let Some(seed) = progress.next(&clock) {
                    progress.ended(seed, fails(|| one(seed)));
                }
            });
        }
        drop(works);
        while over.recv_timeout(TELLS) == Err(RecvTimeoutError::Timeout) {
            if let Some(seed) = progress.stuck(SEED_MAX) {
                // Its thread can't be ended otherwise; and a test's output is kept until its end.
                let _ = writeln!(
                    std::io::stderr(),
                    "{name}: seed {seed} does not end; replay it with BROKER_SEED={seed}"
                );
                std::process::exit(1);
            }
        }
    });
    let failed = progress.state.into_inner().failed;
    assert!(
        failed.is_empty(),
        "{name} fails with {} seeds: {failed:?}; replay one with BROKER_SEED={}",
        failed.len(),
        failed.first().unwrap_or(&0)
    );
    progress.seeds.end - progress.seeds.start
}

// === impl Seeds ===

impl Seeds {
    /// The count for this run.
    pub fn count(self) -> u64 {
        match std::env::var_os("BROKER_LONG") {
            Some(_) => self.long,
            None => self.short,
        }
    }
}

// === impl Progress ===

impl<'a> Progress<'a> {
    fn new(name: &'a str, seeds: Range<u64>) -> Self {
        Self {
            name,
            seeds,
            clock: RealClock::new(),
            state: Mutex::default(),
        }
    }

    /// The next seed; `None` when all have begun, or too many have failed.
    fn next(&self, clock: &ThreadClock) -> Option<u64> {
        let mut state = self.state.lock();
        let seed = self.seeds.start + state.begun;
        if seed >= self.seeds.end || state.failed.len() >= FAILED_MAX {
            return None;
        }
        state.begun += 1;
        state.running.insert(seed, (clock.clone(), clock.now()));
        Some(seed)
    }

    /// A seed that has taken longer than `limit`.
    fn stuck(&self, limit: Duration) -> Option<u64> {
        let state = self.state.lock();
        state
            .running
            .iter()
            .find(|(_, (clock, began))| clock.now().saturating_sub(*began) > limit)
            .map(|(seed, _)| *seed)
    }

    fn ended(&self, seed: u64, fails: bool) {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.done += 1;
        state.running.remove(&seed);
        if fails {
            state.failed.insert(seed);
            println!("{}: seed {seed} fails", self.name);
        }
        if fails || now.saturating_sub(state.told) >= TELLS {
            state.told = now;
            let (done, failed) = (state.done, state.failed.len());
            let all = self.seeds.end - self.seeds.start;
            let took = now.as_secs();
            println!(
                "{}: {done} of {all} seeds in {took} s, {failed} failed",
                self.name
            );
        }
    }
}

// === impl ThreadClock ===

impl ThreadClock {
    fn of_this_thread() -> Self {
        Self {
            real: Arc::default(),
            // The resolved path means the same thread when another one reads it.
            schedstat: fs::canonicalize("/proc/thread-self/schedstat").ok(),
        }
    }

    fn now(&self) -> Duration {
        let waited = self.waited_for_core().unwrap_or_default();
        self.real.now().saturating_sub(waited)
    }

    fn waited_for_core(&self) -> Option<Duration> {
        let fields = fs::read_to_string(self.schedstat.as_ref()?).ok()?;
        let nanoseconds = fields.split(' ').nth(1)?.parse().ok()?;
        Some(Duration::from_nanos(nanoseconds))
    }
}

/// The first of the seeds below `count` with which `one` fails, as it should.
pub fn first_failure(count: u64, one: impl Fn(u64)) -> Option<u64> {
    watch_panics();
    QUIET.with(|quiet| quiet.set(true));
    let found = (0..count).find(|seed| fails(|| one(*seed)));
    QUIET.with(|quiet| quiet.set(false));
    found
}

/// Counts panics, and prints them as before.
fn watch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANICS.with(|panics| panics.set(panics.get() + 1));
            if !QUIET.with(Cell::get) {
                before(info);
            }
        }));
    });
}

/// Whether `work` panics, itself or in one of its tasks.
fn fails(work: impl FnOnce()) -> bool {
    PANICS.with(|panics| panics.set(0));
    let ended = panic::catch_unwind(AssertUnwindSafe(work));
    ended.is_err() || PANICS.with(Cell::get) > 0
}

#[cfg(test)]
mod tests {
    use std::{fs, thread, time::Duration};

    use super::{Progress, ThreadClock, range_of, run_seeds};

    #[test]
    fn seed_is_stuck_while_it_blocks_but_not_while_it_waits_for_a_core() {
        let name = format!("mainstem-schedstat-{}", std::process::id());
        let schedstat = std::env::temp_dir().join(name);
        fs::write(&schedstat, "0 0 1\n").expect("a temporary file");
        let clock = ThreadClock {
            schedstat: Some(schedstat.clone()),
            ..ThreadClock::of_this_thread()
        };
        let progress = Progress::new("one", 7..8);
        let limit = Duration::from_millis(10);

        assert_eq!(progress.next(&clock), Some(7));
        thread::sleep(2 * limit);
        assert_eq!(progress.stuck(limit), Some(7));

        fs::write(&schedstat, "0 3600000000000 2\n").expect("a temporary file");
        assert_eq!(progress.stuck(limit), None);
        fs::remove_file(schedstat).expect("the file exists");
    }

    #[test]
    fn run_goes_on_after_failed_seeds_and_names_them() {
        let run = || run_seeds("some", 100..150, |seed| assert_ne!(seed % 20, 7));
        let failure = std::panic::catch_unwind(run).expect_err("some fail");
        let text = failure.downcast_ref::<String>().expect("a message");
        assert!(text.contains("3 seeds: {107, 127, 147}"), "{text}");
        assert!(text.ends_with("BROKER_SEED=107"), "{text}");
    }

    #[test]
    fn run_ends_when_too_many_seeds_have_failed() {
        let run = || run_seeds("all", 0..u64::MAX, |seed| panic!("{seed}"));
        std::panic::catch_unwind(run).expect_err("all fail");
    }

    #[test]
    fn seeds_are_a_number_or_a_range() {
        assert_eq!(range_of("200"), Some(0..200));
        assert_eq!(range_of("5000..6000"), Some(5000..6000));
        assert_eq!(range_of("5000.."), None);
    }
}
