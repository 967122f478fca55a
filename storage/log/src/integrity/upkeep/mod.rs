//! Background work on sealed segments: creating parity and repairing corruption ([`repair`]),
//! building label dictionaries ([`dictionary`]), detecting deleted files ([`missing`]), and
//! rereading stored data to compare it with the digests ([`scrub`]).
//!
//! One task per log does all of this in slices on the blocking pool, with pauses that limit the
//! rate. The task blocks nobody on a lock while reading, and skips a segment that is dropped in the
//! meantime.

mod dictionary;
mod labelling;
mod missing;
mod repair;
mod scrub;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_env::Env;
use tokio::sync::Notify;

pub(crate) use repair::repair_segment;
pub(crate) use scrub::ScrubState;
#[cfg(test)]
pub(crate) use scrub::{MAGIC as SCRUB_MAGIC, VERSION as SCRUB_VERSION};

use crate::{
    log::{Log, WeakLog},
    partition::change_feed::ChangeFeed,
};

/// The delay from a seal to the search for segments without parity or dictionary. One search then
/// serves many seals.
const SEALED_DELAY: Duration = Duration::from_secs(2);

/// The interval of the only timer of an idle log. At each tick the caches drop idle and surplus
/// entries, and the other work checks whether anything is due.
const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between searches of all partitions for segments without parity or dictionary. These
/// find what no change of a partition announces, such as a dictionary that a reader found corrupt.
const FULL_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// The interval between searches for missing files.
const MISSING_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The read rate for creating parity, and separately for building dictionaries. Most of the bytes
/// were written moments ago, so this mainly limits CPU time.
const SEALED_BYTES_PER_SECOND: u64 = 64 << 20;

/// Returns the time that `bytes` take at the rate `per_second`.
fn pause(bytes: u64, per_second: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / per_second.max(1))
}

/// Runs the log's background work until the log is closed or dropped.
pub(crate) async fn run(env: Env, log: WeakLog, newly_sealed: Arc<Notify>, changes: ChangeFeed) {
    let build_tick = Notify::new();
    let scrub_tick = Notify::new();
    // A scrub pass may take days, so the work on new segments runs concurrently.
    tokio::join!(
        build_parities_and_dictionaries(&env, &log, &build_tick, &newly_sealed, &changes),
        scrub_periodically(&env, &log, &scrub_tick),
        tick(&env, &log, [&build_tick, &scrub_tick])
    );
}

async fn tick(env: &Env, log: &WeakLog, listeners: [&Notify; 2]) {
    loop {
        env.sleep_until_tick(TICK_INTERVAL).await;
        // The last tick lets the listeners see that the log is closed.
        listeners.into_iter().for_each(Notify::notify_one);
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };
        log.trim_caches();
    }
}

async fn build_parities_and_dictionaries(
    env: &Env,
    log: &WeakLog,
    tick: &Notify,
    newly_sealed: &Notify,
    changes: &ChangeFeed,
) {
    let mut unindexed = BTreeSet::new();
    let mut full_search_at = Duration::ZERO;

    loop {
        tokio::select! {
            biased;
            () = newly_sealed.notified() => env.sleep(SEALED_DELAY).await,
            // A tick finds the rest, such as a copied segment or a failed attempt.
            () = tick.notified() => {}
        }
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };

        let mut ids = changes.take();
        ids.append(&mut unindexed);
        let partitions = if env.now() >= full_search_at {
            full_search_at = env.now() + FULL_SEARCH_INTERVAL;
            log.partitions()
        } else {
            ids.into_iter().filter_map(|id| log.partition(id)).collect()
        };

        log.make_parities_in(&partitions).await;
        log.make_dictionaries_in(&partitions, &mut unindexed).await;
    }
}

async fn scrub_periodically(env: &Env, log: &WeakLog, tick: &Notify) {
    let mut looked = env.now();
    loop {
        tick.notified().await;
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };
        if env.now().saturating_sub(looked) >= MISSING_INTERVAL {
            log.find_missing_files().await;
            looked = env.now();
        }
        if log.scrub_is_due() {
            log.scrub().await;
        }
    }
}
