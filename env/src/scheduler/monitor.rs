//! The thread that detaches blocked workers. The monitor ticks only while tasks run.

use std::{
    io,
    sync::{Arc, OnceLock, atomic::Ordering::SeqCst},
};

use super::{
    pool::Pool,
    sys::{
        AtomicU8,
        thread::{self, Thread},
    },
};

/// The number of slices in a tick, which is 10 ms by default. A worker that blocks without warning
/// delays other tasks for one tick.
const TICK_SLICES: u32 = 40;

/// No poll has begun for a whole tick, and the thread is parked.
const PARKED: u8 = 0;
/// No poll has begun since the last tick.
const QUIET: u8 = 1;
/// A poll has begun since the last tick.
const ARMED: u8 = 2;
const STOPPED: u8 = 3;

#[derive(Default)]
pub(super) struct Monitor {
    state: AtomicU8,
    thread: OnceLock<Thread>,
}

/// Starts the monitor's thread. Call this before any task runs.
pub(super) fn start(pool: &Arc<Pool>) -> io::Result<()> {
    let own = pool.clone();
    let thread = thread::Builder::new().name("worker-monitor".to_owned());
    let thread = thread.spawn(move || run(&own))?;
    pool.monitor.thread.get_or_init(|| thread.thread().clone());
    Ok(())
}

fn run(pool: &Pool) {
    let state = &pool.monitor.state;
    let slice = pool.options.slice;
    loop {
        match state.load(SeqCst) {
            STOPPED => return,
            PARKED => thread::park(),
            _ => {
                // A poll that begins after this point arms the monitor again. Any earlier poll is
                // at least a tick old at the check.
                let _ = state.compare_exchange(ARMED, QUIET, SeqCst, SeqCst);
                thread::sleep(slice * TICK_SLICES);
                let limit = pool.now().saturating_sub(slice);
                for worker in pool.workers.read().iter() {
                    worker.detach_if_blocked(limit);
                }
                let _ = state.compare_exchange(QUIET, PARKED, SeqCst, SeqCst);
            }
        }
    }
}

// === impl Monitor ===

impl Monitor {
    /// Makes sure that a check follows. Call this after a poll has begun.
    pub(super) fn arm(&self) {
        let arm = |state| (state < ARMED).then_some(ARMED);
        if self.state.fetch_update(SeqCst, SeqCst, arm) == Ok(PARKED) {
            self.unpark();
        }
    }

    pub(super) fn stop(&self) {
        self.state.store(STOPPED, SeqCst);
        self.unpark();
    }

    fn unpark(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}
