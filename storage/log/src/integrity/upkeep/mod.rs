//! Work on sealed segments that nobody waits for: parity is added with which damage is mended
//! ([`repair`]), dictionaries of labels are made ([`dictionary`]), files that somebody has removed are
//! noticed ([`missing`]), and what lies on the disk is read again and compared with its digests
//! ([`scrub`]).
//!
//! One task per log does it all, a slice at a time on the blocking pool, with pauses that keep it
//! below its rate. Nobody waits for a lock while it reads, and it takes files as they come: a segment that is
//! dropped meanwhile is passed over.

mod dictionary;
mod labelling;
mod missing;
mod repair;
mod scrub;

use std::time::Duration;

use mainstem_env::Env;

pub(crate) use repair::repair_segment;
pub(crate) use scrub::ScrubState;
#[cfg(test)]
pub(crate) use scrub::{MAGIC as SCRUB_MAGIC, VERSION as SCRUB_VERSION};

use crate::log::{Log, WeakLog};

/// How often segments without parity or dictionary are looked for.
const SEALED_INTERVAL: Duration = Duration::from_secs(2);

/// How often it is asked whether to look for damage.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the caches of selecting reads drop their idle entries.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// How often it is looked for files that are gone.
const MISSING_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The bytes of segments that are read per second to make parity, and again to make dictionaries. Most
/// were written moments ago, so it is processor time that this bounds.
const SEALED_BYTES_PER_SECOND: u64 = 64 << 20;

/// How long work on `bytes` has to take at this rate.
fn pause(bytes: u64, per_second: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / per_second.max(1))
}

/// The background task of a log, until the log is closed or gone.
pub(crate) async fn run(env: Env, log: WeakLog) {
    // A pass of the scrub may take days: new segments do not wait for it.
    tokio::join!(
        add_what_is_missing(&env, &log),
        look_for_damage(&env, &log),
        expire_caches(&env, &log)
    );
}

async fn add_what_is_missing(env: &Env, log: &WeakLog) {
    loop {
        env.sleep(SEALED_INTERVAL).await;
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };
        log.make_parities().await;
        log.make_dictionaries().await;
    }
}

async fn expire_caches(env: &Env, log: &WeakLog) {
    loop {
        env.sleep(EXPIRY_INTERVAL).await;
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };
        log.selector().expire();
    }
}

async fn look_for_damage(env: &Env, log: &WeakLog) {
    let mut looked = env.now();
    loop {
        env.sleep(DAMAGE_INTERVAL).await;
        let Some(log) = log.upgrade().filter(Log::is_open) else {
            return;
        };
        if env.now().saturating_sub(looked) >= MISSING_INTERVAL {
            log.look_for_files().await;
            looked = env.now();
        }
        if log.scrub_is_due() {
            log.scrub().await;
        }
    }
}
