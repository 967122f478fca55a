use std::sync::{Barrier, mpsc};

use super::*;

const PATIENCE: Duration = Duration::from_secs(60);

fn wait_until(pool: &BlockingPool, condition: impl Fn(&BlockingState) -> bool) {
    while !condition(&pool.state.lock()) {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Runs `count` jobs that all wait for each other.
fn burst(pool: &Arc<BlockingPool>, count: usize) {
    let barrier = Arc::new(Barrier::new(count + 1));
    for _ in 0..count {
        let barrier = Arc::clone(&barrier);
        pool.run(Box::new(move || _ = barrier.wait()));
    }
    barrier.wait();
}

fn thread_of_next_job(pool: &Arc<BlockingPool>) -> thread::ThreadId {
    let (sender, receiver) = mpsc::channel();
    pool.run(Box::new(move || _ = sender.send(thread::current().id())));
    receiver.recv().unwrap()
}

#[test]
fn a_trickle_after_a_burst_uses_one_thread() {
    let pool = BlockingPool::with_limits(THREADS_MAX, Duration::from_secs(3600));
    burst(&pool, 8);

    let threads: Vec<_> = (0..20)
        .map(|_| {
            wait_until(&pool, |state| state.idle.len() == 8);
            thread_of_next_job(&pool)
        })
        .collect();

    assert_eq!(threads, [threads[0]; 20]);
    pool.shut_down(PATIENCE);
}

#[test]
fn idle_threads_end_and_a_later_job_still_runs() {
    let pool = BlockingPool::with_limits(THREADS_MAX, Duration::from_millis(1));
    let first = thread_of_next_job(&pool);
    burst(&pool, 8);

    wait_until(&pool, |state| state.threads == 0 && state.idle.is_empty());

    assert_ne!(thread_of_next_job(&pool), first);
}

#[test]
fn jobs_beyond_the_limit_wait_in_order_and_survive_a_panic() {
    let pool = BlockingPool::with_limits(1, PATIENCE);
    let (release, released) = mpsc::channel::<()>();
    pool.run(Box::new(move || released.recv().expect("the job panics")));

    let (sender, receiver) = mpsc::channel();
    for number in 0..3 {
        let sender = sender.clone();
        pool.run(Box::new(move || _ = sender.send(number)));
    }
    assert_eq!(pool.state.lock().threads, 1);

    drop((release, sender));
    assert_eq!(receiver.iter().collect::<Vec<_>>(), [0, 1, 2]);
    pool.shut_down(PATIENCE);
}

#[test]
fn a_shutdown_waits_for_accepted_jobs_and_drops_later_ones() {
    let pool = BlockingPool::new();
    let (sender, receiver) = mpsc::channel();
    let (own_pool, own_sender) = (Arc::clone(&pool), sender.clone());
    pool.run(Box::new(move || {
        wait_until(&own_pool, |state| state.is_closed);
        own_sender.send("accepted").unwrap();
    }));

    pool.shut_down(PATIENCE);
    assert_eq!(receiver.try_recv(), Ok("accepted"));

    pool.run(Box::new(move || _ = sender.send("late")));
    assert_eq!(receiver.try_recv(), Err(mpsc::TryRecvError::Disconnected));
}
