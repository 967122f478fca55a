use std::{
    collections::HashSet,
    sync::{
        Barrier,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc as blocking,
    },
    thread,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{mpsc, oneshot},
};

use super::*;

/// A slice that never ends in a test, so that neither a backlog nor the monitor wakes a worker.
const ENDLESS: Duration = Duration::from_secs(3600);
const PATIENCE: Duration = Duration::from_secs(30);

fn scheduler(cores: usize, slice: Duration) -> (Scheduler, Env) {
    let cores = NonZeroUsize::new(cores).unwrap();
    let scheduler = Scheduler::start(SchedulerOptions { cores, slice }).unwrap();
    let env = scheduler.env();
    (scheduler, env)
}

/// Needs the driver for a timer and for both ends of a socket.
async fn echo(env: Env) -> u8 {
    env.sleep(Duration::from_millis(1)).await;
    let listener = env.net.listen("127.0.0.1:0".parse().unwrap());
    let listener = listener.await.unwrap();
    let address = listener.local_addr().unwrap();
    env.spawn("server", async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let byte = stream.read_u8().await.unwrap();
        stream.write_u8(byte + 1).await.unwrap();
    });
    let mut stream = env.net.connect(address).await.unwrap();
    stream.write_u8(6).await.unwrap();
    stream.read_u8().await.unwrap()
}

#[test]
fn a_chain_of_tasks_runs_on_the_thread_that_woke_the_first() {
    let (scheduler, env) = scheduler(4, ENDLESS);
    let inner = env.clone();
    let threads = env.start("head", async move {
        let (head, mut receiver) = mpsc::channel::<HashSet<_>>(1);
        for _ in 0..10 {
            let (sender, next) = mpsc::channel(1);
            let mut previous = std::mem::replace(&mut receiver, next);
            inner.spawn("link", async move {
                while let Some(mut threads) = previous.recv().await {
                    threads.insert(thread::current().id());
                    sender.send(threads).await.unwrap();
                }
            });
        }
        let mut threads = HashSet::from([thread::current().id()]);
        for _ in 0..100 {
            head.send(threads).await.unwrap();
            threads = receiver.recv().await.unwrap();
        }
        threads
    });
    assert_eq!(scheduler.block_on(threads).unwrap().len(), 1);
}

#[test]
fn a_burst_after_an_idle_time_stays_on_one_thread_for_four_slices() {
    let slice = Duration::from_millis(100);
    let (scheduler, env) = scheduler(2, slice);
    scheduler.pool.monitor.stop();
    let (inner, began, idle) = (env.clone(), env.now(), 10 * slice);
    let (moved, moves) = blocking::channel();
    env.spawn("head", async move {
        inner.sleep(idle).await;
        let first = thread::current().id();
        for _ in 0..4 {
            let (clock, moved) = (inner.clone(), moved.clone());
            inner.spawn("burst", async move {
                while thread::current().id() == first {
                    thread::sleep(SLICE);
                    tokio::task::yield_now().await;
                }
                let _ = moved.send(clock.now());
            });
        }
    });
    assert!(moves.recv_timeout(PATIENCE).unwrap() >= began + idle + 4 * slice);
    scheduler.shut_down(PATIENCE);
}

#[test]
fn a_backlog_reaches_every_core() {
    let (scheduler, env) = scheduler(3, SLICE);
    let threads = Arc::new(parking_lot::Mutex::new(HashSet::new()));
    let spin = || {
        let threads = threads.clone();
        env.start("spin", async move {
            while threads.lock().len() < 3 {
                threads.lock().insert(thread::current().id());
                tokio::task::yield_now().await;
            }
        })
    };
    for task in Vec::from_iter((0..16).map(|_| spin())) {
        scheduler.block_on(task).unwrap();
    }
    assert_eq!(threads.lock().len(), 3);
}

#[test]
fn tasks_that_block_stall_neither_their_queue_nor_sockets_and_timers() {
    const BLOCKED: usize = 4;
    let (scheduler, env) = scheduler(1, SLICE);
    let gate = Arc::new(Barrier::new(BLOCKED + 1));
    let (echoed, echoes) = blocking::channel();
    for number in 0..BLOCKED {
        let (inner, gate, echoed) = (env.clone(), gate.clone(), echoed.clone());
        let shard = async move {
            // This goes into the queue of the worker that then blocks.
            let client = echo(inner.clone());
            inner.spawn("client", async move { echoed.send(client.await).unwrap() });
            gate.wait();
        };
        let shard = Box::pin(shard);
        env.tasks.may_block("shard", number, shard).unwrap();
    }
    for _ in 0..BLOCKED {
        assert_eq!(echoes.recv_timeout(PATIENCE), Ok(7));
    }
    let after = env.start("client", echo(env.clone()));
    assert_eq!(scheduler.block_on(after), Ok(7));
    gate.wait();
}

#[test]
fn a_task_that_was_slow_hands_its_queue_over_without_the_monitor() {
    let (scheduler, env) = scheduler(1, SLICE);
    scheduler.pool.monitor.stop();
    let (inner, (done, result)) = (env.clone(), oneshot::channel());
    let shard = async move {
        thread::sleep(5 * SLICE);
        tokio::task::yield_now().await;
        done.send(block_for_client(&inner, || ())).unwrap();
    };
    env.tasks.may_block("shard", 0, Box::pin(shard)).unwrap();
    assert_eq!(scheduler.block_on(result), Ok(Some(7)));
}

/// Spawns a client and blocks until it is done. Run by a shard, this needs the client to get another worker.
fn block_for_client(env: &Env, before_blocking: impl FnOnce()) -> Option<u8> {
    let (client, (sender, receiver)) = (echo(env.clone()), blocking::channel());
    env.spawn("client", async move { sender.send(client.await).unwrap() });
    before_blocking();
    receiver.recv_timeout(PATIENCE).ok()
}

#[test]
fn a_task_that_says_it_will_block_hands_its_queue_over() {
    let (scheduler, env) = scheduler(1, ENDLESS);
    let (inner, (done, result)) = (env.clone(), oneshot::channel());
    let shard = async move {
        done.send(block_for_client(&inner, || inner.tasks.will_block()))
            .unwrap()
    };
    env.tasks.may_block("shard", 0, Box::pin(shard)).unwrap();
    assert_eq!(scheduler.block_on(result), Ok(Some(7)));
}

#[test]
fn while_one_shard_is_stalled_the_next_does_not_wait_for_the_monitor() {
    let (scheduler, env) = scheduler(1, SLICE);
    let (release, released) = blocking::channel::<()>();
    let stalled = async move { _ = released.recv() };
    env.tasks.may_block("shard", 0, Box::pin(stalled)).unwrap();
    while scheduler.pool.stalled.load(SeqCst) == 0 {
        thread::sleep(SLICE);
    }
    scheduler.pool.monitor.stop();
    let (inner, (done, result)) = (env.clone(), oneshot::channel());
    let shard = async move { done.send(block_for_client(&inner, || ())).unwrap() };
    env.tasks.may_block("shard", 1, Box::pin(shard)).unwrap();
    assert_eq!(scheduler.block_on(result), Ok(Some(7)));
    drop(release);
}

#[test]
fn tasks_that_other_threads_keep_waking_starve_no_socket() {
    let (scheduler, env) = scheduler(1, SLICE);
    scheduler.pool.monitor.stop();
    // Each wakes the other from another thread, so the shared queue is never empty and the worker's own often is.
    let wakers = Arc::new(parking_lot::Mutex::new([None::<std::task::Waker>, None]));
    for own in 0..2 {
        let wakers = wakers.clone();
        env.spawn(
            "busy",
            poll_fn(move |context| {
                let other = {
                    let mut wakers = wakers.lock();
                    wakers[own] = Some(context.waker().clone());
                    wakers[1 - own].take()
                };
                thread::spawn(|| other.map(std::task::Waker::wake))
                    .join()
                    .unwrap();
                Poll::Pending
            }),
        );
    }
    let client = env.start("client", echo(env.clone()));
    assert_eq!(scheduler.block_on(client), Ok(7));
    scheduler.shut_down(PATIENCE);
}

#[test]
fn a_task_that_is_always_ready_starves_no_other() {
    let (scheduler, env) = scheduler(1, SLICE);
    let is_done = Arc::new(AtomicBool::new(false));
    let seen = is_done.clone();
    let greedy = env.start("greedy", async move {
        while !seen.load(SeqCst) {
            tokio::task::coop::consume_budget().await;
        }
    });
    let client = env.start("client", echo(env.clone()));
    assert_eq!(scheduler.block_on(client), Ok(7));
    is_done.store(true, SeqCst);
    scheduler.block_on(greedy).unwrap();
}

#[test]
fn no_wake_up_is_lost_while_workers_detach_and_sleep() {
    const ROUNDS: usize = 2000;
    // Nearly every poll is slow, or hardly any.
    for (cores, slice_us) in [(1, 1), (2, 5), (4, 20), (2, 250)] {
        let (scheduler, env) = scheduler(cores, Duration::from_micros(slice_us));
        let count = Arc::new(AtomicUsize::new(0));
        let start = |number| {
            let (inner, count, (done, result)) = (env.clone(), count.clone(), oneshot::channel());
            let task = async move {
                for round in 0..ROUNDS {
                    let one = match (round + number) % 3 {
                        0 => inner.blocking("other thread", || 1).await,
                        1 => inner.start("other task", async { 1 }).await.ok(),
                        _ => Some(1),
                    };
                    count.fetch_add(one.unwrap(), SeqCst);
                }
                done.send(()).unwrap();
            };
            env.tasks.may_block("task", number, Box::pin(task)).unwrap();
            result
        };
        for result in Vec::from_iter((0..3).map(start)) {
            scheduler.block_on(result).unwrap();
        }
        assert_eq!(count.load(SeqCst), 3 * ROUNDS);
        scheduler.shut_down(PATIENCE);
        assert_eq!(scheduler.pool.state.lock().threads, 0);
    }
}

#[test]
fn a_task_that_nothing_can_wake_lives_until_the_shutdown() {
    let (scheduler, env) = scheduler(1, ENDLESS);
    let held = Arc::new(());
    let guard = held.clone();
    env.spawn("holder", async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    for _ in 0..3 {
        scheduler.block_on(env.start("later", async {})).unwrap();
    }
    assert_eq!(Arc::strong_count(&held), 2);
    scheduler.shut_down(PATIENCE);
    assert_eq!(Arc::strong_count(&held), 1);
    assert!(scheduler.pool.tasks.lock().is_empty());
}

#[test]
fn a_blocked_task_does_not_hold_up_the_shutdown_and_is_reported_unless_it_may_block() {
    let (scheduler, env) = scheduler(1, SLICE);
    let gate = Arc::new(Barrier::new(3));
    let blocked = || {
        let gate = gate.clone();
        Box::pin(async move {
            gate.wait();
            gate.wait();
        })
    };
    env.tasks.may_block("shard", 0, blocked()).unwrap();
    env.tasks.spawn("deadlock", blocked());
    gate.wait();
    let busy = scheduler.busy_since();
    assert_eq!((busy.len(), busy.iter().flatten().count()), (2, 1));
    scheduler.shut_down(Duration::from_millis(1));
    assert_eq!(scheduler.pool.state.lock().threads, 2);
    gate.wait();
}

/// Returns the order in which a task that runs last, and a chain of three others, end.
fn order_with_rounds(has_rounds: bool) -> Vec<&'static str> {
    let (scheduler, env) = scheduler(1, ENDLESS);
    env.tasks.set_rounds(has_rounds);
    let (ended, order) = blocking::channel();
    let inner = env.clone();
    env.spawn("root", async move {
        for name in ["last", "very last"] {
            let (env, ended) = (inner.clone(), ended.clone());
            inner.spawn(name, async move {
                env.run_last().await;
                ended.send(name).unwrap();
            });
        }
        let env = inner.clone();
        inner.spawn("chain", async move {
            for _ in 0..3 {
                env.start("link", async {}).await.unwrap();
            }
            ended.send("chain").unwrap();
        });
    });
    let order = (0..3).map(|_| order.recv_timeout(PATIENCE).unwrap());
    let order = order.collect();
    scheduler.shut_down(PATIENCE);
    order
}

#[test]
fn a_task_runs_last_only_while_there_are_rounds() {
    assert_eq!(order_with_rounds(true), ["chain", "last", "very last"]);
    assert_eq!(order_with_rounds(false), ["last", "very last", "chain"]);
}

#[test]
fn a_task_that_is_always_ready_does_not_starve_one_that_runs_last() {
    let (scheduler, env) = scheduler(1, SLICE);
    env.tasks.set_rounds(true);
    let (ended, end) = blocking::channel();
    let inner = env.clone();
    env.spawn("last", async move {
        let endless = poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        inner.spawn("endless", endless);
        inner.run_last().await;
        ended.send(()).unwrap();
    });
    assert_eq!(end.recv_timeout(PATIENCE), Ok(()));
    scheduler.shut_down(PATIENCE);
}
