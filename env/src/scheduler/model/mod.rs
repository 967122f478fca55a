//! A model check of the wake-ups, which `make test-scheduler` runs.
//!
//! The pool, the workers and the monitor are the real code, built on the `sys.rs` beside this file.
//! Each scenario waits for all tasks and then shuts down, so a lost wake-up leaves every thread
//! blocked. Shuttle reports that as a deadlock, with a schedule for replay.
//!
//! Schedules are sampled from a fixed seed, not enumerated, and all atomics are sequentially consistent.

use shuttle::{
    Config, Runner,
    scheduler::{PctScheduler, RandomScheduler},
    sync::mpsc,
};

use super::*;

const SEED: u64 = 1;
/// The number of schedules for each combination of scenario, number of cores and strategy.
const SCHEDULES: usize = 500;
/// The number of ordering constraints that a bug may depend on and still be targeted by the PCT
/// strategy.
const DEPTH: usize = 3;

fn check(scenario: fn(&Scheduler)) {
    for cores in [1, 2, 3] {
        let run = move || {
            let options = SchedulerOptions::new(NonZeroUsize::new(cores).unwrap());
            let scheduler = Scheduler::start(options).unwrap();
            scenario(&scheduler);
            scheduler.shut_down(Duration::ZERO);
            assert!(scheduler.pool.tasks.lock().is_empty());
            // The pool and the workers refer to each other.
            scheduler.pool.workers.write().clear();
        };
        let mut config = Config::new();
        config.stack_size = 256 << 10;
        let random = RandomScheduler::new_from_seed(SEED, SCHEDULES);
        Runner::new(random, config.clone()).run(run);
        Runner::new(PctScheduler::new_from_seed(SEED, DEPTH, SCHEDULES), config).run(run);
    }
}

/// Spawns `future`. The receiver gets a message when the future has ended.
fn start(
    scheduler: &Scheduler,
    future: impl Future<Output = ()> + Send + 'static,
) -> mpsc::Receiver<()> {
    let (sender, ended) = mpsc::channel();
    let task = async move {
        future.await;
        sender.send(()).unwrap();
    };
    scheduler.spawn("task", Box::pin(task));
    ended
}

/// Suspends the task once, and passes the task's waker to `pass`.
async fn suspend(pass: impl FnOnce(std::task::Waker)) {
    let mut pass = Some(pass);
    let poll = |context: &mut std::task::Context<'_>| match pass.take() {
        Some(pass) => {
            pass(context.waker().clone());
            Poll::Pending
        }
        None => Poll::Ready(()),
    };
    poll_fn(poll).await;
}

/// Runs a task that waits for a socket, which the calling thread then makes ready.
fn serve_client(scheduler: &Scheduler) {
    let (sender, waker) = mpsc::channel();
    let ended = start(scheduler, suspend(move |woken| sender.send(woken).unwrap()));
    scheduler.pool.handle.add_event(waker.recv().unwrap());
    ended.recv().unwrap();
}

#[test]
fn a_task_that_another_thread_wakes_runs() {
    check(|scheduler| {
        for _ in 0..2 {
            let (sender, waker) = mpsc::channel();
            let ended = start(scheduler, suspend(move |woken| sender.send(woken).unwrap()));
            waker.recv().unwrap().wake();
            ended.recv().unwrap();
        }
    });
}

#[test]
fn a_backlog_runs_and_leaves_a_worker_in_the_driver() {
    check(|scheduler| {
        let yielding = |_| start(scheduler, suspend(std::task::Waker::wake));
        for ended in Vec::from_iter((0..4).map(yielding)) {
            ended.recv().unwrap();
        }
        serve_client(scheduler);
    });
}

/// Starts shards that each wake a task and then block. Serves a client, and then releases the
/// shards.
fn stall(scheduler: &Scheduler, shards: usize, warns: bool) {
    let start_shard = |number| {
        let inner = scheduler.clone();
        let (release, released) = mpsc::channel();
        let (sender, woken) = mpsc::channel();
        let shard = async move {
            inner.spawn("woken", Box::pin(async move { sender.send(()).unwrap() }));
            if warns {
                inner.will_block();
            }
            released.recv().unwrap()
        };
        scheduler
            .may_block("shard", number, Box::pin(shard))
            .unwrap();
        (woken, release)
    };

    let shards = Vec::from_iter((0..shards).map(start_shard));
    for (woken, _) in &shards {
        woken.recv().unwrap();
    }

    serve_client(scheduler);
    for (_, release) in &shards {
        release.send(()).unwrap();
    }
    // The workers that return outnumber the cores.
    serve_client(scheduler);
}

#[test]
fn the_monitor_replaces_workers_that_block() {
    check(|scheduler| stall(scheduler, 2, false));
}

#[test]
fn a_worker_that_hands_over_is_replaced_without_the_monitor() {
    check(|scheduler| {
        scheduler.pool.monitor.stop();
        stall(scheduler, 1, true);
    });
}

#[test]
fn a_shutdown_reaches_every_worker_and_drops_every_task() {
    check(|scheduler| {
        scheduler.spawn("waiting", Box::pin(std::future::pending()));
        scheduler.spawn("yielding", Box::pin(suspend(std::task::Waker::wake)));
    });
}
